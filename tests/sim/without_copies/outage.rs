//! What a pod answers while it reaches no majority.

use std::time::Duration;

use super::{POD, VOTERS, check, expect};
use crate::counters::{self, BY_FALLBACK, REFUSED};
use crate::network::IDLE_LIMIT;
use crate::pods::Pods;
use crate::redis::Said;
use crate::story;

pub(super) fn leased_keys_are_answered(world: &mut Pods) {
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
    expect(world, &mut pod, "GET flag", &["on"]);
    for command in ["GET session", "GET cold"] {
        let began = story::now();
        pod.send(command);
        let (ended, said) = world.hear(&mut pod, 1, command);
        let is_refused = matches!(&said[..], [Said::Refused(why)] if why.contains("no majority answers"));
        check(is_refused && ended - began < Duration::from_millis(10), || {
            format!("{command}: {said:?} after {:?}", ended - began)
        });
    }
    check(count(world) == [answered + 1, refused + 2], || format!("{:?} were answered and refused", count(world)));
}
