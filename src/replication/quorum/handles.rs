//! The state and channels that the driver shares with its *helpers*, the background tasks that run beside it, and the helpers' error type.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::calls::{ApiHandlers, PeerCaller};
use super::chunked::{Reassembly, StrayChunk};
use super::copies::{Copies, CopyLimit, ShardHolders};
use super::copy_requests::CopyRequest;
use super::fresh::FreshReadState;
use super::handshake::NodeHandshake;
use super::idle::IdleTimer;
use super::input::Input;
use super::liveness::Liveness;
use super::turns::Turns;
use crate::clock::{Clock, SteadyClock};
use crate::cluster::membership::Membership;
use crate::cluster::status::ChangeStatus;
use crate::replication::catch_up::Unfinished;
use crate::replication::register::HolderId;
use crate::replication::scrub::Suspects;
use crate::replication::tombstone_gc::Failures;
use crate::replication::wire::Malformed;
use crate::store::{self, Store, Subscriber};
use crate::timers::SETTLED_WITHIN;
use crate::transport::{CallError, Transport};
use crate::types::{Ballot, ShardId, Slot};

/// Maximum number of observers with which a node compares rows at once.
const OBSERVER_COMPARISONS_MAX: usize = 2;
/// Maximum number of snapshots that a node loads at once.
const SNAPSHOTS_MAX: usize = 2;
/// Poll interval while fetching is paused because many committed rows wait to be applied. Clients' writes have priority.
const APPLY_BACKLOG_POLL: Duration = Duration::from_millis(5);

pub(super) type Subscribers = Arc<RwLock<Vec<Arc<dyn Subscriber>>>>;

/// What the driver and its helpers share.
#[derive(Clone)]
pub(super) struct Handles {
    pub(super) clock: Arc<SteadyClock>,
    pub(super) handshake: Arc<NodeHandshake>,
    pub(super) store: Arc<Store>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) caller: PeerCaller,
    pub(super) liveness: Arc<Liveness>,
    pub(super) api_handlers: Arc<ApiHandlers>,
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) subscribers: Subscribers,
    /// The configuration that is installed.
    pub(super) membership: watch::Sender<Membership>,
    /// Which shards are used here, and on the peers.
    pub(super) copies: Arc<Copies>,
    /// Requests to fetch the copy of a shard.
    pub(super) first_copy_tx: mpsc::Sender<CopyRequest>,
    /// The voters with which this node has compared rows in a joint epoch.
    pub(super) caught_up_with: Arc<Mutex<CaughtUpWith>>,
    /// The status of the change of voters that this node drives.
    pub(super) change_status: watch::Sender<Option<ChangeStatus>>,
    /// The Raft log has made the changes of voters up to this epoch.
    pub(super) logged_epoch: Arc<AtomicU64>,
    /// The queue of each shard's fetches.
    pub(super) turns: Arc<Turns>,
    /// This node has not caught up with a majority of the peers that are connected now.
    pub(super) is_catching_up: Arc<AtomicBool>,
    /// Limits how many comparisons with observers run at once.
    pub(super) observer_comparisons: Arc<Semaphore>,
    pub(super) snapshot_permits: Arc<Semaphore>,
    pub(super) gc_failures: Arc<Mutex<Failures>>,
    /// Until when other nodes' watchers wait for each shard's expired values, by the monotonic clock.
    pub(super) expiry_awaited_until: Arc<Mutex<BTreeMap<ShardId, Duration>>>,
    /// The shards whose file failed here.
    pub(super) lost_shards: watch::Sender<BTreeSet<ShardId>>,
    /// The shards whose digests may be wrong, because comparisons keep finding them different.
    pub(super) suspect_digests: Arc<Mutex<Suspects>>,
    /// Large messages that peers are sending.
    pub(super) reassembly: Arc<Reassembly>,
    /// The shared timer with which an idle node does its periodic work rarely.
    pub(super) idle: IdleTimer,
    pub(super) fresh: Arc<FreshReadState>,
}

impl Handles {
    pub(super) fn new(
        (system_clock, clock): (Arc<dyn Clock>, Arc<SteadyClock>),
        handshake: Arc<NodeHandshake>,
        store: Arc<Store>,
        transport: Arc<dyn Transport>,
        (inputs, first_copy_tx): (mpsc::Sender<Input>, mpsc::Sender<CopyRequest>),
        membership: Membership,
        copy_limit: CopyLimit,
    ) -> Self {
        let (holder, membership) = (HolderId(handshake.disk_state().run), watch::Sender::new(membership));
        let caller = PeerCaller::new(&transport, handshake.clone());
        let copies = Arc::new(Copies::new(copy_limit, Arc::downgrade(&store)));
        let fresh = FreshReadState::new(holder, system_clock, inputs.clone(), membership.subscribe(), copies.clone());
        Self {
            fresh: Arc::new(fresh),
            liveness: Liveness::new(caller.clone()),
            caller,
            api_handlers: Arc::default(),
            clock,
            handshake,
            store,
            transport,
            inputs,
            subscribers: Arc::default(),
            membership,
            copies,
            first_copy_tx,
            caught_up_with: Arc::default(),
            change_status: watch::Sender::default(),
            observer_comparisons: Arc::new(Semaphore::new(OBSERVER_COMPARISONS_MAX)),
            snapshot_permits: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
            logged_epoch: Arc::default(),
            turns: Arc::default(),
            expiry_awaited_until: Arc::default(),
            is_catching_up: Arc::new(AtomicBool::new(true)),
            gc_failures: Arc::default(),
            lost_shards: watch::Sender::default(),
            suspect_digests: Arc::default(),
            reassembly: Arc::default(),
            idle: IdleTimer::default(),
        }
    }

    /// Sends a request to the driver. Returns `None` if the driver drops it unanswered, as when it is busy or stopping.
    pub(super) async fn ask<T>(
        &self,
        input: impl FnOnce(oneshot::Sender<T>) -> Input,
    ) -> Result<Option<T>, HelperError> {
        let (reply, answer) = oneshot::channel();
        self.inputs.send(input(reply)).await.map_err(|_| HelperError::Stopping)?;
        Ok(answer.await.ok())
    }

    /// Asks the driver to report when previously accepted records are settled. Fails with `if_dropped` if the driver drops the
    /// request.
    pub(super) async fn wait_settled(
        &self,
        input: impl FnOnce(oneshot::Sender<()>) -> Input,
        if_dropped: HelperError,
    ) -> Result<(), HelperError> {
        match tokio::time::timeout(SETTLED_WITHIN, self.ask(input)).await {
            Ok(asked) => asked?.ok_or(if_dropped),
            Err(_) => Err(HelperError::SettleTimeout),
        }
    }

    /// Pauses a fetch while more rows or bytes wait to be applied than the store gathers for one write.
    pub(super) async fn wait_for_apply_backlog(&self) {
        while self.store.apply_backlog() > store::BUFFERED_FRAMES_MAX || self.store.is_falling_behind() {
            tokio::time::sleep(APPLY_BACKLOG_POLL).await;
        }
    }

    /// This node's own slot, if it has one.
    pub(super) fn own_slot(&self) -> Option<usize> {
        self.handshake.slot().map(Slot::replica)
    }

    /// Which node holds which shard, under the current configuration.
    pub(super) fn shard_holders(&self) -> ShardHolders<'_> {
        ShardHolders { membership: self.membership.borrow().clone(), own_slot: self.own_slot(), copies: &self.copies }
    }

    /// Fails if the shard's copy was given up, so that a fetch which began before does not go on.
    pub(super) fn check_not_given_up(&self, shard: &ShardId) -> Result<(), HelperError> {
        let is_given_up = self.copies.is_remote(shard) && !self.shard_holders().is_assigned_here(shard);
        if is_given_up { Err(HelperError::CopyGivenUp) } else { Ok(()) }
    }

    /// The shards that this node copies for its application, and does not replicate. Peers must be asked to announce
    /// their commits.
    pub(super) fn followed_shards(&self) -> Vec<ShardId> {
        let holders = self.shard_holders();
        let used = self.copies.used.read();
        used.iter()
            .filter(|(_, copy)| copy.state.is_held())
            .map(|(shard, _)| shard)
            .filter(|shard| !holders.replicates(holders.own_slot, shard))
            .cloned()
            .collect()
    }
}

/// With which old voters this node has compared its rows during a change of voters.
#[derive(Debug, Clone, Default)]
pub(super) struct CaughtUpWith {
    /// In this joint epoch.
    pub(super) epoch: u64,
    /// The slots of those voters.
    pub(super) old_voters: BTreeSet<usize>,
}

/// Maximum number of fingerprints, one for each row, that a replica reports for one key range. They are compared in a *scrub*, a background
/// check of the replicas' rows.
pub(super) const FINGERPRINTS_MAX: usize = 65_536;

/// Maximum number of shards that a peer may name.
pub(super) const SHARDS_MAX: usize = 1 << 20;

/// Why a helper task's work has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HelperError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Store(#[from] store::Error),
    #[error(transparent)]
    Chunked(#[from] StrayChunk),
    /// The peer has answered a call with this error.
    #[error("the peer says: {0}")]
    Peer(String),
    /// The peer's answer ended early, or was not of the kind that the request calls for.
    #[error("the answer broke off or was of another kind")]
    UnexpectedAnswer,
    /// During a change of voters or a flush, this node was asked about an epoch that it is not in, or a slot that is not its own.
    #[error("the node asked has not installed epoch {epoch}, or does not vote as slot {slot}")]
    OtherEpoch { epoch: u64, slot: usize },
    /// A change of the membership has failed, or is in the way.
    #[error("{0}")]
    MembershipChange(String),
    #[error("the peer names more than {SHARDS_MAX} shards")]
    TooManyShards,
    /// The driver could not store rows that were fetched from a peer.
    #[error("what was fetched could not be taken in just now")]
    RowsNotStored,
    /// An old voter's ceiling is too far in the future for this node to raise its promise floor to it.
    #[error("it may have promised ballots as far ahead as {0}: is one of the two clocks wrong?")]
    CeilingTooFarAhead(Ballot),
    #[error("this node is stopping")]
    Stopping,
    /// A request got no answer: the driver is stopping or has too many waiters, or the caller has hung up.
    #[error("this node is stopping, or too many wait already for what it has accepted; try again soon")]
    RequestDropped,
    /// The driver was asked to promise never to vote on a shard's old ballots, and could not (rules 10 and 13 of docs/protocol.md).
    #[error("this node cannot promise to refuse the shard's old ballots: its epoch or disk has changed, or it is busy")]
    FloorNotPromised,
    /// Catching up would have to remove more rows than it can keep track of.
    #[error("too many rows were deleted while this node was behind; start it with an empty data directory")]
    TooFarBehind,
    #[error(transparent)]
    Unfinished(#[from] Unfinished),
    /// A fetch has lost its shard's turn, and begins again.
    #[error("another fetch of the shard goes first")]
    GaveWay,
    #[error("this node has given up its copy of the shard")]
    CopyGivenUp,
    #[error("the peer is still copying the shard")]
    PeerIsLoading,
    /// In a scrub, the peer has far more rows in a key range than this node.
    #[error(
        "the peer has more than {} rows in a key range in which this node has few: start this node with an empty data directory",
        FINGERPRINTS_MAX
    )]
    TooManyRows,
    /// Too few replicas have answered to make a majority.
    #[error("too few of the shard's replicas could be asked")]
    TooFewAnswers,
    /// A lost file cannot be restored, because its shard has no other replica.
    #[error("no other node replicates the shard; `outrigger cluster recover` has this one go on with what it has")]
    NoOtherReplica,
    /// The wait for undecided votes to be settled has timed out.
    #[error("records accepted before are still not settled after {SETTLED_WITHIN:?}: is there a quorum?")]
    SettleTimeout,
}

/// Runs work on the store's files on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, store::Error> + Send + 'static,
) -> Result<T, HelperError> {
    crate::blocking::run(work).await.map_err(|_| HelperError::Stopping)?.map_err(HelperError::Store)
}

/// The slots of the nodes that are connected, this one included.
pub(super) async fn connected(handles: &Handles) -> BTreeSet<usize> {
    handles.ask(|reply| Input::GetConnected { reply }).await.ok().flatten().unwrap_or_default()
}
