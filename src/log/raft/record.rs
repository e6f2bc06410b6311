//! What a voter's journal holds for a group.

use std::collections::BTreeSet;

use outrigger_types::ShardId;
use serde::{Deserialize, Serialize};

use super::types::{Checkpoint, Entry, LogId, Vote};
use crate::journal::{Journalled, Role};

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Record {
    Vote(Vote),
    Entry(Entry),
    /// The entries after this one are void.
    Truncate(Option<LogId>),
    Snapshot(Box<Checkpoint>),
    Marks(Marks),
    /// The shards whose files lack rows.
    Lost(BTreeSet<ShardId>),
    /// The entries up to this one are dropped. Its batch repeats the vote, the snapshot, the marks and the lost shards.
    Purge(LogId),
    #[serde(skip)]
    Fence(String),
}

/// What a start without a leader has to know to read the shards. Raft needs none of it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Marks {
    /// The last entry that is known to be committed.
    pub(super) committed: Option<LogId>,
    /// The shards must not be read before they have the entry of this index. `None` on a disk that has never caught up.
    pub(super) required: Option<u64>,
}

impl Journalled for Record {
    const IS_OF_VOTER: bool = true;

    fn role(&self) -> Role<'_> {
        match self {
            Self::Entry(entry) => Role::Numbered(entry.log_id.index),
            Self::Purge(last) => Role::Purge(last.index),
            Self::Fence(why) => Role::Fence(why),
            Self::Vote(_) | Self::Truncate(_) | Self::Snapshot(_) | Self::Marks(_) | Self::Lost(_) => Role::Other,
        }
    }
}
