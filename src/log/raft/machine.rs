//! Raft's state machine: the shards, and the replies that are kept.
//!
//! A row replaces only one of a lower version. So applying an entry twice does no harm, and the shards' files may be ahead of the last
//! snapshot. They are a prefix of the log again once the entries after that snapshot are applied, which a leader does before it serves.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder, Snapshot};
use outrigger_types::{Ballot, Key, ShardId};
use parking_lot::Mutex;

use super::storage::Storage;
use super::types::{Checkpoint, LogId, Remembered, Types};
use crate::change::{Row, stored_rows};
use crate::entry::{Effects, EncodedEffects};
use crate::in_place::{LONG_BYTES, polled_in_place_if};
use crate::kept::KeptReplies;
use crate::stream::decode;

/// A voter's rows.
#[async_trait]
pub trait Shards: Send + Sync + 'static {
    /// Shows these rows at one moment, except those of which it has a later version. Waits while its files are too far behind.
    async fn apply(&self, shard: &ShardId, rows: Vec<Row>);

    /// The log has got to this version. The cluster's [time](crate::Time) must not stay behind it, or every request would be late.
    fn reach(&self, version: Ballot);

    /// Makes all rows durable that were applied before the call. An error stops this voter.
    async fn sync(&self) -> io::Result<()>;

    /// False while a file takes no rows, or the disk is full. Another voter then leads, if there is a healthy one.
    fn is_healthy(&self) -> bool;

    /// All shards that have rows, or have lost them.
    async fn list(&self) -> io::Result<Vec<ShardId>>;

    /// Some of the next rows in the order of their keys, deleted ones included. There are none at the end. It fails rather than
    /// leave a row out, which would count as deleted.
    async fn rows_after(&self, shard: &ShardId, after: Option<Key>) -> io::Result<Vec<Row>>;
}

#[derive(Clone)]
pub(crate) struct Machine {
    pub(super) shards: Arc<dyn Shards>,
    pub(super) storage: Storage,
    applied: Arc<Mutex<Checkpoint>>,
}

impl Machine {
    pub(crate) fn new(shards: Arc<dyn Shards>, storage: Storage) -> Self {
        let applied = storage.snapshot().unwrap_or_default();
        shards.reach(applied.remembered.version);
        Self { shards, applied: Arc::new(Mutex::new(applied)), storage }
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        self.applied.lock().clone()
    }

    /// That of the last write that is applied.
    pub(super) fn version(&self) -> Ballot {
        self.applied.lock().remembered.version
    }

    pub(super) fn last_applied(&self) -> Option<LogId> {
        self.applied.lock().meta.last_log_id
    }

    /// Passes an entry's rows to the shards, and returns the rest of it.
    async fn store(&self, effects: &EncodedEffects) -> io::Result<(Ballot, KeptReplies)> {
        let (Effects { version, changes, replies }, before) = (decode(&effects.0)?, self.version());
        for (shard, changes) in changes {
            let rows = stored_rows(changes);
            debug_assert!(rows.iter().all(|row| row.version > before && row.version <= version));
            self.shards.apply(&shard, rows).await;
        }
        self.shards.reach(version);
        Ok((version, replies))
    }

    async fn save(&self, snapshot: Checkpoint) -> io::Result<()> {
        self.shards.sync().await?;
        self.storage.save_snapshot(snapshot).await
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = SnapshotBuilder;
    type SnapshotData = Remembered;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        let meta = &self.applied.lock().meta;
        Ok((meta.last_log_id, meta.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let (mut written, mut members) = (None, None);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(effects) => {
                    written =
                        Some(polled_in_place_if(effects.0.len() >= LONG_BYTES, pin!(self.store(&effects))).await?);
                }
                EntryPayload::Membership(membership) => members = Some(membership),
            }
            self.applied.lock().advance(entry.log_id, written, members);
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let mut applied = self.applied.lock();
        let time = applied.remembered.version.nanos();
        applied.remembered.replies.forget_old(time);
        SnapshotBuilder { machine: self.clone(), snapshot: applied.clone() }
    }

    /// The shards have got its rows already.
    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, remembered: Remembered) -> io::Result<()> {
        let snapshot = Checkpoint { meta: meta.clone(), remembered };
        self.save(snapshot.clone()).await?;
        self.shards.reach(snapshot.remembered.version);
        *self.applied.lock() = snapshot;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, Remembered>>> {
        Ok(self.storage.snapshot().map(|Checkpoint { meta, remembered }| Snapshot { meta, snapshot: remembered }))
    }
}

pub(crate) struct SnapshotBuilder {
    machine: Machine,
    snapshot: Checkpoint,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Remembered;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, Remembered>> {
        self.machine.save(self.snapshot.clone()).await?;
        Ok(Snapshot { meta: self.snapshot.meta.clone(), snapshot: self.snapshot.remembered.clone() })
    }
}
