//! The SQL that writes committed changes (*frames*) into the tables of a shard file, which `schema.rs` describes.
//!
//! A key has a row in `kv` if it has a value, or in `tombstone` if it was deleted. Both hold its version, `upd`. Side tables hold its
//! expiry, its type if it is a collection, and its ballot if that is above its version. The *digest* is the checksum of keys and versions
//! that peers compare.

use std::sync::Arc;

use rusqlite::Connection;

use super::{expiring_hashes, queries, schema};
use crate::store::StoredRow;
use crate::store::digest::Sum;
use crate::store::memory::overlay::{OverlayCopy, PendingFrame};
use crate::store::update::Op;
use crate::types::{Ballot, Expiry, Key, Value, ValueType};

/// Checks the key as well as the rowid, because another program's `VACUUM` may renumber the rows at any time
/// (<https://www.sqlite.org/lang_vacuum.html>).
const UPDATE: &str = "UPDATE kv SET value = ?2, upd = ?3 WHERE rowid = ?1 AND key = ?4";
pub(crate) const UPSERT: &str = "INSERT INTO kv(key, value, upd) VALUES(?1, ?2, ?3) \
    ON CONFLICT(key) DO UPDATE SET value = excluded.value, upd = excluded.upd";
/// Writes a tombstone.
pub(crate) const INSERT_TOMBSTONE: &str = "INSERT OR REPLACE INTO tombstone(key, upd) VALUES(?1, ?2)";
const EXPIRE: &str = "INSERT OR REPLACE INTO outrigger_expiry(key, upd, expires) VALUES(?1, ?2, ?3)";
const DROP_EXPIRY: &str = "DELETE FROM outrigger_expiry WHERE key = ?1";
const SET_TYPE: &str = "INSERT OR REPLACE INTO outrigger_type(key, upd, type) VALUES(?1, ?2, ?3)";
const DROP_TYPE: &str = "DELETE FROM outrigger_type WHERE key = ?1";
/// Records a ballot above the row's version (`upd`): a later round has chosen the same version again.
pub(crate) const RAISE_BALLOT: &str = "INSERT OR REPLACE INTO outrigger_ballot(key, ballot) VALUES(?1, ?2)";

/// A frame, and the rowid of the row that it overwrites, if that is known.
#[derive(Clone, Copy)]
pub(crate) struct FrameWithRowid<'a> {
    pub(crate) key: &'a Key,
    pub(crate) pending: &'a PendingFrame,
    pub(crate) rowid: Option<i64>,
}

/// Sorts frames into the order of the indexes.
pub(crate) fn in_key_order(frames: &[(Key, Arc<PendingFrame>)]) -> Vec<FrameWithRowid<'_>> {
    let mut frames: Vec<_> = frames.iter().map(|(key, pending)| FrameWithRowid { key, pending, rowid: None }).collect();
    frames.sort_unstable_by_key(|frame| frame.key);
    frames
}

/// Moves overwrites to the front, in rowid order, so that each page is written only once. New rows and deletions keep their order.
pub(crate) fn sort_overwrites_first(
    conn: &mut Connection,
    frames: &mut [FrameWithRowid<'_>],
    is_new: impl Fn(&Key) -> bool,
) -> rusqlite::Result<()> {
    let tx = conn.transaction()?;
    for frame in frames.iter_mut().filter(|frame| frame.pending.op != Op::Del && !is_new(frame.key)) {
        frame.rowid = queries::rowid_of(&tx, frame.key)?;
    }
    frames.sort_by_key(|frame| frame.rowid.unwrap_or(i64::MAX));
    Ok(())
}

/// Applies a snapshot of the overlay to a backup copy of the file. The copy's saved digest no longer fits then, and is dropped.
pub(crate) fn apply_overlay(conn: &mut Connection, overlay: &OverlayCopy, gc_floor: Ballot) -> rusqlite::Result<()> {
    if overlay.frames.is_empty() {
        return Ok(());
    }
    let tx = conn.transaction()?;
    for (key, pending) in &overlay.frames {
        let stored = queries::row_by_key(&tx, key)?;
        apply_one(&tx, FrameWithRowid { key, pending, rowid: None }, stored, gc_floor)?;
    }
    schema::drop_digest(&tx)?;
    tx.commit()
}

/// Applies one frame. Returns its change to the digest, or `None` if the `stored` row is newer.
pub(crate) fn apply_one(
    conn: &Connection,
    FrameWithRowid { key, pending, rowid }: FrameWithRowid<'_>,
    stored: Option<StoredRow>,
    gc_floor: Ballot,
) -> rusqlite::Result<Option<Sum>> {
    let Some(mut change) = pending.digest_change(key, stored.as_ref(), gc_floor) else { return Ok(None) };
    // The same version was chosen again, so only its ballot changes.
    let same = stored.as_ref().is_some_and(|row| row.upd == pending.upd && row.op == pending.op);
    let run = |sql: &str| conn.prepare_cached(sql)?.execute([key.as_str()]).map(drop);
    match &pending.op {
        _ if same => {}
        Op::Put(value) => {
            let (value, upd) = (value.as_bytes(), pending.upd.0);
            // Overwrite by rowid if it is known, which saves a lookup in the index.
            let was_updated = match rowid {
                Some(rowid) => conn.prepare_cached(UPDATE)?.execute((rowid, value, upd, key.as_str()))? > 0,
                None => false,
            };
            if !was_updated {
                conn.prepare_cached(UPSERT)?.execute((key.as_str(), value, upd))?;
            }
            if stored.as_ref().is_some_and(|row| row.op == Op::Del) {
                run("DELETE FROM tombstone WHERE key = ?1")?;
            }
        }
        Op::Del => {
            if stored.as_ref().is_some_and(|row| row.op != Op::Del) {
                // Another program may have left a tombstone beside the row. It is replaced too, so take it out of the digest.
                change = change.minus(queries::tombstone(conn, key, gc_floor)?);
            }
            conn.prepare_cached(INSERT_TOMBSTONE)?.execute((key.as_str(), pending.upd.0))?;
            run("DELETE FROM kv WHERE key = ?1")?;
        }
    }
    if !same {
        set_attributes(conn, key, Some(&pending.to_stored()), stored.as_ref())?;
    }
    // The ballot has a row only while it is above the version.
    if pending.ballot > pending.upd {
        conn.prepare_cached(RAISE_BALLOT)?.execute((key.as_str(), pending.ballot.0))?;
    } else if stored.is_none_or(|row| row.ballot > row.upd) {
        run("DELETE FROM outrigger_ballot WHERE key = ?1")?;
    }
    Ok(Some(change))
}

/// Writes the type and the expiry of the key's new row `to`, which replaces `from`. Raises the file's format version if the row needs it.
pub(crate) fn set_attributes(
    conn: &Connection,
    key: &Key,
    to: Option<&StoredRow>,
    from: Option<&StoredRow>,
) -> rusqlite::Result<()> {
    // The format for pages is needed by a new internal row, and by a collection that has just been split into pages.
    let is_paged = |row: Option<&StoredRow>| row.and_then(|row| row.op.value()).is_some_and(Value::is_paged);
    if key.is_internal() && from.is_none() || is_paged(to) && !is_paged(from) {
        schema::raise_format(conn, schema::FORMAT_PAGES)?;
    }
    set_type(conn, key, to, from)?;
    expiring_hashes::update(conn, key, to, from)?;
    set_expiry(conn, key, to, from)
}

/// Writes or removes the key's row in the table of types. Only collections have one.
fn set_type(conn: &Connection, key: &Key, to: Option<&StoredRow>, from: Option<&StoredRow>) -> rusqlite::Result<()> {
    let typed = |row: &StoredRow| {
        row.op.value().filter(|value| value.is_collection()).map(|value| (row.upd, value.value_type()))
    };
    match (to.and_then(typed), from.and_then(typed)) {
        (Some((upd, kind)), before) => {
            if before.is_none_or(|(_, before)| before != kind) {
                let format =
                    if kind == ValueType::Stream { schema::FORMAT_STREAMS } else { schema::FORMAT_COLLECTIONS };
                schema::raise_format(conn, format)?;
            }
            conn.prepare_cached(SET_TYPE)?.execute((key.as_str(), upd.0, kind.name())).map(drop)
        }
        (None, Some(_)) => conn.prepare_cached(DROP_TYPE)?.execute([key.as_str()]).map(drop),
        (None, None) => Ok(()),
    }
}

/// Writes or removes the key's row in the table of expiry times.
fn set_expiry(conn: &Connection, key: &Key, to: Option<&StoredRow>, from: Option<&StoredRow>) -> rusqlite::Result<()> {
    let expires = |row: &StoredRow| row.op.value().and_then(Value::expires);
    match to.and_then(|row| Some((row.upd, expires(row)?))) {
        Some((upd, Expiry(at))) => conn.prepare_cached(EXPIRE)?.execute((key.as_str(), upd.0, at)).map(drop),
        None if from.is_some_and(|row| expires(row).is_some()) => {
            conn.prepare_cached(DROP_EXPIRY)?.execute([key.as_str()]).map(drop)
        }
        None => Ok(()),
    }
}
