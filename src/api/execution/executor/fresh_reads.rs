//! The fresh reads of a batch. One that stands between two writes is a condition of the batch's write, so that all take effect at one
//! moment. That makes its key a record of the bundle, on which the batches of other nodes collide. So the reads after the last write
//! are left to the next batch, and a batch without writes reads as a connection does: by leases, a check or the fallback.

use std::collections::BTreeSet;

use super::command::QueuedCommand;
use super::queue_entry::QueueEntry;
use super::state::RunningBatch;
use crate::api::admission::budget::Stop;
use crate::api::error::ApiError;
use crate::api::execution::attempts::Attempts;
use crate::api::execution::checked::{IfWithheld, SnapshotRead};
use crate::api::execution::fallback::Fallback;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::store::transaction::SMALL_KEYS_MAX;

/// How one command of an attempt gets its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RowAccess {
    /// From the copy, as a guess that the write checks.
    Condition,
    /// They are in the buffer, and confirmed.
    Confirmed,
    LocalRead,
}

/// The fresh reads among the first `entries` of an attempt have this `access`.
pub(super) struct FreshReadPlan {
    entries: usize,
    access: RowAccess,
}

impl FreshReadPlan {
    pub(super) const ALL_CONDITIONS: Self = Self { entries: usize::MAX, access: RowAccess::Condition };

    /// Plans an attempt. If that has no writes, reads its rows into the `buffer`.
    pub(super) async fn of(
        batch: &mut RunningBatch,
        attempts: &Attempts<'_>,
        buffer: &mut TransactionBuffer,
    ) -> Result<Self, Stop> {
        let in_attempt = batch.entries().take_while(|entry| !entry.must_run_alone).count().max(1);
        let commands = || batch.entries().take(in_attempt).flat_map(QueueEntry::commands);
        if let Some(last_write) = (0..in_attempt).rfind(|at| batch.entry(*at).is_some_and(QueueEntry::needs_majority)) {
            return Ok(Self { entries: last_write + 1, access: RowAccess::Condition });
        }
        // The rows that a quorum has returned match the pages that were fetched.
        if attempts.has_rows() {
            return Ok(Self::ALL_CONDITIONS);
        }
        let (mut keys, mut entries) = (BTreeSet::new(), 0);
        for command in commands().take_while(|command| !command.is_local_read()) {
            if entries > 0 && keys.len() + command.keys.len() > SMALL_KEYS_MAX {
                break;
            }
            keys.extend(&command.keys);
            entries += 1;
        }
        let keys: Vec<_> = keys.into_iter().cloned().collect();
        batch.wait_for_earlier_writes(&keys).await;
        let read = batch.service.read_fresh(&batch.shard, &keys, None, None, IfWithheld::Load, &Fallback::IfNamed);
        let access = match read.await? {
            // Only the fallback promises no order.
            Some(_) if batch.entry(0).is_some_and(QueueEntry::may_be_overtaken) => {
                let why = "a write of this pipeline has an unknown outcome, and may overtake this read; try again";
                return Err(ApiError::Busy(why.to_owned()).into());
            }
            Some(SnapshotRead::Found(rows)) => {
                keys.iter().zip(rows).for_each(|(key, row)| buffer.load(key, row));
                RowAccess::Confirmed
            }
            Some(_) => RowAccess::Condition,
            None => RowAccess::LocalRead,
        };
        Ok(Self { entries, access })
    }

    /// `None` if the command, of the entry at this index, is left to a later batch.
    pub(super) fn access(
        &self,
        index: usize,
        command: &QueuedCommand,
        buffer: &TransactionBuffer,
    ) -> Option<RowAccess> {
        if !command.is_fresh_read() {
            return Some(if command.is_local_read() { RowAccess::LocalRead } else { RowAccess::Condition });
        }
        let adds_no_key = || command.keys.iter().all(|key| buffer.is_used(key));
        if index < self.entries { Some(self.access) } else { adds_no_key().then_some(RowAccess::Condition) }
    }
}
