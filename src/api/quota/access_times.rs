//! When the keys of caches were last used: one table of fixed size for all caches of a node.
//!
//! It is set-associative. A key's hash picks a bucket, and a full bucket forgets its oldest entry. Each cache uses a range of buckets in
//! proportion to its limit, so a small one is scanned quickly. Ranges may overlap.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::types::ShardId;

const BUCKET_ENTRIES: usize = 8;
/// A cache's range has an entry for this many bytes of its limit.
const CACHE_BYTES_PER_ENTRY: u64 = 64;
/// Times are kept in ticks of 4 ms, which wrap around after 208 days.
const TICK_BITS: u32 = 22;
/// Ages are counted from over an hour ahead, so that later uses and faster clocks do not wrap around.
const LEAD_TICKS: i64 = 1 << 20;
pub(super) const ACCESS_BYTES: usize = size_of::<Access>();

/// A key's hash in the upper half, and the tick of its last use in the lower. 0 is a free entry. Peers exchange these.
type Access = u64;

fn hash_of(access: Access) -> u32 {
    (access >> u32::BITS) as u32
}

pub(super) struct AccessTable {
    bucket_count: usize,
    buckets: Mutex<Vec<[Access; BUCKET_ENTRIES]>>,
}

impl AccessTable {
    pub(super) fn new(bytes: usize) -> Arc<Self> {
        let bucket_count = (bytes / ACCESS_BYTES / BUCKET_ENTRIES).max(1);
        Arc::new(Self { bucket_count, buckets: Mutex::new(vec![[0; BUCKET_ENTRIES]; bucket_count]) })
    }

    /// The range of a cache of `limit` bytes, at the cluster's `time`.
    pub(super) fn of(self: &Arc<Self>, shard: &ShardId, limit: u64, time: i64) -> AccessTimes {
        let names = [shard.org.as_str(), "/", shard.namespace.as_str()];
        AccessTimes {
            table: Arc::clone(self),
            seed: names.iter().fold(0, |sum, name| crc32c::crc32c_append(sum, name.as_bytes())),
            bucket_count: (limit / CACHE_BYTES_PER_ENTRY / BUCKET_ENTRIES as u64).clamp(1, self.bucket_count as u64),
            // Rounded up, so that a use ranks after the writes before it.
            tick: (time >> TICK_BITS) + 1,
        }
    }
}

/// One cache's range of the table.
#[derive(Clone)]
pub(super) struct AccessTimes {
    table: Arc<AccessTable>,
    seed: u32,
    bucket_count: u64,
    tick: i64,
}

impl AccessTimes {
    pub(super) fn touch(&self, key: &str) {
        self.insert(u64::from(self.hash(key)) << u32::BITS | u64::from(self.tick as u32));
    }

    /// In the cluster's time.
    pub(super) fn last_use(&self, key: &str) -> Option<i64> {
        let hash = self.hash(key);
        let access = self.bucket(self.index_of(hash)).find(|access| hash_of(*access) == hash)?;
        Some((self.tick + LEAD_TICKS - i64::from(self.age(access))) << TICK_BITS)
    }

    /// Encodes the `count` latest entries for [`Self::merge`] on another node.
    pub(super) fn latest(&self, count: usize) -> Vec<u8> {
        let mut found = Vec::new();
        let keep_latest = |found: &mut Vec<Access>| {
            if found.len() > count {
                found.select_nth_unstable_by_key(count, |access| self.age(*access));
                found.truncate(count);
            }
        };
        for index in (0..self.bucket_count).map(|offset| self.index_at(offset)) {
            // The others are of another cache.
            found.extend(self.bucket(index).filter(|access| self.index_of(hash_of(*access)) == index));
            if found.len() / 2 > count {
                keep_latest(&mut found);
            }
        }
        keep_latest(&mut found);
        found.into_iter().flat_map(Access::to_le_bytes).collect()
    }

    pub(super) fn merge(&self, encoded: &[u8]) {
        encoded.as_chunks().0.iter().for_each(|bytes| self.insert(Access::from_le_bytes(*bytes)));
    }

    fn insert(&self, access: Access) {
        let (index, mut buckets) = (self.index_of(hash_of(access)), self.table.buckets.lock());
        let entries = buckets.get_mut(index).into_iter().flatten();
        if let Some(entry) = entries.max_by_key(|entry| (hash_of(**entry) == hash_of(access), self.age(**entry)))
            && self.age(access) < self.age(*entry)
        {
            *entry = access;
        }
    }

    fn bucket(&self, index: usize) -> impl Iterator<Item = Access> {
        let bucket = self.table.buckets.lock().get(index).copied();
        bucket.into_iter().flatten().filter(|access| *access != 0)
    }

    fn age(&self, access: Access) -> u32 {
        if access == 0 { u32::MAX } else { ((self.tick + LEAD_TICKS) as u32).wrapping_sub(access as u32) }
    }

    /// The same on all nodes. The multiplication spreads the checksums of similar keys.
    fn hash(&self, key: &str) -> u32 {
        crc32c::crc32c_append(self.seed, key.as_bytes()).wrapping_mul(0x9e37_79b1)
    }

    fn index_of(&self, hash: u32) -> usize {
        self.index_at((u64::from(hash) * self.bucket_count) >> u32::BITS)
    }

    fn index_at(&self, offset: u64) -> usize {
        ((u64::from(self.seed) + offset) % self.table.bucket_count as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ticks wrap around at 500.
    fn time(tick: i64) -> i64 {
        ((100 << u32::BITS) - 500 + tick) << TICK_BITS
    }

    fn at(table: &Arc<AccessTable>, namespace: &str, tick: i64) -> AccessTimes {
        table.of(&ShardId::parse("acme", namespace).unwrap(), 1 << 20, time(tick) - 1)
    }

    #[test]
    fn a_full_table_forgets_the_oldest_uses() {
        let table = AccessTable::new(128 * ACCESS_BYTES);
        (0..520).for_each(|n| at(&table, "cache", n).touch(&n.to_string()));
        let last_use = |n: i64| at(&table, "cache", 600).last_use(&n.to_string());
        assert!((0..100).all(|n| last_use(n).is_none()));
        assert!((490..520).all(|n| last_use(n) == Some(time(n))));
    }

    #[test]
    fn another_node_takes_over_the_latest_uses_of_one_cache() {
        let (there, here) = (AccessTable::new(1 << 16), AccessTable::new(1 << 20));
        for n in 0..100 {
            at(&there, "cache", n).touch(&n.to_string());
            at(&there, "other", 100 + n).touch(&n.to_string());
        }
        // This node's clock is behind.
        let times = at(&here, "cache", 98);
        ["97", "99"].into_iter().for_each(|key| times.touch(key));
        times.merge(&at(&there, "cache", 200).latest(4));
        let expected = [None, Some(96), Some(98), Some(98), Some(99)].map(|tick| tick.map(time));
        assert_eq!(["95", "96", "97", "98", "99"].map(|key| times.last_use(key)), expected);
    }
}
