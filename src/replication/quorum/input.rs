//! What the rest of this node tells the driver.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::oneshot;

use super::traced::TracedUpdate;
use crate::cluster::membership::Membership;
use crate::cluster::protocol::ProtocolLevel;
use crate::replication::register::OnLoss;
use crate::replication::register::{Address, Record};
use crate::replication::wire::Batch;
use crate::replication::{Decision, Proposal};
use crate::store;
use crate::store::digest::Root;
use crate::store::transaction::{Transacted, Transaction};
use crate::traces::{self, TraceSpan};
use crate::types::{Ballot, Key, NodeId, ShardId};

/// What the driver is told by this node itself.
#[derive(Debug)]
pub(super) enum Input {
    Propose {
        proposal: Proposal,
        on_loss: OnLoss,
        reply: oneshot::Sender<Decision>,
    },
    Transact {
        shard: ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        on_loss: OnLoss,
        reply: oneshot::Sender<Decision<Transacted>>,
    },
    Accept {
        proposal: Proposal,
        reply: oneshot::Sender<Decision>,
    },
    /// One of the three above, for a request that is traced.
    Traced(Box<(Input, TracedUpdate)>),
    /// A shard's file was read for tasks that waited for it.
    ReadAhead {
        shard: ShardId,
        result: Result<(), store::Error>,
    },
    Install {
        rows: Vec<(Address, Record)>,
        done: oneshot::Sender<()>,
    },
    /// A large message has come beside the lane.
    Parcel {
        from: NodeId,
        batch: Batch,
    },
    Level {
        peer: usize,
        task: tokio::task::Id,
        rows: u64,
    },
    Compared {
        peer: usize,
        task: tokio::task::Id,
        same: bool,
    },
    LookAt {
        peer: NodeId,
        mine: Root,
        theirs: Root,
    },
    Epochs {
        reply: oneshot::Sender<BTreeMap<usize, u64>>,
    },
    Look {
        mine: Option<Root>,
        theirs: Vec<(NodeId, Option<Root>)>,
    },
    Meet {
        peer: NodeId,
        met: oneshot::Sender<()>,
    },
    Settle {
        shard: ShardId,
        done: oneshot::Sender<()>,
    },
    Inherited {
        epoch: u64,
        slot: usize,
        done: oneshot::Sender<()>,
    },
    PromiseAbove {
        ballot: Ballot,
        done: oneshot::Sender<()>,
    },
    /// Raises the protocol level if this node has never had a peer, and says whether it did.
    RaiseIfLone(ProtocolLevel, oneshot::Sender<bool>),
    Connected {
        reply: oneshot::Sender<BTreeSet<usize>>,
    },
    /// These rows with their lineages, for a peer.
    Records {
        shard: ShardId,
        rows: Vec<(Key, store::StoredRow)>,
        reply: oneshot::Sender<Vec<(Key, Record)>>,
    },
    Mending(ShardId, Mending),
    Floors(Floors),
    Lost(Lost),
    Voters {
        reply: oneshot::Sender<Voters>,
    },
    Synced {
        before: u64,
        result: Result<(), store::Error>,
    },
    Avoid(Vec<NodeId>),
    FlushTo(NodeId),
    Retire(oneshot::Sender<()>),
    Close(oneshot::Sender<()>),
}

/// How far the fetch for a torn copy is.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mending {
    Begins,
    Done,
    Failed,
}

/// What the core is asked for.
#[derive(Debug)]
pub(super) enum Floors {
    /// All replicas of the shard; none where another had better ask, or one is away.
    Replicas { shard: ShardId, reply: oneshot::Sender<Option<Replicas>> },
    /// To refuse everything up to `floor`, and to say so once that is durable and nothing up to there is open. Of a node that
    /// asks in the name of an epoch, it must be this one.
    Refuse { shard: ShardId, floor: Ballot, epoch: Option<u64>, done: oneshot::Sender<()> },
    /// To say so if that is so.
    Vouch { shard: ShardId, floor: Ballot, epoch: u64, done: oneshot::Sender<()> },
    /// Which shards refuse something that no floor is known to have taken over.
    Refusals { reply: oneshot::Sender<Vec<ShardId>> },
    /// The shard's file has that floor.
    Raised { shard: ShardId, floor: Ballot },
}

/// What the core is told of files and disks that are lost.
#[derive(Debug)]
pub(super) enum Lost {
    /// To say so once it is written down which they are.
    Noted { done: oneshot::Sender<()> },
    /// These replicas have told all that they have of the shard, in this epoch, and it is on the disk.
    Regained { shard: ShardId, epoch: u64, told: BTreeSet<usize>, done: oneshot::Sender<()> },
    /// What is here of them is all there is: the operator says so.
    TakenAsIs { done: oneshot::Sender<()> },
    /// The journal is not where the next start would look for it.
    Journal { why: String },
    /// The operator has given up these old voters of this joint epoch.
    Voters { epoch: u64, slots: BTreeSet<usize> },
}

/// The replicas of a shard but for this one.
#[derive(Debug)]
pub(super) struct Replicas {
    pub(super) peers: Vec<NodeId>,
    pub(super) epoch: u64,
}

/// The voters that make a majority, as the driver sees it now.
#[derive(Debug)]
pub(super) struct Voters {
    /// This node's own slot, where its vote can be had.
    pub(super) me: Option<usize>,
    /// The peers whose votes can be had.
    pub(super) peers: Vec<(usize, NodeId)>,
    pub(super) membership: Membership,
}

impl Voters {
    /// The voters whose votes cannot be had.
    pub(super) fn away(&self) -> BTreeSet<usize> {
        let is_there = |slot: usize| self.me == Some(slot) || self.peers.iter().any(|(peer, _)| *peer == slot);
        self.membership.voters().map(|voter| voter.replica()).filter(|slot| !is_there(*slot)).collect()
    }
}

impl Input {
    /// Has the driver trace this update if the current request is traced. The span is to last until its decision.
    pub(super) fn traced(self) -> (Self, Option<TraceSpan>) {
        let Some(parent) = traces::current() else { return (self, None) };
        let (name, shard, keys) = match &self {
            Self::Propose { proposal, .. } => ("propose", &proposal.shard, BTreeSet::from([proposal.key.clone()])),
            Self::Transact { shard, transaction, .. } => {
                ("transact", shard, transaction.keys().into_iter().cloned().collect())
            }
            Self::Accept { proposal, .. } => ("write locally", &proposal.shard, BTreeSet::new()),
            _ => return (self, None),
        };
        let mut span = parent.child(name);
        let update = TracedUpdate::new(&mut span, shard, keys);
        (Self::Traced(Box::new((self, update))), Some(span))
    }
}
