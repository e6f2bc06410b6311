//! The interface between a store and the agreement protocol, independent of how agreement is reached.
//!
//! A mutation is *proposed*; when the replicator's nodes have agreed on it, it is *committed*: handed as a frame
//! to the subscribers of every node, the proposer's included.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use super::register::{CheckOutcome, ReadVersion};
use crate::cluster::protocol::ProtocolLevel;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Outcome, Update};
use crate::store::{Rejection, Subscriber};
use crate::types::{Key, ShardId};

/// A request to replicate one update.
#[derive(Debug, Clone)]
pub struct Proposal {
    /// The shard of the key.
    pub shard: ShardId,
    /// The key to update.
    pub key: Key,
    /// The condition and the change.
    pub update: Update,
    /// How long the caller waits. `None` selects the replicator's default.
    pub timeout: Option<Duration>,
}

/// How a proposal ended.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Decision<T = Outcome> {
    /// Agreed on: the outcome is linearizable; what was written is on the disks of a majority and visible on this node.
    Accept(T),
    /// Nothing was written anywhere, and nothing will be.
    Reject(Rejection),
    /// Unknown: it may yet be accepted, or already be.
    Timeout,
}

/// A request has lost to the rounds of other nodes, and goes back to its caller. It has written nothing, and never will.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Contended;

/// May be called once a transaction is certain to take effect with its conditions met, before it is visible. It must not block.
pub type OnChosen = Box<dyn FnOnce() + Send + Sync>;

/// What a *fresh* read needs besides checks: leases, and to know when no majority answers.
#[async_trait]
pub trait FreshReads: Send + Sync {
    /// Removes the versions that leases show to be current at one moment during the call. Each comes with its position in the read.
    fn remove_leased(&self, shard: &ShardId, versions: &mut Vec<(usize, ReadVersion)>);

    /// Waits until a majority of the shard's replicas has been silent for too long.
    async fn majority_lost(&self, shard: &ShardId);

    /// Notes that a read was refused. True if the shard's reads have been refused for so long that the majority counts as lost.
    fn on_refused(&self, shard: &ShardId) -> bool;

    /// Notes that a majority has answered a read.
    fn on_answered(&self, shard: &ShardId);

    /// Whether `store.copy_shards` names the shard, so that its copy is there to be read in an outage.
    fn is_named_copy(&self, shard: &ShardId) -> bool;
}

/// Gets updates agreed on by the nodes, and manages this node's copies of shards. The default methods suit a node without peers.
#[async_trait]
pub trait Replicator: Send + Sync + 'static {
    /// Proposes one update and waits for its end. Dropping the future does not take the proposal back.
    async fn propose(&self, proposal: Proposal) -> Decision;

    /// Like [`Replicator::propose`], for a caller that handles contention itself, by forwarding the work to a single node.
    async fn try_propose(&self, proposal: Proposal) -> Result<Decision, Contended> {
        Ok(self.propose(proposal).await)
    }

    /// [`Replicator::try_propose`], with contention as a rejection.
    #[doc(hidden)]
    async fn propose_unless_contended(&self, proposal: Proposal) -> Decision {
        self.try_propose(proposal).await.unwrap_or_else(|contended| Decision::Reject(contended.into()))
    }

    /// Proposes a transaction over keys of one shard and waits for its outcome, as [`Replicator::propose`] does.
    async fn transact(
        &self,
        _shard: &ShardId,
        _transaction: Transaction,
        _timeout: Option<Duration>,
    ) -> Decision<TransactionOutcome> {
        Decision::Reject(Rejection::Refused("transactions over several keys are not supported here".to_owned()))
    }

    /// Like [`Replicator::transact`], for a caller that handles contention itself.
    async fn try_transact(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        _on_chosen: Option<OnChosen>,
    ) -> Result<Decision<TransactionOutcome>, Contended> {
        Ok(self.transact(shard, transaction, timeout).await)
    }

    /// [`Replicator::try_transact`], with contention as a rejection.
    #[doc(hidden)]
    async fn transact_unless_contended(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
    ) -> Decision<TransactionOutcome> {
        self.try_transact(shard, transaction, timeout, None)
            .await
            .unwrap_or_else(|contended| Decision::Reject(contended.into()))
    }

    /// Asks a majority whether rows that were read from this node's copy are current. Unless they are confirmed, the caller reads them
    /// by a proposal or a transaction.
    async fn check_read(&self, _shard: &ShardId, _versions: Vec<ReadVersion>, _timeout: Duration) -> CheckOutcome {
        CheckOutcome::Unavailable
    }

    /// `None` if this node's copy is always current.
    fn fresh_reads(&self) -> Option<&dyn FreshReads> {
        None
    }

    /// Makes a local write: accepts a blind update ([`Update::blind`]), one that does not depend on the key's current value, on this node
    /// alone. On success it is durable and visible here. It is proposed as soon as there is a quorum, and the higher version then wins. If
    /// there is no other node, this is [`Replicator::propose`].
    async fn accept(&self, proposal: Proposal) -> Decision {
        self.propose(proposal).await
    }

    /// Whether [`Replicator::accept`] keeps its writes in an outbox until they are agreed on.
    fn has_outbox(&self) -> bool {
        false
    }

    /// The newest version of the protocol whose messages and formats may be used. Cheap enough to ask for each request.
    fn protocol_level(&self) -> ProtocolLevel {
        ProtocolLevel::NEWEST
    }

    /// Raises [`Replicator::protocol_level`] to `level`, for good. [`Rejection::Refused`] names the members that do not know it.
    async fn raise_protocol(&self, _level: ProtocolLevel) -> Result<(), Rejection> {
        Ok(())
    }

    /// Adds a receiver of committed frames, from the next commit on.
    fn subscribe(&self, subscriber: Arc<dyn Subscriber>);

    /// Whether an accepted frame is on stable storage before [`Replicator::propose`] returns. If not, the store makes
    /// its own file durable before it answers.
    fn is_durable(&self) -> bool;

    /// Whether the replicator itself rejects writes while the store is overloaded. If not, its caller checks that first.
    fn checks_overload(&self) -> bool {
        false
    }

    /// Whether this node has a copy of `shard` that can be read without fetching it first. The call counts as a use of the copy, which
    /// keeps it from being dropped as unused.
    fn has_copy(&self, _shard: &ShardId) -> bool {
        true
    }

    /// Whether this node has a copy of `shard` to read, or is fetching one. This does not count as a use of the copy.
    #[doc(hidden)]
    fn has_or_is_fetching_copy(&self, shard: &ShardId) -> bool {
        self.has_copy(shard)
    }

    /// Whether this node uses `shard` without a copy, and will fetch none. This does not count as a use.
    fn is_remote(&self, _shard: &ShardId) -> bool {
        false
    }

    /// Waits until it is decided whether `shard` is [remote](Replicator::is_remote). Its first use decides that, which may take a majority.
    async fn decide_on_copy(&self, _shard: &ShardId) -> Result<(), Rejection> {
        Ok(())
    }

    /// The shards that this node uses without a copy.
    fn remote_shards(&self) -> Vec<ShardId> {
        Vec::new()
    }

    /// Whether this node may have missed writes, and can reach a majority to ask for them.
    #[doc(hidden)]
    fn is_behind(&self) -> bool {
        false
    }

    /// Waits until this node is no longer [behind](Replicator::is_behind).
    #[doc(hidden)]
    async fn caught_up(&self) {}

    /// [`Replicator::is_behind`] for one shard. A system shard stands for all that this node holds.
    #[doc(hidden)]
    fn is_behind_in(&self, _shard: &ShardId) -> bool {
        self.is_behind()
    }

    /// [`Replicator::caught_up`] in the same way.
    #[doc(hidden)]
    async fn caught_up_in(&self, _shard: &ShardId) {
        self.caught_up().await;
    }

    /// Sends the commits that are being batched for this peer at once, because the peer waits for one of them.
    #[doc(hidden)]
    fn flush_to(&self, _peer: &crate::types::NodeId) {}

    /// Starts collecting the shard's tombstones that are older than `grace`, if this node is responsible for that. Does not wait.
    #[doc(hidden)]
    fn collect_early(&self, _shard: &ShardId, _grace: Duration) {}

    /// Whether this node stores every shard of the cluster.
    fn holds_every_shard(&self) -> bool {
        true
    }

    /// Waits until this node has a copy of `shard` to read. A rejection says why there is none.
    async fn fetch_copy(&self, _shard: &ShardId) -> Result<(), Rejection> {
        Ok(())
    }

    /// Starts fetching a copy of `shard`, without waiting for it.
    fn want_copy(&self, _shard: &ShardId) {}

    /// Waits until this node's copy of `shard` has every write that any node acknowledged before the call. Returns at
    /// once if there is no other node.
    async fn catch_up(&self, _shard: &ShardId) -> Result<(), Rejection> {
        Ok(())
    }

    /// The shards that have a key with a value on some node. For shards that are not stored on this node, the answer reflects
    /// every write that any node acknowledged before the call.
    async fn shards(&self) -> Result<Vec<ShardId>, Rejection> {
        Ok(Vec::new())
    }

    /// Closes the replicator: later proposals are rejected as busy. Safe to call twice.
    async fn close(&self);
}
