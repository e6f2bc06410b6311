//! How deletions that need not be remembered any more leave the file of a shard.

use rusqlite::{Connection, OptionalExtension as _};

use super::{queries, schema};
use crate::store::digest::{Digest, Sum};
use crate::types::Ballot;

/// Deletions forgotten in one transaction.
const DROPPED_AT_ONCE_MAX: usize = 8_192;

const SUMMED: &str = "SELECT key, upd FROM tombstone WHERE upd > ?1 AND upd <= ?2";
const DROPPABLE: &str = "\
    SELECT key FROM tombstone AS t WHERE key > ?1 AND upd <= ?2 \
    AND NOT EXISTS (SELECT 1 FROM outrigger_ballot AS b WHERE b.key = t.key AND b.ballot > ?2) ORDER BY key LIMIT ?3";
/// In the file of a shard without rows and deletions: pages in use, and free ones.
const PAGES_OF_EMPTY: &str = "\
    SELECT page_count - freelist_count, freelist_count FROM pragma_page_count, pragma_freelist_count \
    WHERE NOT EXISTS (SELECT 1 FROM kv) AND NOT EXISTS (SELECT 1 FROM tombstone)";
/// A file is made smaller where so many of its pages are free ...
const FREE_PAGES_MIN: i64 = 64;
/// ... and no more are in use, as these are written anew: other programs may keep tables in it.
const USED_PAGES_MAX: i64 = 1_024;
/// Another program may have left a deletion beside a row, whose ballot it then is.
const DROP_BALLOT: &str = "\
    DELETE FROM outrigger_ballot WHERE key = ?1 AND NOT EXISTS (SELECT 1 FROM kv WHERE key = ?1)";

/// What one transaction forgot.
#[derive(Debug, Default)]
pub(crate) struct Dropped {
    pub(crate) rows: u64,
    /// The last of them, where there may be more.
    pub(crate) upto: Option<String>,
}

/// Adds the deletions above `above` and up to `upto` to `digest`.
pub(crate) fn sum(conn: &Connection, above: Ballot, upto: Ballot, digest: &mut Digest) -> rusqlite::Result<()> {
    let mut statement = conn.prepare_cached(SUMMED)?;
    queries::add_rows(digest, statement.query([above.0, upto.0])?, |key, upd| Sum::of(key, upd, false))
}

/// Gives the room back that a file without rows has left; false where there is nothing to give. No place in a table is known to
/// any reader then, which this would change.
pub(crate) fn shrink_if_empty(conn: &Connection) -> rusqlite::Result<bool> {
    let pages = conn.query_row(PAGES_OF_EMPTY, [], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?)));
    let is_worth_it = pages.optional()?.is_some_and(|(used, free)| used <= USED_PAGES_MAX && free >= FREE_PAGES_MIN);
    if is_worth_it {
        schema::rewrite(conn)?;
    }
    Ok(is_worth_it)
}

/// Drops some of the deletions that a shard with this floor need not remember, in key order after `after`.
pub(crate) fn drop_some(conn: &Connection, floor: Ballot, after: &str) -> rusqlite::Result<Dropped> {
    let limit = i64::try_from(DROPPED_AT_ONCE_MAX).unwrap_or(i64::MAX);
    let mut find = conn.prepare_cached(DROPPABLE)?;
    let found = find.query_map((after, floor.0, limit), |row| row.get::<_, String>(0))?;
    let keys: Vec<String> = found.collect::<rusqlite::Result<_>>()?;
    let mut drop_row = conn.prepare_cached("DELETE FROM tombstone WHERE key = ?1")?;
    let mut drop_ballot = conn.prepare_cached(DROP_BALLOT)?;
    for key in &keys {
        drop_row.execute([key])?;
        drop_ballot.execute([key])?;
    }
    let (rows, is_full) = (keys.len() as u64, keys.len() == DROPPED_AT_ONCE_MAX);
    Ok(Dropped { rows, upto: keys.into_iter().next_back().filter(|_| is_full) })
}
