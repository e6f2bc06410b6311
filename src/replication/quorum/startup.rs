//! Starts a [`QuorumReplicator`]: rebuilds the driver's state from the journal, and spawns the driver and its helper tasks.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::catch_up::{inconsistent, lost, on_demand, roots, used_shards};
use super::copies::CopyLimit;
use super::copy_requests;
use super::core::{Appender, Arrival, Core, Time, dispatch};
use super::driver::Driver;
use super::garbage::{collect, expire, expiry_backlog, flushed, sweeper};
use super::handles::Handles;
use super::input::Input;
use super::lag::{Lag, LagWatch};
use super::voters::{changes, protocol_level, registrar, scan};
use super::{
    INPUTS_MAX, InstalledMembership, NodeHandshake, QuorumConfig, QuorumReplicator, QuorumStatus, ScrubConfig,
    StartError, clock_offset, flush, free_space, scrub, serve,
};
use crate::clock::{Clock, ClockOffset, HybridClock, SteadyClock};
use crate::cluster::placement::ReplicaLookup;
use crate::replication::journal::{Journal, JournalWriter, Recovered};
use crate::replication::register::{
    Acceptor, AcceptorConfig, Address, GRANTOR_TERM, LocalWrite, Proposer, ProposerConfig, Restored,
};
use crate::replication::scrubber::Scrubs;
use crate::store::Store;
use crate::transport::{Call, Event, Transport};
use crate::types::Ballot;

/// The components that the driver is started with.
pub struct DriverParts {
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
    pub installed: InstalledMembership,
}

/// The helpers' ends of the channels of a [`QuorumReplicator`].
struct HelperChannels {
    catch_up_rx: mpsc::Receiver<on_demand::CatchUpRequest>,
    voter_change_rx: mpsc::Receiver<changes::VoterRequest>,
    protocol_raise_rx: mpsc::Receiver<protocol_level::RaiseRequest>,
    flush_rx: mpsc::Receiver<flush::FlushRequest>,
    leave_rx: mpsc::Receiver<oneshot::Sender<()>>,
    first_copy_rx: mpsc::Receiver<copy_requests::CopyRequest>,
    scrubber: BoxFuture<'static, ()>,
}

impl QuorumReplicator {
    /// Starts the driver on an open journal. Records that the journal knows to be chosen are applied. Undecided votes
    /// are settled as soon as a quorum answers.
    ///
    /// A running node keeps its ceiling ahead of its clock, by `config.ceiling_lead`. So the start first waits, at most that long, for
    /// the clock to pass every ballot that may have been promised before the restart (rule 2 of docs/protocol.md). It also outlasts the
    /// leases that may have been granted (rule 20).
    pub async fn start(config: QuorumConfig, parts: DriverParts) -> Result<Arc<Self>, StartError> {
        Self::start_with_copy_limit(config, parts, CopyLimit::default()).await
    }

    /// [`Self::start`] with a limit on the size of copies.
    pub(crate) async fn start_with_copy_limit(
        config: QuorumConfig,
        parts: DriverParts,
        copy_limit: CopyLimit,
    ) -> Result<Arc<Self>, StartError> {
        let DriverParts {
            clock,
            greeter: handshake,
            manager: store,
            transport,
            events,
            calls,
            journal,
            recovered,
            installed,
        } = parts;
        // 1. The clock, which must pass every ballot that may have been promised.
        let ceiling = recovered.restored.ceiling;
        let (clock_offset, clock_offsets) =
            watch::channel(crate::blocking::run_then_delay(|| store.saved_clock_offset()).await);
        let system_clock = clock;
        let clock = SteadyClock::new(system_clock.clone(), *clock_offsets.borrow());
        let time = Time::new(system_clock.clone(), clock_offset, config.max_skew);
        store.use_cluster_clock(clock.clone());
        let ahead = u64::try_from(ceiling.nanos().saturating_sub(clock.now().wall)).unwrap_or(0);
        let may_have_granted = handshake.boot() > 1 && !handshake.has_never_had_a_peer();
        let terms_ended = may_have_granted.then(|| tokio::time::sleep(GRANTOR_TERM));
        tokio::time::sleep(Duration::from_nanos(ahead).min(config.ceiling_lead)).await;

        // 2. The files. The store tracks which shard files should exist, so that a lost one is detected before the first vote.
        store.track_expected_files().await?;
        free_space::reserve_margin(store.clone(), journal.segment_bytes()).await;
        let (writer_events, journal_events) = mpsc::unbounded_channel();
        let writer = JournalWriter::spawn(journal, clock.clone(), writer_events)?;

        // 3. The channels. The store subscribes before anything is committed.
        let (inputs, inbox) = mpsc::channel(INPUTS_MAX);
        // A single node is at its protocol level before it serves. As the driver's first input, that is saved ahead of all writes.
        if handshake.raise_if_single_node(handshake.baseline_level()) {
            let _ = inputs.try_send(Input::RaiseIfSingleNode(handshake.baseline_level(), oneshot::channel().0));
        }
        let (first_copy_tx, first_copy_rx) = mpsc::channel(copy_requests::QUEUED_MAX);
        let (status_tx, status) = watch::channel(QuorumStatus::default());
        let (lag, lag_watch) = Lag::new(clock.clone());
        let (membership, clocks) = (installed.membership.clone(), (system_clock, clock));
        let handles =
            Handles::new(clocks, handshake, store, transport, (inputs, first_copy_tx), membership, copy_limit);
        handles
            .logged_epoch
            .store(if config.waits_for_log { 0 } else { u64::MAX }, std::sync::atomic::Ordering::Relaxed);
        let (replicator, channels) = Self::new(&handles, status, lag_watch, config.scrub, first_copy_rx);
        handles.store.with_replicator(replicator.clone());
        used_shards::load_at_start(&handles).await;

        // 4. What the journal held.
        let Recovered { restored, chosen, outbox, damage } = recovered;
        let (acceptor, proposer) = acceptor_and_proposer(&config, &handles, restored.clone());
        let undecided = acceptor.all_pending().collect();
        let mut core =
            Core::new(config.clone(), installed, handles.clone(), acceptor, proposer, Appender::new(writer), time);
        core.recover(chosen, undecided);
        for shard in inconsistent::inconsistent_at_start(&restored, &handles.store).await {
            core.recover_inconsistent(handles.clock.now(), &shard);
        }
        restore_local_writes(&mut core, &handles.store, outbox).await;

        if let Some(terms_ended) = terms_ended {
            terms_ended.await;
        }

        // 5. The helpers, now that the chosen records are applied and can be compared. Then the driver.
        let helpers = replicator.spawn_helpers(&config, handles, channels, calls, clock_offsets);
        // A node whose journal is damaged must not vote.
        core.fence_at_start(damage);
        let driver = Driver::new(core, inbox, events, journal_events, status_tx, lag, replicator.idle.clone());
        tokio::spawn(async move {
            Box::pin(driver.run()).await;
            // The helpers end with the driver.
            drop(helpers);
        });
        Ok(replicator)
    }

    fn new(
        handles: &Handles,
        status: watch::Receiver<QuorumStatus>,
        lag: LagWatch,
        scrub: ScrubConfig,
        first_copy_rx: mpsc::Receiver<copy_requests::CopyRequest>,
    ) -> (Arc<Self>, HelperChannels) {
        let (catch_up_tx, catch_up_rx) = mpsc::channel(on_demand::QUEUED_MAX);
        let (voter_change_tx, voter_change_rx) = mpsc::channel(changes::QUEUED_MAX);
        let (protocol_raise_tx, protocol_raise_rx) = mpsc::channel(protocol_level::QUEUED_MAX);
        let (flush_tx, flush_rx) = mpsc::channel(flush::QUEUED_MAX);
        let (leave_tx, leave_rx) = mpsc::channel(1);
        let peers = Box::new(scrub::DriverPeers { handles: handles.clone() });
        let (scrubs, scrubber) = Scrubs::new(scrub, handles.store.clone(), peers);
        let replicator = Arc::new(Self {
            inputs: handles.inputs.clone(),
            subscribers: handles.subscribers.clone(),
            status,
            lag,
            fresh: handles.fresh.clone(),
            membership: handles.membership.subscribe(),
            change_status: handles.change_status.subscribe(),
            logged_epoch: Arc::clone(&handles.logged_epoch),
            lost_shards: handles.lost_shards.subscribe(),
            catch_up_tx,
            voter_change_tx,
            handshake: handles.handshake.clone(),
            caller: handles.caller.clone(),
            liveness: handles.liveness.clone(),
            api_handlers: handles.api_handlers.clone(),
            protocol_raise_tx,
            flush_tx,
            leave_tx,
            copies: handles.copies.clone(),
            first_copy_tx: handles.first_copy_tx.clone(),
            scrubs,
            early_gc_requests: Arc::default(),
            gc_failures: handles.gc_failures.clone(),
            idle: handles.idle.clone(),
        });
        (
            replicator,
            HelperChannels {
                catch_up_rx,
                voter_change_rx,
                protocol_raise_rx,
                flush_rx,
                leave_rx,
                first_copy_rx,
                scrubber: scrubber.boxed(),
            },
        )
    }

    /// They are boxed so that they share one copy of tokio's task code.
    fn spawn_helpers(
        &self,
        config: &QuorumConfig,
        handles: Handles,
        channels: HelperChannels,
        calls: mpsc::Receiver<Call>,
        clock_offsets: watch::Receiver<ClockOffset>,
    ) -> JoinSet<()> {
        let HelperChannels {
            catch_up_rx,
            voter_change_rx,
            protocol_raise_rx,
            flush_rx,
            leave_rx,
            first_copy_rx,
            scrubber,
        } = channels;
        let mut helpers = JoinSet::new();
        let (registrar, registrar_rx) = mpsc::channel(registrar::QUEUED_MAX);
        // Calls from peers.
        let dispatch_call = |message, call| dispatch(message, Arrival::AsCall(call));
        helpers.spawn(serve::serve(calls, handles.clone(), registrar, dispatch_call).boxed());
        // Membership, and catching up.
        helpers.spawn(registrar::serve(registrar_rx, handles.clone()).boxed());
        helpers.spawn(registrar::deregister_vanished(handles.clone()).boxed());
        helpers.spawn(registrar::leave(leave_rx, handles.clone()).boxed());
        helpers.spawn(on_demand::serve(catch_up_rx, handles.clone()).boxed());
        helpers.spawn(scan::compare_in_joint_epochs(handles.clone(), config.ceiling_lead).boxed());
        helpers.spawn(changes::serve(voter_change_rx, handles.clone()).boxed());
        helpers.spawn(protocol_level::serve(protocol_raise_rx, handles.clone()).boxed());
        helpers.spawn(protocol_level::rise_to_baseline(self.protocol_raise_tx.clone(), handles.clone()).boxed());
        helpers.spawn(flush::serve(flush_rx, handles.clone(), config.max_skew).boxed());
        helpers.spawn(flush::finish_overdue(handles.clone(), config.max_skew).boxed());
        helpers.spawn(used_shards::serve(first_copy_rx, handles.clone()).boxed());
        helpers.spawn(used_shards::maintain_copies(handles.clone(), config.unused_drop_after).boxed());
        helpers.spawn(used_shards::fetch_shrunk_shards(handles.clone()).boxed());
        helpers.spawn(roots::compare_periodically(handles.clone()).boxed());
        // Housekeeping: detecting pauses, checking and restoring files, and deleting garbage.
        helpers.spawn(self.lag.clone().send_heartbeats().boxed());
        helpers.spawn(scrubber);
        helpers.spawn(expire::delete_expired(handles.clone()).boxed());
        helpers.spawn(expiry_backlog::drain_backlogs(handles.clone()).boxed());
        helpers.spawn(flushed::sweep_flushed(handles.clone()).boxed());
        helpers.spawn(sweeper::sweep_orphans(handles.clone()).boxed());
        helpers.spawn(lost::restore_lost_shards(handles.clone()).boxed());
        helpers.spawn(clock_offset::save(handles.store.clone(), clock_offsets).boxed());
        helpers.spawn(free_space::monitor(handles.store.clone(), handles.idle.clone()).boxed());
        helpers.spawn(free_space::shrink(handles.store.clone(), handles.idle.clone()).boxed());
        helpers.spawn(collect::collect_early(handles.clone(), self.early_gc_requests.clone()).boxed());
        helpers.spawn(collect::collect(handles, config.tombstone_grace).boxed());
        helpers
    }
}

/// Creates this node's acceptor and proposer from the state that the journal held.
fn acceptor_and_proposer(config: &QuorumConfig, handles: &Handles, restored: Restored) -> (Acceptor, Proposer) {
    // A non-member proposes nothing, so its slot number does not matter.
    let slot = handles.handshake.slot().unwrap_or_default();
    let electorate = ReplicaLookup::of(&handles.membership.borrow());
    let mut proposer_config = ProposerConfig::new(slot.replica(), electorate, config.seed);
    proposer_config.value_bytes_max = config.value_bytes_max;
    // A direct round skips the Prepare, and takes its ballot from the key's last one. Limit that ballot's age: one older than the
    // tombstones' grace period may be refused by every replica (rules 5 and 10 of docs/protocol.md).
    proposer_config.direct_age_max = proposer_config.direct_age_max.min(config.tombstone_grace / 2);
    let proposer = Proposer::new(proposer_config, HybridClock::new(slot, config.max_skew, restored.ceiling));
    let acceptor_config =
        AcceptorConfig { ceiling_lead: config.ceiling_lead, max_skew: config.max_skew, ..AcceptorConfig::default() };
    (Acceptor::new(acceptor_config, restored), proposer)
}

/// Makes the local writes that still wait for a quorum (the *outbox*) visible again after a restart,
/// unless the key's stored row is at least as new.
async fn restore_local_writes(core: &mut Core, store: &Store, outbox: Vec<(Address, LocalWrite)>) {
    for (address, write) in outbox {
        let stored = match store.get(&address.shard).await {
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
        core.restore_local_write(&address, write, version);
    }
}
