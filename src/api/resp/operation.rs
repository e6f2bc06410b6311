//! The kinds of operation that a command on keys is parsed into, and how each is applied to a transaction buffer. Pure.
//!
//! [`Operation::apply`] defines what each kind means, whether in a transaction, in a script or alone. `fast_paths/` reaches the same
//! results faster for the kinds that need no transaction buffer.
//!
//! - A `Workspace` holds the transaction buffer and a budget of CPU *steps*, each about a nanosecond. Work is charged before it is done.
//! - A `ReadCommand` computes a reply from a key's value, and an `OutcomeReply` from the outcome of an update.
//! - A `CommandFn` is a closure that implements any other command.
//! - A `Stop` interrupts a command: it has failed, or it has to be run again with more pages, memory or time.

use std::sync::Arc;

use super::invalid_arguments::InvalidArguments;
use super::reply::{Reply, check_reply_bytes};
use super::views::{OutcomeReply, ReadCommand, ReplyNeeds, string_or_nil};
use super::wait::BlockingPop;
use super::workspace::{CommandFn, Workspace};
use crate::api::access::limits::INTEGER_BYTES_MAX;
use crate::api::admission::budget::{ITEM_STEPS, Stop, copy_steps};
use crate::api::admission::work_memory::MemoryUse;
use crate::store::update::{Change, Update};
use crate::types::{Key, Value};

pub(super) enum Operation {
    SingleKey(Key, SingleKeyOp),
    MultiKey(MultiKeyOp),
}

/// A command on one key.
pub(super) enum SingleKeyOp {
    Read(Box<dyn ReadCommand>),
    /// An update that is evaluated within a single Paxos round, and how its outcome becomes the reply.
    Write(Update, &'static OutcomeReply),
    /// Any other change, done as a read-modify-write. It makes the value longer by at most `growth` bytes. If that is 0, it is allowed
    /// even for an org that is at its quota.
    Edit {
        growth: usize,
        program: CommandFn,
    },
}

/// A command on several keys. Two kinds that may name only one are here too, because they also run exclusively on their connection:
/// blocking commands, and commands with invalid arguments.
pub(super) enum MultiKeyOp {
    /// Reads and writes its keys atomically.
    Atomic(Vec<Key>, CommandFn),
    /// Only reads. Outside a transaction, it has the same consistency as the connection's other reads.
    Query(Vec<Key>, CommandFn),
    /// Reads each key separately, as `MGET` and `EXISTS` do.
    ReadEach(Vec<Key>, MultiReadReply),
    /// Answers how many of the keys had a value.
    DeleteEach(Vec<Key>),
    /// `MSET`.
    PutEach(Vec<(Key, Value)>),
    /// A command with invalid arguments, whose reply still depends on what its key holds.
    InvalidArguments(Key, InvalidArguments),
    /// Waits until there is an element to take, unless it is part of a transaction or a script.
    Blocking(Arc<BlockingPop>),
}

/// The most keys that one command may wait for. Each takes a key watch on the change feed. The job queue Celery names four per queue.
pub(super) const WAITED_KEYS_MAX: usize = 4_096;

/// What the reply to a read of many keys contains.
#[derive(Clone, Copy)]
pub(super) enum MultiReadReply {
    Values,
    /// How many have a value.
    Count,
}

impl Operation {
    /// The keys that it names.
    pub(super) fn keys(&self) -> Vec<&Key> {
        match self {
            Self::SingleKey(key, _) | Self::MultiKey(MultiKeyOp::InvalidArguments(key, _)) => vec![key],
            Self::MultiKey(MultiKeyOp::Blocking(pop)) => pop.wait.keys.iter().chain(&pop.wait.destination).collect(),
            Self::MultiKey(MultiKeyOp::PutEach(pairs)) => pairs.iter().map(|(key, _)| key).collect(),
            Self::MultiKey(
                MultiKeyOp::Atomic(keys, _)
                | MultiKeyOp::Query(keys, _)
                | MultiKeyOp::ReadEach(keys, _)
                | MultiKeyOp::DeleteEach(keys),
            ) => keys.iter().collect(),
        }
    }

    /// Whether the operation only removes or moves data, so that an org at its quota may run it.
    fn may_write_at_quota(&self) -> bool {
        match self {
            Self::SingleKey(_, SingleKeyOp::Write(update, _)) => {
                matches!(update.change, Change::Del | Change::Expire(_))
            }
            Self::SingleKey(_, single_key_op) => single_key_op.growth() == 0,
            // `DeleteEach` needs no exemption, because it stores no value.
            Self::MultiKey(multi_key_op) => matches!(multi_key_op, MultiKeyOp::Blocking(_)),
        }
    }

    /// Runs the operation and writes its reply.
    pub(super) fn apply(&self, workspace: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        workspace.budget.charge(ITEM_STEPS)?;
        workspace.buffer.check_size()?;
        workspace.reserve_memory(MemoryUse::Rows, workspace.buffer.bytes())?;
        workspace.buffer.set_removing_or_moving(self.may_write_at_quota());
        match self {
            Self::SingleKey(key, single_key_op) => {
                workspace.run_command(|workspace| single_key_op.apply(key, workspace, reply))
            }
            Self::MultiKey(multi_key_op) => {
                workspace.budget.charge(self.keys().len() * ITEM_STEPS)?;
                workspace.run_command(|workspace| multi_key_op.apply(workspace, reply))
            }
        }
    }
}

impl SingleKeyOp {
    /// The most bytes that the command adds to the value.
    pub(super) fn growth(&self) -> usize {
        match self {
            Self::Read(_) => 0,
            Self::Write(update, _) if matches!(update.change, Change::Add(_)) => INTEGER_BYTES_MAX,
            Self::Write(update, _) => update.change.value_bytes(),
            Self::Edit { growth, .. } => *growth,
        }
    }

    pub(super) fn apply(&self, key: &Key, workspace: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        // Unlike `get`, `peek` does not make the transaction depend on the key.
        let length = workspace.buffer.peek(key).len();
        match self {
            Self::Read(read_command) => {
                workspace.budget.charge(copy_steps(length) + read_command.steps(length))?;
                match (workspace.buffer.get(key), read_command.as_paged()) {
                    (Some(head), Some(read_command)) if head.is_paged() => {
                        read_command.answer_paged(&head, workspace, reply)?;
                    }
                    (value, _) => read_command.answer(value.as_ref(), reply),
                }
            }
            Self::Write(update, outcome_reply) => {
                workspace.budget.charge(copy_steps(length + update.change.value_bytes()))?;
                if outcome_reply.needs == ReplyNeeds::ValueBefore
                    && reply.wrong_type_if_collection(workspace.buffer.get(key).as_ref())
                {
                    return Ok(());
                }
                // A blind write, such as a plain `SET`, counts as a read of the key only if its reply needs more than the verdict.
                let needs_outcome = outcome_reply.needs != ReplyNeeds::VerdictOnly;
                outcome_reply.write(&workspace.buffer.update(key, update, needs_outcome), reply);
            }
            Self::Edit { program, .. } => program(workspace, reply)?,
        }
        Ok(())
    }
}

impl MultiKeyOp {
    fn apply(&self, workspace: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        let buffer = &mut *workspace.buffer;
        match self {
            Self::Atomic(_, program) | Self::Query(_, program) => program(workspace, reply)?,
            Self::ReadEach(keys, MultiReadReply::Values) => {
                let bytes = keys.iter().map(|key| buffer.peek(key).len()).sum();
                check_reply_bytes(bytes)?;
                workspace.resources.memory.reserve(MemoryUse::Reply, reply.bytes() + bytes)?;
                workspace.budget.charge(copy_steps(bytes))?;
                reply.array(keys.len());
                keys.iter().for_each(|key| string_or_nil(buffer.get(key).as_ref(), reply));
            }
            Self::ReadEach(keys, MultiReadReply::Count) => {
                reply.count(keys.iter().filter_map(|key| buffer.get(key)).count());
            }
            Self::DeleteEach(keys) => {
                let mut deleted = 0;
                for key in keys {
                    deleted += usize::from(buffer.delete(key));
                }
                reply.count(deleted);
            }
            Self::PutEach(pairs) => {
                pairs.iter().for_each(|(key, value)| buffer.put(key, Some(value.clone())));
                reply.ok();
            }
            Self::InvalidArguments(key, invalid) => invalid.write_reply(buffer.get(key).as_ref(), reply),
            // In a transaction or a script, a blocking pop does not wait, whether or not it has found an element.
            Self::Blocking(pop) => (pop.program)(workspace, reply).map(drop)?,
        }
        Ok(())
    }
}
