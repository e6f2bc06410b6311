//! Raft's state machine: the shards, and the replies that are kept.
//!
//! A row replaces only one of a lower version. So applying an entry twice does no harm, and the shards' files may be ahead of the last
//! snapshot. They are a prefix of the log again once the entries after that snapshot are applied, which a leader does before it serves.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder, Snapshot};
use outrigger_protocol::clock::Clock;
use outrigger_types::Ballot;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::shown::Shown;
use super::storage::Storage;
use super::types::{Checkpoint, Entry, LogId, Payload, Remembered, Types, members_of};
use crate::change::stored_rows;
use crate::entry::{Effects, EncodedEffects};
use crate::in_place::{LONG_BYTES, polled_in_place_if};
use crate::kept::KeptReplies;
use crate::shards::Shards;
use crate::stream::decode;

#[derive(Clone)]
pub(crate) struct Machine {
    pub(super) shards: Arc<dyn Shards>,
    pub(super) storage: Storage,
    pub(super) shown: Arc<Shown>,
    /// Counts the files that were replaced. It is locked meanwhile, and while a snapshot arrives.
    pub(super) replacements: Arc<tokio::sync::Mutex<u64>>,
    applied: Arc<Mutex<Checkpoint>>,
    is_closed: watch::Sender<bool>,
}

impl Machine {
    pub(crate) fn new(shards: Arc<dyn Shards>, storage: Storage, clock: Arc<dyn Clock>) -> Self {
        let applied = storage.snapshot().unwrap_or_default();
        shards.reach(applied.remembered.version);
        let shown = Arc::new(Shown::new(storage.clone(), clock, &applied));
        storage.lost().iter().for_each(|shard| shards.set_restoring(shard, true));
        let (replacements, is_closed) = Default::default();
        Self { shards, shown, replacements, applied: Arc::new(Mutex::new(applied)), is_closed, storage }
    }

    /// Raft's shutdown does not wait for its workers, and the shards may get another user afterwards.
    pub(super) fn close(&self) {
        self.is_closed.send_replace(true);
    }

    pub(super) fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }

    async fn unless_closed<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let mut is_closed = self.is_closed.subscribe();
        tokio::select! {
            biased;
            _ = is_closed.wait_for(|is_closed| *is_closed) => Err(io::Error::other("this voter has stopped")),
            result = work => result,
        }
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

    /// Passes a committed entry's rows to the shards, unless they have them. Returns its version and its replies.
    pub(super) async fn show(&self, entry: LogId, payload: &Payload) -> io::Result<Option<(Ballot, KeptReplies)>> {
        let mut written = None;
        if let EntryPayload::Normal(effects) = payload {
            written = Some(polled_in_place_if(effects.0.len() >= LONG_BYTES, pin!(self.store(entry, effects))).await?);
        }
        self.shown.end(Some(entry), written.as_ref().map_or(Ballot::ZERO, |(version, _)| *version));
        Ok(written)
    }

    async fn store(&self, entry: LogId, effects: &EncodedEffects) -> io::Result<(Ballot, KeptReplies)> {
        let (Effects { version, changes, replies }, before) = (decode(&effects.0)?, self.shown.version());
        if self.shown.begin(entry).await {
            for (shard, changes) in changes {
                let rows = stored_rows(changes);
                debug_assert!(rows.iter().all(|row| row.version > before && row.version <= version));
                self.shards.apply(&shard, rows).await;
            }
        }
        self.shards.reach(version);
        Ok((version, replies))
    }

    /// Returns whether there were any. They have to be [restored](super::lost_files).
    pub(super) async fn replace_failed_files(&self) -> io::Result<bool> {
        let failed = self.shards.failed();
        for shard in &failed {
            let mut replacements = self.replacements.lock().await;
            *replacements += 1;
            self.shards.set_restoring(shard, true);
            self.storage.set_lost(shard, true).await?;
            self.shards.replace(shard).await?;
        }
        Ok(!failed.is_empty())
    }

    /// Shows the entry after this state, which is not the machine's own.
    pub(super) async fn advance(&self, state: &mut Checkpoint, entry: Entry) -> io::Result<()> {
        let written = self.show(entry.log_id, &entry.payload).await?;
        state.advance(entry.log_id, written, members_of(entry));
        Ok(())
    }

    /// The shards have got its rows already.
    pub(super) async fn install(&self, snapshot: Checkpoint) -> io::Result<()> {
        self.save(snapshot.clone()).await?;
        self.shards.reach(snapshot.remembered.version);
        self.shown.end(snapshot.meta.last_log_id, snapshot.remembered.version);
        *self.applied.lock() = snapshot;
        Ok(())
    }

    async fn save(&self, snapshot: Checkpoint) -> io::Result<()> {
        while let Err(error) = self.shards.sync().await {
            if !self.replace_failed_files().await? {
                return Err(error);
            }
        }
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
            let written = match self.unless_closed(self.show(entry.log_id, &entry.payload)).await {
                // Raft would log an error, although it has ended in order.
                Err(_) if self.is_closed() => break,
                written => written?,
            };
            self.applied.lock().advance(entry.log_id, written, members_of(entry));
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

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, remembered: Remembered) -> io::Result<()> {
        self.unless_closed(self.install(Checkpoint { meta: meta.clone(), remembered })).await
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
        self.machine.unless_closed(self.machine.save(self.snapshot.clone())).await?;
        Ok(Snapshot { meta: self.snapshot.meta.clone(), snapshot: self.snapshot.remembered.clone() })
    }
}
