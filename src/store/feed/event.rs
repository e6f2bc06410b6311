//! The values that go into and come out of the change feed.

use serde::{Deserialize, Serialize};

use super::causes::DeletionCause;
use crate::store::update::Op;
use crate::types::{Ballot, Expiry, Key};

/// What an event costs in memory beside its key and value, roughly, in bytes.
const EVENT_OVERHEAD_BYTES: usize = 256;

/// One change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The event's number, which rises from event to event on this node.
    pub number: u64,
    /// The key that changed.
    pub key: Key,
    /// Its new value, or its deletion.
    pub op: Op,
    /// Its version from now on.
    pub upd: Ballot,
    /// It was deleted after its value had expired.
    pub has_expired: bool,
}

impl Event {
    /// Bytes of its key and value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.as_str().len() + self.op.value_bytes()
    }

    /// The memory that it takes in the ring, in bytes.
    pub(super) fn cost(&self) -> usize {
        EVENT_OVERHEAD_BYTES + self.bytes()
    }
}

/// What else is known of an [`Event`], whose own fields are released.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EventDetails {
    pub(crate) deletion_cause: Option<DeletionCause>,
    /// The version of the value that clients saw before, or zero if there was none. `None` if that is not known.
    pub(crate) replaced: Option<Ballot>,
    /// Its value has only a type and keyspace events. Watchers that need values do not get it.
    #[serde(skip)]
    pub(crate) is_hollow: bool,
    /// The version of its command in the Raft log. A local write has none.
    #[serde(skip)]
    pub(crate) command: Option<Ballot>,
    /// It is a local write, which comes again once it is in the log.
    #[serde(skip)]
    pub(crate) is_unlogged: bool,
}

/// What is known of a change of a tracked key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyChange {
    pub(crate) version: Ballot,
    /// As in [`EventDetails`].
    pub(crate) replaced: Option<Ballot>,
    pub(crate) source: ChangeSource,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeSource {
    Event {
        is_deletion: bool,
    },
    /// This node has written a key of a remote shard. The replica reports that too, later.
    ThisNode,
    /// A replica has reported it.
    Replica,
    /// A replica has reported a change that is no news: this version, or a later one, was told or read before.
    ReplicaAgain,
}

/// The version of a key that clients saw before a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum Previous {
    /// The key's ballot and version (zero if it had none), whether that was a value, and its expiry.
    Known { ballot: Ballot, upd: Ballot, has_value: bool, expires: Option<Expiry> },
    /// The previous version could not be determined.
    Unknown,
}

/// Why a watcher is given no further event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WatchEnd {
    /// Events were evicted before the watcher had read them.
    #[error("this watcher was overrun: it reads more slowly than its keys change, and what it had not read is gone")]
    Overrun,
    /// The history of changes is incomplete.
    #[error("this node lost track of what changed in the shard")]
    Lost,
    /// The node stops.
    #[error("this node is shutting down")]
    Stopping,
}

/// The events that one read returns, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventBatch {
    /// At most as many as asked for; empty if nothing concerns the watcher.
    pub events: Vec<Event>,
    /// Everything up to this number has been read.
    pub upto: u64,
    /// Further events may be ready to read.
    pub more: bool,
}
