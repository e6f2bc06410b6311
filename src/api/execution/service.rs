//! Executes the commands of both dialects (HTTP and RESP): writes go to the replicator, local reads to the store.
//!
//! The `Service` also holds what all connections share: memory pools, permits, and the state of start-up and shutdown (the *drain*).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::command::{Address, Consistency, Get, Scope, Write};
use super::key_locks::KeyLocks;
use super::peers::Peers;
use crate::api::admission::fair::FairSemaphore;
use crate::api::admission::load::{Demand, Load, LoadPermit};
use crate::api::admission::pools::Pools;
use crate::api::error::{ApiError, Written};
use crate::api::messages::Hub;
use crate::api::metrics::Metrics;
use crate::api::quota::state::ShardQuotas;
use crate::clock::Clock;
use crate::cluster::protocol::ProtocolLevel;
use crate::cluster::status::{Govern, Observe};
use crate::memory::MemoryBounds;
use crate::replication::register::OnLoss;
use crate::replication::writes::{self, AckBy};
use crate::replication::{LocalReplicator, Proposal, Replicator};
use crate::store::error::Error as StoreError;
use crate::store::feed::Feed;
use crate::store::update::{Change, Outcome, Row, Update};
use crate::store::{Rejection, Shard, Store};
use crate::traces::Tracer;
use crate::types::{Key, ShardId, Value, ValueType};

/// The most blocking jobs (a page of a list, a shard's statistics) of all connections at once. One org gets half of them.
const BLOCKING_JOBS_MAX: usize = 16;
/// The most scripts and other long computations at once. One org gets half of them.
const COMPUTATIONS_MAX: usize = 8;
/// How many temporary copies of shards, made for backups, are on this node's disk at once; further ones wait.
pub(super) const COPIES_MAX: usize = 2;
/// How many large bodies are parsed at once. One org gets half of them.
const PARSERS_MAX: usize = 4;

/// How many full lists of orgs may be in memory at once. Further ones wait, and are refused as busy if that takes too long.
const ORG_LISTS_MAX: usize = 4;
/// How much longer than the client's timeout to wait for a proposal. The replicator's own timer should fire first, because the replicator
/// knows whether anything was written.
pub(in crate::api) const REPLICATOR_SLACK: Duration = Duration::from_millis(500);

/// After the cluster has refused paged collections, it is not asked again for this long.
const PAGES_REFUSED_FOR: Duration = Duration::from_secs(2);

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
    /// Permits to parse a large request body.
    pub(in crate::api) parsers: FairSemaphore,
    /// Permits to hold a snapshot of a shard open, for a full list or a watch.
    pub(super) snapshots: FairSemaphore,
    pub(in crate::api) replicator: Arc<dyn Replicator>,
    store: Arc<Store>,
    /// Reports the cluster's status.
    observe: Arc<dyn Observe>,
    /// Changes the cluster's configuration. `None` without a cluster.
    govern: Option<Arc<dyn Govern>>,
    pub(in crate::api) clock: Arc<dyn Clock>,
    pub(in crate::api) store_jobs: FairSemaphore,
    pub(in crate::api) computations: FairSemaphore,
    /// Permits for computations that may take longer than a script could wait.
    pub(in crate::api) long_computations: FairSemaphore,
    /// Permits that commands hold from when they turn out to change many rows until they end. Acquired before admission by size.
    pub(super) wide_commands: FairSemaphore,
    org_lists: Arc<Semaphore>,
    pub(super) copies: Arc<Semaphore>,
    pub(in crate::api) lock_queues: KeyLocks,
    pub(crate) messages: Arc<Hub>,
    pub(crate) quotas: ShardQuotas,
    /// None without a cluster.
    pub(in crate::api) peers: OnceLock<Arc<Peers>>,
    /// Why collections may not be paged, and when the cluster said so.
    pages_refused: parking_lot::Mutex<Option<(ApiError, Duration)>>,
    /// Whether the key browser's web page is served. Unrelated to the pages of collections.
    has_page: AtomicBool,
    pub(in crate::api) tracer: OnceLock<Arc<Tracer>>,
    draining: AtomicBool,
    /// Whether a new cluster is still restoring itself from its backups.
    is_filling: AtomicBool,
    /// Cancelled once Redis clients may be served. If it is unset, they are served from the start.
    warm_up: OnceLock<CancellationToken>,
    in_flight: TaskTracker,
    pub(in crate::api) metrics: Metrics,
}

impl Service {
    /// A service over `store`, which has its replicator already. Without `govern` the cluster can't be changed through it.
    #[must_use]
    pub fn new(
        config: ServiceConfig,
        store: Arc<Store>,
        observe: Arc<dyn Observe>,
        govern: Option<Arc<dyn Govern>>,
    ) -> Arc<Self> {
        let pools = Pools::new(&MemoryBounds { input: config.input_bytes_max, ..*store.memory() });
        let messages = Hub::new(&pools, store.memory());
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
            parsers: pools.permits("parsers", PARSERS_MAX),
            snapshots: pools.permits("snapshots", store.open_shards_max()),
            replicator,
            store,
            observe,
            govern,
            clock,
            store_jobs: pools.permits("store_jobs", BLOCKING_JOBS_MAX),
            computations: pools.permits("computations", COMPUTATIONS_MAX),
            long_computations: pools.permits("long_computations", COMPUTATIONS_MAX),
            wide_commands: pools.permits("wide_commands", COMPUTATIONS_MAX),
            org_lists: Arc::new(Semaphore::new(ORG_LISTS_MAX)),
            copies: Arc::new(Semaphore::new(COPIES_MAX)),
            lock_queues: KeyLocks::default(),
            messages,
            quotas: ShardQuotas::default(),
            peers: OnceLock::new(),
            pages_refused: parking_lot::Mutex::default(),
            has_page: AtomicBool::new(false),
            tracer: OnceLock::new(),
            draining: AtomicBool::new(false),
            is_filling: AtomicBool::new(false),
            warm_up: OnceLock::new(),
            in_flight: TaskTracker::new(),
            metrics: Metrics::new(),
            pools,
        })
    }

    /// Sets whether the TCP port serves the key browser, and accepts that page's requests.
    pub(crate) fn set_page(&self, has_page: bool) {
        self.has_page.store(has_page, Ordering::Relaxed);
    }

    pub(in crate::api) fn has_page(&self) -> bool {
        self.has_page.load(Ordering::Relaxed)
    }

    /// Enables forwarding commands to and from other nodes. Call it before clients are served.
    pub(crate) fn set_peers(&self, peers: Arc<Peers>) {
        let _ = self.peers.set(peers);
    }

    /// Enables tracing of requests. Only the first call has an effect.
    pub(crate) fn set_tracer(&self, tracer: Arc<Tracer>) {
        let _ = self.tracer.set(tracer);
    }

    /// From now on writes and backups are refused as busy, and watches end; reads go on. Cannot be taken back.
    pub fn drain(&self) {
        self.draining.store(true, Ordering::SeqCst);
        self.feed().close();
        self.in_flight.close();
    }

    /// While a new cluster restores itself from its backups, callers cannot access any shard.
    pub(crate) fn set_filling(&self, is_filling: bool) {
        self.is_filling.store(is_filling, Ordering::Relaxed);
    }

    pub(in crate::api) fn is_filling(&self) -> bool {
        self.is_filling.load(Ordering::Relaxed)
    }

    /// Makes Redis clients wait until the guard is dropped. They check no readiness probe, and do not retry after an error.
    pub(crate) fn begin_warm_up(&self) -> DropGuard {
        self.warm_up.get_or_init(CancellationToken::new).clone().drop_guard()
    }

    /// Waits until Redis clients may be served.
    pub(in crate::api) async fn warmed_up(&self) {
        if let Some(warm_up) = self.warm_up.get() {
            warm_up.cancelled().await;
        }
    }

    /// The number of requests under way that a drain waits for, such as writes, pages of lists and backups.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// After [`Service::drain`]: waits until no request is under way.
    pub async fn drained(&self) {
        self.in_flight.wait().await;
    }

    /// The bounds that requests are held to.
    #[must_use]
    pub fn config(&self) -> &ServiceConfig {
        &self.config
    }

    /// The memory limit from which this node's memory budgets are derived, in bytes. `None` if there is no limit.
    #[must_use]
    pub fn memory_max(&self) -> Option<u64> {
        self.memory().limit
    }

    /// Updates the gauges that show how much of each pool is in use.
    pub(crate) fn show_pools(&self) {
        self.pools.show();
    }

    pub(in crate::api) fn memory(&self) -> &MemoryBounds {
        self.store.memory()
    }

    pub(in crate::api) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The way to change the cluster.
    pub(in crate::api) fn govern(&self) -> Result<&dyn Govern, ApiError> {
        if self.is_draining() {
            return Err(ApiError::Busy("this node is shutting down; ask another".to_owned()));
        }
        self.govern
            .as_deref()
            .ok_or_else(|| ApiError::NotSupported("there is no cluster behind this socket".to_owned()))
    }

    pub(in crate::api) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::SeqCst)
    }

    pub(in crate::api) fn feed(&self) -> &Arc<Feed> {
        self.store.feed()
    }

    pub(in crate::api) fn observe(&self) -> &dyn Observe {
        &*self.observe
    }

    /// Time since some fixed moment, to take differences of.
    pub(in crate::api) fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Counts a request as under way for as long as the token lives.
    pub(in crate::api) fn begin(&self) -> TaskTrackerToken {
        self.in_flight.token()
    }

    /// Counts a request as under way, unless the node drains.
    pub(in crate::api) fn begin_unless_draining(&self) -> Result<TaskTrackerToken, ApiError> {
        // Counted before the flag is checked, so that a drain either sees this request or refuses it.
        let token = self.begin();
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

    /// The timeout to use if the client asked for `wanted`.
    pub(in crate::api) fn timeout(&self, wanted: Option<Duration>) -> Duration {
        wanted.unwrap_or(self.config.timeout_default).min(self.config.timeout_max)
    }

    /// Ensures that the cluster is at protocol `level` before `what` is proposed. The first request that needs a level raises it.
    pub async fn require_protocol(&self, level: ProtocolLevel, what: &str) -> Result<(), ApiError> {
        if self.replicator.protocol_level() >= level {
            return Ok(());
        }
        let raising = Box::pin(tokio::time::timeout(self.timeout(None), self.replicator.raise_protocol(level)));
        let needs = |why: &str| format!("{what} needs protocol level {level}: {why}");
        match raising.await {
            Ok(Err(Rejection::Refused(why))) => Err(ApiError::Rejected(needs(&why))),
            Ok(raised) => Ok(raised?),
            Err(_) => Err(ApiError::NoQuorum(needs("no majority has agreed to it in time; try again"))),
        }
    }

    /// Refuses to write a collection if some member could not read it, or by a local write, which is proposed later without this check.
    pub(super) async fn allow_type(&self, change: &Change, consistency: Consistency) -> Result<(), ApiError> {
        let (level, what) = match change.value().map(Value::value_type) {
            None | Some(ValueType::String) => return Ok(()),
            Some(ValueType::Stream) => (ProtocolLevel::STREAMS, "a stream"),
            Some(_) => (ProtocolLevel::TYPED_VALUES, "a hash, list, set or sorted set"),
        };
        if consistency == Consistency::Local {
            return Err(ApiError::Invalid(format!("{what} needs a quorum: local writes take strings alone")));
        }
        self.require_protocol(level, what).await
    }

    /// Asks the cluster whether collections may be paged. If not, a collection stays a single value for as long as it fits in one.
    pub(in crate::api) async fn ask_for_pages(&self) -> Result<(), ApiError> {
        match self.require_protocol(ProtocolLevel::PAGED_VALUES, "a collection in pages, or a contended key,").await {
            Err(why @ ApiError::Rejected(_)) => *self.pages_refused.lock() = Some((why, self.monotonic())),
            ended => ended?,
        }
        Ok(())
    }

    /// The error with which the cluster refused paged collections, if it did so a moment ago.
    pub(in crate::api) fn recent_refusal_of_pages(&self) -> Option<ApiError> {
        let (why, at) = self.pages_refused.lock().clone()?;
        (self.monotonic() < at + PAGES_REFUSED_FOR).then_some(why)
    }

    /// The shard, if it can be read without waiting for it to be opened.
    pub(in crate::api) fn open_shard(&self, shard: &ShardId) -> Option<Arc<Shard>> {
        if self.replicator.has_copy(shard) { self.store.cached(shard) } else { None }
    }

    /// The row of a key in a shard that is not [open](Self::open_shard), if it is in memory. That happens with new shards, and when more
    /// shards are in use than may be open at once.
    pub(super) fn row_in_memory(&self, shard: &ShardId, key: &Key) -> Option<Row> {
        self.store.resident(shard).filter(|_| self.replicator.has_copy(shard))?.read_from_memory(key)
    }

    /// A guess at the key's row, from the open file or from memory. May block if files are slow, unless the key's size was just looked up.
    pub(super) fn row_at_hand(&self, shard: &ShardId, key: &Key) -> Option<Row> {
        match self.open_shard(shard) {
            Some(open) => open.read(key).ok().flatten(),
            None => self.row_in_memory(shard, key),
        }
    }

    /// [`Service::row_at_hand`] for an async task, which must not block.
    pub(in crate::api) async fn row_at_hand_elsewhere(&self, shard: &ShardId, key: &Key) -> Option<Row> {
        match self.open_shard(shard) {
            Some(open) => open.read_elsewhere(key).await.ok().flatten(),
            None => self.row_in_memory(shard, key),
        }
    }

    /// Reads one key. A local read of a shard that is not stored here finds nothing and creates nothing.
    pub async fn get(&self, get: Get) -> Result<Option<Row>, ApiError> {
        if get.consistency == Consistency::Quorum {
            // Not counted as in flight: quorum reads continue until the replicator stops, and would keep a drain from ever ending.
            return self.read_quorum(get.at, get.timeout).await;
        }
        // A node that is behind asks a majority first. `None` means that its own copy should answer after all.
        if self.replicator.is_behind()
            && let Some(row) = Box::pin(self.read_while_behind(&get)).await?
        {
            return Ok(row);
        }
        let _token = self.begin();
        let read = self.read_local(&get.at, self.timeout(get.timeout));
        // Without a copy, the local read has to wait for the shard to be fetched, so it is raced against a quorum read.
        let has_copy = self.replicator.has_copy(&get.at.shard);
        match if has_copy { read.await } else { Box::pin(self.read_beside_first_copy(&get, read)).await } {
            Ok(row) => Ok(row),
            // A restart left the key's last write undecided; a quorum read settles it.
            Err(StoreError::Unsettled) => {
                Box::pin(self.read_row(&get.at, get.timeout)).await.map_err(ApiError::timeout_as_no_quorum)
            }
            Err(error) => Err(ApiError::from_store(error, Written::No)),
        }
    }

    async fn read_local(&self, at: &Address, within: Duration) -> Result<Option<Row>, StoreError> {
        // If this node has a local write of the key, it returns that, even without a copy of the rest of the shard.
        let has_own = || self.store.resident(&at.shard).is_some_and(|shard| shard.has_own(&at.key));
        if !self.replicator.has_copy(&at.shard) && !has_own() {
            let fetched = tokio::time::timeout(within, self.fetch_copy(&at.shard)).await;
            fetched.map_err(|_| Rejection::no_copy_within(&at.shard, within))??;
        }
        let Some(shard) = self.store.find(&at.shard).await? else { return Ok(None) };
        shard.read_elsewhere(&at.key).await
    }

    /// A quorum read that first waits for admission. Unlike `read_or_return`, it retries lost rounds until the timeout.
    pub(super) async fn read_quorum(&self, at: Address, timeout: Option<Duration>) -> Result<Option<Row>, ApiError> {
        let load_permit = self.load.enter(demand(&at, &Update::read(), Consistency::Quorum, timeout)).await?;
        self.read_with(&load_permit, at, load_permit.timeout).await
    }

    /// A quorum read that fails with a contention error if it keeps losing rounds to other nodes.
    pub(in crate::api) async fn read_or_return(
        &self,
        at: Address,
        timeout: Option<Duration>,
    ) -> Result<Option<Row>, ApiError> {
        let load_permit = self.load.enter(demand(&at, &Update::read(), Consistency::Quorum, timeout)).await?;
        Ok(self.update(at, Update::read(), AckBy::QuorumOrReturn, load_permit.timeout, Written::No).await?.after)
    }

    /// A quorum read on behalf of a command that is already admitted.
    pub(super) async fn read_with(
        &self,
        _: &LoadPermit,
        at: Address,
        timeout: Duration,
    ) -> Result<Option<Row>, ApiError> {
        Ok(self.update(at, Update::read(), AckBy::Quorum, timeout, Written::No).await?.after)
    }

    /// Executes one update. A failed condition is an outcome, not an error.
    pub async fn write(&self, write: Write) -> Result<Outcome, ApiError> {
        self.write_weighed(write, None).await
    }

    /// [`Service::write`] for a caller that may already know how many bytes the key holds (`found`).
    pub(in crate::api) async fn write_weighed(&self, write: Write, found: Option<usize>) -> Result<Outcome, ApiError> {
        let Write { at, update, consistency, timeout } = write;
        if consistency == Consistency::Local && update.blind().is_none() {
            return Err(not_blind());
        }
        self.check_not_draining()?;
        if update.change.brings_collection() {
            self.allow_type(&update.change, consistency).await?;
        }
        let load_permit = self.load.enter_weighed(demand(&at, &update, consistency, timeout), found).await?;
        // After the wait, so that a drain refuses what has not begun.
        let _token = self.begin_unless_draining()?;
        let by = if consistency == Consistency::Local { AckBy::ThisNode } else { AckBy::Quorum };
        self.update(at, update, by, load_permit.timeout, Written::Unknown).await
    }

    /// A quorum write on behalf of a command that is already admitted.
    pub(super) async fn write_with(
        &self,
        load_permit: &mut LoadPermit,
        at: Address,
        update: Update,
        timeout: Duration,
        on_loss: OnLoss,
    ) -> Result<Outcome, ApiError> {
        if update.change.brings_collection() {
            self.allow_type(&update.change, Consistency::Quorum).await?;
        }
        self.load.grow(load_permit, demand(&at, &update, Consistency::Quorum, None)).await?;
        let _token = self.begin_unless_draining()?;
        let by = if on_loss == OnLoss::Return { AckBy::QuorumOrReturn } else { AckBy::Quorum };
        self.update(at, update, by, timeout, Written::Unknown).await
    }

    /// A quorum write of one of the node's internal rows, for a request in flight. It is allowed while the node drains.
    pub(in crate::api) async fn write_own(&self, at: Address, update: Update) -> Result<Outcome, ApiError> {
        self.update(at, update, AckBy::Quorum, self.timeout(None), Written::Unknown).await
    }

    /// Proposes an update that is already admitted. `by` says who must have it before the answer. `on_failure` is what an error reports
    /// about whether it was written.
    async fn update(
        &self,
        at: Address,
        update: Update,
        by: AckBy,
        timeout: Duration,
        on_failure: Written,
    ) -> Result<Outcome, ApiError> {
        let shard = self.store.shard(&at.shard);
        let proposal = Proposal { shard: at.shard, key: at.key, update, timeout: Some(timeout) };
        let run = writes::update(&*self.replicator, &shard, proposal, by);
        match tokio::time::timeout(timeout + REPLICATOR_SLACK, run).await {
            Ok(ended) => {
                ended.map_err(|error| ApiError::from_proposal(error, on_failure, self.replicator.is_durable()))
            }
            Err(_) => Err(ApiError::Timeout(on_failure)),
        }
    }

    /// The shard, if anything is stored in it. Never creates it. If this node has no copy of it yet, waits for one.
    pub(in crate::api) async fn find(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        self.fetch_copy(shard).await.map_err(|error| ApiError::from_store(error, Written::No))?;
        self.find_here(shard).await
    }

    /// [`Service::find`] for reading many keys: waits, up to a request's timeout, while the copy holds only part of a transaction.
    pub(super) async fn find_consistent(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        let found = self.find_current(shard).await?;
        self.store.wait_for_repair(shard, self.timeout(None)).await?;
        Ok(found)
    }

    /// The shard if it is stored here.
    async fn find_here(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        self.store.find(shard).await.map_err(|error| ApiError::from_store(error, Written::No))
    }

    /// The error for a list that timed out.
    pub(in crate::api) fn late(&self, scope: &Scope, within: Duration) -> ApiError {
        match scope {
            Scope::Shard(shard) if !self.replicator.has_copy(shard) => Rejection::no_copy_within(shard, within).into(),
            Scope::Shard(shard) if self.store.is_inconsistent(shard) => Rejection::inconsistent(shard).into(),
            _ => ApiError::Timeout(Written::No),
        }
    }

    /// Waits until this node has a copy of the shard, fetching one if necessary.
    pub(super) async fn fetch_copy(&self, shard: &ShardId) -> Result<(), StoreError> {
        if self.replicator.has_copy(shard) { Ok(()) } else { Ok(self.replicator.fetch_copy(shard).await?) }
    }

    /// Delays a write while its shard's [throttle](crate::store::Throttle) has no credit. The wait is bounded, and the write is never
    /// refused.
    pub(in crate::api) async fn wait_for_credit(&self, shard: &ShardId) {
        let throttles = self.store.throttles();
        if throttles.is_exhausted(shard) {
            metrics::counter!(crate::telemetry::THROTTLED_WRITES).increment(1);
            let _ = Box::pin(tokio::time::timeout(2 * self.timeout(None), throttles.credit(shard))).await;
        }
    }

    /// Waits for a permit to hold an org's full list in memory.
    pub(super) async fn org_list_permit(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        match tokio::time::timeout(self.config.timeout_default, Arc::clone(&self.org_lists).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(ApiError::Busy("too many lists of orgs are under way; try again".to_owned())),
        }
    }

    /// The approximate bytes that the shards of `shard`'s org use on this node's disk. Opens `shard` if it exists, because space freed by
    /// deletions is left out only for open shards.
    pub(in crate::api) async fn stored_bytes(&self, shard: &ShardId) -> Result<u64, ApiError> {
        let (store, org) = (Arc::clone(&self.store), shard.org.clone());
        let _held_open = self.find_here(shard).await?;
        // Runs as the node's own work: writes wait for this, and should not queue behind their org's lists.
        self.blocking(None, move |_| store.stored_bytes(&org)).await
    }

    /// The number of live keys of a shard; 0 if it is not stored here.
    pub async fn count(&self, shard: &ShardId) -> Result<u64, ApiError> {
        let Some(found) = self.find_current(shard).await? else { return Ok(0) };
        Ok(self.blocking(Some(&shard.org), move |_| found.stats()).await?.keys)
    }

    /// Requests a scrub of one of this node's shards.
    pub async fn scrub(&self, shard: &ShardId) -> Result<(), ApiError> {
        if self.find_here(shard).await?.is_none() {
            return Err(ApiError::NotFound(format!("there is no shard {shard} on this node")));
        }
        Ok(self.govern()?.scrub(Some(shard.clone()))?)
    }

    /// Writes a shard's WAL back into its file and truncates it.
    pub async fn checkpoint(&self, shard: &ShardId) -> Result<(), ApiError> {
        let _token = self.begin();
        let Some(found) = self.find_here(shard).await? else {
            return Err(ApiError::NotFound(format!("there is no shard {shard} on this node")));
        };
        found.checkpoint().await.map_err(|error| ApiError::from_store(error, Written::No))
    }
}

/// Describes a single-key update to admission control.
fn demand<'a>(at: &'a Address, update: &Update, consistency: Consistency, timeout: Option<Duration>) -> Demand<'a> {
    let (bytes, writes) = (update.change.weight(), update.change.may_write());
    Demand { shard: &at.shard, keys: std::slice::from_ref(&at.key), bytes, writes, consistency, timeout }
}

/// The error for a local write that has a condition or depends on the current value.
pub(in crate::api) fn not_blind() -> ApiError {
    let why = "a condition, and a change of the value that is there, need a quorum: leave consistency=local out, or write \
               a whole value without a condition";
    ApiError::Invalid(why.to_owned())
}
