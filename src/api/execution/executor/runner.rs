//! Queues commands in the schedule, and spawns a task for each batch. The task runs the batch to its end, either on this node or by
//! forwarding it to the shard's *home*, the node that runs commands on *hot* keys (those that several nodes write) for all nodes.
//!
//! The *schedule* is a table of *latches*, one lock for each key. Commands that wait for the same latches run together, as a *batch*. A
//! *lease* is an entry that runs nothing, and only holds latches while another node works on those keys.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::Either;
use tokio::sync::oneshot;

use super::batch::{self, BatchEnd};
use super::command::{CommandResult, CommandWork, QueuedCommand, missing_outcome_error};
use super::queue_entry::{EntrySource, LatchName, QueueEntry};
use super::schedule::LatchedBatch;
use super::sequence::SequenceTag;
use super::state::RunningBatch;
use super::{Executor, origin};
use crate::api::admission::budget::Stop;
use crate::api::execution::engine::origin::LastCommand;
use crate::traces::{self, SpanParent};
use crate::types::Key;

/// A connection's handle for queueing commands that take effect in order. They must be of one shard while any is in flight.
pub(in crate::api) struct Sequence {
    executor: Arc<Executor>,
    connection: i64,
    tag: Arc<SequenceTag>,
    /// A batch that has its latches, and waits for the rest of what the connection has received.
    unstarted: Option<LatchedBatch<LatchName, QueueEntry>>,
    /// The number of its last command on the Raft log.
    last_on_log: LastCommand,
}

impl Sequence {
    pub(in crate::api) fn new(executor: &Arc<Executor>, connection: i64) -> Self {
        Self {
            executor: Arc::clone(executor),
            connection,
            tag: Arc::default(),
            unstarted: None,
            last_on_log: LastCommand::default(),
        }
    }

    /// Lets the commands run that were queued so far. The connection has to call this before it waits.
    pub(in crate::api) fn flush(&mut self) {
        self.executor.start_all(self.unstarted.take());
    }

    pub(in crate::api) fn on_reply(&self, now: Duration) {
        *self.tag.last_reply.lock() = now;
    }

    /// The connection knows of an unknown outcome. What it queues from now on is not refused because of that.
    pub(in crate::api) fn resume(&mut self) {
        self.tag = Arc::new(self.tag.resumed());
    }
}

impl Drop for Sequence {
    fn drop(&mut self) {
        self.flush();
    }
}

impl Executor {
    /// Queues a command, after the earlier commands of its `sequence`. The command is queued on return, before the future is polled.
    pub(in crate::api) fn submit(
        self: &Arc<Self>,
        mut command: QueuedCommand,
        sequence: Option<&mut Sequence>,
    ) -> impl Future<Output = CommandResult> + use<> {
        command.is_beside_worker = self.workers.has_any_in(&command.shard);
        self.submit_shared(Arc::new(command), sequence)
    }

    /// [`Self::submit`] for a command that may be queued again.
    pub(super) fn submit_shared(
        self: &Arc<Self>,
        command: Arc<QueuedCommand>,
        sequence: Option<&mut Sequence>,
    ) -> impl Future<Output = CommandResult> + use<> {
        if let Some(engine) = self.service.engine.get() {
            let none = &mut LastCommand::default();
            return Either::Left(engine.submit(command, sequence.map_or(none, |sequence| &mut sequence.last_on_log)));
        }
        let (result_tx, result) = oneshot::channel();
        let keys = command.latched_keys().iter().map(|key| LatchName::of(&command.shard, key));
        // Commands of a sequence also share a latch for their connection, which keeps them in order.
        let connection =
            sequence.as_ref().map(|sequence| LatchName::Connection(command.shard.clone(), sequence.connection));
        let latches = connection.into_iter().chain(keys).collect();
        let (stored_bytes, wait_span) =
            (command.stored_bytes, command.span.as_ref().map(|span| span.child("wait for key")));
        let mut entry = QueueEntry::new(EntrySource::Client(command, result_tx), self.service.monotonic());
        entry.sequence = sequence.as_ref().map(|sequence| Arc::clone(&sequence.tag));
        entry.wait_span = wait_span;
        let ready = self.schedule.lock().push(latches, entry);
        if let Some(mut latched) = ready {
            // The size is only valid for a command that does not have to wait.
            latched.entries.iter_mut().for_each(|queued| queued.entry.stored_bytes = stored_bytes);
            self.start_all(match sequence {
                Some(sequence) => sequence.unstarted.replace(latched),
                None => Some(latched),
            });
        }
        Either::Right(async { result.await.unwrap_or_else(|_| Err(missing_outcome_error())) })
    }

    /// Queues an entry that another node has sent, and starts it if its latches are free.
    pub(super) fn enqueue(self: &Arc<Self>, latches: Vec<LatchName>, entry: QueueEntry) {
        let ready = self.schedule.lock().push(latches, entry);
        self.start_all(ready);
    }

    pub(super) fn start_all(self: &Arc<Self>, ready: impl IntoIterator<Item = LatchedBatch<LatchName, QueueEntry>>) {
        for batch in ready.into_iter().filter_map(|latched| RunningBatch::of(self, latched)) {
            spawn_unless_stopped(BatchTask { batch, has_finished_normally: false }.run());
        }
    }
}

/// Spawns the task if there is still a runtime. This may be called from a `Drop` while the runtime shuts down, when `tokio::spawn` would
/// drop the task with the thread's context borrowed.
pub(in crate::api) fn spawn_unless_stopped(task: impl Future<Output: Send> + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(task);
    }
}

/// The task that runs one batch. Dropping it releases the batch's latches, and starts the batches that were waiting for them.
struct BatchTask {
    batch: RunningBatch,
    /// The run has ended normally. The entries that remain in the batch have had no effect, and may run in a later batch.
    has_finished_normally: bool,
}

impl BatchTask {
    async fn run(mut self) {
        let batch = &mut self.batch;
        batch.absorb_waiting();
        refuse_overdue(batch);
        // Run the batch, inside a trace span if any of its commands is traced.
        match end_wait_spans(batch) {
            None => run_or_forward(batch).await,
            span => Box::pin(async { traces::within(span, std::pin::pin!(run_or_forward(batch))).await }).await,
        }
        self.has_finished_normally = true;
    }
}

impl Drop for BatchTask {
    fn drop(&mut self) {
        let mut latched = std::mem::take(&mut self.batch.latched);
        if !self.has_finished_normally {
            // The task has panicked or was cancelled. Its entries may have taken effect, so they must not run again. Dropping them
            // reports an unknown outcome to their clients.
            latched.entries.clear();
            // Without a panic, the runtime is shutting down. No further batch could run, so drop all waiting entries too.
            if !std::thread::panicking() {
                let waiting = std::mem::take(&mut *self.batch.executor.schedule.lock());
                return drop(waiting);
            }
        }
        let ready = self.batch.executor.schedule.lock().finish(latched);
        self.batch.executor.start_all(ready);
    }
}

/// Runs the batch on this node, or forwards it if it has hot keys, meets contention, or this node has no copy.
async fn run_or_forward(batch: &mut RunningBatch) {
    if serve_lease(batch).await {
        return;
    }
    let named = batch.entries().flat_map(QueueEntry::commands).flat_map(|command| command.latched_keys());
    let hot = batch.executor.hot_among(&batch.shard, named);
    if let Some(key) = hot.first() {
        batch.anticipate(key);
    }
    run_with_hot_keys(batch, hot).await;
    batch.await_clients_after_end().await;
}

async fn run_with_hot_keys(batch: &mut RunningBatch, mut hot: Vec<Key>) {
    if !batch::should_forward(batch, &hot) {
        hot = match batch::run(batch).await {
            BatchEnd::Finished => return,
            BatchEnd::ForProposer => return Box::pin(batch::run_first_in_proposer(batch)).await,
            BatchEnd::ForHome(keys) => keys,
        };
        batch.absorb_waiting();
    }
    Box::pin(origin::forward(batch, hot)).await;
}

/// If the batch's first entry is a lease, grants it, waits until it ends, and returns true.
async fn serve_lease(batch: &mut RunningBatch) -> bool {
    if !batch.entries().next().is_some_and(QueueEntry::is_lease) {
        return false;
    }
    // Requeue the later entries. They have to wait for the lease's keys, and would otherwise hold their other keys all that time.
    let ready = batch.executor.schedule.lock().keep_first(&mut batch.latched);
    batch.executor.start_all(ready);
    let keys = batch.entry(0).map(QueueEntry::commands).unwrap_or_default().iter().flat_map(|lease| &lease.keys);
    let earlier_writes = batch.service.chosen_writes.of_keys(&batch.shard, keys);
    earlier_writes.ended().await;
    let Some(EntrySource::Client(command, result_tx)) = batch.entry_mut(0).map(|entry| &mut entry.source) else {
        return false;
    };
    let CommandWork::Lease { granted } = &command.work else { return false };
    granted.notify_one();
    // The lease ends when its holder drops the receiving end of `result_tx`.
    result_tx.closed().await;
    batch.take_first().is_some()
}

/// Fails the entries at the front of the batch that have waited longer than the longest timeout.
fn refuse_overdue(batch: &mut RunningBatch) {
    let (now, wait_max) = (batch.service.monotonic(), batch.service.config().timeout_max);
    while let Some(first) = batch.latched.entries.pop_front_if(|first| now >= first.entry.waits_since() + wait_max) {
        first.entry.fail(Stop::WaitTimedOut.error("the command", wait_max));
    }
}

/// Ends the wait spans of the traced entries. The batch appears in the trace of each of them.
fn end_wait_spans(batch: &mut RunningBatch) -> Option<SpanParent> {
    batch.service.tracer.get()?;
    batch.latched.entries.iter_mut().for_each(|queued| queued.entry.wait_span = None);
    SpanParent::merged(batch.entries().flat_map(QueueEntry::commands).filter_map(|command| command.span.as_ref()))
}
