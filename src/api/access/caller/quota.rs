//! Checks a caller's writes against two storage quotas: that of the shard, and that of its org.
//!
//! `quota/usage.rs` tracks their usage. A shard that is a *cache* refuses no write at its limit, but evicts keys. One that
//! spares the keys without a time to live refuses writes once it has no others left.

use std::time::Duration;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

use super::Caller;
use crate::api::error::ApiError;
use crate::api::quota::account::{HeldBytes, Quota};
use crate::api::quota::state::{Evictable, ShardBound};
use crate::store::{COUNTED_BYTES_PER_ROW, WritePriority};
use crate::types::{Key, ShardId};

/// The least margin of `QuotaLimit::WithMargin`. Writes in flight alone can exceed a small quota by far more than a quarter.
const MOVES_MARGIN_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// How long a write waits for the eviction of a cache that is over its limit and may refuse it.
const EVICTION_WAIT_MAX: Duration = Duration::from_secs(5);

/// How strictly a quota applies to a write.
#[derive(Clone, Copy)]
pub(in crate::api) enum QuotaLimit {
    Exact,
    /// The quota may be exceeded by a quarter. This is for commands that move data to a new key, such as `LMOVE` and `RENAME`, and
    /// for workers' bookkeeping, so that they can still take jobs from a full queue.
    WithMargin,
}

impl From<WritePriority> for QuotaLimit {
    fn from(priority: WritePriority) -> Self {
        if priority >= WritePriority::Worker { Self::WithMargin } else { Self::Exact }
    }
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

/// What an admitted write holds of its quotas. Keep it until the write has ended.
#[derive(Default)]
#[must_use]
pub(crate) struct QuotaCharge(Vec<HeldBytes>);

/// What can refuse a write to a shard. The client's node names it, and the log's leader checks it.
#[derive(Serialize, Deserialize)]
pub(in crate::api) struct ByteLimits {
    quotas: [Option<Quota>; 2],
    /// The shard evicts as much as it adds, so its writes hold nothing of the org's quota.
    evicts_all: bool,
    /// The limit of a cache in which eviction has made no room.
    full_cache_bytes: Option<u64>,
}

impl Caller {
    /// `None` if there are none.
    pub(in crate::api) fn byte_limits(&self, shard: &ShardId) -> Option<ByteLimits> {
        let quotas =
            Some(self.quotas_of(shard)).filter(|quotas| !self.is_undoing && quotas.iter().any(Option::is_some))?;
        Some(ByteLimits { quotas, evicts_all: self.evictable(shard) == Some(Evictable::All), full_cache_bytes: None })
    }

    /// [`Self::byte_limits`] for a cache, once its eviction keeps up with a write that adds these bytes, if they are known.
    pub(in crate::api) async fn wait_for_cache(&self, shard: &ShardId, added_bytes: Option<u64>) -> Option<ByteLimits> {
        self.service.ensure_cache_task(shard);
        self.service.wait_while_throttled(shard).await;
        let mut limits = self.byte_limits(shard);
        // A script may add nothing, or be a worker's.
        let limit = if added_bytes.is_some() { QuotaLimit::Exact } else { QuotaLimit::WithMargin };
        if let Some(ShardBound::Evicts(bytes, Evictable::Expiring)) = self.service.quotas.bound_of(shard)
            && !self.is_undoing
            && (self.wait_for_room_in_cache(shard, bytes, limit).await.is_err()
                || self.service.quotas.refuses_as_exhausted(shard))
        {
            limits =
                Some(ByteLimits { quotas: self.quotas_of(shard), evicts_all: false, full_cache_bytes: Some(bytes) });
        }
        added_bytes.inspect(|bytes| self.service.store().throttles().spend(shard, *bytes));
        limits
    }

    /// Charges `added_bytes` to the quotas, or fails if that would exceed a limit. It waits for nothing but counts.
    pub(in crate::api) async fn hold_limits(
        &self,
        shard: &ShardId,
        limits: &ByteLimits,
        added_bytes: u64,
        replaces: Option<&Key>,
        limit: QuotaLimit,
    ) -> Result<QuotaCharge, ApiError> {
        if let Some(bytes) = limits.full_cache_bytes {
            let held =
                self.service.hold_bytes(shard, Quota { is_of_org: false, bytes }, limit.bytes_max(bytes), 0, None);
            Box::pin(held).await?.map_err(|used| full_cache_error(shard, used, bytes))?;
        }
        let bytes = if limits.evicts_all { 0 } else { added_bytes.saturating_add(COUNTED_BYTES_PER_ROW) };
        let mut charge = QuotaCharge::default();
        for quota in limits.quotas.into_iter().flatten() {
            let held =
                Box::pin(self.service.hold_bytes(shard, quota, limit.bytes_max(quota.bytes), bytes, replaces)).await?;
            charge.0.push(held.map_err(|used| self.quota_error(shard, quota, used))?);
        }
        Ok(charge)
    }

    /// The quotas that can refuse a write to the shard.
    fn quotas_of(&self, shard: &ShardId) -> [Option<Quota>; 2] {
        let of_shard = match self.service.quotas.bound_of(shard) {
            Some(ShardBound::Refuses(bytes)) => Some(Quota { is_of_org: false, bytes }),
            _ => None,
        };
        [of_shard, self.authorizer.bytes_max(&shard.org).map(|bytes| Quota { is_of_org: true, bytes })]
    }

    /// How many more bytes the shard may store. `None` if neither it nor its org has a quota.
    pub(crate) async fn bytes_left(&self, shard: &ShardId) -> Result<Option<u64>, ApiError> {
        let mut least = None;
        for quota in self.quotas_of(shard).into_iter().flatten() {
            least = Some(self.service.quota_left(shard, quota).await?.min(least.unwrap_or(u64::MAX)));
        }
        Ok(least)
    }

    /// Charges the operations and bytes that a command turned out to use when it ran on another node.
    pub(crate) fn charge_forwarded_usage(&self, shard: &ShardId, operations: usize, growth: Option<u64>) {
        if operations > 0 && !self.is_prepaid {
            self.authorizer.record_operations(&shard.org, operations, || self.monotonic());
        }
        if let Some(added_bytes) = growth {
            self.service.store().throttles().spend(shard, added_bytes);
        }
    }

    pub(crate) fn is_cache(&self, shard: &ShardId) -> bool {
        self.service.quotas.cache_limit(shard).is_some()
    }

    /// The keys that the shard evicts. `None` unless it is a cache.
    pub(in crate::api) fn evictable(&self, shard: &ShardId) -> Option<Evictable> {
        match self.service.quotas.bound_of(shard)? {
            ShardBound::Evicts(_, evictable) => Some(evictable),
            ShardBound::Refuses(_) => None,
        }
    }

    /// Notes the use of these keys, if the shard is a cache that the caller may read.
    pub(crate) fn touch<'a>(&self, shard: &ShardId, keys: impl IntoIterator<Item = &'a Key>) {
        if self.is_cache(shard) && self.can_read(shard) {
            self.service.touch(shard, keys);
        }
    }

    /// Charges `added_bytes` to the quotas, or fails if they do not fit.
    pub(crate) fn reserve_bytes(
        &self,
        shard: &ShardId,
        added_bytes: u64,
        priority: WritePriority,
    ) -> impl Future<Output = Result<QuotaCharge, ApiError>> {
        self.reserve_bytes_within(shard, added_bytes, None, priority.into())
    }

    /// Charges `added_bytes` to the quotas of the shard and of its org, or fails if that would exceed one of them. `replaces` is the
    /// write's key, if it replaces the whole value.
    pub(super) async fn reserve_bytes_within(
        &self,
        shard: &ShardId,
        added_bytes: u64,
        replaces: Option<&Key>,
        limit: QuotaLimit,
    ) -> Result<QuotaCharge, ApiError> {
        if self.is_cache(shard) {
            self.service.ensure_cache_task(shard);
            if let Some(ShardBound::Evicts(bytes_max, Evictable::Expiring)) = self.service.quotas.bound_of(shard)
                && !self.is_undoing
            {
                Box::pin(self.wait_for_room_in_cache(shard, bytes_max, limit)).await?;
            }
        }
        let charge = match self.byte_limits(shard) {
            Some(limits) => self.hold_limits(shard, &limits, added_bytes, replaces, limit).await?,
            None => QuotaCharge::default(),
        };
        self.service.store().throttles().spend(shard, added_bytes);
        Ok(charge)
    }

    /// Waits until a cache that evicts only expiring keys is within its limit of `bytes`. Fails if eviction does not get it there.
    ///
    /// The write's own size does not count. Otherwise a large one could be refused by a cache that is not full enough to evict.
    async fn wait_for_room_in_cache(&self, shard: &ShardId, bytes: u64, limit: QuotaLimit) -> Result<(), ApiError> {
        let (quota, gives_up_at) = (Quota { is_of_org: false, bytes }, self.monotonic() + EVICTION_WAIT_MAX);
        while self.is_cache(shard) {
            let measured = self.service.quotas.cache_measured.notified();
            let Err(used) = self.service.hold_bytes(shard, quota, limit.bytes_max(bytes), 0, None).await? else {
                break;
            };
            let time_left = gives_up_at.saturating_sub(self.monotonic());
            // A node that drains evicts nothing.
            if self.service.quotas.refuses_as_exhausted(shard) || time_left.is_zero() || self.service.is_draining() {
                return Err(full_cache_error(shard, used, bytes));
            }
            self.service.ensure_cache_task(shard);
            drop(tokio::time::timeout(time_left, measured).await);
        }
        Ok(())
    }

    fn quota_error(&self, shard: &ShardId, Quota { is_of_org, bytes: max }: Quota, used: u64) -> ApiError {
        let (owner, hint) = if is_of_org {
            self.authorizer.log_full_quota(&shard.org, used, max, self.monotonic());
            (format!("org {}", shard.org), ". `outrigger status` names its largest shard")
        } else {
            (format!("shard {shard}"), "")
        };
        ApiError::QuotaExceeded(format!(
            "{owner} has about {used} bytes on this node and may have {max}; delete something, which is always allowed. \
             Once the names of deleted keys take more than the quota, they count until store.tombstone_grace is over{hint}"
        ))
    }
}

fn full_cache_error(shard: &ShardId, used: u64, bytes_max: u64) -> ApiError {
    ApiError::QuotaExceeded(format!(
        "shard {shard} has about {} and may have {}, and eviction makes no room: with evict = \"expiring\" it spares \
         locks and the keys without a time to live. Delete some, give them a time to live, or raise bytes_max in limits.shards",
        ByteSize(used),
        ByteSize(bytes_max)
    ))
}
