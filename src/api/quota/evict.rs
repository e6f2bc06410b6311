//! One eviction pass over a cache: deletes the expired values, and then the chosen keys (the *victims*), except those that were written meanwhile.
//!
//! A cache is a shard that evicts keys at its size limit instead of refusing writes. Locks are never evicted, and a cache may spare
//! the keys without a time to live too.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::state::Evictable;
use crate::api::error::ApiError;
use crate::api::execution::locks;
use crate::api::execution::service::Service;
use crate::store::expiry::no_op_write;
use crate::store::feed::eviction_marker;
use crate::store::transaction::{SMALL_KEYS_MAX, Transaction};
use crate::store::update::{Change, Condition};
use crate::store::{Shard, Victim};
use crate::telemetry;
use crate::types::{Key, ShardId};

/// The size limit of the values that are deleted together, because votes may carry those values.
const GROUP_BYTES_SOFT_MAX: u64 = 256 * 1024;
const GROUPS_AT_ONCE_MAX: usize = 4;
/// The most expired values that one pass deletes.
const EXPIRED_MAX: usize = 8_192;
/// The pause if a shard is over its limit only because of orphaned pages of large collections, which garbage collection is about to remove.
const SWEEP_WAIT: Duration = Duration::from_millis(200);

impl Service {
    /// Evicts down to about `target_bytes`, if more than `full_bytes` have not expired. Returns false if no space can be freed.
    pub(super) async fn evict(
        self: Arc<Self>,
        shard: ShardId,
        evictable: Evictable,
        full_bytes: u64,
        target_bytes: u64,
    ) -> bool {
        let evicted = self.try_to_evict(&shard, evictable, full_bytes, target_bytes).await;
        evicted.inspect_err(|error| tracing::debug!(%shard, %error, "keys are evicted later")).unwrap_or(false)
    }

    async fn try_to_evict(
        &self,
        shard: &ShardId,
        evictable: Evictable,
        full_bytes: u64,
        target_bytes: u64,
    ) -> Result<bool, ApiError> {
        let Some(open) = self.find_here(shard).await?.filter(|_| !self.is_counted_elsewhere(shard)) else {
            return Ok(false);
        };
        let mut has_freed = self.delete_expired(&open).await?;
        let Some(times) = self.access_times(shard) else { return Ok(has_freed) };
        // Victims are chosen from the shard's file. Go on after a timeout: on a full disk, only evictions let it take the other writes.
        let _ = open.wait_for_applier_async(Some(self.timeout(None))).await;
        let copy = Arc::clone(&open);
        let counts = self.blocking(None, move |_| copy.counts()).await?.current;
        if counts.bytes() > full_bytes {
            self.gather_access_times(shard, counts.keys() as usize, &times).await;
        }
        let last_use = Box::new(move |key: &str| times.last_use(key));
        let is_exempt: fn(&str, bool) -> bool = match evictable {
            Evictable::All => |key, expires| expires && key.starts_with(locks::PREFIX),
            Evictable::Expiring => |key, expires| !expires || key.starts_with(locks::PREFIX),
        };
        let copy = Arc::clone(&open);
        let Some(mut eviction) =
            self.blocking(None, move |_| copy.plan_eviction(full_bytes, target_bytes, is_exempt, last_use)).await?
        else {
            if !has_freed {
                tokio::time::sleep(SWEEP_WAIT).await;
            }
            return Ok(true);
        };
        loop {
            let copy = Arc::clone(&open);
            let victims;
            (victims, eviction) =
                self.blocking(None, move |_| Ok((copy.next_victims(&mut eviction)?, eviction))).await?;
            // If clients or another evicting node got to all victims first, the next pass finds others. Writers must go on waiting for it.
            let Some(victims) = victims else { return Ok(has_freed || eviction.has_candidates()) };
            has_freed |= !victims.is_empty();
            let groups = groups(victims, |victim| victim.bytes);
            let deletions =
                stream::iter(groups).enumerate().map(|(number, group)| self.delete_unchanged(shard, number, group));
            deletions.buffer_unordered(GROUPS_AT_ONCE_MAX).try_collect::<()>().await?;
        }
    }

    /// Returns whether it has deleted any.
    async fn delete_expired(&self, open: &Arc<Shard>) -> Result<bool, ApiError> {
        let copy = Arc::clone(open);
        let expired = self.blocking(None, move |_| copy.expired(EXPIRED_MAX)).await?;
        let mut has_deleted = false;
        for group in groups(expired, |value| value.bytes as u64) {
            let count = group.len() as u64;
            let keys = group.into_iter().map(|value| value.key).collect();
            if let Some(engine) = self.engine.get() {
                has_deleted |= engine.collect(open.id().clone(), keys).await.is_ok_and(|count| count > 0);
                continue;
            }
            match self.transact(open.id(), no_op_write(keys), None).await {
                Err(ApiError::Busy(_)) => continue,
                transacted => transacted?,
            };
            has_deleted = true;
            metrics::counter!(telemetry::EXPIRED).increment(count);
            self.store().removed().expired.fetch_add(count, Ordering::Relaxed);
        }
        Ok(has_deleted)
    }

    /// Deletes the victims that still have the version at which they were chosen, in one transaction. `number` counts such transactions.
    async fn delete_unchanged(&self, shard: &ShardId, number: usize, mut group: Vec<Victim>) -> Result<(), ApiError> {
        // If any version has changed, the transaction deletes nothing and reads the keys instead. The second try deletes those that are
        // unchanged. If that fails too, they are left to the next eviction pass.
        for _ in 0..2 {
            let each = |change: Change| {
                group.iter().map(|victim| (victim.key.clone(), change.clone())).collect::<Vec<(Key, _)>>()
            };
            let unchanged = group.iter().map(|victim| (victim.key.clone(), Condition::UpdIs(victim.version)));
            // The marker tells every node why these keys go.
            let when = unchanged.chain([(eviction_marker(number), Condition::Absent)]).collect();
            let transaction = Transaction { when, then: each(Change::Del), otherwise: each(Change::Read) };
            let transacted = match self.transact(shard, transaction, None).await {
                // Clients are using these keys right now.
                Err(ApiError::Busy(_)) => break,
                transacted => transacted?,
            };
            if transacted.succeeded {
                metrics::counter!(telemetry::EVICTED).increment(group.len() as u64);
                self.store().removed().evicted.fetch_add(group.len() as u64, Ordering::Relaxed);
                break;
            }
            let mut versions = transacted.outcomes.iter().map(|outcome| outcome.before.as_ref().map(|row| row.upd));
            group.retain(|victim| versions.next().flatten() == Some(victim.version));
            if group.is_empty() {
                break;
            }
        }
        Ok(())
    }
}

/// Splits the victims into groups that each fit into a small transaction, with its marker.
fn groups<T>(victims: Vec<T>, bytes_of: fn(&T) -> u64) -> Vec<Vec<T>> {
    let (mut groups, mut bytes) = (Vec::<Vec<T>>::new(), 0);
    for victim in victims {
        bytes += bytes_of(&victim);
        match groups.last_mut() {
            Some(group) if group.len() + 1 < SMALL_KEYS_MAX && bytes <= GROUP_BYTES_SOFT_MAX => group.push(victim),
            _ => {
                bytes = bytes_of(&victim);
                groups.push(vec![victim]);
            }
        }
    }
    groups
}
