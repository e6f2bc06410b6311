//! Writes the rows of a peer's snapshot, which come in key order.
//!
//! Their pages are written once. But each transaction and each checkpoint rewrites most of an index that has another order, such as that
//! of the expiry times. So both are large here.

use super::Writer;
use super::wal::WAL_BYTES_SOFT_MAX;
use crate::store::error::Error;
use crate::store::memory::cache::CacheLookup;
use crate::store::memory::overlay::FrameBatch;
use crate::store::sqlite::{queries, schema, upserts};
use crate::types::Key;

/// The WAL is checkpointed at a third of the file's size, or at this many bytes.
const BULK_WAL_BYTES_MAX: u64 = 256 * 1024 * 1024;

impl Writer {
    pub(crate) fn set_snapshot_position(&mut self, position: Option<&str>) -> Result<(), Error> {
        self.is_unsynced = true;
        schema::set_snapshot_position(&self.conn, position).map_err(Error::sqlite("writing", &self.path))
    }

    /// As [`Writer::apply`], in one transaction, with a page cache of `cache_bytes`.
    pub(crate) fn apply_in_bulk(&mut self, batch: &FrameBatch, cache_bytes: usize) -> Result<(), Error> {
        let file_bytes = queries::used_bytes(&self.conn).map_err(Error::sqlite("sizing", &self.path))?;
        // Nearly all rows are new, so they are not looked for one by one.
        let frames = upserts::in_file_order(&mut self.conn, &batch.frames, false)
            .map_err(Error::sqlite("reading", &self.path))?;
        let stored = queries::stored_keys_among(&self.conn, frames.iter().map(|frame| frame.key))
            .map_err(Error::sqlite("reading", &self.path))?;
        let lookup = |key: &Key| stored.binary_search(&key).map_or(CacheLookup::Absent, |_| CacheLookup::Miss);
        self.set_cache(cache_bytes)?;
        self.wal_bytes_max = (file_bytes / 3).clamp(WAL_BYTES_SOFT_MAX, BULK_WAL_BYTES_MAX);
        let applied = self.apply_in_one_transaction(batch.number, &frames, lookup, false);
        self.wal_bytes_max = WAL_BYTES_SOFT_MAX;
        applied.and(self.set_cache(schema::CACHE_BYTES))
    }
}
