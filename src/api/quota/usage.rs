//! Tracks how much of one quota is used, without counting for every write.
//!
//! The *estimate* is never too low: the last count, all that any node has written since, and the writes in flight. A write that fits it
//! is admitted at once. Before one is refused, the rows are counted again.

use std::sync::Arc;
use std::time::Duration;

use super::account::{Account, Balance, HeldBytes, Quota, UsageCount};
use crate::api::error::ApiError;
use crate::api::execution::service::Service;
use crate::store::StoredUsage;
use crate::types::{Key, ShardId};

/// A count is used for at most this long to refuse writes, since values expire and tombstones go without one.
const COUNT_AGE_MAX: Duration = Duration::from_millis(100);
/// A replica's count is used for at most this long to admit writes.
const REMOTE_COUNT_AGE_MAX: Duration = Duration::from_millis(500);
/// How often the rows are counted for one write, if other writes keep ending meanwhile.
const COUNTS_MAX: usize = 3;

impl Service {
    /// Holds `bytes` for a write, if the usage then is at most `bytes_max`. Otherwise returns the usage. `replaces` is the write's key, if
    /// it replaces the whole value.
    pub(in crate::api) async fn hold_bytes(
        &self,
        shard: &ShardId,
        quota: Quota,
        bytes_max: u64,
        bytes: u64,
        replaces: Option<&Key>,
    ) -> Result<Result<HeldBytes, u64>, ApiError> {
        let account = self.quotas.accounts.of(shard, quota);
        let try_to_hold = |is_counted| {
            let balance = &mut *account.balance.lock();
            let replaces = replaces.map(|key| (shard.namespace.clone(), key.clone()));
            let (writes, held) =
                replaces.as_ref().and_then(|key| balance.replacing.get(key).copied()).unwrap_or_default();
            let (used, more) = (self.used_bytes(balance, shard, quota, is_counted), bytes.saturating_sub(held));
            if used.checked_add(more).is_none_or(|total| total > bytes_max) {
                return Err(used);
            }
            balance.in_flight_bytes += more;
            if let Some(key) = &replaces {
                balance.replacing.insert(key.clone(), (writes + 1, held + more));
            }
            Ok(HeldBytes { account: Arc::clone(&account), bytes, replaces })
        };
        let mut held = try_to_hold(false);
        for _ in 0..COUNTS_MAX {
            if held.is_ok() {
                break;
            }
            Box::pin(self.count_usage(&account, shard, quota)).await?;
            held = try_to_hold(true);
            let balance = account.balance.lock();
            if balance.last_count.is_some_and(|count| count.released_bytes == balance.released_bytes) {
                break;
            }
        }
        Ok(held)
    }

    /// How many more bytes the quota allows: exactly, or at least half as many as at the last count.
    pub(in crate::api) async fn quota_left(&self, shard: &ShardId, quota: Quota) -> Result<u64, ApiError> {
        let account = self.quotas.accounts.of(shard, quota);
        let left =
            |is_counted| quota.bytes.saturating_sub(self.used_bytes(&account.balance.lock(), shard, quota, is_counted));
        let estimate = left(false);
        let counted = account.balance.lock().last_count.map_or(0, |count| count.usage.charged(quota.bytes));
        if estimate > quota.bytes.saturating_sub(counted) / 2 {
            return Ok(estimate);
        }
        Box::pin(self.count_usage(&account, shard, quota)).await?;
        Ok(left(true))
    }

    /// Whether this node's store may lack some of the shard's acknowledged writes.
    pub(super) fn is_counted_elsewhere(&self, shard: &ShardId) -> bool {
        self.engine.get().map_or_else(|| self.replicator.is_remote(shard), |engine| !engine.group(shard).leads())
    }

    /// The estimate. Just after a count, it leaves out what other nodes and other shards have written since.
    fn used_bytes(&self, balance: &Balance, shard: &ShardId, quota: Quota, is_counted: bool) -> u64 {
        let Some(count) = balance.last_count else { return u64::MAX };
        // Without a copy this node sees no writes but its own.
        let is_remote = count.is_remote || self.is_counted_elsewhere(shard);
        if is_remote && !is_counted && self.monotonic() > count.ended_at + REMOTE_COUNT_AGE_MAX {
            return u64::MAX;
        }
        let written = if is_counted || is_remote {
            balance.released_bytes - count.released_bytes
        } else {
            self.store().written_bytes(&shard.org) - count.written_bytes
        };
        count.usage.charged(quota.bytes) + written + balance.in_flight_bytes
    }

    /// Makes the account's count include all that was written before the call.
    async fn count_usage(&self, account: &Account, shard: &ShardId, quota: Quota) -> Result<(), ApiError> {
        let (written_before, called_at) = (self.store().written_bytes(&shard.org), self.monotonic());
        let released_before = account.balance.lock().released_bytes;
        let _counting = account.counting.lock().await;
        let is_current = |count: UsageCount| {
            count.written_bytes >= written_before
                && count.released_bytes >= released_before
                && called_at < count.ended_at + COUNT_AGE_MAX
        };
        if account.balance.lock().last_count.is_some_and(is_current) {
            return Ok(());
        }
        let (written_bytes, released_bytes) =
            (self.store().written_bytes(&shard.org), account.balance.lock().released_bytes);
        // Without a majority, local writes go by what this node knows.
        let _ = self.replicator.decide_on_copy(shard).await;
        let remote = if quota.is_of_org && self.engine.get().is_none() {
            self.replicator.remote_shards().into_iter().find(|other| other.org == shard.org)
        } else {
            self.is_counted_elsewhere(shard).then(|| shard.clone())
        };
        let last = || account.balance.lock().last_count.map(|count| count.usage);
        let of_replica = match &remote {
            Some(remote) => self.remote_usage(remote, quota.is_of_org).await.ok().or_else(last),
            None => None,
        };
        let usage = match of_replica {
            Some(usage) => usage,
            None => self.usage_here(shard, quota.is_of_org).await?,
        };
        account.balance.lock().last_count = Some(UsageCount {
            usage,
            written_bytes,
            released_bytes,
            ended_at: self.monotonic(),
            is_remote: remote.is_some(),
        });
        Ok(())
    }

    /// What this node stores of the shard, or of its org.
    pub(in crate::api) async fn usage_here(&self, shard: &ShardId, is_of_org: bool) -> Result<StoredUsage, ApiError> {
        // Expired values are left out only for open shards.
        let _held_open = self.find_here(shard).await?;
        let (store, id) = (Arc::clone(self.store()), shard.clone());
        let count = move |_: &_| if is_of_org { store.usage_of_org(&id.org) } else { Ok(store.usage(&id)) };
        // Runs as the node's own work: writes wait for this, and should not queue behind their org's lists.
        self.blocking(None, count).await
    }
}
