//! Reads of a shard file: point lookups, and range scans merged with the overlay, the committed writes that are still in memory.
//! `schema.rs` describes the tables. Keys below `char(1)` are internal ones. A *live* row has a value, unlike a tombstone. A *pair* is a
//! key and its version (`upd`). A *batch* is the frames that an applier writes at once. Digests, counts and expiry are queried here too.
//!
//! A scan first copies an *excerpt* of the overlay, then opens a snapshot of the file. A batch that began and committed
//! in between would be in the snapshot, while other frames of its time are missing from the excerpt. So the file
//! records the number of its last batch, and if the snapshot is too new, the scan starts over.

use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use rusqlite::types::{Value as SqlValue, ValueRef};
use rusqlite::{Connection, OptionalExtension, Rows, params_from_iter};

use super::schema;
use crate::collections::paged::ANCHORS_PREFIX;
use crate::store::digest::{Buckets, Digest, Sum, bucket_of};
use crate::store::error::Error;
use crate::store::memory::overlay::{Excerpt, Overlay, PendingFrame, Visibility};
use crate::store::update::Op;
use crate::store::{Item, StoredRow};
use crate::store::{Rejection, keys};
use crate::types::{Ballot, Expiry, Key, Value, ValueType};

/// How often a snapshot is opened again before the shard counts as too busy.
const SNAPSHOT_TRIES_MAX: usize = 64;

/// The most rows without a client's key that one step of a cursor walk skips.
const PASSED_ROWS_MAX: usize = 4_096;

/// Reads one key: whether it has a value, then its value, version, ballot, expiry and type. `stored_row` decodes that.
const POINT: &str = "\
    SELECT 1, value, upd, (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), \
        (SELECT expires FROM outrigger_expiry AS e WHERE e.key = ?1 AND e.upd = kv.upd), \
        (SELECT type FROM outrigger_type AS t WHERE t.key = ?1 AND t.upd = kv.upd) FROM kv WHERE key = ?1 \
    UNION ALL \
    SELECT 0, NULL, upd, (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), NULL, NULL \
        FROM tombstone WHERE key = ?1 \
    LIMIT 1";
/// `POINT` plus the value's length, from the row's header. If that exceeds `?2`, it skips the value, and `upd`, which is stored behind it.
const WEIGH: &str = "\
    SELECT 1, iif(octet_length(value) > ?2, NULL, value), iif(octet_length(value) > ?2, NULL, upd), \
        (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), \
        iif(octet_length(value) > ?2, NULL, (SELECT expires FROM outrigger_expiry AS e WHERE e.key = ?1 AND e.upd = kv.upd)), \
        iif(octet_length(value) > ?2, NULL, (SELECT type FROM outrigger_type AS t WHERE t.key = ?1 AND t.upd = kv.upd)), \
        octet_length(value) FROM kv WHERE key = ?1 \
    UNION ALL \
    SELECT 0, NULL, upd, (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), NULL, NULL, 0 \
        FROM tombstone WHERE key = ?1 \
    LIMIT 1";
const POINT_AT: &str = "\
    SELECT 1, value, upd, (SELECT ballot FROM outrigger_ballot AS b WHERE b.key = ?1), \
        (SELECT expires FROM outrigger_expiry AS e WHERE e.key = ?1 AND e.upd = kv.upd), \
        (SELECT type FROM outrigger_type AS t WHERE t.key = ?1 AND t.upd = kv.upd) \
        FROM kv WHERE rowid = ?2 AND key = ?1";
/// Counts the clients' keys as all keys minus the internal ones, because counting all rows is faster than counting a range.
const KEY_COUNT: &str = "SELECT (SELECT count(*) FROM kv) - (SELECT count(*) FROM kv WHERE key < char(1))";

const ROWS: &str = "\
    SELECT key, upd, (SELECT expires FROM outrigger_expiry AS e WHERE e.key = kv.key AND e.upd = kv.upd), value, \
        (SELECT type FROM outrigger_type AS t WHERE t.key = kv.key AND t.upd = kv.upd) \
    FROM kv WHERE key >= ?1 AND key < ?2 ORDER BY key";
const KEYS: &str = "\
    SELECT key, upd, (SELECT expires FROM outrigger_expiry AS e WHERE e.key = kv.key AND e.upd = kv.upd) \
    FROM kv WHERE key >= ?1 AND key < ?2 ORDER BY key";
/// The bucket filter needs only the keys, which are in the index, so rows of other buckets are not read.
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
    Agreed,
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
            Self::Agreed | Self::Pairs(_) => Visibility::Protocol,
        }
    }

    fn holds(&self, key: &Key) -> bool {
        match self {
            Self::Rows | Self::Agreed | Self::Keys => true,
            Self::Pairs(buckets) => buckets.hold(key),
        }
    }
}

/// The digest of all rows of the file.
pub(crate) fn digest(conn: &Connection, gc_floor: Ballot) -> rusqlite::Result<Digest> {
    let mut digest = Digest::new(gc_floor);
    for (sql, is_live) in [("SELECT key, upd FROM kv", true), ("SELECT key, upd FROM tombstone", false)] {
        add_rows(&mut digest, conn.prepare(sql)?.query([])?, |key, upd| Sum::above(gc_floor, key, upd, is_live))?;
    }
    Ok(digest)
}

/// The digest of the live rows with versions up to `upto`.
pub(crate) fn digest_of_live(conn: &Connection, gc_floor: Ballot, upto: Ballot) -> rusqlite::Result<Digest> {
    let mut digest = Digest::new(gc_floor);
    let mut statement = conn.prepare_cached("SELECT key, upd FROM kv WHERE upd <= ?1")?;
    add_rows(&mut digest, statement.query([upto.0])?, |key, upd| Sum::of(key, upd, true))?;
    Ok(digest)
}

/// Adds the `sum` of each result row, a key and its version, to the digest.
pub(super) fn add_rows(
    digest: &mut Digest,
    mut rows: Rows<'_>,
    sum: impl Fn(&str, Ballot) -> Sum,
) -> rusqlite::Result<()> {
    while let Some(row) = rows.next()? {
        // A row without a valid key cannot be read by any client, so it is not compared either.
        let Ok(key) = row.get_ref(0)?.as_str() else { continue };
        digest.add(bucket_of(key), sum(key, version(row.get_ref(1)?)));
    }
    Ok(())
}

/// The first thing that SQLite finds wrong with the file, if it finds anything.
pub(crate) fn damage(conn: &Connection) -> rusqlite::Result<Option<String>> {
    let found: String = conn.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
    Ok(Some(found).filter(|found| found != "ok"))
}

/// Whether any collection has pages, or had. An *anchor* is an internal row that names the key to which a set of pages belongs.
pub(crate) fn has_anchors(conn: &Connection) -> rusqlite::Result<bool> {
    let anchors = KeyRange::new(ANCHORS_PREFIX, None).parameters(ScanFor::Keys);
    conn.prepare("SELECT 1 FROM kv WHERE key >= ?1 AND key < ?2")?.exists(params_from_iter(anchors))
}

pub(crate) fn has_internal_keys(conn: &Connection) -> rusqlite::Result<bool> {
    conn.prepare("SELECT 1 FROM kv WHERE key >= char(0) AND key < char(1)")?.exists([])
}

/// The file format that a backup of these rows needs, if it is later than the format for small collections.
pub(crate) fn format_of_rows(conn: &Connection) -> rusqlite::Result<Option<i64>> {
    if conn.prepare("SELECT 1 FROM outrigger_type CROSS JOIN kv USING (key, upd) WHERE type = 'stream'")?.exists([])? {
        return Ok(Some(super::schema::FORMAT_STREAMS));
    }
    Ok(has_internal_keys(conn)?.then_some(super::schema::FORMAT_PAGES))
}

/// Clients' rows with a value, expired or not.
pub(crate) fn key_count(conn: &Connection) -> rusqlite::Result<u64> {
    conn.query_row(KEY_COUNT, [], |row| row.get(0).map(i64::unsigned_abs))
}

/// Whether both row tables have rowids.
pub(crate) fn has_rowids(conn: &Connection) -> rusqlite::Result<bool> {
    let count = "SELECT count(*) FROM pragma_table_list \
        WHERE schema = 'main' AND name COLLATE NOCASE IN ('kv', 'tombstone') AND type = 'table' AND wr = 0";
    conn.query_row(count, [], |row| Ok(row.get::<_, i64>(0)? == 2))
}

/// Keys that have a value, each with its expiry and its type.
type Lives = Vec<(Key, Option<Expiry>, ValueType)>;

/// Up to `limit` clients' keys that have a value, in file order from rowid `from` downwards, and the rowid to continue at (`None` at the end).
pub(crate) fn keys_with_values(conn: &Connection, from: i64, limit: usize) -> rusqlite::Result<(Lives, Option<i64>)> {
    let mut statement = conn.prepare_cached(
        "SELECT rowid, key, (SELECT expires FROM outrigger_expiry AS e WHERE e.key = kv.key AND e.upd = kv.upd), \
         (SELECT type FROM outrigger_type AS t WHERE t.key = kv.key AND t.upd = kv.upd) \
         FROM kv WHERE rowid <= ?1 ORDER BY rowid DESC",
    )?;
    let mut rows = statement.query([from])?;
    let (mut keys, mut passed, mut last) = (Vec::new(), 0, i64::MIN);
    while keys.len() < limit && passed < PASSED_ROWS_MAX {
        let Some(row) = rows.next()? else { return Ok((keys, None)) };
        last = row.get(0)?;
        if let Ok(key) = row.get_ref(1)?.as_str()
            && let Ok(key) = Key::parse_bytes(key.as_bytes(), crate::types::KEY_BYTES_LIMIT)
        {
            keys.push((key, expires(row.get_ref(2)?), kind(row.get_ref(3)?)));
        } else {
            passed += 1;
        }
    }
    Ok((keys, last.checked_sub(1)))
}

type Pairs = Vec<(Key, Ballot)>;

/// The pairs of these buckets among `limit` rows in file order, from rowid `from` on, and the rowid to continue at.
pub(crate) fn pairs_by_rowid(
    conn: &Connection,
    table: Table,
    from: i64,
    buckets: &Buckets,
    limit: usize,
) -> rusqlite::Result<(Pairs, Option<i64>)> {
    let mut statement = conn.prepare_cached(match table {
        Table::Live => "SELECT rowid, key, upd FROM kv WHERE rowid >= ?1 ORDER BY rowid LIMIT ?2",
        Table::Dead => "SELECT rowid, key, upd FROM tombstone WHERE rowid >= ?1 ORDER BY rowid LIMIT ?2",
    })?;
    let mut rows = statement.query((from, i64::try_from(limit).unwrap_or(i64::MAX)))?;
    let (mut pairs, mut seen, mut last) = (Vec::new(), 0, i64::MIN);
    while let Some(row) = rows.next()? {
        (seen, last) = (seen + 1, row.get(0)?);
        // A row without a valid key cannot be read by any client, so it is not compared either.
        let Ok(key) = row.get_ref(1)?.as_str() else { continue };
        if buckets.contains(bucket_of(key))
            && let Ok(key) = Key::parse_stored(key)
        {
            pairs.push((key, version(row.get_ref(2)?)));
        }
    }
    Ok((pairs, last.checked_add(1).filter(|_| seen == limit)))
}

/// Up to `limit` keys after `after` whose value was chosen again at a ballot above its version, each with that ballot.
pub(crate) fn raised(conn: &Connection, after: Option<&Key>, limit: usize) -> rusqlite::Result<Pairs> {
    let mut statement =
        conn.prepare_cached("SELECT key, ballot FROM outrigger_ballot WHERE key > ?1 ORDER BY key LIMIT ?2")?;
    let after = after.map_or("", Key::as_str);
    let mut rows = statement.query((after, i64::try_from(limit).unwrap_or(i64::MAX)))?;
    let mut raised = Vec::new();
    while let Some(row) = rows.next()? {
        if let Ok(key) = row.get_ref(0)?.as_str()
            && let Ok(key) = Key::parse_stored(key)
        {
            raised.push((key, version(row.get_ref(1)?)));
        }
    }
    Ok(raised)
}

/// What the tombstone of `key`, if there is one, adds to the digest.
pub(crate) fn tombstone(conn: &Connection, key: &Key, gc_floor: Ballot) -> rusqlite::Result<Sum> {
    let mut get = conn.prepare_cached("SELECT upd FROM tombstone WHERE key = ?1")?;
    let upd = get.query_row([key.as_str()], |row| Ok(version(row.get_ref(0)?))).optional()?;
    Ok(upd.map_or_else(Sum::default, |upd| Sum::above(gc_floor, key.as_str(), upd, false)))
}

/// The bytes of the file's SQLite pages, without the free ones.
pub(crate) fn used_bytes(conn: &Connection) -> rusqlite::Result<u64> {
    let one = |pragma: &str| conn.query_row(pragma, [], |row| row.get::<_, i64>(0));
    let (pages, free) = (one("PRAGMA page_count")?, one("PRAGMA freelist_count")?);
    let bytes = (pages - free).saturating_mul(one("PRAGMA page_size")?);
    Ok(u64::try_from(bytes).unwrap_or(0))
}

/// The stored row of `key`, deletions included.
pub(crate) fn point(conn: &Connection, key: &Key) -> rusqlite::Result<Option<StoredRow>> {
    conn.prepare_cached(POINT)?.query_row([key.as_str()], stored_row).optional()
}

/// What [`weigh`] found.
pub(crate) enum ValueSize {
    Small(Option<StoredRow>),
    /// A value of this many bytes.
    Large(usize),
}

/// Reads a row as [`point`] does, unless the value has more than `bytes_max`.
pub(crate) fn weigh(conn: &Connection, key: &Key, bytes_max: u32) -> rusqlite::Result<ValueSize> {
    let weighed = |row: &rusqlite::Row<'_>| match row.get::<_, Option<u32>>(6)? {
        Some(bytes) if bytes > bytes_max => Ok(ValueSize::Large(bytes as usize)),
        _ => stored_row(row).map(Some).map(ValueSize::Small),
    };
    let found = conn.prepare_cached(WEIGH)?.query_row((key.as_str(), bytes_max), weighed).optional()?;
    Ok(found.unwrap_or(ValueSize::Small(None)))
}

/// The rowid of the live row of `key`. Only the index is read.
pub(crate) fn place(conn: &Connection, key: &Key) -> rusqlite::Result<Option<i64>> {
    conn.prepare_cached("SELECT rowid FROM kv WHERE key = ?1")?.query_row([key.as_str()], |row| row.get(0)).optional()
}

/// Reads a live row by its rowid. Returns `None` if another program has renumbered the rows since.
pub(crate) fn point_at(conn: &Connection, key: &Key, place: i64) -> rusqlite::Result<Option<StoredRow>> {
    conn.prepare_cached(POINT_AT)?.query_row((key.as_str(), place), stored_row).optional()
}

fn stored_row(row: &rusqlite::Row<'_>) -> rusqlite::Result<StoredRow> {
    let live: bool = row.get(0)?;
    let op = if live {
        Op::Put(value(row.get_ref(1)?).of_kind(kind(row.get_ref(5)?)).expiring(expires(row.get_ref(4)?)))
    } else {
        Op::Del
    };
    let upd = version(row.get_ref(2)?);
    let beside: Option<i64> = row.get(3)?;
    Ok(StoredRow { op, upd, ballot: upd.max(Ballot(beside.unwrap_or(0))) })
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

/// How many values have expired by `time`, up to `limit`, and their bytes.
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
pub(crate) fn kind(stored: ValueRef<'_>) -> ValueType {
    stored.as_bytes().ok().and_then(ValueType::named).unwrap_or_default()
}

/// A value's expiry, if the expiry table has one.
fn expires(stored: ValueRef<'_>) -> Option<Expiry> {
    stored.as_i64().ok().map(Expiry)
}

/// Another program may have stored a version that is no number; any write replaces it.
fn version(stored: ValueRef<'_>) -> Ballot {
    stored.as_i64().map_or(Ballot::ZERO, Ballot)
}

/// A range of keys: from `start` on, before `end`.
#[derive(Debug, Clone)]
pub(crate) struct KeyRange {
    pub(crate) start: String,
    pub(crate) end: Option<String>,
}

impl KeyRange {
    /// The overlay's excerpt of this range, with at most `frames_max` frames. Calls `also` under the overlay's lock.
    pub(crate) fn of(&self, view: Visibility, overlay: &Overlay, frames_max: usize, also: impl FnOnce()) -> Excerpt {
        overlay.excerpt(view, &self.start, self.end.as_deref(), frames_max, also)
    }

    /// The keys under `prefix` and after `after`.
    pub(crate) fn new(prefix: &str, after: Option<&Key>) -> Self {
        let start = match after {
            // No key holds a NUL after its first byte, so this is the least text above `after`.
            Some(after) if after.as_str() >= prefix => format!("{after}\0"),
            _ => prefix.to_owned(),
        };
        Self { start, end: keys::prefix_end(prefix) }
    }

    /// [`KeyRange::new`] without the internal keys, which come before all others.
    pub(crate) fn for_clients(prefix: &str, after: Option<&Key>) -> Self {
        let Self { start, end } = Self::new(prefix, after);
        let visible = |key: String| if key.as_str() < "\u{1}" { "\u{1}".to_owned() } else { key };
        Self { start: visible(start), end: end.map(visible) }
    }

    /// The keys after `after`, or all from the first on, and up to `upto`, or to the last.
    pub(crate) fn between(after: Option<&Key>, upto: Option<&Key>) -> Self {
        Self { end: upto.map(|upto| format!("{upto}\0")), ..Self::new("", after) }
    }

    /// The SQL parameters of this range. All text sorts below all blobs, so an empty blob means "no upper bound".
    fn parameters(&self, want: ScanFor<'_>) -> Vec<SqlValue> {
        let end = self.end.clone().map_or(SqlValue::Blob(Vec::new()), SqlValue::Text);
        let mut parameters = vec![SqlValue::Text(self.start.clone()), end];
        if let ScanFor::Pairs(buckets) = want {
            parameters.push(SqlValue::Blob(buckets.to_bits()));
        }
        parameters
    }
}

/// How a scan ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum End {
    /// At the end of the range, or where the receiver broke it off.
    Whole,
    /// After this key: the excerpt of the overlay went no further.
    Excerpt(Key),
}

/// A snapshot of a shard, open for as long as it lives.
pub(crate) struct Snapshot<'a> {
    conn: rusqlite::Transaction<'a>,
    excerpt: Excerpt,
    gc_floor: Ballot,
    path: &'a Path,
    /// What has expired by then is not shown, in Unix nanoseconds.
    time: i64,
}

impl<'a> Snapshot<'a> {
    /// Opens a snapshot of the overlay, as `excerpt` copies it, and of the file at that same moment.
    pub(crate) fn open(
        conn: &'a Connection,
        path: &'a Path,
        time: i64,
        mut excerpt: impl FnMut() -> Excerpt,
    ) -> Result<Self, Error> {
        for _ in 0..SNAPSHOT_TRIES_MAX {
            let excerpt = excerpt();
            let begin = || {
                let tx = conn.unchecked_transaction()?;
                let batch = schema::meta(&tx, "batch")?;
                let gc_floor = Ballot(schema::meta(&tx, "gc_floor")?);
                Ok((tx, u64::try_from(batch).unwrap_or(0), gc_floor))
            };
            let (tx, batch, gc_floor) = begin().map_err(Error::sqlite("reading", path))?;
            if batch <= excerpt.batch {
                return Ok(Self { conn: tx, excerpt, gc_floor, path, time });
            }
        }
        Err(Rejection::Busy(format!("{}: no steady snapshot in {SNAPSHOT_TRIES_MAX} tries", path.display())).into())
    }

    /// The file's connection, the overlay's excerpt, and the GC floor.
    pub(crate) fn parts(&self) -> (&Connection, &Excerpt, Ballot) {
        (&self.conn, &self.excerpt, self.gc_floor)
    }

    /// Passes the rows of `range` to `emit` in key order, until it breaks off. The excerpt must cover the same range.
    pub(crate) fn scan(
        &self,
        range: &KeyRange,
        want: ScanFor<'_>,
        mut emit: impl FnMut(Item) -> ControlFlow<()>,
    ) -> Result<End, Error> {
        let sql = match want {
            ScanFor::Rows | ScanFor::Agreed => ROWS,
            ScanFor::Keys => KEYS,
            ScanFor::Pairs(_) => PAIRS,
        };
        let failed = || Error::sqlite("listing", self.path);
        let mut statement = self.conn.prepare_cached(sql).map_err(failed())?;
        let mut rows = statement.query(params_from_iter(range.parameters(want))).map_err(failed())?;
        let mut next = || match rows.next().map_err(failed())? {
            Some(row) => self.item(row, want).map(Some),
            None => Ok(None),
        };
        let mut frames = self.excerpt.frames.iter().peekable();
        let mut file: Option<FoundRow> = next()?;
        loop {
            let order = match (&file, frames.peek()) {
                (_, None) if !self.excerpt.complete => {
                    // What the file holds further on may be hidden by frames that the excerpt left out.
                    let last = self.excerpt.frames.last().map(|(key, _)| key.clone());
                    return Ok(last.map_or(End::Whole, End::Excerpt));
                }
                (None, None) => return Ok(End::Whole),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(found), Some((key, _))) => found.item.key.cmp(key),
            };
            let item = if order == Ordering::Less {
                let item = file.take();
                file = next()?;
                item
            } else {
                let stored = if order == Ordering::Equal { file.take() } else { None };
                let Some((key, pending)) = frames.next() else { continue };
                if !want.holds(key) {
                    continue;
                }
                if stored.is_some() {
                    file = next()?;
                }
                // A scan for pairs may find both a row and a tombstone of this key. Skip both: one item per key.
                while matches!(want, ScanFor::Pairs(_)) && file.as_ref().is_some_and(|found| found.item.key == *key) {
                    file = next()?;
                }
                if self.is_above_file(key, pending)? { of_pending(key, pending, want) } else { stored }
            };
            if let Some(FoundRow { item, expires }) = item
                && expires.is_none_or(|expires| !expires.is_past(self.time))
                && emit(item).is_break()
            {
                return Ok(End::Whole);
            }
        }
    }

    fn is_above_file(&self, key: &Key, pending: &PendingFrame) -> Result<bool, Error> {
        if pending.is_above_file() {
            return Ok(true);
        }
        let stored = point(&self.conn, key).map_err(Error::sqlite("reading", self.path))?;
        let above = pending.supersedes(stored.as_ref(), self.gc_floor);
        if above {
            pending.set_above_file(true);
        }
        Ok(above)
    }

    fn item(&self, row: &rusqlite::Row<'_>, want: ScanFor<'_>) -> Result<FoundRow, Error> {
        let failed = || Error::sqlite("listing", self.path);
        let key = row.get_ref(0).map_err(failed())?;
        let key = key.as_bytes().ok().and_then(|bytes| std::str::from_utf8(bytes).ok()).map(Key::parse_stored);
        let key = key
            .unwrap_or(Err(crate::types::InvalidInput::KeyNotUtf8))
            .map_err(|why| Error::UnreadableRow { path: self.path.to_owned(), why: why.to_string() })?;
        let upd = version(row.get_ref(1).map_err(failed())?);
        let expires = expires(row.get_ref(2).map_err(failed())?);
        let value = matches!(want, ScanFor::Rows | ScanFor::Agreed)
            .then(|| Ok(value(row.get_ref(3)?).of_kind(kind(row.get_ref(4)?)).expiring(expires)))
            .transpose()
            .map_err(failed())?;
        Ok(FoundRow { item: Item { key, value, upd }, expires })
    }

    /// Keys with a value that has not expired, and the highest version of any row.
    pub(crate) fn count(&self) -> Result<(u64, Ballot), Error> {
        let failed = || Error::sqlite("counting the rows of", self.path);
        let one = |sql: &str| self.conn.query_row(sql, [], |row| row.get::<_, i64>(0)).map_err(failed());
        let expired = "SELECT count(*) FROM outrigger_expiry AS e CROSS JOIN kv ON kv.key = e.key AND kv.upd = e.upd \
            WHERE e.expires <= ?1 AND e.key >= char(1)";
        let expired: i64 = self.conn.query_row(expired, [self.time], |row| row.get(0)).map_err(failed())?;
        let mut keys = one(KEY_COUNT)? - expired;
        let is_live = |op: &Op| op.value().is_some_and(|value| !value.has_expired(self.time));
        let mut last =
            one("SELECT max(coalesce((SELECT max(upd) FROM kv), 0), coalesce((SELECT max(upd) FROM tombstone), 0))")?;
        for (key, pending) in &self.excerpt.frames {
            let stored = point(&self.conn, key).map_err(failed())?;
            if pending.is_above_file() || pending.supersedes(stored.as_ref(), self.gc_floor) {
                let was_live = stored.is_some_and(|row| is_live(&row.op));
                keys += i64::from(is_live(&pending.op)) - i64::from(was_live);
                last = last.max(pending.upd.0);
            }
        }
        Ok((u64::try_from(keys).unwrap_or(0), Ballot(last)))
    }

    /// Counts the clients' keys with a value that has not expired.
    pub(crate) fn key_counts(&self) -> Result<KeyCounts, Error> {
        let failed = || Error::sqlite("counting the rows of", self.path);
        let timed = "SELECT count(*), count(*) FILTER (WHERE e.expires > ?1), total(max(e.expires / 1000000 - ?1 / 1000000, 0)) \
            FROM outrigger_expiry AS e CROSS JOIN kv ON kv.key = e.key AND kv.upd = e.upd WHERE e.key >= char(1)";
        let (timed, mut expiring, mut millis): (i64, i64, f64) =
            self.conn.query_row(timed, [self.time], |row| row.try_into()).map_err(failed())?;
        let mut keys = key_count(&self.conn).map_err(failed())?.cast_signed() - (timed - expiring);
        for (key, pending) in &self.excerpt.frames {
            let stored = point(&self.conn, key).map_err(failed())?;
            if !pending.is_above_file() && !pending.supersedes(stored.as_ref(), self.gc_floor) {
                continue;
            }
            for (op, sign) in [(Some(&pending.op), 1), (stored.as_ref().map(|row| &row.op), -1)] {
                let Some(value) = op.and_then(Op::value).filter(|value| !value.has_expired(self.time)) else {
                    continue;
                };
                keys += sign;
                if let Some(expires) = value.expires() {
                    expiring += sign;
                    millis += (sign * (expires.0 / 1_000_000 - self.time / 1_000_000)) as f64;
                }
            }
        }
        let [keys, expiring] = [keys, expiring].map(|count| u64::try_from(count).unwrap_or(0));
        let mean_ttl = Duration::try_from_secs_f64(millis / 1_000.0 / expiring as f64).unwrap_or_default();
        Ok(KeyCounts { keys, expiring, mean_ttl })
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KeyCounts {
    pub(crate) keys: u64,
    /// Those of them with a time to live.
    pub(crate) expiring: u64,
    pub(crate) mean_ttl: Duration,
}

/// A row that a scan came to, and when it expires.
struct FoundRow {
    item: Item,
    expires: Option<Expiry>,
}

fn of_pending(key: &Key, pending: &PendingFrame, want: ScanFor<'_>) -> Option<FoundRow> {
    let value = pending.op.value();
    if value.is_none() && !matches!(want, ScanFor::Pairs(_)) {
        return None;
    }
    let expires = value.and_then(Value::expires);
    let value = value.filter(|_| matches!(want, ScanFor::Rows | ScanFor::Agreed)).cloned();
    Some(FoundRow { item: Item { key: key.clone(), value, upd: pending.upd }, expires })
}

/// A table of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Table {
    /// The live ones.
    Live,
    /// Deletions.
    Dead,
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
