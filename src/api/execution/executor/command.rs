//! A command as the executor sees it: what to run, and the checks of its client's rights and its org's limits.
//!
//! The executor runs commands in *batches*, which share one conditional write. After a conflict a batch is executed again, so a command may
//! run many times. It is charged to its org only once.
//!
//! - A command that is *forwarded* runs on another node, the *home*, for a client of its *origin*.
//! - A *try* is one non-blocking run of a blocking pop.
//! - A `Stop` interrupts a command: it has failed, or it has to be run again with more pages, memory or time.
//! - A *step* is a unit of CPU work.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};

use bytes::Bytes;
use outrigger_log::IsUnwanted;
use tokio::sync::Notify;

use super::batched_transaction::EvaluatedTransaction;
use super::forwarded_batch::{FORWARDED_BYTES_MAX, ForwardedCommand, ForwardedKeyspace, ForwardedWork};
use super::response::CommandResponse;
use crate::api::access::Permission;
use crate::api::access::caller::{ByteLimits, Caller, QuotaCharge};
use crate::api::access::limits::replaced_key;
use crate::api::admission::budget::{Budget, ITEM_STEPS, SLICE_STEPS, SMALL_STEPS_MAX, Stop};
use crate::api::admission::work_memory::{MemoryUse, replication_bytes};
use crate::api::error::{ApiError, Written};
use crate::api::execution::local_copy::LocalCopy;
use crate::api::execution::pages::RequestResources;
use crate::api::execution::transaction_buffer::{CommandEffect, TransactionBuffer};
use crate::api::listening::presence::{client_disconnected, client_hung_up};
use crate::store::WritePriority;
use crate::store::transaction::{SMALL_KEYS_MAX, Transaction};
use crate::store::update::{Outcome, Update};
use crate::traces::SpanParent;
use crate::types::{Key, ShardId, Value};

/// The most steps that a command may compute on an async task. The limit for edits is low, because many may run concurrently.
const EDIT_STEPS_MAX: usize = SMALL_STEPS_MAX + ITEM_STEPS;
const ATOMIC_STEPS_MAX: usize = 2 * SLICE_STEPS;

// Generous estimates of what the encoding adds to a key, to an item of an HTTP transaction, and to a command.
const KEY_FRAMING_BYTES: usize = 16;
const ITEM_FRAMING_BYTES: usize = 64;
const COMMAND_FRAMING_BYTES: usize = 512;
/// Allows for a key being sent several times, for example as named, as watched and as hot.
const KEY_COPIES: usize = 4;

/// The result of a command. `None` if a pop has found nothing.
pub(in crate::api) type CommandResult = Result<Option<CommandResponse>, ApiError>;

/// A command with all that is needed to run it, as often as its batch is attempted.
pub(in crate::api) struct QueuedCommand {
    pub(in crate::api) caller: Caller,
    /// The parent of the batch's spans, if the command is traced.
    pub(in crate::api) span: Option<SpanParent>,
    pub(in crate::api) shard: ShardId,
    /// The keys that the command names, without duplicates. The key of an edit, or the key that a pop takes from, comes first.
    pub(in crate::api) keys: Vec<Key>,
    pub(super) work: CommandWork,
    /// How many operations were charged to the org's limits for this command. They are charged once, however often the command runs.
    charged: AtomicUsize,
    quota_charge: parking_lot::Mutex<QuotaCharge>,
    /// False for a forwarded command whose client may only read. If it turns out to write, the home undoes it and hands it back to its
    /// origin (`forwarded_execution.rs`).
    pub(in crate::api) may_write: bool,
    /// Another node has forwarded it. If it writes, its reply is replicated too, in a receipt.
    pub(super) is_forwarded: bool,
    /// For a command on one key: the size of the key's value when it was queued, if that is known.
    pub(in crate::api) stored_bytes: Option<usize>,
    /// If a home runs it without writing, its response is to have the versions that it has read.
    pub(in crate::api) wants_versions: bool,
    /// No later command of its batch may write what it writes, and its response is to name those keys.
    pub(in crate::api) wants_sole_writes: bool,
    /// It may take something that only its reply hands over, as a pop does, or it puts that back. So it waits for the outcome of
    /// its write (`overdue.rs`).
    pub(in crate::api) takes: bool,
    /// On the log: see [`outrigger_log::Command::is_unwanted`].
    pub(in crate::api) is_unwanted: Option<IsUnwanted>,
    /// The shard has a [worker](super::workers) on the node of its client.
    pub(in crate::api) is_beside_worker: bool,
}

pub(in crate::api) enum CommandWork {
    Dialect(CommandKind, Box<dyn DialectCommand>),
    /// Explicit conditions and changes, as in `/v1/txn`. They are already charged to their org's limits.
    Transaction {
        transaction: Transaction,
        permit: Arc<StartPermit>,
    },
    /// Runs nothing, and only holds latches (key locks) on behalf of a batch on another node. `granted` is notified once it has them. They
    /// are held until the receiver of the reply is dropped.
    Lease {
        granted: Arc<Notify>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum CommandKind {
    /// Reads this node's copy, with the writes before it in its batch. The batch does not depend on what it has read.
    LocalRead,
    /// A `Read` if a write follows it in its batch. Otherwise the batch does not depend on it (`fresh_reads.rs`).
    FreshRead,
    /// A linearizable read.
    Read,
    /// Writes one key. If it stores anything, that is at most `growth` bytes.
    Edit { growth: Option<u64> },
    /// One try of a blocking pop. `has_blocked` is true if the client is already waiting.
    Pop { has_blocked: bool },
    /// A `MULTI`, a script, or a command such as `RENAME`.
    Atomic,
    /// Publishes a message, once the writes before it have taken effect.
    Publish,
}

/// The part of a command that only its dialect understands.
pub(in crate::api) trait DialectCommand: Send + Sync {
    /// Executes `command`, whose work this is. `None` if a pop has found nothing.
    fn run(
        &self,
        command: &QueuedCommand,
        buffer: &mut TransactionBuffer,
        copy: &LocalCopy,
        resources: &Arc<RequestResources>,
        budget: &Budget,
    ) -> Result<Option<CommandResponse>, Stop>;

    /// Its name in error messages.
    fn name(&self) -> &'static str;

    /// The texts of its scripts.
    fn scripts(&self) -> Vec<&Bytes>;

    /// The size of its arguments when packed. `None` if it cannot be forwarded.
    fn packed_bytes(&self) -> Option<usize>;

    fn pack(&self, command: &QueuedCommand) -> Option<ForwardedCommand>;

    /// For a blocking pop: a try for its waiting client, if one of its keys seems to have an element.
    fn try_if_ready(&self, command: &QueuedCommand, values: ValueLookup<'_>) -> Option<QueuedCommand>;

    /// For a blocking pop: see [`outrigger_log::Awaited::keys`].
    fn awaited(&self) -> Vec<(Key, Bytes)>;

    /// For a blocking pop with this reply: the command that puts its elements back. `None` if it removed none.
    fn undo(&self, command: &QueuedCommand, reply: &[u8]) -> Option<QueuedCommand>;

    /// The command as an update that the proposer can evaluate within a round, if it is one.
    fn as_update(&self) -> Option<&Update>;

    /// The reply, if that update has had this outcome.
    fn reply_to_update(&self, outcome: &Outcome) -> CommandResponse;
}

/// Gives a key's value, or that it has none. The outer `None` means that it is not at hand.
pub(in crate::api) type ValueLookup<'a> = &'a dyn Fn(&Key) -> Option<Option<Value>>;

/// Decides the race between a command's first run and its client's timeout.
#[derive(Debug, Default)]
pub(in crate::api) struct StartPermit(AtomicU8);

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
    pub(in crate::api) fn new(caller: Caller, shard: ShardId, keys: Vec<Key>, work: CommandWork) -> Self {
        let command = Self {
            caller,
            span: None,
            shard,
            keys,
            work,
            charged: AtomicUsize::new(0),
            quota_charge: parking_lot::Mutex::default(),
            may_write: true,
            is_forwarded: false,
            stored_bytes: None,
            wants_versions: false,
            wants_sole_writes: false,
            takes: false,
            is_unwanted: None,
            is_beside_worker: false,
        };
        // A blocked pop was charged for its first try, and a transaction before it was queued.
        if command.is_blocked_pop_retry() || command.kind().is_none() { command.prepaid() } else { command }
    }

    /// For a write of one key that is already charged to its org's limits.
    pub(in crate::api) fn prepaid(self) -> Self {
        Self { charged: AtomicUsize::new(1), ..self }
    }

    /// `None` for a transaction or a lease.
    pub(in crate::api) fn kind(&self) -> Option<CommandKind> {
        if let CommandWork::Dialect(kind, _) = self.work { Some(kind) } else { None }
    }

    pub(super) fn is_local_read(&self) -> bool {
        self.kind() == Some(CommandKind::LocalRead)
    }

    pub(super) fn is_quorum_read(&self) -> bool {
        self.kind() == Some(CommandKind::Read)
    }

    pub(super) fn is_fresh_read(&self) -> bool {
        self.kind() == Some(CommandKind::FreshRead)
    }

    /// Whether it is a read that gets an answer without a majority.
    pub(super) fn is_local_or_fresh_read(&self) -> bool {
        self.is_local_read() || self.is_fresh_read()
    }

    /// The keys whose latches the command needs.
    pub(super) fn latched_keys(&self) -> &[Key] {
        if self.is_local_or_fresh_read() { &[] } else { &self.keys }
    }

    pub(in crate::api::execution) fn scripts(&self) -> Vec<&Bytes> {
        if let CommandWork::Dialect(_, command) = &self.work { command.scripts() } else { Vec::new() }
    }

    /// Whether the proposer can evaluate the command within a round, where no other write comes between its read and its write.
    pub(super) fn fits_proposer(&self) -> bool {
        match &self.work {
            CommandWork::Dialect(_, command) => command.as_update().is_some(),
            // The rounds of a read of several busy keys would only fight with their writers.
            CommandWork::Transaction { transaction, .. } => !transaction.is_read() || self.keys.len() == 1,
            CommandWork::Lease { .. } => false,
        }
    }

    /// See [`DialectCommand::try_if_ready`].
    pub(super) fn try_if_ready(&self, values: ValueLookup<'_>) -> Option<Self> {
        if let CommandWork::Dialect(_, command) = &self.work { command.try_if_ready(self, values) } else { None }
    }

    /// See [`DialectCommand::awaited`].
    pub(in crate::api::execution) fn awaited(&self) -> Vec<(Key, Bytes)> {
        if let CommandWork::Dialect(_, command) = &self.work { command.awaited() } else { Vec::new() }
    }

    /// See [`DialectCommand::undo`].
    pub(in crate::api::execution) fn undo(&self, reply: &[u8]) -> Option<Self> {
        if let CommandWork::Dialect(_, command) = &self.work { command.undo(self, reply) } else { None }
    }

    /// Whether this is a try on behalf of a blocked client.
    pub(super) fn is_blocked_pop_retry(&self) -> bool {
        self.kind() == Some(CommandKind::Pop { has_blocked: true })
    }

    /// The command's name in error messages.
    pub(super) fn name(&self) -> &'static str {
        if let CommandWork::Dialect(_, command) = &self.work { command.name() } else { "the transaction" }
    }

    pub(in crate::api::execution) fn steps_max(&self) -> usize {
        if self.is_atomic() || self.keys.len() > SMALL_KEYS_MAX { ATOMIC_STEPS_MAX } else { EDIT_STEPS_MAX }
    }

    /// The bytes that the command adds, if they are known before it runs.
    pub(super) fn growth(&self) -> Option<u64> {
        if let CommandKind::Edit { growth } = self.kind()? { growth } else { None }
    }

    /// The bytes that the command has added, if they were not known before it ran.
    pub(in crate::api::execution) fn actual_growth(&self, effect: CommandEffect) -> Option<u64> {
        effect.growth.filter(|_| matches!(self.kind(), Some(CommandKind::Atomic | CommandKind::Pop { .. })))
    }

    /// How full a disk or a quota may be for a run with this effect.
    pub(in crate::api::execution) fn priority(&self, effect: CommandEffect) -> WritePriority {
        // What a pop has taken must be able to go back.
        if !effect.writes || self.caller.is_undoing() {
            return WritePriority::Removal;
        }
        let CommandWork::Dialect(kind, command) = &self.work else {
            return if effect.adds_no_data { WritePriority::Removal } else { WritePriority::NewData };
        };
        let is_bookkeeping = match (kind, command.as_update()) {
            (_, Some(update)) => return WritePriority::of_update(update, self.is_beside_worker),
            (CommandKind::Edit { growth: None }, _) => return WritePriority::Removal,
            // By itself, an entry of a stream is a job. Among other writes, it is a job's event or result.
            (CommandKind::Edit { .. }, _) => effect.is_bookkeeping && !effect.adds_to_stream,
            _ if effect.adds_no_data => return WritePriority::Removal,
            _ => effect.is_bookkeeping,
        };
        WritePriority::of_addition(is_bookkeeping, self.is_beside_worker)
    }

    /// Whether this is `Atomic` work, such as a script or a `MULTI`. Only its run shows what it reads and writes, so it is charged to its
    /// org afterwards. Other work is charged beforehand.
    pub(super) fn is_atomic(&self) -> bool {
        self.kind() == Some(CommandKind::Atomic)
    }

    /// Whether the command is skipped once no client waits for its reply. Edits and pops are not skipped.
    pub(super) fn is_cancelled_on_disconnect(&self) -> bool {
        !matches!(self.kind(), Some(CommandKind::Edit { .. } | CommandKind::Pop { .. }))
    }

    /// Checks rights and limits before the command runs.
    pub(super) async fn admit(&self) -> Result<(), ApiError> {
        let may_read = Permission::Read(&self.shard);
        match &self.work {
            // The client's timeout has passed.
            CommandWork::Transaction { permit, .. } if !permit.take() => Err(queue_timeout_error()),
            CommandWork::Transaction { transaction, .. } if transaction.is_read() => self.caller.check(may_read),
            // Whether it writes is known only after it has run. `admit_effect` checks and charges that.
            CommandWork::Dialect(CommandKind::Atomic, _) => self.caller.check(may_read),
            // It is prepaid, and its run checks the right.
            CommandWork::Dialect(CommandKind::Publish, _) => Ok(()),
            CommandWork::Dialect(CommandKind::LocalRead | CommandKind::FreshRead | CommandKind::Read, _) => {
                self.charge(may_read, self.keys.len(), None).await
            }
            _ => {
                self.check_pop_client()?;
                let operations = 1;
                // On the log, the leader checks the quotas.
                let growth = self.growth().filter(|_| self.caller.service().engine.get().is_none());
                self.charge(Permission::Write(&self.shard), operations, growth).await
            }
        }
    }

    /// Refuses a blocking pop whose client is no longer there to receive the element. A client that is already waiting counts as gone once
    /// it has ended its input, by closing its sending side. The first try is refused only if the client is fully disconnected.
    pub(super) fn check_pop_client(&self) -> Result<(), ApiError> {
        let presence = self.caller.client_probe();
        match self.kind() {
            Some(CommandKind::Pop { has_blocked: true }) if presence.has_hung_up() => Err(client_hung_up()),
            Some(CommandKind::Pop { has_blocked: false }) if presence.is_disconnected() => Err(client_disconnected()),
            _ => Ok(()),
        }
    }

    /// Checks rights and limits before the command is forwarded to another node.
    pub(in crate::api) async fn admit_to_forward(&self) -> Result<(), ApiError> {
        self.admit().await?;
        // `Atomic` work is charged after it has run, but it will run elsewhere. So charge one operation for each key that it names.
        if self.is_atomic() { self.charge(Permission::Read(&self.shard), self.keys.len(), None).await } else { Ok(()) }
    }

    /// Checks rights and limits after the command has run. Each key counts as one operation, as it would in a command of its own.
    pub(super) async fn admit_effect(&self, effect: CommandEffect) -> Result<(), ApiError> {
        if self.is_atomic() && effect.keys > 0 {
            let permission = if effect.writes { Permission::Write(&self.shard) } else { Permission::Read(&self.shard) };
            self.charge(permission, effect.keys.max(self.keys.len()), None).await?;
        }
        if let Some(growth) = self.actual_growth(effect) {
            // Release what an earlier run holds.
            *self.quota_charge.lock() = QuotaCharge::default();
            let charge = self.caller.reserve_bytes(&self.shard, growth, self.priority(effect)).await?;
            *self.quota_charge.lock() = charge;
        }
        Ok(())
    }

    /// At the origin: returns the limits for [`Self::hold_quotas`], once a cache has room for the command.
    pub(in crate::api::execution) async fn wait_for_room(&self) -> Option<ByteLimits> {
        match self.kind()? {
            CommandKind::Edit { growth: Some(_) } | CommandKind::Atomic if self.caller.is_cache(&self.shard) => {
                Box::pin(self.caller.wait_for_cache(&self.shard, self.growth())).await
            }
            CommandKind::Edit { growth: Some(_) } | CommandKind::Atomic | CommandKind::Pop { .. } => {
                self.caller.byte_limits(&self.shard)
            }
            _ => None,
        }
    }

    /// At the leader, after a run that has written.
    pub(in crate::api::execution) async fn hold_quotas(
        &self,
        limits: &ByteLimits,
        effect: CommandEffect,
    ) -> Result<QuotaCharge, ApiError> {
        let (growth, priority) = match (self.growth(), self.actual_growth(effect)) {
            (Some(growth), _) => (growth, WritePriority::NewData),
            (None, Some(growth)) => (growth, self.priority(effect)),
            (None, None) => return Ok(QuotaCharge::default()),
        };
        self.caller.hold_limits(&self.shard, limits, growth, self.replaced_key(), priority.into()).await
    }

    fn replaced_key(&self) -> Option<&Key> {
        let CommandWork::Dialect(_, command) = &self.work else { return None };
        replaced_key(self.keys.first()?, &command.as_update()?.change)
    }

    /// Checks the right, and charges the org for those of the `operations` that an earlier run has not paid for.
    async fn charge(&self, permission: Permission<'_>, operations: usize, growth: Option<u64>) -> Result<(), ApiError> {
        let unpaid = operations.saturating_sub(self.charged.load(Ordering::Relaxed));
        if unpaid == 0 {
            // The token may have been revoked in the meantime.
            return self.caller.check(permission);
        }
        let replaces = self.replaced_key();
        let charge = self.caller.admit_operations(permission, &self.shard, unpaid, growth, replaces).await?;
        *self.quota_charge.lock() = charge;
        self.charged.store(operations, Ordering::Relaxed);
        Ok(())
    }

    /// Executes the command on a transaction buffer that covers its keys. After an error, the caller has to undo the command's changes.
    pub(in crate::api::execution) fn run(
        &self,
        buffer: &mut TransactionBuffer,
        copy: &LocalCopy,
        resources: &Arc<RequestResources>,
        budget: &Budget,
    ) -> Result<Option<CommandResponse>, Stop> {
        budget.charge(ITEM_STEPS)?;
        let mut response = match &self.work {
            CommandWork::Dialect(_, command) => command.run(self, buffer, copy, resources, budget)?,
            CommandWork::Transaction { transaction, .. } => {
                let evaluated = EvaluatedTransaction::run(transaction, buffer, budget)?;
                Some(CommandResponse { transaction: Some(Box::new(evaluated)), ..CommandResponse::default() })
            }
            CommandWork::Lease { .. } => None,
        };
        // Reserve memory for replication's copies of the rows and for the reply now, so that a refusal comes before anything is written.
        let recorded = response.as_ref().filter(|_| self.is_forwarded && buffer.effect().writes);
        let replicated_bytes = buffer.bytes() + recorded.map_or(0, |response| response.encoded_reply.len());
        resources.memory.reserve(MemoryUse::Replication, replication_bytes(buffer.rows(), replicated_bytes))?;
        if let Some(response) = &mut response {
            if matches!(self.kind(), Some(CommandKind::LocalRead | CommandKind::FreshRead | CommandKind::Read)) {
                response.lookups = self.keys.iter().map(|key| buffer.peek_kind(key).is_some()).collect();
            }
            let reply_memory = response.reservation.insert(self.caller.reply_reservation(&self.shard.org));
            reply_memory.resize(response.encoded_reply.len())?;
        }
        Ok(response)
    }

    /// The approximate size that the command adds to a forwarded batch, including script texts. `None` if it cannot be forwarded.
    pub(super) fn forwarded_bytes(&self) -> Option<usize> {
        let key_bytes =
            self.keys.iter().map(|key| KEY_COPIES * (key.as_str().len() + KEY_FRAMING_BYTES)).sum::<usize>();
        let script_bytes = self.scripts().into_iter().map(Bytes::len).sum::<usize>();
        let argument_bytes = match &self.work {
            CommandWork::Dialect(_, command) => command.packed_bytes()?,
            CommandWork::Transaction { transaction: transaction @ Transaction { when, then, otherwise }, .. } => {
                transaction.weight() + ITEM_FRAMING_BYTES * (when.len() + then.len() + otherwise.len())
            }
            CommandWork::Lease { .. } => return None,
        };
        Some(COMMAND_FRAMING_BYTES + key_bytes + script_bytes + argument_bytes)
            .filter(|bytes| *bytes <= FORWARDED_BYTES_MAX || self.caller.service().reads_on_replicas(&self.shard))
    }

    /// Packs the command at its origin. `None` if it cannot be forwarded.
    pub(in crate::api::execution) fn pack(&self) -> Option<ForwardedCommand> {
        match &self.work {
            CommandWork::Dialect(_, command) => command.pack(self),
            CommandWork::Transaction { transaction, .. } => Some(ForwardedCommand {
                keyspace: ForwardedKeyspace { shard: self.shard.clone(), is_org_wide: false, database: 0 },
                is_resp3: false,
                may_write: true,
                keys: self.keys.clone(),
                work: ForwardedWork::Transaction(transaction.clone()),
                wants_sole_writes: false,
                is_beside_worker: false,
            }),
            CommandWork::Lease { .. } => None,
        }
    }
}

pub(super) fn queue_timeout_error() -> ApiError {
    ApiError::Busy(
        "the transaction waited for others on the same keys until its time was over; nothing was written".to_owned(),
    )
}

pub(in crate::api) fn missing_outcome_error() -> ApiError {
    ApiError::Internal { detail: "the command's batch ended early".to_owned(), written: Written::Unknown }
}
