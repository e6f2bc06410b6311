//! One node's copy of the model's shard.

use super::super::{CopyMark, OldRows, ShardFileId, TurnQueue};
use crate::store::StoredRow;
use crate::store::digest::{Sum, Summary};
use crate::store::recent::SummedRow;
use crate::store::update::Op;
use crate::types::{Ballot, Key};

/// The indexes of the two keys.
pub(super) const DELETED: usize = 0;
pub(super) const KEPT: usize = 1;
const NAMES: [&str; 2] = ["deleted", "kept"];

/// Both keys were written with this row.
pub(super) const VALUE: SummedRow = SummedRow { upd: Ballot(2), is_live: true };
pub(super) const TOMBSTONE: SummedRow = SummedRow { upd: Ballot(4), is_live: false };
pub(super) const FLOOR: Ballot = Ballot(5);

pub(super) fn key(index: usize) -> Key {
    Key::parse(NAMES[index]).unwrap()
}

pub(super) fn index(key: &Key) -> usize {
    NAMES.iter().position(|name| *name == key.as_str()).unwrap()
}

pub(super) fn stored(row: SummedRow) -> StoredRow {
    StoredRow { op: if row.is_live { Op::Put("v".into()) } else { Op::Del }, upd: row.upd, ballot: row.upd }
}

/// What a peer can see of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Rows {
    pub(super) file: u64,
    pub(super) floor: Ballot,
    pub(super) by_key: [Option<SummedRow>; 2],
}

impl Rows {
    pub(super) fn mark(&self) -> CopyMark {
        CopyMark { file: Some(ShardFileId(self.file)), floor: self.floor }
    }

    pub(super) fn is_live(&self, key: usize) -> bool {
        self.by_key[key].is_some_and(|row| row.is_live)
    }

    pub(super) fn version(&self, key: usize) -> Option<Ballot> {
        self.by_key[key].map(|row| row.upd)
    }

    pub(super) fn knows_of_deletion(&self) -> bool {
        self.by_key[DELETED].map_or(self.floor == FLOOR, |row| !row.is_live)
    }

    pub(super) fn summary(&self) -> Summary {
        let sums = NAMES
            .iter()
            .zip(self.by_key)
            .filter_map(|(name, row)| row.map(|SummedRow { upd, is_live }| Sum::above(self.floor, name, upd, is_live)));
        Summary { sum: sums.fold(Sum::default(), Sum::plus), floor: self.floor }
    }
}

/// Why a node is not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Need {
    /// It was away.
    Behind,
    NewDisk,
    LostFile,
    /// It is an observer that has dropped its copy, and uses the shard again.
    FirstCopy,
    /// It is getting a vote.
    Vote,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) rows: Rows,
    pub(super) old_rows: OldRows,
    pub(super) queue: TurnQueue,
    /// The key for whose value, which is chosen, it has an open vote.
    pub(super) vote: Option<usize>,
    pub(super) need: Option<Need>,
    /// The voters from which it has fetched for that need.
    pub(super) sources: [bool; 4],
    pub(super) is_voter: bool,
    /// A collection has found all voters equal, and may raise this disk's floor.
    pub(super) may_raise_floor: bool,
    /// The key whose row an earlier release has left wrong under its floor.
    pub(super) damaged_key: Option<usize>,
}

impl Node {
    pub(super) fn new(floor: Ballot, by_key: [Option<SummedRow>; 2], is_voter: bool) -> Self {
        Self {
            rows: Rows { file: 0, floor, by_key },
            old_rows: OldRows::default(),
            queue: TurnQueue::default(),
            vote: None,
            need: None,
            sources: [false; 4],
            is_voter,
            may_raise_floor: false,
            damaged_key: None,
        }
    }

    pub(super) fn is_filling(&self) -> bool {
        self.need.is_some_and(|need| need != Need::Behind)
    }

    /// Takes a chosen record, as rule 8 says.
    pub(super) fn install(&mut self, key: usize, row: SummedRow) {
        if row.upd > self.rows.version(key).unwrap_or(self.rows.floor) && self.old_rows.admit(row.upd) {
            self.rows.by_key[key] = Some(row);
            self.vote.take_if(|voted| *voted == key);
        }
    }

    pub(super) fn begin_to_need(&mut self, need: Need) {
        (self.need, self.sources, self.may_raise_floor) = (Some(need), [false; 4], false);
    }

    /// Starts a new file.
    pub(super) fn empty(&mut self, need: Need) {
        self.rows = Rows { file: self.rows.file + 1, floor: Ballot::ZERO, by_key: [None; 2] };
        self.old_rows.on_file_gone();
        self.begin_to_need(need);
    }
}
