//! The messages between an origin and a home. A command is forwarded as the arguments that its client sent, and the home parses them
//! again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::{CommandWork, QueuedCommand};
use super::receipt::RecordedReply;
use crate::api::access::Want;
use crate::api::execution::command::Address;
use crate::api::execution::transaction_buffer::RowVersion;
use crate::api::resp::args::{Limits, Refusal};
use crate::api::resp::atomic::{BatchItem, CommandBatch};
use crate::api::resp::commands::parse;
use crate::api::resp::context::Context;
use crate::api::resp::inline::LineWords;
use crate::api::resp::keyspace::Keyspace;
use crate::api::resp::operation::{Operation, Several};
use crate::api::resp::reply::Version;
use crate::api::resp::request::{Alone, Request};
use crate::api::resp::script::ScriptCall;
use crate::api::resp::timed::parse_item;
use crate::store::transaction::Transaction;
use crate::types::{Key, ShardId};

/// The most bytes of commands in one forwarded batch, and so also of one forwarded command. A call's request is limited to 1 MiB.
pub(in crate::api::resp) const FORWARDED_BYTES_MAX: usize = 768 * 1024;

/// The request of a call.
#[derive(Serialize, Deserialize)]
pub(super) enum PeerRequest {
    Run(ForwardedBatch),
    /// The caller's writes of these keys are losing to the callee's. This request has no answer.
    Hot(ShardId, Vec<Key>),
    /// The caller asks for the home's latches of these keys until it ends the call, for at most this duration.
    Lease(ShardId, Vec<Key>, Duration),
    /// A home asks whether the holder of a lease is alive.
    Ping,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ForwardedBatch {
    pub(super) shard: ShardId,
    pub(super) receipt: Key,
    pub(super) number: u64,
    /// The hot keys that are the reason for forwarding.
    pub(super) hot: Vec<Key>,
    /// The bytes that remain of the org's quota on the origin.
    pub(super) bytes_left: Option<u64>,
    /// The texts of its scripts, if the home has asked for them.
    pub(super) scripts: Vec<Bytes>,
    pub(super) commands: Vec<ForwardedCommand>,
}

/// The answers of a call. The replies themselves come with the receipt.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum HomeAnswer {
    /// A heartbeat: the home is alive, and has the forwarded batch. Any other answer is the last of its call.
    Working,
    /// The lease has begun.
    Granted,
    /// The outcome of the forwarded batch is in the receipt.
    SeeReceipt,
    /// The home does not know one of the scripts. After this answer and those below, nothing of the batch has run, and nothing will.
    NeedsScripts,
    /// The reply to the first command, which has failed.
    Failed(RecordedReply),
    /// The origin has to run the first command itself.
    Returned,
    /// The receipt's row does not allow the batch to run.
    Closed,
    /// The node cannot serve as a home at the moment.
    Unfit,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ForwardedCommand {
    keyspace: Keyspace,
    is_resp3: bool,
    may_write: bool,
    keys: Vec<Key>,
    work: ForwardedWork,
}

#[derive(Serialize, Deserialize)]
enum ForwardedWork {
    Edit(Arc<LineWords>),
    Pop(Arc<LineWords>),
    Atomic { items: Vec<ForwardedItem>, is_multi: bool, watched: Vec<(Key, RowVersion)> },
    Transaction(Transaction),
}

#[derive(Serialize, Deserialize)]
enum ForwardedItem {
    Words(Arc<LineWords>),
    Script {
        digest: Bytes,
        keys: Vec<Key>,
        arguments: Vec<Bytes>,
        is_read_only: bool,
    },
    /// The reply to a command about the connection, which the origin has already computed.
    Answered(Bytes),
}

/// Why a home cannot run a command.
pub(super) enum UnpackError {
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
    /// Whether the command's client may write to the shard and publish. Channels belong to database 0.
    fn has_all_rights(&self) -> bool {
        let Context { caller, keyspace, .. } = &self.context;
        caller.may(Want::Write(&self.shard)) && caller.may(Want::Write(&keyspace.home()))
    }

    /// The approximate size that the command adds to a forwarded batch, including script texts. `None` if it cannot be forwarded, for
    /// example because its arguments were not kept.
    pub(super) fn forwarded_bytes(&self) -> Option<usize> {
        let keys = self.keys.iter().map(|key| 4 * (key.as_str().len() + 16)).sum::<usize>();
        let scripts = self.scripts().map(|call| call.script.len()).sum::<usize>();
        let words = match &self.work {
            CommandWork::Atomic { batch, .. } if batch.selects.is_some() => return None,
            CommandWork::Atomic { batch, .. } if batch.is_multi => {
                let answers =
                    batch.items.iter().map(|item| if let BatchItem::Answered(out) = item { out.len() } else { 0 });
                batch.words.as_ref()?.iter().map(|words| words.weight()).chain(answers).sum()
            }
            CommandWork::Transaction { transaction: transaction @ Transaction { when, then, otherwise }, .. } => {
                transaction.weight() + 64 * (when.len() + then.len() + otherwise.len())
            }
            _ => self.context.words.as_ref()?.weight(),
        };
        Some(512 + keys + scripts + words).filter(|bytes| *bytes <= FORWARDED_BYTES_MAX)
    }
}

impl ForwardedCommand {
    pub(super) fn of(command: &QueuedCommand) -> Option<Self> {
        let Context { keyspace, version, words, .. } = &command.context;
        let work = match &command.work {
            CommandWork::Edit { .. } => ForwardedWork::Edit(words.clone()?),
            CommandWork::Pop { .. } => ForwardedWork::Pop(words.clone()?),
            CommandWork::Transaction { transaction, .. } => ForwardedWork::Transaction(transaction.clone()),
            CommandWork::Lease { .. } => return None,
            CommandWork::Atomic { batch, watched } => {
                let words = if batch.is_multi { batch.words.as_deref()? } else { words.as_slice() };
                ForwardedWork::Atomic {
                    items: batch.items.iter().zip(words).map(|(item, words)| ForwardedItem::of(item, words)).collect(),
                    is_multi: batch.is_multi,
                    watched: watched.iter().map(|(key, version)| (key.clone(), *version)).collect(),
                }
            }
        };
        Some(Self {
            keyspace: keyspace.clone(),
            is_resp3: *version == Version::Resp3,
            may_write: !command.is_charged_by_effect() || command.has_all_rights(),
            keys: command.keys.clone(),
            work,
        })
    }

    pub(super) fn is_of_redis(&self) -> bool {
        !matches!(self.work, ForwardedWork::Transaction(_))
    }

    /// Rebuilds the command for the home to run. `context` has all rights, because the origin has checked that the client may read.
    pub(super) fn unpack(self, shard: &ShardId, context: &Context) -> Result<Arc<QueuedCommand>, UnpackError> {
        let version = if self.is_resp3 { Version::Resp3 } else { Version::Resp2 };
        let context = Context { keyspace: self.keyspace, version, ..context.clone() };
        let work = match self.work {
            ForwardedWork::Edit(words) => match parsed(&words, &context)? {
                Request::OnKey(_, single) => CommandWork::Edit { growth: single.growth(), single },
                _ => return Err(UnpackError::Refused),
            },
            ForwardedWork::Pop(words) => match (parsed(&words, &context)?, self.keys.into_iter().next()) {
                (Request::Alone(Alone::Keys(Several::Blocking(pop))), Some(key)) => {
                    return Ok(QueuedCommand::pop(context, Address { shard: shard.clone(), key }, pop, false));
                }
                _ => return Err(UnpackError::Refused),
            },
            ForwardedWork::Transaction(transaction) => CommandWork::Transaction { transaction, permit: Arc::default() },
            ForwardedWork::Atomic { items, is_multi, watched } => {
                let items = items.into_iter().map(|item| item.unpack(&context)).collect::<Result<_, _>>()?;
                let batch = CommandBatch { items, is_multi, ..CommandBatch::default() };
                CommandWork::Atomic { batch, watched: watched.into_iter().collect() }
            }
        };
        Ok(QueuedCommand::with_rights(context, shard.clone(), self.keys, work, self.may_write))
    }
}

impl ForwardedItem {
    fn of(item: &BatchItem, words: &Arc<LineWords>) -> Self {
        match item {
            BatchItem::Operation(_) | BatchItem::Timed(..) | BatchItem::Publish(_) => Self::Words(Arc::clone(words)),
            BatchItem::Answered(out) => Self::Answered(out.clone().freeze()),
            BatchItem::Script(call) => Self::Script {
                digest: call.digest_text(),
                keys: call.keys.clone(),
                arguments: call.arguments.clone(),
                is_read_only: call.is_read_only,
            },
        }
    }

    fn unpack(self, context: &Context) -> Result<BatchItem, UnpackError> {
        Ok(match self {
            Self::Answered(out) => BatchItem::Answered(out.into()),
            Self::Script { digest, keys, arguments, is_read_only } => {
                let call = ScriptCall::of_digest(digest, keys, arguments, is_read_only);
                BatchItem::Script(context.find_script(call).map_err(|_| UnpackError::UnknownScript)?)
            }
            Self::Words(words) => parse_item(&words, &context.caller, |request| match request {
                Request::OnKey(key, single) => Ok(BatchItem::Operation(Operation::Single(key, single))),
                Request::Alone(Alone::Keys(several)) => Ok(several.into()),
                Request::Publish(publish) => Ok(BatchItem::Publish(publish)),
                _ => Err(UnpackError::Refused),
            })?,
        })
    }
}

pub(super) fn parsed(words: &LineWords, Context { caller, .. }: &Context) -> Result<Request, UnpackError> {
    let (key_bytes_max, value_bytes_max) = (caller.config().key_bytes_max, caller.config().value_bytes_max);
    let limits = Limits { key_bytes_max, value_bytes_max, clock: &|| (caller.time(), caller.clock_offset()) };
    Ok(parse(words.args(), limits)?.1)
}
