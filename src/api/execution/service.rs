//! The `Service`, which executes the commands of both dialects (HTTP and RESP).
//!
//! This file has its state, which all connections share: memory pools, permits, and the progress of start-up and shutdown. Its commands
//! are in the other files of this folder, beginning with `reads.rs` and `writes.rs`.
//!
//! To *drain* is to refuse new writes at shutdown, and to wait for the requests that are in flight.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::chosen_writes::ChosenWrites;
use super::engine::Engine;
use super::key_locks::KeyLocks;
use super::peers::Peers;
use super::remote::state::RemoteState;
use super::uploads::RequestUploads;
use crate::api::admission::fair::FairSemaphore;
use crate::api::admission::load::Load;
use crate::api::admission::pools::Pools;
use crate::api::error::ApiError;
use crate::api::messages::Hub;
use crate::api::metrics::Metrics;
use crate::api::quota::state::ShardQuotas;
use crate::clock::Clock;
use crate::cluster::status::{ClusterAdmin, StatusSource};
use crate::memory::MemoryBounds;
use crate::replication::{LocalReplicator, Replicator};
use crate::store::Store;
use crate::store::feed::Feed;
use crate::traces::Tracer;

/// The most blocking jobs (a page of a list, a shard's statistics) of all connections at once. One org gets half of them.
const BLOCKING_JOBS_MAX: usize = 16;
/// The most scripts and other computations that run on other threads at once. One org gets half of them. The same limit applies,
/// separately, to computations with a long timeout, and to commands that change many rows.
const COMPUTATIONS_MAX: usize = 8;
/// How many temporary copies of shards, made for backups, are on this node's disk at once; further ones wait.
pub(super) const COPIES_MAX: usize = 2;
/// How many lists are read from replicas at once: half of the calls that may be open to one peer. One org gets half of them.
const REMOTE_LISTS_MAX: usize = 16;
/// How many requests with reads are at replicas at once: half of the calls that may be open to one peer, so that writes and waiting pops
/// find room. One org gets half of them.
const REMOTE_READS_MAX: usize = 16;
/// How many watches ask the leader at once for the changes that they have missed. One org gets half of them.
const HISTORY_QUERIES_MAX: usize = 8;
/// For how many of them a leader reads its log at once. One org gets half of them.
const HISTORY_READS_MAX: usize = 2;
/// How many large bodies are parsed at once. One org gets half of them.
const PARSERS_MAX: usize = 4;

/// How many full lists of orgs may be in memory at once. Further ones wait, and are refused as busy if that takes too long.
const ORG_LISTS_MAX: usize = 4;

/// The bounds that requests are held to.
#[derive(Debug, Clone)]
pub struct ServiceConfig {
    /// `key_size_max`, in bytes.
    pub key_bytes_max: usize,
    /// `value_size_max`, in bytes.
    pub value_bytes_max: usize,
    /// How many bytes of input all connections may buffer together, beyond a small allowance for each.
    pub input_bytes_max: usize,
    /// How long a request without a timeout of its own waits.
    pub timeout_default: Duration,
    /// The longest timeout a request may name.
    pub timeout_max: Duration,
    /// How far apart the nodes' clocks may be. A lock's holder gives it up this much earlier.
    pub max_skew: Duration,
}

/// Carries out commands. One per node, shared by every connection.
pub struct Service {
    /// For work that outlives a borrow of the service.
    pub(in crate::api) this: Weak<Self>,
    config: ServiceConfig,
    pub(in crate::api) pools: Pools,
    /// Admission by size: limits the bytes that are being replicated.
    pub(in crate::api) load: Load,
    pub(in crate::api) permits: ServicePermits,
    pub(in crate::api) replicator: Arc<dyn Replicator>,
    store: Arc<Store>,
    /// Reports the cluster's status.
    status_source: Arc<dyn StatusSource>,
    /// Changes the cluster's configuration. `None` without a cluster.
    administrator: Option<Arc<dyn ClusterAdmin>>,
    pub(in crate::api) clock: Arc<dyn Clock>,
    /// For each distributed lock, the queue of this node's clients that wait for it.
    pub(in crate::api) lock_queues: KeyLocks,
    /// The requests that delete all keys of a shard. They run one after the other.
    pub(super) clear_queues: KeyLocks,
    /// Pub/sub.
    pub(crate) messages: Arc<Hub>,
    pub(crate) quotas: ShardQuotas,
    /// For asking other nodes about their clients. Unset without a cluster.
    pub(in crate::api) nodes: OnceLock<Arc<Peers>>,
    /// For forwarding commands to other nodes. Unset without a cluster.
    pub(in crate::api) peers: OnceLock<Arc<Peers>>,
    /// Set if the shards are on the Raft log. There are no `peers` then.
    pub(crate) engine: OnceLock<Arc<Engine>>,
    pub(super) remote: RemoteState,
    pub(super) uploads: RequestUploads,
    pub(super) chosen_writes: Arc<ChosenWrites>,
    port_http: OnceLock<PortHttp>,
    /// False with `durability = "os"`.
    pub(crate) syncs_writes: AtomicBool,
    pub(in crate::api) tracer: OnceLock<Arc<Tracer>>,
    lifecycle: ServiceLifecycle,
    pub(in crate::api) metrics: Metrics,
}

/// What the TCP port serves over HTTP, besides the requests that have a known token.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PortHttp {
    /// `socket.browser`.
    pub(crate) has_key_browser: bool,
    /// `socket.http_without_token`.
    pub(crate) needs_no_token: bool,
    /// `socket.open`. Clients then reach the port by the name of a container too. That has no dot, unlike a name in public DNS.
    pub(crate) takes_bare_host_names: bool,
}

/// Limits on how many jobs of each kind run at once. Orgs share a `FairSemaphore` fairly.
pub(in crate::api) struct ServicePermits {
    /// To parse a large request body.
    pub(in crate::api) parsers: FairSemaphore,
    /// To hold a snapshot of a shard open, for a full list or a watch.
    pub(super) snapshots: FairSemaphore,
    /// To read the store on a blocking thread.
    pub(in crate::api) store_jobs: FairSemaphore,
    /// To compute on another thread for no longer than the default timeout.
    pub(in crate::api) computations: FairSemaphore,
    /// To compute with a longer timeout. These permits are separate, so that such jobs delay no short ones.
    pub(in crate::api) long_computations: FairSemaphore,
    /// Held by a command from when it turns out to change many rows until it ends.
    pub(super) wide_commands: FairSemaphore,
    /// To read a list from a replica.
    pub(super) remote_lists: FairSemaphore,
    /// To have a replica run reads.
    pub(super) remote_reads: FairSemaphore,
    /// To ask the leader for a watch's missed changes.
    pub(super) history_queries: FairSemaphore,
    /// To read those from the log.
    pub(super) history_reads: FairSemaphore,
    /// To hold the full list of an org in memory.
    pub(super) org_lists: Arc<Semaphore>,
    /// To keep a temporary copy of a shard on disk, for a backup.
    pub(super) backup_copies: Arc<Semaphore>,
}

impl ServicePermits {
    fn new(pools: &Pools, store: &Store) -> Self {
        Self {
            parsers: pools.permits("parsers", PARSERS_MAX),
            snapshots: pools.permits("snapshots", store.open_shards_max()),
            store_jobs: pools.permits("store_jobs", BLOCKING_JOBS_MAX),
            computations: pools.permits("computations", COMPUTATIONS_MAX),
            long_computations: pools.permits("long_computations", COMPUTATIONS_MAX),
            wide_commands: pools.permits("wide_commands", COMPUTATIONS_MAX),
            remote_lists: pools.permits("remote_lists", REMOTE_LISTS_MAX),
            remote_reads: pools.permits("remote_reads", REMOTE_READS_MAX),
            history_queries: pools.permits("history_queries", HISTORY_QUERIES_MAX),
            history_reads: pools.permits("history_reads", HISTORY_READS_MAX),
            org_lists: Arc::new(Semaphore::new(ORG_LISTS_MAX)),
            backup_copies: Arc::new(Semaphore::new(COPIES_MAX)),
        }
    }
}

/// The progress of start-up and shutdown.
#[derive(Default)]
struct ServiceLifecycle {
    /// A new cluster is still restoring itself from its backups.
    is_restoring: AtomicBool,
    /// Cancelled once Redis clients may be served. If it is unset, they are served from the start.
    warm_up: OnceLock<CancellationToken>,
    is_draining: AtomicBool,
    /// Cancelled when that is set.
    drain_begun: CancellationToken,
    /// The requests that a drain waits for.
    in_flight: TaskTracker,
}

impl Service {
    /// A service over `store`, which has its replicator already. Without `govern` the cluster can't be changed through it.
    #[must_use]
    pub fn new(
        config: ServiceConfig,
        store: Arc<Store>,
        observe: Arc<dyn StatusSource>,
        govern: Option<Arc<dyn ClusterAdmin>>,
    ) -> Arc<Self> {
        let pools = Pools::new(&MemoryBounds { input: config.input_bytes_max, ..*store.memory() });
        let messages = Hub::new(&pools, store.memory(), store.clock());
        let clock = store.clock();
        let replicator = store.replicator().unwrap_or_else(|| LocalReplicator::new(&store, Arc::clone(&clock)));
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            load: Load::new(
                &pools,
                Arc::clone(&store),
                Arc::clone(&replicator),
                Arc::clone(&clock),
                config.timeout_default,
                config.timeout_max,
            ),
            config,
            permits: ServicePermits::new(&pools, &store),
            replicator,
            store,
            status_source: observe,
            administrator: govern,
            clock,
            lock_queues: KeyLocks::default(),
            clear_queues: KeyLocks::default(),
            messages,
            quotas: ShardQuotas::default(),
            nodes: OnceLock::new(),
            peers: OnceLock::new(),
            engine: OnceLock::new(),
            remote: RemoteState::default(),
            uploads: RequestUploads::default(),
            chosen_writes: Arc::default(),
            port_http: OnceLock::new(),
            syncs_writes: AtomicBool::new(true),
            tracer: OnceLock::new(),
            lifecycle: ServiceLifecycle::default(),
            metrics: Metrics::new(),
            pools,
        })
    }

    /// Only the first call has an effect.
    pub(crate) fn set_port_http(&self, port_http: PortHttp) {
        let _ = self.port_http.set(port_http);
    }

    pub(in crate::api) fn port_http(&self) -> PortHttp {
        self.port_http.get().copied().unwrap_or_default()
    }

    /// Enables calls to and from other nodes. Call it before clients are served, and after the `engine` is set, if there is one.
    pub(crate) fn set_peers(&self, peers: Arc<Peers>) {
        let _ = self.nodes.set(Arc::clone(&peers));
        self.serve_access_times(&peers);
        if self.engine.get().is_some() {
            return;
        }
        self.serve_remote_shards(&peers);
        self.serve_long_requests(&peers);
        self.follow_own_remote_writes();
        let _ = self.peers.set(peers);
    }

    /// Enables tracing of requests. Only the first call has an effect.
    pub(crate) fn set_tracer(&self, tracer: Arc<Tracer>) {
        let _ = self.tracer.set(tracer);
    }

    /// From now on writes and backups are refused as busy, and watches end; reads go on. Cannot be taken back.
    pub fn drain(&self) {
        self.lifecycle.is_draining.store(true, Ordering::SeqCst);
        self.feed().close();
        self.lifecycle.drain_begun.cancel();
        self.lifecycle.in_flight.close();
        self.remote.subscription_tasks.close();
    }

    /// While a new cluster restores itself from its backups, callers cannot access any shard.
    pub(crate) fn set_restoring(&self, is_restoring: bool) {
        self.lifecycle.is_restoring.store(is_restoring, Ordering::Relaxed);
    }

    /// Why callers cannot access any shard yet, if that is so.
    pub(in crate::api) fn loading(&self) -> Option<&'static str> {
        if self.engine.get().is_some_and(|engine| engine.is_converting()) {
            return Some(
                "this node serves once the data of the earlier release is converted; `outrigger status` says more",
            );
        }
        let why =
            "this cluster is new, and serves once it has filled itself from its backups; `outrigger status` says more";
        self.lifecycle.is_restoring.load(Ordering::Relaxed).then_some(why)
    }

    /// Makes Redis clients wait until the guard is dropped. They check no readiness probe, and do not retry after an error.
    pub(crate) fn begin_warm_up(&self) -> DropGuard {
        self.lifecycle.warm_up.get_or_init(CancellationToken::new).clone().drop_guard()
    }

    /// Waits until Redis clients may be served.
    pub(in crate::api) async fn warmed_up(&self) {
        if let Some(warm_up) = self.lifecycle.warm_up.get() {
            warm_up.cancelled().await;
        }
    }

    /// The number of requests under way that a drain waits for, such as writes, pages of lists and backups.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.lifecycle.in_flight.len()
    }

    /// After [`Service::drain`]: waits until no request is under way, and nodes without a copy get their changes from another replica.
    pub async fn drained(&self) {
        self.remote.subscription_tasks.wait().await;
        self.lifecycle.in_flight.wait().await;
    }

    pub(super) async fn drain_begun(&self) {
        self.lifecycle.drain_begun.cancelled().await;
    }

    /// The bounds that requests are held to.
    #[must_use]
    pub fn config(&self) -> &ServiceConfig {
        &self.config
    }

    /// The memory limit from which this node's memory budgets are derived, in bytes. `None` if there is no limit.
    #[must_use]
    pub fn memory_max(&self) -> Option<u64> {
        self.memory_bounds().limit
    }

    /// Updates the gauges that show how much of each pool is in use.
    pub(crate) fn update_pool_gauges(&self) {
        self.pools.update_gauges();
    }

    pub(in crate::api) fn memory_bounds(&self) -> &MemoryBounds {
        self.store.memory()
    }

    pub(in crate::api) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The way to change the cluster.
    pub(in crate::api) fn cluster_admin(&self) -> Result<&dyn ClusterAdmin, ApiError> {
        if self.is_draining() {
            return Err(ApiError::Busy("this node is shutting down; ask another".to_owned()));
        }
        self.administrator
            .as_deref()
            .ok_or_else(|| ApiError::NotSupported("there is no cluster behind this socket".to_owned()))
    }

    pub(in crate::api) fn is_draining(&self) -> bool {
        self.lifecycle.is_draining.load(Ordering::SeqCst)
    }

    pub(in crate::api) fn feed(&self) -> &Arc<Feed> {
        self.engine.get().map_or(self.store.feed(), |engine| &engine.feed)
    }

    pub(in crate::api) fn cluster_status(&self) -> &dyn StatusSource {
        &*self.status_source
    }

    /// Time since some fixed moment, to take differences of.
    pub(in crate::api) fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Counts a request as under way for as long as the token lives.
    pub(in crate::api) fn track_request(&self) -> TaskTrackerToken {
        self.lifecycle.in_flight.token()
    }

    /// Counts a request as under way, unless the node drains.
    pub(in crate::api) fn track_request_unless_draining(&self) -> Result<TaskTrackerToken, ApiError> {
        // Counted before the flag is checked, so that a drain either sees this request or refuses it.
        let token = self.track_request();
        self.check_not_draining()?;
        Ok(token)
    }

    /// Fails if the node is about to stop, as new work would only be cut off.
    pub(in crate::api) fn check_not_draining(&self) -> Result<(), ApiError> {
        if self.is_draining() {
            return Err(ApiError::Busy("this node is shutting down; its peers serve on".to_owned()));
        }
        Ok(())
    }

    /// The timeout to use if the client asked for `requested`.
    pub(in crate::api) fn timeout(&self, requested: Option<Duration>) -> Duration {
        requested.unwrap_or(self.config.timeout_default).min(self.config.timeout_max)
    }
}

/// The error for a local write that has a condition or depends on the current value.
pub(in crate::api) fn local_write_needs_quorum_error() -> ApiError {
    let why = "a condition, and a change of the value that is there, need a quorum: leave consistency=local out, or write \
               a whole value without a condition";
    ApiError::Invalid(why.to_owned())
}
