//! What a *receipt* records of one forwarded command. `replication::forwarding` has the row itself, and decides who may write it (rule 18
//! of `docs/protocol.md`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::batched_transaction::EvaluatedTransaction;
use crate::api::messages::Publication;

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
}
