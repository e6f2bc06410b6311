//! The sending side of forwarding. Decides whether a batch on hot keys, or of a node without a copy, goes to its shard's *home*, the node that runs such batches for all
//! nodes, and hands it to the forwarder tasks. The node whose clients sent the commands is their *origin*.
//!
//! The rights and limits of this node apply. The home receives only whether a client may write, and how much of its quota remains. No
//! access token is sent.
//!
//! A batch's *entries* are its queued commands, in the order in which they run.

use std::sync::Arc;

use tokio::sync::{Notify, oneshot};

use super::batch_execution::BatchExecution;
use super::command::{QueuedCommand, missing_outcome_error};
use super::forwarded_batch::FORWARDED_BYTES_MAX;
use super::forwarder::Forwarder;
use super::large_write::is_large_write;
use super::outbound::OutboundBatch;
use super::overdue::not_written_error;
use super::queue_entry::{EntrySource, QueueEntry};
use super::state::RunningBatch;
use crate::collections::stream::Stream;
use crate::collections::{Collection as _, RawCollection};
use crate::timers::HOME_PATIENCE;
use crate::traces;
use crate::types::{Key, Value, ValueType};

/// The entry's command and its size, if it can be forwarded. A home never forwards a command a second time.
fn forwardable(batch: &RunningBatch, index: usize) -> Option<(&Arc<QueuedCommand>, usize)> {
    let entry = batch.entry(index)?;
    let EntrySource::Client(command, _) = &entry.source else { return None };
    (!entry.is_local_only && entry.refusal(&batch.executor).is_none()).then_some(command).zip(command.forwarded_bytes())
}

/// Whether the batch's first entry can be forwarded, and another node is there to take it.
pub(super) fn may_forward(batch: &RunningBatch) -> bool {
    forwardable(batch, 0).is_some() && forwarder(batch).home().is_some()
}

/// Whether the batch goes to the home because this node has no copy, and could only guess the rows. Reads and messages alone stay.
pub(super) fn lacks_copy(batch: &RunningBatch) -> bool {
    batch.service.replicator.is_remote(&batch.shard) && batch.entries().any(QueueEntry::needs_majority)
}

/// Whether the home would be done with this write sooner than this node, which has a copy. A bundle takes it a round trip less, and a
/// blocked pop that waits there shares the write. But it has to run the commands again.
pub(super) fn is_sooner_at_home(
    batch: &RunningBatch,
    execution @ BatchExecution { buffer, was_long, .. }: &BatchExecution,
) -> bool {
    // A write that takes gets a witness as its second row.
    let is_bundle = (buffer.rows() > 1 && buffer.has_writes()) || batch.takes(execution);
    (is_bundle || buffer.changed_values().any(|(before, after)| may_end_a_wait(before, after)))
        && !was_long
        && !is_large_write(buffer)
        && batch.executor.has_faster_home(&batch.shard)
}

/// Whether blocked pops may be waiting for a key to change in this way.
fn may_end_a_wait(before: Option<&Value>, after: &Value) -> bool {
    match after.value_type() {
        ValueType::List | ValueType::SortedSet => before.is_none(),
        ValueType::Stream => RawCollection::without_pages(after).is_ok_and(|form| Stream::of(form).has_groups()),
        _ => false,
    }
}

fn forwarder(batch: &RunningBatch) -> Forwarder {
    batch.executor.forwarder(&batch.shard)
}

/// Forwards the batch's first entries to the home, because of these `hot` keys. Entries that have not finished stay in the batch.
pub(super) async fn forward(batch: &mut RunningBatch, mut hot: Vec<Key>) {
    batch.wait_for_earlier_batches().await;
    // Collect the leading entries that can be forwarded and fit into one request. One that fails its checks is answered and removed.
    let (mut commands, mut bytes) = (Vec::new(), 0);
    loop {
        let next = forwardable(batch, commands.len());
        let Some((command, command_bytes)) =
            next.filter(|(_, command_bytes)| commands.is_empty() || bytes + command_bytes <= FORWARDED_BYTES_MAX)
        else {
            break;
        };
        let command = Arc::clone(command);
        match command.admit_to_forward().await {
            Ok(()) => {
                commands.push(command);
                bytes += command_bytes;
            }
            Err(why) => {
                batch
                    .latched
                    .entries
                    .remove(commands.len())
                    .into_iter()
                    .for_each(|queued| queued.entry.fail(why.clone()));
            }
        }
    }
    if commands.is_empty() {
        return;
    }
    let mut span = traces::span("forward");
    if let Some(span) = &mut span
        && let Some(home) = batch.executor.home(&batch.shard)
    {
        span.set_text("outrigger.replica", home.to_string());
    }
    // Queue them for a forwarder task, starting one if needed, and wait for the results.
    let (count, (result_tx, mut result_rx)) = (commands.len(), oneshot::channel());
    // Without a copy, commands on all keys are forwarded. They share requests, unless the one before is slow.
    let may_wait = batch.service.replicator.is_remote(&batch.shard);
    if hot.is_empty() {
        // The home then sees whether several nodes use the key, whose lone writes have to go there too.
        hot.extend(commands.iter().find_map(|command| command.latched_keys().first()).cloned());
    }
    let (outbound, overdue) = (&batch.executor.outbound, Arc::<Notify>::default());
    let sent = OutboundBatch { commands, bytes, hot_keys: hot, overdue: Arc::clone(&overdue), result_tx };
    if outbound.push(&batch.shard, sent, may_wait) {
        tokio::spawn(forwarder(batch).start());
    }
    let early = if may_wait { tokio::time::timeout(HOME_PATIENCE.heartbeat, &mut result_rx).await.ok() } else { None };
    if may_wait && early.is_none() && outbound.add_forwarder(&batch.shard) {
        tokio::spawn(forwarder(batch).start());
    }
    let received = match early {
        Some(received) => received,
        None => tokio::select! {
            biased;
            received = &mut result_rx => received,
            () = overdue.notified() => {
                batch.on_overdue(count);
                result_rx.await
            }
        },
    };
    let forwarded = match received.unwrap_or_else(|_| Err(missing_outcome_error())) {
        Ok(forwarded) => forwarded,
        Err(why) => {
            let mut errors = std::iter::repeat_n(why, count);
            return batch.fail_entries(|_| errors.next());
        }
    };
    for result in forwarded.results {
        if let Some(entry) = batch.take_first() {
            entry.finish(result);
        }
    }
    if batch.is_overdue {
        return batch.fail_entries(|_| Some(not_written_error()));
    }
    // The home may have handed the next command back without running it. That one must run on this node, and not be forwarded again.
    let now = batch.service.monotonic();
    if let Some(next) = batch.entry_mut(0).filter(|_| forwarded.next_runs_locally) {
        (next.is_local_only, next.handed_back_at) = (true, Some(now));
    }
}
