//! The messages that clients and helper tasks on this node send to the driver. The driver passes each to its state, the `Core`, which
//! handles it in `core/inputs.rs`.
//!
//! - A *comparison* is a helper task that compares this node's rows with a peer's, and fetches the newer ones.
//! - A *root digest* is one hash over several shards. If two nodes' root digests keep differing, the driver starts a comparison.
//! - A `usize` that names a node is its slot.
//! - `on_conflict` says whether a write that loses to other nodes' rounds is retried, or returned to the caller.
//! - `reply` and `done` carry the driver's answer. The driver drops them if it cannot do what is asked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::oneshot;

use super::traced::TracedUpdate;
use crate::cluster::membership::Membership;
use crate::cluster::protocol::ProtocolLevel;
use crate::replication::peer_protocol::PeerBatch;
use crate::replication::quorum::reply::DecisionSender;
use crate::replication::register::{Address, CheckOutcome, ReadVersion, Record};
use crate::replication::{Decision, Proposal};
use crate::store;
use crate::store::digest::Root;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Outcome, Row};
use crate::traces::{self, TraceSpan};
use crate::types::{Ballot, Key, NodeId, ShardId};

/// A request or a notification for the driver from this node.
#[derive(Debug)]
pub(super) enum Input {
    /// A single-key update that needs a quorum.
    Propose { proposal: Proposal, reply: DecisionSender<Outcome> },
    /// A multi-key transaction.
    Transact {
        shard: ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        reply: DecisionSender<TransactionOutcome>,
    },
    /// A local write: journalled and answered here, and proposed later.
    WriteLocally { proposal: Proposal, reply: oneshot::Sender<Decision> },
    /// One of the three above, for a request that is traced.
    Traced(Box<(Input, TracedUpdate)>),
    /// Versions that a client has read from this node's copy, for a majority to confirm.
    Check { shard: ShardId, versions: Vec<ReadVersion>, timeout: Duration, reply: oneshot::Sender<CheckOutcome> },
    /// Reads have made requests for leases due.
    RenewLeases,
    /// A fresh read has been waiting for a while.
    ProbeVoters,
    /// Asks how long the terms of leases that this node has granted still run.
    GetTermsLeft { reply: oneshot::Sender<Duration> },
    /// The rows that parked work needs were read from the shard's file on another thread, or that failed.
    ReadAheadDone { shard: ShardId, result: Result<(), store::Error> },
    /// The withheld values that were found for the round of this ballot, or why it has to end.
    ValuesLoaded { ballot: Ballot, loaded: Result<Vec<(Key, Row)>, store::Rejection> },
    /// Commits rows that were fetched from a peer. `done` is dropped if some could not be stored.
    CommitFetchedRows { rows: Vec<(Address, Record)>, done: oneshot::Sender<()> },
    /// The same for rows of a snapshot, which are not journalled. The caller first sends no rows: that is answered once the copy is durably
    /// marked as inconsistent.
    CommitSnapshotRows { shard: ShardId, rows: Vec<(Key, Record)>, done: oneshot::Sender<()> },
    /// A large message has arrived in chunks, outside the peer's normal send queue.
    ReassembledBatch { from: NodeId, batch: PeerBatch },
    /// First report of the comparison `task`: this node now has all that `peer` had. `rows` is how many rows it fetched.
    CaughtUp { peer: usize, task: tokio::task::Id, rows: u64 },
    /// Second and last report of the comparison `task`. `same` is true if the peer has missed nothing either.
    ComparisonEnded { peer: usize, task: tokio::task::Id, same: bool },
    /// This node's and one peer's root digests of the shards that both hold, for nodes that hold different sets of shards.
    CommonRoots { peer: NodeId, mine: Root, theirs: Root },
    /// Drops this node's tentative records in the shard, whose copy is about to be fetched.
    DropTentative { shard: ShardId, done: oneshot::Sender<()> },
    /// Asks for each peer's last known epoch, by slot.
    GetPeerEpochs { reply: oneshot::Sender<BTreeMap<usize, u64>> },
    /// The gossiped root digests of this node and its peers, each over all shards of its node. `None` if unknown.
    GossipedRoots { mine: Option<Root>, theirs: Vec<(NodeId, Option<Root>)> },
    /// Replies once the driver knows of the peer's connection, and all records chosen so far are visible.
    AwaitPeer { peer: NodeId, done: oneshot::Sender<()> },
    /// Replies once this node's undecided votes on the shard are committed.
    Settle { shard: ShardId, done: oneshot::Sender<()> },
    /// During a change of voters: replies once the votes that this node cast before the joint `epoch` are decided. The request is dropped
    /// unless this node is still in `slot` and in that epoch, and has lost no file.
    AwaitOldEpochVotes { epoch: u64, slot: usize, done: oneshot::Sender<()> },
    /// Raises the promise floor: from now on only higher ballots are promised. Replies once that is durable.
    RaisePromiseFloor { ballot: Ballot, done: oneshot::Sender<()> },
    /// Asks for a ballot at or above all that this node has promised or accepted. Dropped unless it votes in this slot.
    GetHighestBallot { slot: usize, reply: oneshot::Sender<Ballot> },
    /// Raises the protocol level if this node has never had a peer, and replies whether it did.
    RaiseIfSingleNode(ProtocolLevel, oneshot::Sender<bool>),
    /// Asks for the slots of the connected members, this node included.
    GetConnected { reply: oneshot::Sender<BTreeSet<usize>> },
    /// Adds their lineages to these rows, which are about to be sent to a peer.
    AddLineages { shard: ShardId, rows: Vec<(Key, store::StoredRow)>, reply: oneshot::Sender<Vec<(Key, Record)>> },
    /// A report from the task that repairs this shard's *inconsistent* copy: one that may hold only part of a transaction.
    RepairProgress(ShardId, RepairProgress),
    /// A step of the garbage collection of tombstones.
    Gc(GcRequest),
    /// A step of the recovery from a lost file or disk.
    Recovery(RecoveryRequest),
    /// Asks which voters can vote now.
    GetVoters { reply: oneshot::Sender<AvailableVoters> },
    /// The result of syncing the shard files. If it succeeded, the journal's batches before number `before` can be dropped.
    ShardFilesSynced { before: u64, result: Result<(), store::Error> },
    /// Stops forwarding updates to these peers, which are leaving.
    StopForwardingTo(Vec<NodeId>),
    /// Sends the messages that are queued for this peer now.
    FlushTo(NodeId),
    /// Stops taking updates, and replies once those in flight have ended.
    Drain(oneshot::Sender<()>),
    /// Ends the driver, and replies once it has ended.
    Close(oneshot::Sender<()>),
}

/// The progress of the fetch that repairs an inconsistent copy.
#[derive(Debug, Clone, Copy)]
pub(super) enum RepairProgress {
    Begins,
    Done,
    Failed,
}

/// Requests during the garbage collection of tombstones (rule 10 of docs/protocol.md).
///
/// Before a shard's GC floor is raised, each replica promises to refuse all ballots up to the new floor. The driver keeps that promise,
/// a *refusal*, in the journal until it learns that the floor in the shard's file is as high.
#[derive(Debug)]
pub(super) enum GcRequest {
    /// Lists the shard's replicas. `None` if one is unreachable, or if another node should run the collection.
    GetReplicas { shard: ShardId, reply: oneshot::Sender<Option<Replicas>> },
    /// In this epoch: refuses all ballots up to `floor`, and replies once that is durable and no vote up to there is undecided.
    RefuseOldBallots { shard: ShardId, floor: Ballot, epoch: u64, done: oneshot::Sender<()> },
    /// Refuses all ballots up to a peer's `floor`, drops the undecided votes among them, and replies once both are durable.
    DropOldVotes { shard: ShardId, floor: Ballot, done: oneshot::Sender<()> },
    /// Replies only if all ballots up to the floor are already refused and settled.
    Confirm { shard: ShardId, floor: Ballot, epoch: u64, done: oneshot::Sender<()> },
    /// Lists the shards for which the driver still keeps a refusal.
    GetRefusals { reply: oneshot::Sender<Vec<ShardId>> },
    /// Reports that the GC floor in the shard's file has been raised to `floor`.
    FloorRaised { shard: ShardId, floor: Ballot },
}

/// Requests about lost files and disks.
#[derive(Debug)]
pub(super) enum RecoveryRequest {
    /// Replies once the list of lost files is durable.
    AwaitLossesDurable { done: oneshot::Sender<()> },
    /// The replicas in `sources` have sent all their rows of the lost shard in this epoch, and the rows are on disk.
    ShardRestored { shard: ShardId, epoch: u64, sources: BTreeSet<usize>, done: oneshot::Sender<()> },
    /// The operator has declared the local rows of the lost shards to be all that is left.
    AcceptLosses { done: oneshot::Sender<()> },
    /// The journal's files were deleted or moved away, so the node must stop voting.
    JournalGone { why: String },
    /// The operator has declared these old voters of this joint epoch lost.
    VotersLost { epoch: u64, slots: BTreeSet<usize> },
}

/// The replicas of a shard, other than this node.
#[derive(Debug)]
pub(super) struct Replicas {
    pub(super) peers: Vec<NodeId>,
    pub(super) epoch: u64,
}

/// The voters that are available for a majority, as the driver sees them now.
#[derive(Debug)]
pub(super) struct AvailableVoters {
    /// This node's slot, if it can vote.
    pub(super) me: Option<usize>,
    /// The peers that can vote now.
    pub(super) peers: Vec<(usize, NodeId)>,
    pub(super) membership: Membership,
}

impl AvailableVoters {
    /// The voters that cannot vote now.
    pub(super) fn unavailable(&self) -> BTreeSet<usize> {
        let can_vote = |slot: usize| self.me == Some(slot) || self.peers.iter().any(|(peer, _)| *peer == slot);
        self.membership.voter_slots().filter(|slot| !can_vote(*slot)).collect()
    }
}

impl Input {
    /// Wraps an update in `Traced` if the current request is traced. Also returns its span, which the caller must keep until the update is
    /// decided.
    pub(super) fn traced(self) -> (Self, Option<TraceSpan>) {
        let Some(parent) = traces::current() else { return (self, None) };
        let (name, shard, keys) = match &self {
            Self::Propose { proposal, .. } => ("propose", &proposal.shard, BTreeSet::from([proposal.key.clone()])),
            Self::Transact { shard, transaction, .. } => {
                ("transact", shard, transaction.keys().into_iter().cloned().collect())
            }
            Self::WriteLocally { proposal, .. } => ("write locally", &proposal.shard, BTreeSet::new()),
            _ => return (self, None),
        };
        let mut span = parent.child(name);
        let update = TracedUpdate::new(&mut span, shard, keys);
        (Self::Traced(Box::new((self, update))), Some(span))
    }
}
