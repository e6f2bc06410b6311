//! When a cache evicts, how much, and how much its writers may add meanwhile. Pure.
//!
//! ```text
//!   share of the limit   0 ───────── 0.75 ───── 0.9 ───── 1 ───── 1.25
//!                                     │         │        │        └─ writers wait, if tombstones fill it this far
//!                                     │         │        └─ writers wait
//!                                     │         └─ eviction starts
//!                                     └─ eviction stops
//! ```
//!
//! A cache is a shard that evicts keys at its size limit. Normally only its *home*, the reachable replica that ranks first for it, evicts.
//!
//! At 90 % of the limit the expired values go. If that is not enough, keys are evicted down to 75 %.
//! Writers get *credit*, the bytes that they may add
//! before the next measurement. It is a part of the space left below those marks, so they wait only if eviction cannot keep up.

use std::time::Duration;

use crate::api::access::limits::cache_full_bytes;

/// The number of nodes that are assumed to be using up the same free space at once.
const WRITING_NODES: u64 = 3;
/// A node that is not the cache's home also evicts if the cache has not shrunk for this long.
const HOME_TIMEOUT: Duration = Duration::from_secs(2);

/// A cache's rows, in bytes as the store counts them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Footprint {
    /// With the values that have expired.
    pub(super) value_bytes: u64,
    pub(super) tombstone_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Pressure {
    /// The bytes without tombstones at the previous measurement.
    live_bytes: u64,
    /// Since when it has been too full without shrinking, by the monotonic clock.
    full_since: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct EvictionPlan {
    /// The bytes that this node's writers may add before the next measurement.
    pub(super) credit: u64,
    /// If set, this node must evict until the keys take up this many bytes.
    pub(super) evict_to: Option<u64>,
}

impl Pressure {
    /// Decides on credit and eviction from a measurement. `limit` is the cache's limit in bytes. `is_gc_expected` says whether its
    /// tombstones are being garbage-collected. If not, they do not reduce the credit, because writers would then wait for ever.
    pub(super) fn plan(
        &mut self,
        limit: u64,
        footprint: Footprint,
        is_gc_expected: bool,
        is_home: bool,
        now: Duration,
    ) -> EvictionPlan {
        let live = footprint.value_bytes;
        let is_full = live > cache_full_bytes(limit);
        let has_shrunk = live < std::mem::replace(&mut self.live_bytes, live);
        // Shrinking restarts the timer: it shows that the home is evicting, so other nodes need not.
        self.full_since = is_full.then(|| self.full_since.filter(|_| !has_shrunk).unwrap_or(now));
        let is_due = self.full_since.is_some_and(|since| is_home || now >= since + HOME_TIMEOUT);
        let tombstone_bytes = if is_gc_expected { footprint.tombstone_bytes } else { 0 };
        let free = limit.saturating_sub(live + tombstone_bytes.saturating_sub(limit / 4));
        // The credit is this node's share of the free space, and at most an eighth of the limit.
        EvictionPlan { credit: (free / WRITING_NODES).min(limit / 8), evict_to: is_due.then_some(limit / 4 * 3) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn footprint(used_bytes: u64, tombstone_bytes: u64) -> Footprint {
        Footprint { value_bytes: used_bytes - tombstone_bytes, tombstone_bytes }
    }

    #[test]
    fn tombstones_evict_nothing_and_hold_writers_back_while_they_are_collected() {
        // The limit is 1,000 bytes, and this node is the home. `used` includes the tombstones.
        for (used, tombstones, is_gc_expected, credit, evict_to) in [
            (0, 0, true, 125, None),
            (940, 0, true, 20, Some(750)),
            (1_000, 0, true, 0, Some(750)),
            (1_300, 500, true, 0, None),
            (9_800, 9_000, false, 66, None),
        ] {
            let plan =
                Pressure::default().plan(1_000, footprint(used, tombstones), is_gc_expected, true, Duration::ZERO);
            assert_eq!(plan, EvictionPlan { credit, evict_to }, "{used}, {tombstones}");
        }
    }

    #[test]
    fn another_node_evicts_if_the_home_does_not() {
        let mut pressure = Pressure::default();
        // Each pair is a second and the bytes used then. The cache last shrinks at second 2, so the timeout ends at second 4.
        let evicts = [(0, 950), (1, 990), (2, 960), (3, 990), (4, 990), (5, 700), (9, 950)].map(|(second, used)| {
            pressure.plan(1_000, footprint(used, 0), true, false, Duration::from_secs(second)).evict_to.is_some()
        });
        assert_eq!(evicts, [false, false, false, false, true, false, false]);
    }
}
