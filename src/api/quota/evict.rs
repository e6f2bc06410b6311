//! One eviction pass over a cache: deletes the chosen keys (the *victims*), except those that were written meanwhile.
//!
//! A cache is a shard that evicts keys at its size limit instead of refusing writes. Locks are never evicted.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::api::error::ApiError;
use crate::api::execution::locks;
use crate::api::execution::service::Service;
use crate::store::Victim;
use crate::store::transaction::{SMALL_KEYS_MAX, Transaction};
use crate::store::update::{Change, Condition};
use crate::telemetry;
use crate::types::{Key, ShardId};

/// The size limit of the values that are deleted together, because votes may carry those values.
const GROUP_BYTES_SOFT_MAX: u64 = 256 * 1024;
const GROUPS_AT_ONCE_MAX: usize = 4;
/// The pause if a shard is over its limit only because of orphaned pages of large collections, which garbage collection is about to remove.
const SWEEP_WAIT: Duration = Duration::from_millis(200);

impl Service {
    /// Evicts until the keys take up about `bytes_max`. Returns false if no space can be freed.
    pub(super) async fn evict(self: Arc<Self>, shard: ShardId, bytes_max: u64) -> bool {
        let evicted = self.try_to_evict(&shard, bytes_max).await;
        evicted.inspect_err(|error| tracing::debug!(%shard, %error, "keys are evicted later")).unwrap_or(false)
    }

    async fn try_to_evict(&self, shard: &ShardId, bytes_max: u64) -> Result<bool, ApiError> {
        // Victims are chosen from the shard's file, so `find_flushed` first waits until that has the committed writes.
        let Some(open) = self.find_flushed(shard, self.timeout(None)).await? else { return Ok(false) };
        let is_lock = |key: &str, expires: bool| expires && key.starts_with(locks::PREFIX);
        // `None` means that no key has to be evicted: see `SWEEP_WAIT`.
        let Some(victims) = self.blocking(None, move |_| open.victims(bytes_max, is_lock)).await? else {
            tokio::time::sleep(SWEEP_WAIT).await;
            return Ok(true);
        };
        let has_victims = !victims.is_empty();
        let deletions = stream::iter(groups(victims)).map(|group| self.delete_unchanged(shard, group));
        deletions.buffer_unordered(GROUPS_AT_ONCE_MAX).try_collect::<()>().await?;
        Ok(has_victims)
    }

    /// Deletes the victims that still have the version at which they were chosen, in one transaction.
    async fn delete_unchanged(&self, shard: &ShardId, mut group: Vec<Victim>) -> Result<(), ApiError> {
        // If any version has changed, the transaction deletes nothing and reads the keys instead. The second try deletes those that are
        // unchanged. If that fails too, they are left to the next eviction pass.
        for _ in 0..2 {
            let each = |change: Change| {
                group.iter().map(|victim| (victim.key.clone(), change.clone())).collect::<Vec<(Key, _)>>()
            };
            let when = group.iter().map(|victim| (victim.key.clone(), Condition::UpdIs(victim.version))).collect();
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

/// Splits the victims into groups that each fit into a small transaction.
fn groups(victims: Vec<Victim>) -> Vec<Vec<Victim>> {
    let (mut groups, mut bytes) = (Vec::<Vec<Victim>>::new(), 0);
    for victim in victims {
        bytes += victim.bytes;
        match groups.last_mut() {
            Some(group) if group.len() < SMALL_KEYS_MAX && bytes <= GROUP_BYTES_SOFT_MAX => group.push(victim),
            _ => {
                bytes = victim.bytes;
                groups.push(vec![victim]);
            }
        }
    }
    groups
}
