//! Reads whole rows from a shard file. A *live* row has a value, and is in the table `kv`. A deleted key is in `tombstone`.

use rusqlite::types::{ToSqlOutput, ValueRef};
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
/// `ROW_BY_KEY` plus the value's length. If that exceeds `?2`, the value is empty. SQLite still reads past it to find `upd`.
const ROW_OR_HEADER: &str = "\
    SELECT 1, iif(octet_length(value) > ?2, x'', value), upd, (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), \
        (SELECT expires FROM outrigger_expiry AS e WHERE e.key = ?1 AND e.upd = kv.upd), \
        (SELECT type FROM outrigger_type AS t WHERE t.key = ?1 AND t.upd = kv.upd), \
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

/// The columns of `ROW_BY_KEY` and the key, for all keys after `?1`. Unlike subqueries, joins keep their cursors from row to row.
const ROWS_AFTER: &str = "\
    SELECT 1, kv.value, kv.upd, b.ballot, e.expires, t.type, kv.key FROM kv \
        LEFT JOIN outrigger_ballot AS b INDEXED BY sqlite_autoindex_outrigger_ballot_1 ON b.key = kv.key \
        LEFT JOIN outrigger_expiry AS e INDEXED BY sqlite_autoindex_outrigger_expiry_1 ON e.key = kv.key AND e.upd = kv.upd \
        LEFT JOIN outrigger_type AS t INDEXED BY sqlite_autoindex_outrigger_type_1 ON t.key = kv.key AND t.upd = kv.upd \
        WHERE kv.key > ?1 \
    UNION ALL \
    SELECT 0, NULL, d.upd, b.ballot, NULL, NULL, d.key FROM tombstone AS d \
        LEFT JOIN outrigger_ballot AS b INDEXED BY sqlite_autoindex_outrigger_ballot_1 ON b.key = d.key \
        WHERE d.key > ?1 AND NOT EXISTS (SELECT 1 FROM kv WHERE kv.key = d.key) \
    ORDER BY 7";

/// Another program may have stored blobs as keys. They sort after all text.
const KEYS_FROM: &str = "\
    SELECT key FROM kv WHERE key >= ?1 AND key < x'' \
    UNION ALL SELECT key FROM tombstone WHERE key >= ?1 AND key < x'' ORDER BY key";

/// The stored row of `key`, deletions included.
pub(crate) fn row_by_key(conn: &Connection, key: &Key) -> rusqlite::Result<Option<StoredRow>> {
    conn.prepare_cached(ROW_BY_KEY)?.query_row([key.as_str()], stored_row).optional()
}

/// The next rows in key order, deletions included: up to `rows_max`, or until they have `bytes_max`.
pub(crate) fn rows_after(
    conn: &Connection,
    after: Option<&Key>,
    rows_max: usize,
    bytes_max: usize,
) -> rusqlite::Result<Vec<(Key, StoredRow)>> {
    let mut statement = conn.prepare_cached(ROWS_AFTER)?;
    let (mut found, mut rows, mut bytes) = (statement.query([after.map_or("", Key::as_str)])?, Vec::new(), 0);
    while rows.len() < rows_max
        && bytes < bytes_max
        && let Some(found) = found.next()?
    {
        // No client can read a row without a valid key.
        if let Ok(Ok(key)) = found.get_ref(6)?.as_str().map(Key::parse_stored) {
            let row = stored_row(found)?;
            bytes += key.as_str().len() + row.op.value_bytes();
            rows.push((key, row));
        }
    }
    Ok(rows)
}

/// Visits up to `limit` keys of rows and tombstones in order, beginning at `from`, and returns the next. Only the indexes are read.
pub(crate) fn visit_keys(
    conn: &Connection,
    from: &[u8],
    limit: usize,
    visit: &mut dyn FnMut(&[u8]),
) -> rusqlite::Result<Option<Vec<u8>>> {
    let mut statement = conn.prepare_cached(KEYS_FROM)?;
    let (mut rows, mut visited) = (statement.query([ToSqlOutput::Borrowed(ValueRef::Text(from))])?, 0);
    while let Some(row) = rows.next()? {
        let key = row.get_ref(0)?.as_bytes()?;
        if visited == limit {
            return Ok(Some(key.to_vec()));
        }
        visit(key);
        visited += 1;
    }
    Ok(None)
}

/// Those of the ascending `keys` that have a row or a tombstone. All keys between two neighbours in the file take one query.
pub(crate) fn stored_keys_among<'a>(
    conn: &Connection,
    keys: impl Iterator<Item = &'a Key>,
) -> rusqlite::Result<Vec<&'a Key>> {
    let (mut next_in_file, mut stored) = (Vec::new(), Vec::new());
    for key in keys {
        if next_in_file.as_slice() < key.as_str().as_bytes() {
            let Some(next) = visit_keys(conn, key.as_str().as_bytes(), 0, &mut |_| ())? else { break };
            next_in_file = next;
        }
        stored.extend((next_in_file == key.as_str().as_bytes()).then_some(key));
    }
    Ok(stored)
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

/// The row as [`row_by_key`] reads it, and the length of its value. The value is left empty if that exceeds `bytes_max`.
pub(crate) fn row_or_header(
    conn: &Connection,
    key: &Key,
    bytes_max: u32,
) -> rusqlite::Result<Option<(StoredRow, u32)>> {
    let decode = |row: &rusqlite::Row<'_>| Ok((stored_row(row)?, row.get::<_, Option<u32>>(6)?.unwrap_or(0)));
    conn.prepare_cached(ROW_OR_HEADER)?.query_row((key.as_str(), bytes_max), decode).optional()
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

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus::{FullscanStep, Sort};

    use super::*;
    use crate::disk::OsDisk;
    use crate::store::sqlite::schema;

    #[test]
    fn reads_of_many_keys_agree_with_reads_of_each_and_keep_to_the_indexes() {
        let directory = tempfile::tempdir().unwrap();
        let (conn, _) =
            schema::open_writer(&OsDisk, directory.path(), &directory.path().join("o/n.db"), false).unwrap();
        conn.execute_batch(
            "INSERT INTO kv VALUES('g', x'01', 1);
             INSERT INTO outrigger_ballot VALUES('b', 7);
             INSERT INTO outrigger_expiry VALUES('b', 2, 20);
             ANALYZE;
             INSERT INTO kv VALUES('b', x'02', 2), ('c', x'03', 3), (char(0) || 'x', x'04', 4), (x'61', 5, 5);
             INSERT INTO tombstone VALUES('c', 1), ('e', 6);
             INSERT INTO outrigger_ballot VALUES('e', 8), ('f', 9);
             INSERT INTO outrigger_expiry VALUES('c', 2, 30);
             INSERT INTO outrigger_type VALUES('g', 1, 'hash'), ('b', 1, 'list');",
        )
        .unwrap();
        let keys =
            ["\0w", "\0x", "a", "b", "c", "d", "dd", "e", "f", "g", "h"].map(|key| Key::parse_stored(key).unwrap());
        let each: Vec<_> =
            keys.iter().filter_map(|key| Some((key.clone(), row_by_key(&conn, key).unwrap()?))).collect();
        assert_eq!(each.len(), 5);
        assert_eq!(rows_after(&conn, None, 9, 99).unwrap(), each);
        assert_eq!(rows_after(&conn, Some(&each[1].0), 2, 99).unwrap(), each[2..4]);
        assert_eq!(rows_after(&conn, None, 9, 1).unwrap(), each[..1]);
        assert!(stored_keys_among(&conn, keys.iter()).unwrap().into_iter().eq(each.iter().map(|(key, _)| key)));
        for sql in [ROWS_AFTER, KEYS_FROM] {
            let statement = conn.prepare_cached(sql).unwrap();
            assert_eq!([Sort, FullscanStep].map(|counter| statement.get_status(counter)), [0, 0], "{sql}");
        }
    }
}
