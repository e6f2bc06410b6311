//! Workers of a job queue, who speak the Redis protocol. They push jobs onto one list, move them to a second and pop them from both,
//! waiting or not; and they count in the fields of a hash. `queues` judges the lists at the end, [`Tally`] each answer of the hash.
//!
//! Some of that they do in scripts and transactions. In a rush they hardly pause, so that the keys get hot and commands go to the home.
//!
//! In a bulky depot jobs are padded and the hash has ballast, so that all three lie in pages.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use outrigger::api::RespInMemory;
use outrigger::collections::paged::{PageRef, PageSource, TreeNode};
use outrigger::collections::{Collection, Hash, List, RawCollection};
use outrigger::store::Shard;
use outrigger::types::{Key, ShardId};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use crate::bugs::Bug;
use crate::clients::{Inner, Log};
use crate::program::Handle;
use crate::queues::{self, Fate, Step};
use crate::redis::{Redis, Said};
use crate::sometimes::sometimes;
use crate::story::{self, tell};

/// In so many worlds there is one.
pub(crate) const ONE_IN: u32 = 3;
/// Of each node: with two, commands share rounds and pushes serve waiters.
pub(crate) const WORKERS: usize = 2;
const THINK_MS_MAX: u64 = 400;
/// A rush takes the first of so many seconds.
const RUSH_EVERY_SECONDS: u64 = 4;
const RUSH_THINK_MS_MAX: u64 = 20;
const WAITS_SECONDS: f64 = 0.4;
const TODO: &str = "todo";
const DOING: &str = "doing";
const HASH: &str = "tally";
const FIELDS: [&str; 2] = ["x", "y"];
/// Bytes of padding. Three of the largest give a list pages, and the small ones stay in its head for a while.
const PADDINGS: [usize; 4] = [0, 300, 5_000, 50_000];
pub(crate) const PADDING: char = '~';

/// All that workers asked, and were told.
#[derive(Debug, Clone, Default)]
pub(crate) struct JobQueue {
    pub(crate) is_open: bool,
    pub(crate) is_bulky: bool,
    pub(crate) has_rushes: bool,
    steps: Vec<Step>,
    tallies: BTreeMap<&'static str, Tally>,
}

/// A field that is counted up by ones.
#[derive(Debug, Clone, Default)]
struct Tally {
    /// Increments that were not refused.
    asked: i64,
    /// The highest number that a client was told.
    told: i64,
    /// The numbers that increments came to.
    made: BTreeSet<i64>,
}

impl Tally {
    fn hold(&mut self, field: &str, least: i64, number: i64) {
        assert!((least..=self.asked).contains(&number), "{field} is {number}, not from {least} to {}", self.asked);
        self.told = self.told.max(number);
    }
}

pub(crate) fn shard() -> ShardId {
    ShardId::parse("depot", "one").expect("a shard")
}

/// One worker, for as long as its node runs.
pub(crate) async fn work(node: RespInMemory, log: Log, mut random: StdRng) {
    let mut worker =
        Worker { number: log.with(Inner::next_client), redis: Redis::connect(node), log, wrapping: Wrapping::None };
    assert_eq!(worker.ask(&format!("AUTH {}~quorum any", shard())).await, Said::Words(vec!["OK".to_owned()]));
    for made in 1.. {
        let is_rush =
            worker.log.with(|log| log.depot.has_rushes) && story::now().as_secs().is_multiple_of(RUSH_EVERY_SECONDS);
        sleep(Duration::from_millis(random.random_range(0..=if is_rush { RUSH_THINK_MS_MAX } else { THINK_MS_MAX })))
            .await;
        worker.wrapping =
            *[Wrapping::None, Wrapping::None, Wrapping::Script, Wrapping::Multi].choose(&mut random).expect("one");
        if worker.log.with(|log| log.quiet) {
            continue;
        }
        let (waits, field) = (random.random_bool(0.5), *FIELDS.choose(&mut random).expect("a field"));
        let is_bulky = worker.log.with(|log| log.depot.is_bulky);
        let padding = if is_bulky { *PADDINGS.choose(&mut random).expect("a padding") } else { 0 };
        match random.random_range(0..if is_bulky { 12 } else { 10 }) {
            0..=2 | 10 => worker.push(format!("{}-{made}", worker.number), padding).await,
            11 => worker.load(made, padding / 40).await,
            3 => worker.take(TODO, None, waits).await,
            4..=5 => worker.take(TODO, Some(DOING), waits).await,
            6 => worker.take(DOING, None, waits).await,
            7..=8 => worker.count(field).await,
            _ => worker.look(field).await,
        }
    }
}

struct Worker {
    number: u32,
    redis: Redis,
    log: Log,
    wrapping: Wrapping,
}

/// How a command is sent.
#[derive(Clone, Copy)]
enum Wrapping {
    None,
    /// By a script that names no key.
    Script,
    Multi,
}

impl Worker {
    async fn ask(&mut self, command: &str) -> Said {
        let mut said = match self.wrapping {
            Wrapping::Script if !command.starts_with('B') => {
                self.redis.ask(&format!("EVAL \"return redis.call(unpack(ARGV))\" 0 {command}")).await
            }
            Wrapping::Multi if !command.starts_with('B') => {
                self.redis.ask("MULTI").await;
                self.redis.ask(command).await;
                self.redis.ask("EXEC").await
            }
            _ => self.redis.ask(command).await,
        };
        if let Said::Words(words) = &mut said {
            words.iter_mut().for_each(|word| word.truncate(word.trim_end_matches(PADDING).len()));
        }
        tell!("client {}: {} -> {said:?}", self.number, command.split("~~").next().unwrap_or_default());
        said
    }

    /// Notes a call, whose fate stays unknown if the node dies.
    fn call(&self, from: Option<&'static str>, to: Option<&'static str>, pushed: Option<String>) -> usize {
        self.log.with(|log| {
            let called_ns = log.tick();
            log.depot.steps.push(Step { from, to, pushed, called_ns, fate: Fate::Unknown });
            log.depot.steps.len() - 1
        })
    }

    fn returns(&self, call: usize, said: Said) {
        self.log.with(|log| {
            let returned_ns = log.tick();
            let step = &mut log.depot.steps[call];
            step.fate = match said {
                Said::Words(mut words) => Fate::Done { returned_ns, element: step.pushed.clone().or(words.pop()) },
                Said::Refused(_) => Fate::Refused,
                Said::Unknown(_) => Fate::Unknown,
            };
        });
    }

    /// Rewrites fields of the hash that nobody counts in.
    async fn load(&mut self, first: usize, bytes: usize) {
        let value = PADDING.to_string().repeat(bytes + 2);
        let fields: Vec<_> = (first..first + 20).map(|field| format!("ballast-{} {value}", field % 50)).collect();
        self.ask(&format!("HSET {HASH} {}", fields.join(" "))).await;
    }

    async fn push(&mut self, job: String, padding: usize) {
        let command = format!("RPUSH {TODO} {job}{}", PADDING.to_string().repeat(padding));
        let call = self.call(None, Some(TODO), Some(job));
        let said = self.ask(&command).await;
        self.returns(call, said);
    }

    async fn take(&mut self, from: &'static str, to: Option<&'static str>, waits: bool) {
        let command = match to {
            Some(to) => format!("LMOVE {from} {to} LEFT RIGHT"),
            None => format!("LPOP {from}"),
        };
        let command = if waits { format!("B{command} {WAITS_SECONDS}") } else { command };
        let (call, began) = (self.call(Some(from), to, None), story::now());
        let peeked = match self.log.with(|log| log.bug) {
            Some(Bug::PeekedPops) => Some(self.ask(&format!("LINDEX {from} 0")).await),
            _ => None,
        };
        let said = self.ask(&command).await;
        let has_job = matches!(&said, Said::Words(words) if !words.is_empty());
        let has_waited = waits && story::now() - began > Duration::from_secs_f64(WAITS_SECONDS / 2.0);
        sometimes!(has_job && to.is_some(), "a job was moved to another list");
        sometimes!(has_job && has_waited, "a blocked client got a job");
        // Without a majority a blocking pop times out, whatever the list holds.
        if waits && matches!(&said, Said::Words(words) if words.is_empty()) {
            return self.log.with(|log| log.depot.steps[call].fate = Fate::TimedOut { returned_ns: log.tick() });
        }
        self.returns(call, peeked.filter(|_| has_job).unwrap_or(said));
    }

    fn tally<T>(&self, field: &'static str, see: impl FnOnce(&mut Tally) -> T) -> T {
        self.log.with(|log| see(log.depot.tallies.entry(field).or_default()))
    }

    async fn count(&mut self, field: &'static str) {
        let before = self.tally(field, |tally| {
            tally.asked += 1;
            tally.told
        });
        match self.ask(&format!("HINCRBY {HASH} {field} 1")).await {
            Said::Words(words) => self.tally(field, |tally| {
                let number = words[0].parse().expect("a number");
                tally.hold(field, before + 1, number);
                assert!(tally.made.insert(number), "two increments made {field} {number}");
                sometimes!("a field of a hash was counted up");
            }),
            Said::Refused(_) => self.tally(field, |tally| tally.asked -= 1),
            Said::Unknown(_) => {}
        }
    }

    async fn look(&mut self, field: &'static str) {
        let before = self.tally(field, |tally| tally.told);
        if let Said::Words(words) = self.ask(&format!("HGET {HASH} {field}")).await {
            let number = words.first().map_or(0, |number| number.parse().expect("a number"));
            self.tally(field, |tally| tally.hold(field, before, number));
        }
    }
}

/// At the end every node's own copy follows from what the workers were told.
pub(crate) fn close(nodes: &BTreeMap<String, Handle>, depot: &JobQueue) {
    for (name, handle) in nodes.iter().filter(|(_, handle)| depot.is_open && handle.holds(&shard())) {
        let job = |padded: &[u8]| String::from_utf8_lossy(padded).trim_end_matches(PADDING).to_owned();
        let jobs = |key| stored::<List>(handle, key).names().map(job).collect();
        if let Err(why) = queues::check(&depot.steps, &BTreeMap::from([TODO, DOING].map(|key| (key, jobs(key))))) {
            story::fail(format!("by the lists of {name}, {why}"));
        }
        let hash = stored::<Hash>(handle, HASH);
        assert!(hash.names().all(|field| hash.get(field).is_some()), "on {name}, the hash has lost its order");
        for (field, tally) in &depot.tallies {
            let number = hash.get(field.as_bytes()).map(|number| String::from_utf8_lossy(number).parse());
            tally.clone().hold(&format!("on {name}, {field}"), tally.told, number.unwrap_or(Ok(0)).expect("a number"));
        }
    }
}

pub(crate) fn stored<C: Collection>(handle: &Handle, key: &str) -> C {
    if !handle.manager.exists(&shard()) {
        return C::default();
    }
    let open = handle.manager.open(&shard()).expect("the depot's file");
    let Some(row) = open.read(&Key::parse(key).expect("a key")).expect("a row") else { return C::default() };
    assert_eq!(row.value.value_type(), C::KIND, "{key} has lost its type");
    sometimes!(row.value.is_paged(), "a collection lay in pages");
    C::of(RawCollection::open(&row.value, || Rc::new(OwnPages(open))).expect("a collection"))
}

/// A node's own copy, which has every page once all is quiet.
struct OwnPages(Arc<Shard>);

impl PageSource for OwnPages {
    fn page(&self, wanted: PageRef, _: bool) -> Option<TreeNode> {
        let row = self.0.read(&wanted.key()).expect("a row");
        Some(row.and_then(|row| wanted.decode(&row.value.into_bytes())).unwrap_or_else(|| panic!("{wanted:?} is lost")))
    }
}
