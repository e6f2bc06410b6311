//! Tracks whether a node's copy of a shard is inconsistent: whether it may hold only a part of a transaction (rule 17 of
//! docs/protocol.md).
//!
//! Chosen records arrive in any order, and some never arrive. A record that directly follows the local row is harmless. A record
//! that skips versions includes what their bundles did to this key, but not what they did to other keys. That is a *gap*.
//!
//! ```text
//!   key a   ── 1 ── T ── 3        This copy has a at 3, whose lineage names T, but b only at 2.
//!   key b   ── 2 ── T             The gap closes when T arrives, or after a fetch from a majority.
//! ```
//!
//! T is a transaction on both keys, whose records form a *bundle*. A record's *lineage* lists the ballots that it was built on. A ballot
//! shows whether its round was a bundle, so the lineage shows which bundles a record has skipped.

use std::collections::BTreeSet;

use super::acceptor::{Acceptor, Entry, Restored};
use super::bundles::Bundle;
use super::record::Record;
use super::sealed::Lsn;
use crate::store::Stored;
use crate::types::{Ballot, RoundKind, ShardId};

/// The most bundles that a set of gaps lists. Beyond that, any bundle counts as affected.
const LISTED_BUNDLES_MAX: usize = 4_096;

/// A set of gaps: the bundles of which a copy may hold only a part.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct GapSet {
    /// The ballots of those bundles.
    bundle_ballots: BTreeSet<Ballot>,
    /// Any bundle chosen so far may be affected, because a lineage did not reach back to the local row.
    has_unknown: bool,
}

impl GapSet {
    /// Gaps that may concern any bundle.
    pub fn unknown() -> Self {
        Self { bundle_ballots: BTreeSet::new(), has_unknown: true }
    }

    /// The gaps that a chosen record leaves if it replaces the local row, `stored`. `complete_rounds` has the ballots of the bundles whose
    /// records all arrive together with it. Those leave no gap.
    pub fn left_by(record: &Record, stored: &Stored, complete_rounds: &[Ballot]) -> Self {
        let mut gaps = Self::default();
        if stored.row.as_ref().is_some_and(|row| row.upd == record.upd) {
            // The row has this version already: it was chosen again, or only read.
            return gaps;
        }
        // The copy has all that was chosen up to its GC floor (rule 10 of docs/protocol.md).
        let local_ballot = stored.ballot().max(stored.floor);
        // Walk back from the record to the local row. Each bundle on the way was skipped here, so its other keys may lack it.
        for ballot in record.history() {
            if ballot <= local_ballot {
                return gaps;
            }
            if ballot.kind() != RoundKind::Single && !complete_rounds.contains(&ballot) {
                gaps.bundle_ballots.insert(ballot);
            }
        }
        // The lineage ended before it reached the local row.
        Self::unknown()
    }

    pub fn is_empty(&self) -> bool {
        self.bundle_ballots.is_empty() && !self.has_unknown
    }

    fn add(&mut self, other: Self) {
        self.bundle_ballots.extend(other.bundle_ballots);
        if self.has_unknown || other.has_unknown || self.bundle_ballots.len() > LISTED_BUNDLES_MAX {
            *self = Self::unknown();
        }
    }
}

/// Tracks the gaps of one copy across fetches of all its rows. The copy is *inconsistent* while it has any.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct GapTracker {
    /// Gaps from before the last fetch began. Their bundles were chosen by then, so that fetch brings them.
    before_fetch: GapSet,
    /// Gaps that opened after the last fetch began.
    after_fetch: GapSet,
}

impl GapTracker {
    pub fn is_inconsistent(&self) -> bool {
        !self.before_fetch.is_empty() || !self.after_fetch.is_empty()
    }

    /// Whether there is a gap that only a fetch can close.
    pub fn has_unknown(&self) -> bool {
        self.before_fetch.has_unknown || self.after_fetch.has_unknown
    }

    pub fn open(&mut self, gaps: GapSet) {
        self.after_fetch.add(gaps);
    }

    /// Closes the gaps of the rounds with these ballots: all their records, or later ones, are in the copy.
    pub fn close(&mut self, complete_rounds: &[Ballot]) {
        for ballot in complete_rounds {
            self.before_fetch.bundle_ballots.remove(ballot);
            self.after_fetch.bundle_ballots.remove(ballot);
        }
    }

    /// Notes the start of a fetch of all rows from a majority.
    pub fn begin_fetch(&mut self) {
        self.before_fetch.add(std::mem::take(&mut self.after_fetch));
    }

    /// Notes that all rows of the fetch are in the copy. They may have left gaps of their own.
    pub fn end_fetch(&mut self) {
        self.before_fetch = GapSet::default();
    }
}

impl Record {
    /// Its own round and those that it builds on, newest first, as far as they are known.
    fn history(&self) -> impl Iterator<Item = Ballot> {
        std::iter::once(self.ballot).chain(self.lineage.0.iter().copied())
    }
}

impl Bundle {
    /// The ballots of the rounds in which it was voted on, newest first. A bundle's id is the ballot of its first round, and each later
    /// round adds the previous ballot to the lineage of every record. So these are the newest ballots of any record, down to the id.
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
    /// The GC floor that this replica is about to set, if the record's lineage ends with that floor. The caller then uses it in place of
    /// `stored.floor` in `GapSet::left_by`, which would otherwise report a gap that does not exist.
    ///
    /// There is no gap, for this reason (rule 10 of docs/protocol.md):
    ///
    /// 1. A record that was built on an absent key ends its lineage with the GC floor that some replica reported.
    /// 2. A replica sets a GC floor only once all replicas, this one included, have every row up to it.
    pub fn pending_floor_in_lineage(&self, shard: &ShardId, record: &Record) -> Option<Ballot> {
        // Before a replica sets a floor, it refuses all ballots up to it. So `refused_upto_by_shard` has the floors that are about to be set.
        let pending_floor = self.refused_upto_by_shard.get(shard).copied()?;
        (record.lineage.0.last() == Some(&pending_floor)).then_some(pending_floor)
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
        let marks = self.bundles.iter().filter(|(bundle, _)| bundle.records.is_empty());
        marks.map(|(bundle, _)| bundle.shard.clone()).collect()
    }
}

#[cfg(test)]
mod tests;
