//! What a *receipt* records of one forwarded command. `replication::forwarding` has the row itself, and decides who may write it (rule 18
//! of `docs/protocol.md`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::batched_transaction::EvaluatedTransaction;
use crate::api::execution::transaction_buffer::SoleWrite;
use crate::api::messages::Publication;
use crate::memory::MemoryBounds;
use crate::store::transaction::TRANSACTION_BYTES_MAX;
use crate::types::Ballot;

/// A command that writes is better run at an origin with a copy if it would add more than this to the receipt, which goes to all copies.
pub(super) const RECORDED_BYTES_MAX: usize = 1_280 * 1024;

/// The same for an origin without a copy, which would have to fetch the command's rows. The receipt's next batch reads that row, so it may
/// take only a quarter of what a command may hold.
pub(super) fn long_receipt_bytes_max(memory: &MemoryBounds) -> usize {
    RECORDED_BYTES_MAX.max(memory.command_data.min(TRANSACTION_BYTES_MAX) / 4)
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecordedReply {
    /// The encoded reply. `None` if a pop has found nothing.
    pub(super) out: Option<Bytes>,
    /// The error's label, if the reply is an error.
    pub(super) error: Option<String>,
    /// The messages that the origin has to publish.
    pub(super) messages: Vec<Publication>,
    /// The number of keys that the command used without naming them, which the origin charges to the org's limits.
    pub(super) operations: usize,
    /// The bytes that the command added, which the origin also charges to the org.
    pub(super) growth: Option<u64>,
    /// The result of a transaction. The rows that it reports as written by this batch have no version in it: theirs is the receipt's.
    pub(super) transaction: Option<Box<EvaluatedTransaction>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) note: Option<ReplyNote>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ReplyNote {
    /// In a standing request: the position of the pop whose reply this is.
    WaitingPop(usize),
    SoleWrites(Vec<SoleWrite>),
}

impl RecordedReply {
    pub(super) fn waiting_pop(&self) -> Option<usize> {
        if let Some(ReplyNote::WaitingPop(position)) = self.note { Some(position) } else { None }
    }

    pub(super) fn sole_writes(&self) -> &[SoleWrite] {
        if let Some(ReplyNote::SoleWrites(writes)) = &self.note { writes } else { &[] }
    }

    /// Fills in the version of the batch's write.
    pub(super) fn set_version(&mut self, version: Ballot) {
        self.transaction.iter_mut().for_each(|evaluated| evaluated.set_version(version));
    }
}
