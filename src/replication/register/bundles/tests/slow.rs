//! Three nodes whose clients want the same keys all the time, on links with a steady delay.

use std::collections::VecDeque;

use super::world::Packet;
use super::*;

const RUN_MILLIS: u64 = 20_000;
const TIMEOUT: Duration = Duration::from_secs(5);

/// How many transactions each node gets through, where a message between nodes takes so long.
fn made_with(delay_millis: u64) -> [u64; VOTERS] {
    let mut world = World::new(VOTERS, None);
    let mut on_the_way: VecDeque<(u64, Packet)> = VecDeque::new();
    let mut asked: [Option<(OpId, Duration)>; VOTERS] = [None; VOTERS];
    let mut made = [0; VOTERS];
    for millis in 0..RUN_MILLIS {
        for (n, asked) in asked.iter_mut().enumerate() {
            let is_answered = asked.is_some_and(|(id, _)| world.answers.iter().any(|(answered, _)| *answered == id));
            made[n] += u64::from(is_answered);
            if is_answered || asked.is_none_or(|(_, since)| world.now.monotonic > since + TIMEOUT) {
                let id = world.transact(n, adds_to(&["a", "b"]), TIMEOUT);
                *asked = Some((id, world.now.monotonic));
            }
        }
        world.answers.clear();
        while let Some((_, packet)) = on_the_way.pop_front_if(|(due, _)| *due <= millis) {
            world.network.insert(0, packet);
            world.deliver(0, false);
        }
        world.tick(Duration::from_millis(1));
        world.settle();
        on_the_way.extend(world.network.drain(..).map(|packet| (millis + delay_millis, packet)));
    }
    made
}

/// Where a step took longer than a turn, each node left the bundle in its way to the next, and none got through.
#[test]
fn contended_transactions_get_through_however_long_a_step_takes() {
    for delay in [1, 5, 12, 25, 60] {
        let made = made_with(delay);
        let alone = RUN_MILLIS / (6 * delay);
        let is_shared = made.iter().all(|made| *made >= alone / 20);
        assert!(
            is_shared && made.iter().sum::<u64>() >= alone / 3,
            "{delay} ms: {made:?}, and {alone} without contention"
        );
    }
}
