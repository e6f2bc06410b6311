//! What `api/` needs of the driver beyond [`Replicator`](crate::replication::Replicator). That trait is released, and so is each method that
//! it gains. New needs go here.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::calls::{AnswerParts, ApiHandlers};
use super::handshake::NodeHandshake;
use super::input::Input;
use super::liveness::Liveness;
use super::reply::{DecisionSender, RoundOptions, Undecided};
use super::{QuorumReplicator, flush};
use crate::cluster::protocol::ProtocolLevel;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::register::{Contended, LeaseHolder, OnConflict};
use crate::replication::{Decision, Proposal, Replicator as _};
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::{Rejection, Subscriber, WritePriority};
use crate::transport::{CallError, Link};
use crate::types::{NodeId, ShardId};

#[async_trait]
pub(crate) trait DriverAccess: Send + Sync {
    /// Sends `message` as a call, and behind it the `payload`. Returns the stream of its answers.
    async fn call(&self, to: &NodeId, message: &PeerMessage, payload: &[u8]) -> Result<AnswerParts, CallError>;

    /// The handlers of other nodes' calls.
    fn handlers(&self) -> &ApiHandlers;

    /// Knows which peers answer.
    fn liveness(&self) -> &Arc<Liveness>;

    /// Knows this node's identity, the configuration, and the peers' versions.
    fn handshake(&self) -> &NodeHandshake;

    fn links(&self) -> Vec<Link>;

    /// Whether so many of the shard's replicas are silent that fresh reads fall back.
    fn lacks_majority(&self, shard: &ShardId) -> bool;

    /// Adds a subscriber that gets each commit before the others do, and so before the store shows it.
    fn subscribe_first(&self, subscriber: Arc<dyn Subscriber>);

    /// The leases that this node holds.
    fn leases(&self) -> &Mutex<LeaseHolder>;

    /// [`Replicator::try_transact`](crate::replication::Replicator::try_transact), with more options.
    async fn try_transact_with(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        on_conflict: OnConflict,
        options: Option<Box<RoundOptions>>,
    ) -> Result<Decision<TransactionOutcome>, Undecided>;

    /// Proposes an update that may use the disk space that is kept for this priority.
    async fn try_propose_with(
        &self,
        proposal: Proposal,
        on_conflict: OnConflict,
        priority: WritePriority,
    ) -> Result<Decision, Contended>;

    /// Deletes all clients' keys of the shard at one moment (rule 31 of docs/protocol.md). After a rejection none is deleted.
    async fn flush(&self, shard: &ShardId) -> Decision<()>;
}

#[async_trait]
impl DriverAccess for QuorumReplicator {
    async fn call(&self, to: &NodeId, message: &PeerMessage, payload: &[u8]) -> Result<AnswerParts, CallError> {
        self.caller.call(to, message, payload).await
    }

    fn handlers(&self) -> &ApiHandlers {
        &self.api_handlers
    }

    fn liveness(&self) -> &Arc<Liveness> {
        &self.liveness
    }

    fn handshake(&self) -> &NodeHandshake {
        &self.handshake
    }

    fn links(&self) -> Vec<Link> {
        self.caller.links()
    }

    fn lacks_majority(&self, shard: &ShardId) -> bool {
        self.fresh.lacks_majority(shard)
    }

    fn subscribe_first(&self, subscriber: Arc<dyn Subscriber>) {
        self.subscribers.write().insert(0, subscriber);
    }

    fn leases(&self) -> &Mutex<LeaseHolder> {
        &self.fresh.holder
    }

    async fn try_transact_with(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        on_conflict: OnConflict,
        options: Option<Box<RoundOptions>>,
    ) -> Result<Decision<TransactionOutcome>, Undecided> {
        if let Err(why) = self.admit_transaction(shard, &transaction).await {
            return Ok(Decision::Reject(why));
        }
        let (reply, decision) = oneshot::channel();
        let reply = DecisionSender::WithOptions(reply, on_conflict, options);
        self.try_submit(Input::Transact { shard: shard.clone(), transaction, timeout, reply }, decision).await
    }

    async fn try_propose_with(
        &self,
        proposal: Proposal,
        on_conflict: OnConflict,
        priority: WritePriority,
    ) -> Result<Decision, Contended> {
        self.note_use(&proposal.shard);
        let (reply, decision) = oneshot::channel();
        let options = Box::new(RoundOptions { priority, ..RoundOptions::default() });
        let reply = DecisionSender::WithOptions(reply, on_conflict, Some(options));
        match self.try_submit(Input::Propose { proposal, reply }, decision).await {
            Err(_) if on_conflict == OnConflict::Retry => Ok(Decision::Reject(Contended.into())),
            decision => decision.map_err(|_| Contended),
        }
    }

    async fn flush(&self, shard: &ShardId) -> Decision<()> {
        if self.handshake.has_never_had_a_peer() {
            let why = "writing a configuration would tie a single node to its name and disk";
            return Decision::Reject(Rejection::Busy(why.to_owned()));
        }
        match self.raise_protocol(ProtocolLevel::FLUSHES).await {
            Ok(()) => flush::request(&self.flush_tx, shard).await,
            Err(why) => Decision::Reject(why),
        }
    }
}
