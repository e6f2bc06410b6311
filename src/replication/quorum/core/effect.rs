//! Effects that may have to wait for the journal. A part of the core returns an effect *sealed*, and `Core` carries it
//! out once the journal entries that it depends on are durable.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::replication::patch::PatchedMessage;
use crate::replication::register::{Address, BundleMessage, Commit, LocalWrite, Message, OpId};
use crate::store::transaction::Transacted;
use crate::store::update::Row;
use crate::types::{Ballot, ShardId};

#[derive(Debug)]
pub(super) enum Effect {
    /// Sends a message about one key, made in this epoch.
    Send { epoch: u64, to: usize, message: Message },
    /// Sends a message about several keys, made in this epoch.
    SendBundle { epoch: u64, to: usize, message: BundleMessage, patched: Option<Arc<PatchedMessage>> },
    /// Makes a chosen record visible.
    Commit(Commit),
    /// Makes several chosen records visible atomically.
    Together(Group),
    /// Answers the client of a transaction.
    Answer(OpId, Transacted),
    /// Makes a local write visible, and answers its client.
    Accepted(AcceptedWrite),
    /// Notifies a helper task that all earlier effects are durable and visible.
    Done(oneshot::Sender<()>),
}

impl Effect {
    /// True for a vote, or a request for one, of another epoch than `current`: it is not sent.
    pub(super) fn is_stale(&self, current: u64) -> bool {
        match self {
            Self::Send { epoch, message, .. } => message.body.is_of_epoch() && *epoch != current,
            Self::SendBundle { epoch, message, .. } => message.is_of_epoch() && *epoch != current,
            _ => false,
        }
    }
}

/// Chosen records of one shard that become visible at one moment.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) shard: ShardId,
    pub(super) commits: Vec<Commit>,
    /// The ballots of the rounds that voted on this group's bundle. All their records arrive with this group, so a record that builds on
    /// one of them leaves no gap. Empty for a single record.
    pub(super) whole: Vec<Ballot>,
    /// A commit may build on a transaction that has not arrived here. The copy would then have a *gap*: it would hold only part of that
    /// transaction (`rounds/gaps.rs`).
    pub(super) may_leave_gap: bool,
}

/// A local write that waits for the journal.
#[derive(Debug)]
pub(super) struct AcceptedWrite {
    pub(super) address: Address,
    pub(super) write: LocalWrite,
    /// The key's visible row before this write.
    pub(super) before: Option<Row>,
    pub(super) id: OpId,
}
