//! A cluster member: the store, replication and the connections to peers. It is a node without its client socket and admin port.
//!
//! This file has the member's start (`Member::start_as`) and its shutdown (`leave`, then `close`). Its parts are held in a `NodeView`.
//! `settings.rs` derives each part's settings from the configuration, and `housekeeping.rs` has the background tasks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::Error;
use super::conversion::EarlierData;
use super::directory::{has_owner_file, reset_key, write_owner_file};
use super::files::{self, FileBudget};
use super::former;
use super::housekeeping;
use super::kubernetes::PodResolver;
use super::limited_disk::LimitedDisk;
use super::log::{self, LogData, LogMember};
use super::scaling::PodScaling;
use super::settings::{driver_config, gossip_config, service_config, store_config};
use super::view::NodeView;
use crate::api::Service;
use crate::backup::{BackupConfig, BackupScheduler, SchedulerContext};
use crate::blocking;
use crate::clock::{Clock, OsClock};
use crate::cluster::gossip::Gossip;
use crate::cluster::hello::{LOG_VERSIONS, LocalNode, PROTOCOL_VERSIONS};
use crate::cluster::membership::Membership;
use crate::cluster::status::{ClusterAdmin, StatusSource};
use crate::config::{Config, Setup};
use crate::disk::{self, Disk, OsDisk};
use crate::memory::MemoryBounds;
use crate::replication::journal::{self, Journal, JournalConfig};
use crate::replication::quorum::{CopyLimit, DriverParts, InstalledMembership, NodeHandshake, QuorumStatus};
use crate::replication::{QuorumReplicator, Replicator};
use crate::store::{Store, free_space_to_start};
use crate::transport::{Inbox, Transport, alone, memory, quic};
use crate::types::ShardId;

/// How long requests in flight may take to end when the node drains.
const DRAIN_REQUESTS: Duration = Duration::from_secs(10);
/// How long the driver may take to end.
const DRAIN_DRIVER: Duration = Duration::from_secs(3);
/// How long a stopping observer waits to be removed from the membership.
const UNREGISTER_TIMEOUT: Duration = Duration::from_secs(2);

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
pub(super) enum StartKind {
    /// The first start in this process.
    First,
    /// A restart, after the node's disk has lost its vote.
    AfterFencing,
}

/// A running member of a cluster. Dropping it without [`Member::close`] is as abrupt as a crash, for all but its files.
pub struct Member {
    pub(super) view: Arc<NodeView>,
    service: Arc<Service>,
    /// Reports no more space than `node.disk_max` leaves.
    pub(super) disk: Arc<dyn Disk>,
    /// Ends with the node.
    _housekeeping: JoinSet<()>,
}

impl Member {
    /// Opens the data, replays the journal and joins the others. Returns before a quorum answers; see
    /// [`Member::wait_ready`].
    pub async fn start(config: &Config, environment: NodeEnvironment) -> Result<Self, Error> {
        Self::start_as(StartKind::First, &Setup::from(config.clone()), MemoryBounds::UNLIMITED, environment).await
    }

    /// Like [`Member::start`], within the setup's `memory_max`, `disk_max`, `copy_size_max` and `copy_shards`.
    pub async fn start_with(setup: &Setup, environment: NodeEnvironment) -> Result<Self, Error> {
        Self::start_as(StartKind::First, setup, setup.memory_bounds(), environment).await
    }

    /// Starts the journal, the store, the transport, the driver, gossip and the service, in that order. In Kubernetes, the pods of
    /// `stateful_set` are the voters.
    pub(super) async fn start_as(
        start_kind: StartKind,
        setup @ Setup { config, stateful_set, disk_max, copy_size_max, copy_shards, .. }: &Setup,
        memory: MemoryBounds,
        environment: NodeEnvironment,
    ) -> Result<Self, Error> {
        let NodeEnvironment { clock, disk, network, segment_bytes, open_files_max } = environment;
        let open_shards_max = FileBudget::for_limit(open_files_max, setup.connections_within(&memory))?
            .open_shards
            .min(memory.open_shards);
        let (data_dir, node) = (&config.node.data_dir, &config.node.name);
        disk::create_directory(&*disk, data_dir)
            .map_err(|source| Error::DataDirectory { path: data_dir.clone(), source })?;
        let disk = LimitedDisk::wrap(disk, data_dir, *disk_max);
        let initial_membership = initial_membership(config)?;
        let (whole_config, driver_setup) = (config, setup.uses_log.then(|| log::setup_of_driver(setup)));
        let config = driver_setup.as_ref().map_or(config, |setup| &setup.config);
        let data_dir = &config.node.data_dir;

        // 1. The journal and the store. The reserved disk space is released first, if the start needs it.
        let of_log = setup
            .uses_log
            .then(|| log::open_journal(setup, journal_config(whole_config, &disk, segment_bytes), &memory));
        let of_driver = if setup.uses_log { segment_bytes.min(log::DRIVER_SEGMENT_BYTES) } else { segment_bytes };
        let journal_of_log = match OptionFuture::from(of_log).await.transpose().map_err(Error::Log)? {
            Some((LogData::Unconverted(found), journal)) => {
                has_owner_file(&*disk, &journal.data_dir, node)?;
                let store =
                    Store::without_evictor(store_config(whole_config, &disk, open_shards_max), clock.clone(), memory)?;
                let of_driver = journal_config(config, &disk, of_driver);
                let earlier = EarlierData::new(*found, store, initial_membership.clone(), of_driver).await;
                Some((LogData::Unconverted(Box::new(earlier.map_err(Error::Log)?)), journal))
            }
            Some((LogData::Journal(opened), journal)) => Some((LogData::Journal(opened), journal)),
            None => None,
        };
        free_space_to_start(&*disk, data_dir);
        let former_files_note = set_former_files_aside(config, &disk).await?;
        // The journal has not vanished then.
        let start_kind = if former_files_note.is_some() { StartKind::First } else { start_kind };
        let (journal, recovered) = open_journal(start_kind, config, &disk, of_driver).await?;
        // This fails if the directory belongs to another node.
        let has_owner_file = has_owner_file(&*disk, data_dir, node)?;
        let store = Store::without_evictor(store_config(config, &disk, open_shards_max), clock.clone(), memory)?;
        // The stored configuration, or the initial one if none is stored.
        let installed = InstalledMembership::read(&store, &recovered, initial_membership).await?;

        // 2. The transport.
        let handshake = new_handshake(setup, &installed.membership, &journal, &recovered, clock.clone());
        handshake.set_founding_id(installed.founding);
        let is_in_process = matches!(network, Network::Memory(_));
        let (transport, inbox) = connect(config, &memory, network, &handshake)?;
        store.feed().set_storage_id(handshake.disk_id());
        if !has_owner_file {
            write_owner_file(&*disk, data_dir, node);
        }
        let Inbox { events, calls, gossip: gossip_inbox } = inbox;

        // 3. The driver.
        let started_at_ms = u64::try_from(clock.now().wall / 1_000_000).unwrap_or(0);
        let driver_parts = DriverParts {
            clock: clock.clone(),
            greeter: handshake.clone(),
            manager: store.clone(),
            transport: transport.clone(),
            events,
            calls,
            journal,
            recovered,
            installed,
        };
        let named = copy_shards.clone();
        let copy_limit =
            CopyLimit::new(*copy_size_max, move |shard| named.iter().any(|pattern| pattern.matches(shard)));
        let replicator =
            QuorumReplicator::start_with_copy_limit(driver_config(config, setup.uses_log), driver_parts, copy_limit)
                .await?;

        // 4. The view, from which the status is built, and gossip.
        let advertise = if is_in_process || config.is_alone() {
            transport.local_addr()
        } else {
            resolve(config, transport.local_addr()).await?
        };
        let scaling = stateful_set.clone().map(|set| PodScaling::new(set, node, &replicator));
        let view = Arc::new(NodeView::new(setup, advertise, handshake, store, replicator, transport, scaling));
        if let Some(note) = former_files_note {
            view.former_files_note.get_or_init(|| note);
        }
        if !config.is_alone() {
            let gossip_config = gossip_config(config, advertise, started_at_ms);
            let pods = PodResolver::new(stateful_set.clone(), view.replicator.watch());
            let (transport, state) = (view.transport.clone(), view.gossiped_state());
            let gossip = Gossip::start_with_resolver(gossip_config, transport, gossip_inbox, state, pods).await?;
            gossip.set_value_bytes_max(config.store.value_size_max);
            *view.gossip.write() = Some(gossip);
        }

        if let Some(journal) = journal_of_log {
            let store = store_config(whole_config, &disk, open_shards_max);
            let store = Store::without_evictor(store, view.store.clock(), memory)?;
            store.use_clock_of(&view.store);
            let journal = (journal, segment_bytes);
            let of_driver = view.store.clone();
            let clocks = (Arc::new(move || of_driver.time()) as _, clock);
            let peers = (view.replicator.clone(), view.transport.clone(), view.handshake.clone());
            let log = LogMember::start(setup, journal, store, peers, clocks, memory).await.map_err(Error::Log)?;
            view.log.get_or_init(|| log);
        }

        // 5. The service for clients, and the background tasks.
        let store = view.clients_store().clone();
        let service = Service::new(service_config(config, &memory), store, view.clone(), Some(view.clone()));
        if let Some(log) = view.log.get() {
            service.engine.get_or_init(|| log.engine.clone());
        }
        let syncs_writes = config.store.durability == crate::replication::journal::Durability::Fsync;
        service.syncs_writes.store(syncs_writes, std::sync::atomic::Ordering::Relaxed);
        let mut tasks = housekeeping::spawn_tasks(&view, &service, !config.is_alone());
        if let Some(log) = view.log.get() {
            tasks.spawn(log.engine.clone().drop_unneeded_prefixes());
            tasks.spawn(log.engine.clone().drop_tombstones(service.clone(), config.store.tombstone_grace));
        }
        Ok(Self { view, service, disk, _housekeeping: tasks })
    }

    /// From now on, this node is not ready while `socket_error` reports why clients cannot connect.
    pub(crate) fn watch_socket_error(&self, socket_error: watch::Receiver<Option<String>>) {
        *self.view.socket_error.write() = Some(socket_error);
    }

    /// Takes part in the cluster's scheduled backups, as a [`Node`](super::Node) does, until the result is dropped. Call it before the
    /// first write, or `restore_if_new` restores nothing.
    pub async fn schedule_backups(&self, config: BackupConfig) -> impl Send + use<> {
        self.start_backups(config).await
    }

    /// Starts this node's backup scheduler.
    pub(super) async fn start_backups(&self, config: BackupConfig) -> BackupScheduler {
        self.view.replicator.keep_copies_for_backups();
        let replicator = self.view.clients_replicator();
        if self.view.log.get().is_some() {
            // It has the lease of the backups, which every node reads.
            replicator.want_copy(&ShardId::system());
        }
        BackupScheduler::start(SchedulerContext {
            config,
            store: self.store().clone(),
            replicator,
            quorum: self.view.replicator.watch(),
            service: self.service(),
            status_source: self.view(),
            health: self.view.backups.clone(),
        })
        .await
    }

    /// The service that executes clients' requests.
    #[must_use]
    pub fn service(&self) -> Arc<Service> {
        self.service.clone()
    }

    /// The shards.
    #[must_use]
    pub fn store(&self) -> &Arc<Store> {
        self.view.clients_store()
    }

    /// The node's status, as the socket and the admin port show it.
    #[must_use]
    pub fn view(&self) -> Arc<dyn StatusSource> {
        self.view.clone()
    }

    /// The handle for changing the cluster.
    #[must_use]
    pub fn govern(&self) -> Arc<dyn ClusterAdmin> {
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
        OptionFuture::from(self.view.log.get().map(LogMember::converted)).await;
        // Then wait until the changes replayed from the journal no longer cause writes to be refused, and until backups do not keep the
        // node unready.
        self.view.wait_replayed().await;
        // The sender lives as long as the view.
        let _ = self.view.backups.not_ready_reason.subscribe().wait_for(Option::is_none).await;
    }

    /// Waits until this node's disk is fenced from voting while the other nodes have a quorum to replace it, or until this node is an
    /// observer whose cluster was founded anew. The node must then be closed and started again, and joins as a new disk.
    pub async fn wait_until_restart_needed(&self) {
        // Each field holds a reason: `barred` why the disk is fenced, and `no_quorum` why there is no quorum.
        let is_fenced_with_quorum = |status: &QuorumStatus| status.barred.is_some() && status.no_quorum.is_none();
        let mut superseded = self.view.handshake.superseded();
        // If the driver ends, `failed` reports that.
        tokio::select! {
            biased;
            true = self.wait_for_status(is_fenced_with_quorum) => {
                tracing::warn!(node = %self.view.node, "this disk must not vote any more: it starts over as another one");
            }
            () = async { drop(superseded.wait_for(|is_superseded| *is_superseded).await) } => {
                tracing::warn!(node = %self.view.node, "the cluster was founded anew: this observer sets its files aside, and joins afresh");
            }
        }
    }

    /// Whether this is an observer whose cluster was founded anew.
    pub(super) fn is_superseded(&self) -> bool {
        *self.view.handshake.superseded().borrow()
    }

    /// Ends when the node can serve nothing any more, with the reason.
    pub async fn failed(&self) -> String {
        tokio::select! {
            biased;
            _ = self.wait_for_status(|_| false) => "the replication driver ended; its panic is in the log above".to_owned(),
            Some(why) = OptionFuture::from(self.view.log.get().map(LogMember::failed)) => why,
        }
    }

    /// False if the driver ends first. It waits in a task, because the caller may be the main thread, which each new status would wake.
    async fn wait_for_status(&self, is_awaited: fn(&QuorumStatus) -> bool) -> bool {
        let mut status = self.view.replicator.watch();
        let waiting = tokio::spawn(async move { status.wait_for(is_awaited).await.is_ok() });
        AbortOnDropHandle::new(waiting).await.unwrap_or(false)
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
            let converted = OptionFuture::from(view.log.get().map(LogMember::converted));
            let warming_up = converted.then(|_| status.wait_for(takes_writes).map(drop));
            let _ = tokio::time::timeout(config.timeout_default, warming_up).await;
            let _ = tokio::time::timeout(config.timeout_max, view.wait_replayed()).await;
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
        OptionFuture::from(self.view.log.get().map(LogMember::hand_over)).await;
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
        OptionFuture::from(self.view.log.get().map(|log| log.engine.outbox.drain(DRAIN_DRIVER))).await;
        if tokio::time::timeout(DRAIN_DRIVER, self.view.replicator.drain()).await.is_err() {
            tracing::warn!("updates under way did not end in time; what became of them is unknown");
        }
        // An observer that gets no answer is deregistered later, like one that has vanished.
        let _ = tokio::time::timeout(UNREGISTER_TIMEOUT, self.view.replicator.unregister()).await;
    }

    /// Closes every connection and every file, after [`Member::leave`]. Until then this node still answers its peers.
    pub async fn close(self) {
        self.view.transport.close().await;
        OptionFuture::from(self.view.log.get().map(LogMember::close)).await;
        if tokio::time::timeout(DRAIN_DRIVER, self.view.replicator.close()).await.is_err() {
            tracing::warn!("the journal's last batch did not end in time; the next start replays it");
        }
        if let Err(error) = self.view.store.close().await {
            tracing::warn!(%error, "closing the shards; the next start replays the journal");
        }
        if self.is_superseded() {
            let (disk, data_dir) = (self.disk.clone(), self.view.store.root_dir().to_owned());
            if let Ok(Err(error)) = blocking::run(move || former::schedule(&*disk, &data_dir)).await {
                tracing::warn!(%error, "cannot set the files of the earlier founding aside; it is tried again");
            }
        }
    }
}

/// Sets the files of an earlier founding aside, if the last run has asked for that. Returns a note for the status.
async fn set_former_files_aside(config: &Config, disk: &Arc<dyn Disk>) -> Result<Option<String>, Error> {
    let (disk, path) = (disk.clone(), config.node.data_dir.clone());
    let set_aside = move || {
        let doing = "set aside the files of an earlier founding in";
        former::set_aside_if_scheduled(&*disk, &path).map_err(|error| journal::JournalError::Io {
            doing,
            path,
            source: Arc::new(error),
        })
    };
    let aside = blocking::run(set_aside).await.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))?;
    let note = aside.map(|aside| {
        format!("the cluster was founded anew; this node's earlier files were set aside in {}", aside.display())
    });
    Ok(note.inspect(|note| tracing::warn!("{note}")))
}

fn journal_config(config: &Config, disk: &Arc<dyn Disk>, segment_bytes: u64) -> JournalConfig {
    JournalConfig {
        data_dir: config.node.data_dir.clone(),
        segment_bytes,
        durability: config.store.durability,
        disk: disk.clone(),
        may_start_over: !config.is_alone(),
    }
}

async fn open_journal(
    start_kind: StartKind,
    config: &Config,
    disk: &Arc<dyn Disk>,
    segment_bytes: u64,
) -> Result<(Journal, journal::Recovered), Error> {
    let journal = journal_config(config, disk, segment_bytes);
    let open = move || {
        let (mut journal, recovered) = Journal::open(journal, rand::random())?;
        // A restart within this process that finds a new journal has lost its directory. Record that in the header. Otherwise, nodes
        // whose directories vanish together would mistake their empty disks for those of a new cluster.
        let is_new_journal = journal.header().boot() <= 1;
        if start_kind == StartKind::AfterFencing && is_new_journal && journal.header().replaces_earlier_disk().is_none()
        {
            journal.header_mut().mark_as_replacement("its data directory was deleted or moved away while it ran")?;
        }
        Ok::<_, journal::JournalError>((journal, recovered))
    };
    match blocking::run(open).await {
        Ok(opened) => Ok(opened?),
        Err(panic) => std::panic::resume_unwind(panic.into_panic()),
    }
}

/// The configuration from the configuration file. It counts only until the node has a stored one.
fn initial_membership(config: &Config) -> Result<Membership, Error> {
    if config.cluster.voters.is_empty() {
        return Ok(Membership::unknown());
    }
    let membership = Membership::epoch_one(config.cluster.voters.to_vec())?;
    Ok(membership.with_replication_factor(config.cluster.replication_factor)?)
}

fn new_handshake(
    Setup { config, uses_log, .. }: &Setup,
    membership: &Membership,
    journal: &Journal,
    recovered: &journal::Recovered,
    clock: Arc<dyn Clock>,
) -> Arc<NodeHandshake> {
    let local = LocalNode {
        versions: if *uses_log { LOG_VERSIONS } else { PROTOCOL_VERSIONS },
        cluster: config.cluster.id.clone(),
        node: config.node.name.clone(),
        membership: membership.clone(),
    };
    let process_id = rand::random();
    Arc::new(NodeHandshake::new(local, journal.header(), recovered.restored.ceiling, process_id, clock))
}

/// Opens the transport to the peers. A node that runs alone (`Config::is_alone`) has no peers, and opens no port.
fn connect(
    config: &Config,
    memory: &MemoryBounds,
    network: Network,
    handshake: &Arc<NodeHandshake>,
) -> Result<(Arc<dyn Transport>, Inbox), Error> {
    if let Network::Memory(in_process) = network {
        let (transport, inbox) = in_process.join(config.node.name.clone(), handshake.clone());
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
