//! A command as the executor sees it: what to run, and the checks of its client's rights and its org's limits.
//!
//! The executor runs commands in *batches*, which share one conditional write. After a conflict a batch is executed again, so a command may
//! run many times. It is charged to its org only once.
//!
//! - A command that is *forwarded* runs on another node, the *home*, for a client of its *origin*.
//! - A *try* is one non-blocking run of a blocking pop.
//! - A `Stop` interrupts a command: it has failed, or it has to be run again with more pages, memory or time.
//! - A *step* is a unit of CPU work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};

use tokio::sync::Notify;

use super::batched_transaction::EvaluatedTransaction;
use crate::api::access::Permission;
use crate::api::admission::budget::{Budget, ITEM_STEPS, SLICE_STEPS, SMALL_STEPS_MAX, Stop};
use crate::api::admission::work_memory::{MemoryUse, REPLICATION_COPIES};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Address;
use crate::api::execution::local_copy::LocalCopy;
use crate::api::execution::pages::RequestResources;
use crate::api::execution::transaction_buffer::{CommandEffect, RowVersion, TransactionBuffer};
use crate::api::listening::presence::{client_disconnected, client_hung_up};
use crate::api::resp::atomic::{AtomicGroup, AtomicItem};
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::operation::SingleKeyOp;
use crate::api::resp::reply::Reply;
use crate::api::resp::script::ScriptCall;
use crate::api::resp::wait::BlockingPop;
use crate::api::resp::workspace::{Fetch, Workspace};
use crate::store::transaction::Transaction;
use crate::types::{Key, ShardId};

/// The most steps that a command may compute on an async task. The limit for edits is low, because many may run concurrently.
const EDIT_STEPS_MAX: usize = SMALL_STEPS_MAX + ITEM_STEPS;
const ATOMIC_STEPS_MAX: usize = 2 * SLICE_STEPS;

/// The result of a command. `None` if a pop has found nothing.
pub(super) type CommandResult = Result<Option<CommandResponse>, ApiError>;

/// A command with all that is needed to run it, as often as its batch is attempted.
pub(super) struct QueuedCommand {
    pub(super) context: Context,
    pub(super) shard: ShardId,
    /// The keys that the command names, without duplicates. The key of an edit, or the key that a pop takes from, comes first.
    pub(super) keys: Vec<Key>,
    pub(super) work: CommandWork,
    /// How many operations were charged to the org's limits for this command. They are charged once, however often the command runs.
    charged: AtomicUsize,
    /// False for a forwarded command whose client may only read. If it turns out to write, the home undoes it and hands it back to its
    /// origin (`forwarded_execution.rs`).
    pub(super) may_write: bool,
}

pub(super) enum CommandWork {
    /// A read-modify-write command on one key, such as `HSET`. It makes the value longer by at most `growth` bytes.
    Edit { single_key_op: SingleKeyOp, growth: usize },
    /// One try of a blocking pop, on one of its keys or on all of its streams. `has_blocked` is true if the client is already waiting.
    Pop { pop: Arc<BlockingPop>, has_blocked: bool },
    /// A `MULTI`, a script, or a command such as `RENAME`. The reply is nil unless the `watched` keys still have these versions.
    Atomic { group: AtomicGroup, watched: BTreeMap<Key, RowVersion> },
    /// A transaction of `/v1/txn`, already charged to its org's limits. If it keeps losing to other writers, it leaves the executor, and
    /// the Paxos proposer evaluates it instead.
    Transaction { transaction: Transaction, permit: Arc<StartPermit> },
    /// Runs nothing, and only holds latches (key locks) on behalf of a batch on another node. `granted` is notified once it has them. They
    /// are held until the receiver of the reply is dropped.
    Lease { granted: Arc<Notify> },
}

/// What a run of a command yields besides its reply.
#[derive(Default)]
struct RunOutput {
    /// A pop has found no element, so there is no reply.
    is_empty_pop: bool,
    /// The database that a `SELECT` inside `MULTI` has chosen.
    selected_database: Option<u8>,
    /// The result of an HTTP transaction.
    transaction: Option<Box<EvaluatedTransaction>>,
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
        // A blocked pop was charged for its first try, and an HTTP transaction before it was queued.
        let is_prepaid = matches!(work, CommandWork::Pop { has_blocked: true, .. } | CommandWork::Transaction { .. });
        let charged = AtomicUsize::new(usize::from(is_prepaid));
        Arc::new(Self { context, shard, keys, work, charged, may_write })
    }

    pub(super) fn has_script(&self) -> bool {
        self.scripts().next().is_some()
    }

    pub(super) fn scripts(&self) -> impl Iterator<Item = &ScriptCall> {
        let items = if let CommandWork::Atomic { group, .. } = &self.work { &*group.items } else { &[] };
        items.iter().filter_map(|item| if let AtomicItem::Script(call) = item { Some(call) } else { None })
    }

    /// One try of a blocking pop on the key `from`. A move also names its target, and a read of streams names all its streams.
    pub(super) fn pop(context: Context, from: Address, pop: Arc<BlockingPop>, has_blocked: bool) -> Arc<Self> {
        let keys = if pop.wait.awaited.is_stream_wait() {
            pop.wait.keys.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect()
        } else {
            let target = pop.wait.destination.clone().filter(|target| *target != from.key);
            [from.key].into_iter().chain(target).collect()
        };
        Self::new(context, from.shard, keys, CommandWork::Pop { pop, has_blocked })
    }

    /// Whether this is a try on behalf of a blocked client.
    pub(super) fn is_blocked_pop_retry(&self) -> bool {
        matches!(self.work, CommandWork::Pop { has_blocked: true, .. })
    }

    /// The command's name in error messages.
    pub(super) fn name(&self) -> &'static str {
        match &self.work {
            CommandWork::Atomic { group, .. } => group.name(),
            CommandWork::Transaction { .. } => "the transaction",
            _ => "the command",
        }
    }

    pub(super) fn steps_max(&self) -> usize {
        if matches!(self.work, CommandWork::Atomic { .. }) { ATOMIC_STEPS_MAX } else { EDIT_STEPS_MAX }
    }

    /// The bytes that the command adds, if they are known before it runs.
    pub(super) fn growth(&self) -> Option<usize> {
        match self.work {
            CommandWork::Edit { growth, .. } if growth > 0 => {
                let key_bytes = self.keys.first()?.as_str().len();
                Some(key_bytes.saturating_add(growth))
            }
            _ => None,
        }
    }

    /// The bytes that the command has added, if they were not known before it ran.
    pub(super) fn actual_growth(&self, effect: CommandEffect) -> Option<u64> {
        effect.growth.filter(|_| matches!(self.work, CommandWork::Atomic { .. } | CommandWork::Pop { .. }))
    }

    /// Whether this is `Atomic` work, such as a script or a `MULTI`. Only its run shows what it reads and writes, so it is charged to its
    /// org afterwards. Other work is charged beforehand, as one write.
    pub(super) fn is_atomic(&self) -> bool {
        matches!(self.work, CommandWork::Atomic { .. })
    }

    /// Whether the command is skipped once no client waits for its reply. Edits and pops are not skipped.
    pub(super) fn is_cancelled_on_disconnect(&self) -> bool {
        !matches!(self.work, CommandWork::Edit { .. } | CommandWork::Pop { .. })
    }

    /// Checks rights and limits before the command runs.
    pub(super) async fn admit(&self) -> Result<(), ApiError> {
        let caller = &self.context.caller;
        match &self.work {
            // The client's timeout has passed.
            CommandWork::Transaction { permit, .. } if !permit.take() => Err(queue_timeout_error()),
            CommandWork::Transaction { transaction, .. } if transaction.is_read() => {
                caller.check(Permission::Read(&self.shard))
            }
            // Whether it writes is known only after it has run. `admit_effect` checks and charges that.
            CommandWork::Atomic { .. } => caller.check(Permission::Read(&self.shard)),
            _ => {
                self.check_pop_client()?;
                let operations = 1;
                self.charge(Permission::Write(&self.shard), operations, self.growth().map(|bytes| bytes as u64)).await
            }
        }
    }

    /// Refuses a blocking pop whose client is no longer there to receive the element. A client that is already waiting counts as gone once
    /// it has ended its input, by closing its sending side. The first try is refused only if the client is fully disconnected.
    pub(super) fn check_pop_client(&self) -> Result<(), ApiError> {
        let presence = self.context.caller.client_probe();
        match &self.work {
            CommandWork::Pop { has_blocked: true, .. } if presence.has_hung_up() => Err(client_hung_up()),
            CommandWork::Pop { has_blocked: false, .. } if presence.is_disconnected() => Err(client_disconnected()),
            _ => Ok(()),
        }
    }

    /// Checks rights and limits before the command is forwarded to another node.
    pub(super) async fn admit_to_forward(&self) -> Result<(), ApiError> {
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
        match self.actual_growth(effect) {
            Some(growth) => self.context.caller.reserve_bytes(&self.shard, growth, effect.adds_no_data).await,
            None => Ok(()),
        }
    }

    /// Checks the right, and charges the org for those of the `operations` that an earlier run has not paid for.
    async fn charge(&self, permission: Permission<'_>, operations: usize, growth: Option<u64>) -> Result<(), ApiError> {
        let unpaid = operations.saturating_sub(self.charged.load(Ordering::Relaxed));
        if unpaid == 0 {
            // The token may have been revoked in the meantime.
            return self.context.caller.check(permission);
        }
        self.context.caller.admit_operations(permission, &self.shard, unpaid, growth).await?;
        self.charged.store(operations, Ordering::Relaxed);
        Ok(())
    }

    /// Executes the command on a transaction buffer that covers its keys. After an error, the caller has to undo the command's changes.
    pub(super) fn run(
        &self,
        buffer: &mut TransactionBuffer,
        copy: &LocalCopy,
        resources: &Arc<RequestResources>,
        budget: &Budget,
    ) -> Result<Option<CommandResponse>, Stop> {
        budget.charge(ITEM_STEPS)?;
        let Context { caller, keyspace, version: resp_version, .. } = &self.context;
        let fetch: Fetch<'_> = &|key, buffer| copy.load(key, caller, buffer, budget);
        let mut workspace = Workspace::new(buffer, budget, keyspace, resources, None);
        let mut output = RunOutput::default();
        let mut response = CommandResponse::try_new(*resp_version, |reply| {
            output = self.run_in(&mut workspace, copy, fetch, reply)?;
            Ok(())
        })?;
        // An error among the replies of a `MULTI` is not an error of `EXEC` itself.
        if matches!(&self.work, CommandWork::Atomic { group, .. } if group.is_multi) {
            response.error = None;
        }
        // Reserve memory for replication's copies of the rows and for the reply now, so that a refusal comes before anything is written.
        resources.memory.reserve(MemoryUse::Replication, REPLICATION_COPIES * buffer.bytes())?;
        let mut reply_memory = caller.reply_reservation(&self.shard.org);
        reply_memory.resize(response.encoded_reply.len())?;
        let RunOutput { is_empty_pop, selected_database, transaction } = output;
        Ok((!is_empty_pop).then_some(CommandResponse {
            reservation: Some(reply_memory),
            selected_database,
            transaction,
            ..response
        }))
    }

    /// Does the command's work, and writes its reply. `fetch` loads a key that a script or `MULTI` uses without having named it.
    fn run_in<'a>(
        &'a self,
        workspace: &mut Workspace<'a>,
        copy: &'a LocalCopy,
        fetch: Fetch<'a>,
        reply: &mut Reply<'_>,
    ) -> Result<RunOutput, Stop> {
        let mut output = RunOutput::default();
        match &self.work {
            CommandWork::Atomic { group, watched } => {
                // Each version that is checked becomes a condition of the write, so a lagging copy cannot cause a wrong nil reply.
                if !watched.iter().all(|(key, version)| workspace.buffer.has_version(key, *version)) {
                    reply.nil_array();
                    return Ok(output);
                }
                workspace.undeclared_keys = Some((&copy.shard, fetch));
                group.run(workspace, copy, &self.context.caller, reply)?;
                output.selected_database = group.selected_database;
            }
            CommandWork::Edit { single_key_op, .. } => {
                if let Some(key) = self.keys.first() {
                    workspace.run_command(|workspace| single_key_op.apply(key, workspace, reply))?;
                }
            }
            CommandWork::Pop { pop, .. } => {
                workspace.blocking_pop_key = self.keys.first();
                // A pop only removes or moves data, which is allowed even at the quota.
                workspace.buffer.set_removing_or_moving(true);
                let has_found = workspace.run_command(|workspace| (pop.program)(workspace, reply))?;
                output.is_empty_pop = !has_found;
            }
            CommandWork::Transaction { transaction, .. } => {
                let evaluated = EvaluatedTransaction::run(transaction, workspace.buffer, workspace.budget)?;
                output.transaction = Some(Box::new(evaluated));
            }
            CommandWork::Lease { .. } => {}
        }
        Ok(output)
    }
}

pub(super) fn queue_timeout_error() -> ApiError {
    ApiError::Busy(
        "the transaction waited for others on the same keys until its time was over; nothing was written".to_owned(),
    )
}

pub(super) fn missing_outcome_error() -> ApiError {
    ApiError::Internal { detail: "the command's batch ended early".to_owned(), written: Written::Unknown }
}
