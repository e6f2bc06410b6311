//! The Redis protocol front end (the Redis *dialect*): RESP2 and, after `HELLO 3`, RESP3.
//!
//! ```text
//!   bytes ─► parse ─► admission ─► commands ─► request ─► dispatch ─┬─► reads, fast_paths ─┬─► service
//!                                                                   └─► executor ──────────┘
//!   bytes ◄─ replies ◄─ reply
//! ```
//!
//! `commands` has everything that is specific to a command. The other files know only the kinds of `request` and of `operation`.
//!
//! Ordering: a connection's commands take effect in order, and are answered in order. Those that have arrived together go to the executor
//! as one *sequence*, and share its writes (`way`, `order`). Published messages are sent between replies.
//!
//! Atomicity: the commands between `MULTI` and `EXEC` are queued in `admission`. They run on a copy of the rows (`transaction`,
//! `atomic`), as every command in the executor does (`queued`).
//!
//! Long work: each command accounts for its cost. A connection yields to other tasks after each time slice of work. Work that exceeds
//! one slice and cannot pause runs outside the async worker threads, on a [`budget`](super::admission::budget).

mod admission;
mod args;
mod atomic;
mod blocking;
mod checked_reads;
mod clients;
mod commands;
mod connection;
mod context;
mod delivery;
mod dispatch;
mod fast_paths;
mod forwarded;
mod inline;
mod input;
mod invalid_arguments;
mod key_encoding;
mod keyspace;
mod keyspace_info;
mod leased_reads;
mod monitor;
mod monitor_feeds;
mod muted_errors;
mod next_request;
mod notifications;
mod numbers;
mod on_log;
mod operation;
mod order;
mod paging;
mod parse;
mod peer_queries;
mod pubsub;
mod queued;
mod rates;
mod read_run;
mod reads;
mod remote_reads;
mod reparse;
mod replica_reads;
mod replica_wait;
mod replies;
mod reply;
mod request;
mod rows;
mod running;
mod script;
mod script_search;
mod serve;
mod session;
mod slow_log;
mod spans;
mod statistics;
mod taking;
mod timed;
mod tracking;
mod transaction;
mod transfer;
mod views;
mod wait;
mod watched;
mod way;
mod workspace;

use std::path::Path;
use std::sync::atomic::{AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use self::blocking::BlockedClients;
use self::clients::Clients;
use self::keyspace_info::KeyCountCache;
use self::monitor_feeds::Monitors;
use self::peer_queries::PeerQueries;
use self::rates::{RatedTotals, RecentRates};
use self::script::Scripts;
use self::slow_log::SlowLog;
use self::statistics::Statistics;
use self::tracking::Trackers;
use super::admission::org_in_flight::PipelineLimit;
use super::execution::executor::Executor;
use super::execution::service::Service;
pub(super) use connection::Ended;
pub use key_encoding::encode_key;
pub(super) use serve::serve;

/// The Redis version whose commands these are; clients look at it to decide what they may send.
const REDIS_VERSION: &str = "7.4.0";

/// What all RESP connections of a node share.
#[derive(Debug)]
pub(super) struct Shared {
    /// The number of open connections, HTTP and RESP together, as `INFO` reports it.
    pub(super) connections: AtomicUsize,
    connections_max: usize,
    /// The path of the Unix socket.
    path: String,
    /// The TCP port, or 0.
    pub(super) port: AtomicU16,
    started: Duration,
    /// The number of commands that were started.
    commands: AtomicU64,
    statistics: Statistics,
    rates: RecentRates,
    slow_log: parking_lot::Mutex<SlowLog>,
    key_counts: KeyCountCache,
    clients: Clients,
    monitors: Monitors,
    pipeline_limit: Arc<PipelineLimit>,
    scripts: Scripts,
    peer_queries: PeerQueries,
    /// The state of client-side caching (`CLIENT TRACKING`).
    trackers: Trackers,
    pub(super) executor: Arc<Executor>,
    blocked_clients: BlockedClients,
}

impl Shared {
    /// Creates the state for the socket at `path`. From now on the node also runs commands that other nodes forward to it.
    pub(super) fn new(path: &Path, connections_max: usize, service: &Arc<Service>) -> Arc<Self> {
        let (path, started) = (path.display().to_string(), service.monotonic());
        Arc::new_cyclic(|this: &Weak<Self>| Self {
            connections: AtomicUsize::new(0),
            connections_max,
            clients: Clients::new(&path),
            monitors: Monitors::default(),
            path,
            port: AtomicU16::new(0),
            started,
            commands: AtomicU64::new(0),
            statistics: Statistics::new(),
            rates: RecentRates::default(),
            slow_log: parking_lot::Mutex::default(),
            key_counts: KeyCountCache::default(),
            pipeline_limit: Arc::clone(&service.pools.pipeline_limit),
            scripts: Scripts::new(service.memory_bounds().script_cache),
            peer_queries: PeerQueries::start(service, Weak::clone(this)),
            trackers: Trackers::default(),
            executor: Executor::start(service, Weak::<Self>::clone(this)),
            blocked_clients: BlockedClients::default(),
        })
    }

    fn rated_totals(&self) -> RatedTotals {
        [self.commands.load(Ordering::Relaxed), self.statistics.input_bytes.get(), self.statistics.output_bytes.get()]
    }

    /// Called before any of the [`RatedTotals`] grows.
    fn sample_rates(&self, now: Duration) {
        self.rates.sample_if_due(now, || self.rated_totals());
    }

    /// Makes blocking pops take nothing from now on. Returns true if there are workers, which may still hold jobs that they have taken.
    pub(super) fn withhold_jobs(&self) -> bool {
        self.blocked_clients.pause_pops();
        self.executor.workers.has_any()
    }

    /// Ends the connections of clients that are blocked, or block later, without an answer.
    pub(super) fn dismiss_blocked(&self) {
        self.blocked_clients.end_all_waits();
    }
}

/// Parses complete commands from `input`, as a connection does. Returns the number of commands and the total bytes of their arguments.
/// Stops at the end of the input, or at the first bytes that are not RESP. For benchmarks.
#[doc(hidden)]
#[must_use]
pub fn cut(mut input: &[u8]) -> (usize, usize) {
    let mut parser = parse::Parser::new(usize::MAX, usize::MAX);
    let (mut commands, mut bytes) = (0, 0);
    while let Ok(parse::Step::Command(taken)) = parser.next(input) {
        commands += 1;
        bytes += parser.args().iter().map(std::ops::Range::len).sum::<usize>();
        input = input.get(taken..).unwrap_or_default();
        parser.reset();
    }
    (commands, bytes)
}
