//! A counter for each shard, such as of its worker connections. Cheap to query while all counts are zero.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::types::ShardId;

#[derive(Debug, Default)]
pub(in crate::api) struct ShardCounts {
    by_shard: Mutex<HashMap<ShardId, usize>>,
    has_any: AtomicBool,
}

/// Adds one to a shard's count until it is dropped.
pub(in crate::api) struct CountGuard {
    counts: Arc<ShardCounts>,
    pub(in crate::api) shard: ShardId,
}

impl ShardCounts {
    pub(in crate::api) fn add(self: &Arc<Self>, shard: ShardId) -> CountGuard {
        let mut by_shard = self.by_shard.lock();
        *by_shard.entry(shard.clone()).or_default() += 1;
        self.has_any.store(true, Ordering::Relaxed);
        CountGuard { counts: Arc::clone(self), shard }
    }

    pub(in crate::api) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub(in crate::api) fn has_any_in(&self, shard: &ShardId) -> bool {
        self.has_any() && self.by_shard.lock().contains_key(shard)
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        let mut by_shard = self.counts.by_shard.lock();
        match by_shard.get_mut(&self.shard) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(by_shard.remove(&self.shard)),
        }
        self.counts.has_any.store(!by_shard.is_empty(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_has_some_until_its_last_guard_is_dropped() {
        let (counts, [a, b]) = (Arc::<ShardCounts>::default(), ["a", "b"].map(|ns| ShardId::parse("o", ns).unwrap()));
        let (first, second) = (counts.add(a.clone()), counts.add(a.clone()));
        drop(first);
        assert!(counts.has_any_in(&a) && !counts.has_any_in(&b));
        drop(second);
        assert!(!counts.has_any());
    }
}
