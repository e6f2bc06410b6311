//! A world that ends with a disk that is ahead of time, beside one that forgot. The third node has missed the last writes, so the disk
//! that is ahead is the only one that has them, some as mere votes.

use std::time::Duration;

use rand::RngExt;

use crate::random;
use crate::story::tell;
use crate::world::World;

/// One world in so many ends so, and every world from this seed on.
const ONE_IN: u32 = 12;
const ALL_FROM_SEED: u64 = 1_000_000;
/// For the nodes to find each other after all that went before.
const CALM: Duration = Duration::from_secs(4);
const APART_MS: std::ops::Range<u64> = 200..7_000;
/// How long the power failure waits for a write to be acknowledged.
const TRAP_WITHIN: Duration = Duration::from_secs(2);

/// Such a world has three voters that stay, and no other harm. It has no local writes: those of that disk would wait for an hour.
pub(crate) fn is_meant(seed: u64) -> bool {
    seed >= ALL_FROM_SEED || random::stream(seed, "ends ahead").random_ratio(1, ONE_IN)
}

pub(crate) fn befall(world: &mut World, seed: u64) {
    let mut random = random::stream(seed, "ahead");
    let first = random.random_range(0..3);
    let [ahead, forgetful, apart] = [0, 1, 2].map(|n| (first + n) % 3);
    world.put_right();
    world.pass(CALM, |_| false);
    let then = world.machines[forgetful].disk.snapshot();
    let name = |place: usize| world.machines[place].host.name.clone();
    tell!("nothing passes to {} or from it", name(apart));
    for other in [ahead, forgetful] {
        world.weather.cut(&name(apart), &name(other));
        world.weather.cut(&name(other), &name(apart));
    }
    world.pass(Duration::from_millis(random.random_range(APART_MS)), |_| false);
    world.set_trap();
    world.pass(TRAP_WITHIN, |world| !world.machines[ahead].host.is_up());
    world.lose_power();
    world.harm(forgetful, "it goes back to what it was");
    world.machines[forgetful].forgets = true;
    world.machines[forgetful].disk.restore(&then);
    world.machines[ahead].is_ahead = true;
}
