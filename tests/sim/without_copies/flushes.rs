//! `FLUSHDB` of many keys is one agreed write (rule 31). It deleted key by key, and outlasted its client's timeout.

use std::time::Duration;

use outrigger::cluster::membership::Membership;
use outrigger::cluster::protocol::ProtocolLevel;
use outrigger::store::update::Op;
use outrigger::types::{Key, ShardId};
use rand::RngExt;

use super::{OTHER_POD, POD, VOTERS, ask, check, expect, set_links, words};
use crate::network::IDLE_LIMIT;
use crate::pods::{Client, Pods, Url};
use crate::prices::PROMISED_WITHIN;
use crate::redis::Said;
use crate::story;

/// Just too many to be deleted one by one.
const KEYS: usize = 4_200;
const LINK: Duration = Duration::from_millis(2);
/// Once the keys are gone, these reply with nothing but zeros and a cursor.
const READS: [&str; 9] = [
    "GET k0",
    "MGET k1 k4000",
    "EXISTS k2 k3 hash",
    "HLEN hash",
    "HGET hash 7",
    "DBSIZE",
    "KEYS *",
    "SCAN 0 COUNT 9999",
    "RANDOMKEY",
];

fn fill(world: &mut Pods) {
    let pairs = |from: usize| (from..from + 100).map(|n| format!(" k{n} old")).collect::<String>();
    let sets: Vec<_> = (0..KEYS).step_by(100).map(|from| format!("MSET{}", pairs(from))).collect();
    let mut client = world.connect(0);
    ask(world, &mut client, &sets.join("\r\n"));
    let pages = r#"EVAL "for n = 1, 300 do redis.call('HSET', KEYS[1], n, string.rep('x', 200)) end" 1 hash"#;
    ask(world, &mut client, pages);
    set_links(world, LINK);
}

fn check_empty(world: &mut Pods, place: usize) {
    for (url, read) in [Url::Plain, Url::Local].into_iter().flat_map(|url| READS.map(|read| (url, read))) {
        let said = world.ask(place, url, read).map(|said| words(read, said)).unwrap_or_default();
        let cursors = usize::from(read.starts_with("SCAN"));
        check(said.iter().skip(cursors).all(|word| word == "0"), || {
            format!("n{place}, {url:?}: {read}: {:.80}", said.join(" "))
        });
    }
}

/// The key's row on a voter, whether or not clients see it.
fn stored(world: &Pods, voter: usize, shard: &ShardId, key: &Key) -> Option<Op> {
    let stored = world.pods[voter].handle()?.manager.committed_row_without_opening(shard, key).ok()??;
    Some(stored.row?.op)
}

fn values_in_file(world: &Pods, voter: usize) -> usize {
    let shard = ShardId::parse("_", "default").unwrap();
    let keys = (0..KEYS).step_by(50).map(|n| Key::parse(&format!("k{n}")).unwrap());
    keys.filter(|key| matches!(stored(world, voter, &shard, key), Some(Op::Put(_)))).count() * 50
}

fn configuration(world: &Pods, voter: usize) -> Membership {
    let row = stored(world, voter, &ShardId::system(), &Key::configuration()).expect("a configuration");
    Membership::decode(row.value().unwrap().as_bytes()).unwrap()
}

/// Like `Pods::until`, but returns within one message's time.
fn watch_configuration(world: &mut Pods, is_so: impl Fn(&Membership) -> bool) {
    let deadline = story::now() + Duration::from_secs(5);
    while !is_so(&configuration(world, 0)) && !story::failed() {
        check(story::now() < deadline, || format!("the configuration stays {:?}", configuration(world, 0)));
        world.pass(LINK);
    }
}

fn until_swept(world: &mut Pods) {
    world.until("the flush is forgotten", |world| configuration(world, 0).flushes().in_force().is_empty());
    for voter in 0..VOTERS {
        world.until("its rows are gone", |world| values_in_file(world, voter) == 0);
    }
}

/// The subscriber's node takes long to store the configuration that has the flush.
pub(super) fn come_before_later_messages(world: &mut Pods) {
    const SYNC: Duration = Duration::from_millis(100);
    fill(world);
    let (mut flusher, mut listener) = (world.connect(0), world.connect(POD));
    ask(world, &mut listener, "SUBSCRIBE cache");
    world.pods[POD].disk.set_sync_takes(SYNC, SYNC);
    expect(world, &mut flusher, "FLUSHDB", &["OK"]);
    let sent = story::now();
    expect(world, &mut flusher, "PUBLISH cache flushed", &["1"]);
    let took = world.hear(&mut listener, 1, "the message").0 - sent;
    check(took < PROMISED_WITHIN, || format!("the message came after {took:?}"));
    world.expect(POD, "EXISTS k0", &["0"]);
}

pub(super) fn hide_all_keys_at_once(world: &mut Pods) {
    fill(world);
    let (mut flusher, mut reader, mut watcher) = (world.connect(POD), world.connect(OTHER_POD), world.connect(1));
    expect(world, &mut watcher, "WATCH k9", &["OK"]);
    // A key is leased once it is read again and again without a write.
    for _ in 0..100 {
        expect(world, &mut reader, "GET k0", &["old"]);
    }
    let began = story::now();
    flusher.send("FLUSHDB");
    // The reader does not hear of the flush, so only the end of its lease can keep it from the old value.
    watch_configuration(world, |seen| seen.protocol_level() >= ProtocolLevel::FLUSHES);
    (0..=POD).for_each(|other| world.weather.cut(&world.name(other), &world.name(OTHER_POD)));
    let took = world.hear(&mut flusher, 1, "FLUSHDB").0 - began;
    let left = values_in_file(world, 0);
    check(took < Duration::from_millis(500) && left > KEYS / 2, || format!("it took {took:?}, and left {left} rows"));
    world.weather.mend();
    expect(world, &mut reader, "GET k0", &[]);
    (0..world.pods.len()).for_each(|place| check_empty(world, place));
    expect(world, &mut watcher, "MULTI\r\nSET k9 late\r\nEXEC", &["OK", "QUEUED"]);

    let writes = "INCR k4199\r\nHSET hash 7 new\r\nSET k4198 new NX\r\nWATCH k4197";
    expect(world, &mut reader, writes, &["1", "1", "OK", "OK"]);
    expect(world, &mut reader, "MULTI\r\nAPPEND k4197 new\r\nEXEC", &["OK", "QUEUED", "3"]);
    for is_swept in [false, true] {
        if is_swept {
            until_swept(world);
        }
        for place in [0, POD] {
            let reads = "MGET k4197 k4198 k4199\r\nHGETALL hash\r\nDBSIZE";
            expect(world, &mut world.connect(place), reads, &["new", "new", "1", "7", "new", "4"]);
        }
    }
}

pub(super) fn of_a_few_keys_change_no_epoch(world: &mut Pods) {
    let (mut pod, before) = (world.connect(POD), configuration(world, 0));
    expect(world, &mut pod, "MSET a 1 b 2\r\nFLUSHDB\r\nDBSIZE", &["OK", "OK", "0"]);
    let after = configuration(world, 0);
    check((after.epoch(), after.protocol_level()) == (before.epoch(), before.protocol_level()), || {
        format!("{after:?}")
    });
}

/// Every node counts in one transaction on two keys, and by itself on a third. Each counter begins anew exactly once.
pub(super) fn come_between_two_writes(world: &mut Pods) {
    const COUNT: &str = "MULTI\r\nINCR left\r\nINCR right\r\nEXEC\r\nINCR alone";
    const ROUNDS: usize = 12;
    fill(world);
    let mut clients: Vec<Client> = (0..world.pods.len()).map(|place| world.connect(place)).collect();
    let place = world.random.random_range(0..world.pods.len());
    let (mut flusher, mut pairs, mut singles) = (world.connect(place), Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        if round == 2 {
            flusher.send("FLUSHDB");
            let moment = Duration::from_millis(world.random.random_range(0..20));
            world.pass(moment);
        } else if round == ROUNDS - 1 {
            words("FLUSHDB", world.hear(&mut flusher, 1, "FLUSHDB").1.remove(0));
        }
        clients.iter().for_each(|client| client.send(COUNT));
        for client in &mut clients {
            let replies = world.hear(client, 5, COUNT).1.into_iter().flat_map(|said| words(COUNT, said));
            let counts: Vec<usize> = replies.filter_map(|word| word.parse().ok()).collect();
            let [left, right, alone] = counts[..] else { return story::fail(format!("{COUNT}: {counts:?}")) };
            check(left == right, || format!("the flush has split a transaction: {left} and {right}"));
            pairs.push(left);
            singles.push(alone);
        }
    }
    for (key, mut counts) in [("left", pairs), ("alone", singles)] {
        let since: usize = ask(world, &mut flusher, &format!("GET {key}")).1.concat().parse().unwrap_or(0);
        let mut expected: Vec<_> = (1..=counts.len().saturating_sub(since)).chain(1..=since).collect();
        counts.sort_unstable();
        expected.sort_unstable();
        check(counts == expected && since < counts.len(), || format!("{key} is {since} after {counts:?}"));
    }
}

/// The shard takes no write while a flush is pending, so a voter has to finish it.
pub(super) fn outlive_their_node(world: &mut Pods) {
    fill(world);
    let (place, mut writer) = (world.random.random_range(1..=POD), world.connect(OTHER_POD));
    let flusher = world.connect(place);
    flusher.send("FLUSHDB");
    watch_configuration(world, |seen| !seen.flushes().pending().is_empty());
    world.kill(place);
    expect(world, &mut writer, "SET new 1\r\nDBSIZE", &["OK", "1"]);
}

pub(super) fn reach_nodes_that_were_away(world: &mut Pods) {
    fill(world);
    (0..world.pods.len()).for_each(|place| expect(world, &mut world.connect(place), "DBSIZE", &["4201"]));
    let away = world.random.random_range(1..VOTERS);
    world.kill(away);
    world.pods[OTHER_POD].host.stop();
    world.pass(2 * IDLE_LIMIT);
    expect(world, &mut world.connect(POD), "FLUSHDB", &["OK"]);
    // The flush's rows are still there when these start again.
    world.kill(0);
    world.boot(0);
    world.boot(away);
    world.pods[OTHER_POD].host.wake();
    world.until_ready(world.pods.len());
    check(values_in_file(world, away) > 0, || "the rows have gone too soon for this test".to_owned());
    (0..world.pods.len()).for_each(|place| check_empty(world, place));
    until_swept(world);
    world.restart(away);
    world.until_ready(world.pods.len());
    let said = world.ask(away, Url::Local, "DBSIZE");
    check(said == Some(Said::Words(vec!["0".to_owned()])), || format!("DBSIZE: {said:?}"));
}
