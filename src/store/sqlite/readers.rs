//! A shard's bounded pool of read connections, which are opened on demand.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use rusqlite::Connection;
use tokio::sync::Semaphore;

use super::schema;
use crate::disk::Disk;
use crate::store::directory::files;
use crate::store::error::Error;

/// The most connections that read one shard at a time; further readers wait for one.
pub(crate) const READERS_MAX: usize = 4;
/// The most file descriptors of one shard. Each connection, the readers and the writer, holds the file and its log, and all
/// share one log index.
pub const FILES_PER_SHARD_MAX: usize = 2 * (READERS_MAX + 1) + 1;
/// How many readers may be used by scans, including lists. Single-key reads run on the serving threads, and must not wait for a scan.
pub(crate) const SCAN_READERS_MAX: usize = READERS_MAX - 1;
/// How many of the readers lists may hold: the rest stays free for what a list's callback reads.
pub(crate) const LIST_READERS_MAX: usize = 2;
/// SQLite's check of pages counts each page as one instruction, and may wait for the disk each time.
const INSTRUCTIONS_PER_LOG_CHECK: i32 = 4_096;

#[derive(Debug)]
pub(crate) struct Readers {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    cache_bytes: usize,
    pool: Mutex<ReaderPool>,
    returned: Condvar,
    scan_ended: Condvar,
    /// The permits for lists, `LIST_READERS_MAX` in all.
    pub(crate) lists: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct ReaderPool {
    idle: Vec<Connection>,
    /// Idle and lent ones.
    open: usize,
    /// How many `ScanPermit`s are held.
    scans: usize,
    closed: bool,
}

/// A connection that is checked out of the pool.
pub(crate) struct PooledReader<'a> {
    readers: &'a Readers,
    conn: Option<Connection>,
    scan: Option<ScanPermit<'a>>,
    watches_log: bool,
}

/// A permit for one scan.
struct ScanPermit<'a>(&'a Readers);

impl Drop for ScanPermit<'_> {
    fn drop(&mut self) {
        self.0.pool.lock().scans -= 1;
        self.0.scan_ended.notify_one();
    }
}

impl Readers {
    pub(crate) fn new(disk: Arc<dyn Disk>, path: PathBuf, cache_bytes: usize) -> Self {
        let lists = Arc::new(Semaphore::new(LIST_READERS_MAX));
        Self {
            disk,
            path,
            cache_bytes,
            pool: Mutex::default(),
            returned: Condvar::new(),
            scan_ended: Condvar::new(),
            lists,
        }
    }

    /// Lends a connection; blocks only while [`READERS_MAX`] are lent.
    pub(crate) fn check_out(&self) -> Result<PooledReader<'_>, Error> {
        let mut pool = self.pool.lock();
        loop {
            if pool.closed {
                return Err(Error::Closed);
            }
            if let Some(conn) = pool.idle.pop() {
                return Ok(PooledReader { readers: self, conn: Some(conn), scan: None, watches_log: false });
            }
            if pool.open < READERS_MAX {
                pool.open += 1;
                break;
            }
            self.returned.wait(&mut pool);
        }
        drop(pool);
        // Created first, so that dropping it frees the slot if opening fails.
        let mut reader = PooledReader { readers: self, conn: None, scan: None, watches_log: false };
        let conn = schema::open_reader(&*self.disk, &self.path)?;
        schema::set_cache(&conn, self.cache_bytes).map_err(Error::sqlite("opening", &self.path))?;
        reader.conn = Some(conn);
        Ok(reader)
    }

    /// Lends a connection for a read of many rows; also blocks while [`SCAN_READERS_MAX`] such are under way.
    pub(crate) fn check_out_for_scan(&self) -> Result<PooledReader<'_>, Error> {
        let mut pool = self.pool.lock();
        self.scan_ended.wait_while(&mut pool, |pool| pool.scans >= SCAN_READERS_MAX && !pool.closed);
        pool.scans += 1;
        drop(pool);
        let scan = ScanPermit(self);
        let mut reader = self.check_out()?;
        reader.scan = Some(scan);
        Ok(reader)
    }

    /// How many scans wait for a permit. They are woken to be counted, and go back to waiting.
    #[cfg(test)]
    pub(crate) fn waiting_scans(&self) -> usize {
        self.scan_ended.notify_all()
    }

    /// Closes idle connections now and lent ones on their return.
    pub(crate) fn close(&self) {
        let mut pool = self.pool.lock();
        pool.closed = true;
        let idle = std::mem::take(&mut pool.idle);
        drop(pool);
        drop(idle);
        self.returned.notify_all();
        self.scan_ended.notify_all();
    }
}

impl PooledReader<'_> {
    /// Has this reader's statements [interrupted](Error::is_interrupted) once the write-ahead log has grown by more than `bytes`. The log
    /// cannot be reused while a snapshot is open, and a long one slows all reads and writes.
    pub(crate) fn with_log_growth_max(mut self, bytes: Option<u64>) -> Result<Self, Error> {
        let Readers { disk, path, .. } = self.readers;
        if let (Some(conn), Some(bytes)) = (&mut self.conn, bytes) {
            let (disk, log) = (Arc::clone(disk), files::wal_path(path));
            let log_bytes_max = files::bytes(&*disk, &log).saturating_add(bytes);
            let is_too_long = move || files::bytes(&*disk, &log) > log_bytes_max;
            conn.progress_handler(INSTRUCTIONS_PER_LOG_CHECK, Some(is_too_long))
                .map_err(Error::sqlite("reading", path))?;
            self.watches_log = true;
        }
        Ok(self)
    }

    pub(crate) fn run<T>(&self, read: impl FnOnce(&Connection) -> Result<T, Error>) -> Result<T, Error> {
        self.conn.as_ref().map_or(Err(Error::Closed), read)
    }
}

impl Drop for PooledReader<'_> {
    fn drop(&mut self) {
        if self.watches_log {
            self.conn.take_if(|conn| conn.progress_handler(0, None::<fn() -> bool>).is_err());
        }
        let mut pool = self.readers.pool.lock();
        match self.conn.take() {
            // A connection that is still in a transaction is closed, not reused.
            Some(conn) if !pool.closed && conn.is_autocommit() => pool.idle.push(conn),
            _ => pool.open -= 1,
        }
        drop(pool);
        self.readers.returned.notify_one();
    }
}
