//! What a pod answers while it reaches no majority, or its home is gone.

use std::time::Duration;

use rand::RngExt;

use super::{OTHER_POD, POD, VOTERS, ask, check, expect, set_links};
use crate::counters::{self, BY_FALLBACK, REFUSED};
use crate::network::IDLE_LIMIT;
use crate::pods::Pods;
use crate::redis::Said;
use crate::story;

const PATIENCE: Duration = Duration::from_millis(200);
const COUNT: &str = "INCR rate\r\nEXPIRE rate 60";

pub(super) fn lapsed_leases_answer_nothing(world: &mut Pods) {
    let (mut voter, mut pod) = (world.connect(0), world.connect(POD));
    expect(world, &mut voter, "MSET flag on session old cold never", &["OK"]);
    // A key is leased once it is read again and again without a write.
    for _ in 0..100 {
        expect(world, &mut pod, "GET flag\r\nGET session", &["on", "old"]);
    }
    expect(world, &mut voter, "SET session new", &["OK"]);
    (1..VOTERS).for_each(|voter| world.kill(voter));
    world.pass(2 * IDLE_LIMIT);
    let count = |world: &Pods| [BY_FALLBACK, REFUSED].map(|state| counters::of(&world.name(POD), state));
    let [answered, refused] = count(world);
    for command in ["GET flag", "GET session", "GET cold"] {
        let began = story::now();
        pod.send(command);
        let (ended, said) = world.hear(&mut pod, 1, command);
        let is_refused = matches!(&said[..], [Said::Refused(why)] if why.contains("no majority answers"));
        check(is_refused && ended - began < Duration::from_millis(10), || {
            format!("{command}: {said:?} after {:?}", ended - began)
        });
    }
    check(count(world) == [answered, refused + 3], || format!("{:?} were answered and refused", count(world)));
}

/// The next home has not noticed the death yet, and may lack the last write. It must not wait for the dead one's lease.
pub(super) fn dead_home_is_waited_for_once(world: &mut Pods) {
    for voter in (0..VOTERS).cycle().take(2 * VOTERS) {
        set_links(world, Duration::from_millis(2));
        let mut clients = [POD, OTHER_POD].map(|pod| world.connect(pod));
        for is_fatal in [false, false, false, true] {
            let began = story::now();
            clients.iter().for_each(|client| client.send(COUNT));
            if is_fatal {
                let moment = Duration::from_millis(world.random.random_range(0..20));
                world.pass(moment);
                world.kill(voter);
            }
            for client in &mut clients {
                let took = world.hear(client, 2, "the counter").0 - began;
                check(took < PATIENCE * 7 / 4, || format!("the counter took {took:?}"));
            }
        }
        world.boot(voter);
        world.until_ready(world.pods.len());
        // The pods give up their old connections, and dial anew.
        world.pass(2 * IDLE_LIMIT);
    }
}

/// The home dies when a pod's write is chosen, but not settled. The next home settles it, and so the pod's copy gets the old receipt while
/// the pod's next command is still waiting for the dead one. That is no sign of life.
pub(super) fn old_receipt_prolongs_no_wait(world: &mut Pods) {
    for voter in 0..VOTERS {
        for moment in (2..=16).step_by(2).map(Duration::from_millis) {
            set_links(world, Duration::from_millis(2));
            let [mut pod, mut other] = [POD, OTHER_POD].map(|pod| world.connect(pod));
            for _ in 0..4 {
                [&pod, &other].iter().for_each(|client| client.send(COUNT));
                [&mut pod, &mut other].into_iter().for_each(|client| drop(world.hear(client, 2, "the counter")));
            }
            pod.send(COUNT);
            world.pass(moment);
            world.kill(voter);
            other.send(COUNT);
            world.pass(PATIENCE / 2);
            let is_home = other.heard().is_empty();
            if pod.heard().len() == 2 {
                let took = ask(world, &mut pod, COUNT).0;
                check(took < PATIENCE * 5 / 4, || format!("the counter took {took:?}"));
            }
            world.boot(voter);
            world.until_ready(world.pods.len());
            world.pass(2 * IDLE_LIMIT);
            if !is_home {
                break;
            }
        }
    }
}
