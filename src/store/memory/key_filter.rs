//! A Bloom filter of the keys in a large shard file, so that a new key is known to be absent without a search of the file.
//!
//! The applier builds it in steps: each new key that it writes pays for reading a few old ones. So a shard that gets no new keys has no
//! filter, and is not scanned. Like a cached row, a filter holds for one cache generation.

use std::sync::Arc;

use fastbloom::BloomFilter;
use parking_lot::RwLock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::cache::CacheGeneration;
use crate::types::{Key, Seeded};

/// The index of a file with fewer rows fits into a reader's page cache.
pub(in crate::store) const FILTERED_ROWS_MIN: usize = 16_384;
/// Reading this many keys in order costs about as much as one search for an absent key.
const SCANNED_KEYS_PER_NEW_KEY: usize = 32;
/// A new filter has room for this many times the file's rows, if there is memory for that.
const GROWTH_FACTOR: usize = 3;
/// A filter is full at one key for each byte. It then has 2.4 % false positives.
const HASHES: u32 = 4;

/// The filter of one shard, if it has one.
#[derive(Debug, Default)]
pub(crate) struct KeyFilter(RwLock<Option<FilteredKeys>>);

#[derive(Debug)]
struct FilteredKeys {
    generation: CacheGeneration,
    bloom: BloomFilter<Seeded>,
    /// Roughly how many different keys were inserted.
    count: usize,
    /// Where the scan of the file goes on. `None` once the filter has all keys.
    scan_from: Option<Vec<u8>>,
    /// One permit for each byte.
    memory: OwnedSemaphorePermit,
}

/// A file just after a batch was written to it.
pub(crate) struct WrittenFile {
    pub(crate) generation: CacheGeneration,
    /// Estimates of its rows, and of those that the batch has added.
    pub(crate) rows: usize,
    pub(crate) new_rows: usize,
}

impl KeyFilter {
    /// Whether the file of this generation surely has no row of the key. Never waits.
    pub(crate) fn excludes(&self, generation: CacheGeneration, key: &Key) -> bool {
        let Some(filter) = self.0.try_read() else { return false };
        filter.as_ref().is_some_and(|keys| {
            keys.generation == generation && keys.scan_from.is_none() && !keys.bloom.contains(key.as_str().as_bytes())
        })
    }

    /// Adds the keys of a batch, and goes on building the filter. Call it for every batch, while the writer is still held.
    ///
    /// `scan` visits up to so many keys of the file from the given one on, and returns the next. If it fails, the filter is dropped.
    pub(crate) fn add_batch<'a, E>(
        &self,
        file: &WrittenFile,
        written: impl Iterator<Item = &'a Key>,
        memory: &Arc<Semaphore>,
        scan: impl FnOnce(&[u8], usize, &mut dyn FnMut(&[u8])) -> Result<Option<Vec<u8>>, E>,
    ) -> Result<(), E> {
        let mut filter = self.0.write();
        let mut current = filter.take().filter(|keys| keys.generation == file.generation);
        let outgrown_at = current.take_if(|keys| keys.count > keys.memory.num_permits()).map_or(0, |keys| keys.count);
        if current.is_none() && file.rows >= FILTERED_ROWS_MIN && file.new_rows > 0 {
            current = FilteredKeys::new(file.generation, file.rows.max(outgrown_at), memory);
        }
        let Some(mut keys) = current else { return Ok(()) };
        written.for_each(|key| keys.insert(key.as_str().as_bytes()));
        if let Some(from) = keys.scan_from.take() {
            let limit = file.new_rows.saturating_mul(SCANNED_KEYS_PER_NEW_KEY);
            keys.scan_from = scan(&from, limit, &mut |key| keys.insert(key))?;
        }
        *filter = Some(keys);
        Ok(())
    }

    pub(crate) fn clear(&self) {
        *self.0.write() = None;
    }
}

impl FilteredKeys {
    /// `None` if the memory that is left would not let the file grow by an eighth.
    fn new(generation: CacheGeneration, rows: usize, memory: &Arc<Semaphore>) -> Option<Self> {
        let bytes = rows.saturating_mul(GROWTH_FACTOR).min(memory.available_permits()).max(rows + rows / 8);
        let memory = Arc::clone(memory).try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()?;
        let bloom = BloomFilter::with_num_bits(8 * bytes).hasher(Seeded::default()).hashes(HASHES);
        Some(Self { generation, bloom, count: 0, scan_from: Some(Vec::new()), memory })
    }

    fn insert(&mut self, key: &[u8]) {
        self.count += usize::from(!self.bloom.insert(key));
    }
}
