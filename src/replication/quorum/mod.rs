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
//! Each module in this list uses only those below it:
//!
//! ```text
//!   serve          answers peers' calls to any of these
//!   voters         loads and changes the set of voters
//!   garbage        collects old tombstones, expired values and orphaned pages
//!   free_space     measures free disk space, and shrinks files
//!   clock_offset   saves the offset of the cluster's time from the date
//!   scrub          reads all rows to find outside changes to the files
//!   catch_up       fetches missed rows and first copies of shards from peers
//!   core           the driver's state: rounds, journal, each peer's queue
//!   handles        shared state; beside it `input`, `copies`, `handshake`, `chunked`, `config`, `status`, `lag`, `idle` and `traced`
//! ```
//!
//! There is deliberately no leader, and no decision depends on gossip or on which nodes happen to be alive.

mod catch_up;
mod chunked;
mod clock_offset;
mod config;
mod copies;
mod core;
mod driver;
mod free_space;
mod garbage;
mod handles;
mod handshake;
mod idle;
mod input;
mod lag;
mod scrub;
mod serve;
mod status;
#[cfg(test)]
pub(crate) mod tests;
mod traced;
mod voters;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use self::catch_up::{inconsistent, lost, on_demand, roots, used_shards};
pub use self::config::{QuorumConfig, ScrubConfig};
use self::copies::Copies;
use self::core::{Appender, Core, Time};
use self::driver::Driver;
use self::garbage::{collect, expire};
use self::handles::{Handles, Subscribers};
pub use self::handshake::NodeHandshake;
use self::idle::IdleTimer;
use self::input::Input;
use self::lag::{Lag, LagWatch};
pub use self::status::{OutboxStatus, PeerStatus, QuorumStatus};
pub use self::voters::installed::{Installed, StartError};
pub(crate) use self::voters::reconcile::Reconciler;
use self::voters::{changes, protocol_level, registrar, scan};
use super::journal::{Journal, JournalWriter, Recovered};
use super::register::{Acceptor, AcceptorConfig, Address, LocalWrite, Proposer, ProposerConfig, Restored};
use crate::clock::{Clock, ClockOffset, HybridClock, SteadyClock};
use crate::cluster::change::{ChangeError, VoterChange};
use crate::cluster::membership::Membership;
use crate::cluster::placement::Electorate;
use crate::cluster::protocol::ProtocolLevel;
use crate::cluster::status::{ChangeStatus, ScrubStatus};
use crate::replication::register::OnLoss;
use crate::replication::{Decision, Proposal, Replicator};
use crate::store::digest::Root;
use crate::store::transaction::{Transacted, Transaction};
use crate::store::{Rejection, Store, Subscriber};
use crate::transport::{Call, Event, Transport};
use crate::types::{Ballot, NodeId, ShardId, Slot};

// The former name of `NodeHandshake`, kept because it was released.
#[doc(hidden)]
pub use self::handshake::NodeHandshake as Greeter;

/// Capacity of the driver's inbox: proposals and other inputs.
const INPUTS_MAX: usize = 16_384;

/// The components that the driver is started with.
pub struct Foundations {
    pub clock: Arc<dyn Clock>,
    /// The handshake handler, shared with the transport.
    pub greeter: Arc<NodeHandshake>,
    /// The shards: rows are looked up in them, and the driver installs itself as their replicator.
    pub manager: Arc<Store>,
    /// The connections to the peers.
    pub transport: Arc<dyn Transport>,
    /// Connects, disconnects and protocol messages from the transport.
    pub events: mpsc::Receiver<Event>,
    /// Calls from peers, mostly to catch up.
    pub calls: mpsc::Receiver<Call>,
    /// The open journal.
    pub journal: Journal,
    /// The state that was recovered from the journal.
    pub recovered: Recovered,
    /// The configuration to begin with.
    pub installed: Installed,
}

/// Agreement among the voters of the configuration.
pub struct QuorumReplicator {
    inputs: mpsc::Sender<Input>,
    subscribers: Subscribers,
    status: watch::Receiver<QuorumStatus>,
    lag: LagWatch,
    membership: watch::Receiver<Membership>,
    /// The status of the current or last change of voters.
    progress: watch::Receiver<Option<ChangeStatus>>,
    /// The shards whose files have failed here, and that are being restored from other replicas.
    lost: watch::Receiver<BTreeSet<ShardId>>,
    /// Requests to catch up with a majority. This and the other senders below lead to helper tasks.
    levels: mpsc::Sender<on_demand::CatchUpOrder>,
    /// Requests to change the voters.
    orders: mpsc::Sender<changes::VoterOrder>,
    handshake: Arc<NodeHandshake>,
    /// Requests to raise the protocol level.
    raises: mpsc::Sender<protocol_level::RaiseOrder>,
    /// Requests to deregister this observer.
    leaves: mpsc::Sender<oneshot::Sender<()>>,
    /// Which shards this node holds.
    copies: Arc<Copies>,
    /// Requests to fetch a shard that this node has begun to use.
    first_copies: mpsc::Sender<used_shards::CopyOrder>,
    scrubs: mpsc::Sender<scrub::ScrubOrder>,
    scrubbed: watch::Receiver<ScrubStatus>,
    scrub_changed: Arc<scrub::Changed>,
    early_collections: Arc<collect::EarlyOrders>,
    pub(crate) idle: IdleTimer,
}

/// The helpers' ends of the channels of a [`QuorumReplicator`].
struct HelperChannels {
    wanted: mpsc::Receiver<on_demand::CatchUpOrder>,
    ordered: mpsc::Receiver<changes::VoterOrder>,
    raise_orders: mpsc::Receiver<protocol_level::RaiseOrder>,
    leave_orders: mpsc::Receiver<oneshot::Sender<()>>,
    wanted_copies: mpsc::Receiver<used_shards::CopyOrder>,
    scrub_orders: mpsc::Receiver<scrub::ScrubOrder>,
    scrub_shown: watch::Sender<ScrubStatus>,
}

impl QuorumReplicator {
    /// Starts the driver on an open journal. Records that the journal knows to be chosen are applied. Undecided votes
    /// are settled as soon as a quorum answers. Waits, at most `ceiling_lead`, for the clock to pass every ballot that
    /// may have been promised before the restart (rule 2 of docs/protocol.md).
    pub async fn start(config: QuorumConfig, on: Foundations) -> Result<Arc<Self>, StartError> {
        let Foundations { clock, greeter: handshake, manager, transport, events, calls, journal, recovered, installed } =
            on;
        // 1. The clock, which must pass every ballot that may have been promised.
        let ceiling = recovered.restored.ceiling;
        let (clock_offset, clock_offsets) =
            watch::channel(crate::blocking::timed(|| manager.saved_clock_offset()).await);
        let (system, clock) = (clock.clone(), SteadyClock::new(clock, *clock_offsets.borrow()));
        let time = Time::new(system, clock_offset, config.max_skew);
        manager.expire_by(clock.clone());
        let ahead = u64::try_from(ceiling.nanos().saturating_sub(clock.now().wall)).unwrap_or(0);
        tokio::time::sleep(Duration::from_nanos(ahead).min(config.ceiling_lead)).await;

        // 2. The files. Lost shard files must be detected before the first vote.
        manager.keep_roster().await?;
        free_space::keep_margin(manager.clone(), journal.segment_bytes()).await;
        let (writer_events, written) = mpsc::unbounded_channel();
        let writer = JournalWriter::spawn(journal, clock.clone(), writer_events)?;

        // 3. The channels. The store subscribes before anything is committed.
        let (inputs, inbox) = mpsc::channel(INPUTS_MAX);
        let (shown, status) = watch::channel(QuorumStatus::default());
        let (lag, lag_watch) = Lag::new(clock.clone());
        let handles = Handles::new(clock, handshake, manager, transport, inputs, installed.membership.clone());
        let (this, channels) = Self::new(&handles, status, lag_watch, config.scrub);
        handles.manager.with_replicator(this.clone());
        used_shards::begin(&handles).await;

        // 4. What the journal held.
        let Recovered { restored, chosen, outbox, damage } = recovered;
        let (acceptor, proposer) = registers(&config, &handles, restored.clone());
        let open = acceptor.all_pending().collect();
        let mut core =
            Core::new(config.clone(), installed, handles.clone(), acceptor, proposer, Appender::new(writer), time);
        core.recover(chosen, open);
        for shard in inconsistent::inconsistent_at_start(&restored, &handles.manager).await {
            core.recover_inconsistent(handles.clock.now(), &shard);
        }
        restore(&mut core, &handles.manager, outbox).await;

        // 5. The helpers, now that the chosen records are applied and can be compared. Then the driver.
        let helpers = this.spawn_helpers(&config, handles, channels, calls, clock_offsets);
        // A node whose journal is damaged must not vote.
        core.fence_at_start(damage);
        let driver = Driver::new(core, inbox, events, written, shown, lag, this.idle.clone());
        tokio::spawn(async move {
            driver.run().await;
            // The helpers end with the driver.
            drop(helpers);
        });
        Ok(this)
    }

    fn new(
        handles: &Handles,
        status: watch::Receiver<QuorumStatus>,
        lag: LagWatch,
        scrub: ScrubConfig,
    ) -> (Arc<Self>, HelperChannels) {
        let (levels, wanted) = mpsc::channel(on_demand::WANTED_MAX);
        let (orders, ordered) = mpsc::channel(changes::ORDERS_MAX);
        let (raises, raise_orders) = mpsc::channel(protocol_level::ORDERS_MAX);
        let (leaves, leave_orders) = mpsc::channel(1);
        let (first_copies, wanted_copies) = mpsc::channel(used_shards::WANTED_MAX);
        let (scrubs, scrub_orders) = mpsc::channel(scrub::ORDERS_MAX);
        let scrub_shown = watch::Sender::new(ScrubStatus::every(scrub.every));
        let this = Arc::new(Self {
            inputs: handles.inputs.clone(),
            subscribers: handles.subscribers.clone(),
            status,
            lag,
            membership: handles.membership.subscribe(),
            progress: handles.progress.subscribe(),
            lost: handles.lost.subscribe(),
            levels,
            orders,
            handshake: handles.handshake.clone(),
            raises,
            leaves,
            copies: handles.copies.clone(),
            first_copies,
            scrubs,
            scrubbed: scrub_shown.subscribe(),
            scrub_changed: Arc::default(),
            early_collections: Arc::default(),
            idle: handles.idle.clone(),
        });
        (this, HelperChannels { wanted, ordered, raise_orders, leave_orders, wanted_copies, scrub_orders, scrub_shown })
    }

    fn spawn_helpers(
        &self,
        config: &QuorumConfig,
        handles: Handles,
        channels: HelperChannels,
        calls: mpsc::Receiver<Call>,
        clock_offsets: watch::Receiver<ClockOffset>,
    ) -> JoinSet<()> {
        let HelperChannels { wanted, ordered, raise_orders, leave_orders, wanted_copies, scrub_orders, scrub_shown } =
            channels;
        let mut helpers = JoinSet::new();
        let (registrar, member_orders) = mpsc::channel(registrar::ORDERS_MAX);
        helpers.spawn(serve::serve(calls, handles.clone(), registrar));
        helpers.spawn(registrar::serve(member_orders, handles.clone()));
        helpers.spawn(registrar::deregister_vanished(handles.clone()));
        helpers.spawn(registrar::leave(leave_orders, handles.clone()));
        helpers.spawn(on_demand::serve(wanted, handles.clone()));
        helpers.spawn(scan::follow(handles.clone()));
        helpers.spawn(changes::serve(ordered, handles.clone()));
        helpers.spawn(protocol_level::serve(raise_orders, handles.clone()));
        helpers.spawn(used_shards::serve(wanted_copies, handles.clone()));
        helpers.spawn(used_shards::follow(handles.clone(), self.first_copies.clone(), config.unused_drop_after));
        helpers.spawn(roots::ask(handles.clone()));
        helpers.spawn(self.lag.clone().send_heartbeats());
        helpers.spawn(scrub::run(handles.clone(), config.scrub, scrub_orders, scrub_shown, self.scrub_changed.clone()));
        helpers.spawn(expire::delete_expired(handles.clone()));
        helpers.spawn(garbage::expiry_backlog::keep_up(handles.clone()));
        helpers.spawn(garbage::orphans::sweep_orphans(handles.clone()));
        helpers.spawn(lost::regain_lost(handles.clone()));
        helpers.spawn(clock_offset::save(handles.manager.clone(), clock_offsets));
        helpers.spawn(free_space::look(handles.manager.clone(), handles.idle.clone()));
        helpers.spawn(free_space::shrink(handles.manager.clone(), handles.idle.clone()));
        helpers.spawn(collect::collect_early(handles.clone(), self.early_collections.clone()));
        helpers.spawn(collect::collect(handles, config.tombstone_grace));
        helpers
    }

    /// Stops taking updates, from clients or forwarded by peers, and waits until those in flight have ended. Until
    /// [`Replicator::close`] the node still votes, and explicitly refuses forwarded updates: a peer that got no answer
    /// would not know the outcome of its update.
    pub async fn retire(&self) {
        let (done, retired) = oneshot::channel();
        if self.inputs.send(Input::Retire(done)).await.is_ok() {
            // An error means that the driver has already ended.
            let _ = retired.await;
        }
    }

    /// Removes this node from the member list if it is an observer. Call it after [`QuorumReplicator::retire`].
    pub(crate) async fn unregister(&self) {
        let (done, left) = oneshot::channel();
        if self.leaves.try_send(done).is_ok() {
            // The sender is dropped when the attempt ends, whether or not it succeeded.
            let _ = left.await;
        }
    }

    /// Stops forwarding updates to these peers, which are leaving or may have left. Such updates are proposed locally
    /// instead.
    pub async fn avoid(&self, nodes: Vec<NodeId>) {
        // The send fails only during shutdown.
        let _ = self.inputs.send(Input::Avoid(nodes)).await;
    }

    /// Marks the shard as used and prefetches a copy: a client that got a result for a row may read the row here later.
    fn note_use(&self, shard: &ShardId) {
        if !self.copies.note_use(shard) {
            used_shards::prefetch(&self.first_copies, shard);
        }
    }

    async fn hand_in_transaction(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        on_loss: OnLoss,
    ) -> Decision<Transacted> {
        if self.protocol_level() < ProtocolLevel::LARGE_TRANSACTIONS
            && transaction.is_large()
            && let Err(why) = self.raise_protocol(ProtocolLevel::LARGE_TRANSACTIONS).await
        {
            return Decision::Reject(why);
        }
        self.note_use(shard);
        let (reply, decision) = oneshot::channel();
        self.hand_in(Input::Transact { shard: shard.clone(), transaction, timeout, on_loss, reply }, decision).await
    }

    /// Sends the input to the driver and waits for the decision.
    async fn hand_in<T>(&self, input: Input, decision: oneshot::Receiver<Decision<T>>) -> Decision<T> {
        let (input, span) = input.traced();
        let decision = match self.inputs.try_send(input) {
            Ok(()) => decision.await.unwrap_or(Decision::Timeout),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Decision::Reject(Rejection::Busy(format!("{INPUTS_MAX} updates wait already; try again soon")))
            }
            Err(mpsc::error::TrySendError::Closed(_)) => {
                Decision::Reject(Rejection::Busy("this node is shutting down".to_owned()))
            }
        };
        span.into_iter().for_each(|mut span| traced::note_decision(&mut span, &decision));
        decision
    }

    /// Queues a scrub of one shard, or of all shards of this node. It runs after the scrubs that were requested
    /// earlier.
    pub fn scrub(&self, shard: Option<ShardId>) -> Result<(), Rejection> {
        let order = shard.map_or(scrub::ScrubOrder::Everything, scrub::ScrubOrder::One);
        let busy = |_| Rejection::Busy("too many scrubs wait already, or this node is shutting down".to_owned());
        self.scrubs.try_send(order).map_err(busy)
    }

    /// Subscribes to the scrub status.
    #[must_use]
    pub fn scrub_status(&self) -> watch::Receiver<ScrubStatus> {
        self.scrubbed.clone()
    }

    /// A message about those findings of the last scrub that `ScrubStatus` has no field for.
    pub(crate) fn scrub_note(&self) -> Option<String> {
        self.scrub_changed.note()
    }

    /// A message that says on how many shards this node does not vote because their files failed. `None` if it votes on
    /// all.
    pub(crate) fn lost_note(&self) -> Option<String> {
        let count = self.lost.borrow().len();
        (count > 0).then(|| {
            format!("the files of {count} shards failed here: their rows are fetched from the other replicas; the log names them. If those are lost too, see `outrigger cluster recover --help`")
        })
    }

    /// The status that the driver published last.
    #[must_use]
    pub fn status(&self) -> QuorumStatus {
        self.status.borrow().clone()
    }

    /// Passes the root digests of this node and its peers to the driver (`None` if unknown). Call it about once a second.
    /// If a difference between the roots persists, rows are compared again.
    pub fn look(&self, mine: Option<Root>, theirs: Vec<(NodeId, Option<Root>)>) {
        // If the inbox is full, the next call will do.
        let _ = self.inputs.try_send(Input::CompareRoots { mine, theirs });
    }

    /// Subscribes to the installed configuration.
    #[must_use]
    pub fn membership(&self) -> watch::Receiver<Membership> {
        self.membership.clone()
    }

    /// Starts a change of voters. Returns once it has started, or if there is nothing to change.
    /// [`QuorumReplicator::change_status`] reports its progress. An error says why nothing was changed.
    pub async fn change(&self, change: VoterChange) -> Result<(), ChangeError> {
        self.order(|reply| changes::VoterOrder::Change(change, reply)).await
    }

    /// Stops voting until the next start: the journal's files are gone.
    pub(crate) async fn lose_journal(&self, why: String) {
        // The send fails only during shutdown.
        let _ = self.inputs.send(Input::Lost(input::Lost::Journal { why })).await;
    }

    /// Continues without the disks and files that are permanently lost. If they make up a majority of the voters, this node decides
    /// alone. Data that only they had is lost: [`QuorumReplicator::change_status`] says what may be affected.
    pub async fn recover(&self) -> Result<(), ChangeError> {
        self.order(changes::VoterOrder::Recover).await
    }

    async fn order(
        &self,
        order: impl FnOnce(oneshot::Sender<Result<(), ChangeError>>) -> changes::VoterOrder,
    ) -> Result<(), ChangeError> {
        let unavailable = |why: &str| ChangeError::Unavailable(why.to_owned());
        let (reply, answer) = oneshot::channel();
        self.orders
            .try_send(order(reply))
            .map_err(|_| unavailable("this node has other changes to see to; try again"))?;
        answer.await.unwrap_or_else(|_| Err(unavailable("this node is shutting down")))
    }

    /// The status of the current or last change of voters that this node drives.
    #[must_use]
    pub fn change_status(&self) -> Option<ChangeStatus> {
        self.progress.borrow().clone()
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
        self.hand_in(Input::Propose { proposal, on_loss: OnLoss::Retry, reply }, decision).await
    }

    async fn propose_or_return(&self, proposal: Proposal) -> Decision {
        self.note_use(&proposal.shard);
        let (reply, decision) = oneshot::channel();
        self.hand_in(Input::Propose { proposal, on_loss: OnLoss::Return, reply }, decision).await
    }

    async fn transact(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
    ) -> Decision<Transacted> {
        self.hand_in_transaction(shard, transaction, timeout, OnLoss::Retry).await
    }

    async fn transact_or_return(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
    ) -> Decision<Transacted> {
        self.hand_in_transaction(shard, transaction, timeout, OnLoss::Return).await
    }

    async fn accept(&self, proposal: Proposal) -> Decision {
        self.note_use(&proposal.shard);
        let (reply, decision) = oneshot::channel();
        self.hand_in(Input::Accept { proposal, reply }, decision).await
    }

    fn protocol_level(&self) -> ProtocolLevel {
        self.handshake.protocol_level()
    }

    async fn raise_protocol(&self, level: ProtocolLevel) -> Result<(), Rejection> {
        protocol_level::order(&self.raises, level).await
    }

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
        self.copies.is_complete(shard)
    }

    fn holds(&self, shard: &ShardId) -> bool {
        let is_replica = |slot: Slot| self.membership.borrow().is_replica(shard, slot.replica());
        self.copies.holds(shard) || self.handshake.slot().is_some_and(is_replica)
    }

    fn flush_to(&self, peer: &NodeId) {
        if !self.membership.borrow().has_vote(peer) {
            // If the inbox is full, the queued messages leave with the next batch.
            let _ = self.inputs.try_send(Input::FlushTo(peer.clone()));
        }
    }

    fn wait_for_subscribers(&self) {
        // The write lock is granted only once nobody holds the read lock to call the subscribers.
        drop(self.subscribers.write());
    }

    fn collect_early(&self, shard: &ShardId, grace: Duration) {
        self.early_collections.order(shard, grace);
    }

    fn is_behind(&self) -> bool {
        self.lag.is_behind()
    }

    async fn caught_up(&self) {
        self.lag.caught_up().await;
    }

    fn holds_every_shard(&self) -> bool {
        self.copies.holds_every_shard()
    }

    async fn fetch_copy(&self, shard: &ShardId) -> Result<(), Rejection> {
        used_shards::fetch(&self.first_copies, shard).await
    }

    fn want_copy(&self, shard: &ShardId) {
        self.note_use(shard);
    }

    async fn catch_up(&self, shard: &ShardId) -> Result<(), Rejection> {
        self.note_use(shard);
        on_demand::ask(&self.levels, |reply| on_demand::CatchUpOrder::Rows(shard.clone(), reply)).await
    }

    async fn shards(&self) -> Result<Vec<ShardId>, Rejection> {
        on_demand::ask(&self.levels, on_demand::CatchUpOrder::Shards).await
    }

    async fn close(&self) {
        let (done, closed) = oneshot::channel();
        if self.inputs.send(Input::Close(done)).await.is_ok() {
            // An error means that the driver had already ended.
            let _ = closed.await;
        }
    }
}

/// Creates this node's acceptor and proposer from the state that the journal held.
fn registers(config: &QuorumConfig, handles: &Handles, restored: Restored) -> (Acceptor, Proposer) {
    // A non-member proposes nothing, so its slot number does not matter.
    let slot = handles.handshake.slot().unwrap_or_default();
    let electorate = Electorate::of(&handles.membership.borrow());
    let mut proposing = ProposerConfig::new(slot.replica(), electorate, config.seed);
    proposing.value_bytes_max = config.value_bytes_max;
    // A direct round skips the Prepare, and takes its ballot from the key's last one. Limit that ballot's age: one older than the
    // tombstones' grace period may be refused by every replica (rules 5 and 10 of docs/protocol.md).
    proposing.direct_age_max = proposing.direct_age_max.min(config.tombstone_grace / 2);
    let proposer = Proposer::new(proposing, HybridClock::new(slot, config.max_skew, restored.ceiling));
    let accepting =
        AcceptorConfig { ceiling_lead: config.ceiling_lead, max_skew: config.max_skew, ..AcceptorConfig::default() };
    (Acceptor::new(accepting, restored), proposer)
}

/// Makes the outbox's local writes visible again after a restart, unless the key's stored row is at least as new.
async fn restore(core: &mut Core, manager: &Store, outbox: Vec<(Address, LocalWrite)>) {
    for (address, write) in outbox {
        let stored = match manager.get(&address.shard).await {
            Ok(shard) => shard.stored(&address.key),
            Err(error) => Err(error),
        };
        // If the row cannot be read, the write is made visible anyway: nothing else of this shard will be readable.
        let version = stored.map_or_else(
            |error| {
                tracing::warn!(shard = %address.shard, %error, "a local write is kept without reading its row");
                Ballot::ZERO
            },
            |row| row.map_or(Ballot::ZERO, |row| row.upd),
        );
        core.restore(&address, write, version);
    }
}
