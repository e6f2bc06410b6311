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

use super::args::OwnedArgs;
use super::receipt::RecordedReply;
use crate::api::execution::transaction_buffer::RowVersion;
use crate::replication::forwarding;
use crate::store::transaction::Transaction;
use crate::store::update::Row;
use crate::types::{Key, ShardId};

/// The most bytes of commands in one forwarded batch, and so also of one forwarded command. A call's request is limited to 1 MiB.
pub(in crate::api) const FORWARDED_BYTES_MAX: usize = 768 * 1024;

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
    /// `Run`, from an origin without a copy. A `SentReceipt` follows the answer `SeeReceipt`, as a second value.
    RunWithoutCopy(ForwardedBatch),
}

/// The receipt's row on the home, and those of its keys that have been written since the batch began.
pub(super) type SentReceipt = (Row, Vec<Key>);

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

pub(super) type HomeAnswer = forwarding::CallAnswer<RecordedReply>;

/// One command, with the settings of its connection that the home needs to run it and to encode its reply.
#[derive(Serialize, Deserialize)]
pub(in crate::api) struct ForwardedCommand {
    pub(in crate::api) keyspace: ForwardedKeyspace,
    pub(in crate::api) is_resp3: bool,
    /// False for a script or `MULTI` whose client lacks the right to write or publish. If the command does either, the home undoes it,
    /// and returns it to the origin to run.
    pub(in crate::api) may_write: bool,
    /// The keys that the command names.
    pub(in crate::api) keys: Vec<Key>,
    pub(in crate::api) work: ForwardedWork,
}

/// How the keys of a command's connection map to shards.
#[derive(Serialize, Deserialize)]
pub(in crate::api) struct ForwardedKeyspace {
    pub(in crate::api) shard: ShardId,
    pub(in crate::api) is_org_wide: bool,
    pub(in crate::api) database: u8,
}

/// What a command does: `CommandWork` in a form that can be sent.
#[derive(Serialize, Deserialize)]
pub(in crate::api) enum ForwardedWork {
    /// A command on one key.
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
pub(in crate::api) enum ForwardedItem {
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
pub(in crate::api) enum UnpackError {
    /// The script's text is not in the home's cache.
    UnknownScript,
    /// The home refuses the command. Its limits may differ from the origin's.
    Refused,
}
