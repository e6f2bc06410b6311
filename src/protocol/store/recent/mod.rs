//! Compares two copies of a shard by their recent changes (rule 22 of docs/protocol.md). Pure.
//!
//! The peer reports its checksums, and the rows that it changed last. This node takes its own checksums, and in them
//!
//! 1. puts the peer's listed rows in place of its own rows of those keys, and
//! 2. undoes its own changes of other keys, newest first, until the checksums equal the peer's.
//!
//! If they do, every row that the peer did not list is one that this node has, or has replaced by a newer one. Only the checksums prove
//! that. A list that is too short leaves the difference *unexplained*, and nothing depends on when a version was written.

use serde::{Deserialize, Serialize};

use super::digest::{Buckets, Digest, Sum, Summary, bucket_of};
use super::rows::{StoredRow, should_fetch};
use super::update::Op;
use crate::types::{Ballot, Key, KeyMap};

/// What checksums cover of a row, beside its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SummedRow {
    /// Its version.
    #[serde(rename = "u")]
    pub upd: Ballot,
    /// False for a tombstone.
    #[serde(rename = "l")]
    pub is_live: bool,
}

impl SummedRow {
    /// That of a stored row.
    #[must_use]
    pub fn of(row: &StoredRow) -> Self {
        Self { upd: row.upd, is_live: row.op != Op::Del }
    }

    /// How a shard's checksum changes if this row replaces `before`.
    #[must_use]
    pub fn replacing(self, before: Option<Self>, key: &Key, gc_floor: Ballot) -> Sum {
        let sum = |row: Self| Sum::above(gc_floor, key.as_str(), row.upd, row.is_live);
        sum(self).minus(before.map(sum).unwrap_or_default())
    }
}

/// One commit to a node's copy.
#[derive(Debug, Clone)]
pub struct RowChange {
    /// Its key.
    pub key: Key,
    /// The committed row.
    pub row: SummedRow,
    /// What it added to the shard's checksum. `None` if the key's earlier row was not at hand, which may then have been the newer one.
    pub delta: Option<Sum>,
}

/// A copy's checksums at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Checksums {
    /// One for all rows.
    Total(Summary),
    /// One for each bucket, so that each bucket is explained by itself.
    ByBucket(Digest),
}

impl Checksums {
    fn floor(&self) -> Ballot {
        match self {
            Self::Total(summary) => summary.floor,
            Self::ByBucket(digest) => digest.floor(),
        }
    }

    /// The sum of all rows, with the GC floor.
    #[must_use]
    pub fn summary(&self) -> Summary {
        match self {
            Self::Total(summary) => *summary,
            Self::ByBucket(digest) => digest.summary(),
        }
    }
}

/// Both nodes' rows of a key that the peer has listed.
#[derive(Debug, Clone, Copy)]
pub struct ListedRow {
    /// The peer's.
    pub theirs: SummedRow,
    /// This node's, at the moment of its checksums.
    pub mine: Option<SummedRow>,
}

/// How this node's copy differs from the peer's.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// The keys whose rows are, or may be, newer on the peer. In key order, each with the highest version that it may have there.
    pub missed: Vec<(Key, Ballot)>,
    /// The buckets with a row that is newer here.
    pub ahead: Buckets,
    /// The buckets in which further rows may be newer on the peer.
    pub unexplained: Buckets,
}

/// This node's checksums less the peer's: one, or one for each bucket.
struct Remainder {
    sums: Vec<Sum>,
    /// Tombstones count only between equal GC floors.
    counts_tombstones: bool,
}

impl Remainder {
    fn of(mine: &Checksums, theirs: &Checksums, within: &Buckets) -> Self {
        let sums = match (mine, theirs) {
            (Checksums::ByBucket(mine), Checksums::ByBucket(theirs)) => (0..)
                .zip(mine.sums().iter().zip(theirs.sums()))
                .map(
                    |(bucket, (mine, theirs))| {
                        if within.contains(bucket) { mine.minus(*theirs) } else { Sum::default() }
                    },
                )
                .collect(),
            _ => vec![mine.summary().sum.minus(theirs.summary().sum)],
        };
        Self { sums, counts_tombstones: mine.floor() == theirs.floor() }
    }

    fn add(&mut self, bucket: u16, change: Sum) {
        let index = usize::from(bucket) % self.sums.len();
        self.sums.get_mut(index).into_iter().for_each(|sum| *sum = sum.plus(change));
    }

    fn is_zero(&self, bucket: u16) -> bool {
        let sum = self.sums.get(usize::from(bucket) % self.sums.len());
        sum.is_some_and(|sum| sum.live == 0 && (sum.dead == 0 || !self.counts_tombstones))
    }
}

/// Compares the buckets `within`. `own_changes` begin at the moment of `mine`, and go back in time.
pub fn explain(
    mine: &Checksums,
    theirs: &Checksums,
    within: &Buckets,
    listed: &KeyMap<Key, ListedRow>,
    mut own_changes: impl Iterator<Item = RowChange>,
) -> Difference {
    let mut remainder = Remainder::of(mine, theirs, within);
    let (mut missed, mut ahead) = (Vec::new(), Vec::new());
    for (key, row) in listed {
        let (bucket, own_version) = (bucket_of(key.as_str()), row.mine.map(|mine| mine.upd));
        // A tombstone that may be garbage-collected cannot be fetched, so it explains nothing.
        let can_be_fetched = row.theirs.is_live || row.theirs.upd > theirs.floor();
        // Nor is a later row below the peer's floor ahead: the peer may have adopted that floor, and with it a later deletion.
        if own_version > Some(row.theirs.upd) && (can_be_fetched || own_version > Some(theirs.floor())) {
            ahead.push(bucket);
        } else if can_be_fetched && should_fetch(row.theirs.upd, own_version, mine.floor()) {
            missed.push((key.clone(), row.theirs.upd));
        } else {
            continue;
        }
        remainder.add(bucket, row.theirs.replacing(row.mine, key, mine.floor()));
    }

    let mut differing = (0..).take(remainder.sums.len()).filter(|bucket| !remainder.is_zero(*bucket)).count();
    let mut undone = Vec::new();
    while differing > 0
        && let Some(RowChange { key, row, delta }) = own_changes.next()
    {
        let bucket = bucket_of(key.as_str());
        // If the peer lacks a row from below a GC floor, it may have deleted it since, which leaves no trace in its checksums.
        let is_above_floors = row.upd > mine.floor().max(theirs.floor());
        if let Some(delta) =
            delta.filter(|_| is_above_floors && !remainder.is_zero(bucket) && !listed.contains_key(&key))
        {
            remainder.add(bucket, Sum::default().minus(delta));
            differing -= usize::from(remainder.is_zero(bucket));
            undone.push((bucket, key));
        }
    }
    for (bucket, key) in undone.into_iter().filter(|(bucket, _)| remainder.is_zero(*bucket)) {
        ahead.push(bucket);
        // Without tombstones, a key that the peer has not got yet looks like one that it has deleted already.
        if !remainder.counts_tombstones {
            missed.push((key, Ballot(i64::MAX)));
        }
    }
    missed.sort_unstable();
    missed.dedup();
    let unexplained = within.iter().filter(|bucket| !remainder.is_zero(*bucket)).collect();
    Difference { missed, ahead: ahead.into_iter().collect(), unexplained }
}

/// How many changes ago, if ever, a copy that has the summary `now` had the summary `then`. `changes` go back in time.
pub fn changes_since(mut now: Summary, then: &Summary, mut changes: impl Iterator<Item = RowChange>) -> Option<usize> {
    let mut count = 0;
    while !now.agrees(then) {
        now.sum = now.sum.minus(changes.next()?.delta?);
        count += 1;
    }
    Some(count)
}

#[cfg(test)]
mod tests;
