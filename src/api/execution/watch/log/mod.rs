//! A watch on the Raft log. Its ids are positions in the log, so it resumes on any node.
//!
//! ```text
//!   a snapshot at some version ─┐
//!                               ├─► catches up from the leader's log ─► follows the node's feed
//!   the position of an id ──────┘
//! ```
//!
//! It catches up again if the feed breaks off, and takes a new snapshot if the log cannot tell what has changed. While it waits for a
//! leader, it sends heartbeats and the node's local writes.

mod cursor;
mod ids;
mod sources;

use std::collections::VecDeque;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;

use outrigger_log::{Failure, History};
use tokio::task::JoinSet;

use self::cursor::Cursor;
use self::ids::EventIds;
pub(super) use self::sources::WatchedKeys;
use self::sources::{HistoryAnswer, WatchSnapshot};
use super::{HEARTBEAT, PORTION_BYTES_SOFT_MAX, PORTION_EVENTS_MAX, WatchEvent};
use crate::api::error::{ApiError, Written};
use crate::api::execution::list::SnapshotRows;
use crate::store::Item;
use crate::store::feed::{EventId, LogEvents, Watch, WatchEnd};
use crate::types::Ballot;

pub(super) struct LogWatch {
    keys: Arc<WatchedKeys>,
    cursor: Cursor,
    stage: LogWatchStage,
    /// Its place in the node's feed.
    fed: Arc<Watch>,
    /// Events of the feed that wait until it has caught up with them.
    held: LogEvents,
    /// At most one. It is a task, so that it returns its permits even if the client does not read.
    query: JoinSet<HistoryAnswer>,
    /// The rest of the snapshot that is being sent.
    rows: Option<SnapshotRows>,
    unsent: VecDeque<WatchEvent>,
    pub(super) is_resumed: bool,
}

/// Where its next changes come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LogWatchStage {
    /// From the leader's log, which has yet to confirm the client's position.
    Resuming,
    /// From the leader's log.
    CatchingUp,
    /// From the feed, which has gone on meanwhile.
    Joining,
    /// From the feed. It has read that to its end before, so now it is the client's fault if it falls behind.
    Following,
    Over,
}

impl LogWatch {
    pub(super) async fn start(keys: WatchedKeys, since: Option<EventId>) -> Result<Self, ApiError> {
        let WatchedKeys { service, engine, shard, prefix } = &keys;
        let no_leader = || ApiError::NoQuorum(Failure::NoLeader.to_string());
        let ids = EventIds::new(engine.founding_id().await.ok_or_else(no_leader)?, shard, prefix);
        let fed = engine.feed.watch(shard, vec![prefix.clone()], None, Arc::default());
        let fed = Arc::new(fed.map_err(|error| ApiError::from_store(error, Written::No))?);
        let position = since.and_then(|since| ids.position(since));
        if position.is_some() {
            service.replicator.want_copy(shard);
            if engine.group(shard).copy_version(shard).is_none() && !keys.subscribe(fed.prefixes_needed()).await {
                return Err(no_leader());
            }
        }
        let mut watch = Self {
            keys: Arc::new(keys),
            cursor: Cursor::new(ids, position.unwrap_or_default()),
            stage: LogWatchStage::Resuming,
            fed,
            held: LogEvents::default(),
            query: JoinSet::new(),
            rows: None,
            unsent: VecDeque::new(),
            is_resumed: position.is_some(),
        };
        if position.is_none() {
            watch.begin_snapshot(Ballot::ZERO).await?;
        }
        Ok(watch)
    }

    pub(super) async fn next(&mut self) -> Option<Result<Vec<WatchEvent>, ApiError>> {
        if self.stage == LogWatchStage::Over {
            return None;
        }
        let chunk =
            self.fill().await.map(|()| self.unsent.drain(..self.unsent.len().min(PORTION_EVENTS_MAX)).collect());
        // An idle watcher holds no memory for the largest chunk that it has had.
        self.unsent.shrink_to(if self.unsent.is_empty() { 0 } else { usize::MAX });
        Some(chunk.inspect_err(|_| self.stage = LogWatchStage::Over))
    }

    /// Waits until there is an event to send.
    async fn fill(&mut self) -> Result<(), ApiError> {
        self.fed.check_open()?;
        let mut silence = pin!(tokio::time::sleep(HEARTBEAT));
        while self.unsent.is_empty() {
            if let Some(rows) = &mut self.rows {
                let rows = rows.next().await?;
                self.on_rows(rows.unwrap_or_default());
                continue;
            }
            self.ask_if_behind();
            tokio::select! {
                biased;
                () = self.keys.service.drain_begun() => return Err(WatchEnd::Stopping.into()),
                () = &mut silence => {
                    // That also brings the position up to date.
                    self.read_feed().await?;
                    if self.unsent.is_empty() {
                        self.unsent.push_back(WatchEvent::Idle(self.cursor.id()));
                    }
                }
                Some(answer) = self.query.join_next() => match answer.map_err(|_| WatchEnd::Stopping)? {
                    Ok(history) => self.on_history(history),
                    Err(version_min) => Box::pin(self.begin_snapshot(version_min)).await?,
                },
                () = self.fed.changed(), if self.held.events.is_empty() => self.read_feed().await?,
            }
            if self.unsent.is_empty() {
                // Many changes may have been passed over, so let other tasks run.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    fn is_behind(&self) -> bool {
        matches!(self.stage, LogWatchStage::Resuming | LogWatchStage::CatchingUp)
    }

    fn ask_if_behind(&mut self) {
        if self.is_behind() && self.query.is_empty() {
            let (keys, is_from_client) = (Arc::clone(&self.keys), self.stage == LogWatchStage::Resuming);
            self.query.spawn(keys.history(self.fed.prefixes_needed(), self.cursor.position(), is_from_client));
        }
    }

    /// For when the feed skips events, which an earlier query's answer may not have either.
    fn fall_behind(&mut self) {
        (self.held, self.query) = Default::default();
        if self.stage != LogWatchStage::Resuming {
            self.stage = LogWatchStage::CatchingUp;
        }
    }

    async fn begin_snapshot(&mut self, version_min: Ballot) -> Result<(), ApiError> {
        self.stage = LogWatchStage::CatchingUp;
        self.fall_behind();
        let WatchSnapshot { version, local_writes, first_rows, other_rows } =
            self.keys.snapshot(version_min, &self.fed).await?;
        self.cursor.restart(version, local_writes);
        // The log may have turned over by the time that the client has read all rows.
        self.ask_if_behind();
        self.rows = other_rows;
        self.unsent.push_back(WatchEvent::Snapshot);
        self.on_rows(first_rows);
        Ok(())
    }

    /// There are none at the snapshot's end.
    fn on_rows(&mut self, rows: Vec<Item>) {
        if rows.is_empty() {
            self.rows = None;
            self.unsent.push_back(WatchEvent::SnapshotEnd(self.cursor.id()));
        }
        self.unsent.extend(rows.into_iter().map(WatchEvent::of_row));
    }

    fn on_history(&mut self, History { changes, upto, is_complete }: History) {
        self.unsent.extend(self.cursor.advance(&mut LogEvents::of_changes(changes, upto)));
        self.stage = if is_complete { LogWatchStage::Joining } else { LogWatchStage::CatchingUp };
        self.pass_held();
    }

    async fn read_feed(&mut self) -> Result<(), ApiError> {
        if !self.held.events.is_empty() {
            return Ok(());
        }
        match self.fed.take_of_log(
            self.keys.engine.group(&self.keys.shard).id,
            PORTION_EVENTS_MAX,
            PORTION_BYTES_SOFT_MAX,
        ) {
            Ok((events, has_more)) => {
                if self.stage == LogWatchStage::Joining && !has_more {
                    self.stage = LogWatchStage::Following;
                }
                self.held = events;
                self.pass_held();
            }
            Err(end @ WatchEnd::Stopping) => return Err(end.into()),
            Err(end @ WatchEnd::Overrun) if self.stage == LogWatchStage::Following => return Err(end.into()),
            // The log would not tell if one of them has been dropped.
            Err(WatchEnd::Lost) if self.cursor.has_local_writes() => {
                Box::pin(self.begin_snapshot(self.cursor.position().version)).await?;
            }
            Err(WatchEnd::Lost | WatchEnd::Overrun) => {
                self.fed.skip_to_latest();
                self.fall_behind();
            }
        }
        Ok(())
    }

    fn pass_held(&mut self) {
        let pass = if self.is_behind() { Cursor::take_local_writes } else { Cursor::advance };
        self.unsent.extend(pass(&mut self.cursor, &mut self.held));
    }
}

impl fmt::Debug for LogWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogWatch").field("stage", &self.stage).finish_non_exhaustive()
    }
}
