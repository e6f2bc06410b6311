//! What a node without a copy asks of a replica, and the answers.
//!
//! An answer is a `Result<T, Rejection>`, sent in parts (`execution/parts.rs`).

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::api::error::ApiError;
use crate::api::execution::executor::{ForwardedKeyspace, OwnedArgs};
use crate::store::Item;
use crate::store::feed::EventDetails;
use crate::store::update::{Op, Row};
use crate::types::{Ballot, Key, ShardId, Value, ValueType};

pub(super) type ReplicaRequest = (ShardId, ReplicaQuery);

/// Each says what answers it. Before it lists or counts keys, the replica catches up with a majority.
#[derive(Serialize, Deserialize)]
pub(super) enum ReplicaQuery {
    /// The rows, and the key after which the next page begins.
    Page { prefix: String, after: Option<Key>, keys_only: bool, limit: usize, bytes_max: usize },
    /// The number of the last event before a snapshot, then the snapshot's rows in chunks, then a chunk without rows.
    Rows { prefix: String, after: Option<Key>, keys_only: bool },
    /// The keys, and the next cursor.
    Scan { only_type: Option<ValueType>, cursor: u64, limit: usize },
    /// A key, if there is one.
    RandomKey,
    /// `KeyCounts`.
    KeyCounts { is_exact: bool },
    /// `StoredUsage`, of the shard or of its org.
    Usage { is_of_org: bool },
    /// From the replica, and not answered: a poll would find changes.
    Wake,
    /// `SentReply`s. The key is the first that the reads name.
    Read(Key, ReadRequest),
    /// The `SentReply` to `KEYS`, or to a `SCAN` with this cursor.
    Search(Option<u64>, ReadRequest),
    /// `PolledChanges`.
    Changes(ChangesPoll, PollKind),
    /// `AssembledRow`, from this head of a paged collection, or from a later one if its pages are gone.
    Assemble(Key, Row),
}

/// A whole collection in the flat form, or why it is too large for that.
pub(super) type AssembledRow = Result<Option<Row>, String>;

impl ReplicaQuery {
    pub(super) fn scan_cursor(&self) -> Option<u64> {
        match self {
            Self::Scan { cursor, .. } => Some(*cursor),
            Self::Search(cursor, _) => *cursor,
            _ => None,
        }
    }

    pub(super) fn is_poll(&self) -> bool {
        matches!(self, Self::Changes(..))
    }
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct PollKind {
    /// The replica first catches up with a majority, so that the changes include every write that was acknowledged before.
    pub(super) catches_up: bool,
    /// The subscription ends once no changes are left.
    pub(super) is_last: bool,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct PollEnd {
    pub(super) has_caught_up: bool,
    pub(super) has_more: bool,
    /// The replica is stopping, and waits for the subscription to move to another.
    pub(super) is_leaving: bool,
}

#[derive(Serialize, Deserialize)]
pub(in crate::api::execution) struct SentRow(Key, Option<Value>, Ballot);

impl From<Item> for SentRow {
    fn from(Item { key, value, upd }: Item) -> Self {
        Self(key, value, upd)
    }
}

impl From<SentRow> for Item {
    fn from(SentRow(key, value, upd): SentRow) -> Self {
        Self { key, value, upd }
    }
}

/// Takes the changes that have gathered in a subscription, and then changes what that covers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ChangesPoll {
    /// `None` begins a subscription.
    pub(super) subscription: Option<u64>,
    /// All prefixes, sorted, if they have changed.
    pub(super) prefixes: Option<Vec<String>>,
    pub(super) added_keys: Vec<Key>,
    pub(super) removed_keys: Vec<Key>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct PolledChanges {
    pub(super) subscription: u64,
    pub(super) changes: Vec<PolledChange>,
    /// The memory that the subscription's keys may take on the replica.
    pub(super) keys_bytes_max: usize,
    /// The replica's events up to this number have been sent.
    pub(super) upto: u64,
    pub(super) end: PollEnd,
}

#[derive(Serialize, Deserialize)]
pub(super) struct PolledChange {
    pub(super) number: u64,
    pub(super) key: Key,
    pub(super) upd: Ballot,
    /// Only for a key under one of the prefixes.
    pub(super) op: Option<Op>,
    pub(super) has_expired: bool,
    pub(super) details: EventDetails,
}

/// Reads of one connection, in its order. Their origin has checked its client's rights and limits.
#[derive(Serialize, Deserialize)]
pub(in crate::api) struct ReadRequest {
    pub(in crate::api) keyspace: ForwardedKeyspace,
    pub(in crate::api) is_resp3: bool,
    pub(in crate::api) may_use_leases: bool,
    pub(in crate::api) reads: Vec<SentRead>,
    /// The version of each key that they name, if the origin has found those current since they began. Otherwise empty.
    pub(in crate::api) confirmed: Vec<Option<Ballot>>,
}

/// A read as its client has sent it.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::api) enum SentRead {
    Command(Arc<OwnedArgs>),
    /// The commands between `MULTI` and `EXEC`.
    Transaction(Arc<Vec<OwnedArgs>>),
}

impl SentRead {
    /// The approximate size.
    pub(in crate::api) fn bytes(&self) -> usize {
        match self {
            Self::Command(args) => args.memory_bytes(),
            Self::Transaction(commands) => commands.iter().map(OwnedArgs::memory_bytes).sum(),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(in crate::api) struct SentReply {
    pub(in crate::api) encoded: Bytes,
    /// The error's label, if the reply is an error of the node.
    pub(in crate::api) error: Option<String>,
}

/// The replies to the first reads of a request: at least one, and no further one once they are long.
pub(in crate::api) type ReadAnswer = Result<Vec<SentReply>, ApiError>;

/// Runs a request on the replica. `None` once its dialect is no longer served.
pub(super) type ReadHandler = Box<dyn Fn(ShardId, ReadRequest) -> Option<BoxFuture<'static, ReadAnswer>> + Send + Sync>;
