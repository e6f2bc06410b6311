//! Salvages whatever this node still has of a shard, even if its file is damaged or its copy is inconsistent (may hold part of a
//! transaction), for a backup that cannot wait for other nodes.
//!
//! ```text
//!   a sound file ───► page by page, as in backup.rs, consistent or not
//!   a damaged one ──► row by row into a new file: the shard's file, the one set aside, the overlay
//! ```
//!
//! A sound file is copied like any backup. Otherwise every readable row goes into a new file: from the shard's file, from the failed file
//! that was *set aside* (renamed) if its rows are not restored yet, and from the overlay, the committed changes in memory. The newest
//! version of each key wins. The result names its flaw, so that the caller can report it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rusqlite::{Connection, ErrorCode, OpenFlags};

use super::Shard;
use super::backup::{ShardCopy, TempCopy, convert_expiry_to_dates, copy_even_if_inconsistent, map_disk_full};
use crate::disk::Disk;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::memory::overlay::PendingFrame;
use crate::store::sqlite::upserts::{FrameWithRowid, apply_one, apply_overlay};
use crate::store::sqlite::writer::FileFault;
use crate::store::sqlite::{queries, schema};
use crate::store::update::Op;
use crate::types::{Ballot, Expiry, Flaw, Key};

/// The queries for values and for tombstones. Both yield row number, key, version, whether it has a value, and the value.
const TABLE_QUERIES: [&str; 2] = [
    "SELECT rowid, key, upd, 1, value FROM kv WHERE rowid >= ?1 ORDER BY rowid",
    "SELECT rowid, key, upd, 0, NULL FROM tombstone WHERE rowid >= ?1 ORDER BY rowid",
];
const EXPIRES: &str = "SELECT expires FROM outrigger_expiry WHERE key = ?1 AND upd = ?2";
const TYPE: &str = "SELECT type FROM outrigger_type WHERE key = ?1 AND upd = ?2";

/// After a damaged row, this many row numbers are tried one by one, which is more than a page holds. Then the steps grow with the
/// distance, so that about 40,000 tries reach the highest possible number.
const TRIED_ONE_BY_ONE: i64 = 1024;

impl Shard {
    /// Copies what can be read of a shard now, and reports any flaw of the result. If other replicas `can_repair` an inconsistent copy,
    /// it waits briefly for that. It stops once `is_wanted` returns false. Blocking.
    pub(crate) fn salvage(
        &self,
        can_repair: bool,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<(ShardCopy, Option<Flaw>), Error> {
        self.context().check_open()?;

        // Try an ordinary copy, unless the file has failed (is poisoned), or is a replacement whose rows are still being restored.
        if !self.is_restoring() && !self.is_poisoned() {
            match self.damage_on_disk() {
                Ok(None) => match copy_even_if_inconsistent(self, can_repair, is_wanted) {
                    // The file may have failed, or been replaced, during the copy.
                    _ if self.is_restoring() || self.is_poisoned() => {}
                    copied => {
                        return copied.map(|(copy, was_inconsistent)| (copy, was_inconsistent.then_some(Flaw::Torn)));
                    }
                },
                Err(error) if FileFault::of(&*self.config().disk, &error) != FileFault::Fatal => return Err(error),
                // The file is damaged.
                Ok(Some(_)) | Err(_) => {}
            }
        }
        Ok((self.rebuild(is_wanted).map_err(map_disk_full)?, Some(Flaw::Damaged)))
    }

    /// The first problem in a shard's file, checked through a new connection that has no cached pages. Blocking.
    pub(in crate::store) fn damage_on_disk(&self) -> Result<Option<String>, Error> {
        let checked = self.file().and_then(|_| {
            let conn = schema::open_reader(&*self.config().disk, self.path())?;
            queries::integrity_check(&conn).map_err(Error::sqlite("checking", self.path()))
        });
        let is_damage = |code| matches!(code, ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase);
        match checked {
            Err(Error::Sqlite { source, .. }) if source.sqlite_error_code().is_some_and(is_damage) => {
                Ok(Some(source.to_string()))
            }
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::InvalidData => {
                Ok(Some(source.to_string()))
            }
            checked => checked,
        }
    }

    /// Builds a new file from the readable rows of the damaged files, and the frames in memory.
    pub(in crate::store) fn rebuild(&self, is_wanted: &dyn Fn() -> bool) -> Result<ShardCopy, Error> {
        let (config, path) = (self.config(), self.path());
        let aside = files::aside_path(path);
        let open_close_lock = self.state.open_close_lock.lock();
        // Count as a user of the file, so that it cannot be set aside until this function returns.
        let _in_use = Arc::clone(&self.state.file_users);
        // While the shard is poisoned, its file has not been renamed yet. A set-aside file is then from an earlier failure, and is not
        // read.
        let has_set_aside_file = self.is_restoring() && !self.is_poisoned();
        drop(open_close_lock);
        let sources: &[&Path] = if has_set_aside_file { &[path, &aside] } else { &[path] };
        // Read the overlay before the file: a frame leaves the overlay once it is in the file.
        let overlay = self.state.overlay.copy_all_committed();
        // The new file is temporary, so it needs no journal and no sync.
        let temp = TempCopy::with_space_for(config, sources)?;
        let (mut target, _) = schema::open_writer(&*config.disk, &config.root_dir, &temp.path, false)?;
        // Returns the file format that the copied rows need.
        let fill = move || {
            target.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; BEGIN")?;
            for source in sources.iter().filter_map(|path| open_damaged(&*config.disk, path)) {
                TABLE_QUERIES.iter().try_for_each(|table| copy_table(&source, table, &target, is_wanted))?;
            }
            target.execute_batch("COMMIT")?;
            apply_overlay(&mut target, &overlay, Ballot::ZERO)?;
            queries::delete_flushed(&target, self.flush_version())?;
            convert_expiry_to_dates(&target, self.context().clock_offset())?;
            let format = queries::required_backup_format(&target)?;
            target.close().map(|()| format).map_err(|(_, error)| error)
        };
        let format = fill().map_err(Error::sqlite("copying a shard to", &temp.path))?;
        if is_wanted() { temp.into_copy(format) } else { Err(Error::Closed) }
    }
}

/// Opens a damaged file for reading. `None` if nothing can be read.
fn open_damaged(disk: &dyn Disk, path: &Path) -> Option<Connection> {
    files::refuse_links(disk, path).and_then(|()| files::check_exists(disk, path)).ok()?;
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let conn = schema::open_on(disk, path, flags).ok()?;
    // Without the first pragma, SQLite reads nothing of a file that is shorter than its header says.
    conn.execute_batch("PRAGMA writable_schema = ON; PRAGMA cell_size_check = ON; BEGIN").ok()?;
    Some(conn)
}

/// Copies a table by row number, which needs no index, and skips unreadable rows. Only errors of `target` are returned.
fn copy_table(
    source: &Connection,
    sql: &str,
    target: &Connection,
    is_wanted: &dyn Fn() -> bool,
) -> rusqlite::Result<()> {
    let Ok(mut statement) = source.prepare(sql) else { return Ok(()) };
    let (mut last_read, mut next) = (0_i64, 1_i64);
    // Read from row number `next` until an error, then skip ahead and query again.
    while next < i64::MAX && is_wanted() {
        let Ok(mut rows) = statement.query([next]) else { break };
        while let Ok(row) = rows.next() {
            let Some(row) = row.filter(|_| is_wanted()) else { return Ok(()) };
            let Some(number) = row.get(0).ok().filter(|number: &i64| *number >= next) else { break };
            (last_read, next) = (number, number.saturating_add(1));
            if let Some((key, pending)) = read_frame(source, row) {
                let frame = FrameWithRowid { key: &key, pending: &pending, rowid: None };
                // The lowest possible GC floor, so that no row is dropped as already garbage-collected.
                apply_one(target, frame, queries::row_by_key(target, &key)?, Ballot(i64::MIN))?;
            }
        }
        let skip = 1 + (next - last_read) / TRIED_ONE_BY_ONE;
        next = next.saturating_add(skip);
    }
    Ok(())
}

/// Turns a row of one of the `TABLE_QUERIES` queries into a frame. `None` if it is unreadable.
fn read_frame(source: &Connection, row: &rusqlite::Row<'_>) -> Option<(Key, PendingFrame)> {
    let key = Key::parse_stored(row.get_ref(1).ok()?.as_str().ok()?).ok()?;
    let upd = Ballot(row.get(2).ok()?);
    let expires =
        || source.prepare_cached(EXPIRES).ok()?.query_row((key.as_str(), upd.0), |row| row.get(0)).ok().map(Expiry);
    let type_column = |row: &rusqlite::Row<'_>| row.get_ref(0).map(queries::decode_value_type);
    let kind = source.prepare_cached(TYPE).and_then(|mut find| find.query_row((key.as_str(), upd.0), type_column));
    let is_live: bool = row.get(3).ok()?;
    let op = if is_live {
        Op::Put(queries::value(row.get_ref(4).ok()?).with_type(kind.unwrap_or_default()).expiring(expires()))
    } else {
        Op::Del
    };
    Some((key, PendingFrame::new(op, upd, upd)))
}
