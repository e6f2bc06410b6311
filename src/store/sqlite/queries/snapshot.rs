//! Scans and counts a shard's rows as they are at one moment. They are in two places: in the file, and in the *overlay*, which holds the
//! committed writes (*frames*) that have not reached the file yet.
//!
//! A snapshot first copies the overlay, and then begins a read transaction on the file. If the applier has taken and written a new batch
//! of frames in between, the two do not fit together. So the file records the number of its last batch, and if that is too high, the
//! snapshot starts over.
//!
//! A *live* row has a value, unlike a tombstone. A *pair* is a key and its version (`upd`).

use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::path::Path;

use rusqlite::types::Value as SqlValue;
use rusqlite::{Connection, params_from_iter};

use super::counts::visible_counts;
use super::key_range::KeyRange;
use super::rows::row_by_key;
use super::{decode_value_type, expires, value, version};
use crate::store::counts::{Counts, VisibleCounts};
use crate::store::digest::Buckets;
use crate::store::error::Error;
use crate::store::memory::cache::CacheLookup;
use crate::store::memory::overlay::{OverlayCopy, PendingFrame, Visibility};
use crate::store::sqlite::schema;
use crate::store::update::Op;
use crate::store::{Item, Rejection, flushed_up_to, is_flushed};
use crate::types::{Ballot, Expiry, Key, Value};

/// How many times a snapshot starts over before the shard counts as too busy.
const SNAPSHOT_TRIES_MAX: usize = 64;

// In these queries `kv` holds the live rows. The tables `outrigger_expiry` and `outrigger_type` add attributes to one version of a key.
const ROWS: &str = "\
    SELECT key, upd, (SELECT expires FROM outrigger_expiry AS e WHERE e.key = kv.key AND e.upd = kv.upd), value, \
        (SELECT type FROM outrigger_type AS t WHERE t.key = kv.key AND t.upd = kv.upd) \
    FROM kv WHERE key >= ?1 AND key < ?2 ORDER BY key";
const KEYS: &str = "\
    SELECT key, upd, (SELECT expires FROM outrigger_expiry AS e WHERE e.key = kv.key AND e.upd = kv.upd) \
    FROM kv WHERE key >= ?1 AND key < ?2 ORDER BY key";
/// `outrigger_in(key, buckets)` is our own SQL function: whether the key is in one of these digest buckets. It needs only the keys, which
/// are in the index, so rows of other buckets are not read.
const PAIRS: &str = "\
    SELECT key, upd, NULL FROM kv WHERE key >= ?1 AND key < ?2 AND outrigger_in(key, ?3) \
    UNION ALL \
    SELECT key, upd, NULL FROM tombstone WHERE key >= ?1 AND key < ?2 AND outrigger_in(key, ?3) ORDER BY key";

/// What a scan returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanFor<'a> {
    /// Live rows with values.
    Rows,
    /// Committed live rows with values, without this node's uncommitted local writes.
    Committed,
    /// Live rows without values.
    Keys,
    /// The keys and versions in these buckets, including tombstones.
    Pairs(&'a Buckets),
}

impl ScanFor<'_> {
    /// Whether the scan has a client's view, which includes uncommitted local writes, or the protocol's, which does not.
    pub(crate) fn visibility(self) -> Visibility {
        match self {
            Self::Rows | Self::Keys => Visibility::Client,
            Self::Committed | Self::Pairs(_) => Visibility::Committed,
        }
    }

    /// The values for the placeholders in the scan's SQL.
    fn parameters(self, range: &KeyRange) -> Vec<SqlValue> {
        let mut parameters = range.sql_bounds();
        if let Self::Pairs(buckets) = self {
            parameters.push(SqlValue::Blob(buckets.to_bits()));
        }
        parameters
    }

    fn includes(&self, key: &Key) -> bool {
        match self {
            Self::Rows | Self::Committed | Self::Keys => true,
            Self::Pairs(buckets) => buckets.contains_key(key),
        }
    }
}

/// How a scan ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ScanEnd {
    /// At the end of the range, or where the caller stopped it.
    Complete,
    /// After this key: the copy of the overlay went no further.
    Truncated(Key),
}

/// A snapshot of a shard, open for as long as it lives.
pub(crate) struct Snapshot<'a> {
    conn: rusqlite::Transaction<'a>,
    overlay_copy: OverlayCopy,
    gc_floor: Ballot,
    path: &'a Path,
    /// What has expired by then is not shown, in Unix nanoseconds.
    time: i64,
    /// Nor are clients' values up to this version. Zero shows all.
    flush_version: Ballot,
}

impl<'a> Snapshot<'a> {
    /// Opens a snapshot of the overlay, as `copy_overlay` copies it, and of the file at that same moment.
    pub(crate) fn open(
        conn: &'a Connection,
        path: &'a Path,
        time: i64,
        mut copy_overlay: impl FnMut() -> OverlayCopy,
    ) -> Result<Self, Error> {
        for _ in 0..SNAPSHOT_TRIES_MAX {
            let overlay_copy = copy_overlay();
            let begin = || {
                let tx = conn.unchecked_transaction()?;
                let batch = schema::meta(&tx, "batch")?;
                let gc_floor = Ballot(schema::meta(&tx, "gc_floor")?);
                Ok((tx, u64::try_from(batch).unwrap_or(0), gc_floor))
            };
            let (tx, batch, gc_floor) = begin().map_err(Error::sqlite("reading", path))?;
            if batch <= overlay_copy.last_batch_number {
                return Ok(Self { conn: tx, overlay_copy, gc_floor, path, time, flush_version: Ballot::ZERO });
            }
        }
        Err(Rejection::Busy(format!("{}: no steady snapshot in {SNAPSHOT_TRIES_MAX} tries", path.display())).into())
    }

    /// Leaves out what a flush of this version has deleted. Read that version after the snapshot is open: a flush that came before the
    /// snapshot's moment then counts.
    pub(crate) fn after_flush(self, flush_version: Ballot) -> Self {
        Self { flush_version, ..self }
    }

    pub(crate) fn flush_version(&self) -> Ballot {
        self.flush_version
    }

    /// The file's connection, the copy of the overlay, and the GC floor.
    pub(crate) fn parts(&self) -> (&Connection, &OverlayCopy, Ballot) {
        (&self.conn, &self.overlay_copy, self.gc_floor)
    }

    /// Passes the rows of `range` to `emit` in key order, until it breaks off. The copy of the overlay must cover the same range.
    pub(crate) fn scan(
        &self,
        range: &KeyRange,
        scan_for: ScanFor<'_>,
        emit: &mut dyn FnMut(Item) -> ControlFlow<()>,
    ) -> Result<ScanEnd, Error> {
        let sql = match scan_for {
            ScanFor::Rows | ScanFor::Committed => ROWS,
            ScanFor::Keys => KEYS,
            ScanFor::Pairs(_) => PAIRS,
        };
        let to_error = || Error::sqlite("listing", self.path);
        let mut statement = self.conn.prepare_cached(sql).map_err(to_error())?;
        let mut rows = statement.query(params_from_iter(scan_for.parameters(range))).map_err(to_error())?;
        let mut next_file_row = || match rows.next().map_err(to_error())? {
            Some(row) => self.decode(row, scan_for).map(Some),
            None => Ok(None),
        };
        let mut frames = self.overlay_copy.frames.iter().peekable();
        let mut file_row: Option<FoundRow> = next_file_row()?;
        // Merge the file's rows and the overlay's frames, which are both sorted by key. Each step takes the lower key.
        loop {
            let order = match (&file_row, frames.peek()) {
                (_, None) if !self.overlay_copy.complete => {
                    // What the file holds further on may be hidden by frames that were not copied.
                    let last = self.overlay_copy.frames.last().map(|(key, _)| key.clone());
                    return Ok(last.map_or(ScanEnd::Complete, ScanEnd::Truncated));
                }
                (None, None) => return Ok(ScanEnd::Complete),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(found), Some((key, _))) => found.item.key.cmp(key),
            };
            let found = if order == Ordering::Less {
                // Only the file has this key.
                std::mem::replace(&mut file_row, next_file_row()?)
            } else if let Some((key, pending)) = frames.next()
                && scan_for.includes(key)
            {
                // The overlay has this key. If the file has it too, the newer of the two counts.
                let row_in_file = take_file_rows_of(key, &mut file_row, &mut next_file_row, scan_for)?;
                if self.supersedes_file_row(key, pending)? { row_of_frame(key, pending, scan_for) } else { row_in_file }
            } else {
                // The frame's key is in a bucket that the scan leaves out, as the SQL does for the file's rows.
                None
            };
            if let Some(FoundRow { item, expires }) = found
                && expires.is_none_or(|expires| !expires.is_past(self.time))
                && !is_flushed(item.upd, flushed_up_to(&item.key, self.flush_version))
                && emit(item).is_break()
            {
                return Ok(ScanEnd::Complete);
            }
        }
    }

    /// Whether the frame is newer than the file's row. If so, that result is cached in the frame.
    fn supersedes_file_row(&self, key: &Key, pending: &PendingFrame) -> Result<bool, Error> {
        if pending.is_newer_than_file() {
            return Ok(true);
        }
        let stored = row_by_key(&self.conn, key).map_err(Error::sqlite("reading", self.path))?;
        let is_newer = pending.supersedes(stored.as_ref(), self.gc_floor);
        if is_newer {
            pending.set_newer_than_file(true);
        }
        Ok(is_newer)
    }

    /// Decodes a result row of `ROWS`, `KEYS` or `PAIRS`.
    fn decode(&self, row: &rusqlite::Row<'_>, scan_for: ScanFor<'_>) -> Result<FoundRow, Error> {
        let to_error = || Error::sqlite("listing", self.path);
        let key = row.get_ref(0).map_err(to_error())?;
        let key = key.as_bytes().ok().and_then(|bytes| std::str::from_utf8(bytes).ok()).map(Key::parse_stored);
        let key = key
            .unwrap_or(Err(crate::types::InvalidInput::KeyNotUtf8))
            .map_err(|why| Error::UnreadableRow { path: self.path.to_owned(), why: why.to_string() })?;
        let upd = version(row.get_ref(1).map_err(to_error())?);
        let expires = expires(row.get_ref(2).map_err(to_error())?);
        let value = if matches!(scan_for, ScanFor::Rows | ScanFor::Committed) {
            let bytes = value(row.get_ref(3).map_err(to_error())?);
            let stored_type = decode_value_type(row.get_ref(4).map_err(to_error())?);
            Some(bytes.with_type(stored_type).expiring(expires))
        } else {
            None
        };
        Ok(FoundRow { item: Item { key, value, upd }, expires })
    }

    /// The file's counts, changed by the overlay's frames. A hit in `cached_row` saves reading the row that a frame replaces.
    pub(crate) fn counts(&self, cached_row: impl Fn(&Key) -> CacheLookup) -> Result<VisibleCounts, Error> {
        let count = || {
            let mut all = visible_counts(&self.conn, self.time, self.flush_version)?;
            let counts_of = |key: &Key, op: &Op, upd| {
                Counts::of_row(key, op, upd, self.gc_floor).unless_flushed(self.flush_version)
            };
            for (key, pending) in &self.overlay_copy.frames {
                let stored = cached_row(key).or_read(|| row_by_key(&self.conn, key))?;
                if !pending.is_newer_than_file() && !pending.supersedes(stored.as_ref(), self.gc_floor) {
                    continue;
                }
                if let Some(row) = &stored {
                    let part = all.part_for(&row.op);
                    *part = part.minus(counts_of(key, &row.op, row.upd));
                }
                let part = all.part_for(&pending.op);
                *part = part.plus(counts_of(key, &pending.op, pending.upd));
            }
            Ok(all)
        };
        count().map_err(Error::sqlite("counting the rows of", self.path))
    }
}

/// A row that a scan has found, and when it expires.
struct FoundRow {
    item: Item,
    expires: Option<Expiry>,
}

/// Moves a scan of the file past `key`, and returns the file's row of that key if it has one. `file_row` is the row at which the scan
/// stands.
fn take_file_rows_of(
    key: &Key,
    file_row: &mut Option<FoundRow>,
    mut next_file_row: impl FnMut() -> Result<Option<FoundRow>, Error>,
    scan_for: ScanFor<'_>,
) -> Result<Option<FoundRow>, Error> {
    let is_at_key = |file_row: &Option<FoundRow>| file_row.as_ref().is_some_and(|found| found.item.key == *key);
    if !is_at_key(file_row) {
        return Ok(None);
    }
    let first = std::mem::replace(file_row, next_file_row()?);
    // A scan for pairs may find both a row and a tombstone of one key, but returns one item per key.
    while matches!(scan_for, ScanFor::Pairs(_)) && is_at_key(file_row) {
        *file_row = next_file_row()?;
    }
    Ok(first)
}

/// What a scan returns for a frame. `None` for a deletion, unless the scan is for pairs.
fn row_of_frame(key: &Key, pending: &PendingFrame, scan_for: ScanFor<'_>) -> Option<FoundRow> {
    let value = pending.op.value();
    if value.is_none() && !matches!(scan_for, ScanFor::Pairs(_)) {
        return None;
    }
    let expires = value.and_then(Value::expires);
    let value = value.filter(|_| matches!(scan_for, ScanFor::Rows | ScanFor::Committed)).cloned();
    Some(FoundRow { item: Item { key: key.clone(), value, upd: pending.upd }, expires })
}
