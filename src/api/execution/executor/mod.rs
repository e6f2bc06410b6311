//! The executor. It runs every write but a lone one that meets no contention (`router.rs`): pipelines, read-modify-write commands such as
//! `HSET` (*edits*), pops, transactions and scripts. It knows a dialect's commands only through [`DialectCommand`] and [`DialectHooks`].
//!
//! ```text
//!   command ─► schedule ─► runner ─┬─► batch: attempt ─► one conditional write ─► replies
//!                 ▲                └─► origin ► forwarder ┐ forwarded: keys are hot    ▲
//!                 └───── home ◄────── another node ◄──────┘               the receipt ─┘
//! ```
//!
//! Commands that wait for the same keys, or on the same connection, form a *batch*. They run in order on one transaction buffer.
//! Their net effect is one write, on the condition that every row they have read is unchanged. So many commands on a busy key share one Paxos round.
//!
//! A key that other nodes also write becomes *hot*. A batch with a hot key is forwarded from its *origin* (the node of its clients) to
//! the shard's *home* node, and runs there together with the commands of all other nodes. Safety does not depend on this: if two nodes
//! act as the home at once, their writes merely conflict. A *receipt*, which is a replicated row, gives the origin the outcome of its
//! commands even if the home fails (rule 18 of docs/protocol.md). A batch that cannot be forwarded runs at its origin, with a *lease* on
//! the home's latches (its per-key locks).
//!
//! A node without a copy forwards every batch that may write, without running it first. The blocked pops of a node that is no replica wait
//! at the home too (`standing.rs`, `parked.rs`).

mod answer_sender;
mod anticipation;
mod args;
mod batch;
mod batch_execution;
mod batched_transaction;
mod command;
mod command_execution;
mod contention;
mod dialect;
mod forwarded_batch;
mod forwarded_execution;
mod forwarder;
mod fresh_reads;
mod home;
mod home_answers;
mod hot_keys;
mod large_write;
mod lease;
mod origin;
mod outage;
mod outbound;
mod overdue;
mod overlap;
mod parked;
mod queue_entry;
mod receipt;
mod response;
mod router;
mod runner;
mod schedule;
mod sequence;
mod shard_counts;
mod standing;
mod state;
mod undo;
mod waiter_group;
mod workers;

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

pub(in crate::api) use self::args::OwnedArgs;
pub(in crate::api) use self::command::{
    CommandKind, CommandResult, CommandWork, DialectCommand, QueuedCommand, ValueLookup, missing_outcome_error,
};
use self::contention::ContentionWatch;
pub(in crate::api) use self::dialect::{BlockedPop, DialectHooks};
pub(in crate::api) use self::forwarded_batch::{
    FORWARDED_BYTES_MAX, ForwardedCommand, ForwardedItem, ForwardedKeyspace, ForwardedWork, UnpackError,
};
use self::hot_keys::HotKeys;
use self::outbound::Outbound;
use self::parked::ParkedRequests;
use self::queue_entry::{LatchName, QueueEntry};
pub(in crate::api) use self::response::CommandResponse;
pub(in crate::api) use self::runner::{Sequence, spawn_unless_stopped};
use self::schedule::LatchTable;
pub(in crate::api) use self::sequence::after_unknown_error;
pub(in crate::api) use self::shard_counts::CountGuard;
use self::shard_counts::ShardCounts;
pub(in crate::api) use self::standing::StandingPop;
use self::standing::StandingPops;
pub(in crate::api) use self::workers::{is_outage, retry_in_outage};
use super::service::Service;
use crate::types::{NodeId, ShardId};

/// With more replicas, a home has no conditional Accepts (rule 21 of docs/protocol.md), and its bundles take a round trip more.
const CONDITIONAL_REPLICAS_MAX: usize = 3;

/// What the writes of all connections share, in both dialects.
pub(crate) struct Executor {
    service: Arc<Service>,
    dialect: Weak<dyn DialectHooks>,
    schedule: Mutex<LatchTable<LatchName, QueueEntry>>,
    hot_keys: Mutex<HotKeys>,
    outbound: Outbound,
    /// The blocked pops of this node that wait at a home, and those of other nodes that wait here.
    standing: StandingPops,
    parked: ParkedRequests,
    /// Counts, per shard, the commands that are first in their batch and are computing on another thread.
    long_commands: Arc<ShardCounts>,
    /// Counts, per shard, the connections that are [`workers`].
    pub(in crate::api) workers: Arc<ShardCounts>,
    /// Each batch that waits for a majority beyond the usual time holds a clone, so the reference count says how many there are.
    batches_awaiting_majority: Arc<()>,
    /// When a batch last waited for a majority, by the monotonic clock.
    last_outage: Mutex<Duration>,
}

impl fmt::Debug for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Executor").finish_non_exhaustive()
    }
}

impl Executor {
    /// The shard's home among the replicas that answer, unless that is this node.
    fn home(&self, shard: &ShardId) -> Option<NodeId> {
        self.service.peers.get()?.liveness().best_replica(shard, &[])
    }

    /// Whether this node is no replica of the shard, and a home can write a bundle for it in two round trips. In an outage only
    /// this node's own round can say that it has written nothing.
    fn has_faster_home(&self, shard: &ShardId) -> bool {
        self.service.peers.get().filter(|peers| !peers.is_replica(shard)).is_some_and(|peers| {
            let replicas = peers.other_replicas(shard);
            replicas.len() <= CONDITIONAL_REPLICAS_MAX
                && replicas.iter().all(|replica| peers.is_connected(replica))
                && !peers.driver().lacks_majority(shard)
        })
    }

    /// From now on the node also runs commands that other nodes forward to it.
    pub(in crate::api) fn start(service: &Arc<Service>, dialect: Weak<dyn DialectHooks>) -> Arc<Self> {
        if let Some(engine) = service.engine.get() {
            engine.start(service, Weak::clone(&dialect));
        }
        let executor = Arc::new(Self {
            service: Arc::clone(service),
            dialect,
            schedule: Mutex::default(),
            hot_keys: Mutex::default(),
            outbound: Outbound::default(),
            standing: StandingPops::default(),
            parked: ParkedRequests::default(),
            long_commands: Arc::default(),
            workers: Arc::default(),
            batches_awaiting_majority: Arc::default(),
            last_outage: Mutex::default(),
        });
        service.replicator.subscribe(Arc::new(ContentionWatch::new(&executor)));
        // The dashboard shows it from the start.
        metrics::counter!(crate::telemetry::SHIPPED_COMMANDS).increment(0);
        home::accept_forwarded_commands(&executor);
        executor
    }

    fn has_overdue_batches(&self) -> bool {
        Arc::strong_count(&self.batches_awaiting_majority) > 1
    }
}
