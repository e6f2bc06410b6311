//! Lets a batch wait out an *outage*, a time in which its node reaches no majority, instead of failing.
//!
//! This applies only in a shard with [workers](super::workers): clients of job queues, many of which exit on an error. There a
//! batch gets two kinds of help:
//!
//! - A write that is already proposed may take longer than the usual timeout (`timeout_extension`).
//! - A batch that has failed without writing, in an outage or on an overloaded node, is *held* (`pause_and_keep_queued`): its commands keep their positions
//!   in the schedule, and run again after a pause.
//!
//! The *schedule* is the executor's queue of commands, and an *entry* is one item of it. The entries of a *batch* share one write.

use std::sync::Arc;
use std::time::Duration;

use super::command::CommandKind;
use super::queue_entry::{EntrySource, QueueEntry};
use super::state::RunningBatch;
use super::workers::is_outage;
use crate::api::error::ApiError;
use crate::api::execution::attempts::{Attempts, OutageGrace};
use crate::api::listening::presence::client_disconnected;
use crate::timers::OUTAGE_BACK_OFF;

/// The longest that the batch's commands may wait for an outage to end. `None` if they have to fail at once, as without workers.
fn wait_max(batch: &RunningBatch) -> Option<Duration> {
    batch.executor.outage_wait(&batch.shard)
}

/// The extra time that the batch's write gets to find a majority. `None` if the batch does not wait out outages.
pub(super) fn timeout_extension(batch: &RunningBatch) -> Option<OutageGrace> {
    let wait = wait_max(batch)?;
    // A batch upgrades this reference while it uses the extra time, so that the reference count says how many batches do.
    let overdue_writes = Arc::downgrade(&batch.executor.batches_awaiting_majority);
    Some(OutageGrace { deadline: batch.service.deadline(wait), overdue_writes, is_used: false })
}

/// Whether a batch that could not be executed, because of this error, should be [held](pause_and_keep_queued).
pub(super) fn should_hold(batch: &RunningBatch, why: &ApiError) -> bool {
    is_outage(why) && wait_max(batch).is_some()
}

/// Whether a batch that was executed, but whose write was not agreed on, should be [held](pause_and_keep_queued).
pub(super) fn should_hold_write(batch: &RunningBatch, attempts: &Attempts<'_>, why: &ApiError) -> bool {
    // After `BUSY`, only a *light* batch is held: one that has the usual timeout, holds little memory and has not had to wait. Any other
    // would run out of time again, and meanwhile keep the workers from its keys.
    let is_overload = matches!(why, ApiError::Busy(_)) && attempts.is_light();
    (is_outage(why) || is_overload) && wait_max(batch).is_some()
}

/// Fails with `why` the entries that may wait no longer, and pauses. The other entries stay in the batch, and run again afterwards.
pub(super) async fn pause_and_keep_queued(batch: &mut RunningBatch, why: &ApiError) {
    let (now, wait) = (batch.service.monotonic(), wait_max(batch).unwrap_or_default());
    record_wait(batch);
    batch.fail_entries(|entry| (!may_wait(entry) || now >= entry.queued_at + wait).then(|| why.clone()));
    if !batch.latched.entries.is_empty() {
        tokio::time::sleep(OUTAGE_BACK_OFF).await;
        // A client that has left may have sent the command again.
        batch.fail_entries(|entry| {
            entry
                .commands()
                .iter()
                .any(|command| command.caller.client_probe().is_disconnected())
                .then(client_disconnected)
        });
    }
}

/// Records that the batch has been waiting for a majority until now. Scripts queued behind it are then not refused for that wait.
pub(super) fn record_wait(batch: &RunningBatch) {
    *batch.executor.last_outage.lock() = batch.service.monotonic();
}

/// Only Redis commands of this node's clients wait here. A blocking pop has its own way to wait, and forwarded commands wait at their origin.
fn may_wait(entry: &QueueEntry) -> bool {
    let EntrySource::Client(command, _) = &entry.source else { return false };
    !matches!(command.kind(), None | Some(CommandKind::Pop { .. }))
}
