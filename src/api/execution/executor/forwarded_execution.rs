//! Runs the commands that another node, their *origin*, has forwarded to this one. Together they are one *entry* (one item) of a batch,
//! whose entries share a transaction buffer and a write (`batch_execution.rs`).
//!
//! If any of them writes, their replies go into a *receipt*, a row that is part of the batch's write (rule 18 of `docs/protocol.md`). The origin uses the same row
//! for one forwarded batch after another, and gives each the next *sequence number*.
//!
//! The commands run in order until one fails or has to wait. The origin sees from the receipt which of them have not run.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::batch_execution::{BatchEvaluator, CommandRun, EntryResult};
use super::command::QueuedCommand;
use super::forwarded_batch::{ReceiptNumber, UnwrittenReplies};
use super::queue_entry::{EntrySource, ForwardError, ForwardOutcome};
use super::receipt::{RecordedReply, ReplyNote};
use super::response::CommandResponse;
use super::state::RunningBatch;
use crate::api::admission::budget::Stop;
use crate::api::execution::command::Address;
use crate::api::execution::transaction_buffer::{CommandEffect, RowVersion, TransactionBuffer};
use crate::api::messages::Publication;
use crate::replication::forwarding::RunPermit;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::store::update::Row;
use crate::types::{Ballot, Key};

impl BatchEvaluator<'_, '_> {
    /// Runs a prefix of the current entry's commands, and writes their receipt if need be. `None` if the whole entry is left to a later
    /// batch. After a `Stop`, the batch gets the pages, memory or time that its first command lacks, and starts over.
    pub(super) async fn run_forwarded_entry(&mut self) -> Result<Option<EntryResult>, Stop> {
        let Some(EntrySource::Forwarded(forwarded, _)) = self.batch.entry(self.entry_index).map(|entry| &entry.source)
        else {
            return Ok(None);
        };
        let forwarded = Arc::clone(forwarded);
        // `None` if the org has no quota.
        let mut quota_left = forwarded.quota_bytes_left;

        // The receipt is one more row, and must not turn the earlier entries' write into a large transaction.
        if self.has_run_a_command && self.execution.buffer.rows() >= SMALL_KEYS_MAX {
            return Ok(None);
        }
        let receipt_key = &forwarded.receipt.key;
        if let Err(why) = self.shared_state.load(std::slice::from_ref(receipt_key), &mut self.execution.buffer).await {
            let is_first_entry = self.entry_index == 0;
            return if is_first_entry { Err(why) } else { Ok(None) };
        }
        let Some(permit) = self.permit(&forwarded.receipt).await else {
            // This copy of the row may be stale, so the answer has to depend on it.
            self.execution.buffer.begin_command();
            self.execution.buffer.get(receipt_key);
            return Ok(Some(EntryResult::Forwarded(Err(ForwardError::ReceiptUnusable))));
        };

        let (mut replies, mut used_keys, mut error) = (Vec::new(), BTreeSet::new(), None);
        let (mut needs_receipt, mut is_deferred) = (forwarded.reply_bytes_max.is_none(), false);
        let mut named_versions = Vec::new();
        for (index, command) in forwarded.commands.iter().enumerate() {
            let (response, effect) = match self.run_entry_command(command).await {
                CommandRun::Done(response, effect) => (response, effect),
                CommandRun::Interrupted(stop) => return Err(stop),
                CommandRun::Deferred => {
                    is_deferred = true;
                    break;
                }
                CommandRun::Failed(why) => {
                    error = Some(ForwardError::CommandFailed(why));
                    break;
                }
            };
            let waiting_pop = forwarded.waiting_pops.get(index).copied();
            if waiting_pop.is_some() && response.is_none() {
                // Its client goes on waiting, which depends on no row.
                self.execution.buffer.undo_command();
                continue;
            }
            let mut reply = to_recorded_reply(command, response, effect, self.execution.buffer.take_messages());
            reply.note = waiting_pop.map(ReplyNote::WaitingPop).or(reply.note);
            let growth = reply.growth.unwrap_or(0);
            let exceeds_quota = quota_left.is_some_and(|left| growth > left);
            let is_forbidden = !command.may_write && (effect.writes || !reply.messages.is_empty());
            let fits = match forwarded.reply_bytes_max.filter(|_| !needs_receipt && !effect.writes) {
                Some(bytes_max) => recorded_bytes(&reply) <= bytes_max,
                None => {
                    let key_bytes: usize = self.execution.buffer.used_keys().map(|key| key.as_str().len()).sum();
                    recorded_bytes(&reply) + key_bytes <= forwarded.receipt_bytes_max
                }
            };
            if is_forbidden || exceeds_quota || !fits {
                // The origin can refuse the command with the proper error, or run it without putting the reply into a row.
                error = Some(ForwardError::RunAtOrigin);
                self.execution.buffer.undo_command();
                break;
            }
            needs_receipt |= effect.writes;
            quota_left = quota_left.map(|left| left - growth);
            replies.push(reply);
            if forwarded.wants_versions && !needs_receipt {
                named_versions.push(versions_of_named_keys(command, &self.execution.buffer));
            }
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
        // Only an error of the very first command is reported. The origin sends a later one again.
        if replies.is_empty() && (error.is_some() || is_deferred) {
            return Ok(error.map(|error| EntryResult::Forwarded(Err(error))));
        }

        // The origin is also told which keys are still hot, or awaited here, so that it keeps forwarding on them.
        let RunningBatch { executor, shard, .. } = &*self.batch;
        let is_still_hot = |key: &&Key| {
            let at = Address { shard: shard.clone(), key: (*key).clone() };
            executor.is_hot(&at) || executor.parked.is_awaited(&at)
        };
        let still_hot = forwarded.hot_keys.iter().filter(is_still_hot).cloned().collect();
        if !needs_receipt {
            let keys = used_keys.into_iter().map(|key| (key, Ballot::ZERO)).collect();
            let unwritten = UnwrittenReplies { replies, keys, named_versions, still_hot };
            return Ok(Some(EntryResult::Forwarded(Ok(ForwardOutcome::Unwritten(unwritten)))));
        }
        let replies = forwarded.earlier_replies.iter().cloned().chain(replies).collect();
        let buffer = &mut self.execution.buffer;
        // An origin with a copy finds them there.
        let is_wanted = |key: &&Key| forwarded.origin_with_copy.is_none() && buffer.is_written(key);
        let written_keys = used_keys.iter().filter(is_wanted).cloned().collect();
        let receipt = permit.into_row(replies, used_keys.into_iter().collect(), still_hot, buffer.time());
        let outcome = ForwardOutcome::InReceipt((Row { value: receipt.clone(), upd: Ballot::ZERO }, written_keys));
        buffer.begin_command();
        // Reading the receipt makes its version a condition of the write. So the commands take effect only if the origin has not
        // cancelled them, and at most once.
        if let (None, Some(since)) = (buffer.get(receipt_key), forwarded.receipt.unwritten_since) {
            buffer.require_absent_since(receipt_key, since);
        }
        buffer.put(receipt_key, Some(receipt));
        self.has_written = true;
        if let Some(notice) = &forwarded.large_write {
            notice.send_if_due(&self.batch.service, &self.execution.buffer).await;
        }
        Ok(Some(EntryResult::Forwarded(Ok(outcome))))
    }

    /// The permit for a batch whose receipt is loaded. `None` if it must not run.
    async fn permit(&mut self, ReceiptNumber { key, number, unwritten_since }: &ReceiptNumber) -> Option<RunPermit> {
        let row = self.execution.buffer.peek_value(key);
        let Some(since) = unwritten_since.filter(|_| row.is_none()) else {
            return RunPermit::check::<RecordedReply>(row, *number);
        };
        let stored =
            self.batch.service.last_found(&Address { shard: self.batch.shard.clone(), key: key.clone() }).await;
        RunPermit::to_create(*number, since, &stored?)
    }
}

/// Empty unless the command is a script or transaction, and has seen these keys as they were before its batch.
fn versions_of_named_keys(command: &QueuedCommand, buffer: &TransactionBuffer) -> Vec<RowVersion> {
    let version = |key| (command.is_atomic() && !buffer.is_written(key)).then(|| buffer.loaded_version(key));
    command.keys.iter().map(version).collect::<Option<_>>().unwrap_or_default()
}

/// A forwarded command's result, in the form that its receipt stores.
fn to_recorded_reply(
    command: &QueuedCommand,
    mut response: Option<CommandResponse>,
    effect: CommandEffect,
    messages: Vec<Publication>,
) -> RecordedReply {
    let transaction = response.as_mut().and_then(|response| response.transaction.take());
    let sole_writes = response.as_mut().map(|response| std::mem::take(&mut response.sole_writes));
    let note = sole_writes.filter(|writes| !writes.is_empty()).map(ReplyNote::SoleWrites);
    let (error, out) =
        response.map(|response| (response.error.map(str::to_owned), response.encoded_reply.freeze())).unzip();
    // What the origin still has to count against the org's limits: the keys used beyond those named, the messages, and the added bytes.
    let operations = effect.keys.saturating_sub(command.keys.len()) + messages.len();
    let growth = command.actual_growth(effect);
    RecordedReply { out, error: error.flatten(), messages, operations, growth, transaction, note }
}

/// The approximate size of a reply in a receipt, in bytes.
pub(super) fn recorded_bytes(reply: &RecordedReply) -> usize {
    reply.out.as_ref().map_or(0, bytes::Bytes::len)
        + reply.transaction.as_ref().map_or(0, |evaluated| evaluated.size_bytes())
        + size_of_val(reply.sole_writes())
        + reply.messages.iter().map(Publication::weight).sum::<usize>()
}
