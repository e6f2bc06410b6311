//! What a shard holds, in numbers. The writer of a file updates them with every row, and saves them in the same transaction.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::is_flushed;
use super::update::Op;
use crate::types::{Ballot, Expiry, Key};

/// What each row counts beside its key and value, for its version and its place in the index.
pub(crate) const COUNTED_BYTES_PER_ROW: u64 = 32;
/// The keys of the receipts of forwarded commands. All other internal rows are parts of what clients store.
pub(super) const RECEIPTS_PREFIX: &str = "\0r";
const NANOS_PER_MILLI: i64 = 1_000_000;

/// The counts of some rows, or a difference of such counts. Sums wrap, so that any order of additions gives the same result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counts {
    keys: i64,
    bytes: i64,
    expiring: i64,
    /// The sum of the expiry times, in milliseconds.
    expiry_sum: i64,
    tombstones: i64,
    tombstone_bytes: i64,
    /// It stays when its row is subtracted.
    highest_version: i64,
}

impl Counts {
    pub(super) fn of_value(key: &str, upd: Ballot, value_bytes: u64, expires: Option<Expiry>) -> Self {
        let is_client_key = !key.starts_with('\0');
        let expires = expires.filter(|_| is_client_key);
        Self {
            keys: is_client_key.into(),
            bytes: counted_bytes(key, value_bytes),
            expiring: expires.is_some().into(),
            expiry_sum: expires.map_or(0, |expires| expires.0 / NANOS_PER_MILLI),
            highest_version: upd.0,
            ..Self::default()
        }
    }

    pub(super) fn of_tombstone(key: &str, upd: Ballot) -> Self {
        Self { tombstones: 1, tombstone_bytes: counted_bytes(key, 0), highest_version: upd.0, ..Self::default() }
    }

    /// A tombstone up to the GC floor counts as gone, as it does in the digest.
    pub(super) fn of_row(key: &Key, op: &Op, upd: Ballot, gc_floor: Ballot) -> Self {
        match op {
            Op::Put(value) => Self::of_value(key.as_str(), upd, value.as_bytes().len() as u64, value.expires()),
            Op::Del if upd > gc_floor => Self::of_tombstone(key.as_str(), upd),
            Op::Del => Self::default(),
        }
    }

    pub(super) fn of_stored(key: &Key, row: Option<&super::StoredRow>, gc_floor: Ballot) -> Self {
        row.map_or_else(Self::default, |row| Self::of_row(key, &row.op, row.upd, gc_floor))
    }

    pub(super) fn plus(self, other: Self) -> Self {
        let highest_version = self.highest_version.max(other.highest_version);
        Self { highest_version, ..self.combine(other, i64::wrapping_add) }
    }

    pub(super) fn minus(self, other: Self) -> Self {
        self.combine(other, i64::wrapping_sub)
    }

    pub(super) fn with_expiries_of(self, other: Self) -> Self {
        Self { expiring: other.expiring, expiry_sum: other.expiry_sum, ..self }
    }

    pub(super) fn with_values_of(self, other: Self) -> Self {
        Self { keys: other.keys, bytes: other.bytes, ..self.with_expiries_of(other) }
    }

    /// For the counts of one row: nothing if it is a value from before a flush of this version. That goes for pages too, since their
    /// collections are gone.
    pub(super) fn unless_flushed(self, flush_version: Ballot) -> Self {
        if is_flushed(self.highest_version(), flush_version) { self.with_values_of(Self::default()) } else { self }
    }

    pub(super) fn has_same_sums(self, other: Self) -> bool {
        Self { highest_version: other.highest_version, ..self } == other
    }

    fn combine(self, other: Self, with: fn(i64, i64) -> i64) -> Self {
        Self {
            keys: with(self.keys, other.keys),
            bytes: with(self.bytes, other.bytes),
            expiring: with(self.expiring, other.expiring),
            expiry_sum: with(self.expiry_sum, other.expiry_sum),
            tombstones: with(self.tombstones, other.tombstones),
            tombstone_bytes: with(self.tombstone_bytes, other.tombstone_bytes),
            highest_version: self.highest_version,
        }
    }

    /// Clients' keys with a value.
    pub(crate) fn keys(&self) -> u64 {
        at_least_zero(self.keys)
    }

    /// The bytes of clients' keys and values, with the pages of their large collections.
    pub(crate) fn bytes(&self) -> u64 {
        at_least_zero(self.bytes)
    }

    pub(crate) fn tombstones(&self) -> u64 {
        at_least_zero(self.tombstones)
    }

    /// Clients' keys and all tombstones. Pages of large collections are not counted.
    pub(crate) fn rows(&self) -> u64 {
        self.keys() + self.tombstones()
    }

    pub(crate) fn tombstone_bytes(&self) -> u64 {
        at_least_zero(self.tombstone_bytes)
    }

    pub(super) fn highest_version(&self) -> Ballot {
        Ballot(self.highest_version)
    }
}

fn counted_bytes(key: &str, value_bytes: u64) -> i64 {
    if key.starts_with(RECEIPTS_PREFIX) {
        0
    } else {
        (COUNTED_BYTES_PER_ROW + key.len() as u64 + value_bytes).cast_signed()
    }
}

/// A count can be negative until the next scrub, if another program has added rows.
fn at_least_zero(count: i64) -> u64 {
    count.max(0).unsigned_abs()
}

/// The counts of a file's values that are newer than its shard's last flush. Its tombstones are not counted here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnflushedCounts {
    /// The flush's version.
    pub(super) above: Ballot,
    pub(super) counts: Counts,
    /// Otherwise these are only the changes since the writer has heard of the flush.
    pub(super) is_complete: bool,
}

impl UnflushedCounts {
    /// The counts after one row has replaced another.
    pub(super) fn replacing(self, old: Counts, new: Counts) -> Self {
        let changed = self.counts.minus(old.unless_flushed(self.above)).plus(new.unless_flushed(self.above));
        Self { counts: self.counts.with_values_of(changed), ..self }
    }
}

/// A shard's counts at one moment, as its clients see it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct VisibleCounts {
    /// All rows but the `expired` and the flushed ones.
    pub(crate) current: Counts,
    /// The values that have expired, and are not deleted yet.
    pub(crate) expired: Counts,
    /// That moment, in Unix nanoseconds.
    pub(super) time: i64,
}

impl VisibleCounts {
    /// The counts to which a row with this content belongs.
    pub(super) fn part_for(&mut self, op: &Op) -> &mut Counts {
        if op.value().is_some_and(|value| value.has_expired(self.time)) { &mut self.expired } else { &mut self.current }
    }

    pub(super) fn key_counts(&self) -> KeyCounts {
        let Counts { expiring, expiry_sum, .. } = self.current;
        let millis_left = expiry_sum.wrapping_sub(expiring.wrapping_mul(self.time / NANOS_PER_MILLI));
        let mean_ttl = Duration::from_millis(millis_left.checked_div(expiring).map_or(0, at_least_zero));
        KeyCounts { keys: self.current.keys(), expiring: at_least_zero(expiring), mean_ttl }
    }
}

/// What `INFO` shows of a shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct KeyCounts {
    pub(crate) keys: u64,
    /// Those of them with a time to live.
    pub(crate) expiring: u64,
    pub(crate) mean_ttl: Duration,
}
