//! The schema of a shard file, its format versions and its metadata, and how connections to it are opened.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use outrigger_checksums::{PAGE_BYTES, TRAILER_BYTES, add_checksum};
use rusqlite::config::DbConfig;
use rusqlite::functions::FunctionFlags;
use rusqlite::{Connection, FileControl, OpenFlags, OptionalExtension, ToSql};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::disk::Disk;
use crate::messagepack;
use crate::store::counts::{Counts, UnflushedCounts};
use crate::store::digest::{Digest, bucket_of};
use crate::store::directory::files;
use crate::store::error::Error;
use crate::types::{Ballot, StorageId};

/// How long SQLite waits for a lock that another program holds.
pub(crate) const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// The format of a new file.
const FORMAT_STRINGS: i64 = 1;
/// The format of a file that has held a collection, which earlier builds would serve as a string.
pub(crate) const FORMAT_COLLECTIONS: i64 = 2;
/// The format of a file that has held internal keys, such as the pages of large collections.
pub(crate) const FORMAT_PAGES: i64 = 3;
/// The format of a file that has held a stream.
pub(crate) const FORMAT_STREAMS: i64 = 4;
/// The format of a file that has held a hash whose fields expire.
pub(crate) const FORMAT_FIELD_EXPIRY: i64 = 5;
/// The format of a file whose pages have had checksums, which earlier builds would not update. A higher one is refused.
pub(crate) const FORMAT_CHECKSUMS: i64 = 6;
/// The size to which a write-ahead log is truncated when it is reset, in bytes.
const WAL_BYTES_KEPT: i64 = 4 * 1024 * 1024;
/// Prepared statements that a connection keeps.
const STATEMENTS_MAX: usize = 32;
/// The size of a connection's page cache. What a transaction changes beyond that spills to the log early.
pub(super) const CACHE_BYTES: usize = 1024 * 1024;

/// Each table's name and definition. `kv` holds the values and `tombstone` the deletions, each with its version, `upd`. `outrigger_meta`
/// holds facts about the file. `outrigger_ballot` holds a row's ballot only if that is above its version, as after a later round has
/// chosen the same version again.
const TABLES: [(&str, &str); 6] = [
    ("kv", "CREATE TABLE kv(key TEXT PRIMARY KEY, value BLOB NOT NULL, upd INTEGER NOT NULL)"),
    ("tombstone", "CREATE TABLE tombstone(key TEXT PRIMARY KEY, upd INTEGER NOT NULL)"),
    ("outrigger_meta", "CREATE TABLE outrigger_meta(key TEXT PRIMARY KEY, value NOT NULL)"),
    ("outrigger_ballot", "CREATE TABLE outrigger_ballot(key TEXT PRIMARY KEY, ballot INTEGER NOT NULL)"),
    // The expiry of a value. An entry whose version differs from the row's is ignored.
    (
        "outrigger_expiry",
        "CREATE TABLE outrigger_expiry(key TEXT PRIMARY KEY, upd INTEGER NOT NULL, expires INTEGER NOT NULL)",
    ),
    // The type of a value. Without an entry for the row's version, the value is a string.
    (
        "outrigger_type",
        "CREATE TABLE outrigger_type(key TEXT PRIMARY KEY, upd INTEGER NOT NULL, type TEXT NOT NULL) WITHOUT ROWID",
    ),
];

/// The meta key that marks the file as a complete copy of its shard: it has every row that its node has been sent. The value is the disk
/// ID, because a node that starts over with a new ID may have lost some of those rows.
const COMPLETE_KEY: &str = "whole";
const SNAPSHOT_KEY: &str = "snapshot";
pub(super) const SYNC_COUNT_KEY: &str = "syncs";

/// The facts that a shard file keeps about itself.
#[derive(Debug)]
pub(crate) struct FileMeta {
    /// The GC floor: a missing row counts as deleted at this ballot.
    pub(crate) gc_floor: Ballot,
    /// The number of the last batch of frames applied: tells a reader which batches its snapshot holds.
    pub(crate) last_batch_number: u64,
    /// See `writer/wal.rs`.
    pub(crate) sync_count: i64,
    /// The digest of the rows. `None` if it has to be rebuilt from them.
    pub(crate) digest: Option<Digest>,
    /// `None` if the rows have to be counted.
    pub(crate) counts: Option<Counts>,
    pub(crate) unflushed: Option<UnflushedCounts>,
    /// The digest was read from the file.
    pub(crate) is_digest_saved: bool,
    /// The file was synced and closed with all that it holds, and nothing was written to it since.
    pub(crate) is_synced: bool,
    /// The size of the log that was found beside the file, in bytes.
    pub(crate) wal_bytes: u64,
}

/// The row `digest` of the meta table. Every release replaces or removes that row in its first transaction that changes rows, even if it
/// cannot read it. So what is stored here matches the file's rows, after a crash and after an older build has written the file.
#[derive(Debug, Serialize, Deserialize)]
struct SavedTotals<D> {
    /// The version of the algorithm behind [`Digest`]. Another build may compute it differently.
    format: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<D>,
    counts: Option<Counts>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unflushed: Option<UnflushedCounts>,
}

/// A stored digest of any other format is ignored.
const DIGEST_FORMAT: u8 = 2;

/// Opens the one connection that writes, creating file, directories and tables as needed. Existing tables, even another
/// program's, are left as they are. `with_checksums` applies to a new file.
pub(crate) fn open_writer(
    disk: &dyn Disk,
    root: &Path,
    path: &Path,
    with_checksums: bool,
) -> Result<(Connection, FileMeta), Error> {
    let fresh = matches!(disk.kind(path), Ok(None));
    // `is_self_contained`: SQLite has left no log or other companion file with contents beside the file.
    let is_self_contained = !fresh && files::is_self_contained(disk, path);
    let log_bytes = if fresh || is_self_contained { 0 } else { files::bytes(disk, &files::wal_path(path)) };
    let directory = path.parent().unwrap_or(root);
    if fresh {
        disk.create_directories(directory).map_err(|source| Error::io("creating", directory, source))?;
        create(disk, path, with_checksums)?;
    }
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let mut conn = connect(disk, path, flags)?;
    create_tables(&mut conn).map_err(Error::sqlite("creating the tables of", path))?;
    check_format(&conn, path)?;
    let mut meta = read_meta(&conn, fresh).map_err(Error::sqlite("reading", path))?;
    // The writer saves the digest when it syncs. So a saved digest, with no log left over, shows that the file was closed cleanly.
    (meta.is_synced, meta.wal_bytes) = (is_self_contained && meta.is_digest_saved, log_bytes);
    if fresh {
        files::sync_directory(disk, directory)?;
        files::sync_directory(disk, root)?;
    }
    conn.pragma_update(None, "journal_size_limit", WAL_BYTES_KEPT).map_err(Error::sqlite("opening", path))?;
    Ok((conn, meta))
}

/// Creates an empty shard file. SQLite would need about twenty statements, two more files and three syncs for that, so one
/// template is built in memory and copied.
fn create(disk: &dyn Disk, path: &Path, with_checksums: bool) -> Result<(), Error> {
    static PLAIN: OnceLock<Vec<u8>> = OnceLock::new();
    static WITH_CHECKSUMS: OnceLock<Vec<u8>> = OnceLock::new();
    let template = if with_checksums { &WITH_CHECKSUMS } else { &PLAIN };
    let empty = match template.get() {
        Some(empty) => empty,
        None => {
            let made = empty_file(with_checksums).map_err(Error::sqlite("creating the tables of", path))?;
            template.get_or_init(|| made)
        }
    };
    files::refuse_links(disk, path)?;
    // A leftover log of a removed file must not be applied to this one.
    if files::remove_companions(disk, path)? {
        files::sync_directory(disk, path.parent().unwrap_or(path))?;
    }
    // Write and rename, so that a power failure never leaves a half-written file.
    let new = new_path(path);
    let written = disk.create(&new).and_then(|file| file.write_at(empty, 0).and_then(|()| file.sync()));
    written.and_then(|()| disk.rename(&new, path)).map_err(|source| {
        // Remove the partial file, as disk space may be what was missing. If that fails, the next try replaces it.
        let _ = disk.remove(&new);
        Error::io("creating", path, source)
    })
}

/// Where a file is written before it gets this path.
pub(crate) fn new_path(path: &Path) -> PathBuf {
    path.with_extension("new")
}

fn empty_file(with_checksums: bool) -> rusqlite::Result<Vec<u8>> {
    let mut conn = Connection::open_in_memory()?;
    if with_checksums {
        reserve_trailers(&conn)?;
    }
    // Incremental vacuum lets the file release free pages one by one, which needs almost no disk space.
    conn.pragma_update(None, "auto_vacuum", "INCREMENTAL")?;
    create_tables(&mut conn)?;
    raise_format(&conn, if with_checksums { FORMAT_CHECKSUMS } else { FORMAT_STRINGS })?;
    let mut bytes = conn.serialize("main")?.to_vec();
    set_wal_mode(&mut bytes);
    if with_checksums {
        bytes.as_chunks_mut().0.iter_mut().for_each(add_checksum);
    }
    Ok(bytes)
}

/// Leaves room for checksums in a database without pages, or in the copy that `VACUUM INTO` makes.
pub(super) fn reserve_trailers(conn: &Connection) -> rusqlite::Result<()> {
    conn.pragma_update(None, "page_size", PAGE_BYTES as i64)?;
    conn.file_control(None::<&str>, FileControl::ReserveBytes(&mut TRAILER_BYTES.into()))
}

/// Changes the first bytes of a file.
pub(super) fn set_wal_mode(file: &mut [u8]) {
    /// The offsets of the write and read format versions in the file header, and the version that means WAL mode:
    /// <https://www.sqlite.org/fileformat.html#file_format_version_numbers>.
    const VERSIONS: std::ops::Range<usize> = 18..20;
    const WAL_MODE: u8 = 2;
    file.get_mut(VERSIONS).into_iter().for_each(|versions| versions.fill(WAL_MODE));
}

/// Rewrites a file without its free pages, and enables incremental vacuum on it.
pub(crate) fn vacuum(conn: &Connection) -> rusqlite::Result<()> {
    // Keep the temporary copy in memory: there may be no other writable place for it.
    conn.execute_batch(
        "PRAGMA temp_store = MEMORY; PRAGMA auto_vacuum = INCREMENTAL; VACUUM; PRAGMA temp_store = DEFAULT;",
    )
}

/// Opens a read-only connection. It never checkpoints, so it neither waits for the writer nor blocks it. That includes closing:
/// by default, the last connection checkpoints and removes the log, even with `query_only`.
pub(crate) fn open_reader(disk: &dyn Disk, path: &Path) -> Result<Connection, Error> {
    files::check_exists(disk, path)?;
    let conn = connect(disk, path, OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
    conn.pragma_update(None, "query_only", true).map_err(Error::sqlite("opening", path))?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).map_err(Error::sqlite("opening", path))?;
    add_functions(&conn).map_err(Error::sqlite("opening", path))?;
    Ok(conn)
}

/// Keeps the connection of a file that has failed from checkpointing it on close.
pub(crate) fn abandon(conn: &Connection) {
    // SQLite refuses only an option that it does not know.
    let _ = conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
}

fn read_meta(conn: &Connection, fresh: bool) -> rusqlite::Result<FileMeta> {
    let gc_floor = Ballot(meta(conn, "gc_floor")?);
    let batch = u64::try_from(meta(conn, "batch")?).unwrap_or(0);
    let saved = saved_digest(conn, gc_floor)?;
    let is_digest_saved = saved.is_some();
    let digest = saved.or_else(|| fresh.then(|| Digest::new(gc_floor)));
    let counts = match saved_counts(conn)? {
        None if fresh || !conn.prepare("SELECT 1 FROM kv UNION ALL SELECT 1 FROM tombstone")?.exists([])? => {
            Some(Counts::default())
        }
        saved => saved,
    };
    let unflushed = saved_unflushed(conn)?;
    Ok(FileMeta {
        gc_floor,
        last_batch_number: batch,
        sync_count: meta(conn, SYNC_COUNT_KEY)?,
        digest,
        counts,
        unflushed,
        is_digest_saved,
        is_synced: false,
        wal_bytes: 0,
    })
}

fn saved_totals<D: DeserializeOwned>(conn: &Connection) -> rusqlite::Result<Option<SavedTotals<D>>> {
    let mut get =
        conn.prepare_cached("SELECT value FROM outrigger_meta WHERE key = 'digest' AND typeof(value) = 'blob'")?;
    let saved: Option<Vec<u8>> = get.query_row([], |row| row.get(0)).optional()?;
    Ok(saved.and_then(|bytes| messagepack::decode(&bytes).ok()))
}

fn saved_digest(conn: &Connection, gc_floor: Ballot) -> rusqlite::Result<Option<Digest>> {
    let saved = saved_totals::<Digest>(conn)?.filter(|saved| saved.format == DIGEST_FORMAT);
    Ok(saved.and_then(|saved| saved.digest).filter(|digest| digest.summary().floor == gc_floor))
}

pub(crate) fn saved_counts(conn: &Connection) -> rusqlite::Result<Option<Counts>> {
    Ok(saved_totals::<IgnoredAny>(conn)?.and_then(|saved| saved.counts))
}

pub(crate) fn saved_unflushed(conn: &Connection) -> rusqlite::Result<Option<UnflushedCounts>> {
    Ok(saved_totals::<IgnoredAny>(conn)?.and_then(|saved| saved.unflushed))
}

/// Removes the stored digest and counts, because the rows are changing.
pub(crate) fn drop_digest(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute("DELETE FROM outrigger_meta WHERE key = 'digest'", []).map(drop)
}

/// Replaces the stored digest and counts with those of the current rows, as far as they are given.
pub(crate) fn save_totals(
    conn: &Connection,
    digest: Option<&Digest>,
    counts: Option<Counts>,
    unflushed: Option<UnflushedCounts>,
) -> rusqlite::Result<()> {
    let unflushed = unflushed.filter(|unflushed| unflushed.is_complete);
    let saved = SavedTotals { format: DIGEST_FORMAT, digest, counts, unflushed };
    let bytes =
        rmp_serde::to_vec_named(&saved).map_err(|error| rusqlite::Error::ToSqlConversionFailure(error.into()))?;
    set_meta(conn, "digest", bytes)
}

/// Whether the file is marked as a complete copy of its shard, for this disk ID.
pub(crate) fn is_complete(conn: &Connection, disk_id: StorageId) -> rusqlite::Result<bool> {
    let mut get = conn.prepare_cached("SELECT 1 FROM outrigger_meta WHERE key = ?1 AND value = ?2")?;
    get.exists((COMPLETE_KEY, disk_id.to_string()))
}

/// Marks the file as a complete copy.
pub(crate) fn mark_complete(conn: &Connection, disk_id: StorageId) -> rusqlite::Result<()> {
    set_meta(conn, COMPLETE_KEY, disk_id.to_string())
}

/// Removes the mark of a complete copy.
pub(crate) fn unmark_complete(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute("DELETE FROM outrigger_meta WHERE key = ?1", [COMPLETE_KEY]).map(drop)
}

/// The last key of an unfinished snapshot, which is empty before the first. A wrong one costs only time, since a comparison follows.
pub(crate) fn snapshot_position(conn: &Connection) -> rusqlite::Result<Option<String>> {
    let get = "SELECT value FROM outrigger_meta WHERE key = ?1";
    conn.query_row(get, [SNAPSHOT_KEY], |row| Ok(row.get(0).unwrap_or_default())).optional()
}

pub(crate) fn set_snapshot_position(conn: &Connection, position: Option<&str>) -> rusqlite::Result<()> {
    match position {
        Some(key) => set_meta(conn, SNAPSHOT_KEY, key),
        None => conn.execute("DELETE FROM outrigger_meta WHERE key = ?1", [SNAPSHOT_KEY]).map(drop),
    }
}

/// Sets the size of the connection's page cache.
pub(crate) fn set_cache(conn: &Connection, bytes: usize) -> rusqlite::Result<()> {
    // A negative number means KiB. A positive one would mean pages.
    conn.pragma_update(None, "cache_size", -i64::try_from(bytes / 1024).unwrap_or(i64::MAX))
}

/// A connection through the disk's VFS (SQLite's file system layer, which a simulation replaces), with nothing set up.
/// It ignores checksums, so it must not write a shard's file.
pub(crate) fn open_on(disk: &dyn Disk, path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    match disk.sqlite_vfs() {
        Some(vfs) => Connection::open_with_flags_and_vfs(path, flags, vfs),
        None => Connection::open_with_flags(path, flags),
    }
}

fn connect(disk: &dyn Disk, path: &Path, flags: OpenFlags) -> Result<Connection, Error> {
    files::refuse_links(disk, path)?;
    let open = || {
        let conn = outrigger_checksums::open(path, flags, disk.sqlite_vfs())?;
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
    tx.execute_batch(super::expiry_index::CREATE)?;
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

/// Those of `ANALYZE` count too.
pub(super) fn has_foreign_tables(conn: &Connection) -> rusqlite::Result<bool> {
    conn.prepare("SELECT 1 FROM sqlite_schema WHERE type = 'table' AND lower(name) NOT IN ('kv', 'tombstone') AND name NOT GLOB 'outrigger_*'")?
        .exists([])
}

fn check_format(conn: &Connection, path: &Path) -> Result<(), Error> {
    let format = meta(conn, "format").map_err(Error::sqlite("reading the format of", path))?;
    if format > FORMAT_CHECKSUMS {
        let why =
            format!("format {format} is newer than this version's {FORMAT_CHECKSUMS}; use the version that wrote it");
        return Err(Error::UnusableFile { path: path.to_owned(), why });
    }
    Ok(())
}

/// Locks out builds that do not know `format`. Call it in the transaction that writes what they cannot read.
pub(crate) fn raise_format(conn: &Connection, format: i64) -> rusqlite::Result<()> {
    if meta(conn, "format")? < format { set_meta(conn, "format", format) } else { Ok(()) }
}

/// A number of the meta table; 0 if it was never set.
pub(crate) fn meta(conn: &Connection, key: &str) -> rusqlite::Result<i64> {
    let mut get = conn.prepare_cached("SELECT value FROM outrigger_meta WHERE key = ?1")?;
    Ok(get.query_row([key], |row| row.get(0)).optional()?.unwrap_or(0))
}

pub(crate) fn set_meta(conn: &Connection, key: &str, value: impl ToSql) -> rusqlite::Result<()> {
    conn.prepare_cached("INSERT OR REPLACE INTO outrigger_meta(key, value) VALUES(?1, ?2)")?
        .execute((key, value))
        .map(drop)
}

/// Registers the SQL function `outrigger_in(key, buckets)`: whether the key's digest bucket is set in the bitmap `buckets`.
pub(crate) fn add_functions(conn: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_DIRECTONLY;
    conn.create_scalar_function("outrigger_in", 2, flags, |context| {
        let (key, buckets) = (context.get_raw(0), context.get_raw(1));
        let (Ok(key), Ok(buckets)) = (key.as_str(), buckets.as_blob()) else { return Ok(false) };
        let bucket = usize::from(bucket_of(key));
        Ok(buckets.get(bucket / 8).is_some_and(|bits| bits & (1 << (bucket % 8)) != 0))
    })
}
