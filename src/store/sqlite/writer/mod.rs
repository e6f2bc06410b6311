//! The single write connection of a shard file. It applies frames, raises the GC floor, repairs rows, and runs all
//! checkpoints.
//!
//! *Frames* are committed changes. The *GC floor* is the ballot up to which tombstones may be removed. The *log* is SQLite's write-ahead
//! log, and a *checkpoint* copies it into the file. The writer also keeps the *digest*, the checksums of the rows that peers compare, up
//! to date with every change.
//!
//! A *batch* is a numbered group of frames from the overlay, not a batch of the journal. A *meta key* is a row of the table
//! `outrigger_meta`. A *scrub* checks the rows for outside changes.

mod fault;
mod low_space;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, TransactionBehavior};

pub(crate) use self::fault::FileFault;
pub(crate) use self::low_space::Shrunk;
use super::deletions::{self, Dropped};
use super::queries;
use super::schema::{self, FileMeta};
use super::upserts::{
    self, DROP_EXPIRY, DROP_TYPE, INSERT_TOMBSTONE, PlacedFrame, RAISE, UPSERT, apply_one, set_attributes,
};
use crate::disk::Disk;
use crate::store::digest::{Digest, Sum, Summary, bucket_of};
use crate::store::directory::files;
use crate::store::error::Error;
use crate::store::memory::cache::InFile;
use crate::store::memory::overlay::{Excerpt, FrameBatch};
use crate::store::memory::summaries::Tracked;
use crate::store::update::Op;
use crate::store::{Seen, StoredRow};
use crate::types::{Ballot, Key, StorageId};

/// The most frames in one transaction. A batch may be larger, so that more of its rows share pages, but syncing all of it at
/// once would delay the journal on the same disk.
const TRANSACTION_FRAMES_MAX: usize = 1_024;
/// The log is checkpointed after about this many bytes. Its file size is no guide, because it is reused from the start
/// without shrinking.
const WAL_BYTES_SOFT_MAX: u64 = 4 * 1024 * 1024;
/// A file that is evicted to open another keeps a log of up to this size, rather than wait for a checkpoint.
const WAL_BYTES_LEFT_MAX: u64 = 256 * 1024;
/// The page size, unless another program created the file.
const PAGE_BYTES: u64 = 4096;
/// What a frame or a commit adds to the log beside its value, roughly: a page of the table and one of its index.
const WAL_BYTES_PER_FRAME: u64 = 8 * 1024;

/// The meta key for the time of the last scrub.
const SCRUBBED: &str = "scrubbed";
/// A meta key that is written after another program has checkpointed the log, so that there is something to sync.
const BROUGHT_IN: &str = "brought_in";

/// The write-ahead log that was left beside a closed shard file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LeftLog {
    /// Nothing, as far as is known.
    #[default]
    None,
    /// A durable log with the batches up to this one. Another program that is the last to close the file checkpoints and removes
    /// the log (<https://www.sqlite.org/wal.html>).
    Synced(u64),
    /// A log up to this batch, perhaps not durable yet.
    Unsynced(u64),
}

#[derive(Debug)]
pub(crate) struct Writer {
    conn: Connection,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The busy timeout: how long to wait for another program's lock.
    lock_timeout: Duration,
    /// Whether the connection is set to sync each commit (`synchronous = FULL`).
    syncs_commits: bool,
    /// Something was written since the last [`Writer::sync`].
    is_unsynced: bool,
    /// The directory entries of the file and its log are durable.
    is_directory_synced: bool,
    /// Log written since the last checkpoint, in bytes, roughly.
    logged: u64,
    gc_floor: Ballot,
    /// The number of the last batch in the file.
    batch: u64,
    digest: Tracked,
    /// The file holds the current digest, so there is no need to save it.
    is_digest_saved: bool,
    /// The file may hold a digest, current or not, which the next change of its rows has to remove.
    may_hold_digest: bool,
    /// Whether the file's tables have rowids. Looked up on first use.
    has_rowids: Option<bool>,
}

impl Writer {
    pub(crate) fn new(conn: Connection, meta: FileMeta, disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self {
            conn,
            disk,
            path,
            lock_timeout: schema::BUSY_TIMEOUT,
            syncs_commits: false,
            // A log that an earlier process left may never have been synced. If there is none, skip the sync, which would make
            // each use of a shard cost as much as a write.
            is_unsynced: !meta.is_synced,
            is_directory_synced: false,
            logged: meta.log_bytes,
            gc_floor: meta.gc_floor,
            batch: meta.batch,
            is_digest_saved: meta.is_digest_saved,
            may_hold_digest: true,
            digest: meta.digest.map_or(Tracked::Unknown, Tracked::Known),
            has_rowids: None,
        }
    }

    /// Applies a batch, which is durable on return if `durable` is set. That is for a store without a journal. `filed` says what the row
    /// cache knows of a key's row in the file, which may save a read.
    pub(crate) fn apply(
        &mut self,
        batch: &FrameBatch,
        filed: impl Fn(&Key) -> InFile,
        durable: bool,
    ) -> Result<(), Error> {
        let frames = self.in_file_order(batch).map_err(Error::sqlite("reading", &self.path))?;
        // Without a journal, nothing would complete a partly applied batch after a crash, so use one transaction.
        let frames_max = if durable { frames.len().max(1) } else { TRANSACTION_FRAMES_MAX };
        frames.chunks(frames_max).try_for_each(|frames| self.apply_together(batch.number, frames, &filed, durable))
    }

    /// Applies frames of this batch in one transaction.
    fn apply_together(
        &mut self,
        batch: u64,
        frames: &[PlacedFrame<'_>],
        filed: impl Fn(&Key) -> InFile,
        durable: bool,
    ) -> Result<(), Error> {
        let applied = self.try_apply(batch, frames, &filed, durable);
        let (changes, is_digest_saved) = self.rows_written(applied)?;
        self.digest.change(&changes);
        (self.is_digest_saved, self.may_hold_digest) = (is_digest_saved, is_digest_saved);
        self.batch = batch;
        if durable {
            self.sync_directories()?;
        }
        self.note_logged(frames)
    }

    /// Passes on the result of a change of rows. After a fatal error the change may or may not be in the file, so the
    /// digest is unknown.
    fn rows_written<T>(&mut self, result: rusqlite::Result<T>) -> Result<T, Error> {
        result.map_err(Error::sqlite("writing", &self.path)).inspect_err(|error| {
            if FileFault::of(&*self.disk, error) == FileFault::Fatal {
                self.digest = Tracked::Unknown;
            }
        })
    }

    /// Passes on the result of optional work. Returns `None` after a transient failure.
    fn if_possible<T>(&self, doing: &'static str, result: rusqlite::Result<T>) -> Result<Option<T>, Error> {
        match result.map_err(Error::sqlite(doing, &self.path)) {
            Err(error) if FileFault::of(&*self.disk, &error) == FileFault::Fatal => Err(error),
            result => Ok(result.ok()),
        }
    }

    /// Counts what these frames added to the log, and checkpoints it once it is long.
    fn note_logged(&mut self, frames: &[PlacedFrame<'_>]) -> Result<(), Error> {
        let values: usize = frames.iter().map(|frame| frame.pending.op.weight()).sum();
        let commits = u64::try_from(frames.len() + 1).unwrap_or(u64::MAX / WAL_BYTES_PER_FRAME);
        self.logged += commits * WAL_BYTES_PER_FRAME + u64::try_from(values).unwrap_or(0);
        if self.logged > WAL_BYTES_SOFT_MAX {
            // The estimate counts a page per row, but many rows may share one. Measure the real size.
            self.logged = self.log_bytes().unwrap_or(self.logged);
        }
        if self.logged > WAL_BYTES_SOFT_MAX {
            self.checkpoint_passive()?;
        }
        Ok(())
    }

    /// The transaction of `apply_together`. Returns each frame's bucket and change to the digest, and whether the digest was saved too.
    fn try_apply(
        &mut self,
        batch: u64,
        frames: &[PlacedFrame<'_>],
        filed: impl Fn(&Key) -> InFile,
        durable: bool,
    ) -> rusqlite::Result<(Vec<(u16, Sum)>, bool)> {
        if self.syncs_commits != durable {
            self.conn.pragma_update(None, "synchronous", if durable { "FULL" } else { "NORMAL" })?;
            self.syncs_commits = durable;
        }
        self.is_unsynced = true;
        let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let mut changes = Vec::with_capacity(frames.len());
        for &frame in frames {
            let PlacedFrame { key, place, .. } = frame;
            // The key's current row: from the cache, else by its rowid (`place`), else by its key.
            let stored = filed(key).or_read(|| {
                let placed = place.map_or(Ok(None), |place| queries::point_at(&tx, key, place))?;
                if placed.is_some() { Ok(placed) } else { queries::point(&tx, key) }
            })?;
            let change = apply_one(&tx, frame, stored, self.gc_floor)?;
            // If the frame changed the row, record in the overlay that the file holds nothing newer.
            frame.pending.set_above_file(change.is_some());
            changes.push((bucket_of(key.as_str()), change.unwrap_or_default()));
        }
        // A small digest is cheaper to save with the rows than separately when the file is closed.
        let small = self.digest.known().filter(|digest| digest.is_small()).cloned();
        if let Some(mut digest) = small.clone() {
            changes.iter().for_each(|(bucket, change)| digest.add(*bucket, *change));
            schema::save_digest(&tx, &digest)?;
        } else if self.may_hold_digest {
            schema::drop_digest(&tx)?;
        }
        schema::set_meta(&tx, "batch", i64::try_from(batch).unwrap_or(i64::MAX))?;
        tx.commit().map(|()| (changes, small.is_some()))
    }

    /// The batch's frames, sorted for writing: overwrites first, by rowid (`place`), and then new rows and deletions, by key.
    fn in_file_order<'a>(&mut self, batch: &'a FrameBatch) -> rusqlite::Result<Vec<PlacedFrame<'a>>> {
        let has_rowids = batch.frames.len() > 1 && self.has_rowids()?;
        upserts::in_file_order(&mut self.conn, &batch.frames, has_rowids)
    }

    fn has_rowids(&mut self) -> rusqlite::Result<bool> {
        Ok(match self.has_rowids {
            Some(known) => known,
            None => *self.has_rowids.insert(queries::has_rowids(&self.conn)?),
        })
    }

    /// Runs `work` with this busy timeout for other programs' locks.
    pub(crate) fn within<T>(
        &mut self,
        lock_timeout: Duration,
        work: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.conn.busy_timeout(lock_timeout).map_err(Error::sqlite("writing", &self.path))?;
        let before = std::mem::replace(&mut self.lock_timeout, lock_timeout);
        let done = work(self);
        self.lock_timeout = before;
        self.conn.busy_timeout(before).map_err(Error::sqlite("writing", &self.path))?;
        done
    }

    pub(crate) fn gc_floor(&self) -> Ballot {
        self.gc_floor
    }

    /// The number of the last batch in the file.
    pub(crate) fn batch(&self) -> u64 {
        self.batch
    }

    /// Records that another program has checkpointed the log, possibly without syncing.
    pub(crate) fn mark_unsynced(&mut self) {
        (self.is_unsynced, self.logged) = (true, self.logged.max(1));
    }

    /// Durably raises the GC floor to `floor`. `forgotten` names live rows whose deletion this node has missed, and whose tombstones the
    /// other replicas have dropped. The same transaction removes those rows unless they are newer than the floor, and the first of the
    /// tombstones that the floor covers. [`Writer::drop_tombstones`] continues after the returned key.
    pub(crate) fn raise_floor(&mut self, floor: Ballot, forgotten: &[Key]) -> Result<Dropped, Error> {
        self.is_unsynced = true;
        let raised = self.try_raise_floor(floor, forgotten);
        let (gone, dropped) = self.rows_written(raised)?;
        self.gc_floor = floor;
        self.digest.raise(floor, &gone);
        (self.is_digest_saved, self.may_hold_digest) = (false, false);
        self.sync()?;
        Ok(dropped)
    }

    /// The transaction of `raise_floor`. Returns the digest of the rows that no longer count, and the tombstones dropped so far.
    fn try_raise_floor(&mut self, floor: Ballot, forgotten: &[Key]) -> rusqlite::Result<(Digest, Dropped)> {
        let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let mut gone = Digest::new(self.gc_floor);
        for key in forgotten {
            let stored = queries::point(&tx, key)?.filter(|row| row.op != Op::Del && row.ballot <= floor);
            if let Some(row) = stored {
                gone.add(bucket_of(key.as_str()), Sum::of(key.as_str(), row.upd, true));
                tx.prepare_cached("DELETE FROM kv WHERE key = ?1")?.execute([key.as_str()])?;
                tx.prepare_cached("DELETE FROM outrigger_ballot WHERE key = ?1")?.execute([key.as_str()])?;
                tx.prepare_cached(DROP_EXPIRY)?.execute([key.as_str()])?;
                tx.prepare_cached(DROP_TYPE)?.execute([key.as_str()])?;
            }
        }
        deletions::sum(&tx, self.gc_floor, floor, &mut gone)?;
        if self.may_hold_digest {
            schema::drop_digest(&tx)?;
        }
        schema::set_meta(&tx, "gc_floor", floor.0)?;
        let dropped = deletions::drop_some(&tx, floor, "")?;
        tx.commit().map(|()| (gone, dropped))
    }

    /// Drops more of the tombstones that the GC floor covers, after this key.
    pub(crate) fn drop_tombstones(&mut self, after: &str) -> Result<Dropped, Error> {
        self.is_unsynced = true;
        let mut run = || {
            let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let dropped = deletions::drop_some(&tx, self.gc_floor, after)?;
            tx.commit().map(|()| dropped)
        };
        let dropped = run().map_err(Error::sqlite("writing", &self.path))?;
        self.logged += dropped.rows * WAL_BYTES_PER_FRAME;
        if self.logged > WAL_BYTES_SOFT_MAX {
            self.checkpoint_passive()?;
        }
        Ok(dropped)
    }

    /// Releases the file's free pages if no row is left. A transient failure is ignored: the file is shrunk another time.
    pub(crate) fn shrink_if_empty(&mut self) -> Result<(), Error> {
        self.is_unsynced = true;
        let is_shrunk = self.if_possible("making smaller", deletions::shrink_if_empty(&self.conn))?;
        if is_shrunk == Some(true) { self.checkpoint_passive() } else { Ok(()) }
    }

    /// The summary of the file's digest, if that is known.
    pub(crate) fn summary(&self) -> Option<Summary> {
        self.digest.known().map(Digest::summary)
    }

    pub(crate) fn digest(&mut self) -> &mut Tracked {
        &mut self.digest
    }

    /// Corrects the digest after a check against the rows: it was `taken` at that time, but the rows added up to `found`. The stored digest
    /// will be rewritten.
    pub(crate) fn correct_digest(&mut self, taken: &Digest, found: &Digest) {
        self.digest.correct(taken, found);
        (self.is_digest_saved, self.is_unsynced) = (false, true);
    }

    /// Repairs one row, if the file still holds what the scrub has `seen`, under the same GC floor. Returns whether it did. See `scrub.rs`.
    pub(crate) fn mend(&mut self, mend: &RowRepair) -> Result<bool, Error> {
        if mend.floor != self.gc_floor {
            return Ok(false);
        }
        self.is_unsynced = true;
        let mended = self.try_repair(mend);
        let Some(change) = self.rows_written(mended)? else { return Ok(false) };
        self.digest.change(&[(bucket_of(mend.key.as_str()), change)]);
        (self.is_digest_saved, self.may_hold_digest) = (false, false);
        self.logged += 2 * WAL_BYTES_PER_FRAME;
        Ok(true)
    }

    /// The transaction of a repair. Returns its change to the digest, or `None` if the row has changed or may not be replaced.
    fn try_repair(&mut self, RowRepair { key, floor, seen, to }: &RowRepair) -> rusqlite::Result<Option<Sum>> {
        let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let stored = queries::point(&tx, key)?;
        if Seen::of(key, stored.as_ref(), *floor) != *seen || !is_repairable(stored.as_ref(), to.as_ref(), *floor) {
            return Ok(None);
        }
        let run = |sql: &str| tx.prepare_cached(sql)?.execute([key.as_str()]).map(drop);
        match to.as_ref().map(|row| (&row.op, row.upd)) {
            Some((Op::Put(value), upd)) => {
                tx.prepare_cached(UPSERT)?.execute((key.as_str(), value.as_bytes(), upd.0))?;
                run("DELETE FROM tombstone WHERE key = ?1")?;
            }
            Some((Op::Del, upd)) => {
                tx.prepare_cached(INSERT_TOMBSTONE)?.execute((key.as_str(), upd.0))?;
                run("DELETE FROM kv WHERE key = ?1")?;
            }
            None => {
                run("DELETE FROM kv WHERE key = ?1")?;
                run("DELETE FROM tombstone WHERE key = ?1")?;
            }
        }
        set_attributes(&tx, key, to.as_ref(), stored.as_ref())?;
        // Never lower the ballot, even that of the corrupted row.
        let ballot = to.as_ref().map(|row| row.ballot).max(stored.as_ref().map(|row| row.ballot));
        match (to, ballot) {
            (Some(row), Some(ballot)) if ballot > row.upd => {
                tx.prepare_cached(RAISE)?.execute((key.as_str(), ballot.0))?;
            }
            _ => run("DELETE FROM outrigger_ballot WHERE key = ?1")?,
        }
        if self.may_hold_digest {
            schema::drop_digest(&tx)?;
        }
        let sum = |row: Option<&StoredRow>| Sum::of_stored(*floor, key.as_str(), row);
        let change = sum(to.as_ref()).minus(sum(stored.as_ref()));
        tx.commit().map(|()| Some(change))
    }

    /// When the shard was last fully scrubbed, in Unix seconds; 0 for never.
    pub(crate) fn scrubbed(&self) -> Result<i64, Error> {
        schema::meta(&self.conn, SCRUBBED).map_err(Error::sqlite("reading", &self.path))
    }

    /// Records the time of the last scrub in the file.
    pub(crate) fn set_scrubbed(&mut self, at: i64) -> Result<(), Error> {
        self.is_unsynced = true;
        schema::set_meta(&self.conn, SCRUBBED, at).map_err(Error::sqlite("writing", &self.path))
    }

    /// The digest of the rows as reads see them: the file's, with `excerpt` of the overlay above it. None while the
    /// file's is not known. `filed` looks up a key's row in the cache.
    pub(crate) fn digest_above(
        &self,
        excerpt: &Excerpt,
        filed: impl Fn(&Key) -> InFile,
    ) -> Result<Option<Digest>, Error> {
        let Some(mut digest) = self.digest.known().cloned() else { return Ok(None) };
        for (key, pending) in &excerpt.frames {
            let stored = filed(key).or_read(|| queries::point(&self.conn, key));
            let stored = stored.map_err(Error::sqlite("reading", &self.path))?;
            if let Some(change) = pending.digest_change(key, stored.as_ref(), self.gc_floor) {
                digest.add(bucket_of(key.as_str()), change);
            }
        }
        Ok(Some(digest))
    }

    /// Saves the digest in the file for the next process. A later change of rows removes it again.
    fn save_digest(&mut self) -> Result<(), Error> {
        let Some(digest) = self.digest.known().filter(|_| !self.is_digest_saved) else { return Ok(()) };
        let saved = schema::save_digest(&self.conn, digest);
        self.may_hold_digest = true;
        // If the disk is full, the digest is rebuilt when it is needed.
        self.is_digest_saved = self.if_possible("writing", saved)?.is_some();
        Ok(())
    }

    /// Whether the file is marked as a complete copy of its shard, for this disk ID.
    pub(crate) fn is_complete(&self, on: StorageId) -> Result<bool, Error> {
        schema::is_complete(&self.conn, on).map_err(Error::sqlite("reading", &self.path))
    }

    /// Durably marks the file as a complete copy.
    pub(crate) fn mark_complete(&mut self, on: StorageId) -> Result<(), Error> {
        if self.is_complete(on)? {
            return Ok(());
        }
        self.is_unsynced = true;
        schema::mark_complete(&self.conn, on).map_err(Error::sqlite("writing", &self.path))?;
        self.sync()
    }

    /// How much of the log is not in the file yet, in bytes.
    fn log_bytes(&self) -> rusqlite::Result<u64> {
        // Column 1 is the number of pages in the log, and column 2 the number already copied into the file.
        let pages = |row: &rusqlite::Row<'_>| Ok(row.get::<_, i64>(1)? - row.get::<_, i64>(2)?);
        let pages = self.conn.query_row("PRAGMA wal_checkpoint(NOOP)", [], pages)?;
        Ok(u64::try_from(pages).unwrap_or(0) * PAGE_BYTES)
    }

    /// Copies what it can of the log into the file without waiting for anyone. A full disk is no failure here: the
    /// log keeps what could not be copied.
    fn checkpoint_passive(&mut self) -> Result<(), Error> {
        self.logged = 0;
        let done = self.conn.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(()));
        self.if_possible("checkpointing", done).map(drop)
    }

    /// Empties the log into the file, waiting up to the busy timeout for readers. Returns false if a reader blocked it.
    pub(crate) fn checkpoint_truncate(&mut self) -> Result<bool, Error> {
        let busy = self.conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, i64>(0));
        busy.map(|busy| busy == 0).map_err(Error::sqlite("checkpointing", &self.path))
    }

    /// Makes every batch applied so far survive the loss of power.
    ///
    /// SQLite's checkpoint syncs the log before it copies from it, and the file before the log is reused; so what the
    /// file lacks is in the log, and a synced log is enough.
    pub(crate) fn sync(&mut self) -> Result<(), Error> {
        if !self.is_unsynced {
            return Ok(());
        }
        self.save_digest()?;
        self.force_full_sync()?;
        self.checkpoint_passive()?;
        files::sync_wal(&*self.disk, &self.path)?;
        self.sync_directories()?;
        self.is_unsynced = false;
        Ok(())
    }

    /// Another program's checkpoint may have synced nothing (`PRAGMA synchronous = OFF`). If it left nothing to copy, this writes one
    /// more row, so that our next checkpoint syncs the whole file.
    fn force_full_sync(&self) -> Result<(), Error> {
        let to_copy = self.log_bytes().map_err(Error::sqlite("checkpointing", &self.path))?;
        if self.logged > 0 && to_copy == 0 {
            schema::set_meta(&self.conn, BROUGHT_IN, 1).map_err(Error::sqlite("writing", &self.path))?;
        }
        Ok(())
    }

    /// Closes the file. A short log is left beside it, because a checkpoint takes several syncs.
    pub(crate) fn close_leaving_log(mut self) -> Result<LeftLog, Error> {
        let is_short = (1..=WAL_BYTES_LEFT_MAX).contains(&self.logged);
        if !is_short {
            return self.sync().map(|()| LeftLog::None);
        }
        self.save_digest()?;
        let no_checkpoint = DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE;
        self.conn.set_db_config(no_checkpoint, true).map_err(Error::sqlite("closing", &self.path))?;
        Ok(if self.is_unsynced { LeftLog::Unsynced(self.batch) } else { LeftLog::Synced(self.batch) })
    }

    /// Closes a file that failed: nothing more is written to it.
    pub(crate) fn abandon(self) {
        // If this fails too, SQLite tries to checkpoint on close. That does not matter, as the file is abandoned.
        let _ = self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
    }

    /// Syncs the directory entries of the file and its log, once. A crashed process may have created them without
    /// syncing.
    fn sync_directories(&mut self) -> Result<(), Error> {
        if !self.is_directory_synced {
            for directory in self.path.ancestors().skip(1).take(2) {
                files::sync_directory(&*self.disk, directory)?;
            }
            self.is_directory_synced = true;
        }
        Ok(())
    }
}

/// The repair of one row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowRepair {
    /// Its key.
    pub key: Key,
    /// The GC floor as of which it was compared.
    pub floor: Ballot,
    /// The row that the scrub found in this file.
    pub seen: Option<Seen>,
    /// The row that a majority of the replicas holds. `None` if they have no row, as of the floor.
    pub to: Option<StoredRow>,
}

/// Whether the stored row may be replaced with `to`. It may not if that would lower a version or undo a write above the floor,
/// or if a newer row is simply still on its way here.
pub(crate) fn is_repairable(stored: Option<&StoredRow>, to: Option<&StoredRow>, floor: Ballot) -> bool {
    match (stored, to) {
        // The others have no row. That means "deleted" only up to the floor.
        (Some(row), None) => row.ballot <= floor,
        // The same version with other contents, or a newer one that the stored ballot would keep ordinary replication from applying.
        (Some(row), Some(to)) => to.upd == row.upd || (to.upd > row.upd && to.ballot <= row.ballot),
        // A missing row above the floor arrives by ordinary replication.
        (None, Some(to)) => to.ballot <= floor || to.upd <= floor,
        (None, None) => false,
    }
}
