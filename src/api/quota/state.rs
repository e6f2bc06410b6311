//! The shard size limits in force, and the latest measurements against them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytesize::ByteSize;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use super::access_times::AccessTable;
use super::account::Accounts;
use crate::api::access::limits::{ShardLimit, shard_limit_of};
use crate::telemetry;
use crate::types::ShardId;

#[derive(Default)]
pub(crate) struct ShardQuotas {
    pub(super) limits: RwLock<Vec<ShardLimit>>,
    /// Whether there are any limits. A cheap check for the write path.
    has_any: AtomicBool,
    /// Whether any limit evicts. The same for the read path.
    has_caches: AtomicBool,
    /// Made at the first use of a cache.
    pub(super) access_table: OnceLock<Arc<AccessTable>>,
    /// The usage of the shards and orgs that have a quota.
    pub(super) accounts: Accounts,
    /// The *caches* (shards that evict keys at their limit) that currently have a task to keep them within that limit.
    pub(super) caches: Mutex<BTreeSet<ShardId>>,
    /// The caches that eviction does not bring within their limit, each with whether it has refused a write since it was last measured.
    exhausted_caches: Mutex<BTreeMap<ShardId, bool>>,
    /// Wakes the writers that wait for an eviction, after each measurement of a cache, and when its task ends.
    pub(in crate::api) cache_measured: Notify,
    /// How much of each limit is used, as `report.rs` last measured it.
    pub(super) uses: Mutex<Vec<LimitUsage>>,
}

/// A shard's limit in bytes, and what happens at it: writes are refused, or keys are evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum ShardBound {
    Refuses(u64),
    Evicts(u64, Evictable),
}

/// The keys that a cache may evict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Evictable {
    All,
    /// Those with a time to live. Writes are refused while the others fill the cache.
    Expiring,
}

impl ShardQuotas {
    /// Replaces the limits. Returns false if they are unchanged.
    pub(crate) fn set_limits(&self, limits: Vec<ShardLimit>) -> bool {
        let mut current = self.limits.write();
        self.has_any.store(!limits.is_empty(), Ordering::Relaxed);
        self.has_caches.store(limits.iter().any(|limit| limit.evict), Ordering::Relaxed);
        std::mem::replace(&mut *current, limits) != *current
    }

    pub(in crate::api) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub(in crate::api) fn has_caches(&self) -> bool {
        self.has_caches.load(Ordering::Relaxed)
    }

    /// The shard's limit in bytes, if it is a cache.
    pub(in crate::api) fn cache_limit(&self, shard: &ShardId) -> Option<u64> {
        match self.has_caches().then(|| self.bound_of(shard))?? {
            ShardBound::Evicts(limit, _) => Some(limit),
            ShardBound::Refuses(_) => None,
        }
    }

    /// Whether a write to a cache that is over its limit is refused at once, because there is nothing left to evict.
    pub(in crate::api) fn refuses_as_exhausted(&self, shard: &ShardId) -> bool {
        self.exhausted_caches.lock().get_mut(shard).map(|has_refused| *has_refused = true).is_some()
    }

    /// Notes the result of a measurement. Returns whether the cache has refused a write since the last call.
    pub(super) fn set_exhausted(&self, shard: &ShardId, is_exhausted: bool) -> bool {
        let mut exhausted = self.exhausted_caches.lock();
        let has_refused = if is_exhausted { exhausted.insert(shard.clone(), false) } else { exhausted.remove(shard) };
        self.cache_measured.notify_waiters();
        has_refused == Some(true)
    }

    pub(in crate::api) fn bound_of(&self, shard: &ShardId) -> Option<ShardBound> {
        if !self.has_any() || shard.is_system() {
            return None;
        }
        let limits = self.limits.read();
        let ShardLimit { bytes_max, evict, evicts_only_expiring, .. } = *shard_limit_of(&limits, shard)?;
        let evictable = if evicts_only_expiring { Evictable::Expiring } else { Evictable::All };
        Some(if evict { ShardBound::Evicts(bytes_max, evictable) } else { ShardBound::Refuses(bytes_max) })
    }
}

/// How much of one limit is used, by the fullest org or shard that it matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LimitUsage {
    /// `org`, `shard` or `cache`.
    pub(super) kind: &'static str,
    /// The limit's pattern, as written in the configuration.
    pub(super) pattern: String,
    pub(super) bytes: u64,
    pub(super) bytes_max: u64,
    /// The shard itself, or the org's largest shard, with its size in bytes.
    pub(super) largest: (ShardId, u64),
}

impl LimitUsage {
    pub(super) fn ratio(&self) -> f64 {
        self.bytes as f64 / self.bytes_max.max(1) as f64
    }

    /// Sets the limit's gauge.
    pub(super) fn set_gauge(&self, ratio: f64) {
        metrics::gauge!(telemetry::LIMIT_USE, "kind" => self.kind, "limit" => self.pattern.clone()).set(ratio);
    }

    pub(super) fn status_line(&self) -> String {
        let (Self { kind, largest: (shard, its_bytes), .. }, percent) = (self, 100.0 * self.ratio());
        let used = format!("uses {} of {} ({percent:.0} %)", ByteSize(self.bytes), ByteSize(self.bytes_max));
        match *kind {
            "org" => format!("org {} {used}; its largest shard is {shard}, with {}", shard.org, ByteSize(*its_bytes)),
            _ => format!("{kind} {shard} {used}"),
        }
    }
}

impl ShardQuotas {
    /// The lines for `status`: one for each limit whose shard `is_visible` accepts.
    pub(in crate::api) fn status_lines(&self, is_visible: impl Fn(&ShardId) -> bool) -> Vec<String> {
        self.uses.lock().iter().filter(|used| is_visible(&used.largest.0)).map(LimitUsage::status_line).collect()
    }
}
