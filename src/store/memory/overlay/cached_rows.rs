//! Access to the row cache, which holds rows as they are in the shard's file.
//!
//! It goes through the overlay, because the overlay tracks the [`FileVersion`]: a row may be cached only if the file has not changed
//! since it was read.

use super::{FileVersion, FrameBatch, Overlay};
use crate::store::StoredRow;
use crate::store::memory::cache::InFile;
use crate::types::Key;

impl Overlay {
    /// The cached row of the key, as the file held it at this version or a later one. Does not need the overlay's lock.
    pub(crate) fn cached_row(&self, file_version: FileVersion, key: &Key) -> InFile {
        if file_version.is_empty { InFile::Absent } else { self.cache.get(file_version.cache_generation, key) }
    }

    /// A function that looks up cached rows, for the applier that is about to write `batch`. It must hold the file's write connection.
    pub(crate) fn cached_rows_before(&self, batch: &FrameBatch) -> impl Fn(&Key) -> InFile {
        let file_version = self.slots.lock().file_version;
        let is_cache_valid = file_version.cache_generation == batch.cache_generation;
        move |key| if is_cache_valid { self.cached_row(file_version, key) } else { InFile::Unknown }
    }

    /// A function that looks up cached rows, for any other holder of the file's write connection. A batch in flight may already be in the
    /// file but not in the cache, so every row is unknown then.
    pub(crate) fn cached_rows_under_writer(&self) -> impl Fn(&Key) -> InFile {
        let slots = self.slots.lock();
        let file_version = slots.in_flight.is_none().then_some(slots.file_version);
        move |key| file_version.map_or(InFile::Unknown, |file_version| self.cached_row(file_version, key))
    }

    /// Caches a row that was read from the file at this version or a later one.
    pub(crate) fn cache_row(&self, file_version: FileVersion, key: &Key, row: &Option<StoredRow>) {
        let slots = self.slots.lock();
        // A batch that was written since then may have changed the row.
        if slots.file_version == file_version {
            self.cache.insert(file_version.cache_generation, key, row.clone());
        }
    }

    /// Learns that rows of the file were changed, or may have been, other than by a batch.
    pub(crate) fn file_changed(&self) {
        self.slots.lock().invalidate_cache(&self.cache);
    }

    /// Learns whether the file has any rows, as it is opened.
    pub(crate) fn file_opened(&self, is_empty: bool) {
        self.slots.lock().file_version.is_empty = is_empty;
    }

    /// Learns that there is no file any more.
    pub(crate) fn file_gone(&self) {
        let mut slots = self.slots.lock();
        slots.invalidate_cache(&self.cache);
        slots.file_version.is_empty = true;
    }
}
