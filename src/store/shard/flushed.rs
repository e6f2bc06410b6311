//! The values that a flush has deleted, and that are still in the file (rule 31 of docs/protocol.md). Clients' reads leave them out. The
//! protocol sees them until their deletion is agreed on.
//!
//! The configuration has each flush's version. On the Raft log, the shard itself has it, as that of its [`flush_marker`].
//! This has nothing to do with `Shard::flush`, which writes frames to the file.

use std::sync::atomic::Ordering;

use super::Shard;
use crate::store::sqlite::queries::{self, FlushedValues};
use crate::store::sqlite::schema;
use crate::store::{Error, Stored, flushed_up_to};
use crate::types::{Ballot, Key};

/// While this key has a value, the clients' values of lower versions are flushed.
pub(crate) fn flush_marker() -> Key {
    Key::internal(format_args!("f"))
}

impl Shard {
    /// The version of the shard's last flush, or zero.
    pub(crate) fn flush_version(&self) -> Ballot {
        Ballot(self.state.flush_version.load(Ordering::SeqCst))
    }

    pub(in crate::store) fn set_flush_version(&self, version: Ballot) {
        self.state.flush_version.fetch_max(version.0, Ordering::SeqCst);
    }

    pub(in crate::store) fn reset_flush_version(&self) {
        self.state.flush_version.store(0, Ordering::SeqCst);
    }

    /// [`Stored::after_flush`] for a row of this shard.
    pub(crate) fn after_flush(&self, key: &Key, stored: Stored) -> Stored {
        stored.after_flush(flushed_up_to(key, self.flush_version()))
    }

    /// Whether the file has flushed values, by its counts. Blocking.
    pub(crate) fn has_flushed_values(&self) -> Result<bool, Error> {
        self.count_unflushed()?;
        let writer = self.file()?.writer()?;
        Ok(writer.counted_unflushed().is_some_and(|unflushed| unflushed.counts.keys() < writer.counts().keys()))
    }

    /// The flushed values among the next `limit` keys, each with its bytes, and the key after which to go on. A pass that begins
    /// without `after` sees all that was committed before. Blocking.
    pub(crate) fn flushed_values(&self, after: Option<&Key>, limit: usize) -> Result<FlushedValues, Error> {
        self.check_usable()?;
        if after.is_none() {
            self.flush()?;
        }
        let (reader, version) = (self.check_fatal(self.file()?.scanner())?, self.flush_version());
        let to_error = Error::sqlite("looking for flushed values in", self.path());
        self.check_fatal(reader.run(|conn| queries::flushed_values(conn, version, after, limit).map_err(to_error)))
    }

    /// Makes sure that the file has the counts of its values since the last flush. That takes a read of all rows if the file had such
    /// values before this node heard of the flush, and nothing otherwise. Blocking.
    pub(super) fn count_unflushed(&self) -> Result<(), Error> {
        let (version, to_error) = (self.flush_version(), || Error::sqlite("counting the rows of", self.path()));
        if version == Ballot::ZERO {
            return Ok(());
        }
        self.counts_in_file()?;
        let file = self.file()?;
        let is_counted = || self.check_fatal(file.writer()?.begin_and_save_unflushed(version));
        if is_counted()? {
            return Ok(());
        }
        let _one_scan_at_a_time = file.full_scan_lock.lock();
        if is_counted()? {
            return Ok(());
        }
        let counted = file.scanner()?.run(|conn| {
            let snapshot = conn.unchecked_transaction().map_err(to_error())?;
            let writer = file.writer()?;
            // SQLite takes the snapshot at the first read.
            schema::meta(&snapshot, "batch").map_err(to_error())?;
            let expected = writer.unflushed();
            drop(writer);
            Ok((expected, queries::count_unflushed(&snapshot, version).map_err(to_error())?))
        });
        let (expected, found) = self.check_fatal(counted)?;
        self.check_fatal(file.writer()?.correct_unflushed(expected.filter(|expected| expected.above == version), found))
    }
}
