//! Effects that may have to wait for the journal. A part of the core returns an effect *sealed*: together with the journal position that it
//! depends on. `Core` carries it out once the journal is durable up to there.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::replication::patch::PatchedMessage;
use crate::replication::register::{Address, BundleMessage, Commit, LocalWrite, Message, OpId};
use crate::store::transaction::TransactionOutcome;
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
    CommitGroup(Group),
    /// Answers the client of a transaction.
    ReplyToTransaction(OpId, TransactionOutcome),
    /// Makes a local write visible, and answers its client.
    LocalWrite(JournalledWrite),
    /// Notifies a background task that all earlier effects are durable and visible.
    Notify(oneshot::Sender<()>),
}

impl Effect {
    /// True for a vote, or a request for one, of another epoch than `current`: it is not sent.
    pub(super) fn is_stale(&self, current: u64) -> bool {
        match self {
            Self::Send { epoch, message, .. } => message.body.requires_same_epoch() && *epoch != current,
            Self::SendBundle { epoch, message, .. } => message.requires_same_epoch() && *epoch != current,
            _ => false,
        }
    }
}

/// Chosen records of one shard that become visible at one moment: a single record, or a transaction's bundle.
///
/// Commits can arrive out of order. If a record builds on a transaction that has not arrived here, the copy has a *gap*: it shows only part
/// of that transaction (`rounds/gaps.rs`).
#[derive(Debug)]
pub(super) struct Group {
    pub(super) shard: ShardId,
    pub(super) commits: Vec<Commit>,
    /// The ballots of the rounds that voted on this bundle. The group has all records of those rounds, so it closes the gaps that wait for
    /// them. Empty for a single record.
    pub(super) bundle_ballots: Vec<Ballot>,
    /// One of the commits may build on a transaction that has not arrived here.
    pub(super) may_leave_gap: bool,
}

/// A local write that waits for the journal.
#[derive(Debug)]
pub(super) struct JournalledWrite {
    pub(super) address: Address,
    pub(super) write: LocalWrite,
    /// The key's visible row before this write.
    pub(super) before: Option<Row>,
    pub(super) id: OpId,
}
