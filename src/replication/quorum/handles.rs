//! What the driver and all that helps it share: the way to each other, and the words for what went wrong.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::copies::{Copies, Holding};
use super::greeter::Greeter;
use super::input::Input;
use super::parcels::{Arrivals, StrayPiece};
use crate::clock::SteadyClock;
use crate::cluster::membership::Membership;
use crate::cluster::status::ChangeStatus;
use crate::replication::scrub::Suspects;
use crate::replication::wire::Malformed;
use crate::store::{self, Store, Subscriber};
use crate::transport::{CallError, Transport};
use crate::types::{Ballot, ShardId, Slot};

/// With so many observers at once a node compares its rows.
const OBSERVER_COMPARISONS_MAX: usize = 2;

pub(super) type Subscribers = Arc<RwLock<Vec<Arc<dyn Subscriber>>>>;

/// What the driver and its helpers share.
#[derive(Clone)]
pub(super) struct Handles {
    pub(super) clock: Arc<SteadyClock>,
    pub(super) greeter: Arc<Greeter>,
    pub(super) manager: Arc<Store>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) subscribers: Subscribers,
    /// The configuration that is installed.
    pub(super) membership: watch::Sender<Membership>,
    /// Which shards are used here, and on the peers.
    pub(super) copies: Arc<Copies>,
    /// With whom this node has compared rows in a joint epoch.
    pub(super) level_with: Arc<Mutex<LevelWith>>,
    /// How the change of voters stands that this node drives.
    pub(super) progress: watch::Sender<Option<ChangeStatus>>,
    /// Held by the comparison that fetches rows.
    pub(super) fetching: Arc<tokio::sync::Mutex<()>>,
    pub(super) observer_comparisons: Arc<Semaphore>,
    /// The shard of each that fetches some at this moment: peers that ask what is here wait for them.
    pub(super) fetches: watch::Sender<Vec<ShardId>>,
    /// The shards whose file failed here.
    pub(super) lost: watch::Sender<BTreeSet<ShardId>>,
    /// The shards whose digests may be wrong.
    pub(super) suspects: Arc<Mutex<Suspects>>,
    /// Large messages that peers are sending.
    pub(super) arrivals: Arc<Arrivals>,
}

impl Handles {
    pub(super) fn new(
        clock: Arc<SteadyClock>,
        greeter: Arc<Greeter>,
        manager: Arc<Store>,
        transport: Arc<dyn Transport>,
        inputs: mpsc::Sender<Input>,
        membership: Membership,
    ) -> Self {
        Self {
            clock,
            greeter,
            manager,
            transport,
            inputs,
            subscribers: Arc::default(),
            membership: watch::Sender::new(membership),
            copies: Arc::default(),
            level_with: Arc::default(),
            progress: watch::Sender::default(),
            observer_comparisons: Arc::new(Semaphore::new(OBSERVER_COMPARISONS_MAX)),
            fetching: Arc::default(),
            fetches: watch::Sender::default(),
            lost: watch::Sender::default(),
            suspects: Arc::default(),
            arrivals: Arc::default(),
        }
    }

    /// Asks the driver; none where it lets the question go, as it may not do what was asked, or not now.
    pub(super) async fn ask<T>(
        &self,
        input: impl FnOnce(oneshot::Sender<T>) -> Input,
    ) -> Result<Option<T>, HelperError> {
        let (reply, answer) = oneshot::channel();
        self.inputs.send(input(reply)).await.map_err(|_| HelperError::Stopping)?;
        Ok(answer.await.ok())
    }

    /// Asks the driver to say so once something that was accepted before is settled; `let_go` where it does not take that on.
    pub(super) async fn settled(
        &self,
        input: impl FnOnce(oneshot::Sender<()>) -> Input,
        let_go: HelperError,
    ) -> Result<(), HelperError> {
        match tokio::time::timeout(SETTLE_WITHIN, self.ask(input)).await {
            Ok(asked) => asked?.ok_or(let_go),
            Err(_) => Err(HelperError::Unsettled),
        }
    }

    /// For a fetch that a reader waits for: it does not wait for comparisons of everything.
    pub(super) fn with_own_turn(&self) -> Self {
        Self { fetching: Arc::default(), ..self.clone() }
    }

    /// This node's own slot, if it has one.
    pub(super) fn me(&self) -> Option<usize> {
        self.greeter.slot().map(Slot::replica)
    }

    pub(super) fn holding(&self) -> Holding<'_> {
        Holding { membership: self.membership.borrow().clone(), me: self.me(), copies: &self.copies }
    }

    /// What this node's application uses and it does not replicate: peers must be asked to tell of it.
    pub(super) fn followed(&self) -> Vec<ShardId> {
        let holding = self.holding();
        let used = self.copies.used.read();
        used.keys().filter(|shard| !holding.replicates(holding.me, shard)).cloned().collect()
    }
}

/// With which old voters this node has compared its rows.
#[derive(Debug, Clone, Default)]
pub(super) struct LevelWith {
    /// In this joint epoch.
    pub(super) epoch: u64,
    pub(super) with: BTreeSet<usize>,
}

/// Rows that a replica tells of a portion in which it holds others.
pub(super) const PRINTS_MAX: usize = 65_536;

/// How long what was accepted may take to be committed. Where its proposer has gone, it is completed after a second.
const SETTLE_WITHIN: Duration = Duration::from_secs(10);

/// Shards that a peer may have.
pub(super) const SHARDS_MAX: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum HelperError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Store(#[from] store::Error),
    #[error(transparent)]
    Parcel(#[from] StrayPiece),
    #[error("the peer says: {0}")]
    Peer(String),
    #[error("the answer broke off or was of another kind")]
    Incomplete,
    #[error("the node asked has not installed joint epoch {epoch}, or does not vote as slot {slot}")]
    OtherEpoch { epoch: u64, slot: usize },
    #[error("{0}")]
    Change(String),
    #[error("the peer names more than {SHARDS_MAX} shards")]
    TooManyShards,
    #[error("what was fetched could not be taken in just now")]
    NotTakenIn,
    #[error("it may have promised ballots as far ahead as {0}: is one of the two clocks wrong?")]
    Ahead(Ballot),
    #[error("this node is stopping")]
    Stopping,
    #[error("this node is stopping, or too many wait already for what it has accepted; try again soon")]
    TurnedAway,
    #[error("this node does not refuse what is asked of it: another epoch, another disk, or too much at once")]
    NotRefused,
    #[error("too many rows were deleted while this node was behind; start it with an empty data directory")]
    TooFarBehind,
    #[error(
        "the peer has more than {} rows where few are here: start this node with an empty data directory",
        super::handles::PRINTS_MAX
    )]
    TooManyRows,
    #[error("too few of the shard's replicas could be asked")]
    TooFewAsked,
    #[error("no other node replicates the shard; `outrigger cluster recover` has this one go on with what it has")]
    NobodyElse,
    #[error("records accepted before are still not settled after {SETTLE_WITHIN:?}: is there a quorum?")]
    Unsettled,
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, store::Error> + Send + 'static,
) -> Result<T, HelperError> {
    crate::blocking::spawn(work).await.map_err(|_| HelperError::Stopping)?.map_err(HelperError::Store)
}

/// The slots of the nodes that are connected, this one included.
pub(super) async fn connected(handles: &Handles) -> BTreeSet<usize> {
    handles.ask(|reply| Input::Connected { reply }).await.ok().flatten().unwrap_or_default()
}
