//! Writes the rows of a peer's snapshot, which come in key order, so that their pages are written once.

use std::time::Duration;

use super::{FileFault, Writer};
use crate::store::error::Error;
use crate::store::memory::cache::CacheLookup;
use crate::store::memory::overlay::FrameBatch;
use crate::store::sqlite::expiry_index::{self, SortPermit};
use crate::store::sqlite::{queries, schema, upserts};
use crate::types::Key;

impl Writer {
    pub(crate) fn set_snapshot_position(&mut self, position: Option<&str>) -> Result<(), Error> {
        self.is_unsynced = true;
        schema::set_snapshot_position(&self.conn, position).map_err(Error::sqlite("writing", &self.path))
    }

    pub(crate) fn remove_expiry_index(&mut self) -> Result<(), Error> {
        self.is_unsynced = true;
        expiry_index::remove(&self.conn).map_err(Error::sqlite("writing", &self.path))
    }

    pub(crate) fn build_expiry_index(&mut self, permit: &SortPermit) -> Result<(), Error> {
        self.is_unsynced = true;
        match expiry_index::build(&self.conn, &*self.disk, &self.path, permit) {
            Err(error) if FileFault::of(&*self.disk, &error) == FileFault::Fatal => Err(error),
            // Give back the WAL's space, also if the disk has turned out to be full.
            built => self.with_busy_timeout(Duration::ZERO, Self::checkpoint_truncate).and(built),
        }
    }

    /// As [`Writer::apply`]. Nearly all rows are new, so they are not looked for one by one.
    pub(crate) fn apply_in_bulk(&mut self, batch: &FrameBatch) -> Result<(), Error> {
        let keys = upserts::in_key_order(&batch.frames).into_iter().map(|frame| frame.key);
        let stored = queries::stored_keys_among(&self.conn, keys).map_err(Error::sqlite("reading", &self.path))?;
        let lookup = |key: &Key| stored.binary_search(&key).map_or(CacheLookup::Absent, |_| CacheLookup::Miss);
        self.apply(batch, lookup, false)
    }
}
