//! A shard's part in a *snapshot*: all its rows, sent to another node in key order (`quorum/catch_up/snapshot.rs`).
//!
//! The receiver takes them as frames that no journal keeps. So they are durable only after `sync_snapshot`. Only the fetch that has the
//! shard's turn for rows loads or syncs a snapshot.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outrigger_protocol::store::old_rows::ShardFileId;
use parking_lot::Mutex;

use super::Shard;
use crate::store::memory::overlay::Visibility;
use crate::store::sqlite::expiry_index::{BUILD_BYTES_PER_ROW, SortPermit};
use crate::store::sqlite::writer::Writer;
use crate::store::sqlite::{queries, schema};
use crate::store::{Error, StoredRow};
use crate::types::Key;

/// How far a snapshot has come.
#[derive(Debug, Clone, Default)]
pub(crate) struct SnapshotProgress {
    /// The last key that is in the file.
    pub(crate) after: Option<Key>,
    pub(crate) rows: u64,
    pub(crate) is_done: bool,
    /// Progress ends with its file.
    file: Option<ShardFileId>,
}

#[derive(Debug, Default)]
pub(super) struct TransferState {
    progress: Mutex<SnapshotProgress>,
    is_loading: AtomicBool,
    is_claimed: AtomicBool,
    has_unsynced_rows: AtomicBool,
}

/// Keeps a flag set for as long as it lives.
pub(crate) struct FlagGuard<'a>(&'a AtomicBool);

impl<'a> FlagGuard<'a> {
    fn set(flag: &'a AtomicBool) -> Self {
        flag.store(true, Ordering::SeqCst);
        Self(flag)
    }
}

impl Drop for FlagGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

impl Shard {
    /// The file's next rows in key order, tombstones included: up to `rows_max`, or until they have `bytes_max`. Before the first, all
    /// earlier commits are written to the file. Blocking.
    pub(crate) fn rows_after(
        &self,
        after: Option<&Key>,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Key, StoredRow)>, Error> {
        self.check_usable()?;
        // What a stuck file lacks is left to the comparison that follows a snapshot.
        if after.is_none() && self.stuck_reason().is_none() {
            self.flush()?;
        }
        self.file_rows_after(after, rows_max, bytes_max)
    }

    fn file_rows_after(
        &self,
        after: Option<&Key>,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Key, StoredRow)>, Error> {
        let read = |conn: &_| queries::rows_after(conn, after, rows_max, bytes_max);
        let reader = self.check_fatal(self.file()?.scanner())?;
        self.check_fatal(reader.run(|conn| read(conn).map_err(Error::sqlite("listing", self.path()))))
    }

    /// Some of the next rows in key order, within the same bounds, and none at the end. They include all earlier commits, be they in the
    /// file or not. Blocking.
    pub(crate) fn committed_rows_after(
        &self,
        mut after: Option<Key>,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Key, StoredRow)>, Error> {
        self.check_usable()?;
        // This loads the GC floor.
        self.file()?;
        loop {
            // The order matters. A frame leaves the overlay once it is in the file, and the floor rises above it after that.
            let floor = self.gc_floor();
            let range = queries::KeyRange::between(after.as_ref(), None);
            let overlay = range.copy_overlay(Visibility::Committed, &self.state.overlay, rows_max, || ());
            let mut rows = BTreeMap::from_iter(self.file_rows_after(after.as_ref(), rows_max, bytes_max)?);
            let last_frame = overlay.frames.last().filter(|_| !overlay.complete).map(|(key, _)| key);
            let last = rows.keys().next_back().into_iter().chain(last_frame).min().cloned();
            for (key, pending) in overlay.frames {
                if pending.supersedes(rows.get(&key), floor) {
                    rows.insert(key, pending.to_stored());
                }
            }
            let mut bytes = 0;
            let fits = |(key, row): &(Key, StoredRow)| {
                let had_room = bytes < bytes_max;
                bytes += key.as_str().len() + row.op.value_bytes();
                had_room && last.as_ref().is_none_or(|last| key <= last)
            };
            let rows: Vec<_> = rows.into_iter().take(rows_max).take_while(fits).collect();
            if !rows.is_empty() || last.is_none() {
                return Ok(rows);
            }
            after = last;
        }
    }

    /// How far this file's snapshot has come.
    pub(crate) fn snapshot_progress(&self) -> SnapshotProgress {
        let (progress, file) = (self.state.transfer.progress.lock(), Some(self.file_id()));
        if progress.file == file { progress.clone() } else { SnapshotProgress { file, ..SnapshotProgress::default() } }
    }

    pub(crate) fn set_snapshot_progress(&self, progress: SnapshotProgress) {
        *self.state.transfer.progress.lock() = progress;
    }

    /// Call it before the first row. While the guard lives, the shard's frames are written in bulk, and stay out of the change log.
    pub(crate) fn begin_loading(&self) -> FlagGuard<'_> {
        self.state.transfer.has_unsynced_rows.store(true, Ordering::SeqCst);
        FlagGuard::set(&self.state.transfer.is_loading)
    }

    /// Says that a fetch goes on with the snapshot, or syncs it. So it also counts as under way while no rows come.
    pub(crate) fn claim_snapshot(&self) -> FlagGuard<'_> {
        FlagGuard::set(&self.state.transfer.is_claimed)
    }

    pub(super) fn is_loading(&self) -> bool {
        self.state.transfer.is_loading.load(Ordering::SeqCst)
    }

    /// Whether reads may see rows that a crash would take back.
    pub(crate) fn has_unsynced_snapshot(&self) -> bool {
        self.state.transfer.has_unsynced_rows.load(Ordering::SeqCst)
    }

    /// Whether a search for expired values would read all rows. That is left to the other replicas then.
    pub(crate) fn lacks_expiry_index(&self) -> bool {
        self.state.lacks_expiry_index.load(Ordering::SeqCst)
    }

    /// Whether a task is loading a snapshot, taking it over from another, or syncing it.
    pub(crate) fn is_snapshot_under_way(&self) -> bool {
        self.is_loading() || (self.has_unsynced_snapshot() && self.state.transfer.is_claimed.load(Ordering::SeqCst))
    }

    /// See [`schema::snapshot_position`]. Blocking.
    pub(crate) fn snapshot_position(&self) -> Result<Option<String>, Error> {
        self.query("reading", schema::snapshot_position)
    }

    /// Waits until the rows up to `last_key` are in the file, notes that there, and returns the bytes that it uses. Blocking.
    pub(crate) fn flush_snapshot(&self, last_key: Option<&Key>) -> Result<u64, Error> {
        self.flush()?;
        self.set_snapshot_position(Some(last_key.map_or("", Key::as_str)))?;
        // The index is put off only while the disk has room to build it, twice over.
        if self.context().disk_budget.leaves_plenty(2 * self.index_build_bytes()?) {
            let mut writer = self.file()?.writer()?;
            self.state.lacks_expiry_index.store(true, Ordering::SeqCst);
            self.check_fatal(writer.remove_expiry_index())?;
        } else {
            self.restore_expiry_index()?;
        }
        self.used_bytes()
    }

    /// Builds the index if it is missing and the disk has room. Each scan for expired values tries again. Blocking.
    pub(super) fn restore_expiry_index(&self) -> Result<(), Error> {
        if !self.lacks_expiry_index() || !self.context().disk_budget.leaves_margins(self.index_build_bytes()?, 1) {
            return Ok(());
        }
        let (file, permit) = (self.file()?, SortPermit::acquire());
        let mut writer = file.writer()?;
        self.check_fatal(writer.build_expiry_index(&permit))?;
        self.state.lacks_expiry_index.store(false, Ordering::SeqCst);
        Ok(())
    }

    fn index_build_bytes(&self) -> Result<u64, Error> {
        Ok(self.counts_in_file()?.keys() * BUILD_BYTES_PER_ROW)
    }

    fn set_snapshot_position(&self, position: Option<&str>) -> Result<(), Error> {
        self.check_fatal(self.with_writer(|writer| writer.set_snapshot_position(position))?)
    }

    /// Indexes the rows so far, makes them durable, and gives back the WAL's space unless it is being read. Blocking.
    pub(crate) fn sync_snapshot(&self, is_done: bool) -> Result<(), Error> {
        self.flush()?;
        self.restore_expiry_index()?;
        self.sync()?;
        self.context().expected_files.sync(|shard| shard == self.id())?;
        if is_done {
            self.set_snapshot_position(None)?;
        }
        let truncated =
            self.with_writer(|writer| writer.with_busy_timeout(Duration::ZERO, Writer::checkpoint_truncate))?;
        self.check_fatal(truncated).map(drop)
    }

    /// Call it after `sync_snapshot`, in the same turn.
    pub(crate) fn mark_snapshot_synced(&self) {
        self.state.transfer.has_unsynced_rows.store(false, Ordering::SeqCst);
    }
}
