//! What a node without a copy asks of a replica, and the answers.
//!
//! An answer is a `Result<T, Rejection>`, sent in *parts* so that a large one is not taken for silence. Each part ends with one byte
//! that says whether it is the answer's last. A heartbeat is a part with nothing else.

use serde::{Deserialize, Serialize};

use crate::store::Item;
use crate::store::update::Op;
use crate::types::{Ballot, Key, ShardId, Value, ValueType};

pub(super) const MORE_PARTS: u8 = 0;
pub(super) const LAST_PART: u8 = 1;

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
    /// `PolledChanges`.
    Poll(ChangesPoll),
    /// From the replica, and not answered: a poll would find changes.
    Wake,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SentRow(Key, Option<Value>, Ballot);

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
#[derive(Debug, Default, Serialize, Deserialize)]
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
}

#[derive(Serialize, Deserialize)]
pub(super) struct PolledChange {
    pub(super) number: u64,
    pub(super) key: Key,
    pub(super) upd: Ballot,
    /// Only for a key under one of the prefixes.
    pub(super) op: Option<Op>,
    pub(super) has_expired: bool,
}
