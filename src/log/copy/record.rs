//! What an observer's journal holds, and what a start makes of it. Pure.

use std::collections::BTreeMap;

use outrigger_types::{Ballot, ShardId};
use serde::{Deserialize, Serialize};

use crate::change::Row;
use crate::journal::{Journalled, Role};
use crate::subscription::Position;

/// Those of each entry and shard, in the order of the log.
type RowGroups = Vec<(ShardId, Vec<Row>)>;

/// The last entry that the copies have, and a version up to which they have all writes.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Reached {
    pub(super) position: Position,
    pub(super) version: Ballot,
}

#[derive(Serialize, Deserialize)]
pub(super) enum CopyRecord {
    /// With its number.
    Rows(u64, RowGroups),
    Reached(Reached),
    /// Its file and the rows above this number make a complete copy. Earlier rows may be of keys that were deleted unseen.
    Complete(ShardId, u64),
    Incomplete(ShardId),
    /// The files have the rows up to this number. It repeats which copies are complete.
    Snapshot(u64, BTreeMap<ShardId, u64>),
}

impl Journalled for CopyRecord {
    const IS_OF_VOTER: bool = false;

    fn role(&self) -> Role<'_> {
        match self {
            Self::Rows(number, _) => Role::Numbered(*number),
            Self::Snapshot(upto, _) => Role::Purge(*upto),
            Self::Reached(_) | Self::Complete(..) | Self::Incomplete(_) => Role::Other,
        }
    }
}

#[derive(Default)]
pub(super) struct Replayed {
    pub(super) complete: BTreeMap<ShardId, u64>,
    pub(super) reached: Reached,
    pub(super) last_number: u64,
    rows: Vec<(u64, RowGroups)>,
}

impl Replayed {
    pub(super) fn add(&mut self, record: CopyRecord) {
        if let CopyRecord::Rows(number, _) | CopyRecord::Complete(_, number) | CopyRecord::Snapshot(number, _) = record
        {
            self.last_number = self.last_number.max(number);
        }
        match record {
            CopyRecord::Rows(number, rows) => self.rows.push((number, rows)),
            CopyRecord::Reached(reached) => self.reached = reached,
            CopyRecord::Complete(shard, number) => _ = self.complete.insert(shard, number),
            CopyRecord::Incomplete(shard) => _ = self.complete.remove(&shard),
            CopyRecord::Snapshot(upto, complete) => {
                self.rows.retain(|(number, _)| *number > upto);
                self.last_number = complete.values().copied().fold(self.last_number, u64::max);
                self.complete = complete;
            }
        }
    }

    /// The rows that the files of the complete copies may lack.
    pub(super) fn take_rows(&mut self) -> RowGroups {
        let numbered = self.rows.drain(..).flat_map(|(number, rows)| rows.into_iter().map(move |rows| (number, rows)));
        let is_needed =
            |(number, (shard, _)): &(u64, (ShardId, _))| self.complete.get(shard).is_some_and(|fetch| fetch < number);
        numbered.filter(is_needed).map(|(_, rows)| rows).collect()
    }
}
