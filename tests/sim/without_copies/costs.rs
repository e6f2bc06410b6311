//! The round trips, requests and bytes of a pod's commands.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{POD, VOTERS, WRITE_TRIPS, ask, check, expect, round_trips, slow_links};
use crate::network::IDLE_LIMIT;
use crate::pods::{Client, Pods};

/// Of a large collection, which lies in pages.
pub(super) const ELEMENTS: usize = 3_000;
const PADDING: &str =
    "........................................................................................................";
/// What the nodes may say to each other besides a command and its reply, such as a collection's head from each replica. A large
/// collection has sixteen times as much.
const OVERHEAD_BYTES: usize = 20_000;
pub(super) const TYPES: [&str; 7] = ["string", "hash", "list", "set", "zset", "geo", "stream"];

/// A use of each command that only reads. `{hash}` is a key of that type, and `{7}` its seventh element.
const READS: &str = "
    BITCOUNT {string}; BITFIELD_RO {string} GET u8 0; BITPOS {string} 1; GET {string}; GETBIT {string} 9; GETRANGE {string} 2 9
    LCS {string} none; MGET {string} none; STRLEN {string}; SUBSTR {string} 2 9; PFCOUNT none; DIGEST {string}
    DBSIZE; KEYS *nothing*; RANDOMKEY; SCAN 0 MATCH *nothing* COUNT 10000
    DUMP {string}; EXISTS {hash} {set}; EXPIRETIME {hash}; PEXPIRETIME {hash}; PTTL {hash}; TOUCH {hash}; TTL {hash}; TYPE {hash}
    MEMORY USAGE {hash}; OBJECT ENCODING {hash}; SORT_RO {list} BY nosort LIMIT 1 2 GET *
    EVAL_RO {script} 1 {hash} {7}; EVALSHA_RO {sha} 1 {hash} {7}
    HEXISTS {hash} {7}; HGET {hash} {7}; HGETALL {hash}; HKEYS {hash}; HLEN {hash}; HMGET {hash} {7} {2000}; HRANDFIELD {hash} 9
    HSCAN {hash} 0; HSTRLEN {hash} {7}; HVALS {hash}
    HTTL {hash} FIELDS 1 {7}; HPTTL {hash} FIELDS 1 {7}; HEXPIRETIME {hash} FIELDS 1 {7}; HPEXPIRETIME {hash} FIELDS 1 {7}
    LINDEX {list} 1500; LLEN {list}; LPOS {list} {2000}; LRANGE {list} 1500 1510
    SCARD {set}; SDIFF {set} {set}; SINTER {set} none; SINTERCARD 2 {set} {set}; SISMEMBER {set} {7}; SMEMBERS {set}
    SMISMEMBER {set} {7} {2000}; SRANDMEMBER {set} 9; SSCAN {set} 0; SUNION {set} none
    ZCARD {zset}; ZCOUNT {zset} 5 2000; ZDIFF 2 {zset} {zset}; ZINTER 2 {zset} {set} WITHSCORES; ZINTERCARD 2 {zset} {set}
    ZLEXCOUNT {zset} - +; ZMSCORE {zset} {7} {2000}; ZRANDMEMBER {zset} 9; ZRANGE {zset} 1500 1510; ZRANGEBYLEX {zset} - + LIMIT 1500 9
    ZRANGEBYSCORE {zset} 1500 1510; ZRANK {zset} {7}; ZREVRANGE {zset} 1500 1510; ZREVRANGEBYLEX {zset} + - LIMIT 1500 9
    ZREVRANGEBYSCORE {zset} 1510 1500; ZREVRANK {zset} {7}; ZSCAN {zset} 0; ZSCORE {zset} {7}; ZUNION 2 {zset} none
    GEODIST {geo} {7} {2000}; GEOHASH {geo} {7}; GEOPOS {geo} {7}; GEORADIUS_RO {geo} 0 0 5 km; GEORADIUSBYMEMBER_RO {geo} {7} 5 km
    GEOSEARCH {geo} FROMMEMBER {7} BYRADIUS 5 km
    XLEN {stream}; XPENDING {stream} group; XRANGE {stream} 1500 + COUNT 9; XREAD COUNT 9 STREAMS {stream} 1500
    XREVRANGE {stream} 1500 - COUNT 9; XINFO STREAM {stream}; XINFO GROUPS {stream}; XINFO CONSUMERS {stream} group";
/// Their replies differ from node to node.
const RANDOM: [&str; 5] = ["RANDOMKEY", "HRANDFIELD", "SRANDMEMBER", "ZRANDMEMBER", "SCAN"];
const SCRIPT: &str = "\"return redis.call('HGET', KEYS[1], ARGV[1])\"";

pub(super) fn element(n: usize) -> String {
    format!("{n:04}{PADDING}")
}

/// Makes a key of each type, named `<type>:<suffix>`.
pub(super) fn fill(world: &mut Pods, voter: &mut Client, suffix: &str, elements: &[usize]) {
    for part in elements.chunks(250) {
        let all = |words: &dyn Fn(usize) -> String| part.iter().map(|n| words(*n)).collect::<Vec<_>>().join(" ");
        let mut lines = vec![
            format!("HSET hash:{suffix} {}", all(&|n| format!("{} {n}", element(n)))),
            format!("RPUSH list:{suffix} {}", all(&element)),
            format!("SADD set:{suffix} {}", all(&element)),
            format!("ZADD zset:{suffix} {}", all(&|n| format!("{n} {}", element(n)))),
            format!("GEOADD geo:{suffix} {}", all(&|n| format!("{} 0 {}", n as f64 / 100.0, element(n)))),
        ];
        lines.extend(part.iter().map(|n| format!("XADD stream:{suffix} {n} field {PADDING}")));
        ask(world, voter, &lines.join("\r\n"));
    }
    ask(world, voter, &format!("SET string:{suffix} {PADDING}\r\nXGROUP CREATE stream:{suffix} group 0"));
}

/// The words of the replies to these lines, which may take `trips_max` round trips and as many requests.
pub(super) fn ask_within(
    world: &mut Pods,
    client: &mut Client,
    lines: &str,
    trips_max: u128,
    bytes_more: usize,
) -> Vec<String> {
    let before = world.weather.traffic(&world.name(POD));
    let (took, reply) = ask(world, client, lines);
    let (after, trips) = (world.weather.traffic(&world.name(POD)), round_trips(took));
    let (requests, bytes) = (after.0 - before.0, after.1 - before.1);
    let own_bytes = lines.len() + reply.iter().map(|word| word.len() + 16).sum::<usize>();
    // Polls for changes are requests too.
    let is_cheap = trips <= trips_max && requests <= 2 + trips_max as usize;
    check(is_cheap && bytes <= own_bytes + OVERHEAD_BYTES + bytes_more, || {
        format!("{lines:.90}: {trips} round trips, {requests} requests, and {bytes} bytes for {own_bytes}")
    });
    reply
}

pub(super) fn every_read(world: &mut Pods) {
    let (mut voter, mut plain, mut tracking) = (world.connect(0), world.connect(POD), world.connect(POD));
    let reads: Vec<_> = READS.split([';', '\n']).map(str::trim).filter(|read| !read.is_empty()).collect();
    let name_of = |read: &str| read.split(' ').next().unwrap().to_owned();
    let covered: BTreeSet<_> = reads.iter().map(|read| name_of(read).to_lowercase()).collect();
    for name in ask(world, &mut voter, "COMMAND LIST").1 {
        let only_reads =
            ask(world, &mut voter, &format!("COMMAND INFO {name}")).1[1..].contains(&"readonly".to_owned());
        check(!only_reads || covered.contains(&name), || format!("READS has no use of {name}"));
    }
    fill(world, &mut voter, "small", &[7, 1_500, 2_000]);
    fill(world, &mut voter, "large", &(1..=ELEMENTS).collect::<Vec<_>>());
    let sha = ask(world, &mut plain, &format!("SCRIPT LOAD {SCRIPT}")).1.concat();
    ask(world, &mut voter, &format!("SCRIPT LOAD {SCRIPT}"));
    let mut listener = world.connect(POD);
    let id = ask(world, &mut listener, "CLIENT ID\r\nSUBSCRIBE __redis__:invalidate").1.remove(0);
    expect(world, &mut tracking, &format!("CLIENT TRACKING ON REDIRECT {id}"), &["OK"]);
    slow_links(world);
    for (number, read) in reads.iter().enumerate() {
        for (size, is_tracking) in [("small", false), ("large", false), ("large", true)] {
            // Under a new name, the pod knows nothing of a key.
            let types = || TYPES.iter().filter(|kind| read.contains(&format!("{{{kind}}}")));
            let names =
                || types().map(|kind| (format!("{kind}:{size}"), format!("{kind}:{size}:{number}:{is_tracking}")));
            for (usual, new) in names() {
                expect(world, &mut voter, &format!("RENAME {usual} {new}"), &["OK"]);
            }
            let mut command = read.replace("{7}", &element(7)).replace("{2000}", &element(2_000));
            command = command.replace("{script}", SCRIPT).replace("{sha}", &sha);
            for (kind, (_, new)) in types().zip(names()) {
                command = command.replace(&format!("{{{kind}}}"), &new);
            }
            let expected = ask(world, &mut voter, &command).1;
            for _ in ["cold", "remembered"] {
                let client = if is_tracking { &mut tracking } else { &mut plain };
                let reply = ask_within(world, client, &command, 2, 0);
                let is_same =
                    if RANDOM.contains(&&*name_of(read)) { reply.len() == expected.len() } else { reply == expected };
                check(is_same, || format!("{command:.90}: {:.200} on the pod", reply.join(" ")));
            }
            for (usual, new) in names() {
                expect(world, &mut voter, &format!("RENAME {new} {usual}"), &["OK"]);
            }
        }
    }
}

pub(super) fn many_keys(world: &mut Pods) {
    const KEYS: usize = 1_500;
    /// Each key's version is confirmed with both other replicas, or with all three.
    const BYTES_PER_KEY: usize = 400;
    let (mut voter, mut pod) = (world.connect(0), world.connect(POD));
    let each =
        |keys: std::ops::Range<usize>, line: &dyn Fn(usize) -> String| keys.map(line).collect::<Vec<_>>().join("\r\n");
    ask(world, &mut voter, &each(0..KEYS, &|n| format!("HSET job:{n} state {n}")));
    fill(world, &mut voter, "large", &(1..=ELEMENTS).collect::<Vec<_>>());
    let members: String = (0..300).map(|n| format!(" {n} {}", element(n))).collect();
    (0..40).for_each(|n| drop(ask(world, &mut voter, &format!("ZADD board:{n}{members}"))));
    slow_links(world);
    let sum =
        "local sum = 0 for n = 0, ARGV[1] - 1 do sum = sum + redis.call('HGET', 'job:' .. n, 'state') end return sum";
    let reads = |keys| each(keys, &|n| format!("HGET job:{n} state"));
    let paged = each(1..200, &|n| format!("ZRANK zset:large {}", element(n * 7)));
    for lines in [
        format!("EVAL \"{sum}\" 0 {KEYS}"),
        reads(0..16),
        reads(100..400),
        each(0..KEYS, &|n| format!("HGET job:{n} state\r\nEXISTS job:{n}:lock")),
        format!("MULTI\r\n{}\r\nEXEC", reads(400..700)),
        format!("EXISTS {}", each(700..1_000, &|n| format!("job:{n}")).replace("\r\n", " ")),
        format!("MULTI\r\n{paged}\r\n{}\r\nEXEC", reads(1_000..1_010)),
        paged.clone(),
        each(0..40, &|n| format!("ZRANK board:{n} {}", element(n))),
        "KEYS job:14?".to_owned(),
    ] {
        let bytes_more = if lines.starts_with("KEYS") { 0 } else { 2 * KEYS * BYTES_PER_KEY };
        let reply = ask_within(world, &mut pod, &lines, 2, bytes_more);
        check(reply == ask(world, &mut voter, &lines).1, || {
            format!("{lines:.90}: {:.200} on the pod", reply.join(" "))
        });
    }
}

pub(super) fn writes(world: &mut Pods) {
    let (mut voter, mut pod) = (world.connect(0), world.connect(POD));
    fill(world, &mut voter, "large", &(1..=ELEMENTS).collect::<Vec<_>>());
    // The pod makes its receipt.
    ask(world, &mut pod, "SPOP set:large");
    slow_links(world);
    let increments: Vec<_> = (1..50).map(|n| format!("ZINCRBY zset:large 1 {}", element(n * 60))).collect();
    for lines in [
        format!("ZINCRBY zset:large 1 {}", element(1_500)),
        "SPOP set:large 20".to_owned(),
        "RPOP list:large".to_owned(),
        format!("MULTI\r\nHDEL hash:large {}\r\nLPUSH list:large job\r\nEXEC", element(9)),
        increments.join("\r\n"),
    ] {
        world.pass(Duration::from_millis(100));
        // Changed pages go to the other replicas.
        ask_within(world, &mut pod, &lines, WRITE_TRIPS, 4 * ELEMENTS * PADDING.len() * 2);
    }
}

/// Those with `SELECT`, and those that watch an absent key.
pub(super) fn transactions(world: &mut Pods) {
    let (mut voter, mut pod) = (world.connect(0), world.connect(POD));
    fill(world, &mut voter, "large", &(1..=ELEMENTS).collect::<Vec<_>>());
    ask(world, &mut pod, "SPOP set:large");
    slow_links(world);
    let exec = |world: &mut Pods, pod: &mut Client, commands: &str| {
        let lines = format!("MULTI\r\n{commands}\r\nEXEC");
        ask_within(world, pod, &lines, WRITE_TRIPS, 4 * ELEMENTS * PADDING.len()).pop().unwrap_or_default()
    };
    for (other_writes, reply) in [("PING", "8"), ("SET lock other; DEL lock", "QUEUED")] {
        ask(world, &mut pod, "WATCH lock");
        other_writes.split("; ").for_each(|line| drop(ask(world, &mut voter, line)));
        let last = exec(world, &mut pod, &format!("HINCRBY hash:large {} 1", element(7)));
        check(last == reply, || format!("after {other_writes}, the transaction's last word is {last}"));
    }
    for (other_writes, keys) in [("DEL set:large", "1"), ("PING", "0")] {
        ask(world, &mut pod, "WATCH set:large");
        ask(world, &mut voter, other_writes);
        exec(world, &mut pod, &format!("ZINCRBY zset:large 1 {}\r\nSELECT 1", element(7)));
        expect(world, &mut pod, "EXISTS zset:large", &[keys]);
    }
}

/// Another replica would first have to catch up, and would not know the cursor.
pub(super) fn scan(world: &mut Pods) {
    let mut pod = world.connect(POD);
    let pairs: String = (0..200).map(|n| format!(" key:{n} value")).collect();
    expect(world, &mut world.connect(0), &format!("MSET{pairs}"), &["OK"]);
    for away in 0..VOTERS {
        slow_links(world);
        world.weather.cut(&world.name(away), &world.name(POD));
        let cursor = ask(world, &mut pod, "SCAN 0 COUNT 10").1.remove(0);
        slow_links(world);
        world.pass(IDLE_LIMIT);
        ask_within(world, &mut pod, &format!("SCAN {cursor} COUNT 10"), 1, 0);
    }
}

/// The replica that has run a read is the one that has sent the most.
pub(super) fn reads_spread(world: &mut Pods) {
    let (mut voter, mut pod, mut servers) = (world.connect(0), world.connect(POD), BTreeSet::new());
    let elements = vec!["x".repeat(200); 250].join(" ");
    for n in 0..12 {
        ask(world, &mut voter, &format!("RPUSH list:{n} {elements}"));
        let sent = |world: &Pods, voter| world.weather.bytes_sent_by(&world.name(voter));
        let before: [_; VOTERS] = std::array::from_fn(|voter| sent(world, voter));
        ask(world, &mut pod, &vec![format!("LRANGE list:{n} 0 -1"); 4].join("\r\n"));
        servers.extend((0..VOTERS).max_by_key(|voter| sent(world, *voter) - before[*voter]));
    }
    check(servers.len() == VOTERS, || format!("only the voters {servers:?} have run reads"));
}
