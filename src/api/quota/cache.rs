//! Keeps a cache shard within its size limit while it is being written.
//!
//! Each node that holds the shard counts its own copy, and grants its own writers credit in bytes. The shard's home node evicts keys by
//! ordinary deletions. Their tombstones are garbage-collected within seconds, or they would outgrow the live keys.
//!
//! A *cache* is a shard that evicts keys at its limit instead of refusing writes. Its *home* is the reachable replica that ranks first for
//! it. Writers spend the credit, and wait when none is left. `pressure.rs` decides on the amounts.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::pressure::{EvictionPlan, Footprint, Pressure};
use super::state::{Evictable, ShardBound};
use crate::api::access::limits::cache_full_bytes;
use crate::api::error::ApiError;
use crate::api::execution::service::Service;
use crate::store::{Throttle, VisibleCounts};
use crate::types::{Ballot, NodeId, ShardId};

/// The usual time between two measurements, and between two checks for caches that other nodes write.
const MEASURE_EVERY: Duration = Duration::from_millis(200);
/// While writers have credit, the pause after a measurement is at least this many times as long as it took, up to the maximum.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A cache that has not changed for this long is left alone, so that its file can be closed.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The pause after an eviction that has deleted nothing, or a measurement that has failed. Writers are not throttled meanwhile.
const BACK_OFF: Duration = Duration::from_secs(2);
/// A cache counts as exhausted once it has been over its limit for this long, and evictions free nothing. That outlasts a `BACK_OFF`, and
/// leaves a busy home time to show a node without a copy that it is evicting.
const EXHAUSTED_AFTER: Duration = Duration::from_secs(3);
/// While no shard has a limit, how often to check whether one has been configured.
const NO_LIMITS_POLL_EVERY: Duration = Duration::from_secs(2);
/// How long a cache's tombstones are kept. Collecting them raises the shard's GC floor. So a write whose Paxos round takes longer than this
/// may be refused, and then starts again.
pub(in crate::api) const TOMBSTONE_GRACE: Duration = Duration::from_secs(2);
/// Tombstones are collected early once they take the limit divided by this. Each garbage collection reads all rows.
const TOMBSTONE_LIMIT_DIVISOR: u64 = 16;
/// After a garbage collection, every copy that is no replica is compared again. So with observers, this many bytes of tombstones are
/// tolerated besides.
const OBSERVED_TOMBSTONE_BYTES: u64 = 4 * 1024 * 1024;
/// How long to wait for a garbage collection of tombstones before giving up on it.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs until dropped. Starts the maintenance task of each cache whose copy is being written, even if only by clients of other nodes.
pub(crate) async fn watch_caches(service: Arc<Service>) {
    loop {
        if !service.quotas.has_any() {
            tokio::time::sleep(NO_LIMITS_POLL_EVERY).await;
            continue;
        }
        tokio::time::sleep(MEASURE_EVERY).await;
        for shard in service.store().shards_being_written() {
            if matches!(service.quotas.bound_of(&shard), Some(ShardBound::Evicts(..))) {
                service.ensure_cache_task(&shard);
            }
        }
    }
}

impl Service {
    /// Starts a task that keeps the cache within its limit, unless one is running.
    pub(in crate::api) fn ensure_cache_task(self: &Arc<Self>, shard: &ShardId) {
        let mut caches = self.quotas.caches.lock();
        if !caches.contains(shard) {
            caches.insert(shard.clone());
            drop(caches);
            let throttle = self.store().throttles().begin(shard);
            tokio::spawn(CacheTask { service: Arc::clone(self), shard: shard.clone(), throttle }.run());
        }
    }
}

/// The task that maintains one cache on this node.
struct CacheTask {
    service: Arc<Service>,
    shard: ShardId,
    /// Holds the writers' credit.
    throttle: Throttle,
}

/// What a `CacheTask` remembers from one measurement to the next. Times are by the monotonic clock.
#[derive(Default)]
struct CacheState {
    pressure: Pressure,
    last_footprint: Footprint,
    gc_floor: Ballot,
    /// Since when the cache has had tombstones.
    has_tombstones_since: Option<Duration>,
    /// When the cache last changed its size, used up its credit, or was evicting with success.
    last_active: Duration,
    /// Since when a garbage collection of tombstones has been needed.
    gc_awaited_since: Option<Duration>,
    /// The running eviction, if any. Its result says whether it has freed anything.
    eviction: JoinSet<bool>,
    /// After an eviction that has freed nothing: the time of the next try.
    back_off_until: Option<Duration>,
    over_limit_since: Option<Duration>,
    is_exhausted: bool,
}

impl CacheTask {
    async fn run(self) {
        if let Err(error) = self.maintain().await {
            tracing::debug!(shard = %self.shard, %error, "a cache is measured again later");
            // Without a measurement, writers get unlimited credit. After the pause this task ends, so that a new one can start.
            self.throttle.set(u64::MAX);
            tokio::time::sleep(BACK_OFF).await;
        }
    }

    /// Measures the cache, grants credit and starts evictions, until the cache is idle, is a cache no longer, or the node stops.
    async fn maintain(&self) -> Result<(), ApiError> {
        let Self { service, shard, throttle } = self;
        let mut state = CacheState { last_active: service.monotonic(), ..CacheState::default() };
        while let Some(ShardBound::Evicts(limit, evictable)) = service.quotas.bound_of(shard)
            && !service.is_draining()
            && service.monotonic() < state.last_active + IDLE_AFTER
        {
            let began = service.monotonic();
            let (footprint, gc_floor) = self.measure().await?;
            let now = service.monotonic();
            let pause = (now.saturating_sub(began) * PAUSE_FACTOR).clamp(MEASURE_EVERY, PAUSE_MAX);
            if std::mem::replace(&mut state.gc_floor, gc_floor) != gc_floor {
                state.gc_awaited_since = None;
            }
            let is_gc_expected = self.update_gc(&mut state, footprint, limit, now);
            let plan = state.pressure.plan(limit, footprint, is_gc_expected, self.is_home(), now);
            self.apply_plan(&plan, &mut state, limit, evictable, now);
            self.update_exhaustion(&mut state, footprint.value_bytes, limit, now);
            let is_evicting_usefully = !state.eviction.is_empty() && state.back_off_until.is_none();
            // Without a copy, other nodes' writes are no reason to go on asking a replica.
            if (footprint != state.last_footprint && !service.is_counted_elsewhere(shard)) || is_evicting_usefully {
                state.last_active = now;
            }
            state.last_footprint = footprint;
            // Measure again when the eviction ends, when the credit is spent, or after the usual interval.
            tokio::select! {
                biased;
                Some(result) = state.eviction.join_next() => {
                    let has_freed = result.unwrap_or(false);
                    state.back_off_until = if has_freed { None } else { Some(service.monotonic() + BACK_OFF) };
                }
                () = throttle.wait_until_spent() => state.last_active = service.monotonic(),
                () = tokio::time::sleep(if plan.credit == 0 { MEASURE_EVERY } else { pause }) => {}
            }
        }
        Ok(())
    }

    /// Requests a garbage collection if tombstones take too much space. Returns whether they can be expected to go soon.
    fn update_gc(&self, state: &mut CacheState, footprint: Footprint, limit: u64, now: Duration) -> bool {
        state.has_tombstones_since = (footprint.tombstone_bytes > 0).then(|| state.has_tombstones_since.unwrap_or(now));
        if footprint.tombstone_bytes > limit / TOMBSTONE_LIMIT_DIVISOR {
            // Start the timeout even if the tombstones never become old enough, which happens if versions are ahead of the clock.
            state.gc_awaited_since.get_or_insert(now);
            if state.has_tombstones_since.is_some_and(|since| now >= since + TOMBSTONE_GRACE) {
                self.service.replicator.collect_early(&self.shard, TOMBSTONE_GRACE);
            }
        }
        self.reaches_replicas() && state.gc_awaited_since.is_none_or(|since| now < since + COLLECTION_TIMEOUT)
    }

    /// Sets the writers' credit, and starts an eviction if the plan has one, none is running, and any back-off is over.
    fn apply_plan(&self, plan: &EvictionPlan, state: &mut CacheState, limit: u64, evictable: Evictable, now: Duration) {
        if plan.evict_to.is_none() {
            state.back_off_until = None;
        }
        // While evictions free nothing, waiting would not help writers, so they get ample credit.
        self.throttle.set(if state.back_off_until.is_some() { limit } else { plan.credit });
        if let Some(target_bytes) = plan.evict_to
            && state.eviction.is_empty()
            && state.back_off_until.is_none_or(|until| now >= until)
        {
            state.eviction.spawn(Arc::clone(&self.service).evict(
                self.shard.clone(),
                evictable,
                cache_full_bytes(limit),
                target_bytes,
            ));
        }
    }

    /// Tells writers whether waiting for an eviction is of any use. Refused writes keep this task running, so that they do not wait again.
    fn update_exhaustion(&self, state: &mut CacheState, bytes: u64, limit: u64, now: Duration) {
        // A queue at the limit dips below it with each pop, which must not make its producers wait again.
        let is_over_limit = bytes > if state.is_exhausted { cache_full_bytes(limit) } else { limit };
        state.over_limit_since = is_over_limit.then(|| state.over_limit_since.unwrap_or(now));
        state.is_exhausted = state.back_off_until.is_some()
            && state.over_limit_since.is_some_and(|since| now >= since + EXHAUSTED_AFTER);
        if self.service.quotas.set_exhausted(&self.shard, state.is_exhausted) {
            state.last_active = now;
        }
    }

    /// Whether this node is the cache's home.
    fn is_home(&self) -> bool {
        // Without a cluster there are no peers, nor on the log, where the leader is the home.
        let Some(peers) = self.service.peers.get() else { return !self.service.is_counted_elsewhere(&self.shard) };
        let any_replica = |_: &NodeId| true;
        let home_on_other_node = peers.liveness().home(&self.shard, any_replica);
        home_on_other_node.is_none()
    }

    /// Whether this node is a replica and reaches all others. Only then can tombstones be garbage-collected promptly.
    fn reaches_replicas(&self) -> bool {
        // On the log they wait for a snapshot.
        let Some(peers) = self.service.peers.get() else { return self.service.engine.get().is_none() };
        let is_connected = |node: &NodeId| peers.liveness().round_trip(node).is_some();
        peers.is_replica(&self.shard) && peers.other_replicas(&self.shard).iter().all(is_connected)
    }

    /// Counts the cache's bytes, and returns them with its GC floor.
    async fn measure(&self) -> Result<(Footprint, Ballot), ApiError> {
        if self.service.is_counted_elsewhere(&self.shard) {
            let value_bytes = self.service.remote_usage(&self.shard, false).await?.value_bytes;
            return Ok((Footprint { value_bytes, tombstone_bytes: 0 }, Ballot::ZERO));
        }
        let Some(open) = self.service.find_here(&self.shard).await? else { return Ok(Default::default()) };
        let gc_floor = open.gc_floor();
        let VisibleCounts { current, expired, .. } = self.service.blocking(None, move |_| open.counts()).await?;
        let has_observers = self.service.cluster_status().membership().observer_count() > 0;
        let tombstone_bytes =
            current.tombstone_bytes().saturating_sub(if has_observers { OBSERVED_TOMBSTONE_BYTES } else { 0 });
        Ok((Footprint { value_bytes: current.bytes() + expired.bytes(), tombstone_bytes }, gc_floor))
    }
}

impl Drop for CacheTask {
    fn drop(&mut self) {
        // The writers that this wakes must find the task gone, and start another.
        let mut caches = self.service.quotas.caches.lock();
        self.service.quotas.set_exhausted(&self.shard, false);
        caches.remove(&self.shard);
    }
}
