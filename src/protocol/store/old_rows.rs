//! The rules for *old* rows, those up to a GC floor that a copy is about to adopt.
//!
//! Under a floor nothing shows any more that a row was deleted. So a copy may adopt a floor only while its old rows are exactly the peer's.
//! A comparison shows that for one moment, but chosen records keep arriving: from other fetches, from late messages, and from this node's
//! own rounds. [`OldRows`] sees every one of them, and lets the floor be written only if none was old.

use serde::{Deserialize, Serialize};

use crate::store::update::Op;
use crate::store::{StoredRow, was_collected_by_peer};
use crate::types::Ballot;

/// Tells a copy's file from any that takes its place, also on another disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShardFileId(pub u64);

/// Counts the old rows that enter one copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct OldRows {
    /// The highest floor that was ever about to be adopted.
    upto: Ballot,
    changes: u64,
    /// The floor that is being written. Rows up to it must not enter between the check and the removal of the deleted ones.
    refused_upto: Option<Ballot>,
}

/// The moment from which no old row may enter, if a comparison after it is to count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct OldRowsMark(u64);

impl OldRows {
    /// Call this before the comparison on which the adoption of `floor` rests.
    pub fn mark(&mut self, floor: Ballot) -> OldRowsMark {
        self.upto = self.upto.max(floor);
        OldRowsMark(self.changes)
    }

    /// Whether a chosen record of this ballot may enter the copy now.
    pub fn admit(&mut self, ballot: Ballot) -> bool {
        let is_admitted = self.refused_upto.is_none_or(|floor| ballot > floor);
        self.changes += u64::from(is_admitted && ballot <= self.upto);
        is_admitted
    }

    /// The copy's file was discarded or replaced, so no earlier comparison holds.
    pub fn on_file_gone(&mut self) {
        self.changes += 1;
    }

    /// Whether the floor may be written. If so, old rows are refused until [`OldRows::end_adoption`].
    pub fn begin_adoption(&mut self, floor: Ballot, mark: OldRowsMark) -> bool {
        let is_unchanged = mark == OldRowsMark(self.changes);
        self.refused_upto = is_unchanged.then_some(floor);
        is_unchanged
    }

    /// The floor is written, or that has failed.
    pub fn end_adoption(&mut self) {
        self.refused_upto = None;
    }
}

/// Whether a peer with this GC floor has deleted the key of the local row `mine`. The peer lists the key in version `theirs`, and all its
/// live rows up to the floor have been fetched. So a later old version is a tombstone that the peer is about to drop.
#[must_use]
pub fn is_deleted_below(floor: Ballot, mine: &StoredRow, theirs: Option<Ballot>) -> bool {
    let theirs = theirs.filter(|version| *version <= mine.upd || *version > floor);
    mine.op != Op::Del && was_collected_by_peer(mine.ballot, theirs, floor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_rows_outdate_a_comparison_and_none_enters_while_the_floor_is_written() {
        let (mut rows, floor) = (OldRows::default(), Ballot(5));
        let mark = rows.mark(floor);
        assert!(rows.admit(Ballot(5)) && !rows.begin_adoption(floor, mark));
        let mark = rows.mark(floor);
        assert!(rows.admit(Ballot(6)) && rows.begin_adoption(floor, mark));
        assert!(!rows.admit(Ballot(5)) && rows.admit(Ballot(6)));
        rows.end_adoption();
        assert!(rows.admit(Ballot(5)));
    }
}
