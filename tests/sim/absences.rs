//! Worlds in which a node comes back after deletions were garbage-collected: an observer with an old copy, a voter with a new disk or
//! without its file.
//!
//! The worlds of random faults seldom get there. Their few keys are rewritten all the time, which overwrites a row that has come back, and
//! their shards are too small for a snapshot. Here keys are deleted once and for all, and each *episode* lines its faults up.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use outrigger::types::{Key, ShardId};
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::counters::{self, BY_FALLBACK};
use crate::pods::{Pods, Settings, Url};
use crate::program::DATA_DIR;
use crate::redis::Said;
use crate::story::{self, tell};

const VOTERS: usize = 3;
const OBSERVER: usize = VOTERS;
const GRACE: Duration = Duration::from_millis(500);
/// So many values of a kilobyte make a shard that is copied by a snapshot.
const LASTING_KEYS: usize = 300;
const DOOMED_KEYS: usize = 12;
/// The lag of a slow voter's links, each way.
const SLOW_LINK: Duration = Duration::from_millis(500);
/// Less than a round trip to the slow voter, and more than any other wait of a joining node.
const JOINS_WITHIN: Duration = Duration::from_millis(900);

type Episode = fn(&mut Pods, usize);

const EPISODES: [(&str, Episode); 3] = [
    ("an old copy meets a new disk", old_copy_meets_new_disk),
    ("a file is lost under old votes", file_is_lost_under_old_votes),
    ("an observer restarts beside a slow voter", observer_restarts_beside_slow_voter),
];

/// Each seed has a world for each episode.
pub(crate) fn hold(seeds: Range<u64>) -> bool {
    counters::install();
    let worlds = seeds.flat_map(|seed| EPISODES.map(|episode| (seed, episode)));
    let failed = worlds.filter(|(seed, (name, episode))| {
        let holds = Pods::live(*seed, settings(), |world| live(world, *episode, *seed as usize % VOTERS));
        if !holds {
            println!("seed {seed} FAILED: {name}");
        }
        !holds
    });
    failed.count() == 0
}

fn settings() -> Settings {
    Settings {
        voters: VOTERS,
        observers: 1,
        turn: Duration::from_millis(2),
        // The journal drops the lasting keys, so it cannot rebuild a lost file. It keeps the few votes that follow.
        segment_bytes: 48 << 10,
        configure: Box::new(|config| config.store.tombstone_grace = GRACE),
        backups: None,
        copy_size_max: None,
    }
}

fn shard() -> ShardId {
    ShardId::parse(outrigger::SENTINEL_ORG, "default").unwrap()
}

fn live(world: &mut Pods, episode: Episode, voter: usize) {
    let value = "v".repeat(1_000);
    for first in (0..LASTING_KEYS).step_by(50) {
        let pairs: String = (first..first + 50).map(|n| format!(" lasting{n} {value}")).collect();
        world.expect(0, &format!("MSET{pairs}"), &["OK"]);
    }
    world.expect(OBSERVER, "EXISTS lasting0", &["1"]);
    for pod in &world.pods {
        pod.disk.set_sync_takes(Duration::from_millis(1), Duration::from_millis(world.random.random_range(2..30)));
    }
    episode(world, voter);
    world.weather.mend();
    world.until_ready(world.pods.len());
    for place in 0..world.pods.len() {
        expect_no_doomed_keys(world, place);
    }
    world.until("all nodes say that they hold the same rows", |world| {
        let statuses = world.pods.iter().filter_map(|pod| Some(pod.handle()?.view.cluster()));
        statuses.flat_map(|status| status.nodes).all(|node| node.me || node.in_step)
    });
}

fn expect_no_doomed_keys(world: &mut Pods, place: usize) {
    world.expect(place, "KEYS doomed*", &[]);
    world.expect(place, "DBSIZE", &[&LASTING_KEYS.to_string()]);
}

/// Deletes the keys that begin with "doomed", and waits until no voter has their tombstones.
fn delete_and_collect(world: &mut Pods) {
    let Some(Said::Words(keys)) = world.ask(0, Url::Plain, "KEYS doomed*") else {
        return story::fail("the keys cannot be listed".to_owned());
    };
    world.expect(0, &format!("DEL {}", keys.join(" ")), &[&keys.len().to_string()]);
    let deleted = world.pods[0].handle().unwrap().manager.time();
    world.until("the tombstones are collected", |world| {
        let copies = world.pods[..VOTERS].iter().map(|pod| pod.handle()?.manager.get_if_open(&shard()));
        copies
            .into_iter()
            .all(|copy| copy.is_some_and(|copy| copy.gc_floor().nanos() > deleted - GRACE.as_nanos() as i64 / 2))
    });
    world.pass(4 * GRACE);
}

/// The observer is away while keys are deleted. It reaches a voter's new disk before it reaches the other voters.
fn old_copy_meets_new_disk(world: &mut Pods, voter: usize) {
    for n in 0..DOOMED_KEYS {
        world.expect(0, &format!("SET doomed{n} secret"), &["OK"]);
    }
    world.ask(OBSERVER, Url::Plain, "KEYS doomed*");
    let (observer, voters) = (world.name(OBSERVER), (0..VOTERS).map(|place| world.name(place)).collect::<Vec<_>>());
    for name in &voters {
        world.weather.cut(&observer, name);
        world.weather.cut(name, &observer);
    }
    delete_and_collect(world);
    tell!("{} gets a new disk", voters[voter]);
    world.kill(voter);
    world.pods[voter].disk.wipe();
    world.boot(voter);
    // The order in which the new disk's comparisons get their answers is left to chance.
    world.weather.link(&observer, &voters[voter], Duration::ZERO);
    for other in voters.iter().filter(|other| **other != voters[voter]) {
        world.weather.link(other, &voters[voter], Duration::from_millis(world.random.random_range(0..60)));
    }
    world.until_ready(VOTERS);
    expect_no_doomed_keys(world, voter);
}

/// A voter is killed amid transactions. The rows of a snapshot close its votes, so its journal still has them as open
/// when the keys have been deleted and collected, and the file is lost.
fn file_is_lost_under_old_votes(world: &mut Pods, voter: usize) {
    let writer = (voter + 1) % VOTERS;
    for n in 0..world.random.random_range(20..40) {
        world.send(writer, Url::Plain, &format!("MSET doomed{n}a secret doomed{n}b secret"));
        world.pass(Duration::from_millis(4));
    }
    lose_file(world, voter, false);
    delete_and_collect(world);
    lose_file(world, voter, true);
}

/// Restarts a voter without the shard's file, or with garbage in it, and waits until it has restored that.
fn lose_file(world: &mut Pods, voter: usize, leaves_garbage: bool) {
    tell!("{} loses its file", world.name(voter));
    world.kill(voter);
    let (disk, directory) = (world.pods[voter].disk.mount(), Path::new(DATA_DIR).join(outrigger::SENTINEL_ORG));
    for name in disk.names(&directory).unwrap().iter().filter(|name| name.starts_with("default.db")) {
        disk.remove(&directory.join(name)).unwrap();
    }
    if leaves_garbage {
        disk.create(&directory.join("default.db")).unwrap().write_at(&[0x5a; 8_192], 0).unwrap();
    }
    world.pass(Duration::from_millis(200));
    world.boot(voter);
    let key = Key::parse("lasting0").unwrap();
    world.until("the file is restored", |world| {
        let copy = world.pods[voter].handle().and_then(|node| node.manager.get_if_open(&shard()));
        let has_rows = copy.is_some_and(|copy| copy.read(&key).is_ok_and(|row| row.is_some()));
        has_rows && world.pods[voter].is_ready()
    });
}

/// The observer has to join again. A majority is in reach all the time, so none of its reads may fall back.
fn observer_restarts_beside_slow_voter(world: &mut Pods, slow: usize) {
    let mut others: Vec<usize> = (0..VOTERS).filter(|place| *place != slow).collect();
    others.shuffle(&mut world.random);
    world.pods[OBSERVER].shared.leave.notify_one();
    world.until("the observer has left", |world| world.pods[OBSERVER].shared.ended.lock().is_some());
    world.kill(OBSERVER);
    for other in &others {
        world.weather.link(&world.name(slow), &world.name(*other), SLOW_LINK);
    }
    world.expect(others[0], "SET lasting0 new", &["OK"]);
    let (observer, fallbacks) = (world.name(OBSERVER), counters::of(&world.name(OBSERVER), BY_FALLBACK));
    world.boot(OBSERVER);
    world.until("it has started", |world| world.pods[OBSERVER].handle().is_some());
    let (started, said) = (story::now(), world.ask(OBSERVER, Url::Plain, "GET lasting0"));
    if said != Some(Said::Words(vec!["new".to_owned()])) || counters::of(&observer, BY_FALLBACK) > fallbacks {
        story::fail(format!(
            "beside a majority, a read just after the start fell back or failed: {:.60}",
            format!("{said:?}")
        ));
    } else if story::now() > started + JOINS_WITHIN {
        story::fail(format!("one slow voter has delayed the first read by {:?}", story::now() - started));
    }
}
