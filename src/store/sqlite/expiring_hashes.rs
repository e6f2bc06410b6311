//! The table of the hashes whose fields expire, each with the earliest time of a field that it stores. The sweep finds them by it.
//!
//! A file gets the table with its first such hash. An entry counts only if it has the version (`upd`) of the key's row.

use rusqlite::{Connection, OptionalExtension};

use super::queries::Expired;
use super::schema;
use crate::clock::ClockOffset;
use crate::store::StoredRow;
use crate::store::field_expiry::with_dates;
use crate::types::{Ballot, Expiry, FieldTimes, Key, Value, ValueType};

const CREATE: &str = "CREATE TABLE outrigger_field_expiry(key TEXT PRIMARY KEY, upd INTEGER NOT NULL, expires INTEGER NOT NULL); \
    CREATE INDEX outrigger_field_expiry_due ON outrigger_field_expiry(expires)";
/// The end of a query, for the entries that count.
const CURRENT: &str = "FROM outrigger_field_expiry AS f WHERE f.upd = (SELECT upd FROM kv WHERE kv.key = f.key)";

fn has_table(conn: &Connection) -> rusqlite::Result<bool> {
    conn.prepare_cached("SELECT 1 FROM sqlite_schema WHERE name = 'outrigger_field_expiry'")?.exists([])
}

/// Writes or removes the entry of a key whose row `to` replaces `from`.
pub(super) fn update(
    conn: &Connection,
    key: &Key,
    to: Option<&StoredRow>,
    from: Option<&StoredRow>,
) -> rusqlite::Result<()> {
    let times = |row: &StoredRow| Some((row.upd, FieldTimes::of(row.op.value()?)?));
    let Some((upd, times)) = to.and_then(times) else {
        let had_entry = from.and_then(times).is_some() && has_table(conn)?;
        let delete =
            || conn.prepare_cached("DELETE FROM outrigger_field_expiry WHERE key = ?1")?.execute([key.as_str()]);
        return if had_entry { delete().map(drop) } else { Ok(()) };
    };
    if !has_table(conn)? {
        conn.execute_batch(CREATE)?;
        schema::raise_format(conn, schema::FORMAT_FIELD_EXPIRY)?;
    }
    let Expiry(first) = Expiry::at_millis(times.first);
    let set = "INSERT OR REPLACE INTO outrigger_field_expiry(key, upd, expires) VALUES(?1, ?2, ?3)";
    conn.prepare_cached(set)?.execute((key.as_str(), upd.0, first)).map(drop)
}

/// The earliest time of a stored field that is at `time` or later. That of a hash in which none expires any more is the latest possible.
pub(crate) fn first_from(conn: &Connection, time: i64) -> rusqlite::Result<Option<Expiry>> {
    if !has_table(conn)? {
        return Ok(None);
    }
    let mut first =
        conn.prepare_cached(&format!("SELECT expires {CURRENT} AND expires >= ?1 ORDER BY expires LIMIT 1"))?;
    first.query_row([time], |row| row.get(0).map(Expiry)).optional()
}

/// Up to `limit` hashes that store a field which has expired by `time`, the earliest first. Keys that `is_wanted` refuses are left out.
pub(crate) fn due(
    conn: &Connection,
    time: i64,
    limit: usize,
    mut is_wanted: impl FnMut(&str) -> bool,
) -> rusqlite::Result<Vec<Expired>> {
    let mut keys = Vec::new();
    if has_table(conn)? {
        let mut statement =
            conn.prepare_cached(&format!("SELECT key, expires {CURRENT} AND expires <= ?1 ORDER BY expires"))?;
        let mut rows = statement.query([time])?;
        while keys.len() < limit
            && let Some(row) = rows.next()?
        {
            let key = row.get_ref(0)?.as_str().ok().filter(|key| is_wanted(key));
            let (key, expires) = (key.and_then(|key| Key::parse_stored(key).ok()), Expiry(row.get(1)?));
            keys.extend(key.map(|key| Expired { key, expires, bytes: 0 }));
        }
    }
    Ok(keys)
}

/// For a backup's copy of the file: removes the entries of flushed values.
pub(super) fn delete_flushed(copy: &Connection, flush_version: Ballot) -> rusqlite::Result<()> {
    if has_table(copy)? {
        copy.execute("DELETE FROM outrigger_field_expiry WHERE upd <= ?1 AND key >= char(1)", [flush_version.0])?;
    }
    Ok(())
}

/// For a backup's copy of the file: converts the times of fields from the cluster's time to dates.
pub(crate) fn convert_to_dates(copy: &Connection, clock_offset: ClockOffset) -> rusqlite::Result<()> {
    if !has_table(copy)? {
        return Ok(());
    }
    let mut hashes = copy.prepare(&format!("SELECT key, (SELECT value FROM kv WHERE kv.key = f.key) {CURRENT}"))?;
    let (mut rows, mut write) = (hashes.query([])?, copy.prepare("UPDATE kv SET value = ?2 WHERE key = ?1")?);
    while let Some(row) = rows.next()? {
        let hash = Value::from(row.get::<_, Vec<u8>>(1)?).with_type(ValueType::Hash);
        write.execute((row.get::<_, String>(0)?, with_dates(hash, clock_offset).as_bytes()))?;
    }
    copy.execute("UPDATE outrigger_field_expiry SET expires = CAST(expires - ?1 AS INTEGER)", [clock_offset.nanos()])
        .map(drop)
}
