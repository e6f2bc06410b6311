//! The SQLite connections to one open shard file: one writer and a pool of readers. The *WAL* is SQLite's write-ahead log.
//!
//! Also here are the `Shard` methods that use those connections. Queries, syncs and checkpoints pass their results through `check_fatal`,
//! which *poisons* the shard after a fatal error: it is marked as failed, and its file is not used again.
//!
//! The applier writes frames to the file in numbered *batches*. The *digest* is the checksum of the file's keys and versions.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rusqlite::Connection;
use tokio::sync::Semaphore;

use super::Shard;
use super::recent_changes::CommitPosition;
use crate::blocking;
use crate::store::digest::{Digest, Sum};
use crate::store::sqlite::expiring_hashes;
use crate::store::sqlite::expiry_index;
use crate::store::sqlite::readers::{PooledReader, Readers};
use crate::store::sqlite::writer::{LeftoverWal, Writer};
use crate::store::sqlite::{queries, schema};
use crate::store::{Error, Rejection};
use crate::store::{StoredRow, flush_marker};
use crate::types::Expiry;

/// What happens to the WAL when a file is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum CloseMode {
    /// The file is synced, and no WAL stays.
    Sync,
    /// A short WAL stays beside the file, unsynced, which is much faster.
    MayLeaveWal,
}

pub(in crate::store) struct ShardFile {
    readers: Readers,
    writer: Mutex<Option<Writer>>,
    /// Held during a scan that compares all rows with a peer's, so that connections stay free for other reads.
    pub(super) full_scan_lock: Mutex<()>,
    /// The last digest of file and overlay together, and its moment. Held while the next is worked out.
    pub(super) last_digest: Mutex<Option<(Digest, CommitPosition)>>,
    /// Once it is closed: the error for handles that still hold it.
    closed: OnceLock<Error>,
    /// Its reference count shows that this file may still have connections, and so must not be removed. It is the last field, so that it
    /// is dropped after they are closed.
    _file_user: Arc<()>,
}

impl ShardFile {
    /// Opens the file, creating it if there is none. The caller holds the shard's `open_close_lock`.
    pub(in crate::store) fn open(shard: &Shard) -> Result<Self, Error> {
        let (context, id, path) = (shard.context(), shard.id(), shard.path());
        let disk = &context.config.disk;
        // A file that existed before and is gone now must be reported as lost, not silently created anew.
        context.expected_files.check_exists(id, path)?;
        let (conn, mut meta) =
            schema::open_writer(&**disk, &context.config.root_dir, path, context.creates_checksums())?;
        shard.check_no_writes_lost(&conn, &meta)?;
        context.expected_files.add(id);
        // A WAL that was left at the last close and synced since needs no further sync. But a sync also saves the digest, so one is
        // still due if the file has none.
        let is_leftover_wal_synced = || matches!(*shard.state.leftover_wal.lock(), LeftoverWal::Synced(_));
        if meta.is_digest_saved && is_leftover_wal_synced() {
            meta.is_synced = true;
        }
        shard.state.overlay.resume_batch_numbers(meta.last_batch_number);
        Self::schedule_cleanup(shard, &conn).map_err(Error::sqlite("reading", path))?;
        let gc_floor = meta.gc_floor;
        let has_snapshot = schema::snapshot_position(&conn).map_err(Error::sqlite("reading", path))?.is_some();
        let mut writer = shard.new_writer(conn, meta);
        // A killed process leaves rows of a snapshot that are neither synced nor in the journal, and a comparison would count them.
        if has_snapshot {
            writer.sync()?;
        }
        let summary = writer.summary();
        let is_empty = summary.is_some_and(|summary| summary.sum == Sum::default());
        shard.file_opened(gc_floor, is_empty);
        shard.publish_totals(&writer);
        Ok(Self {
            readers: Readers::new(Arc::clone(disk), path.to_owned(), context.memory.reader_cache),
            writer: Mutex::new(Some(writer)),
            full_scan_lock: Mutex::default(),
            last_digest: Mutex::default(),
            closed: OnceLock::new(),
            _file_user: Arc::clone(&shard.state.file_users),
        })
    }

    /// Reports to the garbage collector when the file's first value expires, and whether it has flushed values or large collections.
    fn schedule_cleanup(shard: &Shard, conn: &Connection) -> rusqlite::Result<()> {
        let has_index = expiry_index::exists(conn)?;
        shard.state.lacks_expiry_index.store(!has_index, Ordering::SeqCst);
        // A missing index is built by its next scan, unless the snapshot has been resumed by then.
        let soon = || Expiry(shard.context().time_of_recheck());
        let due = if has_index { queries::first_expiry_from(conn, i64::MIN)? } else { Some(soon()) };
        if let Some(earliest) = due.into_iter().chain(expiring_hashes::first_from(conn, i64::MIN)?).min() {
            shard.context().expiries.record(shard.id(), earliest);
        }
        if let Some(marker) = queries::row_by_key(conn, &flush_marker())?.and_then(StoredRow::into_row) {
            shard.set_flush_version(marker.upd);
            shard.context().flush_versions.lock().entry(shard.id().clone()).or_insert(marker.upd);
        }
        if queries::has_paged_collections(conn)? {
            shard.mark_has_paged_collections();
        }
        Ok(())
    }

    pub(in crate::store) fn check_open(&self) -> Result<(), Error> {
        self.closed.get().cloned().map_or(Ok(()), Err)
    }

    pub(in crate::store) fn reader(&self) -> Result<PooledReader<'_>, Error> {
        self.readers.check_out().map_err(|error| self.closed_or(error))
    }

    #[cfg(test)]
    pub(in crate::store) fn waiting_scans(&self) -> usize {
        self.readers.waiting_scans()
    }

    /// Like `reader`, for a scan of many rows. Only a few scans run at once, so this may block.
    pub(in crate::store) fn scanner(&self) -> Result<PooledReader<'_>, Error> {
        self.readers.check_out_for_scan().map_err(|error| self.closed_or(error))
    }

    /// The permits that limit how many lists read this file at once.
    pub(super) fn list_permits(&self) -> Arc<Semaphore> {
        Arc::clone(&self.readers.lists)
    }

    pub(in crate::store) fn writer(&self) -> Result<MappedMutexGuard<'_, Writer>, Error> {
        MutexGuard::try_map(self.writer.lock(), Option::as_mut).map_err(|_| self.closed_or(Error::Closed))
    }

    /// The reason why the file was closed, if it was, and otherwise `error`.
    fn closed_or(&self, error: Error) -> Error {
        self.check_open().err().unwrap_or(error)
    }

    /// Closes the connections. Returns the state of the WAL that stays beside the file.
    pub(in crate::store) fn close(&self, mode: CloseMode) -> Result<LeftoverWal, Error> {
        match self.disconnect(Error::Closed) {
            Some(writer) if mode == CloseMode::MayLeaveWal => writer.close_leaving_wal(),
            Some(mut writer) => writer.sync().map(|()| LeftoverWal::None),
            None => Ok(LeftoverWal::None),
        }
    }

    /// Closes the connections of a file that failed, without changing anything on disk.
    pub(super) fn abandon(&self) {
        let why = Rejection::Busy("the shard's file has failed and is being replaced; try again".to_owned());
        self.disconnect(why.into()).into_iter().for_each(Writer::abandon);
    }

    fn disconnect(&self, why: Error) -> Option<Writer> {
        self.closed.get_or_init(|| why);
        self.readers.close();
        self.writer.lock().take()
    }
}

impl Shard {
    /// Runs `read` on a pooled connection. `doing` names the operation in errors. A fatal error marks the shard as failed.
    pub(in crate::store) fn query<T>(
        &self,
        doing: &'static str,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, Error> {
        let reader = self.check_fatal(self.file()?.reader())?;
        self.check_fatal(reader.run(|conn| read(conn).map_err(Error::sqlite(doing, self.path()))))
    }

    /// The bytes of the file's pages in use, not counting free pages. Blocking, but cheap.
    pub(crate) fn used_bytes(&self) -> Result<u64, Error> {
        self.query("sizing", queries::used_bytes)
    }

    /// Runs `work` with the writing connection. The caller has to pass an error of `work` through `check_fatal`.
    pub(in crate::store) fn with_writer<T>(&self, work: impl FnOnce(&mut Writer) -> T) -> Result<T, Error> {
        Ok(work(&mut *self.file()?.writer()?))
    }

    /// Copies the total of the file's checksums into the store's `summaries`, which peers compare.
    pub(super) fn publish_summary(&self) {
        // A file that was closed meanwhile publishes it when it is opened.
        let _ = self.with_writer(|writer| self.publish_totals(writer));
    }

    /// The same, with the file's counts, for a caller that holds the writer.
    pub(super) fn publish_totals(&self, writer: &Writer) {
        self.context().summaries.set(self.id(), writer.summary());
        self.context().summaries.set_counts(self.id(), writer.known_counts());
    }

    /// Makes every applied frame durable; a failure poisons the shard.
    pub(in crate::store) fn sync(&self) -> Result<(), Error> {
        // If the file was closed meanwhile, either that synced it, or it left a WAL, which `Store::sync_all` syncs.
        self.check_fatal(self.file()?.writer().map_or(Ok(()), |mut writer| writer.sync()))
    }

    /// Empties the write-ahead log into the file, with everything committed before the call.
    pub async fn checkpoint(&self) -> Result<(), Error> {
        // The other thread needs a handle of its own, on the same open file.
        let shard = self.clone_with_file();
        let emptied = blocking::run(move || {
            shard.check_usable()?;
            shard.flush()?;
            let is_emptied = shard.with_writer(Writer::checkpoint_truncate)?;
            if shard.check_fatal(is_emptied)? {
                return Ok(());
            }
            Err(Rejection::Busy(format!("{}: a reader holds on to the log; try again", shard.path().display())).into())
        });
        emptied.await.unwrap_or(Err(Error::Closed))
    }
}
