//! Runs commands on the Raft log. Each has one way: its node checks rights and limits and sends it, and the leader runs it once.
//!
//! - `origin.rs` sends the commands of the Redis dialect.
//! - `replicator.rs` sends updates and transactions, as which the HTTP dialect reads and writes.
//! - `runner/` runs both at the leader, on the rows of `rows.rs`. `causes.rs` says why each key has changed.
//! - `compute.rs` works out a Redis command for it, if need be in the background.
//! - `undo.rs` notes the key from which a pop has taken, and restores its expiry when the pop is undone.
//! - `reads.rs` answers reads without the leader: under the leases of `leases.rs`, or from the node's copy.
//! - `copies.rs` says which copies may be read. `used_shards.rs` decides which an observer keeps.
//! - `decisions.rs` counts how commands end.
//! - `role.rs` makes the node a voter or an observer.
//! - `outbox/` keeps this node's local writes until the leader has decided on them.
//! - `subscriptions.rs` brings those changes to the node's watchers.
//! - `queries.rs` has the leader list and count keys, which `answers.rs` does beside its commands.
//! - `collector.rs` looks for garbage beside the leader, and sends it commands too. `garbage.rs` runs those.

mod answers;
mod causes;
mod collector;
mod compute;
mod copies;
mod decisions;
mod garbage;
mod leases;
mod messages;
pub(super) mod origin;
mod outbox;
pub(super) mod queries;
mod reads;
mod replicator;
mod role;
pub(super) mod rows;
mod runner;
mod subscriptions;
mod tombstones;
mod undo;
mod used_shards;

use std::sync::Arc;
use std::time::Duration;

use outrigger_log::{Failure, Origin};
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) use self::copies::NodeCopies;
use self::decisions::Decisions;
pub(crate) use self::outbox::LogOutbox;
pub(crate) use self::role::LogRole;
use self::role::RunnerFactory;
use self::subscriptions::SubscribedPrefixes;
pub(crate) use self::used_shards::CopySettings;
use crate::cluster::identity::FoundingId;
use crate::replication::log::StoredShards;
use crate::store::feed::Feed;
use crate::types::NodeId;

/// A node's way to the log.
pub(crate) struct Engine {
    origin: Origin,
    runner_factory: Mutex<Option<RunnerFactory>>,
    shards: Arc<StoredShards>,
    copies: NodeCopies,
    /// Has the changes that the origin brings. The store's own feed has no watchers.
    pub(in crate::api) feed: Arc<Feed>,
    pub(crate) outbox: Arc<LogOutbox>,
    pub(crate) decisions: Decisions,
    subscriptions: SubscribedPrefixes,
    founding_id: watch::Receiver<Option<FoundingId>>,
    /// Stands in for that on a node that has begun alone, and gets none until another joins it.
    own_founding_id: Option<FoundingId>,
    timeout_default: Duration,
}

impl Engine {
    pub(crate) fn new(
        origin: Origin,
        (shards, copies): (Arc<StoredShards>, NodeCopies),
        feed: Arc<Feed>,
        outbox: Arc<LogOutbox>,
        (founding_id, own_founding_id): (watch::Receiver<Option<FoundingId>>, Option<FoundingId>),
        timeout_default: Duration,
    ) -> Self {
        Self {
            origin,
            decisions: Decisions::new(shards.store.clock()),
            runner_factory: Mutex::default(),
            shards,
            copies,
            feed,
            outbox,
            subscriptions: SubscribedPrefixes::default(),
            founding_id,
            own_founding_id,
            timeout_default,
        }
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.origin.has_leader()
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.origin.leader()
    }

    /// A new node or cluster gets it a moment after it has a majority. `None` if that takes too long.
    pub(in crate::api) async fn founding_id(&self) -> Option<FoundingId> {
        let mut id = self.founding_id.clone();
        let known = id.wait_for(|id| id.or(self.own_founding_id).is_some());
        tokio::time::timeout(self.timeout_default, known).await.ok()?.ok()?.or(self.own_founding_id)
    }

    /// A read has no outcome that could be unknown. If its leader has gone without a successor, that is why it has failed.
    fn failure_of_read(&self, failure: Failure) -> Failure {
        if failure == Failure::Unknown && (!self.has_leader() || self.origin.is_cut_off()) {
            Failure::NoLeader
        } else {
            failure
        }
    }

    pub(in crate::api) fn leads(&self) -> bool {
        self.replica().is_some_and(|replica| replica.leads())
    }
}

/// The reason for refusing what the log cannot do.
pub(crate) fn not_on_log(what: &str) -> String {
    format!("{what} is not available with OUTRIGGER_REPLICATION=log")
}
