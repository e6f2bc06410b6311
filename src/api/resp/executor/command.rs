//! A command as the executor has it, and the way of its reply.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::batched_transaction::DraftedTransaction;
use crate::api::access::Want;
use crate::api::admission::budget::{Budget, ITEM_STEPS, SLICE_STEPS, SMALL_STEPS_MAX, Stop};
use crate::api::admission::work_memory::{AGREEMENT_COPIES, MemoryUse};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Address;
use crate::api::execution::local_copy::LocalCopy;
use crate::api::execution::pages::PageSupply;
use crate::api::execution::transaction_buffer::{CommandEffect, RowVersion, Scratch};
use crate::api::listening::presence::{client_hung_up, client_left};
use crate::api::resp::atomic::{BatchItem, CommandBatch};
use crate::api::resp::context::{Answered, Context};
use crate::api::resp::operation::{BlockingPop, Fetch, Single, Workspace};
use crate::api::resp::script::ScriptCall;
use crate::api::resp::sequence::SequenceTag;
use crate::store::transaction::Transaction;
use crate::traces::TraceSpan;
use crate::types::{Key, ShardId};

/// The most work of a command that is done on a task that serves. There may be many edits side by side.
const EDIT_STEPS_MAX: usize = SMALL_STEPS_MAX + ITEM_STEPS;
const ATOMIC_STEPS_MAX: usize = 2 * SLICE_STEPS;

/// How a command has ended. None where a pop has found nothing.
pub(super) type CommandResult = Result<Option<Answered>, ApiError>;

pub(super) struct QueuedCommand {
    pub(super) context: Context,
    pub(super) shard: ShardId,
    /// Those that it names, each once. The key of an edit, and the one that a pop takes from, come first.
    pub(super) keys: Vec<Key>,
    pub(super) work: CommandWork,
    /// How many operations its org's limits have counted for it. Each counts once, however often it runs.
    charged: AtomicUsize,
    /// False for a shipped command whose client may only read. Its origin refuses it if it turns out to write.
    pub(super) may_write: bool,
}

pub(super) enum CommandWork {
    /// It makes the value longer by `growth` bytes at most.
    Edit { single: Single, growth: usize },
    /// One try, at one of its keys or at all of its streams. The client `has_blocked` if it is not the first.
    Pop { pop: Arc<BlockingPop>, has_blocked: bool },
    /// It answers nil unless the `watched` keys have these versions.
    Atomic { batch: CommandBatch, watched: BTreeMap<Key, RowVersion> },
    /// Its org's limits have counted it. If it ends as crowded out, its proposer works it out.
    Transaction { transaction: Transaction, permit: Arc<StartPermit> },
    /// Nothing but its latches, for a batch on another node. It keeps them until its answer is no longer waited for.
    Lease { granted: Arc<Notify> },
}

/// Decides between a command's first run and its client's timeout.
#[derive(Debug, Default)]
pub(super) struct StartPermit(AtomicU8);

impl StartPermit {
    const TAKEN: u8 = 1;
    const REVOKED: u8 = 2;

    /// Before each run. False if it must not run any more.
    fn take(&self) -> bool {
        self.0.fetch_or(Self::TAKEN, Ordering::Relaxed) & Self::REVOKED == 0
    }

    /// True if it has never run.
    pub(super) fn revoke(&self) -> bool {
        self.0.fetch_or(Self::REVOKED, Ordering::Relaxed) & Self::TAKEN == 0
    }
}

impl QueuedCommand {
    pub(super) fn new(context: Context, shard: ShardId, keys: Vec<Key>, work: CommandWork) -> Arc<Self> {
        Self::with_rights(context, shard, keys, work, true)
    }

    pub(super) fn with_rights(
        context: Context,
        shard: ShardId,
        keys: Vec<Key>,
        work: CommandWork,
        may_write: bool,
    ) -> Arc<Self> {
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

    pub(super) fn pop(context: Context, from: Address, pop: Arc<BlockingPop>, has_blocked: bool) -> Arc<Self> {
        let keys = if pop.wait.awaited.is_of_streams() {
            pop.wait.keys.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect()
        } else {
            let target = pop.wait.target.clone().filter(|target| *target != from.key);
            [from.key].into_iter().chain(target).collect()
        };
        Self::new(context, from.shard, keys, CommandWork::Pop { pop, has_blocked })
    }

    /// Whether it is a try for a client that is blocked.
    pub(super) fn is_of_waiter(&self) -> bool {
        matches!(self.work, CommandWork::Pop { has_blocked: true, .. })
    }

    /// What errors call it.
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

    /// The bytes that it is known to add, before it has run.
    pub(super) fn growth(&self) -> Option<usize> {
        let CommandWork::Edit { growth: growth @ 1.., .. } = self.work else { return None };
        Some(self.keys.first()?.as_str().len().saturating_add(growth))
    }

    /// The bytes that it has turned out to add, if they were not known before.
    pub(super) fn growth_by(&self, effect: CommandEffect) -> Option<u64> {
        effect.growth.filter(|_| matches!(self.work, CommandWork::Atomic { .. } | CommandWork::Pop { .. }))
    }

    /// A script or a transaction is known by what it has done. An edit counts as one write of its growth, however large the value is.
    pub(super) fn is_charged_by_effect(&self) -> bool {
        matches!(self.work, CommandWork::Atomic { .. })
    }

    /// Whether it is left out once nobody waits for its answer. Edits are carried out all the same.
    fn ends_with_its_client(&self) -> bool {
        !matches!(self.work, CommandWork::Edit { .. } | CommandWork::Pop { .. })
    }

    /// Refuses it before it runs.
    pub(super) async fn admit(&self) -> Result<(), ApiError> {
        let guest = &self.context.guest;
        match &self.work {
            CommandWork::Transaction { permit, .. } if !permit.take() => Err(waited_too_long()),
            CommandWork::Transaction { transaction, .. } if transaction.is_read() => {
                guest.check(Want::Read(&self.shard))
            }
            CommandWork::Atomic { .. } => guest.check(Want::Read(&self.shard)),
            _ => {
                self.check_taker()?;
                self.charge(Want::Write(&self.shard), 1, self.growth().map(|bytes| bytes as u64)).await
            }
        }
    }

    /// Refuses a blocking pop whose element nobody would get.
    pub(super) fn check_taker(&self) -> Result<(), ApiError> {
        let presence = self.context.guest.presence();
        match &self.work {
            CommandWork::Pop { has_blocked: true, .. } if presence.has_hung_up() => Err(client_hung_up()),
            CommandWork::Pop { has_blocked: false, .. } if presence.has_left() => Err(client_left()),
            _ => Ok(()),
        }
    }

    /// Refuses it before it runs on another node.
    pub(super) async fn admit_to_ship(&self) -> Result<(), ApiError> {
        self.admit().await?;
        if self.is_charged_by_effect() {
            self.charge(Want::Read(&self.shard), self.keys.len(), None).await
        } else {
            Ok(())
        }
    }

    /// Refuses it after it has run. Each key counts as an operation, as it would alone.
    pub(super) async fn admit_effect(&self, effect: CommandEffect) -> Result<(), ApiError> {
        if self.is_charged_by_effect() && effect.keys > 0 {
            let want = if effect.writes { Want::Write(&self.shard) } else { Want::Read(&self.shard) };
            self.charge(want, effect.keys.max(self.keys.len()), None).await?;
        }
        match self.growth_by(effect) {
            Some(more) => self.context.guest.reserve_bytes(&self.shard, more, effect.only_moves).await,
            None => Ok(()),
        }
    }

    async fn charge(&self, want: Want<'_>, operations: usize, growth: Option<u64>) -> Result<(), ApiError> {
        let unpaid = operations.saturating_sub(self.charged.load(Ordering::Relaxed));
        if unpaid == 0 {
            // A token may have been taken back meanwhile.
            return self.context.guest.check(want);
        }
        self.context.guest.let_through(want, &self.shard, unpaid, growth).await?;
        self.charged.store(operations, Ordering::Relaxed);
        Ok(())
    }

    /// Works it out on a scratch that covers its keys. What it leaves there is to be undone if it stops.
    pub(super) fn run(
        &self,
        scratch: &mut Scratch,
        copy: &LocalCopy,
        pages: &Arc<PageSupply>,
        budget: &Budget,
    ) -> Result<Option<Answered>, Stop> {
        budget.pay(ITEM_STEPS)?;
        let Context { guest, keyspace, version, .. } = &self.context;
        let fetch: Fetch<'_> = &|key, scratch| copy.load(key, guest, scratch, budget);
        let mut work = Workspace::new(scratch, budget, keyspace, pages, None);
        let (mut has_answer, mut selects, mut transaction) = (true, None, None);
        let mut answered = Answered::unless_stopped(*version, |reply| match (&self.work, self.keys.first()) {
            (CommandWork::Atomic { batch, watched }, _) => {
                // Each of them becomes a condition, so a copy that lags tells no wrong nil.
                if !watched.iter().all(|(key, version)| work.scratch.has_version(key, *version)) {
                    reply.nil_array();
                    return Ok(());
                }
                (work.unnamed, selects) = (Some((&copy.shard, fetch)), batch.selects);
                batch.run(&mut work, copy, guest, reply)
            }
            (CommandWork::Edit { single, .. }, Some(key)) => work.command(|work| single.apply(key, work, reply)),
            (CommandWork::Pop { pop, .. }, source) => {
                work.source = source;
                work.scratch.set_freeing(true);
                work.command(|work| (pop.program)(work, reply)).map(|has_found| has_answer = has_found)
            }
            (CommandWork::Transaction { transaction: asked, .. }, _) => {
                DraftedTransaction::run(asked, work.scratch, budget)
                    .map(|drafted| transaction = Some(Box::new(drafted)))
            }
            (CommandWork::Edit { .. }, None) | (CommandWork::Lease { .. }, _) => Ok(()),
        })?;
        // An error among its answers is none of `EXEC`.
        answered.error.take_if(|_| matches!(&self.work, CommandWork::Atomic { batch, .. } if batch.is_multi));
        // Before anything is written.
        pages.memory.hold(MemoryUse::Agreement, AGREEMENT_COPIES * scratch.bytes())?;
        let mut share = guest.answer_share(&self.shard.org);
        share.resize(answered.out.len())?;
        Ok(has_answer.then_some(Answered { share: Some(share), selects, transaction, ..answered }))
    }
}

/// What the schedule orders commands by.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum LatchName {
    Key(Address),
    /// For the commands of this connection that follow each other. Each latch is of one shard, and so each batch is.
    Connection(ShardId, i64),
}

impl LatchName {
    pub(super) fn of(shard: &ShardId, key: &Key) -> Self {
        Self::Key(Address { shard: shard.clone(), key: key.clone() })
    }
}

/// What stands in the schedule.
pub(super) struct QueueEntry {
    pub(super) source: EntrySource,
    /// By the monotonic clock.
    pub(super) since: Duration,
    pub(super) sequence: Option<Arc<SequenceTag>>,
    /// The bytes of an edit's value, if its connection has just looked.
    pub(super) found: Option<usize>,
    /// Until a batch takes it up.
    pub(super) waiting: Option<TraceSpan>,
    /// A batch with it was refused, maybe for its sake. It is agreed on by itself.
    pub(super) is_alone: bool,
    /// It cannot be shipped.
    pub(super) stays: bool,
    /// How often it went back to wait for a key that it had not named.
    pub(super) requeues: u8,
}

pub(super) enum EntrySource {
    Client(Arc<QueuedCommand>, oneshot::Sender<CommandResult>),
    Origin(Box<ArrivedShipment>, oneshot::Sender<Result<(), ShipmentError>>),
}

/// Commands of another node's clients.
pub(super) struct ArrivedShipment {
    pub(super) receipt: Key,
    pub(super) number: u64,
    pub(super) hot: Vec<Key>,
    /// What the org's quota on the origin leaves.
    pub(super) bytes_left: Option<u64>,
    pub(super) commands: Vec<Arc<QueuedCommand>>,
}

/// Why a home has written no receipt, as far as it knows.
pub(super) enum ShipmentError {
    /// The first command failed, and none has run.
    Failed(ApiError),
    /// The first command is for the origin to run.
    Returned,
    /// The row does not let the shipment run.
    Closed,
    /// The batch was not agreed on.
    Batch(ApiError),
}

impl QueueEntry {
    pub(super) fn new(source: EntrySource, since: Duration) -> Self {
        Self { source, since, sequence: None, found: None, waiting: None, is_alone: false, stays: false, requeues: 0 }
    }

    pub(super) fn commands(&self) -> &[Arc<QueuedCommand>] {
        match &self.source {
            EntrySource::Client(command, _) => std::slice::from_ref(command),
            EntrySource::Origin(shipment, _) => &shipment.commands,
        }
    }

    pub(super) fn is_lease(&self) -> bool {
        self.commands().first().is_some_and(|command| matches!(command.work, CommandWork::Lease { .. }))
    }

    /// Since when it waits for others than the earlier commands of its own connection.
    pub(super) fn waits_since(&self) -> Duration {
        self.sequence.as_ref().map_or(self.since, |sequence| sequence.last_reply().max(self.since))
    }

    /// Whether it is a script or a transaction whose connection was killed, or whose client has given up. So is any command beside
    /// workers that has waited beyond its usual time, once its client has left: the library may have sent it again.
    pub(super) fn is_abandoned(&self) -> bool {
        let EntrySource::Client(command, answer) = &self.source else { return false };
        let Context { guest, shared, .. } = &command.context;
        (command.ends_with_its_client() && answer.is_closed())
            || (shared.workers.has_any()
                && guest.monotonic() >= self.since + guest.timeout(None)
                && shared.workers.has_any_in(&command.shard)
                && guest.presence().has_left())
    }

    /// Ends it with an error that is not a command's own.
    pub(super) fn fail(self, why: ApiError) {
        // Who has gone needs no answer.
        match self.source {
            EntrySource::Client(_, answer) => drop(answer.send(Err(why))),
            EntrySource::Origin(_, answer) => drop(answer.send(Err(ShipmentError::Batch(why)))),
        }
    }

    /// Waits until it is abandoned, or its origin has taken it back.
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
