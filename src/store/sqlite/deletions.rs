//! SQL for removing garbage-collected tombstones from a shard file, and for shrinking a file that is left empty.
//!
//! A *tombstone* is the row that records a deletion. It may go once the shard's GC floor has reached both its version (`upd`) and its
//! ballot.

use rusqlite::{Connection, OptionalExtension as _};

use super::{queries, schema};
use crate::store::digest::{Digest, Sum};
use crate::types::Ballot;

/// The most tombstones that one transaction reads. It holds up the writes to the file, however few of them it drops.
const DROP_CHUNK_ROWS_MAX: usize = 8_192;

/// The tombstones with a version above `?1` and up to `?2`.
const TOMBSTONES_BETWEEN: &str = "SELECT key, upd FROM tombstone WHERE upd > ?1 AND upd <= ?2";
/// Up to `?3` tombstones after the key `?1`, and whether the GC floor `?2` covers each. `outrigger_ballot` has a row's ballot only if that
/// is above its version.
const NEXT_TOMBSTONES: &str = "\
    SELECT key, (upd <= ?2) IS TRUE AND NOT EXISTS (SELECT 1 FROM outrigger_ballot AS b WHERE b.key = t.key AND b.ballot > ?2) \
    FROM tombstone AS t WHERE key > ?1 AND typeof(key) = 'text' ORDER BY key LIMIT ?3";
/// The numbers of used and free pages, if the file has neither rows nor tombstones.
const PAGES_OF_EMPTY: &str = "\
    SELECT page_count - freelist_count, freelist_count FROM pragma_page_count, pragma_freelist_count \
    WHERE NOT EXISTS (SELECT 1 FROM kv) AND NOT EXISTS (SELECT 1 FROM tombstone)";
/// A file is shrunk if at least this many of its pages are free ...
const FREE_PAGES_MIN: i64 = 64;
/// ... and at most this many are in use, as those are rewritten. Other programs may keep tables in the file.
const USED_PAGES_MAX: i64 = 1_024;
/// Another program may have left a tombstone beside a live row. The ballot then belongs to that row, and must stay.
const DROP_BALLOT: &str = "\
    DELETE FROM outrigger_ballot WHERE key = ?1 AND NOT EXISTS (SELECT 1 FROM kv WHERE key = ?1)";

/// The tombstones that one transaction dropped.
#[derive(Debug, Default)]
pub(crate) struct Dropped {
    pub(crate) rows: u64,
    /// The last key that was read, if there may be more.
    pub(crate) resume_after: Option<String>,
}

/// Adds the checksums of the tombstones with a version above `above` and up to `upto` to `digest`.
pub(crate) fn add_tombstones_to_digest(
    conn: &Connection,
    above: Ballot,
    upto: Ballot,
    digest: &mut Digest,
) -> rusqlite::Result<()> {
    let mut statement = conn.prepare_cached(TOMBSTONES_BETWEEN)?;
    queries::add_rows(digest, statement.query([above.0, upto.0])?, |key, upd| Sum::of(key, upd, false))
}

/// Releases the free pages of a file without rows. Returns false if that is not worth doing. The rewrite changes row numbers,
/// but in an empty file no reader knows any.
pub(crate) fn shrink_if_empty(conn: &Connection) -> rusqlite::Result<bool> {
    let pages = conn.query_row(PAGES_OF_EMPTY, [], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?)));
    let is_worth_it = pages.optional()?.is_some_and(|(used, free)| used <= USED_PAGES_MAX && free >= FREE_PAGES_MIN);
    if is_worth_it {
        schema::vacuum(conn)?;
    }
    Ok(is_worth_it)
}

/// Drops some of the tombstones that this GC floor covers, in key order after `after`.
pub(crate) fn drop_tombstone_chunk(conn: &Connection, floor: Ballot, after: &str) -> rusqlite::Result<Dropped> {
    let limit = i64::try_from(DROP_CHUNK_ROWS_MAX).unwrap_or(i64::MAX);
    let mut find = conn.prepare_cached(NEXT_TOMBSTONES)?;
    let found = find.query_map((after, floor.0, limit), |row| row.try_into())?;
    let mut found: Vec<(String, bool)> = found.collect::<rusqlite::Result<_>>()?;
    let mut drop_row = conn.prepare_cached("DELETE FROM tombstone WHERE key = ?1")?;
    let mut drop_ballot = conn.prepare_cached(DROP_BALLOT)?;
    let mut rows = 0;
    for (key, _) in found.iter().filter(|(_, is_covered)| *is_covered) {
        rows += 1;
        drop_row.execute([key])?;
        drop_ballot.execute([key])?;
    }
    let is_full = found.len() == DROP_CHUNK_ROWS_MAX;
    Ok(Dropped { rows, resume_after: found.pop().filter(|_| is_full).map(|(key, _)| key) })
}
