//! The commands that the log carries to the leader, and their replies.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::api::access::caller::ByteLimits;
use crate::api::error::{ApiError, Written};
use crate::api::execution::executor::ForwardedCommand;
use crate::api::messages::Publication;
use crate::store::transaction::Transaction;
use crate::store::update::{Op, Update};
use crate::types::{Ballot, Key, ShardId};

#[derive(Serialize, Deserialize)]
pub(super) enum LeaderCommand {
    /// Its reply is a [`RedisReply`].
    Redis(ShardId, RedisRequest),
    /// Its reply is a `Result<Outcome, Rejection>`.
    Update(ShardId, Key, Update),
    /// Its reply is a `Result<TransactionOutcome, Rejection>`.
    Transaction(ShardId, Transaction),
    /// Its reply is a `Result<KeyVersions, Rejection>`.
    Versions(ShardId, Vec<Key>),
    /// Its reply is empty. After that, no lease shows a value from before any write that the leader had run.
    Barrier(ShardId),
    /// Its reply is a `Result<u64, Rejection>`, with the number of keys that the shard had.
    Flush(ShardId),
    /// Deletes the garbage that these keys name. Its reply is a `Result<usize, Rejection>`, with the number of deleted rows.
    Collect(ShardId, Vec<Key>),
    /// Its reply is a `Result<Vec<LocalVerdict>, Rejection>`.
    LocalWrites(ShardId, Vec<PassedWrite>),
}

/// A local write on its way to the leader.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PassedWrite {
    pub(super) key: Key,
    pub(super) op: Op,
    pub(super) version: Ballot,
    /// Its node is a voter that has applied the log up to this version, and has found no later write of the key. Such a voter
    /// still has the tombstones that the leader may have dropped.
    pub(super) latest_up_to: Option<Ballot>,
    /// A normal write of the key waits for it.
    pub(super) is_awaited: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LocalVerdict {
    /// Now or earlier.
    Taken,
    /// The key has a later write.
    Superseded,
    /// It is to be sent again after this long.
    Wait(Duration),
}

#[derive(Serialize, Deserialize)]
pub(super) struct RedisRequest {
    pub(super) packed: ForwardedCommand,
    pub(super) limits: Option<ByteLimits>,
    /// It is a pop whose client may be gone before the reply.
    pub(super) can_be_undone: bool,
}

impl LeaderCommand {
    pub(super) fn shard(&self) -> &ShardId {
        let (Self::Redis(shard, ..)
        | Self::Update(shard, ..)
        | Self::Transaction(shard, _)
        | Self::Versions(shard, _)
        | Self::Barrier(shard)
        | Self::Flush(shard)
        | Self::Collect(shard, _)
        | Self::LocalWrites(shard, _)) = self;
        shard
    }

    /// Of a Redis command, only its origin knows that.
    pub(super) fn is_read(&self) -> bool {
        match self {
            Self::Update(_, _, update) => update.is_read(),
            Self::Transaction(_, transaction) => transaction.is_read(),
            Self::Versions(..) | Self::Barrier(_) => true,
            Self::Redis(..) | Self::Flush(_) | Self::Collect(..) | Self::LocalWrites(..) => false,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(in crate::api) struct KeyVersions {
    /// That of each key's value, if it has one.
    pub(in crate::api) of_keys: Vec<Option<Ballot>>,
    /// Every later write has a higher version.
    pub(in crate::api) now: Ballot,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct RedisReply {
    pub(super) encoded: Bytes,
    /// The error's label, if the reply is an error, and whether Redis lacks that error.
    pub(super) error: Option<(String, bool)>,
    /// It would have written or published without the right to, and has done nothing.
    pub(super) is_forbidden: bool,
    /// It is a pop that was not to wait, and has found nothing.
    pub(super) is_empty: bool,
    /// The command had to wait for what it has found.
    pub(super) has_blocked: bool,
    /// For a read: whether each of its keys had a value.
    pub(super) lookups: Vec<bool>,
    /// The origin publishes them.
    pub(super) messages: Vec<Publication>,
    /// What the origin has yet to charge to the org: the keys used beyond those named, and the messages.
    pub(super) operations: usize,
    /// The bytes that it has added, unless its origin knew them before.
    pub(super) growth: Option<u64>,
    /// That of its writes, if the origin has asked for it.
    pub(super) version: Option<Ballot>,
}

/// These types always encode.
pub(super) fn encode(value: &impl Serialize) -> Bytes {
    outrigger_log::encode(value).unwrap_or_default()
}

pub(super) fn decode_reply<T: DeserializeOwned>(reply: &[u8]) -> Result<T, ApiError> {
    rmp_serde::from_slice(reply).map_err(|error| ApiError::Internal {
        detail: format!("the leader's reply cannot be read: {error}"),
        written: Written::Unknown,
    })
}
