//! Runs the commands that another node, their *origin*, has forwarded to this one. Together they are one *entry* (one item) of a batch,
//! whose entries share a transaction buffer and a write (`batch_execution.rs`).
//!
//! Their replies go into a *receipt*, a row that is part of the batch's write (rule 18 of `docs/protocol.md`). The origin uses the same row
//! for one forwarded batch after another, and gives each the next *sequence number*.
//!
//! The commands run in order until one fails or has to wait. The origin sees from the receipt which of them have not run.

use std::collections::BTreeSet;

use super::batch_execution::{BatchEvaluator, CommandRun, EntryResult};
use super::command::QueuedCommand;
use super::queue_entry::{EntrySource, ForwardError};
use super::receipt::RecordedReply;
use super::response::CommandResponse;
use crate::api::admission::budget::Stop;
use crate::api::execution::transaction_buffer::CommandEffect;
use crate::api::messages::Publication;
use crate::replication::forwarding::RunPermit;
use crate::store::transaction::SMALL_KEYS_MAX;

/// A forwarded command whose reply and messages are larger than this has to run at its origin.
const RECORDED_BYTES_MAX: usize = 1_280 * 1024;

impl BatchEvaluator<'_, '_> {
    /// Runs a prefix of the current entry's commands, and writes their receipt. `None` if the whole entry is left to a later batch. After
    /// a `Stop`, the batch gets the pages, memory or time that its first command lacks, and starts over.
    pub(super) async fn run_forwarded_entry(&mut self) -> Result<Option<EntryResult>, Stop> {
        let Some(EntrySource::Forwarded(forwarded, _)) = self.batch.entry(self.entry_index).map(|entry| &entry.source)
        else {
            return Ok(None);
        };
        let (receipt_key, sequence_number, commands) =
            (forwarded.receipt_key.clone(), forwarded.sequence_number, forwarded.commands.clone());
        let hot_at_origin = forwarded.hot_keys.clone();
        // `None` if the org has no quota.
        let mut quota_left = forwarded.quota_bytes_left;

        // The receipt is one more row, and must not turn the earlier entries' write into a large transaction.
        if self.has_run_a_command && self.execution.buffer.rows() >= SMALL_KEYS_MAX {
            return Ok(None);
        }
        if let Err(why) = self.shared_state.load(std::slice::from_ref(&receipt_key), &mut self.execution.buffer).await {
            let is_first_entry = self.entry_index == 0;
            return if is_first_entry { Err(why) } else { Ok(None) };
        }
        self.execution.buffer.begin_command();
        // Reading the receipt makes its version a condition of the write. So the commands take effect only if the origin has not
        // cancelled them, and at most once.
        let row = self.execution.buffer.get(&receipt_key);
        let Some(permit) = RunPermit::check::<RecordedReply>(row.as_ref(), sequence_number) else {
            return Ok(Some(EntryResult::Forwarded(Err(ForwardError::ReceiptUnusable))));
        };

        let (mut replies, mut used_keys, mut error) = (Vec::new(), BTreeSet::new(), None);
        for command in &commands {
            let (response, effect) = match self.run_entry_command(command).await {
                CommandRun::Done(response, effect) => (response, effect),
                CommandRun::Interrupted(stop) => return Err(stop),
                CommandRun::Deferred => break,
                CommandRun::Failed(why) => {
                    error = Some(ForwardError::CommandFailed(why));
                    break;
                }
            };
            let reply = to_recorded_reply(command, response, effect, self.execution.buffer.take_messages());
            let growth = reply.growth.unwrap_or(0);
            let exceeds_quota = quota_left.is_some_and(|left| growth > left);
            let is_forbidden = !command.may_write && (effect.writes || !reply.messages.is_empty());
            let is_reply_too_large = recorded_bytes(&reply) > RECORDED_BYTES_MAX;
            if is_forbidden || exceeds_quota || is_reply_too_large {
                // The origin can refuse the command with the proper error, or run it without putting the reply into a row.
                self.execution.buffer.undo_command();
                error = Some(ForwardError::RunAtOrigin);
                break;
            }
            quota_left = quota_left.map(|left| left - growth);
            replies.push(reply);
            let keys: Vec<_> = self.execution.buffer.used_keys().cloned().collect();
            used_keys.extend(keys.iter().cloned());
            // The command may have pushed elements, for which clients are blocked in a pop.
            if self.should_serve_waiters() {
                Box::pin(self.serve_waiters(keys)).await;
            }
            if self.accepts_no_more {
                break;
            }
        }
        // Only an error of the very first command is reported, because there is no receipt then.
        if replies.is_empty() {
            return Ok(error.map(|error| EntryResult::Forwarded(Err(error))));
        }

        // The receipt also names the keys that are still hot (written by several nodes), so that the origin keeps forwarding on them.
        let still_hot = self.batch.executor.hot_among(&self.batch.shard, &hot_at_origin);
        let receipt =
            permit.into_row(replies, used_keys.into_iter().collect(), still_hot, self.execution.buffer.time());
        self.execution.buffer.begin_command();
        self.execution.buffer.put(&receipt_key, Some(receipt));
        Ok(Some(EntryResult::Forwarded(Ok(()))))
    }
}

/// A forwarded command's result, in the form that its receipt stores.
fn to_recorded_reply(
    command: &QueuedCommand,
    mut response: Option<CommandResponse>,
    effect: CommandEffect,
    messages: Vec<Publication>,
) -> RecordedReply {
    let transaction = response.as_mut().and_then(|response| response.transaction.take());
    let (error, out) =
        response.map(|response| (response.error.map(str::to_owned), response.encoded_reply.freeze())).unzip();
    // What the origin still has to count against the org's limits: the keys used beyond those named, the messages, and the added bytes.
    let operations = effect.keys.saturating_sub(command.keys.len()) + messages.len();
    let growth = command.actual_growth(effect);
    RecordedReply { out, error: error.flatten(), messages, operations, growth, transaction }
}

/// The approximate size of a reply in a receipt, in bytes.
fn recorded_bytes(reply: &RecordedReply) -> usize {
    reply.out.as_ref().map_or(0, bytes::Bytes::len)
        + reply.transaction.as_ref().map_or(0, |evaluated| evaluated.size_bytes())
        + reply.messages.iter().map(Publication::weight).sum::<usize>()
}
