//! Finds expired values in a shard file. An entry in `outrigger_expiry` counts only if it has the version (`upd`) of the key's row.

use rusqlite::{Connection, OptionalExtension};

use crate::types::{Expiry, Key};

/// A value that has expired and is still stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expired {
    /// Its key.
    pub key: Key,
    /// When it expired.
    pub expires: Expiry,
    /// The bytes of its key and value.
    pub bytes: usize,
}

/// What has expired at `time`, in Unix nanoseconds, `limit` at most, the first to expire first. Keys that `is_wanted` refuses are left out.
pub(crate) fn expired(
    conn: &Connection,
    time: i64,
    limit: usize,
    mut is_wanted: impl FnMut(&str) -> bool,
) -> rusqlite::Result<Vec<Expired>> {
    let mut statement = conn.prepare_cached(
        "SELECT e.key, e.expires, octet_length(e.key) + octet_length(kv.value) FROM outrigger_expiry AS e CROSS JOIN kv ON kv.key = e.key AND kv.upd = e.upd \
         WHERE e.expires <= ?1 ORDER BY e.expires",
    )?;
    let mut rows = statement.query([time])?;
    let mut expired = Vec::new();
    while expired.len() < limit
        && let Some(row) = rows.next()?
    {
        if let Ok(key) = row.get_ref(0)?.as_str()
            && is_wanted(key)
            && let Ok(key) = Key::parse_stored(key)
        {
            let bytes = usize::try_from(row.get::<_, i64>(2)?).unwrap_or(usize::MAX);
            expired.push(Expired { key, expires: Expiry(row.get(1)?), bytes });
        }
    }
    Ok(expired)
}

/// An estimate of how many values have expired by `time`, up to `limit`, and of their bytes. It does not compare versions, so it also
/// counts a row that another program has overwritten. `upd` is stored behind the value, and reading it would mean reading that too.
pub(crate) fn expired_size(conn: &Connection, time: i64, limit: u64) -> rusqlite::Result<(u64, u64)> {
    let mut size = conn.prepare_cached(
        "SELECT count(*), coalesce(sum(bytes), 0) FROM (SELECT octet_length(kv.value) AS bytes FROM outrigger_expiry AS e \
         CROSS JOIN kv ON kv.key = e.key WHERE e.expires <= ?1 LIMIT ?2)",
    )?;
    let (count, bytes): (i64, i64) = size.query_row([time, limit.cast_signed()], |row| row.try_into())?;
    Ok((count.unsigned_abs(), bytes.unsigned_abs()))
}

/// The earliest expiry at `time` or later.
pub(crate) fn first_expiry_from(conn: &Connection, time: i64) -> rusqlite::Result<Option<Expiry>> {
    let mut first = conn.prepare_cached(
        "SELECT e.expires FROM outrigger_expiry AS e CROSS JOIN kv ON kv.key = e.key AND kv.upd = e.upd \
         WHERE e.expires >= ?1 ORDER BY e.expires LIMIT 1",
    )?;
    first.query_row([time], |row| row.get(0)).optional().map(|first| first.map(Expiry))
}
