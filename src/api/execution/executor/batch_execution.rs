//! Executes the entries of a batch one after the other, on one transaction buffer. One such execution is an *attempt*. It has no
//! effect until its write is agreed on.
//!
//! An attempt covers a prefix of the batch's commands. It ends before a command that would delay the others or make their write large.
//! That command is undone, and becomes the first of a later batch, where it may run for longer. A command that fails is undone too, and
//! does not affect the others.
//!
//! - An *entry* is a local client's command, or commands that another node has forwarded (`forwarded_execution.rs`).
//! - A *waiter* is a client that is blocked in a command such as `BLPOP`. Its pop runs in one of two ways. *Inline*: an attempt that
//!   finds an element under the waiter's key pops it at once, between two entries. *Queued*: a task that watches the key sees an element,
//!   and queues the pop as an entry of its own.
//! - A `Stop` says why a command could not finish: it has failed, or it needs something first, such as pages, memory or time.
//!
//! `command_execution.rs` runs each single command.

use std::sync::Arc;
use std::time::Duration;

use super::command::{CommandResult, QueuedCommand};
use super::dialect::{BlockedPop, DialectHooks};
use super::fresh_reads::FreshReadPlan;
use super::queue_entry::{EntrySource, HomeResult, QueueEntry};
use super::response::CommandResponse;
use super::state::RunningBatch;
use crate::api::admission::budget::{Stop, TimeSlice};
use crate::api::error::ApiError;
use crate::api::execution::attempts::Attempts;
use crate::api::execution::command::Address;
use crate::api::execution::transaction_buffer::{CommandEffect, TransactionBuffer};
use crate::api::messages::Publication;
use crate::store::WritePriority;
use crate::types::{Key, ValueType};

/// No further command joins an attempt that has run for this long.
const WORK_MAX: Duration = Duration::from_millis(20);
/// No further command joins once the replies and messages total this many bytes.
const REPLIES_BYTES_MAX: usize = 256 * 1024;

/// What an attempt has produced.
pub(super) struct BatchExecution {
    pub(super) buffer: TransactionBuffer,
    /// The results of the entries that have run, which are a prefix of the batch.
    pub(super) entry_results: Vec<EntryResult>,
    /// The blocked clients that this attempt has popped an element for, with their replies.
    pub(super) served_waiters: Vec<(Box<dyn BlockedPop>, CommandResult)>,
    /// The messages to publish, in this order, once the write has taken effect.
    pub(super) messages: Vec<Publication>,
    /// A command has needed a thread of its own.
    pub(super) was_long: bool,
    /// The lowest of its writes.
    pub(super) priority: WritePriority,
}

/// The result of an entry: a local client's command, or a forwarded batch.
pub(super) enum EntryResult {
    Client(CommandResult),
    Forwarded(HomeResult),
}

/// The outcome of running one command. In every case but the first, the command is undone.
pub(super) enum CommandRun {
    /// The reply (`None` if a pop has found nothing), and what the command has read and written.
    Done(Option<CommandResponse>, CommandEffect),
    Failed(ApiError),
    /// The command is left to a later batch.
    Deferred,
    /// The command is the first of the batch. It has to run again once it has been given what it stopped for.
    Interrupted(Stop),
}

/// On whose behalf a command runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RunFor {
    /// The current entry of the batch, which holds the locks of the keys that the command names.
    Entry,
    /// A waiter whose pop runs inline, and so holds no locks yet.
    Waiter,
}

/// Runs one attempt of a batch.
pub(super) struct BatchEvaluator<'a, 'b> {
    pub(super) batch: &'a mut RunningBatch,
    /// What all attempts of the batch share. It loads rows, and has the batch's deadline.
    pub(super) shared_state: &'a Attempts<'b>,
    pub(super) execution: BatchExecution,
    pub(super) fresh_reads: FreshReadPlan,
    dialect: Option<Arc<dyn DialectHooks>>,
    /// The index of the entry that is being executed.
    pub(super) entry_index: usize,
    /// Whether the command of any entry has succeeded in this attempt.
    pub(super) has_run_a_command: bool,
    /// Whether any command has written.
    pub(super) has_written: bool,
    /// No further command joins this attempt.
    pub(super) accepts_no_more: bool,
    /// The size of the replies and messages so far.
    reply_bytes: usize,
    /// When `WORK_MAX` is used up, by the monotonic clock.
    closes_at: Duration,
    /// Yields to other tasks after each time slice.
    pub(super) time_slice: TimeSlice,
}

impl<'a, 'b> BatchEvaluator<'a, 'b> {
    pub(super) fn new(batch: &'a mut RunningBatch, attempts: &'a Attempts<'b>) -> Self {
        let execution = BatchExecution {
            buffer: attempts.buffer(),
            entry_results: Vec::new(),
            served_waiters: Vec::new(),
            messages: Vec::new(),
            was_long: false,
            priority: WritePriority::Removal,
        };
        let (closes_at, slice) = (batch.service.monotonic() + WORK_MAX, TimeSlice::default());
        Self {
            dialect: batch.executor.dialect.upgrade(),
            batch,
            shared_state: attempts,
            execution,
            fresh_reads: FreshReadPlan::ALL_CONDITIONS,
            entry_index: 0,
            has_run_a_command: false,
            has_written: false,
            accepts_no_more: false,
            reply_bytes: 0,
            closes_at,
            time_slice: slice,
        }
    }

    /// Executes the entries. An error says what the first command needs before it can run.
    pub(super) async fn evaluate(mut self) -> Result<BatchExecution, Stop> {
        if self.batch.entries().flat_map(QueueEntry::commands).any(|command| command.is_fresh_read()) {
            self.fresh_reads =
                Box::pin(FreshReadPlan::of(self.batch, self.shared_state, &mut self.execution.buffer)).await?;
            self.closes_at = self.batch.service.monotonic() + WORK_MAX;
        }
        // An entry that must run alone, for example because it may have made a shared write fail, is the first and last of its attempt.
        while !self.accepts_no_more
            && let Some(entry) = self.batch.entry(self.entry_index)
            && (self.entry_index == 0 || !entry.must_run_alone)
        {
            let must_run_alone = entry.must_run_alone;
            // `None` if the entry is left to a later batch.
            let result = match (entry.refusal(&self.batch.executor), &entry.source) {
                (Some(why), _) => Some(EntryResult::Client(Err(why))),
                (None, EntrySource::Client(command, _)) => self.run_client_entry(&Arc::clone(command)).await?,
                (None, EntrySource::Forwarded(..)) => Box::pin(self.run_forwarded_entry()).await?,
            };
            self.accepts_no_more |= must_run_alone || result.is_none();
            self.execution.entry_results.extend(result);
            self.entry_index += 1;
            if self.batch.entry(self.entry_index).is_none() && !self.accepts_no_more {
                self.take_in_parked_pops();
            }
        }
        Ok(self.execution)
    }

    /// Runs the command of a local client. `None` if it is left to a later batch.
    async fn run_client_entry(&mut self, command: &Arc<QueuedCommand>) -> Result<Option<EntryResult>, Stop> {
        // The key of a waiter's queued pop. No waiter is served inline from it, because it could overtake this pop or other queued ones.
        let key_of_queued_pop = command.keys.first().filter(|_| command.is_blocked_pop_retry());
        // The key may hold an element that another node has pushed. Waiters came before this command, so they get it first. Scripts and
        // other atomic commands are the exception: waiters are served only after them.
        if self.should_serve_waiters()
            && key_of_queued_pop.is_none()
            && !command.is_atomic()
            && !command.is_local_or_fresh_read()
            && self.shared_state.load(&command.keys, &mut self.execution.buffer).await.is_ok()
        {
            Box::pin(self.serve_waiters(command.keys.clone())).await;
        }
        let mut result = match self.run_entry_command(command).await {
            CommandRun::Done(response, _) => Ok(response),
            CommandRun::Failed(why) => Err(why),
            CommandRun::Deferred => return Ok(None),
            CommandRun::Interrupted(stop) => return Err(stop),
        };
        let messages = self.execution.buffer.take_messages();
        if let Ok(Some(response)) = &mut result
            && !messages.is_empty()
        {
            response.published_after = Some(command.caller.messages().last_number());
        }
        self.execution.messages.extend(messages);
        // The command may have pushed elements.
        if result.is_ok() && self.should_serve_waiters() {
            let used =
                self.execution.buffer.used_keys().filter(|key| Some(*key) != key_of_queued_pop).cloned().collect();
            Box::pin(self.serve_waiters(used)).await;
        }
        Ok(Some(EntryResult::Client(result)))
    }

    /// Adds the next standing request to the batch that waits for an element which this attempt has left in a key (`parked.rs`).
    fn take_in_parked_pops(&mut self) {
        let (RunningBatch { executor, shard, .. }, buffer) = (&*self.batch, &self.execution.buffer);
        let wake = |key: &Key| {
            let value_of = |key: &Key| buffer.peek_value(key).cloned().map(Some);
            buffer.peek_value(key).is_some_and(|value| value.is_collection())
                && executor.wake_parked(&Address { shard: shard.clone(), key: key.clone() }, &value_of)
        };
        if executor.parked.has_any() && buffer.written_keys().any(wake) {
            self.batch.absorb_waiting();
        }
    }

    /// Whether there may be blocked clients to serve in this write. An entry that must run alone shares its write with no waiter either.
    pub(super) fn should_serve_waiters(&self) -> bool {
        self.dialect.as_ref().is_some_and(|dialect| dialect.has_blocked_clients())
            && !self.batch.entries().next().is_some_and(|first| first.must_run_alone)
    }

    /// Gives the elements of these keys to the blocked clients of this node, before a later command can take them.
    pub(super) async fn serve_waiters(&mut self, mut keys: Vec<Key>) {
        loop {
            let poppable_keys: Vec<_> = keys.iter().filter_map(|key| self.poppable(key)).collect();
            let reserved = self.dialect.as_ref().and_then(|dialect| dialect.reserve_blocked(&poppable_keys));
            let Some((waiter, pop)) = reserved.map(|(waiter, pop)| (waiter, Arc::new(pop))) else { return };
            let result = match self.run_or_undo(&pop, RunFor::Waiter).await {
                CommandRun::Done(response, _) => Ok(response),
                CommandRun::Failed(why) => Err(why),
                // The task that watches the key will serve the waiter.
                CommandRun::Deferred | CommandRun::Interrupted(_) => return,
            };
            // A move has pushed its element to a second key, for which other clients may wait.
            keys.extend(pop.keys.get(1).filter(|target| !keys.contains(target)).cloned());
            self.execution.served_waiters.push((waiter, result));
        }
    }

    /// The key's address and type, if it holds a list or a sorted set.
    fn poppable(&self, key: &Key) -> Option<(Address, ValueType)> {
        let kind = self.execution.buffer.peek_kind(key)?;
        matches!(kind, ValueType::List | ValueType::SortedSet)
            .then(|| (Address { shard: self.batch.shard.clone(), key: key.clone() }, kind))
    }

    /// Runs a command of the current entry, and closes the attempt if it has reached its limit of time or of reply bytes.
    pub(super) async fn run_entry_command(&mut self, command: &Arc<QueuedCommand>) -> CommandRun {
        let outcome = self.run_or_undo(command, RunFor::Entry).await;
        match &outcome {
            CommandRun::Done(response, _) => {
                self.has_run_a_command = true;
                self.reply_bytes += response.as_ref().map_or(0, |response| {
                    response.encoded_reply.len()
                        + response.transaction.as_ref().map_or(0, |evaluated| evaluated.size_bytes())
                });
                self.reply_bytes += self.execution.buffer.message_bytes();
            }
            CommandRun::Deferred => self.accepts_no_more = true,
            CommandRun::Failed(_) | CommandRun::Interrupted(_) => {}
        }
        self.accepts_no_more |=
            self.reply_bytes >= REPLIES_BYTES_MAX || self.batch.service.monotonic() >= self.closes_at;
        outcome
    }
}
