//! A watch without the Raft log. Its ids are positions in this node's change feed, and so end with the process.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{HEARTBEAT, PORTION_BYTES_SOFT_MAX, PORTION_EVENTS_MAX, WatchEvent};
use crate::api::error::{ApiError, Written};
use crate::api::execution::list::SnapshotRows;
use crate::api::execution::service::Service;
use crate::store::feed::{Event, EventId, Watch, WatchEnd};
use crate::store::{Item, ListQuery};
use crate::types::ShardId;

#[derive(Debug)]
pub(super) struct NodeWatch {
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
    /// Resumes after `since` if the feed still has all later changes.
    pub(super) async fn watch_node(
        &self,
        shard: &ShardId,
        prefix: &str,
        since: Option<EventId>,
    ) -> Result<NodeWatch, ApiError> {
        let watch_since = |since| {
            let watch = self.feed().watch(shard, vec![prefix.to_owned()], since, Arc::new(Notify::new()));
            watch.map(Arc::new).map_err(|error| ApiError::from_store(error, Written::No))
        };
        // Of a remote shard the feed has only the changes that were watched at their time.
        let watch = watch_since(since.filter(|_| !self.needs_follower(shard)))?;
        if watch.is_resumed() {
            self.follow_prefixes(shard, &watch);
            return Ok(NodeWatch { watch, stage: WatchStage::Live, is_resumed: true });
        }
        let is_remote = self.is_listed_remotely(shard).await?;
        let (watch, mut rest, began) = if is_remote {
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
        Ok(NodeWatch { watch, stage, is_resumed: false })
    }
}

impl NodeWatch {
    pub(super) fn is_resumed(&self) -> bool {
        self.is_resumed
    }

    pub(super) async fn next(&mut self) -> Option<Result<Vec<WatchEvent>, ApiError>> {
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

    pub(super) fn needs_new_snapshot(&self) -> bool {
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
            Some(rows) => result.extend(rows.into_iter().map(WatchEvent::of_row)),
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
                let convert = |event: Event| WatchEvent::of_change(self.watch.event_id(event.number), event);
                return Ok(taken.events.into_iter().map(convert).collect());
            }
            if is_idle && !taken.more {
                return Ok(vec![WatchEvent::Idle(self.watch.event_id(taken.upto))]);
            }
            // Many changes were scanned that do not match this watch, so let other tasks run.
            tokio::task::yield_now().await;
        }
    }
}
