//! The Redis dialect as the executor sees it, which is mostly to rebuild the commands that other nodes forward.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::Shared;
use super::args::Refusal;
use super::atomic::{AtomicGroup, AtomicItem};
use super::blocking::undo_of_pop;
use super::context::{CommandResponse, Context};
use super::inline::OwnedArgs;
use super::keyspace::Keyspace;
use super::operation::{MultiKeyOp, Operation};
use super::queued::RedisWork;
use super::reparse::parse_request;
use super::replica_reads::read_for_peer;
use super::reply::Version;
use super::request::{Exclusive, Job, Request};
use super::script::ScriptCall;
use super::timed::parse_item;
use super::wait::BlockingPop;
use super::watched::WatchedRow;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::executor::{
    BlockedPop, CommandKind, DialectHooks, FORWARDED_BYTES_MAX, ForwardedCommand, ForwardedItem, ForwardedWork,
    QueuedCommand, UnpackError,
};
use crate::api::execution::remote::messages::{ReadAnswer, ReadRequest};
use crate::api::execution::service::Service;
use crate::api::execution::transaction_buffer::RowVersion;
use crate::types::{Ballot, Key, Org, ShardId, ValueType};

/// Whether a command of this size may be sent to another node. A long one may only if this node can lack a copy of its shard, which is
/// not known yet on a connection to a whole org.
pub(super) fn may_forward_bytes(service: &Service, keyspace: &Keyspace, bytes: usize) -> bool {
    bytes <= FORWARDED_BYTES_MAX
        || service.engine.get().is_some()
        || (!service.replicator.holds_every_shard()
            && keyspace.single_shard().is_none_or(|shard| service.needs_follower(shard)))
}

impl From<Refusal> for UnpackError {
    fn from(_: Refusal) -> Self {
        Self::Refused
    }
}

impl DialectHooks for Shared {
    fn unpack(
        self: Arc<Self>,
        ForwardedCommand { keyspace, is_resp3, may_write, keys, work, wants_sole_writes, is_beside_worker }: ForwardedCommand,
        shard: &ShardId,
        caller: &Caller,
    ) -> Result<QueuedCommand, UnpackError> {
        let (shard, version) = (shard.clone(), if is_resp3 { Version::Resp3 } else { Version::Resp2 });
        let context =
            Context { keyspace: keyspace.into(), version, ..Context::without_connection(caller.clone(), self) };
        let mut command = match work {
            ForwardedWork::Edit(raw_args) | ForwardedWork::Pop(raw_args) => {
                match (parse_request(&raw_args, &context.caller)?, keys.into_iter().next()) {
                    (Request::OnKey(key, single_key_op), _) => {
                        context.command_on_key(Address { shard, key }, single_key_op)
                    }
                    (Request::Exclusive(Exclusive::Keys(MultiKeyOp::Blocking(pop))), Some(key)) => {
                        // The home treats each try as a first one.
                        let has_blocked = false;
                        context.pop_command(Address { shard, key }, pop, has_blocked)
                    }
                    _ => return Err(UnpackError::Refused),
                }
            }
            ForwardedWork::PopFromAny(raw_args) => unpack_pop(context, shard, raw_args, RedisWork::PopFromAny)?,
            ForwardedWork::PopFromReady(raw_args) => unpack_pop(context, shard, raw_args, RedisWork::PopFromReady)?,
            ForwardedWork::Atomic { items, is_multi, watched } => {
                let work = unpack_group(&context, items, is_multi, watched, &BTreeMap::new())?;
                context.command(shard, keys, CommandKind::Atomic, work)
            }
            ForwardedWork::MultiAfterAbsence { items, watched, since } => {
                let is_multi = true;
                let work = unpack_group(&context, items, is_multi, watched, &since.into_iter().collect())?;
                context.command(shard, keys, CommandKind::Atomic, work)
            }
            ForwardedWork::Undo(raw_args) => context.undoing_command(raw_args).ok_or(UnpackError::Refused)?,
            ForwardedWork::Transaction(_) => return Err(UnpackError::Refused),
        };
        (command.may_write, command.wants_sole_writes) = (may_write, wants_sole_writes);
        command.is_beside_worker = is_beside_worker;
        Ok(command)
    }

    fn undoing(&self, pop: &ForwardedWork, reply: &[u8]) -> Option<ForwardedWork> {
        let args = match pop {
            ForwardedWork::Edit(args) | ForwardedWork::Pop(args) | ForwardedWork::PopFromAny(args) => args,
            ForwardedWork::Atomic { items, .. } if let [ForwardedItem::Args(args)] = items.as_slice() => args,
            _ => return None,
        };
        Some(ForwardedWork::Undo(Arc::new(undo_of_pop(args.args(), reply)?)))
    }

    fn read_for_peer(
        self: Arc<Self>,
        caller: Caller,
        shard: ShardId,
        request: ReadRequest,
    ) -> BoxFuture<'static, ReadAnswer> {
        Box::pin(read_for_peer(self, caller, shard, request))
    }

    fn load_script(&self, org: &Org, text: Bytes) -> bool {
        self.scripts.load(org, text).is_ok()
    }

    fn error_reply(&self, why: &ApiError) -> CommandResponse {
        CommandResponse::new(Version::Resp2, |reply| reply.failure(why))
    }

    fn has_blocked_clients(&self) -> bool {
        self.blocked_clients.has_waiters()
    }

    fn reserve_blocked(&self, ready: &[(Address, ValueType)]) -> Option<(Box<dyn BlockedPop>, QueuedCommand)> {
        let (waiter, source) = self.blocked_clients.reserve_first(ready)?;
        let pop = waiter.pop_command(source);
        Some((Box::new(waiter), pop))
    }
}

fn unpack_pop(
    context: Context,
    shard: ShardId,
    raw_args: Arc<OwnedArgs>,
    work: fn(Arc<BlockingPop>) -> RedisWork,
) -> Result<QueuedCommand, UnpackError> {
    let Request::Exclusive(Exclusive::Keys(MultiKeyOp::Blocking(pop))) = parse_request(&raw_args, &context.caller)?
    else {
        return Err(UnpackError::Refused);
    };
    Ok(Context { raw_args: Some(raw_args), ..context }.pop_on_all_keys(shard, pop, work))
}

fn unpack_group(
    context: &Context,
    items: Vec<ForwardedItem>,
    is_multi: bool,
    watched: Vec<(Key, RowVersion)>,
    absent_since: &BTreeMap<Key, Ballot>,
) -> Result<RedisWork, UnpackError> {
    let items = items.into_iter().map(|item| item.unpack(context)).collect::<Result<_, _>>()?;
    let row = |(key, version)| {
        let absent_since = absent_since.get(&key).copied();
        (key, WatchedRow { version, absent_since })
    };
    Ok(RedisWork::Group(AtomicGroup { items, is_multi, raw_args: None }, watched.into_iter().map(row).collect()))
}

impl ForwardedItem {
    pub(super) fn of(item: &AtomicItem, raw_args: &Arc<OwnedArgs>) -> Self {
        match item {
            AtomicItem::Operation(_)
            | AtomicItem::TimeDependent(..)
            | AtomicItem::Search(_)
            | AtomicItem::Publish(_) => Self::Args(Arc::clone(raw_args)),
            AtomicItem::ReadyReply(reply) => Self::ReadyReply(reply.clone().freeze()),
            AtomicItem::Script(call) => Self::Script {
                digest: call.digest_text(),
                keys: call.keys.clone(),
                arguments: call.arguments.clone(),
                is_read_only: call.is_read_only,
            },
        }
    }

    fn unpack(self, context: &Context) -> Result<AtomicItem, UnpackError> {
        Ok(match self {
            Self::ReadyReply(reply) => AtomicItem::ReadyReply(reply.into()),
            Self::Script { digest, keys, arguments, is_read_only } => {
                let call = ScriptCall::from_digest(digest, keys, arguments, is_read_only);
                AtomicItem::Script(context.find_script(call).map_err(|_| UnpackError::UnknownScript)?)
            }
            Self::Args(raw_args) => parse_item(&raw_args, &context.caller, |request| match request {
                Request::OnKey(key, single_key_op) => {
                    Ok(AtomicItem::Operation(Operation::SingleKey(key, single_key_op)))
                }
                Request::Exclusive(Exclusive::Keys(multi_key_op)) => Ok(multi_key_op.into()),
                Request::Exclusive(Exclusive::Job(Job { in_transaction: Some(search), .. })) => {
                    Ok(AtomicItem::Search(search))
                }
                Request::Publish(publish) => Ok(AtomicItem::Publish(publish)),
                _ => Err(UnpackError::Refused),
            })?,
        })
    }
}
