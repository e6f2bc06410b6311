//! An observer's copies of a group's shards. They follow the log through the origin's subscription, and are no part of Raft.
//!
//! A change is in the observer's journal before a copy shows it. So a copy is always the shard as of some entry, also after a crash.
//! A copy that cannot take a change, or has missed some, is no longer *complete*, and has to be fetched again.

mod record;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use outrigger_types::{Ballot, ShardId};
use parking_lot::Mutex;
use tokio::sync::{MutexGuard, Notify};

use self::record::{CopyRecord, Reached, Replayed};
use crate::change::{Row, stored_rows};
use crate::journal::{GroupJournal, JournalQueue};
use crate::origin::Origin;
use crate::shards::Shards;
use crate::stream::Opening;
use crate::subscription::{Committed, Copies, Interest, Position};
use crate::transfer;

/// The copies are given up if the journal grows by the bytes of so many snapshots while their files are being synced. That bounds the journal.
const OVERDUE_SNAPSHOTS_MAX: usize = 4;

/// An observer's copies.
pub struct ObserverCopies {
    shards: Arc<dyn Shards>,
    journal: JournalQueue<CopyRecord>,
    state: Mutex<CopyState>,
    /// Held from a record's submission until it has taken effect. No reply that shows a change passes meanwhile.
    writing: tokio::sync::Mutex<()>,
    has_changed: Notify,
}

#[derive(Default)]
struct CopyState {
    /// Each shard with the number of its fetch.
    fetching: BTreeMap<ShardId, u64>,
    complete: BTreeMap<ShardId, u64>,
    reached: Reached,
    /// Fetches and records with rows are numbered together.
    last_number: u64,
    /// The shards that were written, or have ceased to be complete.
    changed: BTreeSet<ShardId>,
}

impl ObserverCopies {
    /// Replays the journal.
    pub async fn open(journal: GroupJournal, shards: Arc<dyn Shards>) -> io::Result<Self> {
        let mut replayed = Replayed::default();
        let journal = journal.open(|record| replayed.add(record))?;
        let (rows, Replayed { complete, reached, last_number, .. }) = (replayed.take_rows(), replayed);
        let state = Mutex::new(CopyState { complete, reached, last_number, ..CopyState::default() });
        let (writing, has_changed) = Default::default();
        let copies = Self { shards, journal, state, writing, has_changed };
        let writing = copies.writing.lock().await;
        for (shard, rows) in rows {
            // Nobody waits yet, so the files get time to catch up. Those that are stuck do not.
            if !copies.apply(&shard, rows.clone())
                && (copies.shards.sync_shard(&shard).await.is_err() || !copies.apply(&shard, rows))
            {
                copies.abandon(&writing, [shard]).await;
            }
        }
        drop(writing);
        Ok(copies)
    }

    /// Whether the copy may be read.
    #[must_use]
    pub fn is_complete(&self, shard: &ShardId) -> bool {
        self.state.lock().complete.contains_key(shard)
    }

    /// The shards whose copies may be read.
    #[must_use]
    pub fn complete(&self) -> Vec<ShardId> {
        self.state.lock().complete.keys().cloned().collect()
    }

    /// The complete copies show every write up to this version.
    #[must_use]
    pub fn version(&self) -> Ballot {
        self.state.lock().reached.version
    }

    /// Waits until some copies were written, or have ceased to be complete, and returns their shards. Cancel-safe.
    pub async fn changed(&self) -> BTreeSet<ShardId> {
        self.has_changed.notified().await;
        std::mem::take(&mut self.state.lock().changed)
    }

    /// Makes a copy complete. The shard must have no rows, since a recovery may have given up some of them.
    /// The `timeout` bounds each wait for a leader. After an error, its changes still come until it is given up.
    pub async fn fetch(&self, origin: &Origin, shard: &ShardId, timeout: Duration) -> io::Result<()> {
        let number = {
            let mut state = self.state.lock();
            state.last_number += 1;
            let number = state.last_number;
            state.fetching.insert(shard.clone(), number);
            number
        };
        origin.set_interest(Interest::Copy(shard.clone()), true);
        // The rows are then read after the subscription has begun, and it brings what they lack.
        origin.catch_up(timeout).await.map_err(io::Error::other)?;
        if !self.shards.is_healthy() {
            return Err(io::Error::other("a file of this node takes no rows, or its disk is full"));
        }
        let parts = origin.ask(Opening::Rows(shard.clone(), 0), timeout).await.map_err(io::Error::other)?;
        let version = transfer::receive(parts, &*self.shards, shard).await?.version;
        // Some of them are of later entries, which the subscription has to complete.
        origin.catch_up(timeout).await.map_err(io::Error::other)?;
        let (writing, saving) = (self.writing.lock().await, {
            let mut state = self.state.lock();
            if state.fetching.remove(shard) != Some(number) {
                return Err(io::Error::other("it has missed changes meanwhile"));
            }
            state.complete.insert(shard.clone(), number);
            state.reached.version = state.reached.version.max(version);
            let records = vec![CopyRecord::Reached(state.reached), CopyRecord::Complete(shard.clone(), number)];
            self.journal.write_unless_stalled(records)
        });
        if !saving.await {
            self.abandon(&writing, [shard.clone()]).await;
            return Err(io::Error::other("the journal takes no more"));
        }
        Ok(())
    }

    /// Stops following the shard. Returns whether its file may be removed, which takes a journal that works.
    pub async fn give_up(&self, origin: &Origin, shard: &ShardId) -> bool {
        let is_saved = self.abandon(&self.writing.lock().await, [shard.clone()]).await;
        origin.set_interest(Interest::Copy(shard.clone()), false);
        is_saved
    }

    /// Syncs the files now and then, so that the journal can drop its old records. Never ends.
    pub async fn compact(&self) {
        let mut due = self.journal.snapshots_due().subscribe();
        loop {
            let _ = due.changed().await;
            if !self.journal.has_records() {
                continue;
            }
            let upto = {
                let (_writing, state) = (self.writing.lock().await, self.state.lock());
                state.last_number
            };
            let overdue = async {
                let bytes_max = self.journal.snapshot_bytes().saturating_mul(OVERDUE_SNAPSHOTS_MAX) as u64;
                let end = self.journal.offset().saturating_add(bytes_max);
                while self.journal.offset() < end {
                    let _ = due.changed().await;
                }
                Err(io::Error::other("they take too long"))
            };
            let synced = tokio::select! {
                biased;
                synced = self.shards.sync() => synced,
                failed = overdue => failed,
            };
            let writing = self.writing.lock().await;
            if let Err(error) = synced {
                tracing::warn!(%error, "the files of the copies cannot be synced");
                self.abandon(&writing, self.followed_shards()).await;
            }
            let snapshot = {
                let state = self.state.lock();
                vec![CopyRecord::Reached(state.reached), CopyRecord::Snapshot(upto, state.complete.clone())]
            };
            self.journal.write_unless_stalled(snapshot).await;
        }
    }

    /// Waits until the journal has its last record. The origin must have no more commands.
    pub async fn close(&self) {
        let (_writing, reached) = (self.writing.lock().await, self.state.lock().reached);
        let last = self.journal.has_records().then_some(CopyRecord::Reached(reached));
        self.journal.close_after(self.journal.write_unless_stalled(last.into_iter().collect())).await;
    }

    fn followed_shards(&self) -> Vec<ShardId> {
        let state = self.state.lock();
        state.complete.keys().chain(state.fetching.keys()).cloned().collect()
    }

    /// Returns whether the journal has noted that they are not complete.
    async fn abandon(&self, _writing: &MutexGuard<'_, ()>, shards: impl IntoIterator<Item = ShardId>) -> bool {
        let mut records = Vec::new();
        for shard in shards {
            let mut state = self.state.lock();
            state.fetching.remove(&shard);
            if state.complete.remove(&shard).is_some() {
                state.changed.insert(shard.clone());
                self.has_changed.notify_one();
                records.push(CopyRecord::Incomplete(shard));
            }
        }
        self.journal.write_unless_stalled(records).await
    }

    /// For rows that the journal has. False if the files are too far behind to take them: no client is to wait for those.
    fn apply(&self, shard: &ShardId, rows: Vec<Row>) -> bool {
        if self.state.lock().changed.insert(shard.clone()) {
            self.has_changed.notify_one();
        }
        self.shards.apply(shard, rows).now_or_never().is_some()
    }
}

#[async_trait]
impl Copies for ObserverCopies {
    async fn keep(&self, _: u64, committed: &[&Committed]) {
        let Some(last) = committed.last() else { return };
        let writing = self.writing.lock().await;
        if committed.iter().any(|committed| committed.has_gap) {
            self.abandon(&writing, self.followed_shards()).await;
        }
        let (rows, reached, number) = {
            let mut state = self.state.lock();
            let changes = committed.iter().flat_map(|committed| &committed.changes);
            let followed =
                changes.filter(|(shard, _)| state.complete.contains_key(shard) || state.fetching.contains_key(shard));
            let rows: Vec<_> = followed.map(|(shard, changes)| (shard.clone(), stored_rows(changes.clone()))).collect();
            state.last_number += 1;
            (rows, Reached { position: last.upto, version: state.reached.version.max(last.version) }, state.last_number)
        };
        if !rows.is_empty() {
            let records = vec![CopyRecord::Rows(number, rows.clone()), CopyRecord::Reached(reached)];
            let (is_saved, mut lost) = (self.journal.write_unless_stalled(records).await, BTreeSet::new());
            for (shard, rows) in rows {
                if !is_saved || lost.contains(&shard) || !self.apply(&shard, rows) {
                    lost.insert(shard);
                }
            }
            if !lost.is_empty() {
                self.abandon(&writing, lost).await;
            }
        } else if committed.iter().any(|committed| committed.is_due) && !self.state.lock().complete.is_empty() {
            // So that the next start finds its place in the log. Nobody waits for that.
            let _ = self.journal.submit(vec![CopyRecord::Reached(reached)], Box::new(drop));
        }
        self.state.lock().reached = reached;
    }

    fn followed(&self) -> Option<(Vec<ShardId>, Position)> {
        let (shards, position) = (self.complete(), self.state.lock().reached.position);
        (!shards.is_empty()).then_some((shards, position))
    }
}
