//! Finds expired values in a shard file. An entry in `outrigger_expiry` counts only if it has the version (`upd`) of the key's row.

use rusqlite::{Connection, OptionalExtension};

use super::version;
use crate::types::{Expiry, Key};

/// The values are looked up apart from this, so that a key whose deletion waits in memory costs no search of `kv`.
const DUE: &str = "SELECT key, expires, upd FROM outrigger_expiry WHERE expires <= ?1 ORDER BY expires";
const DUE_LATEST_FIRST: &str =
    "SELECT key, expires, upd FROM outrigger_expiry WHERE expires <= ?1 ORDER BY expires DESC";

/// With which of the expired values a scan begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpiryOrder {
    EarliestFirst,
    LatestFirst,
}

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

/// What has expired at `time`, in Unix nanoseconds, `limit` at most. Keys that `is_wanted` refuses are left out.
pub(crate) fn expired(
    conn: &Connection,
    time: i64,
    order: ExpiryOrder,
    limit: usize,
    mut is_wanted: impl FnMut(&str) -> bool,
) -> rusqlite::Result<Vec<Expired>> {
    let mut statement = conn.prepare_cached(if order == ExpiryOrder::LatestFirst { DUE_LATEST_FIRST } else { DUE })?;
    let mut size =
        conn.prepare_cached("SELECT octet_length(key) + octet_length(value) FROM kv WHERE key = ?1 AND upd = ?2")?;
    let mut rows = statement.query([time])?;
    let mut expired = Vec::new();
    while expired.len() < limit
        && let Some(row) = rows.next()?
    {
        if let Ok(key) = row.get_ref(0)?.as_str()
            && is_wanted(key)
            && let Ok(key) = Key::parse_stored(key)
            && let upd = version(row.get_ref(2)?)
            && let Some(bytes) = size.query_row((key.as_str(), upd.0), |row| row.get::<_, i64>(0)).optional()?
        {
            let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
            expired.push(Expired { key, expires: Expiry(row.get(1)?), bytes });
        }
    }
    Ok(expired)
}

/// An estimate of how many values have expired by `time`, up to `limit`, and of their bytes. It does not compare versions, so it also
/// counts a row that another program has overwritten. `upd` is stored behind the value, and reading it would mean reading that too.
pub(crate) fn expired_size(
    conn: &Connection,
    time: i64,
    limit: u64,
    is_wanted: impl Fn(&Key) -> bool,
) -> rusqlite::Result<(u64, u64)> {
    let mut statement = conn.prepare_cached(DUE)?;
    let mut size = conn.prepare_cached("SELECT octet_length(value) FROM kv WHERE key = ?1")?;
    let (mut rows, mut count, mut total) = (statement.query([time])?, 0, 0);
    while count < limit
        && let Some(row) = rows.next()?
    {
        if let Ok(Ok(key)) = row.get_ref(0)?.as_str().map(Key::parse_stored)
            && is_wanted(&key)
            && let Some(bytes) = size.query_row([key.as_str()], |row| row.get::<_, i64>(0)).optional()?
        {
            (count, total) = (count + 1, total + bytes.unsigned_abs());
        }
    }
    Ok((count, total))
}

/// The earliest expiry at `time` or later.
pub(crate) fn first_expiry_from(conn: &Connection, time: i64) -> rusqlite::Result<Option<Expiry>> {
    let mut first = conn.prepare_cached(
        "SELECT e.expires FROM outrigger_expiry AS e WHERE e.upd = (SELECT upd FROM kv WHERE kv.key = e.key) \
         AND e.expires >= ?1 ORDER BY e.expires LIMIT 1",
    )?;
    first.query_row([time], |row| row.get(0)).optional().map(|first| first.map(Expiry))
}
