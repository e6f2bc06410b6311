//! Reads the row of one key from a shard file. A *live* row has a value, and is in the table `kv`. A deleted key is in `tombstone`.

use rusqlite::{Connection, OptionalExtension};

use super::{decode_value_type, expires, value, version};
use crate::store::StoredRow;
use crate::store::update::Op;
use crate::types::{Ballot, Key};

/// Reads one key: whether it has a value, then its value, version, ballot, expiry and type. `stored_row` decodes that.
const ROW_BY_KEY: &str = "\
    SELECT 1, value, upd, (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), \
        (SELECT expires FROM outrigger_expiry AS e WHERE e.key = ?1 AND e.upd = kv.upd), \
        (SELECT type FROM outrigger_type AS t WHERE t.key = ?1 AND t.upd = kv.upd) FROM kv WHERE key = ?1 \
    UNION ALL \
    SELECT 0, NULL, upd, (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), NULL, NULL \
        FROM tombstone WHERE key = ?1 \
    LIMIT 1";
/// `ROW_BY_KEY` plus the value's length, from the row's header. If that exceeds `?2`, it skips the value, and `upd`, which is stored behind
/// it.
const ROW_IF_SMALL: &str = "\
    SELECT 1, iif(octet_length(value) > ?2, NULL, value), iif(octet_length(value) > ?2, NULL, upd), \
        (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), \
        iif(octet_length(value) > ?2, NULL, (SELECT expires FROM outrigger_expiry AS e WHERE e.key = ?1 AND e.upd = kv.upd)), \
        iif(octet_length(value) > ?2, NULL, (SELECT type FROM outrigger_type AS t WHERE t.key = ?1 AND t.upd = kv.upd)), \
        octet_length(value) FROM kv WHERE key = ?1 \
    UNION ALL \
    SELECT 0, NULL, upd, (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), NULL, NULL, 0 \
        FROM tombstone WHERE key = ?1 \
    LIMIT 1";
/// `ROW_BY_KEY` for a live row whose rowid is known.
const ROW_BY_ROWID: &str = "\
    SELECT 1, value, upd, (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), \
        (SELECT expires FROM outrigger_expiry AS e WHERE e.key = ?1 AND e.upd = kv.upd), \
        (SELECT type FROM outrigger_type AS t WHERE t.key = ?1 AND t.upd = kv.upd) \
        FROM kv WHERE rowid = ?2 AND key = ?1";

/// The stored row of `key`, deletions included.
pub(crate) fn row_by_key(conn: &Connection, key: &Key) -> rusqlite::Result<Option<StoredRow>> {
    conn.prepare_cached(ROW_BY_KEY)?.query_row([key.as_str()], stored_row).optional()
}

/// What [`row_if_small`] found.
pub(crate) enum ValueSize {
    Small(Option<StoredRow>),
    /// A value of this many bytes.
    Large(usize),
}

/// Reads a row as [`row_by_key`] does, unless the value has more than `bytes_max`.
pub(crate) fn row_if_small(conn: &Connection, key: &Key, bytes_max: u32) -> rusqlite::Result<ValueSize> {
    let decode = |row: &rusqlite::Row<'_>| match row.get::<_, Option<u32>>(6)? {
        Some(bytes) if bytes > bytes_max => Ok(ValueSize::Large(bytes as usize)),
        _ => stored_row(row).map(Some).map(ValueSize::Small),
    };
    let found = conn.prepare_cached(ROW_IF_SMALL)?.query_row((key.as_str(), bytes_max), decode).optional()?;
    Ok(found.unwrap_or(ValueSize::Small(None)))
}

/// The rowid of the live row of `key`. Only the index is read.
pub(crate) fn rowid_of(conn: &Connection, key: &Key) -> rusqlite::Result<Option<i64>> {
    conn.prepare_cached("SELECT rowid FROM kv WHERE key = ?1")?.query_row([key.as_str()], |row| row.get(0)).optional()
}

/// Reads a live row by its rowid. Returns `None` if another program has renumbered the rows since.
pub(crate) fn row_by_rowid(conn: &Connection, key: &Key, rowid: i64) -> rusqlite::Result<Option<StoredRow>> {
    conn.prepare_cached(ROW_BY_ROWID)?.query_row((key.as_str(), rowid), stored_row).optional()
}

fn stored_row(row: &rusqlite::Row<'_>) -> rusqlite::Result<StoredRow> {
    let is_live: bool = row.get(0)?;
    let op = if is_live {
        Op::Put(value(row.get_ref(1)?).with_type(decode_value_type(row.get_ref(5)?)).expiring(expires(row.get_ref(4)?)))
    } else {
        Op::Del
    };
    let upd = version(row.get_ref(2)?);
    // The ballot is stored only if it is above the version.
    let raised_ballot: Option<i64> = row.get(3)?;
    Ok(StoredRow { op, upd, ballot: upd.max(Ballot(raised_ballot.unwrap_or(0))) })
}
