//! Keeps a cache shard within its size limit while it is being written.
//!
//! Each node that holds the shard measures its own file, and grants its own writers credit in bytes. The shard's home node evicts keys by
//! ordinary deletions. Their tombstones are garbage-collected within seconds, or they would outgrow the live keys.
//!
//! A *cache* is a shard that evicts keys at its limit instead of refusing writes. Its *home* is the reachable replica that ranks first for
//! it. Writers spend the credit, and wait when none is left. `pressure.rs` decides on the amounts.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::pressure::{EvictionPlan, Pressure};
use super::state::ShardBound;
use crate::api::error::ApiError;
use crate::api::execution::service::Service;
use crate::clock::nanos;
use crate::store::{Footprint, Throttle};
use crate::types::{Ballot, ShardId};

/// The longest time between two measurements, and between two checks for caches that other nodes write.
const MEASURE_EVERY: Duration = Duration::from_millis(200);
/// A cache that has not changed for this long is left alone, so that its file can be closed.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The pause after an eviction that has deleted nothing. Writers are not throttled meanwhile.
const BACK_OFF: Duration = Duration::from_secs(2);
/// How long a cache's tombstones are kept. A round that takes longer may be refused, and starts again.
const TOMBSTONE_GRACE: Duration = Duration::from_secs(2);
/// How long to wait for a garbage collection of tombstones before giving up on it.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs until dropped. Starts the maintenance task of each cache whose copy is being written, even if only by clients of other nodes.
pub(crate) async fn watch_caches(service: Arc<Service>) {
    loop {
        let has_any = service.quotas.has_any();
        tokio::time::sleep(if has_any { MEASURE_EVERY } else { BACK_OFF }).await;
        for shard in if has_any { service.store().shards_being_written() } else { Vec::new() } {
            if matches!(service.quotas.bound_of(&shard), Some(ShardBound::Evicts(_))) {
                service.keep_cache(&shard);
            }
        }
    }
}

impl Service {
    /// Starts a task that keeps the cache within its limit, unless one is running.
    pub(in crate::api) fn keep_cache(self: &Arc<Self>, shard: &ShardId) {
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

impl CacheTask {
    async fn run(self) {
        if let Err(error) = self.keep().await {
            tracing::debug!(shard = %self.shard, %error, "a cache is measured again later");
            // Without a measurement, writers get unlimited credit. After the pause this task ends, so that a new one can start.
            self.throttle.set(u64::MAX);
            tokio::time::sleep(BACK_OFF).await;
        }
    }

    /// Measures the cache, grants credit and starts evictions, until the cache is idle, is a cache no longer, or the node stops.
    async fn keep(&self) -> Result<(), ApiError> {
        let Self { service, shard, throttle } = self;
        // `collection_due`: since when a garbage collection of tombstones has been awaited.
        let (mut pressure, mut eviction, mut collection_due) = (Pressure::default(), JoinSet::new(), None);
        // `last`: the previous measurement. `changed`: when the cache was last active. `stuck_until`: set after an eviction that freed
        // nothing, to the time of the next try.
        let (mut last, mut changed, mut stuck_until) = (Footprint::default(), service.monotonic(), None);
        while let Some(ShardBound::Evicts(bound)) = service.quotas.bound_of(shard)
            && !service.is_draining()
            && service.monotonic() < changed + IDLE_AFTER
        {
            let (found, now) = (self.measure().await?, service.monotonic());
            // If the oldest tombstone has changed, a garbage collection has run.
            collection_due.take_if(|_| found.oldest_tombstone != last.oldest_tombstone);
            let is_old = |oldest: Ballot| oldest.nanos() < service.store().time() - nanos(TOMBSTONE_GRACE);
            // Collect tombstones early only once they take a sixteenth of the limit, as each garbage collection reads all rows.
            if found.tombstone_bytes > bound / 16 {
                // Start the timeout even if the tombstones never become old enough, which happens if versions are ahead of the clock.
                collection_due.get_or_insert(now);
                if found.oldest_tombstone.is_some_and(is_old) {
                    service.replicator.collect_early(shard, TOMBSTONE_GRACE);
                }
            }
            // Whether tombstones can be expected to go soon. Only then do they count against the writers' credit.
            let is_collected =
                self.reaches_replicas() && collection_due.is_none_or(|due| now < due + COLLECTION_TIMEOUT);
            let EvictionPlan { credit, evict_to } = pressure.relief(bound, found, is_collected, self.is_home(), now);
            // While evictions free nothing, waiting would not help writers, so they get ample credit. That ends once no eviction is needed.
            stuck_until.take_if(|_| evict_to.is_none());
            throttle.set(if stuck_until.is_some() { bound } else { credit });
            // Start an eviction if one is needed, none is running, and any back-off is over.
            if let Some(bytes) =
                evict_to.filter(|_| eviction.is_empty() && stuck_until.is_none_or(|until| now >= until))
            {
                eviction.spawn(Arc::clone(service).evict(shard.clone(), bytes));
            }
            // The cache is active if its size has changed, or a useful eviction is running.
            if std::mem::replace(&mut last, found) != found || (!eviction.is_empty() && stuck_until.is_none()) {
                changed = now;
            }
            // Measure again when the eviction ends, when the credit is spent, or after the usual interval.
            tokio::select! {
                biased;
                Some(has_freed) = eviction.join_next() => {
                    stuck_until = (!has_freed.unwrap_or(false)).then(|| service.monotonic() + BACK_OFF);
                }
                () = throttle.spent() => changed = service.monotonic(),
                () = tokio::time::sleep(MEASURE_EVERY) => {}
            }
        }
        Ok(())
    }

    /// Whether this node is the cache's home. `peers.home` names only other nodes, and there are no `peers` without a cluster.
    fn is_home(&self) -> bool {
        self.service.peers.get().is_none_or(|peers| peers.home(&self.shard, |_| true).is_none())
    }

    /// Whether this node is a replica and reaches all others. Only then can tombstones be garbage-collected promptly.
    fn reaches_replicas(&self) -> bool {
        self.service.peers.get().is_none_or(|peers| {
            peers.is_replica(&self.shard)
                && peers.other_replicas(&self.shard).iter().all(|node| peers.round_trip(node).is_some())
        })
    }

    /// Measures the shard's file, once it has all committed writes. A shard without a file is empty.
    async fn measure(&self) -> Result<Footprint, ApiError> {
        match self.service.filed(&self.shard, self.service.timeout(None)).await? {
            Some(open) => self.service.blocking(None, move |_| open.footprint()).await,
            None => Ok(Footprint::default()),
        }
    }
}

impl Drop for CacheTask {
    fn drop(&mut self) {
        self.service.quotas.caches.lock().remove(&self.shard);
    }
}
