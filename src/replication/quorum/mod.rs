//! The quorum [`Replicator`]: it runs Paxos for each key by connecting the pure registers (`register/`) to the journal and the peers. One
//! task, the *driver*, feeds them all inputs.
//!
//! ```text
//!   propose ─► inbox ─► ┌──────────── driver task ─────────────┐ ─► journal thread ─► fsync ─┐
//!   peers ───► events ► │ wait for anything, take more that is │ ◄────── WriterEvent ────────┘
//!   ticks ────────────► │ there, Core::pump: one batch each    │ ─► one batch per peer ─► transport
//!                       └──────────────────────────────────────┘ ─► subscribers (the store), decisions
//! ```
//!
//! `core` makes every state change and never waits; `driver` does all the waiting. Background tasks, the *helpers*, run beside the driver.
//! This file has `QuorumReplicator`, the handle through which the rest of the node reaches both. Each module in this list uses only those
//! below it:
//!
//! ```text
//!   access         what `api/` needs beyond `Replicator`
//!   startup        starts the driver and the helpers
//!   core           the driver's state: rounds, journal, each peer's queue; its `dispatch` hands on every message of a peer
//!   serve          answers peers' calls to any of these
//!   voters         loads and changes the set of voters
//!   garbage        collects old tombstones, expired values and orphaned pages
//!   free_space     measures free disk space, and shrinks files
//!   clock_offset   saves the offset of the cluster's time from the date
//!   scrub          compares all rows with the other replicas
//!   catch_up       fetches missed rows and first copies of shards from peers
//!   peer_client    makes calls to a peer; `replicas` says which ones decide about a differing row
//!   handles        shared state; beside it `input`, `copies`, `handshake`, `chunked`, `config`, `status`, `lag`, `fresh`, `idle`,
//!                  `copy_requests`, `traced`, `turns`, `calls` and `liveness`
//! ```
//!
//! There is deliberately no leader, and no decision depends on gossip or on which nodes happen to be alive.

mod access;
mod calls;
mod catch_up;
mod chunked;
mod clock_offset;
mod config;
mod copies;
mod copy_requests;
mod core;
mod driver;
mod flush;
pub(crate) mod free_space;
mod fresh;
mod garbage;
mod handles;
mod handshake;
mod idle;
mod input;
mod lag;
mod liveness;
mod peer_client;
mod replicas;
mod reply;
mod scrub;
mod serve;
mod startup;
mod status;
#[cfg(test)]
pub(crate) mod tests;
mod traced;
mod turns;
mod voters;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

pub(crate) use self::access::DriverAccess;
pub(crate) use self::calls::{AnswerParts, ApiHandlers, WatchKeeper};
use self::catch_up::on_demand;
pub use self::config::QuorumConfig;
pub(crate) use self::copies::CopyLimit;
use self::copies::{Copies, CopyState};
use self::fresh::FreshReadState;
use self::garbage::collect;
pub(crate) use self::garbage::groups::split_into_groups;
use self::handles::Subscribers;
pub use self::handshake::NodeHandshake;
pub(crate) use self::idle::IdleTimer;
use self::input::Input;
use self::lag::LagWatch;
pub(crate) use self::liveness::{Liveness, NoAnswer, WatchedCall};
use self::reply::DecisionSender;
pub(crate) use self::reply::{OnOutcomeChosen, RoundOptions, Undecided};
pub use self::startup::DriverParts;
pub use self::status::{OutboxStatus, PeerStatus, QuorumStatus};
pub(crate) use self::voters::installed::{FOUNDING_KEY, newest_row};
pub use self::voters::installed::{InstalledMembership, StartError};
pub(crate) use self::voters::reconcile::{ReadFailure, ReadFailureCause, Reconciler};
pub(crate) use self::voters::recovery::{LogRecovery, RecoveredShards, RecoveryOrder};
use self::voters::{changes, protocol_level};
pub use super::scrubber::ScrubConfig;
use super::scrubber::Scrubs;
use crate::cluster::change::{ChangeError, VoterChange};
use crate::cluster::membership::Membership;
use crate::cluster::protocol::ProtocolLevel;
use crate::cluster::status::{ChangeStatus, ScrubStatus};
use crate::replication::register::{CheckOutcome, Contended, FreshReads, OnChosen, OnConflict, ReadVersion};
use crate::replication::tombstone_gc::Failures;
use crate::replication::{Decision, Proposal, Replicator};
use crate::store::digest::Root;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::{Rejection, Subscriber};
use crate::types::{NodeId, ShardId, Slot};

/// Capacity of the driver's inbox: proposals and other inputs.
const INPUTS_MAX: usize = 16_384;

/// Agreement among the voters of the configuration.
pub struct QuorumReplicator {
    inputs: mpsc::Sender<Input>,
    subscribers: Subscribers,
    status: watch::Receiver<QuorumStatus>,
    lag: LagWatch,
    fresh: Arc<FreshReadState>,
    membership: watch::Receiver<Membership>,
    /// The status of the current or last change of voters.
    change_status: watch::Receiver<Option<ChangeStatus>>,
    logged_epoch: Arc<std::sync::atomic::AtomicU64>,
    /// The shards whose files have failed here, and that are being restored from other replicas.
    lost_shards: watch::Receiver<BTreeSet<ShardId>>,
    /// Requests to catch up with a majority. This and the other senders below lead to helper tasks.
    catch_up_tx: mpsc::Sender<on_demand::CatchUpRequest>,
    /// Requests to change the voters.
    voter_change_tx: mpsc::Sender<changes::VoterRequest>,
    handshake: Arc<NodeHandshake>,
    caller: calls::PeerCaller,
    liveness: Arc<Liveness>,
    api_handlers: Arc<ApiHandlers>,
    /// Requests to raise the protocol level.
    protocol_raise_tx: mpsc::Sender<protocol_level::RaiseRequest>,
    flush_tx: mpsc::Sender<flush::FlushRequest>,
    /// Requests to deregister this observer.
    leave_tx: mpsc::Sender<oneshot::Sender<()>>,
    /// Which shards this node holds.
    copies: Arc<Copies>,
    /// Requests to fetch a shard that this node has begun to use.
    first_copy_tx: mpsc::Sender<copy_requests::CopyRequest>,
    pub(crate) scrubs: Scrubs,
    early_gc_requests: Arc<collect::EarlyRequests>,
    gc_failures: Arc<Mutex<Failures>>,
    /// The timer with which an idle node does its periodic work rarely.
    pub(crate) idle: IdleTimer,
}

impl QuorumReplicator {
    /// Stops taking updates, from clients or forwarded by peers, and waits until those in flight have ended. Until
    /// [`Replicator::close`] the node still votes, and explicitly refuses forwarded updates: a peer that got no answer
    /// would not know the outcome of its update.
    pub async fn drain(&self) {
        let (done, retired) = oneshot::channel();
        if self.inputs.send(Input::Drain(done)).await.is_ok() {
            // An error means that the driver has already ended.
            let _ = retired.await;
        }
    }

    /// Removes this node from the member list if it is an observer. Call it after [`QuorumReplicator::drain`].
    pub(crate) async fn unregister(&self) {
        let (done, left) = oneshot::channel();
        if self.leave_tx.try_send(done).is_ok() {
            // The sender is dropped when the attempt ends, whether or not it succeeded.
            let _ = left.await;
        }
    }

    /// Stops forwarding updates to these peers, which are leaving or may have left. Such updates are proposed locally
    /// instead.
    pub async fn stop_forwarding_to(&self, nodes: Vec<NodeId>) {
        // The send fails only during shutdown.
        let _ = self.inputs.send(Input::StopForwardingTo(nodes)).await;
    }

    /// Marks the shard as used and prefetches a copy: a client that got a result for a row may read the row here later.
    fn note_use(&self, shard: &ShardId) {
        let is_first_use = self.copies.mark_used_and_needs_fetch(shard);
        if is_first_use {
            copy_requests::prefetch(&self.first_copy_tx, shard);
        }
    }

    async fn admit_transaction(&self, shard: &ShardId, transaction: &Transaction) -> Result<(), Rejection> {
        if self.protocol_level() < ProtocolLevel::LARGE_TRANSACTIONS && transaction.is_large() {
            self.raise_protocol(ProtocolLevel::LARGE_TRANSACTIONS).await?;
        }
        self.note_use(shard);
        Ok(())
    }

    /// Sends the input to the driver and waits for the decision.
    async fn submit<T>(&self, input: Input, decision: oneshot::Receiver<Decision<T>>) -> Decision<T> {
        let Ok(decision) = self.try_submit(input, async { decision.await.map(Ok::<_, Infallible>) }).await;
        decision
    }

    /// Like `submit`, for an input that may come back undecided.
    async fn try_submit<T, E>(
        &self,
        input: Input,
        decision: impl Future<Output = Result<Result<Decision<T>, E>, oneshot::error::RecvError>>,
    ) -> Result<Decision<T>, E> {
        let (input, span) = input.traced();
        let decision = match self.inputs.try_send(input) {
            Ok(()) => decision.await.unwrap_or(Ok(Decision::Timeout))?,
            Err(mpsc::error::TrySendError::Full(_)) => {
                Decision::Reject(Rejection::Busy(format!("{INPUTS_MAX} updates wait already; try again soon")))
            }
            Err(mpsc::error::TrySendError::Closed(_)) => {
                Decision::Reject(Rejection::Busy("this node is shutting down".to_owned()))
            }
        };
        if let Some(mut span) = span {
            traced::note_decision(&mut span, &decision);
        }
        Ok(decision)
    }

    /// Queues a scrub of one shard, or of all shards of this node. It runs after the scrubs that were requested
    /// earlier.
    pub fn scrub(&self, shard: Option<ShardId>) -> Result<(), Rejection> {
        self.scrubs.request(shard)
    }

    /// Subscribes to the scrub status.
    #[must_use]
    pub fn scrub_status(&self) -> watch::Receiver<ScrubStatus> {
        self.scrubs.status()
    }

    /// A message that says on how many shards this node does not vote because their files failed. `None` if it votes on
    /// all.
    pub(crate) fn lost_shards_warning(&self) -> Option<String> {
        let count = self.lost_shards.borrow().len();
        (count > 0).then(|| {
            format!("the files of {count} shards failed here: their rows are fetched from the other replicas; the log names them. If those are lost too, see `outrigger cluster recover --help`")
        })
    }

    /// A message that says that fresh reads are refused or answered from this node's copy, if they are.
    pub(crate) fn fallback_warning(&self) -> Option<String> {
        self.fresh.warning()
    }

    /// From now on, while this node is a voter, it copies the shards that it uses whatever their size.
    pub(crate) fn keep_copies_for_backups(&self) {
        self.copies.has_backups.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// The shards whose tombstones this node keeps failing to garbage-collect.
    pub(crate) fn failing_collections(&self) -> Vec<ShardId> {
        self.gc_failures.lock().failing()
    }

    /// The progress of each snapshot that this node is loading.
    pub(crate) fn snapshot_notes(&self) -> Vec<String> {
        self.copies.snapshot_notes.read().values().cloned().collect()
    }

    /// The status that the driver published last.
    #[must_use]
    pub fn status(&self) -> QuorumStatus {
        self.status.borrow().clone()
    }

    /// Passes the gossiped *root digests*, each one hash over all rows of a node, to the driver (`None` if unknown). Call it about once a
    /// second. If two roots keep differing, those nodes compare their rows again.
    pub(crate) fn compare_root_digests(&self, mine: Option<Root>, theirs: Vec<(NodeId, Option<Root>)>) {
        // If the inbox is full, the next call will do.
        let _ = self.inputs.try_send(Input::GossipedRoots { mine, theirs });
    }

    /// Subscribes to the installed configuration.
    #[must_use]
    pub fn membership(&self) -> watch::Receiver<Membership> {
        self.membership.clone()
    }

    /// Starts a change of voters. Returns once it has started, or if there is nothing to change.
    /// [`QuorumReplicator::change_status`] reports its progress. An error says why nothing was changed.
    pub async fn change(&self, change: VoterChange) -> Result<(), ChangeError> {
        self.request_voter_change(|reply| changes::VoterRequest::Change(change, reply)).await
    }

    /// See [`QuorumConfig::waits_for_log`].
    pub(crate) fn on_voters_logged(&self, epoch: u64) {
        self.logged_epoch.fetch_max(epoch, std::sync::atomic::Ordering::Relaxed);
    }

    /// Stops voting until the next start: the journal's files are gone.
    pub(crate) async fn report_journal_lost(&self, why: String) {
        // The send fails only during shutdown.
        let _ = self.inputs.send(Input::Recovery(input::RecoveryRequest::JournalGone { why })).await;
    }

    /// Continues without the disks and files that are permanently lost. If they make up a majority of the voters, this node decides
    /// alone. Data that only they had is lost: [`QuorumReplicator::change_status`] says what may be affected.
    pub async fn recover(&self) -> Result<(), ChangeError> {
        self.recover_with(None).await
    }

    /// The same, where the Raft `log` may have the shards.
    pub(crate) async fn recover_with(&self, log: Option<LogRecovery>) -> Result<(), ChangeError> {
        self.request_voter_change(|reply| changes::VoterRequest::Recover(log, reply)).await
    }

    async fn request_voter_change(
        &self,
        make_request: impl FnOnce(oneshot::Sender<Result<(), ChangeError>>) -> changes::VoterRequest,
    ) -> Result<(), ChangeError> {
        let unavailable = |why: &str| ChangeError::Unavailable(why.to_owned());
        let (reply, answer) = oneshot::channel();
        self.voter_change_tx
            .try_send(make_request(reply))
            .map_err(|_| unavailable("this node has other changes to see to; try again"))?;
        answer.await.unwrap_or_else(|_| Err(unavailable("this node is shutting down")))
    }

    /// The status of the current or last change of voters that this node drives.
    #[must_use]
    pub fn change_status(&self) -> Option<ChangeStatus> {
        self.change_status.borrow().clone()
    }

    /// Subscribes to the status.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<QuorumStatus> {
        self.status.clone()
    }
}

#[async_trait]
impl Replicator for QuorumReplicator {
    async fn propose(&self, proposal: Proposal) -> Decision {
        self.note_use(&proposal.shard);
        let (reply, decision) = oneshot::channel();
        self.submit(Input::Propose { proposal, reply: DecisionSender::Retrying(reply) }, decision).await
    }

    async fn try_propose(&self, proposal: Proposal) -> Result<Decision, Contended> {
        self.note_use(&proposal.shard);
        let (reply, decision) = oneshot::channel();
        let reply = DecisionSender::WithOptions(reply, OnConflict::ReturnToCaller, None);
        self.try_submit(Input::Propose { proposal, reply }, decision).await.map_err(|_| Contended)
    }

    async fn transact(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
    ) -> Decision<TransactionOutcome> {
        if let Err(why) = self.admit_transaction(shard, &transaction).await {
            return Decision::Reject(why);
        }
        let (reply, decision) = oneshot::channel();
        let reply = DecisionSender::Retrying(reply);
        self.submit(Input::Transact { shard: shard.clone(), transaction, timeout, reply }, decision).await
    }

    async fn try_transact(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        on_chosen: Option<OnChosen>,
    ) -> Result<Decision<TransactionOutcome>, Contended> {
        let on_chosen = on_chosen.map(|notify| Box::new(|_: Option<&TransactionOutcome>| notify()) as OnOutcomeChosen);
        let options = on_chosen.is_some().then(|| Box::new(RoundOptions { on_chosen, ..RoundOptions::default() }));
        self.try_transact_with(shard, transaction, timeout, OnConflict::ReturnToCaller, options)
            .await
            .map_err(|_| Contended)
    }

    async fn check_read(&self, shard: &ShardId, versions: Vec<ReadVersion>, timeout: Duration) -> CheckOutcome {
        let (reply, outcome) = oneshot::channel();
        // A full or closed inbox drops `reply`.
        let _ = self.inputs.try_send(Input::Check { shard: shard.clone(), versions, timeout, reply });
        outcome.await.unwrap_or(CheckOutcome::Unavailable)
    }

    fn fresh_reads(&self) -> Option<&dyn FreshReads> {
        Some(&*self.fresh)
    }

    async fn accept(&self, proposal: Proposal) -> Decision {
        self.note_use(&proposal.shard);
        let (reply, decision) = oneshot::channel();
        self.submit(Input::WriteLocally { proposal, reply }, decision).await
    }

    fn protocol_level(&self) -> ProtocolLevel {
        self.handshake.protocol_level()
    }

    async fn raise_protocol(&self, level: ProtocolLevel) -> Result<(), Rejection> {
        protocol_level::request_raise(&self.protocol_raise_tx, level).await
    }

    /// The *outbox* holds local writes until a quorum can take them.
    fn has_outbox(&self) -> bool {
        true
    }

    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.subscribers.write().push(subscriber);
    }

    fn is_durable(&self) -> bool {
        true
    }

    fn checks_overload(&self) -> bool {
        true
    }

    fn has_copy(&self, shard: &ShardId) -> bool {
        self.copies.mark_used_and_is_complete(shard)
    }

    fn has_or_is_fetching_copy(&self, shard: &ShardId) -> bool {
        let is_replica = |slot: Slot| self.membership.borrow().is_replica(shard, slot.replica());
        self.copies.replicates_all_or_holds(shard) || self.handshake.slot().is_some_and(is_replica)
    }

    fn is_remote(&self, shard: &ShardId) -> bool {
        self.copies.is_remote(shard)
    }

    async fn decide_on_copy(&self, shard: &ShardId) -> Result<(), Rejection> {
        if self.has_copy(shard) || self.has_or_is_fetching_copy(shard) {
            return Ok(());
        }
        tokio::select! {
            biased;
            () = self.copies.wait_for(shard, |state| state != CopyState::Undecided) => Ok(()),
            fetched = self.fetch_copy(shard) => if self.is_remote(shard) { Ok(()) } else { fetched },
        }
    }

    fn remote_shards(&self) -> Vec<ShardId> {
        self.copies.shards_in(CopyState::Remote)
    }

    fn flush_to(&self, peer: &NodeId) {
        // This is done for observers only. The commits for a voter leave with its next batch.
        if !self.membership.borrow().has_vote(peer) {
            // If the inbox is full, the queued messages leave with the next batch.
            let _ = self.inputs.try_send(Input::FlushTo(peer.clone()));
        }
    }

    fn collect_early(&self, shard: &ShardId, grace: Duration) {
        self.early_gc_requests.request(shard, grace);
    }

    fn is_behind(&self) -> bool {
        self.lag.is_behind()
    }

    async fn caught_up(&self) {
        self.lag.caught_up().await;
    }

    fn holds_every_shard(&self) -> bool {
        self.copies.has_all_shards_complete()
    }

    async fn fetch_copy(&self, shard: &ShardId) -> Result<(), Rejection> {
        if self.is_remote(shard) {
            return Err(Rejection::needs_copy(shard));
        }
        copy_requests::fetch(&self.first_copy_tx, shard).await
    }

    fn want_copy(&self, shard: &ShardId) {
        // Not only at its first use: an earlier fetch may have failed, or a start may have found an incomplete copy.
        if self.copies.mark_used_and_needs_fetch(shard) || !(self.has_copy(shard) || self.is_remote(shard)) {
            copy_requests::prefetch(&self.first_copy_tx, shard);
        }
    }

    async fn catch_up(&self, shard: &ShardId) -> Result<(), Rejection> {
        self.note_use(shard);
        self.decide_on_copy(shard).await?;
        if self.is_remote(shard) {
            return Err(Rejection::needs_copy(shard));
        }
        on_demand::request(&self.catch_up_tx, |reply| on_demand::CatchUpRequest::Rows(shard.clone(), reply)).await
    }

    async fn shards(&self) -> Result<Vec<ShardId>, Rejection> {
        on_demand::request(&self.catch_up_tx, on_demand::CatchUpRequest::Shards).await
    }

    async fn close(&self) {
        let (done, closed) = oneshot::channel();
        if self.inputs.send(Input::Close(done)).await.is_ok() {
            // An error means that the driver had already ended.
            let _ = closed.await;
        }
    }
}
