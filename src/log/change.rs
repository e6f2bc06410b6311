//! What commands do to keys.

use outrigger_protocol::store::update::Op;
use outrigger_types::{Ballot, Key, ShardId, Value};
use serde::{Deserialize, Serialize};

/// A key as a write has left it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The key.
    pub key: Key,
    /// Its value, or that it is deleted.
    pub op: Op,
    /// Above that of every earlier write in the log.
    pub version: Ballot,
    /// The version that clients see, if that is a lower one. A local write keeps its own, and the removal of a value that had already
    /// ended does not count as a later write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backdated: Option<Ballot>,
}

impl Row {
    /// The version that clients see, and by which local writes win or lose.
    #[must_use]
    pub fn upd(&self) -> Ballot {
        self.backdated.unwrap_or(self.version)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.key.as_str().len() + self.op.value_bytes()
    }
}

/// What one command has done to one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The key after it.
    pub row: Row,
    /// For subscribers.
    pub cause: Cause,
    /// The row is not to be stored, and its value has no bytes. In an entry, a later change of the key has overwritten it.
    pub is_hollow: bool,
}

/// Why a key has changed. The variants have short names, because each change in the log has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// A client has written or deleted it.
    #[serde(rename = "c")]
    Client,
    /// Its value has moved to another key.
    #[serde(rename = "r")]
    Renamed,
    /// Its time was up.
    #[serde(rename = "x")]
    Expired,
    /// Its shard needed the room.
    #[serde(rename = "e")]
    Evicted,
    /// The row stands for the deletion of all keys. Every subscriber of the shard gets it.
    #[serde(rename = "f")]
    Flush,
    /// Nothing has changed for clients. No subscriber gets it.
    #[serde(rename = "i")]
    Internal,
}

impl Change {
    /// A change whose row is to be stored.
    #[must_use]
    pub fn new(key: Key, op: Op, version: Ballot, cause: Cause) -> Self {
        Self { row: Row { key, op, version, backdated: None }, cause, is_hollow: false }
    }

    /// With this as the version that [clients see](Row::upd).
    #[must_use]
    pub fn backdated(mut self, upd: Ballot) -> Self {
        self.row.backdated = (upd < self.row.version).then_some(upd);
        self
    }

    /// Keeps what names its keyspace events.
    pub(crate) fn hollowed(&self) -> Self {
        let empty = |value: &Value| {
            Op::Put(Value::default().with_type(value.value_type()).with_keyspace_events(value.keyspace_events()))
        };
        let row = Row { key: self.row.key.clone(), op: self.row.op.value().map_or(Op::Del, empty), ..self.row };
        Self { row, cause: self.cause, is_hollow: true }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.row.bytes()
    }
}

pub(crate) fn stored_rows(changes: Vec<Change>) -> Vec<Row> {
    changes.into_iter().filter(|change| !change.is_hollow).map(|change| change.row).collect()
}

/// Those of each shard are in the order of their commands.
pub(crate) type Changes = Vec<(ShardId, Vec<Change>)>;
