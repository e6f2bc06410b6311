//! A queue on which the next batch is already waiting when one is chosen (rule 29 of docs/protocol.md).

use std::collections::BTreeSet;
use std::time::Duration;

use super::queues::decisions;
use super::{LAG, OTHER_POD, POD, VOTERS, ask, check, expect, is_late_write, round_trips, slow_links};
use crate::network::IDLE_LIMIT;
use crate::pods::{Client, Pods};
use crate::redis::Said;
use crate::story;

/// As BullMQ's, each job brings a key that the script does not name. The list soon has pages.
const ADD_JOB: &str = "EVAL \"local id = redis.call('INCR', KEYS[1]) redis.call('HSET', 'job:' .. id, 'data', 1) \
    redis.call('RPUSH', KEYS[2], string.rep('j', 500)) redis.call('PUBLISH', 'added', id) return id\" 2 id wait";
const JOBS: usize = 200;

/// Adds so many jobs on this node, each by a client of its own, and several in each round trip.
fn add_jobs(world: &mut Pods, place: usize, jobs: usize) -> Vec<Client> {
    let add = |_| {
        let client = world.connect(place);
        client.send(ADD_JOB);
        world.pass(LAG / 2);
        client
    };
    (0..jobs).map(add).collect()
}

fn id_in(said: &Said) -> Option<usize> {
    let Said::Words(words) = said else { return None };
    words.last()?.parse().ok()
}

pub(super) fn commit_in_each_round_trip(world: &mut Pods) {
    let mut listener = world.connect(0);
    ask(world, &mut listener, "SUBSCRIBE added");
    slow_links(world);
    for sync in [Duration::ZERO, LAG] {
        world.pods.iter().for_each(|pod| pod.disk.time_only_journal(sync));
        let _first = add_jobs(world, 0, JOBS / 2);
        let (began, before) = (story::now(), decisions(world));
        let _counted = add_jobs(world, 0, JOBS);
        let each = (story::now() - began) / u32::try_from(decisions(world) - before).unwrap();
        // Less than one more message or sync.
        check(each < 2 * (LAG + sync) + LAG / 2, || format!("a batch every {each:?}, with syncs of {sync:?}"));
        world.pass(IDLE_LIMIT);
    }
    let ids: Vec<_> = listener.heard().iter().filter_map(id_in).collect();
    check(ids.iter().copied().eq(1..=3 * JOBS), || format!("the jobs were announced as {ids:?}"));
}

/// The second pod's job reaches the home when the first one's is chosen, and not yet settled.
pub(super) fn serve_pods_in_turn(world: &mut Pods) {
    let (mut first, mut second) = (world.connect(POD), world.connect(OTHER_POD));
    slow_links(world);
    for _ in 0..20 {
        first.send(ADD_JOB);
        world.pass(LAG * 5 / 2);
        let took = ask(world, &mut second, ADD_JOB).0;
        check(!is_late_write(took), || format!("the second job took {took:?}"));
        world.hear(&mut first, 1, "the first job");
    }
}

/// The replicas always have a write intent on the keys.
pub(super) fn are_read_without_a_vote(world: &mut Pods) {
    slow_links(world);
    let mut producers = add_jobs(world, 0, JOBS / 4);
    for place in [0, 1, POD].repeat(4) {
        let (mut reader, began) = (world.connect(place), story::now());
        reader.send("GET id");
        producers.extend(add_jobs(world, 0, 33));
        let took = world.hear(&mut reader, 1, "the read").0 - began;
        check(round_trips(took) <= 4, || format!("a read on node {place} took {took:?}"));
    }
}

/// What the pod remembers is outdated each time. From the third read on, it knows that a check would be in vain.
pub(super) fn are_polled_without_a_check(world: &mut Pods) {
    let (mut writer, mut reader) = (world.connect(0), world.connect(POD));
    slow_links(world);
    for (write, read) in [("SET a", "GET a"), ("MSET b 0 c", "MGET b c")] {
        for number in 0..6 {
            ask(world, &mut writer, &format!("{write} {number}"));
            world.pass(4 * LAG);
            let (took, found) = ask(world, &mut reader, read);
            let is_quick = round_trips(took) <= if number == 1 { 2 } else { 1 };
            check(is_quick && found.last() == Some(&number.to_string()), || format!("{read}: {found:?}, {took:?}"));
        }
        let took = (0..5).map(|_| ask(world, &mut reader, read).0).min().unwrap();
        check(round_trips(took) == 0, || format!("{read} has got no lease, although its keys are quiet now"));
    }
    // On a busy queue, the read also waits for the write that is under way.
    let mut producers = add_jobs(world, 0, JOBS / 4);
    for number in 0..10 {
        let began = story::now();
        reader.send("GET id");
        producers.extend(add_jobs(world, 0, 17));
        let took = world.hear(&mut reader, 1, "the read").0 - began;
        check(number == 1 || !is_late_write(took), || format!("read {number} of a busy queue took {took:?}"));
    }
}

/// Regression: the two keys are never free together, so the read's rounds fought with the writers until it got `BUSY`.
pub(super) fn are_read_together(world: &mut Pods) {
    let (mut readers, mut producers) = (Vec::new(), Vec::new());
    slow_links(world);
    for number in 0..4 * JOBS {
        let (client, queue) = (world.connect([0, 1, 2, OTHER_POD][number / 2 % 4]), number % 2);
        client.send(&format!("MSET last:{queue} {number} job:{number} 1"));
        producers.push(client);
        world.pass(LAG / 2);
        if (JOBS..3 * JOBS).contains(&number) && number % 41 == 0 {
            let reader = world.connect(number % world.pods.len());
            // Every other read is too large for a small transaction.
            let absent: Vec<_> = (0..number % 2 * 1_000).map(|key| format!("absent:{key}")).collect();
            reader.send(&format!("MGET {} last:0 last:1", absent.join(" ")));
            readers.push((reader, story::now()));
        }
    }
    for (mut reader, began) in readers {
        let (ended, said) = world.hear(&mut reader, 1, "the read");
        let took = ended - began;
        check(id_in(&said[0]).is_some() && round_trips(took) <= 12, || format!("a read gave {said:?} after {took:?}"));
    }
}

/// The proposer's messages are lost for longer than a step may take. Both of its rounds then start over, on the same keys.
pub(super) fn outlast_a_stall(world: &mut Pods) {
    slow_links(world);
    for stall in 40..48 {
        let mut producers = add_jobs(world, 0, stall);
        (1..VOTERS).for_each(|other| world.weather.cut(&world.name(0), &world.name(other)));
        producers.extend(add_jobs(world, 0, stall + 10));
        world.weather.mend();
        let mended = story::now();
        for mut producer in producers {
            let (ended, said) = world.hear(&mut producer, 1, "a job");
            let took = ended.saturating_sub(mended);
            check(id_in(&said[0]).is_some(), || format!("a job has got {said:?}, {took:?} after the stall"));
        }
    }
}

/// Each voter in turn loses its power while all nodes add jobs. One of them is the home.
pub(super) fn lose_and_double_nothing(world: &mut Pods) {
    let (mut acknowledged, mut sent) = (BTreeSet::new(), 0);
    for voter in 0..VOTERS {
        slow_links(world);
        world.pods.iter().for_each(|pod| pod.disk.set_sync_takes(Duration::ZERO, LAG));
        let places = (0..world.pods.len()).cycle().take(JOBS);
        let mut producers: Vec<_> = places.flat_map(|place| add_jobs(world, place, 1)).collect();
        world.kill(voter);
        producers.extend(add_jobs(world, POD, JOBS / 4));
        world.boot(voter);
        world.until_ready(world.pods.len());
        world.pass(2 * IDLE_LIMIT);
        sent += producers.len();
        for id in producers.iter_mut().filter_map(|producer| id_in(producer.heard().first()?)) {
            check(acknowledged.insert(id), || format!("two jobs have got the id {id}"));
        }
    }
    let mut pod = world.connect(POD);
    let count = ask(world, &mut pod, "GET id").1.concat();
    expect(world, &mut pod, "LLEN wait", &[&count]);
    let jobs = ask(world, &mut pod, "KEYS job:*").1.len();
    let is_whole = jobs.to_string() == count && acknowledged.last() <= Some(&jobs) && jobs <= sent;
    check(is_whole && acknowledged.len() > sent * 3 / 4, || {
        format!("{sent} jobs were sent, {} acknowledged, {count} counted, and {jobs} exist", acknowledged.len())
    });
}
