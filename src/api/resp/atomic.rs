//! Commands that take effect atomically: a transaction, a script, `RENAME` and the like.
//!
//! The [executor](crate::api::execution::executor) runs them on a copy of the rows, and repeats that until the resulting write is agreed on.

use std::sync::{Arc, Weak};

use bytes::BytesMut;

use super::Shared;
use super::args::Refusal;
use super::context::Context;
use super::inline::OwnedArgs;
use super::operation::{MultiKeyOp, Operation};
use super::pubsub::Publish;
use super::reply::{Reply, check_reply_bytes};
use super::request::{KeySearch, run_search};
use super::script::{self, ScriptCall};
use super::workspace::Workspace;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Stop, copy_steps};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::execution::command::Consistency;
use crate::api::execution::local_copy::LocalCopy;
use crate::api::execution::service::local_write_needs_quorum_error;
use crate::store::transaction::{InvalidTransaction, TRANSACTION_KEYS_MAX};
use crate::types::{Key, ShardId};

/// Parses a command again, using the time of the attempt that runs it. `None` if that yields no operation.
type Reparse = Box<dyn Fn(&Workspace<'_>) -> Result<Option<Operation>, Stop> + Send + Sync>;

pub(super) enum AtomicItem {
    Operation(Operation),
    /// An operation whose arguments depend on the current time, such as `SET ... EX`: as it was first parsed, and how to parse it again.
    TimeDependent(Operation, Reparse),
    Script(ScriptCall),
    /// A command on all keys of the database, such as `KEYS`.
    Search(KeySearch),
    Publish(Publish),
    /// The ready-made reply of a command that uses no keys, or whose arguments are wrong.
    ReadyReply(BytesMut),
}

impl From<MultiKeyOp> for AtomicItem {
    fn from(multi_key_op: MultiKeyOp) -> Self {
        Self::Operation(Operation::MultiKey(multi_key_op))
    }
}

impl AtomicItem {
    fn keys(&self) -> Vec<&Key> {
        match self {
            Self::Operation(operation) | Self::TimeDependent(operation, _) => operation.keys(),
            Self::Script(call) => call.keys.iter().collect(),
            Self::Search(_) | Self::Publish(_) | Self::ReadyReply(_) => Vec::new(),
        }
    }
}

/// Commands that take effect atomically: those of a `MULTI`, or a single script or command.
#[derive(Default)]
pub(super) struct AtomicGroup {
    pub(super) items: Vec<AtomicItem>,
    /// For a transaction that may be forwarded: the arguments of each item, as the client sent them.
    pub(super) raw_args: Option<Vec<Arc<OwnedArgs>>>,
    /// Whether the commands come from `MULTI`. Their replies then form one array.
    pub(super) is_multi: bool,
}

impl AtomicGroup {
    pub(super) fn of(item: impl Into<AtomicItem>) -> Self {
        Self { items: vec![item.into()], ..Self::default() }
    }

    /// The keys that its commands name.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.items.iter().flat_map(AtomicItem::keys)
    }

    /// Makes one attempt: runs all items in order on the workspace's transaction buffer, and writes their replies. The work is charged to
    /// the workspace's CPU budget.
    pub(super) fn run(
        &self,
        workspace: &mut Workspace<'_>,
        copy: &LocalCopy,
        caller: &Caller,
        shared: &Weak<Shared>,
        reply: &mut Reply<'_>,
    ) -> Result<(), Stop> {
        if self.is_multi {
            reply.array(self.items.len());
        }
        for item in &self.items {
            match item {
                AtomicItem::Operation(operation) => operation.apply(workspace, reply)?,
                AtomicItem::TimeDependent(as_queued, reparse) => {
                    let reparsed = reparse(workspace)?;
                    reparsed.as_ref().unwrap_or(as_queued).apply(workspace, reply)?;
                }
                AtomicItem::Script(call) => script::run(call, workspace, copy, caller, shared, reply)?,
                AtomicItem::Search(search) => run_search(search, copy, workspace, reply)?,
                AtomicItem::Publish(publish) => {
                    let steps_spent =
                        publish.clone().publish_after_commit(workspace.buffer, workspace.keyspace, caller, reply)?;
                    workspace.budget.charge(steps_spent)?;
                }
                AtomicItem::ReadyReply(answer) => {
                    workspace.budget.charge(copy_steps(answer.len()))?;
                    reply.encoded(answer);
                }
            }
            reply.check_no_own_error()?;
            check_reply_bytes(reply.bytes())?;
            workspace.reserve_memory(MemoryUse::Reply, reply.bytes())?;
        }
        Ok(())
    }

    /// The name of the group in error messages.
    pub(super) fn name(&self) -> &'static str {
        match self.items.first() {
            _ if self.is_multi => "the transaction",
            Some(AtomicItem::Script(_)) => "the script",
            _ => "the command",
        }
    }
}

impl Context {
    /// Fails if the connection has chosen local writes, because atomic commands need a quorum.
    pub(super) fn check_quorum_writes(&self) -> Result<(), ApiError> {
        if self.write_consistency == Consistency::Local { Err(local_write_needs_quorum_error()) } else { Ok(()) }
    }

    /// The single shard that holds all these keys, and the keys sorted and without duplicates. `is_multi` only chooses the advice in the
    /// error for too many keys.
    pub(super) fn shard_and_keys(&self, mut keys: Vec<&Key>, is_multi: bool) -> Result<(ShardId, Vec<Key>), ApiError> {
        keys.sort_unstable();
        keys.dedup();
        if keys.len() > TRANSACTION_KEYS_MAX {
            return Err(too_many_keys(keys.len(), is_multi));
        }
        let shard = self.keyspace.common_shard(&keys)?.into_owned();
        Ok((shard, keys.into_iter().cloned().collect()))
    }

    /// Fails unless the keys are in one shard, and few enough for one transaction.
    pub(super) fn check_same_shard(&self, keys: Vec<&Key>) -> Result<(), ApiError> {
        self.shard_and_keys(keys, false).map(drop)
    }

    /// Resolves the text of the call's script. A script that is sent with the call is cached, so unauthenticated clients may not send
    /// any.
    pub(super) fn find_script(&self, call: ScriptCall) -> Result<ScriptCall, Refusal> {
        // Asks for no particular right, so only an unauthenticated client fails.
        self.caller.check(Permission::Anything)?;
        self.shared.scripts.resolve(&self.keyspace.shard.org, call)
    }
}

fn too_many_keys(count: usize, is_multi: bool) -> ApiError {
    let advice = if is_multi {
        "split it, or send the commands without MULTI, where there is no such limit (in redis-py: pipeline(transaction=False))"
    } else {
        "name fewer keys in each call"
    };
    ApiError::Invalid(format!("{}. Nothing was written: {advice}", InvalidTransaction::TooManyKeys(count)))
}
