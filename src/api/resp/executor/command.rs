//! The executor's representation of a command, from the moment it is queued until its reply.
//!
//! - `QueuedCommand` is what to run, with the checks of its client's rights and its org's limits. It may run many times, because a batch
//!   (commands that share one conditional write) is executed again after a conflict. It is charged only once.
//! - `QueueEntry` is its position in the schedule, with the channel for its result. An entry waits for the *latches* (locks) of its keys.
//! - `ArrivedBatch` holds commands that another node, their *origin*, has forwarded to this one, the shard's *home*.
//!
//! An *edit* is a read-modify-write command on one key, such as `HSET`. A *step* is a unit of processor work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::batched_transaction::EvaluatedTransaction;
use crate::api::access::Want;
use crate::api::admission::budget::{Budget, ITEM_STEPS, SLICE_STEPS, SMALL_STEPS_MAX, Stop};
use crate::api::admission::work_memory::{AGREEMENT_COPIES, MemoryUse};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Address;
use crate::api::execution::local_copy::LocalCopy;
use crate::api::execution::pages::PageSupply;
use crate::api::execution::transaction_buffer::{CommandEffect, RowVersion, TransactionBuffer};
use crate::api::listening::presence::{client_hung_up, client_left};
use crate::api::resp::atomic::{BatchItem, CommandBatch};
use crate::api::resp::context::{Answered, Context};
use crate::api::resp::operation::{BlockingPop, Fetch, Single, Workspace};
use crate::api::resp::script::ScriptCall;
use crate::api::resp::sequence::SequenceTag;
use crate::store::transaction::Transaction;
use crate::traces::TraceSpan;
use crate::types::{Key, ShardId};

/// The most steps that a command may compute on an async task. The limit for edits is low, because many may run concurrently.
const EDIT_STEPS_MAX: usize = SMALL_STEPS_MAX + ITEM_STEPS;
const ATOMIC_STEPS_MAX: usize = 2 * SLICE_STEPS;

/// The result of a command. `None` if a pop has found nothing.
pub(super) type CommandResult = Result<Option<Answered>, ApiError>;

/// A command with all that is needed to run it, as often as its batch is attempted.
pub(super) struct QueuedCommand {
    pub(super) context: Context,
    pub(super) shard: ShardId,
    /// The keys that the command names, without duplicates. The key of an edit, or the key that a pop takes from, comes first.
    pub(super) keys: Vec<Key>,
    pub(super) work: CommandWork,
    /// How many operations were charged to the org's limits for this command. They are charged once, however often the command runs.
    charged: AtomicUsize,
    /// False for a forwarded command whose client may only read. If the command turns out to write, its origin refuses it.
    pub(super) may_write: bool,
}

pub(super) enum CommandWork {
    /// A read-modify-write command on one key. It makes the value longer by at most `growth` bytes.
    Edit { single: Single, growth: usize },
    /// One try of a blocking pop, on one of its keys or on all of its streams. `has_blocked` is true if the client is already waiting.
    Pop { pop: Arc<BlockingPop>, has_blocked: bool },
    /// Commands that run atomically. The reply is nil unless the `watched` keys still have these versions.
    Atomic { batch: CommandBatch, watched: BTreeMap<Key, RowVersion> },
    /// A transaction over HTTP, already charged to its org's limits. If it loses to other writers (it is *crowded out*), it leaves the
    /// executor, and the Paxos proposer evaluates it instead.
    Transaction { transaction: Transaction, permit: Arc<StartPermit> },
    /// Runs nothing, and only holds latches on behalf of a batch on another node. `granted` is notified once it has them. They are held
    /// until the receiver of the reply is dropped.
    Lease { granted: Arc<Notify> },
}

/// Decides the race between a command's first run and its client's timeout.
#[derive(Debug, Default)]
pub(super) struct StartPermit(AtomicU8);

impl StartPermit {
    const TAKEN: u8 = 1;
    const REVOKED: u8 = 2;

    /// Called before each run. Returns false if the command must not run any more.
    fn take(&self) -> bool {
        self.0.fetch_or(Self::TAKEN, Ordering::Relaxed) & Self::REVOKED == 0
    }

    /// Forbids further runs. Returns true if the command has never run.
    pub(super) fn revoke(&self) -> bool {
        self.0.fetch_or(Self::REVOKED, Ordering::Relaxed) & Self::TAKEN == 0
    }
}

impl QueuedCommand {
    pub(super) fn new(context: Context, shard: ShardId, keys: Vec<Key>, work: CommandWork) -> Arc<Self> {
        Self::with_rights(context, shard, keys, work, true)
    }

    /// Like `new`, for a command whose client may lack the right to write.
    pub(super) fn with_rights(
        context: Context,
        shard: ShardId,
        keys: Vec<Key>,
        work: CommandWork,
        may_write: bool,
    ) -> Arc<Self> {
        // A blocked pop was charged for its first try, and a transaction before it was queued.
        let charged = AtomicUsize::new(
            matches!(work, CommandWork::Pop { has_blocked: true, .. } | CommandWork::Transaction { .. }).into(),
        );
        Arc::new(Self { context, shard, keys, work, charged, may_write })
    }

    pub(super) fn has_script(&self) -> bool {
        self.scripts().next().is_some()
    }

    pub(super) fn scripts(&self) -> impl Iterator<Item = &ScriptCall> {
        let items = if let CommandWork::Atomic { batch, .. } = &self.work { &*batch.items } else { &[] };
        items.iter().filter_map(|item| if let BatchItem::Script(call) = item { Some(call) } else { None })
    }

    /// One try of a blocking pop on the key `from`. A move also names its target, and a read of streams names all its streams.
    pub(super) fn pop(context: Context, from: Address, pop: Arc<BlockingPop>, has_blocked: bool) -> Arc<Self> {
        let keys = if pop.wait.awaited.is_of_streams() {
            pop.wait.keys.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect()
        } else {
            let target = pop.wait.target.clone().filter(|target| *target != from.key);
            [from.key].into_iter().chain(target).collect()
        };
        Self::new(context, from.shard, keys, CommandWork::Pop { pop, has_blocked })
    }

    /// Whether this is a try on behalf of a blocked client.
    pub(super) fn is_waiter_try(&self) -> bool {
        matches!(self.work, CommandWork::Pop { has_blocked: true, .. })
    }

    /// The command's name in error messages.
    pub(super) fn name(&self) -> &'static str {
        match &self.work {
            CommandWork::Atomic { batch, .. } => batch.name(),
            CommandWork::Transaction { .. } => "the transaction",
            _ => "the command",
        }
    }

    pub(super) fn steps_max(&self) -> usize {
        if matches!(self.work, CommandWork::Atomic { .. }) { ATOMIC_STEPS_MAX } else { EDIT_STEPS_MAX }
    }

    /// The bytes that the command adds, if they are known before it runs.
    pub(super) fn growth(&self) -> Option<usize> {
        let CommandWork::Edit { growth: growth @ 1.., .. } = self.work else { return None };
        Some(self.keys.first()?.as_str().len().saturating_add(growth))
    }

    /// The bytes that the command has added, if they were not known before it ran.
    pub(super) fn growth_by(&self, effect: CommandEffect) -> Option<u64> {
        effect.growth.filter(|_| matches!(self.work, CommandWork::Atomic { .. } | CommandWork::Pop { .. }))
    }

    /// Whether the command is charged by what it has done, as scripts and transactions are. An edit is charged as one write of its
    /// growth, however large the value is.
    pub(super) fn is_charged_by_effect(&self) -> bool {
        matches!(self.work, CommandWork::Atomic { .. })
    }

    /// Whether the command is skipped once no client waits for its reply. Edits and pops are not skipped.
    fn ends_with_its_client(&self) -> bool {
        !matches!(self.work, CommandWork::Edit { .. } | CommandWork::Pop { .. })
    }

    /// Checks rights and limits before the command runs.
    pub(super) async fn admit(&self) -> Result<(), ApiError> {
        let caller = &self.context.caller;
        match &self.work {
            // The client's timeout has passed.
            CommandWork::Transaction { permit, .. } if !permit.take() => Err(waited_too_long()),
            CommandWork::Transaction { transaction, .. } if transaction.is_read() => {
                caller.check(Want::Read(&self.shard))
            }
            // Whether it writes is known only after it has run. `admit_effect` checks and charges that.
            CommandWork::Atomic { .. } => caller.check(Want::Read(&self.shard)),
            _ => {
                self.check_pop_client()?;
                self.charge(Want::Write(&self.shard), 1, self.growth().map(|bytes| bytes as u64)).await
            }
        }
    }

    /// Refuses a blocking pop whose client is no longer there to receive the element.
    pub(super) fn check_pop_client(&self) -> Result<(), ApiError> {
        let presence = self.context.caller.presence();
        match &self.work {
            CommandWork::Pop { has_blocked: true, .. } if presence.has_hung_up() => Err(client_hung_up()),
            CommandWork::Pop { has_blocked: false, .. } if presence.has_left() => Err(client_left()),
            _ => Ok(()),
        }
    }

    /// Checks rights and limits before the command is forwarded to another node.
    pub(super) async fn admit_to_forward(&self) -> Result<(), ApiError> {
        // A command that is charged by its effect will run elsewhere, so it is also charged here, one operation for each key it names.
        self.admit().await?;
        if self.is_charged_by_effect() {
            self.charge(Want::Read(&self.shard), self.keys.len(), None).await
        } else {
            Ok(())
        }
    }

    /// Checks rights and limits after the command has run. Each key counts as one operation, as it would in a command of its own.
    pub(super) async fn admit_effect(&self, effect: CommandEffect) -> Result<(), ApiError> {
        if self.is_charged_by_effect() && effect.keys > 0 {
            let want = if effect.writes { Want::Write(&self.shard) } else { Want::Read(&self.shard) };
            self.charge(want, effect.keys.max(self.keys.len()), None).await?;
        }
        match self.growth_by(effect) {
            Some(more) => self.context.caller.reserve_bytes(&self.shard, more, effect.only_moves).await,
            None => Ok(()),
        }
    }

    /// Checks the right, and charges the org for those of the `operations` that an earlier run has not paid for.
    async fn charge(&self, want: Want<'_>, operations: usize, growth: Option<u64>) -> Result<(), ApiError> {
        let unpaid = operations.saturating_sub(self.charged.load(Ordering::Relaxed));
        if unpaid == 0 {
            // The token may have been revoked in the meantime.
            return self.context.caller.check(want);
        }
        self.context.caller.let_through(want, &self.shard, unpaid, growth).await?;
        self.charged.store(operations, Ordering::Relaxed);
        Ok(())
    }

    /// Executes the command on a transaction buffer that covers its keys. After an error, the caller has to undo the command's changes.
    pub(super) fn run(
        &self,
        buffer: &mut TransactionBuffer,
        copy: &LocalCopy,
        pages: &Arc<PageSupply>,
        budget: &Budget,
    ) -> Result<Option<Answered>, Stop> {
        budget.pay(ITEM_STEPS)?;
        let Context { caller, keyspace, version, .. } = &self.context;
        // Loads a key that a script or `MULTI` uses without having named it.
        let fetch: Fetch<'_> = &|key, buffer| copy.load(key, caller, buffer, budget);
        let mut work = Workspace::new(buffer, budget, keyspace, pages, None);
        // Set below: whether a pop has found anything, the database that a `MULTI` selects, and the result of a transaction.
        let (mut has_answer, mut selects, mut transaction) = (true, None, None);
        let mut answered = Answered::unless_stopped(*version, |reply| match (&self.work, self.keys.first()) {
            (CommandWork::Atomic { batch, watched }, _) => {
                // Each version that is checked becomes a condition of the write, so a lagging copy cannot cause a wrong nil reply.
                if !watched.iter().all(|(key, version)| work.buffer.has_version(key, *version)) {
                    reply.nil_array();
                    return Ok(());
                }
                (work.unnamed, selects) = (Some((&copy.shard, fetch)), batch.selects);
                batch.run(&mut work, copy, caller, reply)
            }
            (CommandWork::Edit { single, .. }, Some(key)) => work.command(|work| single.apply(key, work, reply)),
            (CommandWork::Pop { pop, .. }, source) => {
                work.source = source;
                // A pop only removes or moves data, which is allowed even at the quota.
                work.buffer.set_freeing(true);
                work.command(|work| (pop.program)(work, reply)).map(|has_found| has_answer = has_found)
            }
            (CommandWork::Transaction { transaction: asked, .. }, _) => {
                EvaluatedTransaction::run(asked, work.buffer, budget)
                    .map(|evaluated| transaction = Some(Box::new(evaluated)))
            }
            (CommandWork::Edit { .. }, None) | (CommandWork::Lease { .. }, _) => Ok(()),
        })?;
        // An error among the replies of a transaction is not an error of `EXEC` itself.
        answered.error.take_if(|_| matches!(&self.work, CommandWork::Atomic { batch, .. } if batch.is_multi));
        // Reserve memory for replication's copies of the rows and for the reply now, so that a refusal comes before anything is written.
        pages.memory.hold(MemoryUse::Agreement, AGREEMENT_COPIES * buffer.bytes())?;
        let mut share = caller.answer_share(&self.shard.org);
        share.resize(answered.out.len())?;
        Ok(has_answer.then_some(Answered { share: Some(share), selects, transaction, ..answered }))
    }
}

/// The name of a latch. The schedule runs commands that need the same latch in order.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum LatchName {
    Key(Address),
    /// Orders one connection's *sequence*: its scripts, transactions and moves in flight. The number identifies the connection. Every latch
    /// belongs to one shard, so that every batch does too.
    Connection(ShardId, i64),
}

impl LatchName {
    pub(super) fn of(shard: &ShardId, key: &Key) -> Self {
        Self::Key(Address { shard: shard.clone(), key: key.clone() })
    }
}

/// An entry of the schedule: one command of a local client, or a batch that another node has forwarded.
pub(super) struct QueueEntry {
    pub(super) source: EntrySource,
    /// When the entry was queued, by the monotonic clock.
    pub(super) since: Duration,
    /// Set if the command is part of its connection's sequence.
    pub(super) sequence: Option<Arc<SequenceTag>>,
    /// The size of an edit's value in bytes, if its connection has just read it.
    pub(super) found: Option<usize>,
    /// The trace span of the wait. It ends when a batch starts to run the entry.
    pub(super) waiting: Option<TraceSpan>,
    /// The entry gets a batch of its own: it is a lease, or it was in a refused batch and may have caused the refusal.
    pub(super) is_alone: bool,
    /// The entry cannot be forwarded.
    pub(super) is_local_only: bool,
    /// How often the entry was queued again to wait for a key that it had not named.
    pub(super) requeues: u8,
}

/// Who waits for an entry, with the channel for its result: a client of this node, or another node that has forwarded commands.
pub(super) enum EntrySource {
    Client(Arc<QueuedCommand>, oneshot::Sender<CommandResult>),
    Origin(Box<ArrivedBatch>, oneshot::Sender<Result<(), ForwardError>>),
}

/// The commands that another node has forwarded for its clients.
pub(super) struct ArrivedBatch {
    /// The key of the receipt, the row in which the home records the replies.
    pub(super) receipt: Key,
    /// The batch's number among those that use this receipt.
    pub(super) number: u64,
    /// The hot keys that are the reason for forwarding.
    pub(super) hot: Vec<Key>,
    /// The bytes that remain of the org's quota on the origin.
    pub(super) bytes_left: Option<u64>,
    pub(super) commands: Vec<Arc<QueuedCommand>>,
}

/// Why a forwarded batch has left no receipt, as far as the home knows.
pub(super) enum ForwardError {
    /// The first command failed, and none has run.
    Failed(ApiError),
    /// The origin has to run the first command itself.
    Returned,
    /// The receipt's row does not allow the forwarded batch to run.
    Closed,
    /// The batch was not agreed on.
    Batch(ApiError),
}

impl QueueEntry {
    pub(super) fn new(source: EntrySource, since: Duration) -> Self {
        Self {
            source,
            since,
            sequence: None,
            found: None,
            waiting: None,
            is_alone: false,
            is_local_only: false,
            requeues: 0,
        }
    }

    pub(super) fn commands(&self) -> &[Arc<QueuedCommand>] {
        match &self.source {
            EntrySource::Client(command, _) => std::slice::from_ref(command),
            EntrySource::Origin(forwarded_batch, _) => &forwarded_batch.commands,
        }
    }

    pub(super) fn is_lease(&self) -> bool {
        self.commands().first().is_some_and(|command| matches!(command.work, CommandWork::Lease { .. }))
    }

    /// Since when the entry has been waiting, not counting the wait for earlier commands of its own connection.
    pub(super) fn waits_since(&self) -> Duration {
        self.sequence.as_ref().map_or(self.since, |sequence| sequence.last_reply().max(self.since))
    }

    /// Whether the entry should no longer run. That holds for a script or transaction whose connection was killed or whose client has
    /// given up. In a shard with workers, it also holds for any command that has waited beyond the usual timeout and whose client has
    /// left, because the client library may have sent the command again.
    pub(super) fn is_abandoned(&self) -> bool {
        let EntrySource::Client(command, answer) = &self.source else { return false };
        let Context { caller, shared, .. } = &command.context;
        (command.ends_with_its_client() && answer.is_closed())
            || (shared.workers.has_any()
                && caller.monotonic() >= self.since + caller.timeout(None)
                && shared.workers.has_any_in(&command.shard)
                && caller.presence().has_left())
    }

    /// Fails the entry with an error that none of its commands has caused.
    pub(super) fn fail(self, why: ApiError) {
        // A client that has disconnected needs no reply.
        match self.source {
            EntrySource::Client(_, answer) => drop(answer.send(Err(why))),
            EntrySource::Origin(_, answer) => drop(answer.send(Err(ForwardError::Batch(why)))),
        }
    }

    /// Waits until the entry's client abandons it, or its origin cancels it.
    pub(super) async fn abandoned(&mut self) {
        match &mut self.source {
            EntrySource::Client(command, answer) if command.ends_with_its_client() => answer.closed().await,
            EntrySource::Client(..) => std::future::pending().await,
            EntrySource::Origin(_, answer) => answer.closed().await,
        }
    }
}

pub(super) fn waited_too_long() -> ApiError {
    ApiError::Busy(
        "the transaction waited for others on the same keys until its time was over; nothing was written".to_owned(),
    )
}

pub(super) fn ended_early() -> ApiError {
    ApiError::Internal { detail: "the command's batch ended early".to_owned(), written: Written::Unknown }
}
