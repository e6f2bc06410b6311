//! The size limits of single shards, from `[limits] shards`, and reports of how much of each limit is used.
//!
//! A shard at its limit refuses writes, as an org at its quota does. A shard that is configured as a *cache* evicts keys instead: see
//! [`cache`].

mod cache;
mod evict;
mod pressure;
mod report;
pub(super) mod state;

use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::cache::watch_caches;
pub(crate) use self::report::report_use;
use super::error::{ApiError, Written};
use super::execution::service::Service;
use crate::types::ShardId;

impl Service {
    /// Refuses a write of `added_bytes` if it would take the shard above its limit of `max` bytes.
    pub(super) async fn check_shard_bound(&self, shard: &ShardId, added_bytes: u64, max: u64) -> Result<(), ApiError> {
        let stored = self.shard_bytes(shard).await?;
        if stored.saturating_add(added_bytes) <= max {
            return Ok(());
        }
        Err(ApiError::QuotaExceeded(format!(
            "shard {shard} has about {stored} bytes on this node and may have {max}; delete something, which is always allowed. \
             The names of deleted keys count until store.tombstone_grace is over"
        )))
    }

    /// The shard's size: a recent measurement, plus the writes admitted since.
    pub(super) async fn shard_bytes(&self, shard: &ShardId) -> Result<u64, ApiError> {
        let now = self.monotonic();
        if let Some(stored) = self.quotas.usage.lock().recent_bytes(shard, now) {
            return Ok(stored);
        }
        // There is no recent measurement: measure the file on a blocking thread, and remember the result. `None` means the default timeout.
        let stored = match self.find_flushed(shard, self.timeout(None)).await? {
            Some(open) => self.blocking(None, move |_| open.used_bytes()).await?,
            None => 0,
        };
        self.quotas.usage.lock().record_measurement(shard, stored, now);
        Ok(stored)
    }

    /// The shard, if it is stored here. First waits, up to `timeout`, until its file has all committed writes.
    async fn find_flushed(
        &self,
        shard: &ShardId,
        timeout: Duration,
    ) -> Result<Option<Arc<crate::store::Shard>>, ApiError> {
        let found = self.store().find(shard).await.map_err(|error| ApiError::from_store(error, Written::No))?;
        if let Some(open) = &found {
            // Ignore a timeout: a size that lacks the latest writes is better than none.
            let _ = open.wait_for_applier_async(Some(timeout)).await;
        }
        Ok(found)
    }
}
