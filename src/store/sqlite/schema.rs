//! How a shard file is opened and what it holds beside the rows.

use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::functions::FunctionFlags;
use rusqlite::{Connection, OpenFlags, OptionalExtension, ToSql};
use serde::{Deserialize, Serialize};

use crate::disk::Disk;
use crate::messagepack;
use crate::store::digest::{Digest, bucket_of};
use crate::store::directory::files;
use crate::store::error::Error;
use crate::types::{Ballot, StorageId};

/// How long SQLite waits for a lock that another program holds.
pub(crate) const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// The format of a new file.
const FORMAT_STRINGS: i64 = 1;
/// The format of a file that has held a collection, which builds before would serve as a string.
pub(crate) const FORMAT_COLLECTIONS: i64 = 2;
/// The format of a file that has held internal keys.
pub(crate) const FORMAT_PAGES: i64 = 3;
/// The format of a file that has held a stream. A higher one is refused.
pub(crate) const FORMAT_STREAMS: i64 = 4;
/// A log that is used anew is cut to this size, in bytes.
const WAL_BYTES_KEPT: i64 = 4 * 1024 * 1024;
/// Prepared statements that a connection keeps.
const STATEMENTS_MAX: usize = 32;
/// How much of its file a connection keeps in memory. What a transaction changes beyond that is written to the log early.
const CACHE_BYTES: usize = 1024 * 1024;

const TABLES: [(&str, &str); 6] = [
    ("kv", "CREATE TABLE kv(key TEXT PRIMARY KEY, value BLOB NOT NULL, upd INTEGER NOT NULL)"),
    ("tombstone", "CREATE TABLE tombstone(key TEXT PRIMARY KEY, upd INTEGER NOT NULL)"),
    ("outrigger_meta", "CREATE TABLE outrigger_meta(key TEXT PRIMARY KEY, value NOT NULL)"),
    ("outrigger_ballot", "CREATE TABLE outrigger_ballot(key TEXT PRIMARY KEY, ballot INTEGER NOT NULL)"),
    // When the value of this version expires. One of another version than the row's says nothing.
    (
        "outrigger_expiry",
        "CREATE TABLE outrigger_expiry(key TEXT PRIMARY KEY, upd INTEGER NOT NULL, expires INTEGER NOT NULL);
         CREATE INDEX outrigger_expiry_due ON outrigger_expiry(expires)",
    ),
    // The type of the value of this version. Any other is a string.
    (
        "outrigger_type",
        "CREATE TABLE outrigger_type(key TEXT PRIMARY KEY, upd INTEGER NOT NULL, type TEXT NOT NULL) WITHOUT ROWID",
    ),
];

/// In the meta table of a file that holds all of its shard, as far as its node was told of it: on which disk, as a node that
/// starts over as another one may have lost what it was told.
const WHOLE: &str = "whole";

/// The facts that a shard file keeps about itself.
#[derive(Debug)]
pub(crate) struct FileMeta {
    /// Everything up to here that is absent was deleted and has been forgotten.
    pub(crate) gc_floor: Ballot,
    /// The number of the last batch of frames applied: tells a reader which batches its snapshot holds.
    pub(crate) batch: u64,
    /// The digest of the rows; none where it has to be built from them.
    pub(crate) digest: Option<Digest>,
    /// It was found in the file.
    pub(crate) is_digest_saved: bool,
    /// The file was synced and closed with all that it holds, and nothing was written to it since.
    pub(crate) is_synced: bool,
    /// The log that was found beside it, in bytes.
    pub(crate) log_bytes: u64,
}

/// The digest as the meta table keeps it. The first transaction that changes rows takes it out: so one that is there is of
/// the file's rows, whatever a crash left of the file.
#[derive(Debug, Serialize, Deserialize)]
struct SavedDigest<D> {
    /// Of [`Digest`]'s numbers: another version may count otherwise.
    format: u8,
    digest: D,
}

/// Another than this is passed over.
const DIGEST_FORMAT: u8 = 2;

/// Opens the one connection that writes, creating file, directories and tables as needed. Tables that are there, be
/// they another program's, stay as they are.
pub(crate) fn open_writer(disk: &dyn Disk, root: &Path, path: &Path) -> Result<(Connection, FileMeta), Error> {
    let fresh = matches!(disk.kind(path), Ok(None));
    let is_alone = !fresh && files::is_alone(disk, path);
    let log_bytes = if fresh || is_alone { 0 } else { files::bytes(disk, &files::wal_path(path)) };
    let directory = path.parent().unwrap_or(root);
    if fresh {
        disk.create_directories(directory).map_err(|source| Error::io("creating", directory, source))?;
        create(disk, path)?;
    }
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let mut conn = connect(disk, path, flags)?;
    create_tables(&mut conn).map_err(Error::sqlite("creating the tables of", path))?;
    check_format(&conn, path)?;
    let mut meta = read_meta(&conn, fresh).map_err(Error::sqlite("reading", path))?;
    (meta.is_synced, meta.log_bytes) = (is_alone && meta.is_digest_saved, log_bytes);
    if fresh {
        files::sync_directory(disk, directory)?;
        files::sync_directory(disk, root)?;
    }
    conn.pragma_update(None, "journal_size_limit", WAL_BYTES_KEPT).map_err(Error::sqlite("opening", path))?;
    Ok((conn, meta))
}

/// Makes a file without rows. SQLite takes some twenty statements, two more files and three syncs for one; so it makes a single
/// one in memory, and the others are copies of it.
fn create(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    static EMPTY: OnceLock<Vec<u8>> = OnceLock::new();
    let empty = match EMPTY.get() {
        Some(empty) => empty,
        None => {
            let made = empty_file().map_err(Error::sqlite("creating the tables of", path))?;
            EMPTY.get_or_init(|| made)
        }
    };
    files::refuse_links(disk, path)?;
    // The log of a file that was taken away is not this one's.
    if files::remove_companions(disk, path)? {
        files::sync_directory(disk, path.parent().unwrap_or(path))?;
    }
    // Never seen half-written, whenever the power fails.
    let new = path.with_extension("new");
    let written = disk.create(&new).and_then(|file| file.write_at(empty, 0).and_then(|()| file.sync()));
    written.and_then(|()| disk.rename(&new, path)).map_err(|source| {
        // It takes up room, which may be what was missing. The next try would replace it.
        let _ = disk.remove(&new);
        Error::io("creating", path, source)
    })
}

fn empty_file() -> rusqlite::Result<Vec<u8>> {
    /// Where the versions of the format lie that it takes to write and to read the file, and the one that has a write-ahead log:
    /// <https://www.sqlite.org/fileformat.html#file_format_version_numbers>.
    const VERSIONS: std::ops::Range<usize> = 18..20;
    const WITH_LOG: u8 = 2;
    let mut conn = Connection::open_in_memory()?;
    // So that it can give free pages back one by one, for which it needs next to no room.
    conn.pragma_update(None, "auto_vacuum", "INCREMENTAL")?;
    create_tables(&mut conn)?;
    let mut bytes = conn.serialize("main")?.to_vec();
    bytes.get_mut(VERSIONS).into_iter().for_each(|versions| versions.fill(WITH_LOG));
    Ok(bytes)
}

/// Writes a file anew without its free pages, as one that can give them back one by one from now on.
pub(crate) fn rewrite(conn: &Connection) -> rusqlite::Result<()> {
    // There may be no other place for the copy that can be written to.
    conn.execute_batch(
        "PRAGMA temp_store = MEMORY; PRAGMA auto_vacuum = INCREMENTAL; VACUUM; PRAGMA temp_store = DEFAULT;",
    )
}

/// Opens a connection that only reads. It never checkpoints, so it never waits for the writer nor makes it wait: not even as the
/// last one that closes the file, which brings in the log and removes it unless told otherwise, `query_only` or not.
pub(crate) fn open_reader(disk: &dyn Disk, path: &Path) -> Result<Connection, Error> {
    files::check_is_there(disk, path)?;
    let conn = connect(disk, path, OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
    conn.pragma_update(None, "query_only", true).map_err(Error::sqlite("opening", path))?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).map_err(Error::sqlite("opening", path))?;
    add_functions(&conn).map_err(Error::sqlite("opening", path))?;
    Ok(conn)
}

fn read_meta(conn: &Connection, fresh: bool) -> rusqlite::Result<FileMeta> {
    let gc_floor = Ballot(meta(conn, "gc_floor")?);
    let batch = u64::try_from(meta(conn, "batch")?).unwrap_or(0);
    let saved = saved_digest(conn, gc_floor)?;
    let is_digest_saved = saved.is_some();
    let digest = saved.or_else(|| fresh.then(|| Digest::new(gc_floor)));
    Ok(FileMeta { gc_floor, batch, digest, is_digest_saved, is_synced: false, log_bytes: 0 })
}

fn saved_digest(conn: &Connection, gc_floor: Ballot) -> rusqlite::Result<Option<Digest>> {
    let mut get = conn.prepare("SELECT value FROM outrigger_meta WHERE key = 'digest' AND typeof(value) = 'blob'")?;
    let saved: Option<Vec<u8>> = get.query_row([], |row| row.get(0)).optional()?;
    let saved = saved.and_then(|bytes| messagepack::decode::<SavedDigest<Digest>>(&bytes).ok());
    let saved = saved.filter(|saved| saved.format == DIGEST_FORMAT);
    Ok(saved.map(|saved| saved.digest).filter(|digest| digest.summary().floor == gc_floor))
}

/// Takes the digest out, as the rows change.
pub(crate) fn drop_digest(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute("DELETE FROM outrigger_meta WHERE key = 'digest'", []).map(drop)
}

/// Keeps the digest of the rows as they are.
pub(crate) fn save_digest(conn: &Connection, digest: &Digest) -> rusqlite::Result<()> {
    let saved = SavedDigest { format: DIGEST_FORMAT, digest };
    let bytes =
        rmp_serde::to_vec_named(&saved).map_err(|error| rusqlite::Error::ToSqlConversionFailure(error.into()))?;
    conn.execute("INSERT OR REPLACE INTO outrigger_meta(key, value) VALUES('digest', ?1)", [bytes]).map(drop)
}

/// Whether the file says that it holds all of its shard, on this disk.
pub(crate) fn is_whole(conn: &Connection, on: StorageId) -> rusqlite::Result<bool> {
    let mut get = conn.prepare_cached("SELECT 1 FROM outrigger_meta WHERE key = ?1 AND value = ?2")?;
    get.exists((WHOLE, on.to_string()))
}

/// Has it say so.
pub(crate) fn mark_whole(conn: &Connection, on: StorageId) -> rusqlite::Result<()> {
    set_meta(conn, WHOLE, on.to_string())
}

/// Has it say so no more.
pub(crate) fn unmark_whole(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute("DELETE FROM outrigger_meta WHERE key = ?1", [WHOLE]).map(drop)
}

/// Has the connection keep so much of its file in memory.
pub(crate) fn set_cache(conn: &Connection, bytes: usize) -> rusqlite::Result<()> {
    // In KiB; SQLite takes a positive number for one of pages.
    conn.pragma_update(None, "cache_size", -i64::try_from(bytes / 1024).unwrap_or(i64::MAX))
}

/// A connection through the disk's VFS, with nothing set up.
pub(crate) fn open_on(disk: &dyn Disk, path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    match disk.sqlite_vfs() {
        Some(vfs) => Connection::open_with_flags_and_vfs(path, flags, vfs),
        None => Connection::open_with_flags(path, flags),
    }
}

fn connect(disk: &dyn Disk, path: &Path, flags: OpenFlags) -> Result<Connection, Error> {
    files::refuse_links(disk, path)?;
    let open = || {
        let conn = open_on(disk, path, flags)?;
        conn.busy_timeout(BUSY_TIMEOUT)?;
        conn.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
        let mode: String = conn.query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0))?;
        // SQLite swallows the errors of checkpoints that it starts by itself; a failed fsync must not pass unseen.
        conn.execute_batch("PRAGMA synchronous = NORMAL; PRAGMA foreign_keys = ON; PRAGMA wal_autocheckpoint = 0;")?;
        set_cache(&conn, CACHE_BYTES)?;
        Ok((conn, mode))
    };
    let (conn, mode) = open().map_err(Error::sqlite("opening", path))?;
    if mode != "wal" {
        let why = format!("its journal mode stays {mode:?}, want \"wal\"; is it on a network file system?");
        return Err(Error::UnusableFile { path: path.to_owned(), why });
    }
    Ok(conn)
}

fn create_tables(conn: &mut Connection) -> rusqlite::Result<()> {
    if missing_tables(conn)?.is_empty() {
        return Ok(());
    }
    let tx = conn.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)?;
    for create in missing_tables(&tx)? {
        tx.execute_batch(create)?;
    }
    tx.execute("INSERT INTO outrigger_meta(key, value) VALUES('format', ?1) ON CONFLICT DO NOTHING", [FORMAT_STRINGS])?;
    tx.execute("INSERT INTO outrigger_meta(key, value) VALUES('epoch', 0) ON CONFLICT DO NOTHING", [])?;
    tx.commit()
}

fn missing_tables(conn: &Connection) -> rusqlite::Result<Vec<&'static str>> {
    let mut find = conn.prepare("SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = ?1 COLLATE NOCASE")?;
    let mut missing = Vec::new();
    for (name, create) in TABLES {
        if !find.exists([name])? {
            missing.push(create);
        }
    }
    Ok(missing)
}

fn check_format(conn: &Connection, path: &Path) -> Result<(), Error> {
    let format = meta(conn, "format").map_err(Error::sqlite("reading the format of", path))?;
    if format > FORMAT_STREAMS {
        let why =
            format!("format {format} is newer than this version's {FORMAT_STREAMS}; use the version that wrote it");
        return Err(Error::UnusableFile { path: path.to_owned(), why });
    }
    Ok(())
}

/// Keeps builds before `format` off the file, in the transaction that writes what they cannot read.
pub(crate) fn raise_format(conn: &Connection, format: i64) -> rusqlite::Result<()> {
    if meta(conn, "format")? < format { set_meta(conn, "format", format) } else { Ok(()) }
}

/// A number of the meta table; 0 where it was never set.
pub(crate) fn meta(conn: &Connection, key: &str) -> rusqlite::Result<i64> {
    let mut get = conn.prepare_cached("SELECT value FROM outrigger_meta WHERE key = ?1")?;
    Ok(get.query_row([key], |row| row.get(0)).optional()?.unwrap_or(0))
}

pub(crate) fn set_meta(conn: &Connection, key: &str, value: impl ToSql) -> rusqlite::Result<()> {
    conn.prepare_cached("INSERT OR REPLACE INTO outrigger_meta(key, value) VALUES(?1, ?2)")?
        .execute((key, value))
        .map(drop)
}

/// Adds what the statements of this file call.
pub(crate) fn add_functions(conn: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_DIRECTONLY;
    conn.create_scalar_function("outrigger_in", 2, flags, |context| {
        let (key, buckets) = (context.get_raw(0), context.get_raw(1));
        let (Ok(key), Ok(buckets)) = (key.as_str(), buckets.as_blob()) else { return Ok(false) };
        let bucket = usize::from(bucket_of(key));
        Ok(buckets.get(bucket / 8).is_some_and(|bits| bits & (1 << (bucket % 8)) != 0))
    })
}
