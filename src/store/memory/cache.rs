//! The row cache: recently used rows of the shard files, so that votes and reads need not query SQLite again.
//!
//! A read looks in the overlay, then here, then in the file. The cache is filled in two ways, both in `overlay/cached_rows.rs` and
//! `Overlay::finish_batch`:
//!
//! - A read that misses caches the row that it found in the file, unless the file has changed in the meantime.
//! - The applier writes frames to the file, then caches their rows, and only then removes them from the overlay.
//!
//! One cache serves all shards, so one bound covers all of them. Absence is cached too, because each step of a key's first write
//! looks the key up. Of a large row it may have only the *header*: all but the bytes of its value.
//!
//! Each shard has a cache *generation*, a number that is part of every cache key. Any change to a file other than applying
//! frames starts a new generation, and leaves the entries of the old one to be evicted.

use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{Equivalent, OptionsBuilder, Weighter};

use crate::store::StoredRow;
use crate::store::update::Op;
use crate::types::{Key, Seeded, Value};

/// The default size of the row cache.
pub(crate) const CACHE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// What an entry costs beside its key and value, roughly.
const ENTRY_OVERHEAD_BYTES: usize = 192;
/// An estimate, used only to size the hash tables.
const TYPICAL_ENTRY_BYTES: usize = 512;
/// The minimum number of partitions. A row of a quarter of the cache is thus never cached: it would evict too many
/// others.
const PARTITIONS_MIN: usize = 4;
const PARTITIONS_PER_CORE: usize = 4;
/// How much of a partition one row may fill. It is just below the 97 % above which `quick_cache` refuses an entry.
const USABLE_PERCENT: usize = 96;

/// How long the cache stays enlarged after a transaction with very many keys has begun. Each phase of its round reads
/// all its rows.
const ENLARGED_FOR: Duration = Duration::from_secs(60);

/// A cache that holds less than this is not cleared: an idle node reads a few rows of its own all the time.
const CLEAR_THRESHOLD_BYTES: u64 = 64 * 1024;

/// The result of looking up a key's row in the cache.
#[derive(Debug)]
pub(crate) enum CacheLookup {
    /// Not cached: the file has to be read.
    Miss,
    /// The file is known to have no row of the key.
    Absent,
    Row(StoredRow),
}

impl CacheLookup {
    /// The row, which `read` gets from the file after a miss.
    pub(crate) fn or_read<E>(
        self,
        read: impl FnOnce() -> Result<Option<StoredRow>, E>,
    ) -> Result<Option<StoredRow>, E> {
        match self {
            Self::Miss => read(),
            Self::Absent => Ok(None),
            Self::Row(row) => Ok(Some(row)),
        }
    }

    /// `None` after a miss, and otherwise the row, if there is one.
    #[cfg(test)]
    pub(crate) fn into_hit(self) -> Option<Option<StoredRow>> {
        self.or_read(|| Err(())).ok()
    }
}

/// The generation of a file's rows. It changes whenever they change other than through the overlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct CacheGeneration(u64);

#[derive(Debug, Clone, PartialEq, Eq)]
struct CacheKey(CacheGeneration, Key);

impl Hash for CacheKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        CacheKeyRef(self.0, &self.1).hash(state);
    }
}

/// A [`CacheKey`] that borrows its key.
#[derive(Hash)]
struct CacheKeyRef<'a>(CacheGeneration, &'a Key);

impl Equivalent<CacheKey> for CacheKeyRef<'_> {
    fn equivalent(&self, cache_key: &CacheKey) -> bool {
        self.0 == cache_key.0 && *self.1 == cache_key.1
    }
}

/// A row whose value is left empty, and that value's length.
pub(crate) type RowHeader = (StoredRow, u32);

#[derive(Debug, Clone)]
enum CachedRow {
    Whole(Option<StoredRow>),
    Header(Box<RowHeader>),
}

#[derive(Debug, Clone)]
struct RowWeigher;

impl Weighter<CacheKey, CachedRow> for RowWeigher {
    fn weight(&self, CacheKey(_, key): &CacheKey, cached: &CachedRow) -> u64 {
        let value = if let CachedRow::Whole(Some(row)) = cached { row.op.value_bytes() } else { 0 };
        u64::try_from(ENTRY_OVERHEAD_BYTES + key.as_str().len() + value).unwrap_or(u64::MAX)
    }
}

/// The cache of all shards of a store.
#[derive(Debug)]
pub(crate) struct RowCache {
    /// Write-locked only to swap in an empty cache. Clearing would keep the tables, which are nearly half of its memory.
    rows: RwLock<Entries>,
    bytes_max: usize,
    partitions: usize,
    /// A partition takes no longer value.
    value_bytes_max: usize,
    /// The next unused generation.
    next_generation: AtomicU64,
    enlarged_until: Mutex<Option<Duration>>,
}

type Entries = Cache<CacheKey, CachedRow, RowWeigher, Seeded, DefaultLifecycle<CacheKey, CachedRow>>;

impl RowCache {
    /// A cache of about the given size, for rows whose key and value have up to `row_bytes_max`.
    pub(crate) fn new(bytes_max: usize, row_bytes_max: usize) -> Self {
        let partitions =
            partition_count(bytes_max, row_bytes_max, std::thread::available_parallelism().map_or(1, usize::from));
        Self {
            rows: RwLock::new(new_entries(bytes_max, partitions)),
            bytes_max,
            partitions,
            value_bytes_max: bytes_max / partitions / 100 * USABLE_PERCENT,
            next_generation: AtomicU64::new(0),
            enlarged_until: Mutex::default(),
        }
    }

    /// Raises the capacity by `extra_bytes` for the time `ENLARGED_FOR`. `shrink_if_due` ends that.
    pub(crate) fn enlarge(&self, extra_bytes: usize, now: Duration) {
        *self.enlarged_until.lock() = Some(now + ENLARGED_FOR);
        self.rows.read().set_capacity(self.bytes_max.saturating_add(extra_bytes) as u64);
    }

    pub(crate) fn shrink_if_due(&self, now: Duration) {
        if self.enlarged_until.lock().take_if(|until| *until <= now).is_some() {
            self.rows.read().set_capacity(self.bytes_max as u64);
        }
    }

    /// Returns an unused generation.
    pub(crate) fn new_generation(&self) -> CacheGeneration {
        CacheGeneration(self.next_generation.fetch_add(1, Ordering::Relaxed))
    }

    /// What the file of this generation holds of the key.
    pub(crate) fn get(&self, generation: CacheGeneration, key: &Key) -> CacheLookup {
        match self.rows.read().get(&CacheKeyRef(generation, key)) {
            Some(CachedRow::Whole(row)) => row.map_or(CacheLookup::Absent, CacheLookup::Row),
            Some(CachedRow::Header(_)) | None => CacheLookup::Miss,
        }
    }

    /// `None` also if the whole row is cached.
    pub(crate) fn header(&self, generation: CacheGeneration, key: &Key) -> Option<RowHeader> {
        let CachedRow::Header(header) = self.rows.read().get(&CacheKeyRef(generation, key))? else { return None };
        Some(*header)
    }

    pub(crate) fn insert(&self, generation: CacheGeneration, key: &Key, row: Option<StoredRow>) {
        if let Some(row @ StoredRow { op: Op::Put(value), .. }) = &row
            && value.as_bytes().len() > self.value_bytes_max
            && let Ok(bytes) = u32::try_from(value.as_bytes().len())
        {
            let op = Op::Put(Value::from(Bytes::new()).with_type(value.value_type()).expiring(value.expires()));
            return self.insert_header(generation, key, (StoredRow { op, ..*row }, bytes));
        }
        self.rows.read().insert(CacheKey(generation, key.clone()), CachedRow::Whole(row.map(with_copied_value)));
    }

    pub(crate) fn insert_header(&self, generation: CacheGeneration, key: &Key, header: RowHeader) {
        self.rows.read().insert(CacheKey(generation, key.clone()), CachedRow::Header(Box::new(header)));
    }

    pub(crate) fn remove(&self, generation: CacheGeneration, key: &Key) {
        self.rows.read().remove(&CacheKeyRef(generation, key));
    }

    /// Releases the cache's memory and ends any enlargement, unless it holds very little.
    pub(crate) fn clear(&self) {
        if self.rows.read().weight() < CLEAR_THRESHOLD_BYTES {
            return;
        }
        let new = new_entries(self.bytes_max, self.partitions);
        let old = std::mem::replace(&mut *self.rows.write(), new);
        // Dropping is slow, so it happens outside the lock.
        drop(old);
    }
}

/// The number of cache partitions, each with its own lock: a power of two. More partitions mean less contention, but each must be
/// large enough for the largest row.
fn partition_count(bytes_max: usize, row_bytes_max: usize, cores: usize) -> usize {
    let wanted = (PARTITIONS_PER_CORE * cores).next_power_of_two();
    let usable_bytes = bytes_max / 100 * USABLE_PERCENT;
    let largest_rows_that_fit = usable_bytes / row_bytes_max.saturating_add(ENTRY_OVERHEAD_BYTES);
    // Round down to a power of two.
    let allowed: usize = 1 << largest_rows_that_fit.max(PARTITIONS_MIN).ilog2();
    wanted.min(allowed)
}

fn new_entries(bytes_max: usize, partitions: usize) -> Entries {
    let weight = u64::try_from(bytes_max).unwrap_or(u64::MAX);
    let items = (bytes_max / TYPICAL_ENTRY_BYTES).max(1);
    match OptionsBuilder::new().shards(partitions).estimated_items_capacity(items).weight_capacity(weight).build() {
        Ok(options) => Cache::with_options(options, RowWeigher, Seeded::default(), DefaultLifecycle::default()),
        // Unreachable: `build` fails only if a capacity is missing.
        Err(_) => Cache::with(items, weight, RowWeigher, Seeded::default(), DefaultLifecycle::default()),
    }
}

/// Copies the row's value. A value that came over a socket may be a slice of the read buffer, and would keep all of
/// that alive.
fn with_copied_value(row: StoredRow) -> StoredRow {
    match row.op {
        Op::Put(value) => {
            let unshared =
                Value::from(copy_value(value.as_bytes())).with_type(value.value_type()).expiring(value.expires());
            StoredRow { op: Op::Put(unshared), ..row }
        }
        Op::Del => row,
    }
}

/// Copies a value. A short one shares one allocation with its reference count, which saves a read one memory access: sixteen
/// pipelined reads take a seventh less time.
fn copy_value(value: &[u8]) -> Bytes {
    // Use the smallest of five fixed sizes that fits. A value above 480 bytes gets an ordinary allocation.
    let up_to_160 =
        || copy_inline::<32>(value).or_else(|| copy_inline::<96>(value)).or_else(|| copy_inline::<160>(value));
    let up_to_480 = || copy_inline::<288>(value).or_else(|| copy_inline::<480>(value));
    up_to_160().or_else(up_to_480).unwrap_or_else(|| Bytes::copy_from_slice(value))
}

/// Copies the value into an array of `N` bytes. `None` if it has more than `N` bytes.
fn copy_inline<const N: usize>(value: &[u8]) -> Option<Bytes> {
    let mut bytes = [0; N];
    bytes.get_mut(..value.len())?.copy_from_slice(value);
    Some(Bytes::from_owner(Inline { length: value.len(), bytes }))
}

struct Inline<const N: usize> {
    length: usize,
    bytes: [u8; N],
}

impl<const N: usize> AsRef<[u8]> for Inline<N> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.get(..self.length).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Ballot;

    /// The tables of a full cache take some 20 MiB, which an idle node should release.
    #[test]
    fn a_cache_that_was_cleared_is_as_small_as_a_new_one() {
        let cache = RowCache::new(1 << 20, 1 << 10);
        let table_bytes = || cache.rows.read().memory_used().total();
        let (new, generation) = (table_bytes(), cache.new_generation());
        for n in 0..20_000 {
            cache.insert(generation, &Key::parse(&format!("key-{n}")).unwrap(), None);
        }
        assert!(table_bytes() > new);
        cache.clear();
        assert_eq!(table_bytes(), new);
        // A nearly empty cache is kept, or an idle node would read its own few rows from the file again and again.
        let key = Key::parse("own").unwrap();
        cache.insert(generation, &key, None);
        cache.clear();
        assert!(cache.get(generation, &key).into_hit().is_some());
    }

    #[test]
    fn a_copy_is_the_same_whatever_its_length() {
        for length in 0..600 {
            let value: Vec<u8> = (0..length).map(|n| (n % 251) as u8).collect();
            assert_eq!(copy_value(&value), value);
        }
    }

    /// More cores mean more and smaller partitions, which must still take the largest row.
    #[test]
    fn the_largest_row_is_kept_however_many_cores_there_are() {
        let cache_key = CacheKey(CacheGeneration(0), Key::parse("k").unwrap());
        for (cores, bytes) in [(1, 1 << 20), (16, 1 << 20), (192, 1 << 20), (2, 6 << 20)] {
            let rows = new_entries(CACHE_BYTES_MAX, partition_count(CACHE_BYTES_MAX, bytes + 1, cores));
            rows.insert(
                cache_key.clone(),
                CachedRow::Whole(Some(StoredRow {
                    op: Op::Put(vec![0; bytes].into()),
                    upd: Ballot(1),
                    ballot: Ballot(1),
                })),
            );
            assert!(rows.get(&cache_key).is_some(), "{cores} cores");
        }
    }

    #[test]
    fn an_enlarged_cache_keeps_more_rows_for_a_while() {
        let cache = RowCache::new(64 * 1024, 64);
        let (generation, keys) = (cache.new_generation(), || (0..2_000).map(|n| Key::parse(&n.to_string()).unwrap()));
        cache.enlarge(96 << 20, Duration::ZERO);
        keys().for_each(|key| cache.insert(generation, &key, None));
        let kept_at = |now| {
            cache.shrink_if_due(now);
            keys().filter_map(|key| cache.get(generation, &key).into_hit()).count()
        };
        assert_eq!(kept_at(ENLARGED_FOR / 2), 2_000);
        assert!(kept_at(ENLARGED_FOR) <= 64 * 1024 / ENTRY_OVERHEAD_BYTES);
    }
}
