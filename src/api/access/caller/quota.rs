//! Checks a caller's writes against two storage quotas: that of the shard, and that of its org.
//!
//! The stored bytes are measured from time to time, and the writes that were admitted since are added to that measurement. A shard that is
//! a *cache* refuses no write at its limit, but evicts keys.

use super::Caller;
use crate::api::error::ApiError;
use crate::api::quota::state::ShardBound;
use crate::types::ShardId;

/// The least margin of `QuotaLimit::WithMargin`. Writes in flight alone can exceed a small quota by far more than a quarter.
const MOVES_MARGIN_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// How strictly a quota applies to a write.
#[derive(Clone, Copy)]
pub(super) enum QuotaLimit {
    Exact,
    /// The quota may be exceeded by a quarter. This is for commands that move data to a new key, such as `LMOVE` and `RENAME`, so that
    /// workers can still take jobs from a full queue.
    WithMargin,
}

impl QuotaLimit {
    /// The most bytes that may be stored under a quota of `quota_bytes`.
    fn bytes_max(self, quota_bytes: u64) -> u64 {
        match self {
            Self::Exact => quota_bytes,
            Self::WithMargin => quota_bytes.saturating_add((quota_bytes / 4).max(MOVES_MARGIN_BYTES_MIN)),
        }
    }
}

impl Caller {
    /// How many more bytes the shard may store. `None` if neither it nor its org has a quota.
    pub(crate) async fn bytes_left(&self, shard: &ShardId) -> Result<Option<u64>, ApiError> {
        let left_in_shard = match self.service.quotas.bound_of(shard) {
            Some(ShardBound::Refuses(max)) => {
                Some(max.saturating_sub(Box::pin(self.service.shard_bytes(shard)).await?))
            }
            _ => None,
        };
        let Some(org_max) = self.authorizer.bytes_max(&shard.org) else { return Ok(left_in_shard) };
        let left_in_org = org_max.saturating_sub(self.org_stored_bytes(shard).await?);
        Ok(Some(left_in_org.min(left_in_shard.unwrap_or(u64::MAX))))
    }

    /// Charges the operations and bytes that a command turned out to use when it ran on another node.
    pub(crate) fn charge_forwarded_usage(&self, shard: &ShardId, operations: usize, growth: Option<u64>) {
        if operations > 0 && !self.is_prepaid {
            self.authorizer.record_operations(&shard.org, operations, || self.monotonic());
        }
        if let Some(added_bytes) = growth.filter(|_| !self.is_cache(shard)) {
            self.authorizer.record_stored_bytes(&shard.org, added_bytes);
            self.service.quotas.note_stored(shard, added_bytes);
        }
    }

    pub(crate) fn is_cache(&self, shard: &ShardId) -> bool {
        matches!(self.service.quotas.bound_of(shard), Some(ShardBound::Evicts(_)))
    }

    /// Charges `added_bytes` to the quotas, or fails if they do not fit. `is_move` says that the command only moves data to a new key.
    pub(crate) fn reserve_bytes(
        &self,
        shard: &ShardId,
        added_bytes: u64,
        is_move: bool,
    ) -> impl Future<Output = Result<(), ApiError>> {
        let limit = if is_move { QuotaLimit::WithMargin } else { QuotaLimit::Exact };
        self.reserve_bytes_within(shard, added_bytes, limit)
    }

    /// Charges `added_bytes` to the quotas of the shard and of its org, or fails if that would exceed one of them.
    pub(super) async fn reserve_bytes_within(
        &self,
        shard: &ShardId,
        added_bytes: u64,
        limit: QuotaLimit,
    ) -> Result<(), ApiError> {
        let charged_bytes = match self.service.quotas.bound_of(shard) {
            // A cache evicts as much as it adds. So its writes do not count against the org's quota until the next measurement.
            Some(ShardBound::Evicts(_)) => {
                self.service.ensure_cache_task(shard);
                0
            }
            Some(ShardBound::Refuses(shard_max)) => {
                Box::pin(self.service.check_shard_bound(shard, added_bytes, limit.bytes_max(shard_max))).await?;
                added_bytes
            }
            None => added_bytes,
        };
        if let Some(org_max) = self.authorizer.bytes_max(&shard.org) {
            let stored = self.org_stored_bytes(shard).await?;
            self.authorizer.admit_write(
                &shard.org,
                charged_bytes,
                stored,
                limit.bytes_max(org_max),
                self.monotonic(),
            )?;
        }
        self.service.quotas.note_stored(shard, charged_bytes);
        self.service.store().throttles().spend(shard, added_bytes);
        Ok(())
    }

    /// The bytes that the shard's org has stored on this node. Measures them again if the last measurement is too old.
    async fn org_stored_bytes(&self, shard: &ShardId) -> Result<u64, ApiError> {
        let now = self.monotonic();
        if let Some(stored) = self.authorizer.stored_bytes(&shard.org, now) {
            return Ok(stored);
        }
        let stored = Box::pin(self.service.stored_bytes(shard)).await?;
        self.authorizer.record_measurement(&shard.org, stored, now);
        Ok(stored)
    }
}
