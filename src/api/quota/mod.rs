//! Bounds on what one shard stores, by `[limits] shards`, and how much of each limit is used.
//!
//! A shard at its bound refuses writes, as an org does. A *cache* makes room instead: see [`cache`].

mod cache;
mod evict;
mod pressure;
mod report;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

pub(crate) use self::cache::watch_caches;
pub(crate) use self::report::report_use;
use super::error::{ApiError, Written};
use super::limits::{ShardLimit, UsageBy, shard_limit_of};
use super::service::Service;
use crate::types::ShardId;

#[derive(Default)]
pub(crate) struct ShardQuotas {
    limits: RwLock<Vec<ShardLimit>>,
    /// Whether there are any, for the way of each write.
    has_any: AtomicBool,
    usage: Mutex<UsageBy<ShardId>>,
    /// Those that a task keeps within their bound.
    caches: Mutex<BTreeSet<ShardId>>,
    uses: Mutex<Vec<report::LimitUse>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShardBound {
    Refuses(u64),
    Evicts(u64),
}

impl ShardQuotas {
    /// Goes by these from now on. False where they are the same.
    pub(crate) fn set_limits(&self, limits: Vec<ShardLimit>) -> bool {
        let mut current = self.limits.write();
        self.has_any.store(!limits.is_empty(), Ordering::Relaxed);
        std::mem::replace(&mut *current, limits) != *current
    }

    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub(super) fn bound_of(&self, shard: &ShardId) -> Option<ShardBound> {
        if !self.has_any() || shard.is_system() {
            return None;
        }
        let limits = self.limits.read();
        let ShardLimit { bytes_max, evict, .. } = *shard_limit_of(&limits, shard)?;
        Some(if evict { ShardBound::Evicts(bytes_max) } else { ShardBound::Refuses(bytes_max) })
    }

    /// Counts a write that cannot be refused any more.
    pub(super) fn note_stored(&self, shard: &ShardId, more: u64) {
        if self.has_any() {
            self.usage.lock().add(shard, more);
        }
    }
}

impl Service {
    /// Refuses `more` bytes where the shard has stored all that it may.
    pub(super) async fn check_shard_bound(&self, shard: &ShardId, more: u64, max: u64) -> Result<(), ApiError> {
        let stored = self.shard_bytes(shard).await?;
        if stored.saturating_add(more) <= max {
            return Ok(());
        }
        Err(ApiError::QuotaExceeded(format!(
            "shard {shard} has about {stored} bytes on this node and may have {max}; delete something, which is always allowed, or \
             make it a cache with evict = true"
        )))
    }

    /// As of a moment ago, with what was let in since.
    pub(super) async fn shard_bytes(&self, shard: &ShardId) -> Result<u64, ApiError> {
        let now = self.monotonic();
        if let Some(stored) = self.quotas.usage.lock().of(shard, now) {
            return Ok(stored);
        }
        let stored = match self.filed(shard, self.timeout(None)).await? {
            Some(open) => self.blocking(None, move |_| open.used_bytes()).await?,
            None => 0,
        };
        self.quotas.usage.lock().found(shard, stored, now);
        Ok(stored)
    }

    /// The shard if it is stored here, once its file has what was committed, or after so long.
    async fn filed(&self, shard: &ShardId, within: Duration) -> Result<Option<Arc<crate::store::Shard>>, ApiError> {
        let found = self.store().find(shard).await.map_err(|error| ApiError::from_store(error, Written::No))?;
        if let Some(open) = &found {
            // A figure that lags is better than none.
            let _ = open.applied(Some(within)).await;
        }
        Ok(found)
    }
}
