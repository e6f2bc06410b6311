//! Runs commands on the Raft logs. Each has one way: its node checks rights and limits and sends it, and its group's leader runs it once.
//!
//! - `group.rs` starts a node's part in each group.
//! - `origin.rs` sends the commands of the Redis dialect.
//! - `replicator.rs` sends updates and transactions, as which the HTTP dialect reads and writes.
//! - `runner/` runs both at the leader, on the rows of `rows.rs`. `causes.rs` says why each key has changed.
//! - `compute.rs` works out a Redis command for it, if need be in the background.
//! - `undo.rs` notes the key from which a pop has taken, and restores its expiry when the pop is undone.
//! - `reads.rs` answers reads without the leader: under the leases of `leases.rs`, or from the node's copy.
//! - `copies.rs` says which copies may be read. `used_shards.rs` decides which an observer keeps.
//! - `decisions.rs` counts how commands end.
//! - `role.rs` makes the node a group's voter or observer.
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
mod group;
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

use outrigger_log::{GroupId, Origin, PerGroup, Voters};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::copies::NodeCopies;
use self::decisions::Decisions;
pub(crate) use self::group::GroupParts;
pub(crate) use self::outbox::LogOutbox;
pub(crate) use self::role::LogRole;
use self::role::RunnerFactory;
use self::subscriptions::{Barriers, SubscribedPrefixes};
pub(crate) use self::used_shards::CopySettings;
use crate::cluster::identity::FoundingId;
use crate::replication::log::StoredShards;
use crate::store::feed::Feed;
use crate::types::ShardId;

/// A node's way to the logs.
pub(crate) struct Engine {
    pub(crate) groups: PerGroup<LogGroup>,
    runner_factory: Mutex<Option<RunnerFactory>>,
    /// Held by the leadership that collects the garbage of all groups which this node leads.
    collecting: tokio::sync::Mutex<()>,
    shards: Arc<StoredShards>,
    /// Has the changes that the origins bring. The store's own feed has no watchers.
    pub(in crate::api) feed: Arc<Feed>,
    pub(crate) outbox: Arc<LogOutbox>,
    pub(crate) decisions: Decisions,
    subscriptions: SubscribedPrefixes,
    founding_id: watch::Receiver<Option<FoundingId>>,
    /// Stands in for that on a node that has begun alone, and gets none until another joins it.
    own_founding_id: Option<FoundingId>,
    timeout_default: Duration,
}

/// What a node keeps for one group: its origin, and its copies of the group's shards.
pub(crate) struct LogGroup {
    pub(crate) id: GroupId,
    pub(crate) voters: watch::Receiver<Voters>,
    origin: Origin,
    copies: NodeCopies,
    barriers: Barriers,
    feed: Arc<Feed>,
    timeout_default: Duration,
}

impl Engine {
    pub(crate) fn new(
        groups: PerGroup<LogGroup>,
        shards: Arc<StoredShards>,
        feed: Arc<Feed>,
        outbox: Arc<LogOutbox>,
        (founding_id, own_founding_id): (watch::Receiver<Option<FoundingId>>, Option<FoundingId>),
        timeout_default: Duration,
    ) -> Self {
        Self {
            groups,
            decisions: Decisions::new(shards.store.clock()),
            runner_factory: Mutex::default(),
            collecting: tokio::sync::Mutex::default(),
            shards,
            feed,
            outbox,
            subscriptions: SubscribedPrefixes::default(),
            founding_id,
            own_founding_id,
            timeout_default,
        }
    }

    /// That of this shard.
    pub(crate) fn group(&self, shard: &ShardId) -> &LogGroup {
        &self.groups[GroupId::of(shard)]
    }

    /// No client may use a shard then.
    pub(crate) fn is_converting(&self) -> bool {
        // It is the last to get its role.
        self.groups[GroupId::SYSTEM].is_converting()
    }

    /// For the node's status.
    pub(crate) fn notes(&self) -> impl Iterator<Item = String> {
        let lost = self.shards.store.shards_missing_rows().into_iter().filter(|shard| !shard.is_system());
        let cut_off = "no leader is in reach: fresh reads are refused, unless they may fall back to this node's copies";
        lost.map(|shard| format!("this node's file of {shard} is lost, and is fetched from a voter that has it; if none does, see `outrigger cluster recover --help`"))
            .chain(self.groups.values().any(|group| group.origin.is_cut_off()).then(|| cut_off.to_owned()))
    }

    /// Waits until this node has [caught up once](LogGroup::has_caught_up_once) in all groups.
    pub(crate) async fn caught_up_once(self: Arc<Self>) {
        for group in self.groups.values() {
            group.caught_up_once().await;
        }
    }

    /// A new node or cluster gets it a moment after it has a majority. `None` if that takes too long.
    pub(in crate::api) async fn founding_id(&self) -> Option<FoundingId> {
        let mut id = self.founding_id.clone();
        let known = id.wait_for(|id| id.or(self.own_founding_id).is_some());
        tokio::time::timeout(self.timeout_default, known).await.ok()?.ok()?.or(self.own_founding_id)
    }
}

/// The reason for refusing what the log cannot do.
pub(crate) fn not_on_log(what: &str) -> String {
    format!("{what} is not available with OUTRIGGER_REPLICATION=log")
}
