//! A cluster member: the store, replication and the connections to peers. It is a node without its client socket and admin port.
//!
//! This file has its start (`Member::start_as`), its shutdown (`leave`, then `close`), and its background tasks. The parts are held in a
//! `NodeView`, where `manager` is the store and `replicator` the handle of the driver.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::Error;
use super::directory::{is_marked, mark, reset_key};
use super::files::{self, FileBudget};
use super::kubernetes::PodResolver;
use super::scaling::PodScaling;
use super::view::{NodeView, ReplayProgress};
use crate::api::{Peers, Service, ServiceConfig, messages};
use crate::backup::{BackupConfig, BackupScheduler, SchedulerParts};
use crate::clock::{Clock, OsClock};
use crate::cluster::gossip::{self, Gossip};
use crate::cluster::hello::{Local, PROTOCOL_VERSIONS};
use crate::cluster::membership::Membership;
use crate::cluster::status::{Govern, Observe, Role};
use crate::config::{Config, StatefulSet};
use crate::disk::{self, Disk, OsDisk};
use crate::memory::MemoryBounds;
use crate::replication::journal::{self, Journal, JournalConfig};
use crate::replication::outbox::OutboxBounds;
use crate::replication::quorum::{Foundations, Installed, NodeHandshake, QuorumConfig, QuorumStatus, ScrubConfig};
use crate::replication::{QuorumReplicator, Replicator};
use crate::store::{Store, StoreConfig, free_space_to_start};
use crate::transport::{INBOX_CALLS_MAX, Inbox, Transport, alone, memory, quic};
use crate::types::NodeId;
use crate::{blocking, telemetry};

/// The longest time a client may name for one request.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How long requests in flight may take to end when the node drains.
const DRAIN_REQUESTS: Duration = Duration::from_secs(10);
/// How long the driver may take to end.
const DRAIN_DRIVER: Duration = Duration::from_secs(3);
/// How long a stopping observer waits to be removed from the membership.
const UNREGISTER_WITHIN: Duration = Duration::from_secs(2);
/// How often the node's gossip state is refreshed, and idle shards are closed.
const HOUSEKEEPING: Duration = Duration::from_secs(1);
/// How often a node checks that its data directory still exists.
const DIRECTORY_CHECK_EVERY: Duration = Duration::from_millis(250);

/// A node's environment: the real machine by default, or a test's substitutes.
pub struct NodeEnvironment {
    /// The source of all its time.
    pub clock: Arc<dyn Clock>,
    /// The file system under its journal and shards.
    pub disk: Arc<dyn Disk>,
    /// The way to the peers.
    pub network: Network,
    /// Bytes preallocated for each journal segment.
    pub segment_bytes: u64,
    /// How many files the process may have open, or `None` if that is unlimited.
    pub open_files_max: Option<u64>,
}

/// How a node reaches its peers.
pub enum Network {
    /// Over QUIC, at the configured address.
    Quic,
    /// Within this process.
    Memory(Arc<memory::Network>),
}

impl Default for NodeEnvironment {
    fn default() -> Self {
        Self {
            clock: OsClock::shared(),
            disk: OsDisk::shared(),
            network: Network::Quic,
            segment_bytes: journal::SEGMENT_BYTES,
            open_files_max: files::limit(),
        }
    }
}

/// Whether this process has run the node before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// The first start in this process.
    First,
    /// A restart, after the node's disk has lost its vote.
    Over,
}

/// A running member of a cluster. Dropping it without [`Member::close`] is as abrupt as a crash, for all but its files.
pub struct Member {
    pub(super) view: Arc<NodeView>,
    service: Arc<Service>,
    /// Ends with the node.
    _housekeeping: JoinSet<()>,
}

impl Member {
    /// Opens the data, replays the journal and joins the others. Returns before a quorum answers; see
    /// [`Member::wait_ready`].
    pub async fn start(config: &Config, environment: NodeEnvironment) -> Result<Self, Error> {
        Self::start_as(Start::First, config, MemoryBounds::UNLIMITED, None, environment).await
    }

    /// Starts the journal, the store, the transport, the driver, gossip and the service, in that order. `set` is the Kubernetes
    /// `StatefulSet` whose pods are the voters, if there is one.
    pub(super) async fn start_as(
        start: Start,
        config: &Config,
        memory: MemoryBounds,
        set: Option<StatefulSet>,
        environment: NodeEnvironment,
    ) -> Result<Self, Error> {
        let NodeEnvironment { clock, disk, network, segment_bytes, open_files_max } = environment;
        let open_shards_max = FileBudget::within(open_files_max)?.open_shards.min(memory.open_shards);
        let (data_dir, node) = (&config.node.data_dir, &config.node.name);
        let unmade = |source| Error::DataDirectory { path: data_dir.clone(), source };
        disk::create_directory(&*disk, data_dir).map_err(unmade)?;

        // The configured voters count only until the node has a stored membership.
        let first = match &*config.cluster.voters {
            [] => Membership::unknown(),
            voters => {
                let first = Membership::epoch_one(voters.to_vec())?;
                first.with_replication_factor(config.cluster.replication_factor)?
            }
        };
        // Release the reserved disk space if the start needs it. Open the journal and the store, and read the stored membership.
        free_space_to_start(&*disk, data_dir);
        let (journal, recovered) = open_journal(start, config, &disk, segment_bytes).await?;
        // A file in the data directory names its owner. This fails if that is another node. A missing file is written below.
        let is_marked = is_marked(&*disk, data_dir, node)?;
        let manager = Store::without_evictor(store_config(config, &disk, open_shards_max), clock.clone(), memory)?;
        let installed = Installed::read(&manager, &recovered, first).await?;
        let local = Local {
            versions: PROTOCOL_VERSIONS,
            cluster: config.cluster.id.clone(),
            node: node.clone(),
            membership: installed.membership.clone(),
        };
        // The ceiling is an upper bound on the ballots that this node has voted on. `run` identifies this start to the peers.
        let ceiling = recovered.restored.ceiling;
        let run = rand::random();
        let handshake = Arc::new(NodeHandshake::new(local, journal.header(), ceiling, run, clock.clone()));
        // Open the transport. Its inbox delivers connection events, calls from peers, and gossip.
        let is_in_process = matches!(network, Network::Memory(_));
        let (transport, inbox) = connect(config, &memory, network, &handshake)?;
        manager.feed().set_storage_id(handshake.figures().storage_id);
        if !is_marked {
            mark(&*disk, data_dir, node);
        }
        let Inbox { events, mut calls, gossip: gossip_inbox } = inbox;
        // The pub/sub relay handles its own calls, and passes the others on to the driver.
        let relayed = (!config.is_alone()).then(|| {
            let (to_driver, others) = mpsc::channel(INBOX_CALLS_MAX);
            (std::mem::replace(&mut calls, others), to_driver)
        });
        // Commands that other nodes forward to this one are taken out of the calls in the same way.
        let forwarded = (!config.is_alone()).then(|| {
            let (to_driver, others) = mpsc::channel(INBOX_CALLS_MAX);
            (std::mem::replace(&mut calls, others), to_driver)
        });
        // Start the driver.
        let since_ms = u64::try_from(clock.now().wall / 1_000_000).unwrap_or(0);
        let foundations = Foundations {
            clock,
            greeter: handshake.clone(),
            manager: manager.clone(),
            transport: transport.clone(),
            events,
            calls,
            journal,
            recovered,
            installed,
        };
        let replicator = QuorumReplicator::start(driver_config(config), foundations).await?;

        // Collect the parts that the status is built from, and start gossip.
        let advertise = if is_in_process || config.is_alone() {
            transport.local_addr()
        } else {
            resolve(config, transport.local_addr()).await?
        };
        let view = Arc::new(NodeView {
            cluster: config.cluster.id.clone(),
            node: node.clone(),
            advertise,
            handshake,
            manager,
            replicator,
            transport,
            gossip: parking_lot::RwLock::new(None),
            samples: parking_lot::Mutex::default(),
            replay: ReplayProgress::default(),
            draining: AtomicBool::new(false),
            backups: Arc::default(),
            scaling: set.clone().map(|set| PodScaling::new(set, node)),
            obstacle: parking_lot::RwLock::new(None),
        });
        if !config.is_alone() {
            let gossip = gossip_config(config, &view, since_ms);
            let (transport, pods) = (view.transport.clone(), PodResolver::new(set, view.replicator.watch()));
            let gossip = Gossip::start_with_resolver(gossip, transport, gossip_inbox, view.card(), pods).await?;
            *view.gossip.write() = Some(gossip);
        }

        // Create the service for clients, and start the background tasks.
        let service =
            Service::new(service_config(config, &memory), view.manager.clone(), view.clone(), Some(view.clone()));
        let mut housekeeping = JoinSet::new();
        housekeeping.spawn(run_housekeeping(view.clone()));
        if let Some((calls, to_driver)) = relayed {
            housekeeping.spawn(messages::serve_peers(service.clone(), calls, to_driver));
            housekeeping.spawn(messages::follow_peers(
                service.clone(),
                view.transport.clone(),
                view.handshake.connections(),
            ));
        }
        if let Some((calls, to_driver)) = forwarded {
            let peers = Peers::new(view.transport.clone(), view.handshake.clone());
            service.set_peers(Arc::clone(&peers));
            housekeeping.spawn(peers.serve(calls, to_driver));
        }
        if let Some(gossip) = view.gossip.read().clone() {
            housekeeping.spawn(follow_leavers(gossip.clone(), view.replicator.clone()));
            housekeeping.spawn(follow_voters(node.clone(), gossip, service.clone(), view.replicator.clone()));
        }
        Ok(Self { view, service, _housekeeping: housekeeping })
    }

    /// From now on, this node is not ready while `obstacle` reports that clients cannot connect.
    pub fn mind(&self, obstacle: watch::Receiver<Option<String>>) {
        *self.view.obstacle.write() = Some(obstacle);
    }

    /// Starts this node's backup scheduler.
    pub(super) async fn start_backups(&self, config: BackupConfig) -> BackupScheduler {
        let NodeView { manager, replicator, backups, .. } = &*self.view;
        let (store, replicator, news) = (manager.clone(), replicator.clone(), backups.clone());
        BackupScheduler::start(SchedulerParts {
            config,
            store,
            replicator,
            service: self.service(),
            observe: self.view(),
            news,
        })
        .await
    }

    /// While the future runs, stops this node from voting if its data directory is deleted or moved away.
    pub(super) fn watch_directory(&self, disk: Arc<dyn Disk>, data_dir: PathBuf) -> impl Future<Output = ()> + use<> {
        let view = self.view.clone();
        async move {
            // Require two misses in a row: one listing may miss both a new segment and the old one that is being deleted.
            let (first, mut misses) = (view.handshake.figures().position, 0);
            while misses < 2 {
                view.replicator.idle.sleep(DIRECTORY_CHECK_EVERY).await;
                // Missing segments count only once the journal has written a batch since this watch began.
                let (disk, path, has_batches) =
                    (disk.clone(), data_dir.clone(), view.handshake.figures().position > first);
                let is_gone = blocking::spawn(move || journal::is_gone(&*disk, &path, has_batches)).await;
                misses = if is_gone.unwrap_or(false) { misses + 1 } else { 0 };
            }
            let why = "its data directory, or the journal in it, was deleted or moved away; put it back if you can, and restart the node";
            view.replicator.lose_journal(why.to_owned()).await;
        }
    }

    /// The service that executes clients' requests.
    #[must_use]
    pub fn service(&self) -> Arc<Service> {
        self.service.clone()
    }

    /// The shards.
    #[must_use]
    pub fn manager(&self) -> &Arc<Store> {
        &self.view.manager
    }

    /// The node's status, as the socket and the admin port show it.
    #[must_use]
    pub fn view(&self) -> Arc<dyn Observe> {
        self.view.clone()
    }

    /// The handle for changing the cluster.
    #[must_use]
    pub fn govern(&self) -> Arc<dyn Govern> {
        self.view.clone()
    }

    /// The address at which peers reach this node, or `None` if it runs alone, without peers.
    #[must_use]
    pub fn peer_addr(&self) -> Option<SocketAddr> {
        self.view.gossip.read().is_some().then(|| self.view.transport.local_addr())
    }

    /// Waits until a quorum answers and this node has caught up.
    pub async fn wait_ready(&self) {
        let mut status = self.view.replicator.watch();
        // An error means that the driver has ended, which `failed` reports.
        let _ = status.wait_for(|status| status.ready().is_ok()).await;
        // Then wait until the changes replayed from the journal no longer cause writes to be refused, and until backups do not keep the
        // node unready.
        self.view.replayed().await;
        // The sender lives as long as the view.
        let _ = self.view.backups.obstacle.subscribe().wait_for(Option::is_none).await;
    }

    /// Waits until this node's disk is fenced from voting while the other nodes have a quorum to replace it. The node must then be started
    /// again, and joins as a new disk.
    pub async fn must_start_over(&self) {
        let mut status = self.view.replicator.watch();
        // `barred` is why the disk is fenced, and `no_quorum` why there is no quorum.
        let is_barred_for_good = |status: &QuorumStatus| status.barred.is_some() && status.no_quorum.is_none();
        if status.wait_for(is_barred_for_good).await.is_err() {
            // The driver has ended, which `failed` reports.
            std::future::pending::<()>().await;
        }
    }

    /// Ends when the node can serve nothing any more, with the reason.
    pub async fn failed(&self) -> String {
        let mut status = self.view.replicator.watch();
        while status.changed().await.is_ok() {}
        "the replication driver ended; its panic is in the log above".to_owned()
    }

    /// Makes Redis clients wait from now until the future ends: once this node accepts writes, or has waited for a majority as long as a
    /// write would.
    pub(super) fn warm_up(&self) -> impl Future<Output = ()> + use<> {
        let (guard, view, config) =
            (self.service.begin_warm_up(), Arc::clone(&self.view), self.service.config().clone());
        async move {
            let _guard = guard;
            let mut status = view.replicator.watch();
            // An observer learns that it is still a member only from its first comparison with the voters.
            let has_vote = view.handshake.membership().has_vote(&view.node);
            let takes_writes =
                |status: &QuorumStatus| status.health().is_ok() && (has_vote || status.not_compared.is_none());
            drop(tokio::time::timeout(config.timeout_default, status.wait_for(takes_writes)).await);
            let _ = tokio::time::timeout(config.timeout_max, view.replayed()).await;
        }
    }

    /// Makes the readiness probe fail. Requests are still served.
    pub(super) fn become_unready(&self) {
        self.view.draining.store(true, Ordering::Relaxed);
    }

    pub(super) fn refuse_writes(&self) {
        self.become_unready();
        self.service.drain();
    }

    /// Refuses new writes, finishes what is in flight (bounded), and leaves the others. Reads go on.
    pub async fn leave(&self) {
        self.refuse_writes();
        let gossip = self.view.gossip.read().clone();
        let leave = async {
            if let Some(gossip) = gossip {
                gossip.leave().await;
                gossip.close().await;
            }
        };
        // Notify the peers while the last requests finish.
        let (drained, ()) = tokio::join!(tokio::time::timeout(DRAIN_REQUESTS, self.service.drained()), leave);
        if drained.is_err() {
            tracing::warn!("requests in flight did not end in time; their clients will see the connection close");
        }
        if tokio::time::timeout(DRAIN_DRIVER, self.view.replicator.retire()).await.is_err() {
            tracing::warn!("updates under way did not end in time; what became of them is unknown");
        }
        // An observer that gets no answer is deregistered later, like one that has vanished.
        let _ = tokio::time::timeout(UNREGISTER_WITHIN, self.view.replicator.unregister()).await;
    }

    /// Closes every connection and every file, after [`Member::leave`]. Until then this node still answers its peers.
    pub async fn close(self) {
        self.view.transport.close().await;
        if tokio::time::timeout(DRAIN_DRIVER, self.view.replicator.close()).await.is_err() {
            tracing::warn!("the journal's last batch did not end in time; the next start replays it");
        }
        if let Err(error) = self.view.manager.close().await {
            tracing::warn!(%error, "closing the shards; the next start replays the journal");
        }
    }
}

async fn open_journal(
    start: Start,
    config: &Config,
    disk: &Arc<dyn Disk>,
    segment_bytes: u64,
) -> Result<(Journal, journal::Recovered), Error> {
    let journal = JournalConfig {
        data_dir: config.node.data_dir.clone(),
        segment_bytes,
        durability: config.store.durability,
        disk: disk.clone(),
        may_start_over: !config.is_alone(),
    };
    let open = move || {
        let (mut journal, recovered) = Journal::open(journal, rand::random())?;
        // A restart within this process that finds a new journal has lost its directory. Record that in the header. Otherwise, nodes
        // whose directories vanish together would mistake their empty disks for those of a new cluster.
        if start == Start::Over && journal.header().boot() <= 1 && journal.header().displaced().is_none() {
            journal.header_mut().displace("its data directory was deleted or moved away while it ran")?;
        }
        Ok::<_, journal::JournalError>((journal, recovered))
    };
    match blocking::spawn(open).await {
        Ok(opened) => Ok(opened?),
        Err(panic) => std::panic::resume_unwind(panic.into_panic()),
    }
}

fn driver_config(config: &Config) -> QuorumConfig {
    QuorumConfig {
        node: config.node.name.clone(),
        max_skew: config.cluster.max_skew,
        ceiling_lead: config.cluster.ceiling_lead,
        propose_timeout: config.timeouts.propose,
        value_bytes_max: config.store.value_size_max,
        outbox: OutboxBounds { entries_max: config.store.outbox_entries_max, bytes_max: config.store.outbox_size_max },
        tombstone_grace: config.store.tombstone_grace,
        scrub: ScrubConfig { every: config.store.scrub_every, rate_bytes: config.store.scrub_rate as u64 },
        unused_drop_after: config.store.unused_drop_after,
        seed: rand::random(),
    }
}

fn service_config(config: &Config, memory: &MemoryBounds) -> ServiceConfig {
    ServiceConfig {
        key_bytes_max: config.store.key_size_max,
        value_bytes_max: config.store.value_size_max,
        input_bytes_max: memory.input,
        timeout_default: config.timeouts.propose,
        timeout_max: TIMEOUT_MAX,
        max_skew: config.cluster.max_skew,
    }
}

fn store_config(config: &Config, disk: &Arc<dyn Disk>, open_shards_max: usize) -> StoreConfig {
    StoreConfig {
        root_dir: config.node.data_dir.clone(),
        idle_evict_after: config.store.idle_evict_after,
        key_bytes_max: config.store.key_size_max,
        value_bytes_max: config.store.value_size_max,
        open_shards_max,
        cache_bytes_max: config.store.cache_size,
        disk: disk.clone(),
    }
}

fn gossip_config(config: &Config, view: &NodeView, since_ms: u64) -> gossip::Config {
    gossip::Config {
        node: config.node.name.clone(),
        advertise: view.advertise,
        since_ms,
        cluster_id: config.cluster.id.clone(),
        seeds: config.peer.seeds.clone(),
        lookup_interval: gossip::LOOKUP_INTERVAL,
        voters: config.cluster.voters.clone(),
        interval: gossip::GOSSIP_INTERVAL,
    }
}

/// Opens the transport to the peers. A node that runs alone (`Config::is_alone`) has no peers, and opens no port.
fn connect(
    config: &Config,
    memory: &MemoryBounds,
    network: Network,
    handshake: &Arc<NodeHandshake>,
) -> Result<(Arc<dyn Transport>, Inbox), Error> {
    if let Network::Memory(within) = network {
        let (transport, inbox) = within.join(config.node.name.clone(), handshake.clone());
        return Ok((transport, inbox));
    }
    if config.is_alone() {
        return Ok(alone::start());
    }
    let identity = config.cluster.identity.clone().ok_or(Error::NoIdentity)?;
    let reset_key = reset_key(&config.node.data_dir)?;
    let endpoint = quic::Config::new(config.node.name.clone(), config.peer.listen, identity, reset_key);
    let (transport, inbox) = quic::QuicTransport::start_with_queues(endpoint, handshake.clone(), memory.peer_queue)?;
    Ok((transport, inbox))
}

/// The address at which other nodes reach this one. A port of 0 stands for the port that was bound.
async fn resolve(config: &Config, bound: SocketAddr) -> Result<SocketAddr, Error> {
    let address = config.peer.advertise.clone();
    let found = tokio::net::lookup_host(&address).await.map(|mut found| found.next());
    match found {
        Ok(Some(found)) if found.port() == 0 => Ok(SocketAddr::new(found.ip(), bound.port())),
        Ok(Some(found)) => Ok(found),
        Ok(None) => Err(Error::Advertise { address, reason: "no address by that name".to_owned() }),
        Err(error) => Err(Error::Advertise { address, reason: error.to_string() }),
    }
}

/// Reports to the driver which peers are leaving or silent, as soon as gossip knows.
async fn follow_leavers(gossip: Arc<Gossip>, replicator: Arc<QuorumReplicator>) {
    let mut peers = gossip.watch();
    let mut reported = Vec::new();
    while peers.changed().await.is_ok() {
        let gone = |peer: &gossip::Peer| (!peer.live).then(|| peer.node.clone());
        let leavers: Vec<_> = peers.borrow_and_update().iter().filter_map(gone).collect();
        if leavers != reported {
            replicator.avoid(leavers.clone()).await;
            reported = leavers;
        }
    }
}

/// Reports the current voters to gossip and to the pub/sub relay.
async fn follow_voters(node: NodeId, gossip: Arc<Gossip>, service: Arc<Service>, replicator: Arc<QuorumReplicator>) {
    let mut membership = replicator.membership();
    loop {
        let known = membership.borrow_and_update().clone();
        gossip.set_voters(known.voter_names());
        service.messages.set_voters(&node, known.voter_names()).await;
        if membership.changed().await.is_err() {
            return;
        }
    }
}

/// Publishes the state of the voters as metrics.
fn show_votes(view: &NodeView) {
    let (membership, role) = (view.handshake.membership(), view.me(&view.replicator.status()).role);
    metrics::gauge!(telemetry::EPOCH).set(membership.epoch() as f64);
    // Joint: a change of voters is under way, and both the old and the new ones must agree.
    metrics::gauge!(telemetry::JOINT).set(f64::from(u8::from(membership.is_joint())));
    metrics::gauge!(telemetry::VOTES).set(f64::from(u8::from(role == Role::Voter)));
    metrics::gauge!(telemetry::MEMBERS).set(membership.members().len() as f64);
    metrics::gauge!(telemetry::VOTERS).set(membership.voters().count() as f64);
    let others = view.replicator.watch().borrow().peers.iter().filter(|peer| peer.live && peer.is_voter).count();
    metrics::gauge!(telemetry::VOTERS_LIVE).set((others + usize::from(role == Role::Voter)) as f64);
}

/// Periodically refreshes this node's gossip state, has the peers' digests compared with its own, closes idle shards, and updates gauges.
async fn run_housekeeping(view: Arc<NodeView>) {
    let ready = metrics::gauge!(telemetry::READY);
    loop {
        ready.set(if view.ready().is_ok() { 1.0 } else { 0.0 });
        show_votes(&view);
        for link in view.transport.links() {
            let Some(peer) = view.handshake.metric_label(&link.node) else { continue };
            let seconds = link.round_trip.as_secs_f64();
            metrics::gauge!(telemetry::PEER_ROUND_TRIP, "peer" => peer).set(seconds);
        }
        if let Some(gossip) = view.gossip.read().clone() {
            // `card` is the state that this node gossips, and its `root` is a digest of all its rows.
            let card = view.card();
            let root = card.root;
            gossip.set_observers(view.handshake.observers_expected());
            gossip.say(card);
            let peers = gossip.peers();
            // A peer's `figures` describe its disk. From them the handshake can tell if that disk has lost data.
            for peer in &peers {
                view.handshake.heard(&peer.node, &peer.card.figures());
            }
            // The driver compares rows with the peers whose digests differ.
            let roots = peers.into_iter().filter(|peer| peer.live).map(|peer| (peer.node, peer.card.root));
            view.replicator.look(root, roots.collect());
        }
        let manager = view.manager.clone();
        // Closing a shard checkpoints it, which must not block this task's thread.
        let evicting = blocking::spawn(move || manager.evict_idle());
        if evicting.await.is_err() {
            tracing::error!("closing idle shards panicked; they stay open");
        }
        view.replicator.idle.sleep(HOUSEKEEPING).await;
    }
}
