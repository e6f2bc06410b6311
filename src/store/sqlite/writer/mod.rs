//! The single write connection of a shard file. This file applies committed changes (*frames*) to the rows.
//!
//! - A *batch* is a numbered group of frames from the overlay. It has nothing to do with the journal's batches.
//! - The *digest* holds the checksums of the rows, which peers compare. The writer keeps it and the counts up to date with every change.
//!
//! | file | what else the writer does |
//! | --- | --- |
//! | `wal` | checkpoints and syncs SQLite's write-ahead log (WAL), and closes the file |
//! | `gc` | raises the GC floor, and removes tombstones |
//! | `repair` | repairs rows after a scrub |
//! | `low_space` | writes in small steps on a nearly full disk, and shrinks the file |
//! | `bulk` | writes a peer's snapshot |
//! | `unflushed` | counts the values that are newer than a flush |
//! | `fault` | classifies errors |

mod bulk;
mod fault;
mod gc;
mod low_space;
mod repair;
mod unflushed;
mod wal;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rusqlite::{Connection, TransactionBehavior};

pub(crate) use self::fault::FileFault;
pub(crate) use self::low_space::ShrinkOutcome;
pub use self::repair::RowRepair;
pub(crate) use self::wal::{LeftoverWal, SyncRecorder};
use super::queries;
use super::schema::{self, FileMeta};
use super::upserts::{self, FrameWithRowid, apply_one};
use crate::disk::Disk;
use crate::store::counts::{Counts, UnflushedCounts};
use crate::store::digest::{Digest, Sum, Summary, bucket_of};
use crate::store::error::Error;
use crate::store::memory::cache::CacheLookup;
use crate::store::memory::overlay::{FrameBatch, OverlayCopy};
use crate::store::memory::summaries::DigestState;
use crate::store::update::Op;
use crate::types::{Ballot, Key, StorageId};

/// The most frames in one transaction. A batch may be larger, so that more of its rows share pages, but syncing all of it at
/// once would delay the journal on the same disk.
const TRANSACTION_FRAMES_MAX: usize = 1_024;
/// New rows and deletions come in key order, so each transaction rewrites the same pages of the index of expiry times. They take only
/// this many transactions of a batch ...
const KEY_ORDER_TRANSACTIONS: usize = 4;
/// ... unless those had more frames than this. In a large file each frame changes pages of its own, which a checkpoint syncs at once.
const KEY_ORDER_FRAMES_MAX: usize = 8_192;
/// The page cache for that index, in bytes for each frame of such a transaction.
const CACHE_BYTES_PER_FRAME: usize = 512;
/// A larger file gets its digest with every transaction, so that a crash does not cost a read of all rows.
const REBUILT_DIGEST_FILE_BYTES_MAX: u64 = 32 * 1024 * 1024;

#[derive(Debug)]
pub(crate) struct Writer {
    conn: Connection,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// How long to wait for another program's lock.
    busy_timeout: Duration,
    /// Whether the connection is set to sync each commit (`synchronous = FULL`).
    syncs_commits: bool,
    /// Something was written since the last [`Writer::sync`].
    is_unsynced: bool,
    /// The directory entries of the file and its WAL are durable.
    is_directory_synced: bool,
    /// Roughly how many bytes were written to the WAL since the last checkpoint.
    wal_bytes: u64,
    gc_floor: Ballot,
    /// The number of the last batch in the file.
    batch: u64,
    /// See `wal.rs`. It rises only with a recorder.
    sync_count: i64,
    sync_recorder: Option<Box<dyn SyncRecorder>>,
    digest: DigestState,
    /// The file holds the current digest.
    is_digest_saved: bool,
    /// Unless `is_counted`, these are only the changes since the file was opened.
    counts: Counts,
    is_counted: bool,
    unflushed: Option<UnflushedCounts>,
    /// Whether the file's tables have rowids. Looked up on first use.
    has_rowids: Option<bool>,
}

impl Writer {
    pub(crate) fn new(
        conn: Connection,
        meta: FileMeta,
        disk: Arc<dyn Disk>,
        path: PathBuf,
        sync_recorder: Option<Box<dyn SyncRecorder>>,
    ) -> Self {
        Self {
            conn,
            disk,
            path,
            busy_timeout: schema::BUSY_TIMEOUT,
            syncs_commits: false,
            // A WAL that an earlier process left may never have been synced. If there is none, skip the sync, which would make
            // each use of a shard cost as much as a write.
            is_unsynced: !meta.is_synced,
            is_directory_synced: false,
            wal_bytes: meta.wal_bytes,
            gc_floor: meta.gc_floor,
            batch: meta.last_batch_number,
            sync_count: meta.sync_count,
            sync_recorder,
            is_digest_saved: meta.is_digest_saved,
            counts: meta.counts.unwrap_or_default(),
            is_counted: meta.counts.is_some(),
            unflushed: meta.unflushed,
            digest: meta.digest.map_or(DigestState::Unknown, DigestState::Known),
            has_rowids: None,
        }
    }

    /// Applies a batch. A store without a journal sets `must_sync`, so that the batch is synced on return. A hit in `lookup_cached_row`
    /// saves reading the key's row.
    pub(crate) fn apply(
        &mut self,
        batch: &FrameBatch,
        lookup_cached_row: impl Fn(&Key) -> CacheLookup,
        must_sync: bool,
    ) -> Result<(), Error> {
        let mut frames = self.in_file_order(batch, &lookup_cached_row).map_err(Error::sqlite("reading", &self.path))?;
        // Without a journal, nothing would complete a partly applied batch after a crash, so use one transaction.
        if must_sync {
            return self.apply_in_one_transaction(batch.number, &frames, &lookup_cached_row, must_sync);
        }
        let overwritten = frames.partition_point(|frame| frame.rowid.is_some());
        let others_max = (frames.len() - overwritten).div_ceil(KEY_ORDER_TRANSACTIONS).min(KEY_ORDER_FRAMES_MAX);
        let apply = |writer: &mut Self, frames| {
            writer.apply_in_one_transaction(batch.number, frames, &lookup_cached_row, false)
        };
        if others_max <= TRANSACTION_FRAMES_MAX {
            // New rows reuse the pages that deletions free, so a small cache's file does not grow by a batch.
            frames.sort_by_key(|frame| frame.pending.op != Op::Del);
            return frames.chunks(TRANSACTION_FRAMES_MAX).try_for_each(|frames| apply(self, frames));
        }
        self.set_cache((others_max * CACHE_BYTES_PER_FRAME).max(schema::CACHE_BYTES))?;
        let (overwrites, others) = frames.split_at(overwritten);
        let mut transactions = overwrites.chunks(TRANSACTION_FRAMES_MAX).chain(others.chunks(others_max));
        let applied = transactions.try_for_each(|frames| apply(self, frames));
        applied.and(self.set_cache(schema::CACHE_BYTES))
    }

    fn set_cache(&self, bytes: usize) -> Result<(), Error> {
        schema::set_cache(&self.conn, bytes).map_err(Error::sqlite("writing", &self.path))
    }

    /// Applies frames of this batch in one transaction.
    fn apply_in_one_transaction(
        &mut self,
        batch_number: u64,
        frames: &[FrameWithRowid<'_>],
        lookup_cached_row: impl Fn(&Key) -> CacheLookup,
        must_sync: bool,
    ) -> Result<(), Error> {
        let applied = self.try_apply(batch_number, frames, &lookup_cached_row, must_sync);
        let changes = self.forget_digest_if_fatal(applied)?;
        self.digest.change(&changes);
        self.batch = batch_number;
        if must_sync {
            self.sync_directories()?;
        }
        self.checkpoint_if_wal_is_long(frames)
    }

    /// Passes on the result of a change of rows. After a fatal error the change may or may not be in the file, so the
    /// digest and the counts become unknown.
    fn forget_digest_if_fatal<T>(&mut self, result: rusqlite::Result<T>) -> Result<T, Error> {
        result.map_err(Error::sqlite("writing", &self.path)).inspect_err(|error| {
            if FileFault::of(&*self.disk, error) == FileFault::Fatal {
                (self.digest, self.is_counted, self.unflushed) = (DigestState::Unknown, false, None);
            }
        })
    }

    /// Passes on the result of optional work. Returns `None` after a transient failure.
    fn ignore_transient_error<T>(&self, doing: &'static str, result: rusqlite::Result<T>) -> Result<Option<T>, Error> {
        match result.map_err(Error::sqlite(doing, &self.path)) {
            Err(error) if FileFault::of(&*self.disk, &error) == FileFault::Fatal => Err(error),
            result => Ok(result.ok()),
        }
    }

    /// The transaction of `apply_in_one_transaction`. Returns each frame's bucket and change to the digest.
    fn try_apply(
        &mut self,
        batch_number: u64,
        frames: &[FrameWithRowid<'_>],
        lookup_cached_row: impl Fn(&Key) -> CacheLookup,
        must_sync: bool,
    ) -> rusqlite::Result<Vec<(u16, Sum)>> {
        if self.syncs_commits != must_sync {
            self.conn.pragma_update(None, "synchronous", if must_sync { "FULL" } else { "NORMAL" })?;
            self.syncs_commits = must_sync;
        }
        self.is_unsynced = true;
        let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let (mut changes, mut counts, mut unflushed) = (Vec::with_capacity(frames.len()), self.counts, self.unflushed);
        for &frame in frames {
            let FrameWithRowid { key, rowid, pending } = frame;
            // The key's current row: from the cache, else by its rowid, else by its key.
            let stored = lookup_cached_row(key).or_read(|| {
                let by_rowid = rowid.map_or(Ok(None), |rowid| queries::row_by_rowid(&tx, key, rowid))?;
                if by_rowid.is_some() { Ok(by_rowid) } else { queries::row_by_key(&tx, key) }
            })?;
            let replaced = Counts::of_stored(key, stored.as_ref(), self.gc_floor);
            let change = apply_one(&tx, frame, stored, self.gc_floor)?;
            if change.is_some() {
                let new = Counts::of_row(key, &pending.op, pending.upd, self.gc_floor);
                counts = counts.minus(replaced).plus(new);
                unflushed = unflushed.map(|unflushed| unflushed.replacing(replaced, new));
            }
            // Record whether the frame has won against the file's row. If so, reads return it without a query while it is still in the
            // overlay, and it goes into the row cache when the batch is finished.
            frame.pending.set_newer_than_file(change.is_some());
            changes.push((bucket_of(key.as_str()), change.unwrap_or_default()));
        }
        // A small digest is cheaper to save with the rows than separately when the file is closed.
        let is_large_file = || queries::used_bytes(&tx).is_ok_and(|bytes| bytes > REBUILT_DIGEST_FILE_BYTES_MAX);
        let mut digest = self.digest.known().filter(|digest| digest.is_small() || is_large_file()).cloned();
        if let Some(digest) = &mut digest {
            changes.iter().for_each(|(bucket, change)| digest.add(*bucket, *change));
        }
        schema::save_totals(&tx, digest.as_ref(), self.is_counted.then_some(counts), unflushed)?;
        schema::set_meta(&tx, "batch", i64::try_from(batch_number).unwrap_or(i64::MAX))?;
        tx.commit()?;
        (self.counts, self.unflushed, self.is_digest_saved) = (counts, unflushed, digest.is_some());
        Ok(changes)
    }

    /// The batch's frames, sorted for writing: overwrites first, by rowid, and then new rows and deletions, by key.
    fn in_file_order<'a>(
        &mut self,
        batch: &'a FrameBatch,
        lookup_cached_row: impl Fn(&Key) -> CacheLookup,
    ) -> rusqlite::Result<Vec<FrameWithRowid<'a>>> {
        let mut frames = upserts::in_key_order(&batch.frames);
        if frames.len() > 1 && self.has_rowids()? {
            let is_new = |key: &Key| matches!(lookup_cached_row(key), CacheLookup::Absent);
            upserts::sort_overwrites_first(&mut self.conn, &mut frames, is_new)?;
        }
        Ok(frames)
    }

    /// See [`queries::visit_keys`].
    pub(crate) fn visit_keys(
        &self,
        from: &[u8],
        limit: usize,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<Option<Vec<u8>>, Error> {
        queries::visit_keys(&self.conn, from, limit, visit).map_err(Error::sqlite("listing", &self.path))
    }

    fn has_rowids(&mut self) -> rusqlite::Result<bool> {
        Ok(match self.has_rowids {
            Some(known) => known,
            None => *self.has_rowids.insert(queries::has_rowids(&self.conn)?),
        })
    }

    /// Runs `work` with this busy timeout for other programs' locks.
    pub(crate) fn with_busy_timeout<T>(
        &mut self,
        lock_timeout: Duration,
        work: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.conn.busy_timeout(lock_timeout).map_err(Error::sqlite("writing", &self.path))?;
        let previous_timeout = std::mem::replace(&mut self.busy_timeout, lock_timeout);
        let result = work(self);
        self.busy_timeout = previous_timeout;
        self.conn.busy_timeout(previous_timeout).map_err(Error::sqlite("writing", &self.path))?;
        result
    }

    pub(crate) fn gc_floor(&self) -> Ballot {
        self.gc_floor
    }

    /// The summary of the file's digest, if that is known.
    pub(crate) fn summary(&self) -> Option<Summary> {
        self.digest.known().map(Digest::summary)
    }

    pub(crate) fn digest(&mut self) -> &mut DigestState {
        &mut self.digest
    }

    /// The digest of the rows as reads see them: the file's, changed by the frames in `overlay_copy`. `None` while the
    /// file's is not known.
    pub(crate) fn digest_with_overlay(
        &self,
        overlay_copy: &OverlayCopy,
        lookup_cached_row: impl Fn(&Key) -> CacheLookup,
    ) -> Result<Option<Digest>, Error> {
        let Some(mut digest) = self.digest.known().cloned() else { return Ok(None) };
        for (key, pending) in &overlay_copy.frames {
            let stored = lookup_cached_row(key).or_read(|| queries::row_by_key(&self.conn, key));
            let stored = stored.map_err(Error::sqlite("reading", &self.path))?;
            if let Some(change) = pending.digest_change(key, stored.as_ref(), self.gc_floor) {
                digest.add(bucket_of(key.as_str()), change);
            }
        }
        Ok(Some(digest))
    }

    /// Saves the digest in the file for the next process. A later change of rows updates or removes it.
    fn save_digest(&mut self) -> Result<(), Error> {
        if self.is_digest_saved || self.digest.known().is_none() { Ok(()) } else { self.save_totals() }
    }

    fn save_totals(&mut self) -> Result<(), Error> {
        let digest = self.digest.known();
        let saved = schema::save_totals(&self.conn, digest, self.known_counts(), self.unflushed);
        // If the disk is full, they are rebuilt when they are needed.
        self.is_digest_saved = self.ignore_transient_error("writing", saved)?.is_some() && digest.is_some();
        Ok(())
    }

    pub(crate) fn known_counts(&self) -> Option<Counts> {
        self.is_counted.then_some(self.counts)
    }

    /// What [`Writer::correct_counts`] takes as `expected`.
    pub(crate) fn counts(&self) -> Counts {
        self.counts
    }

    /// Takes the counts that were `found` in a snapshot, from the moment at which this writer had `expected`.
    pub(crate) fn correct_counts(&mut self, expected: Counts, found: Counts) -> Result<(), Error> {
        let counts = self.counts.minus(expected).plus(found);
        if self.is_counted && counts == self.counts {
            return Ok(());
        }
        // Another program has changed rows, so these are counted again too.
        self.unflushed = None;
        (self.counts, self.is_counted, self.is_unsynced) = (counts, true, true);
        self.save_totals()
    }

    /// Whether the file is marked as a complete copy of its shard, for this disk ID.
    pub(crate) fn is_complete(&self, disk_id: StorageId) -> Result<bool, Error> {
        schema::is_complete(&self.conn, disk_id).map_err(Error::sqlite("reading", &self.path))
    }

    /// Durably marks the file as a complete copy.
    pub(crate) fn mark_complete(&mut self, disk_id: StorageId) -> Result<(), Error> {
        if self.is_complete(disk_id)? {
            return Ok(());
        }
        self.is_unsynced = true;
        schema::mark_complete(&self.conn, disk_id).map_err(Error::sqlite("writing", &self.path))?;
        self.sync()
    }

    /// Durably removes that mark.
    pub(crate) fn unmark_complete(&mut self) -> Result<(), Error> {
        self.is_unsynced = true;
        schema::unmark_complete(&self.conn).map_err(Error::sqlite("writing", &self.path))?;
        self.sync()
    }
}
