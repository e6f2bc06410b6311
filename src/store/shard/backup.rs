//! Takes a point-in-time copy of a shard, for backups.
//!
//! ```text
//!   overlay ─► file ─► one read transaction: SQLite's backup API ─► an unlinked temporary file ─► its reader
//!      └─ frames still in memory when that transaction began ─────────────┘
//! ```
//!
//! The copy is made on this node's disk first, at the disk's pace, so that a slow reader holds no transaction open and
//! does not make the log grow. The file is unlinked before it is read, so its space is freed whatever happens to the
//! reader. A file left by a crashed process is removed at the next start.
//!
//! The steps: open a read transaction on the shard's file, and note the committed changes (*frames*) that are only in memory at that
//! moment. Copy the file's pages, write those frames into the copy, and convert it to a database without a write-ahead log.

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
use crate::store::sqlite::queries::{self, KeyRange, Snapshot};
use crate::store::sqlite::schema;
use crate::store::sqlite::upserts::apply_overlay;
use crate::store::{Error, Rejection};

/// A copy is not begun if it would leave less than this free on the disk, in bytes: the shards need space to grow.
pub const COPY_ROOM_KEPT_BYTES: u64 = 64 * 1024 * 1024;
/// How many pages are copied before the copier checks whether the copy is still wanted.
const PAGES_AT_ONCE: i32 = 256;
/// The directory of copies in progress.
const DIRECTORY: &str = files::OWN_DIRECTORY;
/// How the file name of a copy in progress begins.
const PREFIX: &str = "copy-";

/// Numbers the copies of this process.
static NUMBER: AtomicU64 = AtomicU64::new(0);

/// A point-in-time copy of a shard: an SQLite database that needs no log. Dropping it frees its disk space.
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
        self.file.read_at(buffer, at).map_err(|source| Error::io("reading a copy in", Path::new(DIRECTORY), source))
    }
}

/// Removes the unfinished copies of an earlier process.
pub(in crate::store) fn clear(disk: &dyn Disk, root: &Path) {
    let directory = root.join(DIRECTORY);
    if disk.is_link(&directory).unwrap_or(true) {
        return;
    }
    for name in disk.names(&directory).unwrap_or_default() {
        if name.starts_with(PREFIX)
            && let Err(error) = disk.remove(&directory.join(&name))
        {
            tracing::warn!(%error, name, "an unfinished copy of a shard stays on the disk");
        }
    }
}

impl Shard {
    /// Copies the shard as it is at one moment, with everything committed before the call, into a file of its own that
    /// needs no log. Ends with [`Error::Closed`] once `is_wanted` says no. Blocking, for as long as it takes to write it.
    pub fn copy(&self, is_wanted: &dyn Fn() -> bool) -> Result<ShardCopy, Error> {
        self.check_usable()?;
        self.file()?;
        // A shard whose file failed is incomplete until its rows have been fetched from the other replicas.
        if self.is_restoring() {
            let why = format!(
                "this node's file of {} failed, and it has not got all rows back yet; ask another node",
                self.id()
            );
            return Err(Rejection::Busy(why).into());
        }
        // Flush first, because the copy has to hold on to all frames that are still in memory.
        self.flush()?;
        copy(self, is_wanted)
    }
}

/// The work of `Shard::copy`, without its checks and its flush. It waits briefly for a moment at which the shard is consistent (holds no
/// partial transaction), and fails if none comes. Ends with [`Error::Closed`] once `is_wanted` returns false.
pub(in crate::store) fn copy(shard: &Shard, is_wanted: &dyn Fn() -> bool) -> Result<ShardCopy, Error> {
    let temp = TempCopy::with_space_for(shard.config(), &[shard.path()])?;
    // Use a separate connection: the pooled ones are for reads that take microseconds.
    let from = schema::open_reader(temp.disk, shard.path())?;
    let consistent =
        || snapshot(shard, &from).map(|(snapshot, was_inconsistent)| (!was_inconsistent).then_some(snapshot));
    let format = fill(&shard.retry_until_consistent(consistent)?, &temp, shard.context().clock_offset(), is_wanted)
        .map_err(map_disk_full)?;
    temp.into_copy(format)
}

/// Copies `shard` even if it stays inconsistent, and returns whether it was. If other replicas `can_repair` the shard, a consistent copy is
/// tried first.
pub(super) fn copy_even_if_inconsistent(
    shard: &Shard,
    can_repair: bool,
    is_wanted: &dyn Fn() -> bool,
) -> Result<(ShardCopy, bool), Error> {
    if can_repair && let Ok(copy) = copy(shard, is_wanted) {
        return Ok((copy, false));
    }
    let temp = TempCopy::with_space_for(shard.config(), &[shard.path()])?;
    let from = schema::open_reader(temp.disk, shard.path())?;
    let (snapshot, was_inconsistent) = snapshot(shard, &from)?;
    let format = fill(&snapshot, &temp, shard.context().clock_offset(), is_wanted).map_err(map_disk_full)?;
    Ok((temp.into_copy(format)?, was_inconsistent))
}

/// A snapshot of the whole shard, and whether the shard was inconsistent at that moment.
fn snapshot<'a>(shard: &'a Shard, from: &'a Connection) -> Result<(Snapshot<'a>, bool), Error> {
    let (everything, state, mut was_inconsistent) = (KeyRange::new("", None), &shard.state, false);
    // Copy all committed frames of the overlay, and read the inconsistency flag under the same lock.
    let overlay_copy = || {
        everything.copy_overlay(Visibility::Protocol, &state.overlay, usize::MAX, || {
            was_inconsistent = state.inconsistent.is_set()
        })
    };
    // At the time `i64::MIN`, no value counts as expired.
    let snapshot = Snapshot::open(from, shard.path(), i64::MIN, overlay_copy)?;
    Ok((snapshot, was_inconsistent))
}

/// Turns SQLite's "disk full" into a rejection, and leaves other errors as they are.
pub(super) fn map_disk_full(error: Error) -> Error {
    match error {
        Error::Sqlite { ref source, .. } if is_full(source) => Rejection::DiskFull(error.to_string()).into(),
        error => error,
    }
}

fn check_free_space(disk: &dyn Disk, root: &Path, path: &Path) -> Result<(), Error> {
    let bytes = files::bytes_on_disk(disk, path);
    let free = disk.free_bytes(root).map_err(|source| Error::io("looking for room in", root, source))?;
    if free >= bytes.saturating_add(COPY_ROOM_KEPT_BYTES) {
        return Ok(());
    }
    let why = format!(
        "a copy of {} takes {bytes} bytes beside it for a while, and {COPY_ROOM_KEPT_BYTES} are to stay free; there are {free}",
        path.display()
    );
    Err(Rejection::DiskFull(why).into())
}

fn is_full(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(rusqlite::ErrorCode::DiskFull)
}

/// Writes the snapshot, both file pages and overlay frames, into `to`, as a database that needs no log. Returns [`ShardCopy::format`].
fn fill(
    from: &Snapshot<'_>,
    to: &TempCopy<'_>,
    clock_offset: ClockOffset,
    is_wanted: &dyn Fn() -> bool,
) -> Result<Option<i64>, Error> {
    let failed = || Error::sqlite("copying a shard to", &to.path);
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let mut conn = schema::open_on(to.disk, &to.path, flags).map_err(failed())?;
    // No journal and no syncs: a partial copy is useless after a crash anyway.
    conn.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -1024;")
        .map_err(failed())?;
    let (file, overlay, gc_floor) = from.parts();
    let backup = Backup::new(file, &mut conn).map_err(failed())?;
    loop {
        match backup.step(PAGES_AT_ONCE).map_err(failed())? {
            StepResult::Done => break,
            _ if !is_wanted() => return Err(Error::Closed),
            StepResult::More => {}
            _ => return Err(Rejection::Busy(format!("{} is locked by another program", to.path.display())).into()),
        }
    }
    drop(backup);
    apply_overlay(&mut conn, overlay, gc_floor).map_err(failed())?;
    convert_expiry_to_dates(&conn, clock_offset).map_err(failed())?;
    let format = queries::format_of_rows(&conn).map_err(failed())?;
    // The "complete" mark applied to this node's copy. A node that restores the backup has to compare rows again.
    schema::unmark_complete(&conn).map_err(failed())?;
    let mode: String = conn.query_row("PRAGMA journal_mode = DELETE", [], |row| row.get(0)).map_err(failed())?;
    if mode != "delete" {
        let why = format!("its journal mode stays {mode:?}, want \"delete\"");
        return Err(Error::UnusableFile { path: to.path.clone(), why });
    }
    conn.close().map(|()| format).map_err(|(_, error)| failed()(error))
}

/// Converts the expiry times in the copy from the cluster's time to dates.
pub(super) fn convert_expiry_to_dates(copy: &Connection, clock_offset: ClockOffset) -> rusqlite::Result<()> {
    if clock_offset != ClockOffset::NONE {
        // A difference that overflows is a real number, which the cast brings back into range.
        copy.execute("UPDATE outrigger_expiry SET expires = CAST(expires - ?1 AS INTEGER)", [clock_offset.nanos()])?;
    }
    Ok(())
}

/// A temporary file that is unlinked on drop.
pub(super) struct TempCopy<'a> {
    disk: &'a dyn Disk,
    pub(super) path: PathBuf,
}

impl<'a> TempCopy<'a> {
    /// Picks the path for a copy of these files, if there is enough disk space.
    pub(super) fn with_space_for(config: &'a StoreConfig, files: &[&Path]) -> Result<Self, Error> {
        let (disk, root) = (&*config.disk, &*config.root_dir);
        files.iter().try_for_each(|path| check_free_space(disk, root, path))?;
        let directory = root.join(DIRECTORY);
        // Nothing in the directory has to outlive the process. So if it exists, skip the sync, which would cost more than a small
        // copy.
        if disk.kind(&directory).ok() != Some(Some(Kind::Directory)) {
            disk::create_directory(disk, &directory).map_err(|source| Error::io("creating", &directory, source))?;
        }
        let path = directory.join(format!("{PREFIX}{}.db", NUMBER.fetch_add(1, Ordering::Relaxed)));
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
