//! Reads from a shard file what two nodes compare.
//!
//! - Keys are hashed into *buckets*. A *digest* has a checksum for each bucket: the total of the [`Sum`]s of its rows.
//! - A *pair* is a key and its version (`upd`).
//! - A *live* row has a value, unlike a tombstone. Tombstones up to the GC floor do not count, which `Sum::above` sees to.

use rusqlite::{Connection, OptionalExtension, Rows};

use super::version;
use crate::store::digest::{Buckets, Digest, Sum, bucket_of};
use crate::types::{Ballot, Key};

/// A table of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Table {
    /// The live ones.
    Live,
    /// Deletions.
    Dead,
}

/// The digest of all rows of the file.
pub(crate) fn digest(conn: &Connection, gc_floor: Ballot) -> rusqlite::Result<Digest> {
    let mut digest = Digest::new(gc_floor);
    for (sql, is_live) in [("SELECT key, upd FROM kv", true), ("SELECT key, upd FROM tombstone", false)] {
        add_rows(&mut digest, conn.prepare(sql)?.query([])?, |key, upd| Sum::above(gc_floor, key, upd, is_live))?;
    }
    Ok(digest)
}

/// The digest of the live rows with versions up to `upto`.
pub(crate) fn digest_of_live(conn: &Connection, gc_floor: Ballot, upto: Ballot) -> rusqlite::Result<Digest> {
    let mut digest = Digest::new(gc_floor);
    let mut statement = conn.prepare_cached("SELECT key, upd FROM kv WHERE upd <= ?1")?;
    add_rows(&mut digest, statement.query([upto.0])?, |key, upd| Sum::of(key, upd, true))?;
    Ok(digest)
}

/// Adds the `sum` of each result row, a key and its version, to the digest.
pub(in crate::store::sqlite) fn add_rows(
    digest: &mut Digest,
    mut rows: Rows<'_>,
    sum: impl Fn(&str, Ballot) -> Sum,
) -> rusqlite::Result<()> {
    while let Some(row) = rows.next()? {
        // A row without a valid key cannot be read by any client, so it is not compared either.
        let Ok(key) = row.get_ref(0)?.as_str() else { continue };
        digest.add(bucket_of(key), sum(key, version(row.get_ref(1)?)));
    }
    Ok(())
}

type Pairs = Vec<(Key, Ballot)>;

/// The pairs of these buckets among `limit` rows in file order, from rowid `from` on, and the rowid to continue at.
pub(crate) fn pairs_by_rowid(
    conn: &Connection,
    table: Table,
    from: i64,
    buckets: &Buckets,
    limit: usize,
) -> rusqlite::Result<(Pairs, Option<i64>)> {
    let mut statement = conn.prepare_cached(match table {
        Table::Live => "SELECT rowid, key, upd FROM kv WHERE rowid >= ?1 ORDER BY rowid LIMIT ?2",
        Table::Dead => "SELECT rowid, key, upd FROM tombstone WHERE rowid >= ?1 ORDER BY rowid LIMIT ?2",
    })?;
    let mut rows = statement.query((from, i64::try_from(limit).unwrap_or(i64::MAX)))?;
    let (mut pairs, mut rows_read, mut last_rowid) = (Vec::new(), 0, i64::MIN);
    while let Some(row) = rows.next()? {
        (rows_read, last_rowid) = (rows_read + 1, row.get(0)?);
        // A row without a valid key cannot be read by any client, so it is not compared either.
        let Ok(key) = row.get_ref(1)?.as_str() else { continue };
        if buckets.contains(bucket_of(key))
            && let Ok(key) = Key::parse_stored(key)
        {
            pairs.push((key, version(row.get_ref(2)?)));
        }
    }
    Ok((pairs, last_rowid.checked_add(1).filter(|_| rows_read == limit)))
}

/// Up to `limit` keys after `after` whose value was chosen again at a ballot above its version, each with that ballot.
pub(crate) fn keys_with_raised_ballot(conn: &Connection, after: Option<&Key>, limit: usize) -> rusqlite::Result<Pairs> {
    let mut statement =
        conn.prepare_cached("SELECT key, ballot FROM outrigger_ballot WHERE key > ?1 ORDER BY key LIMIT ?2")?;
    let after = after.map_or("", Key::as_str);
    let mut rows = statement.query((after, i64::try_from(limit).unwrap_or(i64::MAX)))?;
    let mut raised = Vec::new();
    while let Some(row) = rows.next()? {
        if let Ok(key) = row.get_ref(0)?.as_str()
            && let Ok(key) = Key::parse_stored(key)
        {
            raised.push((key, version(row.get_ref(1)?)));
        }
    }
    Ok(raised)
}

/// What the tombstone of `key`, if there is one, adds to the digest.
pub(crate) fn tombstone(conn: &Connection, key: &Key, gc_floor: Ballot) -> rusqlite::Result<Sum> {
    let mut get = conn.prepare_cached("SELECT upd FROM tombstone WHERE key = ?1")?;
    let upd = get.query_row([key.as_str()], |row| Ok(version(row.get_ref(0)?))).optional()?;
    Ok(upd.map_or_else(Sum::default, |upd| Sum::above(gc_floor, key.as_str(), upd, false)))
}
