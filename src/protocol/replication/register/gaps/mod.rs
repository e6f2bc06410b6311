//! Tracks whether a node's copy of a shard is inconsistent: whether it may hold only a part of a transaction (rule 17 of
//! docs/protocol.md).
//!
//! Chosen records arrive in any order, and some never arrive. A record that directly follows the local row is harmless. A record
//! that skips versions includes what their bundles did to this key, but not what they did to other keys. That is a *gap*.
//!
//! ```text
//!   key a   ── 1 ── T ── 3        here: a is at 3, whose lineage names T, and b at 2.
//!   key b   ── 2 ── T             The gap closes when T arrives, or after a fetch from a majority.
//! ```
//!
//! T is a transaction on both keys, whose records form a *bundle*. A record's *lineage* lists the ballots that it was built on.

use std::collections::BTreeSet;

use super::acceptor::{Acceptor, Entry, Restored};
use super::bundles::Bundle;
use super::record::Record;
use super::sealed::Lsn;
use crate::store::Stored;
use crate::types::{Ballot, RoundKind, ShardId};

/// The most bundles that a gap lists. Beyond that, the gap counts as unknown.
const NAMED_MAX: usize = 4_096;

/// The bundles of which a copy may hold a part.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Gap {
    /// The ballots of those bundles.
    named: BTreeSet<Ballot>,
    /// Any bundle chosen so far may be affected, because a lineage did not reach back to the local row.
    has_unknown: bool,
}

impl Gap {
    pub fn unknown() -> Self {
        Self { named: BTreeSet::new(), has_unknown: true }
    }

    /// The gap that a chosen record leaves if it replaces `stored`. `complete` has the ballots of the rounds whose records all arrive with it.
    pub fn left_by(record: &Record, stored: &Stored, complete: &[Ballot]) -> Self {
        let mut gap = Self::default();
        if stored.row.as_ref().is_some_and(|row| row.upd == record.upd) {
            // The row has this version already: it was chosen again, or only read.
            return gap;
        }
        // The copy has all that was chosen up to its GC floor (rule 10 of docs/protocol.md).
        let here = stored.ballot().max(stored.floor);
        // Walk back from the record to the local row. Each bundle on the way was skipped here, so its other keys may lack it.
        for ballot in record.history() {
            if ballot <= here {
                return gap;
            }
            if ballot.kind() != RoundKind::Single && !complete.contains(&ballot) {
                gap.named.insert(ballot);
            }
        }
        // The lineage ended before it reached the local row.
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

/// All gaps of one copy. The copy is *inconsistent* while it has any.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Gaps {
    /// Gaps from before the last fetch began. Their bundles were chosen by then, so that fetch brings them.
    fetched_for: Gap,
    /// Gaps that opened after the last fetch began.
    since: Gap,
}

impl Gaps {
    pub fn is_inconsistent(&self) -> bool {
        !self.fetched_for.is_empty() || !self.since.is_empty()
    }

    /// Whether there is a gap that only a fetch can close.
    pub fn has_unknown(&self) -> bool {
        self.fetched_for.has_unknown || self.since.has_unknown
    }

    pub fn open(&mut self, gap: Gap) {
        self.since.add(gap);
    }

    /// Closes the gaps of the rounds with these ballots: all their records, or later ones, are in the copy.
    pub fn close(&mut self, complete: &[Ballot]) {
        for ballot in complete {
            self.fetched_for.named.remove(ballot);
            self.since.named.remove(ballot);
        }
    }

    /// Notes the start of a fetch of all rows from a majority.
    pub fn begin_fetch(&mut self) {
        self.fetched_for.add(std::mem::take(&mut self.since));
    }

    /// Notes that all rows of the fetch are in the copy. They may have left gaps of their own.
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
    /// Marks the copy of this shard as possibly inconsistent. The mark is an unsettled bundle with id zero and no keys, which
    /// a build without gap tracking ignores.
    pub fn inconsistent(shard: &ShardId) -> Self {
        Self::Bundled(Bundle { shard: shard.clone(), id: Ballot::ZERO, ballot: Ballot::ZERO, records: Vec::new() })
    }
}

impl Acceptor {
    /// The GC floor that this replica is about to set, if the record builds on it. In that case another replica has already set the
    /// floor, which requires that all replicas have everything up to it (rule 10 of docs/protocol.md).
    pub fn floor_named_by(&self, shard: &ShardId, record: &Record) -> Option<Ballot> {
        // Before a floor is set, each replica refuses all ballots up to it. A record built on an absent key ends its lineage with the
        // floor.
        self.refused.get(shard).copied().filter(|floor| record.lineage.0.last() == Some(floor))
    }

    /// Journals that the copy may be inconsistent. Returns the journal position of that entry.
    pub fn note_inconsistent(&mut self, shard: &ShardId) -> Lsn {
        self.append(Entry::inconsistent(shard))
    }

    /// Journals that the copy is consistent again, by settling the mark of `Entry::inconsistent`.
    pub fn note_repaired(&mut self, shard: &ShardId) {
        self.append(Entry::Settled(shard.clone(), Ballot::ZERO));
    }
}

impl Restored {
    /// The shards whose copies may have been inconsistent when the node stopped.
    pub fn inconsistent(&self) -> BTreeSet<ShardId> {
        let notes = self.bundles.iter().filter(|(bundle, _)| bundle.records.is_empty());
        notes.map(|(bundle, _)| bundle.shard.clone()).collect()
    }
}

#[cfg(test)]
mod tests;
