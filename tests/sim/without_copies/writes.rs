//! What a pod's writes wait for in a row, round trips and syncs, and what becomes of a write that is answered before it is settled.

use std::collections::BTreeSet;
use std::time::Duration;

use super::costs::{ELEMENTS, TYPES, element, fill};
use super::{LAG, OTHER_POD, POD, VOTERS, ask, check, expect, is_late_write, round_trips, set_links, slow_links};
use crate::network::IDLE_LIMIT;
use crate::pods::Pods;
use crate::story;

pub(super) const SYNC: Duration = Duration::from_millis(50);
/// After so long, every node has to raise its ceiling.
pub(super) const PAUSE: Duration = Duration::from_millis(600);

/// A use of each command that writes. `{hash}` is a key of that type, `{7}` its seventh element, `{new}` a key that does not exist, and
/// `{old}` one to which another node has just written a number.
const WRITES: &str = "
    SET {new} 1 EX 600; SETEX {new} 600 1; PSETEX {new} 600000 1; SETNX {new} 1; GETSET {old} 1; GETDEL {old}; GETEX {old} EX 600
    MSET {old} 1 {new} 2; MSETNX {new} 1 {new}:2 2; APPEND {old} 1; SETRANGE {old} 1 1; SETBIT {old} 7 0; BITFIELD {old} SET u8 0 50
    BITOP OR {new} {old} {string}; INCR {old}; INCRBY {old} 2; INCRBYFLOAT {old} 0.5; DECR {old}; DECRBY {old} 2
    DELEX {old} IFEQ 1; MSETEX 2 {old} 1 {new} 2 EX 600; PFADD {new} a; PFMERGE {new} none
    DEL {old} {new}; UNLINK {old}; RENAME {old} {new}; RENAMENX {old} {new}; COPY {old} {new}; SORT {list} BY nosort LIMIT 1 2 STORE {new}
    EXPIRE {hash} 6000; PEXPIRE {hash} 7000000; EXPIREAT {hash} 4000000000; PEXPIREAT {hash} 4100000000000; PERSIST {hash}
    EVAL {script} 2 {new} {list}; EVALSHA {sha} 2 {new} {list}
    HSET {hash} {new} 1; HMSET {hash} {new} 1; HSETNX {hash} {new} 1; HINCRBY {hash} {7} 1; HINCRBYFLOAT {hash} {new} 0.5; HDEL {hash} {2000}
    HSETEX {hash} EX 6000 FIELDS 1 {7} 1; HEXPIRE {hash} 7000 FIELDS 1 {7}; HPEXPIRE {hash} 8000000 FIELDS 1 {7}
    HEXPIREAT {hash} 4000000000 FIELDS 1 {7}; HPEXPIREAT {hash} 4100000000000 FIELDS 1 {7}; HPERSIST {hash} FIELDS 1 {7}
    HGETEX {hash} EX 6000 FIELDS 1 {7}; HGETDEL {hash} FIELDS 1 {7}
    LPUSH {list} a b c d e f; RPUSH {list} a b c d e f; LPUSHX {list} a; RPUSHX {list} a; LINSERT {list} BEFORE {7} a; LSET {list} 1 a
    LREM {list} 1 {2000}; LTRIM {list} 1 -1; LPOP {list}; RPOP {list}; LMPOP 1 {list} LEFT; LMOVE {list} {new} LEFT LEFT; RPOPLPUSH {list} {new}
    BLPOP {list} 1; BRPOP {list} 1; BLMPOP 1 1 {list} LEFT; BLMOVE {list} {new} LEFT LEFT 1; BRPOPLPUSH {list} {new} 1
    SADD {set} a b c; SREM {set} a; SMOVE {set} {new} b; SINTERSTORE {new} {set} none; SUNIONSTORE {new} set:small none
    SDIFFSTORE {new} set:small none; SPOP {set}
    ZADD {zset} 0 a 0 b 0 c 0 d 0 e 0 f 9000 g 9000 h 9000 i 9000 j; ZINCRBY {zset} 1 {7}; ZREM {zset} {2000}; ZREMRANGEBYLEX {zset} [a [a
    ZREMRANGEBYRANK {zset} 0 0; ZREMRANGEBYSCORE {zset} 1500 1500; ZRANGESTORE {new} {zset} 0 1; ZUNIONSTORE {new} 1 zset:small
    ZINTERSTORE {new} 1 zset:small; ZDIFFSTORE {new} 1 zset:small; ZPOPMIN {zset}; ZPOPMAX {zset}; ZMPOP 1 {zset} MIN
    BZPOPMIN {zset} 1; BZPOPMAX {zset} 1; BZMPOP 1 1 {zset} MAX
    GEOADD {geo} 0 0 {new}; GEORADIUS {geo} 0 0 5 km STORE {new}; GEORADIUSBYMEMBER {geo} {7} 5 km STORE {new}
    GEOSEARCHSTORE {new} {geo} FROMMEMBER {7} BYRADIUS 5 km
    XADD {stream} * field 1; XGROUP CREATE {stream} {new} 0; XREADGROUP GROUP group me COUNT 3 STREAMS {stream} >
    XCLAIM {stream} group you 0 1-0 7-0; XAUTOCLAIM {stream} group me 0 0; XACK {stream} group 1-0 7-0; XDEL {stream} 1500
    XDELEX {stream} DELREF IDS 1 2000; XCLAIM {stream} group me 0 7-0 FORCE; XACKDEL {stream} group IDS 1 7-0
    XTRIM {stream} MINID 8; XSETID {stream} 9000000000000-0
    HSET {new} field 1|EXPIRE {new} 600; MULTI|SADD {set} {new}|LPUSH {list} job|EXEC; DELIFEQ {old} 1; INCREX {old} EX 600";
/// The first two are not one transaction, and `RESTORE` takes bytes that do not fit into a line.
const UNCOUNTED: [&str; 3] = ["flushdb", "flushall", "restore"];
const ADD_JOB: &str = "\"redis.call('HSET', KEYS[1], 'data', 1) return redis.call('LPUSH', KEYS[2], KEYS[1])\"";

/// Other files than the journal are synced every few seconds, whatever the writes are.
pub(super) fn slow_disks(world: &mut Pods) {
    set_links(world, Duration::ZERO);
    world.pods.iter().for_each(|pod| pod.disk.time_only_journal(SYNC));
}

pub(super) fn syncs(time: Duration) -> u128 {
    time.as_millis() / SYNC.as_millis()
}

pub(super) fn journal_syncs(world: &Pods) -> u64 {
    world.pods.iter().map(|pod| pod.disk.journal_syncs()).sum()
}

/// Lets the `pause` pass, and then a sync that is still running. A home renews its ceiling between writes, and a write that arrives
/// meanwhile waits for that sync too (rule 2). The episodes count only the syncs that a write needs itself.
pub(super) fn rest_disks(world: &mut Pods, pause: Duration) {
    world.pass(pause.saturating_sub(SYNC));
    let before = journal_syncs(world);
    world.pass(SYNC);
    if journal_syncs(world) > before {
        world.pass(SYNC);
    }
}

/// Runs each write after this `pause`, on small and on large collections, and has `judge` say what is wrong with its time.
pub(super) fn time_every_write(
    world: &mut Pods,
    slow_down: fn(&mut Pods),
    pause: Duration,
    judge: fn(Duration) -> Option<String>,
) {
    let (mut voter, mut pod) = (world.connect(0), world.connect(POD));
    let writes: Vec<_> = WRITES.split([';', '\n']).map(str::trim).filter(|write| !write.is_empty()).collect();
    let names = writes.iter().map(|write| write.split(' ').next().unwrap().to_lowercase());
    let covered: BTreeSet<_> = names.chain(UNCOUNTED.map(str::to_owned)).collect();
    for name in ask(world, &mut voter, "COMMAND LIST").1 {
        let is_write = ask(world, &mut voter, &format!("COMMAND INFO {name}")).1[1..].contains(&"write".to_owned());
        check(!is_write || covered.contains(&name), || format!("WRITES has no use of {name}"));
    }
    fill(world, &mut voter, "small", &[7, 1_500, 2_000]);
    fill(world, &mut voter, "large", &(1..=ELEMENTS).collect::<Vec<_>>());
    let sha = ask(world, &mut pod, &format!("SCRIPT LOAD {ADD_JOB}")).1.concat();
    // The first field that expires waits until the protocol level is raised.
    ask(world, &mut voter, "HSETEX first EX 6000 FIELDS 1 field 1");
    slow_down(world);
    let mut late = Vec::new();
    for (number, write) in writes.iter().enumerate() {
        let has_collection = TYPES.iter().any(|kind| write.contains(&format!("{{{kind}}}")));
        for size in ["small", "large"].into_iter().take(1 + usize::from(has_collection)) {
            let mut lines = write.replace('|', "\r\n").replace("{7}", &element(7)).replace("{2000}", &element(2_000));
            lines = lines.replace("{script}", ADD_JOB).replace("{sha}", &sha);
            lines = TYPES
                .iter()
                .fold(lines, |lines, kind| lines.replace(&format!("{{{kind}}}"), &format!("{kind}:{size}")));
            ask(world, &mut voter, &format!("SET old:{number} 1"));
            lines = lines.replace("{old}", &format!("old:{number}")).replace("{new}", &format!("new:{number}:{size}"));
            rest_disks(world, pause);
            late.extend(judge(ask(world, &mut pod, &lines).0).map(|why| format!("{lines:.60}: {why}")));
        }
    }
    check(late.is_empty(), || late.join("\n"));
}

pub(super) fn take_two_round_trips(world: &mut Pods) {
    time_every_write(world, slow_links, PAUSE, |took| is_late_write(took).then(|| format!("{took:?}")));
}

/// A pod's receipt is of no use after a minute without a write.
pub(super) fn need_no_receipt_first(world: &mut Pods) {
    let (mut pod, mut worker) = (world.connect(OTHER_POD), world.connect(POD));
    slow_links(world);
    for _ in 0..2 {
        worker.send("BLPOP jobs 0");
        world.pass(Duration::from_secs(125));
        let began = story::now();
        let took = ask(world, &mut pod, "RPUSH jobs job").0;
        let served = world.hear(&mut worker, 1, "the job").0 - began;
        check(!is_late_write(took.max(served)), || format!("the push took {took:?}, and the job {served:?}"));
    }
}

/// Two replicas vote, the home votes and notes at once, and one of the others notes.
pub(super) fn take_four_syncs_in_all(world: &mut Pods) {
    const WRITES: u64 = 100;
    let mut pod = world.connect(POD);
    set_links(world, Duration::from_millis(1));
    world.pods.iter().for_each(|pod| pod.disk.time_only_journal(Duration::ZERO));
    for number in 0..WRITES {
        expect(world, &mut pod, &format!("MSET a {number} b {number}"), &["OK"]);
    }
    // The others are for the ceilings before the first write.
    let count: u64 = world.pods[..VOTERS].iter().map(|voter| voter.disk.journal_syncs()).sum();
    check(count <= 4 * WRITES + VOTERS as u64, || format!("{count} syncs for {WRITES} writes"));
}

pub(super) fn take_two_syncs(world: &mut Pods) {
    time_every_write(world, slow_disks, PAUSE, |took| (syncs(took) > 2).then(|| format!("{} syncs", syncs(took))));
    let mut pod = world.connect(POD);
    world.pass(PAUSE);
    ask(world, &mut pod, "SET first 1");
    let took = ask(world, &mut pod, "SET second 1").0;
    check(syncs(took) == 1, || format!("a lone write without a pause took {took:?}"));
    // The pod's own disk is off the way for as long as it keeps writing.
    world.pods[..VOTERS].iter().for_each(|voter| voter.disk.set_sync_takes(Duration::ZERO, Duration::ZERO));
    for number in 0..20 {
        world.pass(2 * SYNC);
        let took = ask(world, &mut pod, &format!("SET next:{number} 1")).0;
        check(syncs(took) == 0, || format!("a write has waited {took:?} for the pod's ceiling"));
    }
}

/// The replicas hold the request until the write is settled. A refusal would cost it a further round trip, as would a check of an old row.
pub(super) fn are_read_at_once(world: &mut Pods) {
    let mut pod = world.connect(POD);
    slow_links(world);
    for (number, (next, expected, trips_max)) in
        [("GET x", &["1"][..], 1), ("MGET x y", &["1", "2"], 1), ("INCR x", &["2"], 2)].into_iter().enumerate()
    {
        let numbered = |line: &str| line.replace(" x", &format!(" x{number}")).replace(" y", &format!(" y{number}"));
        // The pod remembers that the keys were absent.
        ask(world, &mut pod, &numbered("MGET x y"));
        expect(world, &mut pod, &numbered("MSET x 1 y 2"), &["OK"]);
        let (took, reply) = ask(world, &mut pod, &numbered(next));
        check(reply == expected && round_trips(took) <= trips_max, || {
            format!("{next} has found {reply:?} after {took:?}")
        });
    }
}

/// A voter's messages to the others are lost from the time of its Learn on, and then it dies. One of them is the home.
pub(super) fn outlive_their_home(world: &mut Pods) {
    let mut pod = world.connect(POD);
    for voter in 0..VOTERS {
        for (number, read) in
            ["GET count", "KEYS count", "INCRBY count 0", "EVAL \"return redis.call('GET', 'count')\" 0"]
                .iter()
                .enumerate()
        {
            let (count, mut reader) = (format!("count:{voter}:{number}"), world.connect([POD, OTHER_POD][number % 2]));
            slow_links(world);
            pod.send(&format!("MULTI\r\nINCR {count}\r\nLPUSH list:{count} job\r\nEXEC"));
            world.pass(LAG * 5 / 2);
            (0..VOTERS).for_each(|other| world.weather.cut(&world.name(voter), &world.name(other)));
            world.pass(LAG * 2);
            let replies = pod.heard().len();
            check(replies == 4, || format!("the transaction has got {replies} of its 4 replies in two round trips"));
            world.kill(voter);
            let expected = if read.starts_with("KEYS") { &count } else { "1" };
            expect(world, &mut reader, &read.replace("count", &count), &[expected]);
            expect(world, &mut pod, &format!("LPUSH list:{count} next"), &["2"]);
            world.weather.mend();
            world.boot(voter);
            world.until_ready(world.pods.len());
            world.pass(2 * IDLE_LIMIT);
        }
    }
}
