//! Executes the commands of a batch one after the other, on one transaction buffer. One such execution is an *attempt*. It has no
//! effect until its write is agreed on.
//!
//! An attempt covers a prefix of the batch's commands. It ends before a command that would delay the others or make their write large.
//! That command is undone, and becomes the first of a later batch, where it may run for longer. A command that fails is undone too, and
//! does not affect the others.
//!
//! An *entry* of the batch is a local client's command, or the commands that another node (their *origin*) has forwarded. The replies to
//! forwarded commands go into a *receipt*, a row that is part of the same write. An attempt also pops elements for *waiters*, the clients
//! that are blocked in a command such as `BLPOP`. A *latch* is the lock on a key that keeps this node's other batches off it.
//!
//! A `Stop` says why a command could not finish: it has failed, or it needs something first, such as pages, memory or time. A *small*
//! transaction has at most `SMALL_KEYS_MAX` keys.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::command::{CommandResult, EntrySource, ForwardError, LatchName, QueueEntry, QueuedCommand};
use super::receipt::{ForwardOutcome, Receipt, RecordedReply};
use super::state::RunningBatch;
use super::waiters::ReservedWaiter;
use crate::api::admission::budget::{Budget, ITEM_STEPS, Slice, Stop};
use crate::api::error::ApiError;
use crate::api::execution::attempts::Attempts;
use crate::api::execution::command::Address;
use crate::api::execution::transaction_buffer::{CommandEffect, TransactionBuffer};
use crate::api::listening::presence::client_left;
use crate::api::messages::Publication;
use crate::api::resp::context::Answered;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::types::{Key, ValueType};

/// No further command joins an attempt that has run for this long.
const WORK_MAX: Duration = Duration::from_millis(20);
/// How long a command may compute while the replies to earlier commands wait for it.
const FOLLOWER_TIME: Duration = Duration::from_millis(5);
/// A later command may not add rows if the buffer would then exceed this many bytes. Even with its receipts, the write then stays below
/// the size of a large transaction.
const ROWS_BYTES_MAX: usize = 2 * 1024 * 1024;
/// No further command joins once the replies and messages total this many bytes.
const REPLIES_BYTES_MAX: usize = 256 * 1024;
/// A forwarded command whose reply and messages are larger than this has to run at its origin.
const RECORDED_BYTES_MAX: usize = 1_280 * 1024;
/// After this many waits for keys that it had not named, a command runs without their latches. It is still atomic, because its
/// write is conditional on the rows that it has read.
const REQUEUES_MAX: u8 = 2;

pub(super) struct BatchExecution {
    pub(super) buffer: TransactionBuffer,
    /// The results of the entries that have run, which are a prefix of the batch.
    pub(super) ends: Vec<EntryEnd>,
    /// The blocked clients that this attempt has popped an element for, with their replies.
    pub(super) served: Vec<(ReservedWaiter, CommandResult)>,
    /// The messages to publish, in this order, once the write has taken effect.
    pub(super) messages: Vec<Publication>,
}

/// The result of an entry: a local client's command, or a forwarded batch, whose replies are in its receipt.
pub(super) enum EntryEnd {
    Client(CommandResult),
    Origin(Result<(), ForwardError>),
}

/// The outcome of running one command. In every case but the first, the command is undone.
enum CommandRun {
    /// The reply (`None` if a pop has found nothing), and what the command has read and written.
    Done(Option<Answered>, CommandEffect),
    Failed(ApiError),
    /// The command is left to a later batch.
    Deferred,
    /// The command is the first of the batch. It has to run again once it has been given what it stopped for.
    Needs(Stop),
}

/// Runs one attempt of a batch.
pub(super) struct BatchEvaluator<'a, 'b> {
    batch: &'a mut RunningBatch,
    attempts: &'a Attempts<'b>,
    execution: BatchExecution,
    /// The index of the entry that is being executed.
    index: usize,
    /// Whether the command of any entry has succeeded in this attempt.
    has_done_any: bool,
    /// No further command joins this attempt.
    is_closed: bool,
    reply_bytes: usize,
    /// When `WORK_MAX` is used up, by the monotonic clock.
    until: Duration,
    /// Yields to other tasks after each time slice.
    slice: Slice,
}

impl<'a, 'b> BatchEvaluator<'a, 'b> {
    pub(super) fn new(batch: &'a mut RunningBatch, attempts: &'a Attempts<'b>) -> Self {
        let execution =
            BatchExecution { buffer: attempts.buffer(), ends: Vec::new(), served: Vec::new(), messages: Vec::new() };
        let (until, slice) = (batch.service.monotonic() + WORK_MAX, Slice::default());
        Self {
            batch,
            attempts,
            execution,
            index: 0,
            has_done_any: false,
            is_closed: false,
            reply_bytes: 0,
            until,
            slice,
        }
    }

    /// Executes the entries. An error says what the first command needs before it can run.
    pub(super) async fn evaluate(mut self) -> Result<BatchExecution, Stop> {
        // An entry that `is_alone` shares its attempt with no other: it runs only as the first, and closes the attempt.
        while !self.is_closed
            && let Some(entry) = self.batch.latched.entries.get(self.index).map(|ticketed| &ticketed.entry)
            && (self.index == 0 || !entry.is_alone)
        {
            let is_alone = entry.is_alone;
            let end = match &entry.source {
                _ if entry.is_abandoned() => Some(EntryEnd::Client(Err(client_left()))),
                EntrySource::Client(command, _) => self.run_client_entry(&Arc::clone(command)).await?,
                EntrySource::Origin(..) => Box::pin(self.run_forwarded_entry()).await?,
            };
            self.is_closed |= is_alone || end.is_none();
            self.execution.ends.extend(end);
            self.index += 1;
        }
        Ok(self.execution)
    }

    /// Runs the command of a local client. `None` if it is left to a later batch.
    async fn run_client_entry(&mut self, command: &Arc<QueuedCommand>) -> Result<Option<EntryEnd>, Stop> {
        // Serve blocked clients first, because they came first: the key may hold an element that another node has pushed. The exception
        // is a blocked client's own try. It is ahead of all clients that still wait for its key, and so are the tries queued after it.
        let source = command.keys.first().filter(|_| command.is_waiter_try());
        if self.has_waiters()
            && source.is_none()
            && !command.is_charged_by_effect()
            && self.attempts.load(&command.keys, &mut self.execution.buffer).await.is_ok()
        {
            Box::pin(self.serve_waiters(command.keys.clone())).await;
        }
        let result = match self.run(command).await {
            CommandRun::Done(answered, _) => Ok(answered),
            CommandRun::Failed(why) => Err(why),
            CommandRun::Deferred => return Ok(None),
            CommandRun::Needs(stop) => return Err(stop),
        };
        self.execution.messages.extend(self.execution.buffer.take_messages());
        if result.is_ok() && self.has_waiters() {
            let used = self.execution.buffer.used_keys().filter(|key| Some(*key) != source).cloned().collect();
            Box::pin(self.serve_waiters(used)).await;
        }
        Ok(Some(EntryEnd::Client(result)))
    }

    /// Runs a prefix of the commands of a forwarded batch, and writes their receipt (rule 18 of `docs/protocol.md`). `None` if the whole
    /// entry is left to a later batch.
    async fn run_forwarded_entry(&mut self) -> Result<Option<EntryEnd>, Stop> {
        let Some(EntrySource::Origin(forwarded_batch, _)) =
            self.batch.entries().nth(self.index).map(|entry| &entry.source)
        else {
            return Ok(None);
        };
        let (key, number, commands) =
            (forwarded_batch.receipt.clone(), forwarded_batch.number, forwarded_batch.commands.clone());
        // `bytes_left` is what remains of the quota, according to the origin. `shared` has the keys that the origin considers hot.
        let (mut bytes_left, shared) = (forwarded_batch.bytes_left, forwarded_batch.hot.clone());
        // The receipt is one more row, and must not turn the earlier entries' write into a large transaction.
        if self.has_done_any && self.execution.buffer.rows() >= SMALL_KEYS_MAX {
            return Ok(None);
        }
        if let Err(why) = self.attempts.load(std::slice::from_ref(&key), &mut self.execution.buffer).await {
            return if self.index == 0 { Err(why) } else { Ok(None) };
        }
        self.execution.buffer.begin_command();
        // Reading the receipt makes its version a condition of the write. So the commands take effect only if the origin has not
        // cancelled them, and at most once.
        if Receipt::fate(self.execution.buffer.get(&key).as_ref(), number) != ForwardOutcome::Open {
            return Ok(Some(EntryEnd::Origin(Err(ForwardError::Closed))));
        }
        // Run the commands until one fails or is deferred. `refusal` is reported only if that is the very first; otherwise the origin
        // sees from the receipt which commands have not run.
        let (mut replies, mut keys, mut refusal) = (Vec::new(), BTreeSet::new(), None);
        for command in &commands {
            let (answered, effect) = match self.run(command).await {
                CommandRun::Done(answered, effect) => (answered, effect),
                CommandRun::Needs(stop) => return Err(stop),
                CommandRun::Deferred => break,
                CommandRun::Failed(why) => {
                    refusal = Some(ForwardError::Failed(why));
                    break;
                }
            };
            let reply = recorded(command, answered, effect, self.execution.buffer.take_messages());
            // `None` if the org has no quota, `Some(None)` if this command exceeds it.
            let left = bytes_left.map(|left| left.checked_sub(reply.growth.unwrap_or(0)));
            let is_forbidden = !command.may_write && (effect.writes || !reply.messages.is_empty());
            // Return the command to its origin, which can refuse it properly, or run it without putting the reply into a row.
            if is_forbidden || left == Some(None) || recorded_bytes(&reply) > RECORDED_BYTES_MAX {
                self.execution.buffer.undo_command();
                refusal = Some(ForwardError::Returned);
                break;
            }
            bytes_left = left.flatten();
            replies.push(reply);
            let used: Vec<_> = self.execution.buffer.used_keys().cloned().collect();
            keys.extend(used.iter().cloned());
            if self.has_waiters() {
                Box::pin(self.serve_waiters(used)).await;
            }
            if self.is_closed {
                break;
            }
        }
        if replies.is_empty() {
            return Ok(refusal.map(|refusal| EntryEnd::Origin(Err(refusal))));
        }
        // Record the replies. The receipt also names the keys that are still hot, so that the origin keeps forwarding commands on them.
        let shared = self.batch.executor().hot_among(&self.batch.service, &self.batch.shard, &shared);
        let receipt = Receipt { number, replies, keys: keys.into_iter().collect(), shared };
        self.execution.buffer.begin_command();
        self.execution.buffer.put(&key, Some(receipt.value(self.execution.buffer.time())));
        Ok(Some(EntryEnd::Origin(Ok(()))))
    }

    /// Whether there may be blocked clients to serve in this write.
    fn has_waiters(&self) -> bool {
        self.batch.executor().blocked.count() > 0 && !self.batch.entries().next().is_some_and(|first| first.is_alone)
    }

    /// Gives the elements of these keys to the blocked clients of this node, before a later command can take them.
    async fn serve_waiters(&mut self, mut keys: Vec<Key>) {
        loop {
            let ready = |key: &Key| {
                let kind = self
                    .execution
                    .buffer
                    .peek_kind(key)
                    .filter(|kind| matches!(kind, ValueType::List | ValueType::SortedSet));
                kind.map(|kind| (Address { shard: self.batch.shard.clone(), key: key.clone() }, kind))
            };
            let ready: Vec<_> = keys.iter().filter_map(ready).collect();
            let Some((waiter, source)) = self.batch.executor().blocked.reserve_first(&ready) else { return };
            // The waiter's pop, as a non-blocking command on the key `source`. It is no entry of the batch, hence `is_extra`.
            let pop = waiter.try_at(source);
            let result = match self.try_command(&pop, true).await {
                CommandRun::Done(answered, _) => Ok(answered),
                CommandRun::Failed(why) => Err(why),
                // The task that watches the key will serve the waiter.
                CommandRun::Deferred | CommandRun::Needs(_) => return,
            };
            // A move has pushed its element to a second key, for which other clients may wait.
            keys.extend(pop.keys.get(1).filter(|target| !keys.contains(target)).cloned());
            self.execution.served.push((waiter, result));
        }
    }

    /// Runs a command of the current entry.
    async fn run(&mut self, command: &Arc<QueuedCommand>) -> CommandRun {
        let ran = self.try_command(command, false).await;
        match &ran {
            CommandRun::Done(answered, _) => {
                self.has_done_any = true;
                self.reply_bytes += answered.as_ref().map_or(0, |answered| {
                    answered.out.len() + answered.transaction.as_ref().map_or(0, |evaluated| evaluated.weight())
                });
                self.reply_bytes += self.execution.buffer.message_bytes();
            }
            CommandRun::Deferred => self.is_closed = true,
            CommandRun::Failed(_) | CommandRun::Needs(_) => {}
        }
        self.is_closed |= self.reply_bytes >= REPLIES_BYTES_MAX || self.batch.service.monotonic() >= self.until;
        ran
    }

    /// Runs a command, and undoes it unless it is `Done`. `is_extra` is true if the command is not an entry of the batch, and so has none
    /// of its latches yet.
    async fn try_command(&mut self, command: &Arc<QueuedCommand>, is_extra: bool) -> CommandRun {
        // True for the first command of the attempt. No other reply waits for it, so it may take long and write much.
        let is_first = self.index == 0 && !self.has_done_any;
        let rows_before = if is_first { 0 } else { self.execution.buffer.rows() };
        self.execution.buffer.begin_command();
        let ran = match self.compute(command, is_first).await {
            // The limit that was exceeded may be one on the whole transaction buffer.
            Err(Stop::Failed(ApiError::TooLarge(_))) if !is_first => CommandRun::Deferred,
            Err(Stop::Failed(why)) => CommandRun::Failed(why),
            Err(stop) if is_first => CommandRun::Needs(stop),
            Err(_) => CommandRun::Deferred,
            // An earlier transaction of this batch reports a row's version to its client, and this command would change that row.
            Ok(_) if self.execution.buffer.breaks_seal() => CommandRun::Deferred,
            Ok(_) if !is_first && self.has_outgrown(rows_before) => CommandRun::Deferred,
            // The command has used a key that another batch holds.
            Ok(_) if !self.latch_used_keys(if is_extra { None } else { Some(&command.keys) }) => CommandRun::Deferred,
            Ok(answered) => {
                let effect = self.execution.buffer.effect();
                match command.admit_effect(effect).await {
                    Ok(()) => return CommandRun::Done(answered, effect),
                    Err(why) => CommandRun::Failed(why),
                }
            }
        };
        self.execution.buffer.undo_command();
        ran
    }

    /// Whether the last command has added rows, and the buffer is now too large for a small transaction.
    fn has_outgrown(&self, rows_before: usize) -> bool {
        let rows = self.execution.buffer.rows();
        rows > rows_before && (rows > SMALL_KEYS_MAX || self.execution.buffer.bytes() > ROWS_BYTES_MAX)
    }

    /// Runs the command on this task. If that takes too long, starts it again on another thread. `is_first` is true for the first
    /// command of the attempt.
    async fn compute(&mut self, command: &Arc<QueuedCommand>, is_first: bool) -> Result<Option<Answered>, Stop> {
        command.admit().await?;
        let (attempts, buffer) = (self.attempts, &mut self.execution.buffer);
        attempts.load(&command.keys, buffer).await?;
        // A step is a unit of processor work. `Stop::Spent` means that the command needs more of them than an async task may take.
        let budget = Budget::of_steps(command.steps_max());
        let ran = command.run(buffer, attempts.local_copy(), attempts.pages(), &budget);
        self.slice.pause(ITEM_STEPS + command.steps_max() - budget.steps_left()).await;
        if !matches!(ran, Err(Stop::Spent)) {
            return ran;
        }
        buffer.undo_command();
        Box::pin(self.compute_on_thread(command, is_first)).await
    }

    /// Runs the command on another thread, on a copy of the buffer. The first command of the attempt (`is_first`) has until the
    /// batch's deadline, any other only `FOLLOWER_TIME`.
    async fn compute_on_thread(
        &mut self,
        command: &Arc<QueuedCommand>,
        is_first: bool,
    ) -> Result<Option<Answered>, Stop> {
        let (service, org) = (Arc::clone(&self.batch.service), self.batch.shard.org.clone());
        let deadline = if is_first { self.attempts.deadline.clone() } else { service.deadline(FOLLOWER_TIME) };
        // `since` is when the entry began to wait in the queue. Time up to the last wait for a majority does not count.
        let since = self.batch.entries().nth(self.index).map_or(Duration::ZERO, QueueEntry::waits_since);
        let since = since.max(*self.batch.executor().last_outage.lock());
        // Refuse a script that has already waited a whole timeout in the queue. Otherwise each of a queue of endless scripts would hold
        // the key for its full timeout. A batch that is large, or has had to wait or retry, is late for other reasons and is exempt.
        if is_first
            && command.has_script()
            && self.attempts.is_light()
            && self.attempts.refusals() == 0
            && service.monotonic() >= since + deadline.within
        {
            return Err(Stop::Waited);
        }
        // While this guard lives, plain writes of the shard bypass the schedule, so that they do not queue behind a long command.
        let _long = is_first.then(|| self.batch.executor().long_commands.add(self.batch.shard.clone()));
        let (command, mut buffer) = (Arc::clone(command), self.execution.buffer.clone());
        let (copy, pages) = (self.attempts.local_copy().clone(), Arc::clone(self.attempts.pages()));
        let work = move |budget: &Budget| Ok((command.run(&mut buffer, &copy, &pages, budget)?, buffer));
        let Some(entry) = self.batch.entry_mut(self.index) else { return Err(Stop::Waited) };
        let (answered, buffer) = tokio::select! {
            biased;
            () = entry.abandoned(), if is_first => return Err(client_left().into()),
            computed = service.compute(&org, &deadline, work) => computed?,
        };
        self.execution.buffer = buffer;
        Ok(answered)
    }

    /// Latches the keys that the last command has used beyond those that its entry has `named`. Returns false if another batch holds
    /// one of them. From then on, the entry also waits for those keys.
    fn latch_used_keys(&mut self, named: Option<&[Key]>) -> bool {
        let RunningBatch { shared, shard, latched, .. } = &mut *self.batch;
        // The keys are sorted, except for the two of a move, whose source comes first.
        let is_named = |key: &&Key| {
            named.is_some_and(|named| named.len() <= 2 && named.contains(key) || named.binary_search(key).is_ok())
        };
        let mut further = self.execution.buffer.used_keys().filter(|key| !is_named(key)).peekable();
        if further.peek().is_none() {
            return true;
        }
        let taken = shared.executor.schedule.lock().latch(latched, further.map(|key| LatchName::of(shard, key)));
        // `taken` has the latches that other batches hold. `named` is `None` for a waiter's pop, which has no entry to queue again.
        match latched.entries.get_mut(self.index).filter(|_| named.is_some()) {
            _ if taken.is_empty() => true,
            Some(ticketed) if ticketed.entry.requeues >= REQUEUES_MAX => true,
            Some(ticketed) => {
                ticketed.entry.requeues += 1;
                ticketed.latches.extend(taken);
                false
            }
            None => false,
        }
    }
}

/// A forwarded command's result, in the form that its receipt stores.
fn recorded(
    command: &QueuedCommand,
    mut answered: Option<Answered>,
    effect: CommandEffect,
    messages: Vec<Publication>,
) -> RecordedReply {
    let transaction = answered.as_mut().and_then(|answered| answered.transaction.take());
    let (error, out) = answered.map(|answered| (answered.error.map(str::to_owned), answered.out.freeze())).unzip();
    // What the origin still has to count against the org's limits: the keys used beyond those named, the messages, and the added bytes.
    let operations = effect.keys.saturating_sub(command.keys.len()) + messages.len();
    let growth = command.growth_by(effect);
    RecordedReply { out, error: error.flatten(), messages, operations, growth, transaction }
}

/// The approximate size of a reply in a receipt, in bytes.
fn recorded_bytes(reply: &RecordedReply) -> usize {
    reply.out.as_ref().map_or(0, bytes::Bytes::len)
        + reply.transaction.as_ref().map_or(0, |evaluated| evaluated.weight())
        + reply.messages.iter().map(Publication::weight).sum::<usize>()
}
