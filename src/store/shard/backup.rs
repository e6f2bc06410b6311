//! Takes a point-in-time copy of a shard, for backups:
//!
//! 1. Open a read transaction on the shard's file, and note the committed changes (*frames*) that are only in memory at that moment.
//! 2. Copy the file's pages into a temporary file, with SQLite's backup API.
//! 3. Write those frames into the copy, remove what a flush has deleted, and convert it to a database without a write-ahead log (WAL).
//! 4. Unlink the temporary file, and return an open handle to it. So its space is freed whatever happens to the reader.
//!
//! The copy is made on this node's disk first, so that a slow reader holds no transaction open, which would make the WAL grow. A file left
//! by a crashed process is removed at the next start.
//!
//! A shard is *inconsistent* while it may hold only part of a transaction, until repair has fetched the rest.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, OpenFlags};

use super::Shard;
use crate::clock::ClockOffset;
use crate::disk::{self, Disk, File, Kind};
use crate::store::config::StoreConfig;
use crate::store::directory::files;
use crate::store::memory::overlay::Visibility;
use crate::store::sqlite::expiring_hashes;
use crate::store::sqlite::queries::{self, KeyRange, Snapshot};
use crate::store::sqlite::schema;
use crate::store::sqlite::upserts::apply_overlay;
use crate::store::{Error, Rejection};

/// A copy is not begun if it would leave less than this free on the disk, in bytes: the shards need space to grow.
pub const COPY_FREE_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// How many pages are copied before the copier checks whether the copy is still wanted.
const PAGES_PER_STEP: i32 = 256;
/// The directory of copies in progress.
const TEMP_DIRECTORY: &str = files::OWN_DIRECTORY;
/// How the file name of a copy in progress begins.
const TEMP_FILE_PREFIX: &str = "copy-";

/// A time at which no value counts as expired.
const BEFORE_ANY_EXPIRY: i64 = i64::MIN;

/// Numbers the copies of this process.
static NEXT_COPY_NUMBER: AtomicU64 = AtomicU64::new(0);

/// A point-in-time copy of a shard: an SQLite database that needs no WAL. Dropping it frees its disk space.
#[derive(Debug)]
pub struct ShardCopy {
    file: Box<dyn File>,
    bytes: u64,
    format: Option<i64>,
}

impl ShardCopy {
    /// The version of the shard file format that a reader of the copy needs. `None` if it has neither paged collections nor streams.
    pub(crate) fn format(&self) -> Option<i64> {
        self.format
    }

    /// The size of the database, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Fills `buffer` from `at` on. Blocking.
    pub fn read_at(&self, buffer: &mut [u8], at: u64) -> Result<(), Error> {
        self.file
            .read_at(buffer, at)
            .map_err(|source| Error::io("reading a copy in", Path::new(TEMP_DIRECTORY), source))
    }
}

/// Removes the unfinished copies of an earlier process.
pub(in crate::store) fn remove_unfinished_copies(disk: &dyn Disk, root: &Path) {
    let directory = root.join(TEMP_DIRECTORY);
    if disk.is_link(&directory).unwrap_or(true) {
        return;
    }
    for name in disk.names(&directory).unwrap_or_default() {
        if name.starts_with(TEMP_FILE_PREFIX)
            && let Err(error) = disk.remove(&directory.join(&name))
        {
            tracing::warn!(%error, name, "an unfinished copy of a shard stays on the disk");
        }
    }
}

impl Shard {
    /// Copies the shard as it is at one moment, with everything committed before the call, into a file of its own that
    /// needs no WAL. Ends with [`Error::Closed`] once `should_continue` returns false. Blocks until the copy is written.
    pub fn copy(&self, should_continue: &dyn Fn() -> bool) -> Result<ShardCopy, Error> {
        self.check_usable()?;
        // Open the file, or create it, so that there is one to copy.
        self.file()?;
        // A shard whose file failed is incomplete until its rows have been fetched from the other replicas.
        if self.is_restoring() {
            let why = format!(
                "this node's file of {} failed, and it has not got all rows back yet; ask another node",
                self.id()
            );
            return Err(Rejection::Busy(why).into());
        }
        // Flush first, so that fewer frames stay pinned in memory during the copy.
        self.flush()?;
        copy(self, should_continue)
    }
}

/// The work of `Shard::copy`, without its checks and its flush. It waits briefly for a moment at which the shard is consistent, and
/// fails if none comes. Ends with [`Error::Closed`] once `should_continue` returns false.
pub(in crate::store) fn copy(shard: &Shard, should_continue: &dyn Fn() -> bool) -> Result<ShardCopy, Error> {
    let temp = TempCopy::with_space_for(shard.config(), &[shard.path()])?;
    // Use a separate connection: the pooled ones are for reads that take microseconds.
    let from = schema::open_reader(temp.disk, shard.path())?;
    let snapshot_if_consistent = || {
        let (snapshot, was_inconsistent) = open_snapshot(shard, &from)?;
        Ok((!was_inconsistent).then_some(snapshot))
    };
    let snapshot = shard.retry_until_consistent(snapshot_if_consistent)?;
    let format = write_snapshot(&snapshot, &temp, shard.context().clock_offset(), should_continue)
        .map_err(|error| on_failed_copy(shard, error))?;
    drop(snapshot);
    temp.into_copy(format)
}

/// Copies `shard` even if it stays inconsistent, and returns whether it was. If other replicas `can_repair` the shard, a consistent copy is
/// tried first.
pub(super) fn copy_even_if_inconsistent(
    shard: &Shard,
    can_repair: bool,
    should_continue: &dyn Fn() -> bool,
) -> Result<(ShardCopy, bool), Error> {
    if can_repair && let Ok(consistent_copy) = copy(shard, should_continue) {
        return Ok((consistent_copy, false));
    }
    let temp = TempCopy::with_space_for(shard.config(), &[shard.path()])?;
    let from = schema::open_reader(temp.disk, shard.path())?;
    let (snapshot, was_inconsistent) = open_snapshot(shard, &from)?;
    let format = write_snapshot(&snapshot, &temp, shard.context().clock_offset(), should_continue)
        .map_err(|error| on_failed_copy(shard, error))?;
    Ok((temp.into_copy(format)?, was_inconsistent))
}

/// A snapshot of the whole shard, and whether the shard was inconsistent at that moment.
fn open_snapshot<'a>(shard: &'a Shard, from: &'a Connection) -> Result<(Snapshot<'a>, bool), Error> {
    let all_keys = KeyRange::new("", None);
    let mut was_inconsistent = false;
    // Copy all committed frames of the overlay, and read the inconsistency flag under the same lock.
    let copy_overlay = || {
        let read_flag = || was_inconsistent = shard.state.inconsistent.is_set();
        all_keys.copy_overlay(Visibility::Committed, &shard.state.overlay, usize::MAX, read_flag)
    };
    let snapshot = Snapshot::open(from, shard.path(), BEFORE_ANY_EXPIRY, copy_overlay)?;
    Ok((snapshot.after_flush(shard.flush_version()), was_inconsistent))
}

/// A copy reads the free pages too, which nothing else does. So it may be the only one to find a file damaged.
fn on_failed_copy(shard: &Shard, error: Error) -> Error {
    if matches!(&error, Error::Sqlite { source, .. } if source.sqlite_error_code() == Some(rusqlite::ErrorCode::DatabaseCorrupt))
    {
        shard.poison(&error);
    }
    map_disk_full(error)
}

/// Turns SQLite's "disk full" into a rejection, and leaves other errors as they are.
pub(super) fn map_disk_full(error: Error) -> Error {
    match error {
        Error::Sqlite { ref source, .. } if is_disk_full(source) => Rejection::DiskFull(error.to_string()).into(),
        error => error,
    }
}

pub(super) fn check_free_space(disk: &dyn Disk, root: &Path, path: &Path) -> Result<(), Error> {
    let bytes = files::bytes_on_disk(disk, path);
    let free = disk.free_bytes(root).map_err(|source| Error::io("looking for room in", root, source))?;
    if free >= bytes.saturating_add(COPY_FREE_BYTES_MIN) {
        return Ok(());
    }
    let why = format!(
        "a copy of {} takes {bytes} bytes beside it for a while, and {COPY_FREE_BYTES_MIN} are to stay free; there are {free}",
        path.display()
    );
    Err(Rejection::DiskFull(why).into())
}

fn is_disk_full(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(rusqlite::ErrorCode::DiskFull)
}

/// Writes the snapshot, both file pages and overlay frames, into `to`, as a database that needs no WAL. Returns [`ShardCopy::format`].
fn write_snapshot(
    from: &Snapshot<'_>,
    to: &TempCopy<'_>,
    clock_offset: ClockOffset,
    should_continue: &dyn Fn() -> bool,
) -> Result<Option<i64>, Error> {
    let to_error = || Error::sqlite("copying a shard to", &to.path);
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let mut conn = schema::open_on(to.disk, &to.path, flags).map_err(to_error())?;
    // No journal and no syncs: a partial copy is useless after a crash anyway.
    conn.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -1024;")
        .map_err(to_error())?;
    let (file, overlay, gc_floor) = from.parts();
    let backup = Backup::new(file, &mut conn).map_err(to_error())?;
    loop {
        match backup.step(PAGES_PER_STEP).map_err(to_error())? {
            StepResult::Done => break,
            _ if !should_continue() => return Err(Error::Closed),
            StepResult::More => {}
            _ => return Err(Rejection::Busy(format!("{} is locked by another program", to.path.display())).into()),
        }
    }
    drop(backup);
    apply_overlay(&mut conn, overlay, gc_floor).map_err(to_error())?;
    queries::delete_flushed(&conn, from.flush_version()).map_err(to_error())?;
    convert_expiry_to_dates(&conn, clock_offset).map_err(to_error())?;
    let format = queries::required_backup_format(&conn).map_err(to_error())?;
    // The copy has no checksums, so older builds may read it.
    if schema::meta(&conn, "format").map_err(to_error())? == schema::FORMAT_CHECKSUMS {
        schema::set_meta(&conn, "format", format.unwrap_or(schema::FORMAT_COLLECTIONS)).map_err(to_error())?;
    }
    // The file may record that this node has caught up with the replicas. That is not true of a node that restores the backup.
    schema::unmark_complete(&conn).map_err(to_error())?;
    let mode: String = conn.query_row("PRAGMA journal_mode = DELETE", [], |row| row.get(0)).map_err(to_error())?;
    if mode != "delete" {
        let why = format!("its journal mode stays {mode:?}, want \"delete\"");
        return Err(Error::UnusableFile { path: to.path.clone(), why });
    }
    conn.close().map(|()| format).map_err(|(_, error)| to_error()(error))
}

/// Converts the expiry times in the copy from the cluster's time to dates.
pub(super) fn convert_expiry_to_dates(copy: &Connection, clock_offset: ClockOffset) -> rusqlite::Result<()> {
    if clock_offset != ClockOffset::NONE {
        // A difference that overflows is a real number, which the cast brings back into range.
        copy.execute("UPDATE outrigger_expiry SET expires = CAST(expires - ?1 AS INTEGER)", [clock_offset.nanos()])?;
        expiring_hashes::convert_to_dates(copy, clock_offset)?;
        schema::drop_digest(copy)?;
    }
    Ok(())
}

/// A temporary file that is unlinked on drop.
pub(super) struct TempCopy<'a> {
    disk: &'a dyn Disk,
    pub(super) path: PathBuf,
}

impl<'a> TempCopy<'a> {
    /// Picks the path for a copy of these files. Fails unless the disk has space for the largest of them; their sizes are not added up.
    pub(super) fn with_space_for(config: &'a StoreConfig, files: &[&Path]) -> Result<Self, Error> {
        let (disk, root) = (&*config.disk, &*config.root_dir);
        files.iter().try_for_each(|path| check_free_space(disk, root, path))?;
        let directory = root.join(TEMP_DIRECTORY);
        // Nothing in the directory has to outlive the process. So if it exists, skip the sync, which would cost more than a small
        // copy.
        if disk.kind(&directory).ok() != Some(Some(Kind::Directory)) {
            disk::create_directory(disk, &directory).map_err(|source| Error::io("creating", &directory, source))?;
        }
        let path = directory.join(format!("{TEMP_FILE_PREFIX}{}.db", NEXT_COPY_NUMBER.fetch_add(1, Ordering::Relaxed)));
        Ok(Self { disk, path })
    }

    /// Opens the finished file. Dropping `self` then unlinks it, so only the returned handle keeps it alive.
    pub(super) fn into_copy(self, format: Option<i64>) -> Result<ShardCopy, Error> {
        let file = self.disk.open(&self.path).map_err(|source| Error::io("opening", &self.path, source))?;
        let bytes = file.bytes().map_err(|source| Error::io("looking at", &self.path, source))?;
        Ok(ShardCopy { file, bytes, format })
    }
}

impl Drop for TempCopy<'_> {
    fn drop(&mut self) {
        // The file may never have been created.
        let _ = self.disk.remove(&self.path);
    }
}
