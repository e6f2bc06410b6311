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

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use outrigger_log::Failure;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::list::SnapshotRows;
use super::service::Service;
use crate::api::error::{ApiError, Written};
use crate::store::feed::{Event, EventId, Watch, WatchEnd};
use crate::store::update::Op;
use crate::store::{Item, ListQuery};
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

/// A watch under way. Dropping it ends it.
#[derive(Debug)]
pub struct Watching {
    watch: Arc<Watch>,
    stage: WatchStage,
    is_resumed: bool,
}

#[derive(Debug)]
enum WatchStage {
    /// The snapshot is being sent. `first` has the rows loaded at the start, `rest` reads the others, and `began` is the snapshot's
    /// position in the change feed.
    Snapshot {
        first: Option<Vec<Item>>,
        rest: Option<SnapshotRows>,
        began: Arc<Mutex<EventId>>,
    },
    Live,
    /// Ended by [`WatchEnd::Lost`].
    Lost,
    Over,
}

impl Service {
    /// Starts watching the keys of `shard` under `prefix`. Resumes after `since` if the feed still has all later changes, and starts with a
    /// snapshot otherwise. A shard that is not stored here has no rows yet, and is not created by this.
    ///
    /// Fails with [`ApiError::Busy`] if there are too many watchers, or the node is stopping.
    pub async fn watch(&self, shard: &ShardId, prefix: &str, since: Option<EventId>) -> Result<Watching, ApiError> {
        let _token = self.track_request_unless_draining()?;
        let watch_since = |since| {
            let watch = self.feed().watch(shard, vec![prefix.to_owned()], since, Arc::new(Notify::new()));
            watch.map(Arc::new).map_err(|error| ApiError::from_store(error, Written::No))
        };
        // Of a remote shard the feed has only the changes that were watched at their time.
        let engine = self.engine.get();
        let watch = watch_since(since.filter(|_| engine.is_some() || !self.needs_follower(shard)))?;
        let is_whole = |since| engine.is_none_or(|engine| engine.was_subscribed(&watch.prefixes_needed(), since));
        if watch.is_resumed() && since.is_some_and(is_whole) {
            self.follow_prefixes(shard, &watch);
            return Ok(Watching { watch, stage: WatchStage::Live, is_resumed: true });
        }
        let is_remote = self.is_listed_remotely(shard).await?;
        let (watch, mut rest, began) = if let Some(engine) = engine {
            let caught_up =
                async || engine.barrier(shard).await.ok_or_else(|| ApiError::NoQuorum(Failure::NoLeader.to_string()));
            self.follow_prefixes(shard, &watch);
            caught_up().await?;
            watch.skip_to_latest();
            let (version, rows) = Box::pin(self.remote_rows(shard, ListQuery::prefix(prefix), None)).await?;
            caught_up().await?;
            let began = watch.skip_to_version(Ballot(version.cast_signed()))?;
            (watch, Some(SnapshotRows::Remote(Box::new(rows.of_watch()))), Arc::new(Mutex::new(began)))
        } else if is_remote {
            OptionFuture::from(self.follow_prefixes(shard, &watch)).await;
            let (rows, began) = Box::pin(self.remote_snapshot(shard, prefix)).await?;
            let watch = Some(watch_since(Some(began))?).filter(|watch| watch.is_resumed()).ok_or(WatchEnd::Lost)?;
            (watch, Some(SnapshotRows::Remote(Box::new(rows))), Arc::new(Mutex::new(began)))
        } else {
            // If the shard does not exist, the empty snapshot is of this moment, and everything created later is reported as a change.
            let began = Arc::new(Mutex::new(watch.skip_to_latest()));
            let (marked, moment) = (Arc::clone(&watch), Arc::clone(&began));
            // `open_snapshot` calls the closure at the snapshot's moment, which restarts the watch from there.
            let on_snapshot = move || *moment.lock() = marked.skip_to_latest();
            (watch, self.open_snapshot(shard, ListQuery::prefix(prefix), on_snapshot).await?, began)
        };
        // Read the first rows now, so that a snapshot that cannot be read fails this call, before any event is sent.
        let first = if let Some(rest) = &mut rest { Box::pin(rest.next()).await? } else { None };
        // The node may have given up its copy, or begun one, and told its watchers before the snapshot's moment. The feed's changes then
        // come from another source than the snapshot, and do not go on from it.
        if self.replicator.is_remote(shard) != is_remote {
            return Err(WatchEnd::Lost.into());
        }
        let stage = WatchStage::Snapshot { first: Some(first.unwrap_or_default()), rest, began };
        Ok(Watching { watch, stage, is_resumed: false })
    }
}

impl Watching {
    /// True if the watch resumes after the requested id, without a snapshot.
    #[must_use]
    pub fn is_resumed(&self) -> bool {
        self.is_resumed
    }

    /// Waits for the next events, at least one. An error ends the watch, and `None` follows it.
    pub async fn next(&mut self) -> Option<Result<Vec<WatchEvent>, ApiError>> {
        Some(match self.stage {
            WatchStage::Lost | WatchStage::Over => return None,
            WatchStage::Live => self.live().await.map_err(|end| {
                self.stage = if end == WatchEnd::Lost { WatchStage::Lost } else { WatchStage::Over };
                end.into()
            }),
            WatchStage::Snapshot { .. } => {
                self.next_snapshot_chunk().await.inspect_err(|_| self.stage = WatchStage::Over)
            }
        })
    }

    /// Whether the watch has ended only because rows have changed without events, as by a flush. A new snapshot makes up for that.
    pub(crate) fn needs_new_snapshot(&self) -> bool {
        matches!(self.stage, WatchStage::Lost)
    }

    /// The next chunk of the snapshot. After its end, the watch goes on to live changes.
    async fn next_snapshot_chunk(&mut self) -> Result<Vec<WatchEvent>, ApiError> {
        let WatchStage::Snapshot { first, rest, began } = &mut self.stage else { return Ok(Vec::new()) };
        self.watch.check_open()?;
        let (mut result, rows) = match (first.take(), rest.as_mut()) {
            (Some(rows), _) => (vec![WatchEvent::Snapshot], Some(rows).filter(|rows| !rows.is_empty())),
            (None, Some(rest)) => (Vec::new(), rest.next().await?),
            (None, None) => (Vec::new(), None),
        };
        match rows {
            Some(rows) => result.extend(rows.into_iter().map(|item| {
                let value = item.value.unwrap_or_default();
                WatchEvent::Put { key: item.key, value, upd: item.upd, id: None }
            })),
            None => {
                result.push(WatchEvent::SnapshotEnd(*began.lock()));
                self.stage = WatchStage::Live;
            }
        }
        Ok(result)
    }

    /// Waits for the next changes, or returns a heartbeat.
    async fn live(&self) -> Result<Vec<WatchEvent>, WatchEnd> {
        loop {
            let is_idle = tokio::time::timeout(HEARTBEAT, self.watch.changed()).await.is_err();
            let taken = self.watch.take(PORTION_EVENTS_MAX, PORTION_BYTES_SOFT_MAX)?;
            if !taken.events.is_empty() {
                return Ok(taken.events.into_iter().map(|event| self.to_event(event)).collect());
            }
            if is_idle && !taken.more {
                return Ok(vec![WatchEvent::Idle(self.watch.event_id(taken.upto))]);
            }
            // Many changes were scanned that do not match this watch, so let other tasks run.
            tokio::task::yield_now().await;
        }
    }

    /// Converts a change of the feed into the watcher's event.
    fn to_event(&self, event: Event) -> WatchEvent {
        let id = self.watch.event_id(event.number);
        match event.op {
            Op::Put(value) => WatchEvent::Put { key: event.key, value, upd: event.upd, id: Some(id) },
            Op::Del => WatchEvent::Del { key: event.key, upd: event.upd, has_expired: event.has_expired, id },
        }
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
