//! File-system operations on shard files: their paths, and how they are listed, synced, removed and copied.
//! It also has the checks for symbolic links and free space, and the constructors of the store's I/O and SQLite errors.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rusqlite::ffi;

use crate::disk::{Disk, Kind};
use crate::store::error::{Error, SYNCING};
use crate::types::{Namespace, Org, ShardId};

/// The store's own subdirectory. It is not a valid org name.
pub(crate) const OWN_DIRECTORY: &str = ".outrigger";
const EXTENSION: &str = ".db";
/// The suffix that is added to the name of an unusable shard file.
const ASIDE: &str = ".lost";

/// `<root>/<org>/<namespace>.db`.
pub(crate) fn shard_path(root: &Path, shard: &ShardId) -> PathBuf {
    root.join(shard.org.as_str()).join(format!("{}{EXTENSION}", shard.namespace))
}

/// The write-ahead log beside a shard file.
pub(crate) fn wal_path(db: &Path) -> PathBuf {
    beside(db, "-wal")
}

/// The path to which a failed shard file is moved.
pub(crate) fn aside_path(db: &Path) -> PathBuf {
    beside(db, ASIDE)
}

/// The files that SQLite may keep beside a shard file: its logs, and the write-ahead log's index.
fn companions(db: &Path) -> [PathBuf; 3] {
    [wal_path(db), beside(db, "-journal"), beside(db, "-shm")]
}

fn beside(db: &Path, suffix: &str) -> PathBuf {
    let mut name = db.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Fails if a shard file that existed is gone or empty. SQLite would start a new database there, and remove its log.
pub(crate) fn check_exists(disk: &dyn Disk, db: &Path) -> Result<(), Error> {
    /// SQLite's smallest page. A shorter file holds no database.
    const PAGE_BYTES_MIN: u64 = 512;
    match disk.kind(db) {
        Ok(None | Some(Kind::File(..PAGE_BYTES_MIN))) => {
            Err(Error::io("looking for", db, io::Error::new(io::ErrorKind::InvalidData, "it was deleted or emptied")))
        }
        _ => Ok(()),
    }
}

/// Whether the shard file is complete by itself: all its companion files are absent or empty.
pub(crate) fn is_self_contained(disk: &dyn Disk, db: &Path) -> bool {
    companions(db).iter().all(|path| matches!(disk.kind(path), Ok(None | Some(Kind::File(0)))))
}

/// Removes a shard file that [is self-contained](is_self_contained) and is not open. Its companion files are durably removed first, so
/// that a later file of this name never picks up a leftover log.
pub(crate) fn remove(disk: &dyn Disk, db: &Path) -> Result<(), Error> {
    let directory = db.parent().unwrap_or(db);
    remove_companions(disk, db)?;
    // SQLite does not sync the directory after it removes files on close.
    sync_directory(disk, directory)?;
    disk.remove(db).map_err(|source| Error::io("removing", db, source))?;
    sync_directory(disk, directory)
}

/// Renames a shard file and its log, so that `sqlite3` can still open them. This replaces a file that was set aside
/// earlier.
pub(crate) fn set_aside(disk: &dyn Disk, db: &Path) -> Result<(), Error> {
    let aside = aside_path(db);
    // Even after a crash here, an old log must never lie beside a file that it does not belong to.
    remove_companions(disk, &aside)?;
    for (from, to) in [(db.to_owned(), aside.clone()), (wal_path(db), wal_path(&aside))] {
        if !matches!(disk.kind(&from), Ok(None)) {
            disk.rename(&from, &to).map_err(|source| Error::io("renaming", &from, source))?;
        }
    }
    remove_companions(disk, db)?;
    // Its org's whole directory may be what was deleted.
    sync_directory(disk, db.parent().unwrap_or(db))
        .or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

/// Removes a shard file's companion files. Returns whether there were any.
pub(crate) fn remove_companions(disk: &dyn Disk, db: &Path) -> Result<bool, Error> {
    let companions = companions(db);
    let there: Vec<_> = companions.iter().filter(|path| !matches!(disk.kind(path), Ok(None))).collect();
    for path in &there {
        disk.remove(path).map_err(|source| Error::io("removing", path, source))?;
    }
    Ok(!there.is_empty())
}

/// The orgs that have a shard file under `root`, sorted. Entries whose names are not those of orgs are ignored.
pub(crate) fn orgs(disk: &dyn Disk, root: &Path) -> Result<Vec<Org>, Error> {
    let mut orgs = Vec::new();
    for name in names_in(disk, root)? {
        let Ok(org) = Org::of_any(&name) else { continue };
        if org.as_str() == name && !shards_of(disk, root, &org)?.is_empty() {
            orgs.push(org);
        }
    }
    orgs.sort();
    Ok(orgs)
}

/// The shards of `org` that have a file under `root`, sorted; empty if the org has no directory.
pub(crate) fn shards_of(disk: &dyn Disk, root: &Path, org: &Org) -> Result<Vec<ShardId>, Error> {
    let directory = root.join(org.as_str());
    let mut shards: Vec<ShardId> = names_in(disk, &directory)?
        .into_iter()
        .filter(|name| refuse_links(disk, &directory.join(name)).is_ok())
        .filter(|name| matches!(disk.kind(&directory.join(name)), Ok(Some(Kind::File(_)))))
        .filter_map(|name| Namespace::parse(name.strip_suffix(EXTENSION)?).ok())
        .map(|namespace| ShardId { org: org.clone(), namespace })
        .collect();
    shards.sort();
    Ok(shards)
}

/// Refuses a shard's file that is a symbolic link, or lies in a directory that is one: a user who can create links in the data
/// directory could otherwise make this program write anywhere that it has access to. The data directory itself may be a link,
/// because the operator chose it.
pub(crate) fn refuse_links(disk: &dyn Disk, db: &Path) -> Result<(), Error> {
    for path in [db.parent().unwrap_or(db), db] {
        if disk.is_link(path).map_err(|source| Error::io("looking at", path, source))? {
            let why =
                "it is a symbolic link, and none is followed inside the data directory; mount a volume there instead";
            return Err(Error::UnusableFile { path: path.to_owned(), why: why.to_owned() });
        }
    }
    Ok(())
}

/// The names of a directory's entries. Empty if there is no such directory.
pub(crate) fn names_in(disk: &dyn Disk, directory: &Path) -> Result<Vec<String>, Error> {
    match disk.names(directory) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(Vec::new()),
        names => names.map_err(|source| Error::io("listing", directory, source)),
    }
}

/// Makes a directory's entries durable.
pub(crate) fn sync_directory(disk: &dyn Disk, directory: &Path) -> Result<(), Error> {
    disk.sync_directory(directory).map_err(|source| Error::io(SYNCING, directory, source))
}

/// Makes the write-ahead log of `db` durable. SQLite keeps one for as long as the database is open.
///
/// Only the log may be opened like this: closing any descriptor of the database file would drop the locks that SQLite
/// holds on it for this process (`fcntl` locks belong to the process, not to the descriptor).
pub(crate) fn sync_wal(disk: &dyn Disk, db: &Path) -> Result<(), Error> {
    let path = wal_path(db);
    let wal = disk.open(&path).map_err(|source| Error::io("opening", &path, source))?;
    wal.sync().map_err(|source| Error::io(SYNCING, &path, source))
}

/// Sizes of a shard file and its log together, in bytes.
pub(crate) fn bytes_on_disk(disk: &dyn Disk, db: &Path) -> u64 {
    bytes(disk, db) + bytes(disk, &wal_path(db))
}

/// The size of a file in bytes; 0 if there is none.
pub(crate) fn bytes(disk: &dyn Disk, path: &Path) -> u64 {
    match disk.kind(path) {
        Ok(Some(Kind::File(bytes))) => bytes,
        _ => 0,
    }
}

/// Whether the file system of `path` has too little free space to write `bytes`.
pub(crate) fn is_out_of_space(disk: &dyn Disk, path: &Path, bytes: usize) -> bool {
    /// What a small transaction and its index pages may take.
    const FREE_BYTES_MIN: u64 = 64 * 1024;
    // Twice the bytes, since SQLite writes them to the log and then to the file. Free space is asked of the nearest directory above `path`
    // that reports it.
    let wanted = u64::try_from(bytes).unwrap_or(u64::MAX / 4) * 2 + FREE_BYTES_MIN;
    let free = path.ancestors().skip(1).find_map(|directory| disk.free_bytes(directory).ok());
    free.is_some_and(|free| free < wanted)
}

/// Copies the file `src` to `dst` and makes the copy durable: its bytes and its directory entry. Returns the bytes
/// copied.
///
/// For a shard file, checkpoint and close the shard first: the log beside it is not copied, and a program that reads
/// a database file behind SQLite's back drops the locks its own process holds on it.
pub fn copy_file(dst: impl AsRef<Path>, src: impl AsRef<Path>) -> io::Result<u64> {
    let dst = dst.as_ref();
    let bytes = fs::copy(src, dst)?;
    File::options().write(true).open(dst)?.sync_all()?;
    let parent = dst.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent)?.sync_all()?;
    Ok(bytes)
}

impl Error {
    /// An I/O error. `doing` is a verb for the message, such as "removing".
    pub(crate) fn io(doing: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { doing, path: path.to_owned(), source: Arc::new(source) }
    }

    /// Converts an SQLite error, for `map_err`. The closure reads `errno`, so it has to run right after the call that failed.
    pub(crate) fn sqlite(doing: &'static str, path: &Path) -> impl FnOnce(rusqlite::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Sqlite { doing, path, source: Arc::new(with_cause(source, &io::Error::last_os_error())) }
    }
}

/// Turns an I/O error into "disk full" if `errno` says so. SQLite reports "full" only for a write that got `ENOSPC` (`unixWrite`).
/// An exceeded quota is an I/O error to it, and so is a log index that cannot grow. `sqlite3_system_errno` relies on `errno` in
/// the same way.
fn with_cause(error: rusqlite::Error, errno: &io::Error) -> rusqlite::Error {
    match error.sqlite_error().map(|error| error.extended_code) {
        Some(
            ffi::SQLITE_IOERR_WRITE
            | ffi::SQLITE_IOERR_TRUNCATE
            | ffi::SQLITE_IOERR_SHMOPEN
            | ffi::SQLITE_IOERR_SHMSIZE,
        ) if crate::disk::is_full(errno) => {
            rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_FULL), Some(errno.to_string()))
        }
        _ => error,
    }
}
