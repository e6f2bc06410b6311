//! Writes of nodes that have a copy, which has to show them before they are answered.

use std::collections::BTreeSet;
use std::time::Duration;

use super::queues::{block, decisions};
use super::writes::{PAUSE, SYNC, journal_syncs, rest_disks, slow_disks, syncs, time_every_write};
use super::{LAG, OTHER_POD, POD, VOTERS, ask, check, expect, is_late_write, round_trips, slow_links};
use crate::network::IDLE_LIMIT;
use crate::pods::{Pods, Url};
use crate::redis::Said;
use crate::story;

/// Long enough for all disks to rest, and too short for a ceiling to be reached.
const BREAK: Duration = SYNC.saturating_mul(3);

pub(super) fn writes_take_two_syncs(world: &mut Pods) {
    time_every_write(world, slow_disks, BREAK, |took| (syncs(took) > 2).then(|| format!("{} syncs", syncs(took))));
    let mut pod = world.connect(POD);
    for number in 0..5 {
        ask(world, &mut pod, &format!("SET first:{number} 1"));
        let took = ask(world, &mut pod, &format!("SET second:{number} 1")).0;
        check(syncs(took) == 1, || format!("a lone write took {took:?}"));
    }
    // The home keeps its ceiling ahead for a while, and then rests.
    ask(world, &mut pod, "MSET a 0 b 0");
    for number in 1..5 {
        rest_disks(world, number * PAUSE);
        let took = ask(world, &mut pod, &format!("MSET a {number} b {number}")).0;
        check(syncs(took) <= 2, || format!("a transaction after a pause took {took:?}"));
    }
    let [before, after] = [(); 2].map(|()| {
        world.pass(10 * PAUSE);
        journal_syncs(world)
    });
    check(after == before, || format!("{} syncs of idle nodes", after - before));
}

/// Two of the three voters forward their transactions. The third is the home, whose own begin with a Prepare after a break.
pub(super) fn voters_learn_early(world: &mut Pods) {
    const PUSH: &str = "MULTI\r\nINCR count\r\nRPUSH list job\r\nEXEC";
    let mut voters: Vec<_> = (0..VOTERS).map(|voter| world.connect(voter)).collect();
    slow_links(world);
    for _ in 0..3 {
        voters.iter().for_each(|voter| voter.send(PUSH));
        voters.iter_mut().for_each(|voter| drop(world.hear(voter, 4, "the keys become hot")));
    }
    let mut late = BTreeSet::new();
    for place in (0..VOTERS).cycle().take(3 * VOTERS) {
        world.pass(BREAK);
        let (took, replies) = ask(world, &mut voters[place], PUSH);
        late.extend(is_late_write(took).then_some(place));
        world.expect(place, "GET count", &[replies.last().unwrap()]);
    }
    check(late.len() <= 1, || format!("the transactions of the voters {late:?} were late"));
}

pub(super) fn seldom_jobs_take_one_write(world: &mut Pods) {
    let mut pusher = world.connect(OTHER_POD);
    expect(world, &mut pusher, "XGROUP CREATE stream group $ MKSTREAM", &["OK"]);
    slow_links(world);
    for (pop, push) in [
        ("BLPOP list 0", "RPUSH list job"),
        ("BZPOPMIN other zset 0", "ZADD zset 1 job"),
        ("XREADGROUP GROUP group me BLOCK 0 STREAMS stream >", "XADD stream * field job"),
    ] {
        let mut worker = block(world, POD, pop);
        world.pass(IDLE_LIMIT);
        let (began, before) = (story::now(), decisions(world));
        ask(world, &mut pusher, push);
        let took = world.hear(&mut worker, 1, pop).0 - began;
        world.pass(IDLE_LIMIT);
        let decisions = decisions(world) - before;
        check(round_trips(took) <= 2 && decisions == 1, || format!("{pop}: {took:?}, {decisions} decisions"));
    }
}

/// A home's bundle would take three round trips here, besides the way to it. The pop is a bundle anyway, because of its witness.
pub(super) fn jobs_beside_five_replicas(world: &mut Pods) {
    let pod = world.settings.voters;
    let mut pusher = world.connect(pod + 1);
    slow_links(world);
    for _ in 0..3 {
        let mut worker = block(world, pod, "BLPOP list 0");
        world.pass(IDLE_LIMIT);
        let began = story::now();
        let pushed = ask(world, &mut pusher, "RPUSH list job").0;
        let served = world.hear(&mut worker, 1, "the job").0 - began;
        check(!is_late_write(pushed) && round_trips(served) <= 6, || format!("{pushed:?}, and {served:?} in all"));
    }
}

fn cut_off(world: &mut Pods, place: usize) {
    for voter in 0..VOTERS {
        world.weather.cut(&world.name(place), &world.name(voter));
        world.weather.cut(&world.name(voter), &world.name(place));
    }
}

/// The pod loses its power at once, and starts again without its peers. It may refuse the key, but not show what was before.
pub(super) fn writes_outlive_their_pod(world: &mut Pods) {
    for (number, write) in ["SET key", "MSET other 1 key"].into_iter().cycle().take(6).enumerate() {
        slow_links(world);
        let value = number.to_string();
        expect(world, &mut world.connect(POD), &format!("{write} {value}"), &["OK"]);
        world.kill(POD);
        cut_off(world, POD);
        world.boot(POD);
        world.pass(2 * IDLE_LIMIT);
        let said = world.ask(POD, Url::Local, "GET key");
        check(!matches!(&said, Some(Said::Words(words)) if *words != [value.as_str()]), || {
            format!("{write}: {said:?}")
        });
        world.weather.mend();
        world.until_ready(world.pods.len());
        world.expect(POD, "GET key", &[&value]);
    }
}

/// The pod is cut off between the promises and the votes, and restarts during the outage.
pub(super) fn failed_writes_are_dropped(world: &mut Pods) {
    expect(world, &mut world.connect(0), "SET key old", &["OK"]);
    // A copy that was empty at its first use is marked as complete only after a restart.
    world.pass(2 * IDLE_LIMIT);
    world.kill(POD);
    world.boot(POD);
    world.until_ready(world.pods.len());
    let mut pod = world.connect(POD);
    expect(world, &mut pod, "GET key", &["old"]);
    slow_links(world);
    pod.send("SET key new");
    world.pass(LAG * 3 / 2);
    (0..VOTERS).for_each(|voter| world.weather.cut(&world.name(POD), &world.name(voter)));
    let said = world.hear(&mut pod, 1, "the write ends").1;
    check(matches!(&said[..], [Said::Unknown(_)]), || format!("the write got {said:?}"));
    cut_off(world, POD);
    world.kill(POD);
    world.boot(POD);
    world.pass(2 * IDLE_LIMIT);
    world.expect(POD, "GET key", &["old"]);
}
