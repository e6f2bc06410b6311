//! A shard's access to the row cache, which holds rows as they are in the shard's file.
//!
//! It goes through the overlay, because a row may be cached only if the file has not changed since the row was read, and the overlay
//! tracks that in a [`FileVersion`]. The version changes in two ways:
//!
//! - The applier has written a *batch* of frames. It updates the cache for their keys, so the other cached rows stay valid.
//! - Rows have changed in any other way. The shard then gets a new *cache generation*, which is part of every cache key. That invalidates
//!   all its cached rows.

use super::{FileVersion, FrameBatch, Overlay};
use crate::store::StoredRow;
use crate::store::memory::cache::{CacheGeneration, CacheLookup, RowHeader};
use crate::types::Key;

impl Overlay {
    /// Looks up the key in the cache and the key filter. The result is never older than `file_version`. Does not need the overlay's lock.
    pub(crate) fn cached_row(&self, file_version: FileVersion, key: &Key) -> CacheLookup {
        if file_version.is_empty {
            return CacheLookup::Absent;
        }
        match self.cache.get(file_version.cache_generation, key) {
            CacheLookup::Miss if self.key_filter.excludes(file_version.cache_generation, key) => CacheLookup::Absent,
            found => found,
        }
    }

    /// Returns a function that looks up cached rows, for the applier that is about to write `batch`. The applier must hold the file's write
    /// connection. If the cache was invalidated after the batch was taken, every lookup misses.
    pub(crate) fn cache_lookup_for_applier(&self, batch: &FrameBatch) -> impl Fn(&Key) -> CacheLookup {
        let file_version = self.state.lock().file_version;
        let is_cache_valid = file_version.cache_generation == batch.cache_generation;
        move |key| if is_cache_valid { self.cached_row(file_version, key) } else { CacheLookup::Miss }
    }

    /// The same for any other holder of the file's write connection. While a batch is being written, every lookup misses, because its
    /// rows may already be in the file but not yet in the cache.
    pub(crate) fn cache_lookup_for_other_writer(&self) -> impl Fn(&Key) -> CacheLookup {
        let state = self.state.lock();
        let file_version = state.in_flight_seq.is_none().then_some(state.file_version);
        move |key| file_version.map_or(CacheLookup::Miss, |file_version| self.cached_row(file_version, key))
    }

    /// The same for a snapshot that is opened after this call. Lookups miss as soon as the file may differ from what it is now.
    pub(crate) fn cache_lookup_for_snapshot(&self) -> impl Fn(&Key) -> CacheLookup {
        let version_at_rest = || {
            let state = self.state.lock();
            state.in_flight_seq.is_none().then_some(state.file_version)
        };
        let at_first = version_at_rest();
        move |key| {
            let found = at_first.map(|file_version| self.cached_row(file_version, key));
            found.filter(|_| version_at_rest() == at_first).unwrap_or(CacheLookup::Miss)
        }
    }

    /// Caches a row that was read from the file. `file_version` must have been taken before that read.
    pub(crate) fn cache_row(&self, file_version: FileVersion, key: &Key, row: &Option<StoredRow>) {
        let state = self.state.lock();
        // If the file has changed since then, the row may be outdated.
        if state.file_version == file_version {
            self.cache.insert(file_version.cache_generation, key, row.clone());
        }
    }

    pub(crate) fn cached_header(&self, file_version: FileVersion, key: &Key) -> Option<RowHeader> {
        self.cache.header(file_version.cache_generation, key)
    }

    /// [`Self::cache_row`] for a row whose value was not read.
    pub(crate) fn cache_header(&self, file_version: FileVersion, key: &Key, header: &RowHeader) {
        let state = self.state.lock();
        if state.file_version == file_version {
            self.cache.insert_header(file_version.cache_generation, key, header.clone());
        }
    }

    /// Invalidates the shard's cached rows. Call it if rows of the file may have changed other than by a batch.
    pub(crate) fn invalidate_cached_rows(&self) {
        self.state.lock().invalidate_cache(&self.cache);
    }

    /// Changes with each invalidation.
    pub(crate) fn cache_generation(&self) -> CacheGeneration {
        self.state.lock().file_version.cache_generation
    }

    /// Records whether the file has any rows, as it is opened.
    pub(crate) fn file_opened(&self, is_empty: bool) {
        self.state.lock().file_version.is_empty = is_empty;
    }

    /// Records that there is no file any more.
    pub(crate) fn file_gone(&self) {
        let mut state = self.state.lock();
        state.invalidate_cache(&self.cache);
        state.file_version.is_empty = true;
    }
}
