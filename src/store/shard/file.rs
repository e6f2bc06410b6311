//! The SQLite connections to one open shard file: one writer and a pool of readers.
//!
//! Also the `Shard` methods that use them: queries, work with the writer, syncs and checkpoints. They pass results through `check_fatal`,
//! which *poisons* the shard after a fatal error: it is marked as failed, and its file is not used again.

use std::sync::{Arc, OnceLock};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::Shard;
use crate::blocking;
use crate::store::digest::Sum;
use crate::store::sqlite::readers::{LentReader, Readers};
use crate::store::sqlite::writer::{LeftLog, Writer};
use crate::store::sqlite::{queries, schema};
use crate::store::{Error, Rejection};

pub(in crate::store) struct ShardFile {
    readers: Readers,
    writer: Mutex<Option<Writer>>,
    /// Held during a scan that compares all rows with a peer's, so that connections stay free for other reads.
    pub(super) comparing: Mutex<()>,
    /// Once it is closed: the error for handles that still hold it.
    closed: OnceLock<Error>,
    /// Counts this file among the shard's live handles. Dropped last, after all connections are closed.
    _handle: Arc<()>,
}

impl ShardFile {
    /// Opens the file, creating it if there is none. The caller holds the shard's `changing` lock, which serializes opening and closing.
    pub(in crate::store) fn open(shard: &Shard) -> Result<Self, Error> {
        let (context, id, path) = (shard.context(), shard.id(), shard.path());
        let disk = &context.config.disk;
        // The roster lists the shards that must have a file. Fail if that file was deleted, or has lost batches with its write-ahead log.
        context.roster.check(id, path)?;
        let (conn, mut meta) = schema::open_writer(&**disk, &context.config.root_dir, path)?;
        shard.check_log(meta.batch)?;
        context.roster.add(id);
        // A file may be closed without a checkpoint, leaving its write-ahead log. If that log was synced since, no further sync is needed.
        meta.is_synced |= meta.is_digest_saved && matches!(*shard.state.log.lock(), LeftLog::Synced(_));
        // Pass on what the file says: its last batch number, its earliest expiry, whether it has large collections, and its digest's sum.
        shard.state.overlay.resume_batches(meta.batch);
        if let Some(first) = queries::first_expiry_from(&conn, i64::MIN).map_err(Error::sqlite("reading", path))? {
            context.expiries.note(id, first);
        }
        if queries::has_anchors(&conn).map_err(Error::sqlite("reading", path))? {
            shard.found_pages();
        }
        let gc_floor = meta.gc_floor;
        let writer = Writer::new(conn, meta, Arc::clone(disk), path.to_owned());
        let summary = writer.summary();
        // The second argument says that the file is empty, which a digest sum of zero shows.
        shard.file_opened(gc_floor, summary.is_some_and(|summary| summary.sum == Sum::default()));
        context.summaries.set(id, summary);
        Ok(Self {
            readers: Readers::new(Arc::clone(disk), path.to_owned(), context.memory.reader_cache),
            writer: Mutex::new(Some(writer)),
            comparing: Mutex::default(),
            closed: OnceLock::new(),
            _handle: Arc::clone(&shard.state.handles),
        })
    }

    pub(in crate::store) fn check_open(&self) -> Result<(), Error> {
        self.closed.get().cloned().map_or(Ok(()), Err)
    }

    pub(in crate::store) fn reader(&self) -> Result<LentReader<'_>, Error> {
        self.readers.lend().map_err(|error| self.closed_or(error))
    }

    #[cfg(test)]
    pub(in crate::store) fn waiting_scans(&self) -> usize {
        self.readers.waiting_scans()
    }

    /// Like `reader`, for a scan of many rows. Only a few scans run at once, so this may block.
    pub(super) fn scanner(&self) -> Result<LentReader<'_>, Error> {
        self.readers.lend_for_scan().map_err(|error| self.closed_or(error))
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

    /// Closes the connections, and syncs the file unless it `may_leave_log`. Returns the state of the write-ahead log left beside the file.
    pub(in crate::store) fn close(&self, may_leave_log: bool) -> Result<LeftLog, Error> {
        match self.disconnect(Error::Closed) {
            Some(writer) if may_leave_log => writer.close_leaving_log(),
            Some(mut writer) => writer.sync().map(|()| LeftLog::None),
            None => Ok(LeftLog::None),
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
        read: impl FnOnce(&rusqlite::Connection) -> rusqlite::Result<T>,
    ) -> Result<T, Error> {
        let reader = self.check_fatal(self.file()?.reader())?;
        self.check_fatal(reader.run(|conn| read(conn).map_err(Error::sqlite(doing, self.path()))))
    }

    /// The bytes of the file's pages in use, not counting free pages. Blocking, but cheap.
    pub(crate) fn used_bytes(&self) -> Result<u64, Error> {
        self.query("sizing", queries::used_bytes)
    }

    /// The number of rows with a value in the file. Blocking: it reads the key index. A failure does not poison the shard, as no client
    /// needs this.
    pub(in crate::store) fn filed_keys(&self) -> Result<u64, Error> {
        self.file()?.scanner()?.run(|conn| queries::key_count(conn).map_err(Error::sqlite("counting", self.path())))
    }

    /// Runs `work` with the writing connection.
    pub(in crate::store) fn with_writer<T>(&self, work: impl FnOnce(&mut Writer) -> T) -> Result<T, Error> {
        Ok(work(&mut *self.file()?.writer()?))
    }

    /// Publishes the digest that the writer has now.
    pub(super) fn note_summary(&self) {
        // A file that was closed meanwhile publishes it when it is opened.
        let _ = self.with_writer(|writer| self.context().summaries.set(self.id(), writer.summary()));
    }

    /// Makes every applied frame durable; a failure poisons the shard.
    pub(in crate::store) fn sync(&self) -> Result<(), Error> {
        // A file that was closed meanwhile was synced then.
        self.check_fatal(self.file()?.writer().map_or(Ok(()), |mut writer| writer.sync()))
    }

    /// Empties the write-ahead log into the file, with everything committed before the call.
    pub async fn checkpoint(&self) -> Result<(), Error> {
        let shard = self.share();
        let emptied = blocking::spawn(move || {
            shard.check()?;
            shard.flush()?;
            let done = shard.with_writer(Writer::checkpoint_truncate)?;
            if shard.check_fatal(done)? {
                return Ok(());
            }
            Err(Rejection::Busy(format!("{}: a reader holds on to the log; try again", shard.path().display())).into())
        });
        emptied.await.unwrap_or(Err(Error::Closed))
    }
}
