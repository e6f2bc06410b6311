//! Whether a node's copy of a shard may hold a part of a transaction (rule 17).
//!
//! Chosen records come in any order, and some never do. One that goes on from the row that is here changes nothing about that. One
//! that jumps over versions brings what their bundles did to this key, without what they did to others. That is a *gap*.
//!
//! ```text
//!   key a   ── 1 ── T ── 3        here: a is at 3, whose lineage names T, and b at 2.
//!   key b   ── 2 ── T             The gap closes when T comes, or all that a majority has.
//! ```

use std::collections::BTreeSet;

use super::acceptor::{Acceptor, Entry, Restored};
use super::bundles::Bundle;
use super::record::Record;
use super::sealed::Lsn;
use crate::store::Stored;
use crate::types::{Ballot, RoundKind, ShardId};

/// Bundles that a gap names. With more it is unknown which they are.
const NAMED_MAX: usize = 4_096;

/// The bundles of which a copy may hold a part.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Gap {
    /// By their rounds.
    named: BTreeSet<Ballot>,
    /// Any that was chosen so far, as a lineage did not reach back to the row.
    has_unknown: bool,
}

impl Gap {
    pub fn unknown() -> Self {
        Self { named: BTreeSet::new(), has_unknown: true }
    }

    /// What a chosen record leaves open in the place of `stored`. It comes with all records of the rounds `whole`.
    pub fn left_by(record: &Record, stored: &Stored, whole: &[Ballot]) -> Self {
        let mut gap = Self::default();
        if stored.row.as_ref().is_some_and(|row| row.upd == record.upd) {
            // Chosen again, or only read.
            return gap;
        }
        // The copy has all that was chosen up to its floor (rule 10).
        let here = stored.ballot().max(stored.floor);
        for ballot in record.history() {
            if ballot <= here {
                return gap;
            }
            if ballot.kind() != RoundKind::Single && !whole.contains(&ballot) {
                gap.named.insert(ballot);
            }
        }
        Self::unknown()
    }

    pub fn is_empty(&self) -> bool {
        self.named.is_empty() && !self.has_unknown
    }

    fn add(&mut self, other: Self) {
        self.named.extend(other.named);
        if self.has_unknown || other.has_unknown || self.named.len() > NAMED_MAX {
            *self = Self::unknown();
        }
    }
}

/// All gaps of one copy. While it has any it is *torn*.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Gaps {
    /// From before the last fetch began: their bundles were chosen by then, so it brings them.
    fetched_for: Gap,
    since: Gap,
}

impl Gaps {
    pub fn is_torn(&self) -> bool {
        !self.fetched_for.is_empty() || !self.since.is_empty()
    }

    /// Whether nothing but a fetch closes them.
    pub fn has_unknown(&self) -> bool {
        self.fetched_for.has_unknown || self.since.has_unknown
    }

    pub fn open(&mut self, gap: Gap) {
        self.since.add(gap);
    }

    /// All records of these rounds are in the copy, or later ones.
    pub fn close(&mut self, whole: &[Ballot]) {
        for ballot in whole {
            self.fetched_for.named.remove(ballot);
            self.since.named.remove(ballot);
        }
    }

    /// A fetch of all that a majority has begins.
    pub fn begin_fetch(&mut self) {
        self.fetched_for.add(std::mem::take(&mut self.since));
    }

    /// All that it brought is in the copy. That may have left gaps of its own.
    pub fn end_fetch(&mut self) {
        self.fetched_for = Gap::default();
    }
}

impl Record {
    /// Its own round and those that it builds on, newest first, as far as they are known.
    fn history(&self) -> impl Iterator<Item = Ballot> {
        std::iter::once(self.ballot).chain(self.lineage.0.iter().copied())
    }
}

impl Bundle {
    /// The rounds in which it was voted on.
    pub fn rounds(&self) -> Vec<Ballot> {
        let history = self.records.first().into_iter().flat_map(|(_, record)| record.history());
        history.take_while(|ballot| *ballot >= self.id).collect()
    }
}

impl Entry {
    /// The copy of this shard may be torn: a bundle of no name and no keys is open. A node that knows no gaps passes over it.
    pub fn torn(shard: &ShardId) -> Self {
        Self::Bundled(Bundle { shard: shard.clone(), id: Ballot::ZERO, ballot: Ballot::ZERO, records: Vec::new() })
    }
}

impl Acceptor {
    /// The GC floor that this replica is about to set, if the record builds on it. Another replica has set it then, which takes that
    /// all of them have everything up to there (rule 10).
    pub fn floor_named_by(&self, shard: &ShardId, record: &Record) -> Option<Ballot> {
        self.refused.get(shard).copied().filter(|floor| record.lineage.0.last() == Some(floor))
    }

    /// Has it written down that the copy may be torn from the returned place on.
    pub fn note_torn(&mut self, shard: &ShardId) -> Lsn {
        self.append(Entry::torn(shard))
    }

    pub fn note_mended(&mut self, shard: &ShardId) {
        self.append(Entry::Settled(shard.clone(), Ballot::ZERO));
    }
}

impl Restored {
    /// The shards whose copies may have been torn when the node ended.
    pub fn torn(&self) -> BTreeSet<ShardId> {
        let notes = self.bundles.iter().filter(|(bundle, _)| bundle.records.is_empty());
        notes.map(|(bundle, _)| bundle.shard.clone()).collect()
    }
}

#[cfg(test)]
mod tests;
