//! The SQL that reads a shard file. `schema.rs` describes the tables. Keys below `char(1)` are internal ones.
//!
//! | file | what it reads |
//! | --- | --- |
//! | `rows` | whole rows, by their keys |
//! | `snapshot`, `key_range` | ranges of keys, merged with the committed writes that are still in memory |
//! | `digests` | checksums and versions, for comparisons with peers |
//! | `counts` | numbers of keys and bytes |
//! | `expiry`, `flushed` | values that have expired, or were flushed |
//! | `integrity` | the structure of pages and indexes |
//!
//! This file has the queries about the file as a whole, and the functions that decode columns.
//!
//! A row is looked up by a subquery, or by a join that names its index. A plain join would scan a table that another program's `ANALYZE`
//! once found nearly empty, however large it has become.

mod counts;
mod digests;
mod expiry;
mod flushed;
mod integrity;
mod key_range;
mod rows;
mod snapshot;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, params_from_iter};

pub(crate) use self::counts::{count_all, count_tombstones, count_unflushed, verified_counts, visible_counts};
pub use self::digests::Table;
pub(super) use self::digests::add_rows;
pub(crate) use self::digests::{digest, digest_of_live, keys_with_raised_ballot, pairs_by_rowid, tombstone};
pub use self::expiry::Expired;
pub(crate) use self::expiry::{ExpiryOrder, expired, expired_size, first_expiry_from};
pub(crate) use self::flushed::{FlushedValues, delete_flushed, flushed_values};
pub(crate) use self::integrity::{IntegrityCheck, integrity_check};
pub(crate) use self::key_range::KeyRange;
pub(crate) use self::rows::{
    ValueSize, row_by_key, row_by_rowid, row_if_small, row_or_header, rowid_of, rows_after, stored_keys_among,
    visit_keys,
};
pub(crate) use self::snapshot::{ScanEnd, ScanFor, Snapshot};
use crate::collections::paged::ANCHORS_PREFIX;
use crate::store::is_flushed;
use crate::types::{Ballot, Expiry, Key, Value, ValueType};

/// The most rows without a client's key that one step of a cursor walk skips.
const SKIPPED_ROWS_MAX: usize = 4_096;

/// Whether any collection has pages, or had. An *anchor* is an internal row that names the key to which a set of pages belongs.
pub(crate) fn has_paged_collections(conn: &Connection) -> rusqlite::Result<bool> {
    let anchors = KeyRange::new(ANCHORS_PREFIX, None).sql_bounds();
    conn.prepare("SELECT 1 FROM kv WHERE key >= ?1 AND key < ?2")?.exists(params_from_iter(anchors))
}

pub(crate) fn has_internal_keys(conn: &Connection) -> rusqlite::Result<bool> {
    conn.prepare("SELECT 1 FROM kv WHERE key >= char(0) AND key < char(1)")?.exists([])
}

/// The file format that a backup of these rows needs if they include fields that expire, streams or internal keys, and otherwise `None`.
pub(crate) fn required_backup_format(conn: &Connection) -> rusqlite::Result<Option<i64>> {
    if super::expiring_hashes::first_from(conn, i64::MIN)?.is_some() {
        return Ok(Some(super::schema::FORMAT_FIELD_EXPIRY));
    }
    let streams =
        "SELECT 1 FROM outrigger_type AS t WHERE type = 'stream' AND upd = (SELECT upd FROM kv WHERE kv.key = t.key)";
    if conn.prepare(streams)?.exists([])? {
        return Ok(Some(super::schema::FORMAT_STREAMS));
    }
    Ok(has_internal_keys(conn)?.then_some(super::schema::FORMAT_PAGES))
}

/// Whether both row tables have rowids.
pub(crate) fn has_rowids(conn: &Connection) -> rusqlite::Result<bool> {
    let count = "SELECT count(*) FROM pragma_table_list \
        WHERE schema = 'main' AND name COLLATE NOCASE IN ('kv', 'tombstone') AND type = 'table' AND wr = 0";
    conn.query_row(count, [], |row| Ok(row.get::<_, i64>(0)? == 2))
}

/// Keys that have a value, each with its expiry and its type.
type LiveKeys = Vec<(Key, Option<Expiry>, ValueType)>;

/// Up to `limit` clients' keys that have a value, in file order from rowid `from` downwards, and the rowid to continue at (`None` at the
/// end). Values up to `flush_version` are left out.
pub(crate) fn keys_with_values(
    conn: &Connection,
    from: i64,
    limit: usize,
    flush_version: Ballot,
) -> rusqlite::Result<(LiveKeys, Option<i64>)> {
    let mut statement = conn.prepare_cached(
        "SELECT rowid, key, (SELECT expires FROM outrigger_expiry AS e WHERE e.key = kv.key AND e.upd = kv.upd), \
         (SELECT type FROM outrigger_type AS t WHERE t.key = kv.key AND t.upd = kv.upd), upd \
         FROM kv WHERE rowid <= ?1 ORDER BY rowid DESC",
    )?;
    let mut rows = statement.query([from])?;
    let (mut keys, mut skipped, mut last) = (Vec::new(), 0, i64::MIN);
    while keys.len() < limit && skipped < SKIPPED_ROWS_MAX {
        let Some(row) = rows.next()? else { return Ok((keys, None)) };
        last = row.get(0)?;
        if let Ok(key) = row.get_ref(1)?.as_str()
            && let Ok(key) = Key::parse_bytes(key.as_bytes(), crate::types::KEY_BYTES_LIMIT)
            && !is_flushed(version(row.get_ref(4)?), flush_version)
        {
            keys.push((key, expires(row.get_ref(2)?), decode_value_type(row.get_ref(3)?)));
        } else {
            skipped += 1;
        }
    }
    Ok((keys, last.checked_sub(1)))
}

/// The bytes of the file's SQLite pages, without the free ones.
pub(crate) fn used_bytes(conn: &Connection) -> rusqlite::Result<u64> {
    let number_from = |pragma: &str| conn.query_row(pragma, [], |row| row.get::<_, i64>(0));
    let (pages, free) = (number_from("PRAGMA page_count")?, number_from("PRAGMA freelist_count")?);
    let bytes = (pages - free).saturating_mul(number_from("PRAGMA page_size")?);
    Ok(u64::try_from(bytes).unwrap_or(0))
}

/// Another program may have stored text or numbers where we store bytes; they read as the text that SQLite shows.
pub(crate) fn value(stored: ValueRef<'_>) -> Value {
    match stored {
        ValueRef::Blob(bytes) | ValueRef::Text(bytes) => Value::from(bytes.to_vec()),
        ValueRef::Integer(number) => Value::from(number.to_string().into_bytes()),
        ValueRef::Real(number) => Value::from(number.to_string().into_bytes()),
        ValueRef::Null => Value::default(),
    }
}

/// The type of a value: a string, unless the table of types knows another.
pub(crate) fn decode_value_type(stored: ValueRef<'_>) -> ValueType {
    stored.as_bytes().ok().and_then(ValueType::from_name).unwrap_or_default()
}

/// A value's expiry, if the expiry table has one.
fn expires(stored: ValueRef<'_>) -> Option<Expiry> {
    stored.as_i64().ok().map(Expiry)
}

/// Another program may have stored a version that is no number; any write replaces it.
fn version(stored: ValueRef<'_>) -> Ballot {
    stored.as_i64().map_or(Ballot::ZERO, Ballot)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::OsDisk;
    use crate::store::sqlite::schema;

    /// Regression: after an `ANALYZE` of a nearly empty file, counts took time with the square of its rows.
    #[test]
    fn old_statistics_make_no_query_scan_a_table_for_each_row() {
        let directory = tempfile::tempdir().unwrap();
        let (mut conn, _) =
            schema::open_writer(&OsDisk, directory.path(), &directory.path().join("o/n.db"), false).unwrap();
        conn.execute_batch(
            "INSERT INTO kv VALUES('0', '', 1);
             INSERT INTO outrigger_expiry VALUES('0', 0, 0);
             ANALYZE;
             WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000) INSERT INTO kv SELECT i, '', i + 1 FROM n;
             INSERT INTO outrigger_expiry SELECT key, upd, upd FROM kv WHERE upd > 1;",
        )
        .unwrap();
        // Interrupts a statement after this many instructions.
        conn.progress_handler(100_000, Some(|| true)).unwrap();
        assert_eq!(count_all(&conn).unwrap().keys(), 1_001);
        assert_eq!(visible_counts(&conn, 900, Ballot::ZERO).unwrap().expired.keys(), 899);
        conn.progress_handler(1_000, Some(|| true)).unwrap();
        assert_eq!(first_expiry_from(&conn, 1_000).unwrap(), Some(Expiry(1_000)));
        assert_eq!(first_expiry_from(&conn, 0).unwrap(), Some(Expiry(2)));
    }
}
