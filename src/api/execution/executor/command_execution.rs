//! Runs one command within an *attempt*: one execution of a batch's commands on a shared transaction buffer (`batch_execution.rs`).
//!
//! The first command of an attempt may take long and write much, because no other reply waits for it. A later one is *deferred* if it
//! would hold up the earlier ones: it is undone, and left to a later batch.
//!
//! - An *entry* is one item of the batch: a local client's command, or the commands that another node has forwarded.
//! - A *waiter* is a client that is blocked in a command such as `BLPOP`. Its pop may run between two entries.
//! - `self.shared_state` is what all attempts of the batch share. It loads rows, and has the batch's deadline.
//! - A *latch* is the lock on a key that keeps this node's other batches off it.
//! - A `Stop` says why a command could not finish: it has failed, or it needs something first, such as pages, memory or time.
//! - A *step* is a unit of CPU work.

use std::sync::Arc;
use std::time::Duration;

use super::batch_execution::{BatchEvaluator, CommandRun, RunFor};
use super::command::QueuedCommand;
use super::fresh_reads::RowAccess;
use super::queue_entry::{EntrySource, LatchName, QueueEntry};
use super::response::CommandResponse;
use super::state::RunningBatch;
use crate::api::admission::budget::{Budget, ITEM_STEPS, Stop};
use crate::api::error::ApiError;
use crate::api::listening::presence::client_disconnected;
use crate::store::transaction::{BASELINE_KEYS_MAX, SMALL_KEYS_MAX};
use crate::types::Key;

/// How long a command may compute while the replies to earlier commands wait for it.
const LATER_COMMAND_TIME_MAX: Duration = Duration::from_millis(5);
/// A later command may not add rows if the buffer would then exceed this many bytes. That leaves space for the rows that record the replies
/// to forwarded commands, without making the write a large transaction.
const ROWS_BYTES_MAX: usize = 2 * 1024 * 1024;
/// After this many waits for keys that it had not named, a command runs without their latches. It is still atomic, because its
/// write is conditional on the rows that it has read.
const REQUEUES_MAX: u8 = 2;

impl BatchEvaluator<'_, '_> {
    /// Runs a command, and undoes it unless it is `Done`. A read that is no condition is always undone, so that the write does not depend on it.
    pub(super) async fn run_or_undo(&mut self, command: &Arc<QueuedCommand>, run_for: RunFor) -> CommandRun {
        let is_first = self.entry_index == 0 && !self.has_run_a_command;
        let rows_before = if is_first { 0 } else { self.execution.buffer.rows() };
        self.execution.buffer.begin_command();
        let Some(access) = self.fresh_reads.access(self.entry_index, command, &self.execution.buffer) else {
            return CommandRun::Deferred;
        };
        let result = self.admit_and_run(command, access, is_first).await;
        self.batch.service.touch(&self.batch.shard, self.execution.buffer.used_keys());
        let outcome = match result {
            // The limit that was exceeded may be one on the whole transaction buffer, or a quota of which earlier commands hold too much.
            Err(Stop::Failed(ApiError::TooLarge(_) | ApiError::QuotaExceeded(_))) if !is_first => CommandRun::Deferred,
            Err(Stop::Failed(why)) => CommandRun::Failed(why),
            Err(stop) if is_first => CommandRun::Interrupted(stop),
            Err(_) => CommandRun::Deferred,
            Ok(response) if access != RowAccess::Condition => {
                CommandRun::Done(response, self.execution.buffer.effect())
            }
            // An HTTP transaction reports the version of each row that it writes, so its rows are *frozen*: no later command of the same
            // write may change them.
            Ok(_) if self.execution.buffer.wrote_frozen_key() => CommandRun::Deferred,
            Ok(_) if !is_first && self.execution.buffer.has_mixed_deletions() => CommandRun::Deferred,
            Ok(_) if !is_first && self.has_outgrown_small_transaction(rows_before) => CommandRun::Deferred,
            Ok(_) if !self.latch_used_keys(command, run_for) => CommandRun::Deferred,
            Ok(mut response) => {
                // Check what the command has actually read and written against its client's rights and its org's quota.
                let effect = self.execution.buffer.effect();
                match command.admit_effect(effect).await {
                    Ok(()) => {
                        self.has_written |= effect.writes;
                        self.execution.priority = self.execution.priority.min(command.priority(effect));
                        if let Some(response) = response.as_mut().filter(|_| command.wants_sole_writes) {
                            response.sole_writes = self.execution.buffer.claim_sole_writes(&command.keys);
                        }
                        return CommandRun::Done(response, effect);
                    }
                    Err(ApiError::QuotaExceeded(_)) if !is_first => CommandRun::Deferred,
                    Err(why) => CommandRun::Failed(why),
                }
            }
        };
        self.execution.buffer.undo_command();
        outcome
    }

    /// Whether the last command has added rows or the first write, and the buffer is now too large to be written as a small transaction.
    /// Reads alone are only checked, so they may be many more.
    fn has_outgrown_small_transaction(&self, rows_before: usize) -> bool {
        let (buffer, rows) = (&self.execution.buffer, self.execution.buffer.rows());
        let is_first_write = !self.has_written && buffer.effect().writes;
        let rows_max = if self.has_written || is_first_write { SMALL_KEYS_MAX } else { BASELINE_KEYS_MAX / 2 };
        // The replicas send the old values, and get the new ones.
        (rows > rows_before || (is_first_write && rows_before > 0))
            && (rows > rows_max || buffer.bytes().max(buffer.loaded_bytes()) > ROWS_BYTES_MAX)
    }

    /// Checks the command's rights and limits, loads its keys, and runs it on this task. If that takes too long, starts it again on another
    /// thread. `is_first` is true for the first command of the attempt.
    async fn admit_and_run(
        &mut self,
        command: &Arc<QueuedCommand>,
        access: RowAccess,
        is_first: bool,
    ) -> Result<Option<CommandResponse>, Stop> {
        command.admit().await?;
        let (attempts, buffer) = (self.shared_state, &mut self.execution.buffer);
        if access == RowAccess::LocalRead {
            self.batch.wait_for_earlier_writes(&command.keys).await;
            Box::pin(attempts.load_for_local_read(&command.keys, buffer)).await?;
        } else {
            attempts.load(&command.keys, buffer).await?;
        }
        // The budget runs out if the command needs more steps than an async task may take.
        let budget = Budget::of_steps(command.steps_max());
        let outcome = command.run(buffer, attempts.local_copy(), attempts.resources(), &budget);
        let steps_spent = command.steps_max() - budget.steps_left();
        self.time_slice.spend_and_yield(ITEM_STEPS + steps_spent).await;
        if !matches!(outcome, Err(Stop::BudgetExhausted)) {
            return outcome;
        }
        buffer.undo_command();
        Box::pin(self.run_on_other_thread(command, is_first)).await
    }

    /// Runs the command on another thread, on a copy of the buffer. The first command of the attempt (`is_first`) has until the
    /// batch's deadline, any other only `LATER_COMMAND_TIME_MAX`.
    async fn run_on_other_thread(
        &mut self,
        command: &Arc<QueuedCommand>,
        is_first: bool,
    ) -> Result<Option<CommandResponse>, Stop> {
        let (service, org) = (Arc::clone(&self.batch.service), self.batch.shard.org.clone());
        let deadline =
            if is_first { self.shared_state.deadline.clone() } else { service.deadline(LATER_COMMAND_TIME_MAX) };
        let queued_since = self.waits_since();
        // Refuse a script that has already waited a whole timeout in the queue. Otherwise each of a queue of endless scripts would hold
        // the key for its full timeout. A batch that is large, or has had to wait or retry, is late for other reasons and is exempt.
        let is_exempt = || !self.shared_state.is_light() || self.shared_state.proposals() > 0;
        let must_be_on_time = is_first && !command.scripts().is_empty() && !is_exempt();
        if must_be_on_time && service.monotonic() >= queued_since + deadline.timeout {
            return Err(Stop::WaitTimedOut);
        }
        // While this guard lives, plain writes of the shard bypass the schedule, so that they do not queue behind a long command.
        let _long_command = is_first.then(|| self.batch.executor.long_commands.add(self.batch.shard.clone()));
        let (command, mut buffer) = (Arc::clone(command), self.execution.buffer.clone());
        let (copy, resources) = (self.shared_state.local_copy().clone(), Arc::clone(self.shared_state.resources()));
        let work = move |budget: &Budget| Ok((command.run(&mut buffer, &copy, &resources, budget)?, buffer));
        let Some(entry) = self.batch.entry_mut(self.entry_index) else { return Err(Stop::WaitTimedOut) };
        let (response, buffer) = tokio::select! {
            biased;
            () = entry.abandoned(), if is_first => return Err(client_disconnected().into()),
            computed = service.compute(&org, &deadline, work) => computed?,
        };
        // Latching its keys is the first of the long steps.
        if let EntrySource::Forwarded(forwarded, _) = &entry.source
            && let Some(notice) = forwarded.large_write.as_ref().filter(|_| buffer.has_writes())
        {
            notice.send_if_due(&service, &buffer).await;
        }
        (self.execution.buffer, self.execution.was_long) = (buffer, true);
        Ok(response)
    }

    /// Since when the current entry has been waiting in the queue. Time up to the last wait for a majority does not count.
    fn waits_since(&self) -> Duration {
        let since = self.batch.entry(self.entry_index).map_or(Duration::ZERO, QueueEntry::waits_since);
        since.max(*self.batch.executor.last_outage.lock())
    }

    /// Latches the keys that the command has just used without holding their latches, as a script may. Returns whether its result may be
    /// kept.
    ///
    /// If another batch holds one of the latches, the command has to be deferred, and its entry then also waits for those latches. After
    /// `REQUEUES_MAX` such waits, the result is kept anyway.
    fn latch_used_keys(&mut self, command: &QueuedCommand, run_for: RunFor) -> bool {
        let RunningBatch { executor, shard, latched, .. } = &mut *self.batch;
        let is_latched = |key: &&Key| run_for == RunFor::Entry && names_key(command, key);
        let mut unlatched = self.execution.buffer.used_keys().filter(|key| !is_latched(key)).peekable();
        if unlatched.peek().is_none() {
            return true;
        }
        let held_by_others =
            executor.schedule.lock().try_acquire(latched, unlatched.map(|key| LatchName::of(shard, key)));
        if held_by_others.is_empty() {
            return true;
        }
        // A waiter's pop has no entry that could wait for the latches.
        let Some(queued) = latched.entries.get_mut(self.entry_index).filter(|_| run_for == RunFor::Entry) else {
            return false;
        };
        if queued.entry.requeues >= REQUEUES_MAX {
            return true;
        }
        queued.entry.requeues += 1;
        queued.latches.extend(held_by_others);
        false
    }
}

fn names_key(command: &QueuedCommand, key: &Key) -> bool {
    // The keys are sorted, except for the two of a move, whose source comes first.
    let keys = command.latched_keys();
    (keys.len() <= 2 && keys.contains(key)) || keys.binary_search(key).is_ok()
}
