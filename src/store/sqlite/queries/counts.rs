//! Reads the counts that a shard file keeps, and counts rows where it keeps none.

use rusqlite::{Connection, Params};

use super::{expires, version};
use crate::store::counts::{Counts, VisibleCounts};
use crate::store::sqlite::schema;
use crate::types::Ballot;

const ALL_VALUES: &str = "\
    SELECT key, upd, octet_length(value), expires FROM kv NOT INDEXED \
    LEFT JOIN outrigger_expiry INDEXED BY sqlite_autoindex_outrigger_expiry_1 USING (key, upd)";
const VALUES_WITHOUT_EXPIRY: &str = "SELECT key, upd, octet_length(value), NULL FROM kv NOT INDEXED";
const EXPIRIES: &str = "SELECT key, upd, 0, expires FROM outrigger_expiry NOT INDEXED";
/// The `LIMIT` keeps SQLite from looking each value up twice (<https://www.sqlite.org/optoverview.html#subquery_flattening>).
const EXPIRED_VALUES: &str = "\
    SELECT * FROM (\
        SELECT key, upd, (SELECT ifnull(octet_length(value), 0) FROM kv WHERE kv.key = e.key AND kv.upd = e.upd) AS bytes, expires \
        FROM outrigger_expiry AS e WHERE expires <= ?1 AND upd > ?2 ORDER BY expires LIMIT -1) \
    WHERE bytes NOT NULL";

/// The counts of the file. It has none saved while it is new, or if the disk had no space for them.
fn counts(conn: &Connection) -> rusqlite::Result<Counts> {
    schema::saved_counts(conn)?.map_or_else(|| count_all(conn), Ok)
}

/// Reads all rows.
pub(crate) fn count_all(conn: &Connection) -> rusqlite::Result<Counts> {
    Ok(count_values(conn, ALL_VALUES, [])?.plus(count_all_tombstones(conn)?))
}

/// [`count_all`] for a file that should have the `expected` counts. If its tables add up to those, that saves a lookup for each row.
pub(crate) fn verified_counts(conn: &Connection, expected: Counts) -> rusqlite::Result<Counts> {
    let rows = count_values(conn, VALUES_WITHOUT_EXPIRY, [])?.plus(count_all_tombstones(conn)?);
    let sums = rows.with_expiries_of(count_values(conn, EXPIRIES, [])?);
    if sums.has_same_sums(expected) { Ok(sums) } else { count_all(conn) }
}

fn count_all_tombstones(conn: &Connection) -> rusqlite::Result<Counts> {
    count_tombstones(conn, Ballot(schema::meta(conn, "gc_floor")?), Ballot(i64::MAX))
}

/// The counts of the file as clients see it at `time`, and after a flush of this version. Of the values only the expired ones are read,
/// provided that the file has its counts.
pub(crate) fn visible_counts(conn: &Connection, time: i64, flush_version: Ballot) -> rusqlite::Result<VisibleCounts> {
    let (mut all, mut above) = (counts(conn)?, i64::MIN);
    if flush_version != Ballot::ZERO {
        let saved = schema::saved_unflushed(conn)?.filter(|saved| saved.above == flush_version);
        let unflushed = saved.map_or_else(|| count_unflushed(conn, flush_version), |saved| Ok(saved.counts))?;
        (all, above) = (all.with_values_of(unflushed), flush_version.0);
    }
    let expired = count_values(conn, EXPIRED_VALUES, [time, above])?;
    Ok(VisibleCounts { current: all.minus(expired), expired, time })
}

/// Counts the values above a flush's version. Reads all rows.
pub(crate) fn count_unflushed(conn: &Connection, flush_version: Ballot) -> rusqlite::Result<Counts> {
    count_values(conn, &format!("{ALL_VALUES} WHERE kv.upd > ?1"), [flush_version.0])
}

fn count_values(conn: &Connection, sql: &str, parameters: impl Params) -> rusqlite::Result<Counts> {
    let (mut statement, mut counts) = (conn.prepare_cached(sql)?, Counts::default());
    let mut rows = statement.query(parameters)?;
    while let Some(row) = rows.next()? {
        // No client can read a row without a valid key.
        let Ok(key) = row.get_ref(0)?.as_str() else { continue };
        let bytes = row.get_ref(2)?.as_i64().map_or(0, i64::unsigned_abs);
        counts = counts.plus(Counts::of_value(key, version(row.get_ref(1)?), bytes, expires(row.get_ref(3)?)));
    }
    Ok(counts)
}

/// Counts the tombstones with a version above `above` and up to `upto`.
pub(crate) fn count_tombstones(conn: &Connection, above: Ballot, upto: Ballot) -> rusqlite::Result<Counts> {
    let mut statement = conn.prepare_cached("SELECT key, upd FROM tombstone WHERE upd > ?1 AND upd <= ?2")?;
    let (mut rows, mut counts) = (statement.query([above.0, upto.0])?, Counts::default());
    while let Some(row) = rows.next()? {
        let Ok(key) = row.get_ref(0)?.as_str() else { continue };
        counts = counts.plus(Counts::of_tombstone(key, version(row.get_ref(1)?)));
    }
    Ok(counts)
}
