//! Clients that send pipelines of mixed Redis commands, on every node. `one_redis` judges their replies at the end.
//!
//! They come in bursts, all at once, so that keys get hot. Each burst has keys of its own, which keeps the oracle's search small. That
//! hides nothing: no pipeline spans two bursts, so the orders of all bursts merge into one for the shard.
//!
//! A plain read is judged like any command. `read_mostly.rs` checks when nodes may refuse one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use outrigger::api::RespInMemory;
use outrigger::cluster::status::Role;
use outrigger::collections::{Collection, Hash, RawCollection};
use outrigger::store::Shard;
use outrigger::types::{Key, NodeId, ShardId};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::bugs::Bug;
use crate::clients::{Inner, Log};
use crate::one_redis::{self, Action, COUNTER, Ending, HASH, Judgement, NIL, Sent};
use crate::program::Handle;
use crate::random;
use crate::redis::{Redis, Said};
use crate::sometimes::sometimes;
use crate::story::{self, tell};

/// A connection's URL, and what it sends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Quorum,
    Plain,
    /// Only reads. They begin before a burst, so that its writes meet leases.
    PlainReads,
}

/// Those of each node.
pub(crate) const CONNECTIONS: [Kind; 3] = [Kind::Quorum, Kind::Plain, Kind::PlainReads];
/// One world in so many has these clients.
const ONE_IN: u32 = 3;
const BURST_EVERY_MS: u64 = 4_000;
/// Of one connection in one burst.
const PIPELINES: usize = 4;
const COMMANDS_MAX: usize = 6;
/// The same for a connection that only reads.
const READ_PIPELINES: usize = 20;
const READS_MAX: usize = 3;
const READS_AHEAD_MS: u64 = 600;
const THINK_MS_MAX: u64 = 60;
/// One command in so many is sent when those before it are under way.
const LATE_ONE_IN: u32 = 5;
/// `Client::command` draws a number up to the end of this range. These are the reads.
const READS: Range<u32> = 12..18;
const FIELD: &str = "field";
const SCRIPT: &str =
    "return {redis.call('GET', KEYS[1]), redis.call('SET', KEYS[2], ARGV[1]), redis.call('INCR', ARGV[2])}";

/// All that these clients sent, and were told.
#[derive(Default)]
pub(crate) struct Pipelines {
    pub(crate) is_open: bool,
    /// The world says whose keys are read, and which nodes write them (`read_mostly.rs`).
    pub(crate) is_directed: bool,
    pub(crate) directed_burst: Option<u64>,
    pub(crate) writers: Vec<NodeId>,
    /// Until when each node may have been without a majority.
    pub(crate) excused_until: BTreeMap<NodeId, Duration>,
    last_value: u32,
    bursts: BTreeMap<u64, Vec<Sent>>,
}

pub(crate) fn is_meant(seed: u64) -> bool {
    random::stream(seed, "pipelines").random_ratio(1, ONE_IN)
}

pub(crate) fn shard() -> ShardId {
    ShardId::parse("shop", "one").expect("a shard")
}

fn key_name(burst: u64, key: usize) -> String {
    format!("{burst}:{key}")
}

/// One connection, for as long as its node runs.
pub(crate) async fn run(kind: Kind, node: RespInMemory, handle: Handle, log: Log, random: StdRng) {
    let suffix = match kind {
        Kind::Quorum => "~quorum",
        Kind::PlainReads if log.with(|log| log.bug == Some(Bug::LocalUrl)) => "~local",
        Kind::Plain | Kind::PlainReads => "",
    };
    let mut redis = Redis::connect(node);
    assert_eq!(redis.ask(&format!("AUTH {}{suffix} any", shard())).await, Said::Words(vec!["OK".to_owned()]));
    redis.nil = Some(NIL.to_string());
    let (connection, node) = (log.with(Inner::next_client), handle.node.clone());
    let mut client = Client { connection, kind, node, redis, log, random, burst: 0 };
    while client.log.with(|log| log.pipelines.is_directed) {
        client.think().await;
        let is_due =
            |log: &Inner| !log.quiet && (kind == Kind::PlainReads || log.pipelines.writers.contains(&handle.node));
        if let Some(burst) = client.log.with(|log| log.pipelines.directed_burst.filter(|_| is_due(log))) {
            client.burst = burst;
            client.pipeline().await;
        }
    }
    let (ahead_ms, pipelines) =
        if kind == Kind::PlainReads { (READS_AHEAD_MS, READ_PIPELINES) } else { (0, PIPELINES) };
    loop {
        client.burst = 1 + client.burst.max(story::now().as_millis() as u64 / BURST_EVERY_MS);
        sleep(Duration::from_millis(client.burst * BURST_EVERY_MS - ahead_ms).saturating_sub(story::now())).await;
        let is_observer = handle.view.cluster().nodes.iter().any(|node| node.me && node.role == Role::Observer);
        for _ in 0..pipelines {
            client.think().await;
            if !client.log.with(|log| log.quiet) {
                let replies = client.pipeline().await;
                sometimes!(replies > 1 && is_observer, "an observer answered a pipeline");
                sometimes!(replies > 1 && !is_observer, "a voter answered a pipeline");
            }
        }
    }
}

struct Client {
    connection: u32,
    kind: Kind,
    node: NodeId,
    redis: Redis,
    log: Log,
    random: StdRng,
    burst: u64,
}

impl Client {
    async fn think(&mut self) {
        sleep(Duration::from_millis(self.random.random_range(0..=THINK_MS_MAX))).await;
    }

    /// Sends commands, and then reads their replies. Returns how many have succeeded.
    async fn pipeline(&mut self) -> usize {
        let (connection, burst, mut awaited) = (self.connection, self.burst, Vec::new());
        let only_reads = self.kind == Kind::PlainReads;
        for _ in 0..self.random.random_range(1..=if only_reads { READS_MAX } else { COMMANDS_MAX }) {
            if self.random.random_ratio(1, LATE_ONE_IN) {
                self.think().await;
            }
            let (lines, actions) =
                if !only_reads && self.random.random_ratio(1, 8) { self.multi() } else { self.command() };
            let is_read = actions.iter().all(|action| matches!(action, Action::Get(_)));
            // Its outcome stays unknown if the node dies. A read has none.
            let ending = if is_read { Ending::Refused } else { Ending::Unknown };
            let place = self.log.with(|log| {
                let (at_ns, history) = (log.tick(), log.pipelines.bursts.entry(burst).or_default());
                history.push(Sent { connection, at_ns, actions, ending });
                history.len() - 1
            });
            tell!("client {connection} sends {lines:?}");
            let sent_at = story::now();
            self.redis.send(&lines).await;
            awaited.push((place, lines, is_read, sent_at));
        }
        let mut replies = 0;
        for (place, lines, is_read, sent_at) in awaited {
            // Of a `MULTI`, only the reply to `EXEC` counts.
            for _ in 1..lines.lines().count() {
                let said = self.redis.hear(&lines).await;
                assert!(matches!(said, Said::Words(_)), "{lines:?} is not queued: {said:?}");
            }
            let said = self.redis.hear(&lines).await;
            tell!("client {connection}: {lines:?} -> {said:?}");
            let has_majority = |log: &mut Inner| {
                log.pipelines.is_directed
                    && log.pipelines.excused_until.get(&self.node).is_none_or(|until| *until < sent_at)
            };
            if only_reads && !matches!(said, Said::Words(_)) && self.log.with(has_majority) {
                story::fail(format!("a majority is in reach, but {lines:?} got {said:?}"));
            }
            let ending = match said {
                Said::Unknown(_) if is_read => Ending::Refused,
                Said::Words(words) => {
                    replies += 1;
                    let numbers = words.iter().filter(|word| *word != "OK").map(|word| word.parse().expect("a number"));
                    Ending::Replied { at_ns: self.log.with(Inner::tick), reply: numbers.collect() }
                }
                Said::Refused(_) => Ending::Refused,
                Said::Unknown(_) => Ending::Unknown,
            };
            sometimes!(ending == Ending::Unknown, "the fate of a pipelined command was unknown");
            self.log.with(|log| log.pipelines.bursts.entry(burst).or_default()[place].ending = ending);
        }
        replies
    }

    fn multi(&mut self) -> (String, Vec<Action>) {
        let (first, second) = (self.command(), self.command());
        (format!("MULTI\r\n{}\r\n{}\r\nEXEC", first.0, second.0), [first.1, second.1].concat())
    }

    /// A random command, and what it means.
    fn command(&mut self) -> (String, Vec<Action>) {
        use Action::{Delete, Get, HashSet, Increment, Set};
        let value = self.log.with(|log| {
            log.pipelines.last_value += 1;
            log.pipelines.last_value
        });
        let one = self.random.random_range(0..HASH);
        let other = (one + self.random.random_range(1..HASH)) % HASH;
        let [a, b, hash, counter] = [one, other, HASH, COUNTER].map(|key| key_name(self.burst, key));
        match self.random.random_range(if self.kind == Kind::PlainReads { READS } else { 0..READS.end }) {
            0..=2 => (format!("SET {a} {value}"), vec![Set(one, value)]),
            3..=5 => (format!("INCR {counter}"), vec![Increment]),
            6 => (format!("HSET {hash} {FIELD} {value}"), vec![HashSet(value)]),
            7..=8 => (format!("MSET {a} {value} {b} {value}"), vec![Set(one, value), Set(other, value)]),
            9 => (format!("DEL {a} {b} {hash}"), vec![Delete(vec![one, other, HASH])]),
            // The script does not declare the counter as a key.
            10..=11 => {
                (format!("EVAL \"{SCRIPT}\" 2 {a} {b} {value} {counter}"), vec![Get(one), Set(other, value), Increment])
            }
            12 => (format!("HGET {hash} {FIELD}"), vec![Get(HASH)]),
            13..=14 => (format!("MGET {a} {b} {counter}"), vec![Get(one), Get(other), Get(COUNTER)]),
            15 => (format!("GET {counter}"), vec![Get(COUNTER)]),
            _ => (format!("GET {a}"), vec![Get(one)]),
        }
    }
}

/// One Redis could have given all replies, and would then hold what the replicas hold. False if the oracle cannot decide.
pub(crate) fn close(nodes: &BTreeMap<String, Handle>, log: &mut Inner) -> bool {
    let mut is_decided = true;
    for (burst, mut history) in std::mem::take(&mut log.pipelines.bursts) {
        let at_ns = log.tick();
        for handle in nodes.values().filter(|handle| handle.replicates(&shard())) {
            let copy =
                handle.manager.exists(&shard()).then(|| handle.manager.open(&shard()).expect("the shard's file"));
            let reply = (0..=COUNTER).map(|key| copy.as_ref().map_or(NIL, |copy| stored(copy, burst, key))).collect();
            let (connection, actions) = (log.next_client(), (0..=COUNTER).map(Action::Get).collect());
            history.push(Sent { connection, at_ns, actions, ending: Ending::Replied { at_ns, reply } });
        }
        match one_redis::check(&history) {
            Judgement::Possible => {}
            Judgement::Impossible(why) => story::fail(format!("no single Redis replies as in burst {burst}: {why}")),
            Judgement::Undecided => {
                tell!("undecided: the pipelines of burst {burst}");
                is_decided = false;
            }
        }
    }
    is_decided
}

fn stored(copy: &Shard, burst: u64, key: usize) -> u32 {
    let number = |bytes: &[u8]| String::from_utf8_lossy(bytes).parse().expect("a number");
    let Some(row) = copy.read(&Key::parse(&key_name(burst, key)).expect("a key")).expect("a row") else { return NIL };
    if key != HASH {
        return number(row.value.as_bytes());
    }
    let hash = Hash::of(RawCollection::open(&row.value, || panic!("one field needs no pages")).expect("a hash"));
    number(hash.get(FIELD.as_bytes()).expect("the field"))
}
