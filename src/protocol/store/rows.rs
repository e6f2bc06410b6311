//! The types in which the store returns rows and statistics, and the rules for whether a row is fetched from a peer or dropped.
//!
//! A *page* here is one part of a paginated list. It is unrelated to the pages of large collections.

use super::update::{Op, Row};
use crate::types::{Ballot, Key, Value};

/// The most items one [`Page`] may hold.
pub const PAGE_ITEMS_MAX: usize = 10_000;
/// The default for [`PageQuery::bytes_max`].
pub const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A committed row as the protocol sees it: deletions included.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRow {
    /// What the key was left with.
    pub op: Op,
    /// The version that clients see.
    pub upd: Ballot,
    /// The round that chose it: `upd`, unless a later round chose the same mutation again.
    pub ballot: Ballot,
}

impl StoredRow {
    /// The row as a client sees it: none for a deletion.
    #[must_use]
    pub fn into_row(self) -> Option<Row> {
        match self.op {
            Op::Put(value) => Some(Row { value, upd: self.upd }),
            Op::Del => None,
        }
    }
}

/// All that a shard knows of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stored {
    /// Its row, which may be a tombstone.
    pub row: Option<StoredRow>,
    /// The shard's GC floor. If there is no row, all versions up to the floor were deleted, and the tombstone was
    /// garbage-collected.
    pub floor: Ballot,
}

impl Stored {
    /// The row's ballot, or the GC floor if there is no row.
    #[must_use]
    pub fn ballot(&self) -> Ballot {
        self.row.as_ref().map_or(self.floor, |row| row.ballot)
    }

    /// The version of the key's last write, which may be a deletion. Zero if none is known.
    #[must_use]
    pub fn last_write(&self) -> Ballot {
        self.row.as_ref().map_or(Ballot::ZERO, |row| version_if_written(row.upd))
    }

    /// The key as readers and checks see it after a flush of this `version`: deleted by the flush, unless it has changed since (rule 31).
    /// Votes and repair use the row as it is.
    #[must_use]
    pub fn after_flush(self, version: Ballot) -> Self {
        if !is_flushed(self.row.as_ref().map_or(self.floor, |row| row.upd), version) {
            return self;
        }
        Self { row: Some(StoredRow { op: Op::Del, upd: version, ballot: self.ballot().max(version) }), ..self }
    }
}

/// The version up to which a flush of this `version` deletes the key's values. Zero for an internal key: a page goes once its collection
/// has, and a receipt has to outlast the flush.
#[must_use]
pub fn flushed_up_to(key: &Key, version: Ballot) -> Ballot {
    if key.is_internal() { Ballot::ZERO } else { version }
}

/// Whether the version `upd` is from before a flush of this version. Zero stands for no flush.
#[must_use]
pub fn is_flushed(upd: Ballot, flush: Ballot) -> bool {
    flush != Ballot::ZERO && upd <= flush
}

/// Zero for the versions that no write has made: a GC floor, and the one just above it with which a bundle votes on a key's absence.
pub(super) fn version_if_written(version: Ballot) -> Ballot {
    if version.is_overwritten() || version <= Ballot(2) { Ballot::ZERO } else { version }
}

/// Whether to fetch a row that a peer has in version `theirs`. If there is no local row, all versions up to the GC floor
/// count as deleted and garbage-collected (rule 8 of docs/protocol.md).
#[must_use]
pub fn should_fetch(theirs: Ballot, mine: Option<Ballot>, gc_floor: Ballot) -> bool {
    mine.map_or(theirs > gc_floor, |mine| mine < theirs)
}

/// Whether a local row with ballot `mine` was deleted and garbage-collected by a peer with a higher GC floor, which has the
/// key in version `theirs`. Up to its floor, the peer has every chosen row or a later one.
#[must_use]
pub fn was_collected_by_peer(mine: Ballot, theirs: Option<Ballot>, floor: Ballot) -> bool {
    theirs.is_none() && mine <= floor
}

/// Which rows a page holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageQuery {
    /// Only keys that begin with this; every key if it is empty.
    pub prefix: String,
    /// Only keys after this one.
    pub after: Option<Key>,
    /// The most items, 1 to [`PAGE_ITEMS_MAX`]; other values are clamped.
    pub limit: usize,
    /// Leave values out.
    pub keys_only: bool,
    /// The most bytes of keys and values together; a first item larger than that is still returned.
    pub bytes_max: usize,
}

impl PageQuery {
    /// The first 1000 rows under `prefix`, values included.
    #[must_use]
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), after: None, limit: 1_000, keys_only: false, bytes_max: PAGE_BYTES_MAX }
    }
}

/// One live row of a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// Its key.
    pub key: Key,
    /// Its value; `None` if the query asked for keys only.
    pub value: Option<Value>,
    /// Its version.
    pub upd: Ballot,
}

impl Item {
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        self.key.as_str().len() + self.value.as_ref().map_or(0, |value| value.as_bytes().len())
    }
}

/// Some rows of a shard in key order, all as they were at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// The rows.
    pub items: Vec<Item>,
    /// Where to go on: the [`PageQuery::after`] of the next page. None at the end.
    pub next: Option<Key>,
}

/// Statistics of one shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardStats {
    /// Live keys.
    pub keys: u64,
    /// Size of the file and its write-ahead log on disk, in bytes.
    pub bytes: u64,
    /// The highest version of any row, deletions included.
    pub last_upd: Ballot,
    /// Tombstones in the shard's file.
    pub tombstones: u64,
}

/// What a list of shards shows of one.
#[derive(Debug, Clone, Copy)]
#[doc(hidden)]
pub struct ShardFigures {
    pub stats: ShardStats,
    /// When it was last scrubbed, in Unix seconds; 0 for never.
    pub scrubbed: i64,
}

/// The tombstones in a shard's file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tombstones {
    /// How many there are above the GC floor.
    pub count: u64,
    /// The version of the oldest of them.
    pub oldest: Option<Ballot>,
}
