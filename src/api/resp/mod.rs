//! The Redis dialect: RESP2 and, after `HELLO 3`, RESP3.
//!
//! ```text
//!   bytes ─► parse ─► admission ─► commands ─► request ─► dispatch ─┬─► reads, shortcuts ──┬─► service
//!                                                                   └─► executor ──────────┘
//!   bytes ◄─ replies ◄─ reply
//! ```
//!
//! `commands` has all that is particular to a command. The other files know only kinds of `request`, and shapes of `operation`.
//!
//! Order: replies come in the order of commands. Commands of one connection that touch the same key take effect in
//! their order, reads included; those on different keys run at the same time. Scripts, transactions and moves
//! follow each other into the executor (`sequence`). Any other command of several keys or of the whole keyspace runs alone, and so does
//! one that changes subscriptions; messages come between replies.
//!
//! At one moment: what comes between `MULTI` and `EXEC` waits in `admission`. It runs on a copy of the rows (`transaction`, `atomic`),
//! and so do scripts and commands that write several keys. Edits and blocking pops go the same way.
//! `DEL` of several keys is an update of each.
//!
//! Long work: each command says what it takes. A connection lets other tasks run after each slice of that. What is too much for one
//! slice, and cannot pause, runs beside the threads that serve, on a [`budget`](super::admission::budget).

mod admission;
mod args;
mod atomic;
mod clients;
mod commands;
mod connection;
mod context;
mod delivery;
mod dispatch;
mod executor;
mod faulty;
mod inline;
mod input;
mod keyspace;
mod keyspace_info;
mod notifications;
mod numbers;
mod operation;
mod paging;
mod parse;
mod pubsub;
mod reads;
mod replies;
mod reply;
mod request;
mod rows;
mod script;
mod sequence;
mod serve;
mod session;
mod shard_counts;
mod shortcuts;
mod slow_log;
mod spans;
mod spelling;
mod statistics;
mod timed;
mod tracking;
mod transaction;
mod watched;
mod workers;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, AtomicUsize};
use std::time::Duration;

use self::clients::Clients;
use self::executor::Executor;
use self::keyspace_info::KeptCounts;
use self::script::Scripts;
use self::shard_counts::ShardCounts;
use self::slow_log::SlowLog;
use self::statistics::Statistics;
use self::tracking::Trackers;
use super::admission::crowd::Crowd;
use super::service::Service;
pub(super) use connection::Ended;
pub(super) use serve::serve;

/// The Redis version whose commands these are; clients look at it to decide what they may send.
const REDIS_VERSION: &str = "7.2.0";

/// What all RESP connections of a node share. Transactions over HTTP use its executor too.
#[derive(Debug)]
pub(super) struct Shared {
    /// Connections of both dialects, as `INFO` tells.
    pub(super) connections: AtomicUsize,
    connections_max: usize,
    path: String,
    /// The TCP port, or 0.
    pub(super) port: AtomicU16,
    started: Duration,
    /// Commands that were begun.
    commands: AtomicU64,
    statistics: Statistics,
    slow_log: parking_lot::Mutex<SlowLog>,
    key_counts: KeptCounts,
    clients: Clients,
    crowd: Arc<Crowd>,
    scripts: Scripts,
    trackers: Trackers,
    executor: Executor,
    /// The connections that are [`workers`].
    workers: Arc<ShardCounts>,
}

impl Shared {
    /// For the socket at `path`. From now on the node also runs commands that other nodes ship to it.
    pub(super) fn new(path: &Path, connections_max: usize, service: &Arc<Service>) -> Arc<Self> {
        let (path, started) = (path.display().to_string(), service.monotonic());
        let shared = Arc::new(Self {
            connections: AtomicUsize::new(0),
            connections_max,
            clients: Clients::at(&path),
            path,
            port: AtomicU16::new(0),
            started,
            commands: AtomicU64::new(0),
            statistics: Statistics::new(),
            slow_log: parking_lot::Mutex::default(),
            key_counts: KeptCounts::default(),
            crowd: Arc::clone(&service.pools.crowd),
            scripts: Scripts::new(service.memory().script_cache),
            trackers: Trackers::default(),
            executor: Executor::default(),
            workers: Arc::default(),
        });
        executor::serve_origins(&shared, service);
        shared
    }

    /// From now on blocking pops take nothing. True if there are workers, which may hold what they have taken.
    pub(super) fn withhold_jobs(&self) -> bool {
        self.executor.blocked.withhold();
        self.workers.has_any()
    }

    /// Ends the connections of clients that are blocked, or block later, without an answer.
    pub(super) fn dismiss_blocked(&self) {
        self.executor.blocked.dismiss();
    }
}

/// Cuts whole commands out of `input`, as a connection does: how many there are, and how many bytes of arguments. Stops
/// where the input does, or where it is no RESP. For benchmarks.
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
