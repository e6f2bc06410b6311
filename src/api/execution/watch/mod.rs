//! Watches: the current rows under a prefix, then every change to them, delivered at the watcher's own pace.
//!
//! ```text
//!   from a resumable event id:                              changes ─► …
//!   otherwise:   Snapshot ─► rows … ─► SnapshotEnd(id) ─► changes after it ─► …
//! ```
//!
//! The snapshot is the state at one moment, and the changes that follow start at that moment. Between two chunks, a watcher holds only its
//! position in the change feed. A *chunk* is the events that one call of `next` returns. If the feed has overwritten changes that a watcher
//! has yet to read, or the node stops, the watch ends with an error.

mod log;
mod node;

use std::time::Duration;

use self::log::{LogWatch, WatchedKeys};
use self::node::NodeWatch;
use super::service::Service;
use crate::api::error::ApiError;
use crate::store::Item;
use crate::store::feed::{Event, EventId, WatchEnd};
use crate::store::update::Op;
use crate::types::{Ballot, Key, ShardId, Value};

/// The most changes in one chunk.
pub const PORTION_EVENTS_MAX: usize = 64;
/// A chunk ends once its keys and values reach this many bytes.
pub const PORTION_BYTES_SOFT_MAX: usize = 64 * 1024;
/// The longest silence before a heartbeat is sent. It shows the client that its node is alive, and gives it a recent id to resume from.
pub const HEARTBEAT: Duration = Duration::from_secs(5);

/// An event that is sent to a watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// The watcher must discard its state. All current rows follow in key order, up to [`WatchEvent::SnapshotEnd`].
    Snapshot,
    /// A key has this value.
    Put {
        key: Key,
        value: Value,
        upd: Ballot,
        /// The id to resume from after this event. `None` within a snapshot, because a partial snapshot cannot be resumed.
        id: Option<EventId>,
    },
    /// A key has no value any more.
    Del {
        key: Key,
        /// The version of its deletion.
        upd: Ballot,
        /// Its value had expired.
        has_expired: bool,
        /// The id to resume from after this event.
        id: EventId,
    },
    /// The snapshot is complete; what follows has happened since.
    SnapshotEnd(EventId),
    /// A heartbeat: nothing has happened since the last event.
    Idle(EventId),
}

impl WatchEvent {
    fn of_row(Item { key, value, upd }: Item) -> Self {
        Self::Put { key, value: value.unwrap_or_default(), upd, id: None }
    }

    fn of_change(id: EventId, Event { key, op, upd, has_expired, .. }: Event) -> Self {
        match op {
            Op::Put(value) => Self::Put { key, value, upd, id: Some(id) },
            Op::Del => Self::Del { key, upd, has_expired, id },
        }
    }
}

/// A watch under way. Dropping it ends it.
#[derive(Debug)]
pub struct Watching(WatchKind);

#[derive(Debug)]
enum WatchKind {
    Log(Box<LogWatch>),
    Node(NodeWatch),
}

impl Service {
    /// Starts watching the keys of `shard` under `prefix`. Resumes after `since` if all later changes are still kept, and starts with a
    /// snapshot otherwise. A shard that is not stored here has no rows yet, and is not created by this.
    ///
    /// Fails with [`ApiError::Busy`] if there are too many watchers, or the node is stopping.
    pub async fn watch(&self, shard: &ShardId, prefix: &str, since: Option<EventId>) -> Result<Watching, ApiError> {
        let _token = self.track_request_unless_draining()?;
        Ok(Watching(match self.this.upgrade().zip(self.engine.get().cloned()) {
            Some((service, engine)) => {
                let keys = WatchedKeys { service, engine, shard: shard.clone(), prefix: prefix.to_owned() };
                WatchKind::Log(Box::new(Box::pin(LogWatch::start(keys, since)).await?))
            }
            None => WatchKind::Node(self.watch_node(shard, prefix, since).await?),
        }))
    }
}

impl Watching {
    /// True if the watch has begun after the requested id, and not with a snapshot. On the log, one still follows if the leader does not
    /// have the changes since.
    #[must_use]
    pub fn is_resumed(&self) -> bool {
        match &self.0 {
            WatchKind::Log(watch) => watch.is_resumed,
            WatchKind::Node(watch) => watch.is_resumed(),
        }
    }

    /// Waits for the next events, at least one. An error ends the watch, and `None` follows it.
    pub async fn next(&mut self) -> Option<Result<Vec<WatchEvent>, ApiError>> {
        match &mut self.0 {
            WatchKind::Log(watch) => watch.next().await,
            WatchKind::Node(watch) => watch.next().await,
        }
    }

    /// Whether the watch has ended only because rows have changed without events, as by a flush. A new snapshot makes up for that.
    pub(crate) fn needs_new_snapshot(&self) -> bool {
        matches!(&self.0, WatchKind::Node(watch) if watch.needs_new_snapshot())
    }
}

// A `WatchEnd` is the reason why the change feed has ended a watch.
impl From<WatchEnd> for ApiError {
    fn from(cut: WatchEnd) -> Self {
        match cut {
            WatchEnd::Overrun => {
                Self::SlowClient(format!("{cut}; watch again, and take the snapshot that comes first"))
            }
            WatchEnd::Lost => Self::Busy(format!("{cut}; watch again, and take the snapshot that comes first")),
            WatchEnd::Stopping => Self::Busy(format!("{cut}; watch again once it is back, or on another node")),
        }
    }
}
