//! Finds the values that a flush has left in a shard file.

use rusqlite::Connection;

use super::version;
use crate::store::is_flushed;
use crate::store::sqlite::expiring_hashes;
use crate::store::sqlite::schema;
use crate::types::{Ballot, Key};

/// Keys with the bytes of each and of its value, and the last key that was read. That is `None` at the end of the file.
pub(crate) type FlushedValues = (Vec<(Key, usize)>, Option<Key>);

/// The values up to `flush_version` among the next `limit` keys of clients.
pub(crate) fn flushed_values(
    conn: &Connection,
    flush_version: Ballot,
    after: Option<&Key>,
    limit: usize,
) -> rusqlite::Result<FlushedValues> {
    let mut statement =
        conn.prepare_cached("SELECT key, upd, octet_length(value) FROM kv WHERE key >= ?1 ORDER BY key")?;
    let mut rows = statement.query([after.map_or_else(|| "\u{1}".to_owned(), |after| format!("{after}\0"))])?;
    let (mut values, mut left) = (Vec::new(), limit);
    while let Some(row) = rows.next()? {
        // No client can read a row without a valid key.
        let Some(key) = row.get_ref(0)?.as_str().ok().and_then(|key| Key::parse_stored(key).ok()) else { continue };
        if is_flushed(version(row.get_ref(1)?), flush_version) {
            let value_bytes = row.get_ref(2)?.as_i64().ok().and_then(|bytes| usize::try_from(bytes).ok());
            values.push((key.clone(), key.as_str().len() + value_bytes.unwrap_or(0)));
        }
        left = left.saturating_sub(1);
        if left == 0 {
            return Ok((values, Some(key)));
        }
    }
    Ok((values, None))
}

/// Removes the flushed values from a backup's copy of the file, since a copy does not say that they are deleted.
pub(crate) fn delete_flushed(copy: &Connection, flush_version: Ballot) -> rusqlite::Result<()> {
    if flush_version != Ballot::ZERO {
        for table in ["kv", "outrigger_expiry", "outrigger_type"] {
            copy.execute(&format!("DELETE FROM {table} WHERE upd <= ?1 AND key >= char(1)"), [flush_version.0])?;
        }
        expiring_hashes::delete_flushed(copy, flush_version)?;
        schema::drop_digest(copy)?;
        copy.pragma_query(None, "incremental_vacuum", |_| Ok(()))?;
    }
    Ok(())
}
