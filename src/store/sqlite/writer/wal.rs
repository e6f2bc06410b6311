//! Checkpoints, syncs and closes a shard file.
//!
//! SQLite appends each transaction to the file's write-ahead log (*WAL*). A *checkpoint* copies the WAL's pages into the file.
//!
//! A *frame* here is one committed change of a row, as elsewhere in the store, and not SQLite's term for a page in the WAL. The applier
//! writes frames in numbered *batches*.
//!
//! SQLite takes a damaged page in the WAL for its end, and reports no error. So a file can keep a *sync count*, which rises before each
//! checkpoint or sync and is recorded elsewhere after it. A file with a lower count than the record has lost what it once had.
//! The count is zero until it first rises, to a random number. So it also tells one file from another.

use std::fmt::Debug;
use std::path::Path;

use rusqlite::config::DbConfig;

use super::Writer;
use crate::store::directory::files;
use crate::store::error::Error;
use crate::store::sqlite::schema;
use crate::store::sqlite::upserts::FrameWithRowid;

/// The WAL is checkpointed after about this many bytes. Its file size is no guide, because it is reused from the start
/// without shrinking.
pub(super) const WAL_BYTES_SOFT_MAX: u64 = 4 * 1024 * 1024;
/// A file that is evicted to open another keeps a WAL of up to this size, rather than wait for a checkpoint.
const LEFTOVER_WAL_BYTES_MAX: u64 = 256 * 1024;
/// The page size, unless another program created the file.
const PAGE_BYTES: u64 = 4096;
/// What a changed row or a commit adds to the WAL beside its value, roughly: a page of the table and one of its index.
pub(super) const WAL_BYTES_PER_ROW: u64 = 8 * 1024;

/// A key in the table `outrigger_meta` that is written only to give the next checkpoint something to copy. Nothing reads it.
const FORCE_SYNC_MARKER: &str = "brought_in";

/// The write-ahead log that was left beside a closed shard file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LeftoverWal {
    /// No WAL was left, as far as is known.
    #[default]
    None,
    /// A durable WAL. Another program that is the last to close the file checkpoints and removes it (<https://www.sqlite.org/wal.html>).
    Synced(WalEnd),
    /// A WAL that is perhaps not durable yet.
    Unsynced(WalEnd),
}

/// What the file says of itself at the end of its WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WalEnd {
    pub(crate) batch: u64,
    pub(crate) sync_count: i64,
}

/// Keeps a file's sync count outside the file.
pub(crate) trait SyncRecorder: Debug + Send {
    /// The file has this count durably.
    fn record_sync_count(&self, count: i64);
}

impl Writer {
    /// Returns whether it has risen. It does not on a full disk.
    fn raise_sync_count(&mut self) -> Result<bool, Error> {
        if self.sync_recorder.is_none() {
            return Ok(false);
        }
        let next = if self.sync_count == 0 { rand::random() } else { self.sync_count.wrapping_add(1) };
        let raised = schema::set_meta(&self.conn, schema::SYNC_COUNT_KEY, next);
        let has_risen = self.ignore_transient_error("writing", raised)?.is_some();
        if has_risen {
            self.sync_count = next;
        }
        Ok(has_risen)
    }

    /// Counts what these frames added to the WAL, and checkpoints it once it is long.
    pub(super) fn checkpoint_if_wal_is_long(&mut self, frames: &[FrameWithRowid<'_>]) -> Result<(), Error> {
        let value_bytes: usize = frames.iter().map(|frame| frame.pending.op.value_bytes()).sum();
        let writes = u64::try_from(frames.len() + 1).unwrap_or(u64::MAX / WAL_BYTES_PER_ROW);
        self.wal_bytes += writes * WAL_BYTES_PER_ROW + u64::try_from(value_bytes).unwrap_or(0);
        if self.wal_bytes > WAL_BYTES_SOFT_MAX {
            // The estimate counts a page per row, but many rows may share one. Measure the real size.
            self.wal_bytes = self.uncopied_wal_bytes().unwrap_or(self.wal_bytes);
        }
        if self.wal_bytes > WAL_BYTES_SOFT_MAX {
            self.checkpoint_passive()?;
        }
        Ok(())
    }

    /// Records that another program has checkpointed the WAL, possibly without syncing.
    pub(crate) fn mark_unsynced(&mut self) {
        self.is_unsynced = true;
        // Count as having written since our own last checkpoint, so that `ensure_checkpoint_syncs` acts.
        self.wal_bytes = self.wal_bytes.max(1);
    }

    /// How much of the WAL is not in the file yet, in bytes.
    fn uncopied_wal_bytes(&self) -> rusqlite::Result<u64> {
        // Column 1 is the number of pages in the WAL, and column 2 the number already copied into the file.
        let pages = |row: &rusqlite::Row<'_>| Ok(row.get::<_, i64>(1)? - row.get::<_, i64>(2)?);
        let pages = self.conn.query_row("PRAGMA wal_checkpoint(NOOP)", [], pages)?;
        Ok(u64::try_from(pages).unwrap_or(0) * PAGE_BYTES)
    }

    /// Copies what it can of the WAL into the file without waiting for anyone. A full disk is no failure here: the
    /// WAL keeps what could not be copied.
    pub(super) fn checkpoint_passive(&mut self) -> Result<(), Error> {
        self.checkpoint_and_sync(false)
    }

    fn checkpoint_and_sync(&mut self, must_sync: bool) -> Result<(), Error> {
        // A WAL that is cut short after this would hide the file's newer pages behind its older ones.
        let has_new_count = self.raise_sync_count()?;
        self.wal_bytes = 0;
        let done = self.conn.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(()));
        self.ignore_transient_error("checkpointing", done)?;
        if must_sync || has_new_count {
            files::sync_wal(&*self.disk, &self.path)?;
            self.sync_directories()?;
            self.sync_recorder.iter().for_each(|recorder| recorder.record_sync_count(self.sync_count));
        }
        Ok(())
    }

    /// Empties the WAL into the file, waiting up to the busy timeout for readers. Returns false if a reader blocked it.
    pub(crate) fn checkpoint_truncate(&mut self) -> Result<bool, Error> {
        let busy = self.conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, i64>(0));
        busy.map(|busy| busy == 0).map_err(Error::sqlite("checkpointing", &self.path))
    }

    /// Makes every batch applied so far survive the loss of power.
    ///
    /// SQLite's checkpoint syncs the WAL before it copies from it, and the file before the WAL is reused; so what the
    /// file lacks is in the WAL, and a synced WAL is enough.
    pub(crate) fn sync(&mut self) -> Result<(), Error> {
        if !self.is_unsynced {
            return Ok(());
        }
        self.save_digest()?;
        self.ensure_checkpoint_syncs()?;
        self.checkpoint_and_sync(true)?;
        self.is_unsynced = false;
        Ok(())
    }

    /// Another program's checkpoint may have synced nothing (`PRAGMA synchronous = OFF`). If it left nothing to copy, this writes one
    /// more row, so that our next checkpoint syncs the whole file.
    pub(super) fn ensure_checkpoint_syncs(&self) -> Result<(), Error> {
        let uncopied_bytes = self.uncopied_wal_bytes().map_err(Error::sqlite("checkpointing", &self.path))?;
        let has_written_since_own_checkpoint = self.wal_bytes > 0;
        let was_checkpointed_by_other_program = has_written_since_own_checkpoint && uncopied_bytes == 0;
        if was_checkpointed_by_other_program {
            schema::set_meta(&self.conn, FORCE_SYNC_MARKER, 1).map_err(Error::sqlite("writing", &self.path))?;
        }
        Ok(())
    }

    /// Closes the file. A short WAL is left beside it, because a checkpoint takes several syncs.
    pub(crate) fn close_leaving_wal(mut self) -> Result<LeftoverWal, Error> {
        let is_short = (1..=LEFTOVER_WAL_BYTES_MAX).contains(&self.wal_bytes);
        if !is_short {
            return self.sync().map(|()| LeftoverWal::None);
        }
        self.save_digest()?;
        if self.is_unsynced {
            self.raise_sync_count()?;
        }
        let no_checkpoint = DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE;
        self.conn.set_db_config(no_checkpoint, true).map_err(Error::sqlite("closing", &self.path))?;
        let end = WalEnd { batch: self.batch, sync_count: self.sync_count };
        Ok(if self.is_unsynced { LeftoverWal::Unsynced(end) } else { LeftoverWal::Synced(end) })
    }

    /// Closes a file that failed: nothing more is written to it.
    pub(crate) fn abandon(self) {
        schema::abandon(&self.conn);
    }

    /// Syncs the directory entries of the file and its WAL, once. A crashed process may have created them without
    /// syncing.
    pub(super) fn sync_directories(&mut self) -> Result<(), Error> {
        if !self.is_directory_synced {
            let org_directory = self.path.parent();
            let data_directory = org_directory.and_then(Path::parent);
            for directory in [org_directory, data_directory].into_iter().flatten() {
                files::sync_directory(&*self.disk, directory)?;
            }
            self.is_directory_synced = true;
        }
        Ok(())
    }
}
