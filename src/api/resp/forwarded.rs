//! The Redis dialect as the executor sees it, which is mostly to rebuild the commands that other nodes forward.

use std::sync::Arc;

use bytes::Bytes;

use super::Shared;
use super::args::{Limits, Refusal};
use super::atomic::{AtomicGroup, AtomicItem};
use super::commands::parse;
use super::context::{CommandResponse, Context};
use super::inline::OwnedArgs;
use super::operation::{MultiKeyOp, Operation};
use super::queued::RedisWork;
use super::reply::Version;
use super::request::{Exclusive, Request};
use super::script::ScriptCall;
use super::timed::parse_item;
use super::watched::WatchedRow;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::executor::{
    BlockedPop, CommandKind, DialectHooks, ForwardedCommand, ForwardedItem, ForwardedWork, QueuedCommand, UnpackError,
};
use crate::types::{Org, ShardId, ValueType};

impl From<Refusal> for UnpackError {
    fn from(_: Refusal) -> Self {
        Self::Refused
    }
}

impl DialectHooks for Shared {
    fn unpack(
        self: Arc<Self>,
        ForwardedCommand { keyspace, is_resp3, may_write, keys, work }: ForwardedCommand,
        shard: &ShardId,
        caller: &Caller,
    ) -> Result<QueuedCommand, UnpackError> {
        let (shard, version) = (shard.clone(), if is_resp3 { Version::Resp3 } else { Version::Resp2 });
        let context =
            Context { keyspace: keyspace.into(), version, ..Context::without_connection(caller.clone(), self) };
        let mut command = match work {
            ForwardedWork::Edit(raw_args) | ForwardedWork::Pop(raw_args) => {
                match (parse_request(&raw_args, &context)?, keys.into_iter().next()) {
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
            ForwardedWork::Atomic { items, is_multi, watched } => {
                let items = items.into_iter().map(|item| item.unpack(&context)).collect::<Result<_, _>>()?;
                let group = AtomicGroup { items, is_multi, ..AtomicGroup::default() };
                let watched =
                    watched.into_iter().map(|(key, version)| (key, WatchedRow { version, absent_since: None }));
                context.command(shard, keys, CommandKind::Atomic, RedisWork::Group(group, watched.collect()))
            }
            ForwardedWork::Transaction(_) => return Err(UnpackError::Refused),
        };
        command.may_write = may_write;
        Ok(command)
    }

    fn load_script(&self, org: &Org, text: Bytes) -> bool {
        self.scripts.load(org, text).is_ok()
    }

    fn error_reply(&self, why: &ApiError) -> CommandResponse {
        CommandResponse::new(Version::Resp2, |reply| reply.failure(why))
    }

    fn has_blocked_clients(&self) -> bool {
        self.blocked_clients.count() > 0
    }

    fn reserve_blocked(&self, ready: &[(Address, ValueType)]) -> Option<(Box<dyn BlockedPop>, QueuedCommand)> {
        let (waiter, source) = self.blocked_clients.reserve_first(ready)?;
        let pop = waiter.pop_command(source);
        Some((Box::new(waiter), pop))
    }
}

impl ForwardedItem {
    pub(super) fn of(item: &AtomicItem, raw_args: &Arc<OwnedArgs>) -> Self {
        match item {
            AtomicItem::Operation(_) | AtomicItem::TimeDependent(..) | AtomicItem::Publish(_) => {
                Self::Args(Arc::clone(raw_args))
            }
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
                Request::Publish(publish) => Ok(AtomicItem::Publish(publish)),
                _ => Err(UnpackError::Refused),
            })?,
        })
    }
}

/// Parses a command's arguments with this node's limits and clock.
pub(super) fn parse_request(raw_args: &OwnedArgs, Context { caller, .. }: &Context) -> Result<Request, UnpackError> {
    let (key_bytes_max, value_bytes_max) = (caller.config().key_bytes_max, caller.config().value_bytes_max);
    let limits = Limits { key_bytes_max, value_bytes_max, clock: &|| (caller.time(), caller.clock_offset()) };
    Ok(parse(raw_args.args(), limits)?.1)
}
