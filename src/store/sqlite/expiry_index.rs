//! The index of expiry times, which a file lacks while it loads a snapshot.
//!
//! A snapshot's rows come in key order, so each transaction would rewrite most of this index. One sort at the end costs far less. Queries
//! give the same results without the index, but read the whole table.

use std::path::Path;

use parking_lot::{Mutex, MutexGuard};
use rusqlite::{Connection, OptionalExtension};

use crate::disk::Disk;
use crate::store::error::Error;

/// The disk space that building the index takes for a row: in the sort's file, in the WAL, and in the shard file.
pub(crate) const BUILD_BYTES_PER_ROW: u64 = 3 * 20;
pub(super) const CREATE: &str = "CREATE INDEX IF NOT EXISTS outrigger_expiry_due ON outrigger_expiry(expires)";

/// One sort runs at a time, because SQLite has one directory for the temporary files of a whole process. Its manual warns against changing
/// that while other threads run, but the bundled version guards it by `SQLITE_MUTEX_STATIC_TEMPDIR`.
pub(crate) struct SortPermit {
    _held: MutexGuard<'static, ()>,
}

impl SortPermit {
    /// Blocking. Take it before the file's writer.
    pub(crate) fn acquire() -> Self {
        static SORTING: Mutex<()> = Mutex::new(());
        Self { _held: SORTING.lock() }
    }
}

pub(crate) fn exists(conn: &Connection) -> rusqlite::Result<bool> {
    conn.prepare("SELECT 1 FROM sqlite_schema WHERE name = 'outrigger_expiry_due'")?.exists([])
}

pub(super) fn remove(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute_batch("DROP INDEX IF EXISTS outrigger_expiry_due")
}

/// Builds the index if it is missing. It sorts beside the file, as a container may have no other place, or only memory.
pub(super) fn build(conn: &Connection, disk: &dyn Disk, path: &Path, _permit: &SortPermit) -> Result<(), Error> {
    let create = || conn.execute_batch(CREATE);
    let created = match path.parent().and_then(Path::to_str).filter(|_| disk.sqlite_vfs().is_none()) {
        Some(directory) => with_temporary_files_in(conn, directory, create),
        None => create(),
    };
    created.map_err(Error::sqlite("indexing the expiry times of", path))
}

fn with_temporary_files_in(
    conn: &Connection,
    directory: &str,
    work: impl FnOnce() -> rusqlite::Result<()>,
) -> rusqlite::Result<()> {
    const PRAGMA: &str = "temp_store_directory";
    let before: Option<String> = conn.pragma_query_value(None, PRAGMA, |row| row.get(0)).optional()?;
    conn.pragma_update(None, PRAGMA, directory)?;
    work().and(conn.pragma_update(None, PRAGMA, before.unwrap_or_default()))
}
