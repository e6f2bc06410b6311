//! The messages with which a node has its commands run on another node.
//!
//! If several nodes write the same (*hot*) key, their rounds keep defeating each other. So each of them, an *origin*, forwards its clients'
//! commands to one node, the shard's *home*. The origin opens a *call*: one `PeerRequest`, to which the home sends a series of
//! `BatchAnswer`s. If the commands write, their replies are in a *receipt*: a replicated row that the home writes together with their
//! effects. An origin uses the same receipt row for one batch after another, and numbers these batches. A node without a copy forwards all
//! that may write.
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
use crate::replication::forwarding::{self, ReceiptHandle};
use crate::store::transaction::Transaction;
use crate::store::update::Row;
use crate::types::{Ballot, Key, NodeId, ShardId};

/// The most bytes of commands that are forwarded together, so that they fit one call. A longer command travels alone, and only from a
/// node without a copy.
pub(in crate::api) const FORWARDED_BYTES_MAX: usize = 768 * 1024;

/// As many of these hot keys as one announcement or lease names.
pub(super) fn first_hot_keys(keys: Vec<Key>) -> Vec<Key> {
    const KEYS_MAX: usize = 128;
    let mut bytes = 0;
    let fits = |key: &Key| {
        bytes += key.as_str().len();
        bytes <= FORWARDED_BYTES_MAX
    };
    keys.into_iter().take(KEYS_MAX).take_while(fits).collect()
}

/// The request of a call.
#[derive(Serialize, Deserialize)]
pub(super) enum PeerRequest {
    /// The sender's writes of these keys are losing to the receiver's. This request has no answer.
    Hot(ShardId, Vec<Key>),
    /// The origin runs a batch itself, and asks the home to hold its latches (per-key locks) of these keys meanwhile: until the origin ends
    /// the call, for at most this duration.
    Lease(ShardId, Vec<Key>, Duration),
    /// The origin asks the home to run these commands.
    Execute(BatchRequest),
    /// The origin's blocked pops wait at the home, until one finds something.
    Stand(StandingRequest),
    /// Ends the sender's `Stand` with this id, which gets its last answer. This call has one empty answer.
    Withdraw(u64),
}

/// The receipt's row, and those of its keys that the home's write changes.
pub(super) type SentReceipt = (Row, Vec<Key>);

/// The row in which the home records a batch's replies.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReceiptNumber {
    pub(super) key: Key,
    /// The home runs the batch only while the receipt has a lower number, and so at most once.
    pub(super) number: u64,
    /// See [`ReceiptHandle::unwritten_since`].
    pub(super) unwritten_since: Option<Ballot>,
}

impl ReceiptNumber {
    /// Begins the receipt's next batch, at this `time` of the cluster.
    pub(super) fn next(receipt: &mut ReceiptHandle, time: i64) -> Self {
        let number = receipt.begin(time);
        Self { key: receipt.key().clone(), number, unwritten_since: receipt.unwritten_since() }
    }
}

/// Commands of one shard, which the home runs in this order.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct BatchRequest {
    pub(super) shard: ShardId,
    pub(super) receipt: ReceiptNumber,
    /// The hot keys that are the reason for forwarding.
    pub(super) hot_keys: Vec<Key>,
    /// The bytes that remain of the org's quota on the origin. `None` if it has no quota.
    pub(super) quota_bytes_left: Option<u64>,
    /// The texts of those scripts that the home may lack.
    pub(super) scripts: Vec<Bytes>,
    pub(super) commands: Vec<ForwardedCommand>,
    /// The origin reads the receipt in its own copy. Otherwise it is sent.
    pub(super) has_copy: bool,
    /// The longest reply that the origin takes without a receipt. `None` if it takes none.
    pub(super) reply_bytes_max: Option<usize>,
    /// The origin needs [`UnwrittenReplies::named_versions`].
    pub(super) wants_versions: bool,
    /// The replicas that the origin has found silent.
    pub(super) silent: Vec<NodeId>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct StandingRequest {
    /// Random.
    pub(super) id: u64,
    pub(super) shard: ShardId,
    pub(super) receipt: ReceiptNumber,
    pub(super) quota_bytes_left: Option<u64>,
    pub(super) has_copy: bool,
    /// Each pop, and for how many clients it stands.
    pub(super) pops: Vec<(ForwardedCommand, usize)>,
    /// The replicas that the origin has found silent.
    pub(super) silent: Vec<NodeId>,
}

pub(super) type HomeAnswer = forwarding::CallAnswer<RecordedReply>;

/// An answer to `Execute` or `Stand`. It is sent in parts (`execution/parts.rs`).
#[derive(Serialize, Deserialize)]
pub(super) enum BatchAnswer {
    Home(HomeAnswer),
    Receipt(SentReceipt),
    /// Commands have run and written nothing, so the receipt is unchanged.
    Unwritten(UnwrittenReplies),
    /// The commands are about to be proposed as a large write, during which heartbeats may be missing. It is not the last answer.
    LargeWrite,
}

impl From<HomeAnswer> for BatchAnswer {
    fn from(answer: HomeAnswer) -> Self {
        Self::Home(answer)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct UnwrittenReplies {
    /// The replies to a prefix of the commands.
    pub(super) replies: Vec<RecordedReply>,
    /// For an origin with a copy: the keys that they have read, each with the version of its last write that the home knows.
    pub(super) keys: Vec<(Key, Ballot)>,
    /// If the origin wants them, for each reply: the version of each key that its script or transaction names. Empty for other commands,
    /// and if one is not known.
    pub(super) named_versions: Vec<Vec<RowVersion>>,
    /// As in a receipt.
    pub(super) still_hot: Vec<Key>,
}

/// One command, with the settings of its connection that the home needs to run it and to encode its reply.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::api) struct ForwardedCommand {
    pub(in crate::api) keyspace: ForwardedKeyspace,
    pub(in crate::api) is_resp3: bool,
    /// False for a script or `MULTI` whose client lacks the right to write or publish. If the command does either, the home undoes it,
    /// and returns it to the origin to run.
    pub(in crate::api) may_write: bool,
    /// The keys that the command names.
    pub(in crate::api) keys: Vec<Key>,
    pub(in crate::api) work: ForwardedWork,
    /// See `QueuedCommand::wants_sole_writes`. 0.5.0 leaves it out if it is false.
    #[serde(default)]
    pub(in crate::api) wants_sole_writes: bool,
    /// See `QueuedCommand::is_beside_worker`. Nodes before 0.6.0 read only commands without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::api) is_beside_worker: bool,
}

/// How the keys of a command's connection map to shards.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::api) struct ForwardedKeyspace {
    pub(in crate::api) shard: ShardId,
    pub(in crate::api) is_org_wide: bool,
    pub(in crate::api) database: u8,
}

/// What a command does: `CommandWork` in a form that can be sent.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::api) enum ForwardedWork {
    /// A command on one key.
    Edit(Arc<OwnedArgs>),
    /// One try of a blocking pop. It does not block at the home.
    Pop(Arc<OwnedArgs>),
    /// A `MULTI`, a script or a command on several keys. `watched` has the versions that `WATCH` saw.
    Atomic { items: Vec<ForwardedItem>, is_multi: bool, watched: Vec<(Key, RowVersion)> },
    /// A transaction with explicit conditions and changes, as in `/v1/txn`.
    Transaction(Transaction),
    /// One try of a blocking pop on all its keys.
    PopFromAny(Arc<OwnedArgs>),
    /// An `Atomic` `MULTI` that watches keys without a value. Any write of one above its version in `since` is a change.
    MultiAfterAbsence { items: Vec<ForwardedItem>, watched: Vec<(Key, RowVersion)>, since: Vec<(Key, Ballot)> },
    /// An `Edit` that puts back what a pop has removed.
    Undo(Arc<OwnedArgs>),
    /// `PopFromAny` for a client that has waited, to whom a value of another type is no error. It is never sent.
    PopFromReady(Arc<OwnedArgs>),
}

/// One command of `ForwardedWork::Atomic`.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::api) enum ForwardedItem {
    /// An ordinary command, as its arguments.
    #[serde(rename = "Words")]
    Args(Arc<OwnedArgs>),
    /// A script, named by its digest. Its text is sent with its first use, and if the home asks for it.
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
