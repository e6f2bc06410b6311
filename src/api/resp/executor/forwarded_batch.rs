//! The messages with which a node has its commands run on another node.
//!
//! If several nodes write the same (*hot*) key, their rounds keep defeating each other. So each of them, an *origin*, forwards its clients'
//! commands to one node, the shard's *home*. The origin opens a *call*: one `PeerRequest`, to which the home sends a series of
//! `HomeAnswer`s. The replies to the commands come another way, in a *receipt*: a replicated row that the home writes together with their
//! effects. An origin uses the same receipt row for one batch after another, and numbers these batches.
//!
//! A parsed command holds closures, which cannot be sent. So a command is forwarded as the arguments that its client sent,
//! and the home parses them again.
//!
//! An origin that runs a batch itself may ask for a *lease* instead: the home then keeps other commands off those keys for a while.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::{CommandWork, QueuedCommand};
use super::receipt::RecordedReply;
use crate::api::access::Permission;
use crate::api::execution::command::Address;
use crate::api::execution::transaction_buffer::RowVersion;
use crate::api::resp::args::{Limits, Refusal};
use crate::api::resp::atomic::{AtomicGroup, AtomicItem};
use crate::api::resp::commands::parse;
use crate::api::resp::context::Context;
use crate::api::resp::inline::OwnedArgs;
use crate::api::resp::keyspace::Keyspace;
use crate::api::resp::operation::{MultiKeyOp, Operation};
use crate::api::resp::reply::Version;
use crate::api::resp::request::{Exclusive, Request};
use crate::api::resp::script::ScriptCall;
use crate::api::resp::timed::parse_item;
use crate::store::transaction::Transaction;
use crate::types::{Key, ShardId};

/// The most bytes of commands in one forwarded batch, and so also of one forwarded command. A call's request is limited to 1 MiB.
pub(in crate::api::resp) const FORWARDED_BYTES_MAX: usize = 768 * 1024;

// Generous estimates of what the encoding adds to a key, to an item of an HTTP transaction, and to a command.
const KEY_FRAMING_BYTES: usize = 16;
const ITEM_FRAMING_BYTES: usize = 64;
const COMMAND_FRAMING_BYTES: usize = 512;
/// Allows for a key being sent several times, for example as named, as watched and as hot.
const KEY_COPIES: usize = 4;

/// The request of a call.
#[derive(Serialize, Deserialize)]
pub(super) enum PeerRequest {
    /// The origin asks the home to run these commands.
    Run(ForwardedBatch),
    /// The sender's writes of these keys are losing to the receiver's. This request has no answer.
    Hot(ShardId, Vec<Key>),
    /// The origin runs a batch itself, and asks the home to hold its latches (per-key locks) of these keys meanwhile: until the origin ends
    /// the call, for at most this duration.
    Lease(ShardId, Vec<Key>, Duration),
    /// A home asks whether the holder of a lease is alive.
    Ping,
}

/// Commands of one shard, which the home runs in this order.
#[derive(Serialize, Deserialize)]
pub(super) struct ForwardedBatch {
    pub(super) shard: ShardId,
    /// The key of the row in which the home records the replies.
    #[serde(rename = "receipt")]
    pub(super) receipt_key: Key,
    /// The home runs the batch only while the receipt has a lower number, and so at most once.
    #[serde(rename = "number")]
    pub(super) sequence_number: u64,
    /// The hot keys that are the reason for forwarding.
    #[serde(rename = "hot")]
    pub(super) hot_keys: Vec<Key>,
    /// The bytes that remain of the org's quota on the origin. `None` if it has no quota.
    #[serde(rename = "bytes_left")]
    pub(super) quota_bytes_left: Option<u64>,
    /// The texts of its scripts, if the home has asked for them.
    pub(super) scripts: Vec<Bytes>,
    pub(super) commands: Vec<ForwardedCommand>,
}

/// The answers of a call. The replies themselves come with the receipt.
///
/// Every answer but `Working` is the last of its call. Every last answer but `Granted` and `SeeReceipt` means that the request has written
/// nothing, and never will.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum HomeAnswer {
    /// A heartbeat: the home is alive, and still working on the request.
    Working,
    /// The lease has begun. The call stays open for as long as the lease lasts.
    Granted,
    /// The outcome of the forwarded batch is in the receipt.
    SeeReceipt,
    /// The home does not know one of the scripts.
    NeedsScripts,
    /// The reply to the first command, which has failed.
    Failed(RecordedReply),
    /// The origin has to run the first command itself.
    #[serde(rename = "Returned")]
    RunAtOrigin,
    /// The receipt has expired, or already has this batch's number or a later one.
    #[serde(rename = "Closed")]
    ReceiptUnusable,
    /// The node cannot serve as a home at the moment, for example because it is stopping or is no replica of the shard.
    #[serde(rename = "Unfit")]
    CannotBeHome,
}

/// One command, with the settings of its connection that the home needs to run it and to encode its reply.
#[derive(Serialize, Deserialize)]
pub(super) struct ForwardedCommand {
    keyspace: Keyspace,
    is_resp3: bool,
    /// False for a script or `MULTI` whose client lacks the right to write or publish. If the command does either, the home undoes it,
    /// and returns it to the origin to run.
    may_write: bool,
    /// The keys that the command names.
    keys: Vec<Key>,
    work: ForwardedWork,
}

/// What a command does: `CommandWork` in a form that can be sent.
#[derive(Serialize, Deserialize)]
enum ForwardedWork {
    /// A read-modify-write command on one key, such as `HSET`.
    Edit(Arc<OwnedArgs>),
    /// One try of a blocking pop. It does not block at the home.
    Pop(Arc<OwnedArgs>),
    /// A `MULTI`, a script or a command on several keys. `watched` has the versions that `WATCH` saw.
    Atomic { items: Vec<ForwardedItem>, is_multi: bool, watched: Vec<(Key, RowVersion)> },
    /// A transaction with explicit conditions and changes, as in `/v1/txn`.
    Transaction(Transaction),
}

/// One command of `ForwardedWork::Atomic`.
#[derive(Serialize, Deserialize)]
enum ForwardedItem {
    /// An ordinary command, as its arguments.
    #[serde(rename = "Words")]
    Args(Arc<OwnedArgs>),
    /// A script, named by its digest. Its text is sent only if the home asks for it.
    Script { digest: Bytes, keys: Vec<Key>, arguments: Vec<Bytes>, is_read_only: bool },
    /// The reply to a command about the connection, which the origin has already computed.
    #[serde(rename = "Answered")]
    ReadyReply(Bytes),
}

/// Why a home cannot run a command.
pub(super) enum UnpackError {
    /// The script's text is not in the home's cache.
    UnknownScript,
    /// The home refuses the command. Its limits may differ from the origin's.
    Refused,
}

impl From<Refusal> for UnpackError {
    fn from(_: Refusal) -> Self {
        Self::Refused
    }
}

impl QueuedCommand {
    /// Whether the command's client may write to the shard and publish. Publishing needs the right to write to database 0.
    fn has_all_rights(&self) -> bool {
        let Context { caller, keyspace, .. } = &self.context;
        caller.may(Permission::Write(&self.shard)) && caller.may(Permission::Write(&keyspace.base_shard()))
    }

    /// The approximate size that the command adds to a forwarded batch, including script texts. `None` if it cannot be forwarded, for
    /// example because its arguments were not kept.
    pub(super) fn forwarded_bytes(&self) -> Option<usize> {
        let key_bytes =
            self.keys.iter().map(|key| KEY_COPIES * (key.as_str().len() + KEY_FRAMING_BYTES)).sum::<usize>();
        let script_bytes = self.scripts().map(|call| call.script.len()).sum::<usize>();
        let argument_bytes: usize = match &self.work {
            // A `SELECT` inside `MULTI` changes the connection's state, which a receipt cannot report.
            CommandWork::Atomic { group, .. } if group.selected_database.is_some() => return None,
            CommandWork::Atomic { group, .. } if group.is_multi => {
                let ready_replies = group
                    .items
                    .iter()
                    .map(|item| if let AtomicItem::ReadyReply(reply) = item { reply.len() } else { 0 });
                group.raw_args.as_ref()?.iter().map(|raw_args| raw_args.memory_bytes()).chain(ready_replies).sum()
            }
            CommandWork::Transaction { transaction: transaction @ Transaction { when, then, otherwise }, .. } => {
                transaction.weight() + ITEM_FRAMING_BYTES * (when.len() + then.len() + otherwise.len())
            }
            _ => self.context.raw_args.as_ref()?.memory_bytes(),
        };
        Some(COMMAND_FRAMING_BYTES + key_bytes + script_bytes + argument_bytes)
            .filter(|bytes| *bytes <= FORWARDED_BYTES_MAX)
    }
}

impl ForwardedCommand {
    /// Packs a command at its origin. `None` for a lease, or if the command's arguments were not kept.
    pub(super) fn of(command: &QueuedCommand) -> Option<Self> {
        let Context { keyspace, version, raw_args, .. } = &command.context;
        let work = match &command.work {
            CommandWork::Edit { .. } => ForwardedWork::Edit(raw_args.clone()?),
            CommandWork::Pop { .. } => ForwardedWork::Pop(raw_args.clone()?),
            CommandWork::Transaction { transaction, .. } => ForwardedWork::Transaction(transaction.clone()),
            CommandWork::Lease { .. } => return None,
            CommandWork::Atomic { group, watched } => {
                let raw_args = if group.is_multi { group.raw_args.as_deref()? } else { raw_args.as_slice() };
                ForwardedWork::Atomic {
                    items: group
                        .items
                        .iter()
                        .zip(raw_args)
                        .map(|(item, raw_args)| ForwardedItem::of(item, raw_args))
                        .collect(),
                    is_multi: group.is_multi,
                    watched: watched.iter().map(|(key, version)| (key.clone(), *version)).collect(),
                }
            }
        };
        // Unless the work is atomic, the origin has already checked the rights that it needs.
        let may_write = !command.is_atomic() || command.has_all_rights();
        Some(Self {
            keyspace: keyspace.clone(),
            is_resp3: *version == Version::Resp3,
            may_write,
            keys: command.keys.clone(),
            work,
        })
    }

    /// Whether the command's reply is encoded in RESP. A transaction's result is not.
    pub(super) fn has_resp_reply(&self) -> bool {
        !matches!(self.work, ForwardedWork::Transaction(_))
    }

    /// Rebuilds the command for the home to run. `context` has all rights, because the origin has checked the client's. But the origin
    /// cannot know whether a script or `MULTI` writes, so the home enforces `may_write`.
    pub(super) fn unpack(self, shard: &ShardId, context: &Context) -> Result<Arc<QueuedCommand>, UnpackError> {
        let version = if self.is_resp3 { Version::Resp3 } else { Version::Resp2 };
        let context = Context { keyspace: self.keyspace, version, ..context.clone() };
        let work = match self.work {
            ForwardedWork::Edit(raw_args) => match parse_request(&raw_args, &context)? {
                Request::OnKey(_, single_key_op) => CommandWork::Edit { growth: single_key_op.growth(), single_key_op },
                _ => return Err(UnpackError::Refused),
            },
            ForwardedWork::Pop(raw_args) => match (parse_request(&raw_args, &context)?, self.keys.into_iter().next()) {
                (Request::Exclusive(Exclusive::Keys(MultiKeyOp::Blocking(pop))), Some(key)) => {
                    // The home treats each try as a first one.
                    let has_blocked = false;
                    return Ok(QueuedCommand::pop(context, Address { shard: shard.clone(), key }, pop, has_blocked));
                }
                _ => return Err(UnpackError::Refused),
            },
            ForwardedWork::Transaction(transaction) => CommandWork::Transaction { transaction, permit: Arc::default() },
            ForwardedWork::Atomic { items, is_multi, watched } => {
                let items = items.into_iter().map(|item| item.unpack(&context)).collect::<Result<_, _>>()?;
                let group = AtomicGroup { items, is_multi, ..AtomicGroup::default() };
                CommandWork::Atomic { group, watched: watched.into_iter().collect() }
            }
        };
        Ok(QueuedCommand::with_rights(context, shard.clone(), self.keys, work, self.may_write))
    }
}

impl ForwardedItem {
    fn of(item: &AtomicItem, raw_args: &Arc<OwnedArgs>) -> Self {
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
