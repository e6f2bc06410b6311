//! The store and the transport, as the Raft log uses them.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use outrigger_log::{Cause, Change, GroupId, Network, Row, Shards, Stream};
use parking_lot::RwLock;

use crate::blocking;
use crate::store::update::Op;
use crate::store::{self, Frame, FreeSpace, Shard, Store, StoredRow, Subscriber, flush_marker};
use crate::transport::Transport;
use crate::types::{Ballot, Key, NodeId, ShardId};

/// The bounds on one part of a snapshot.
const PART_ROWS_MAX: usize = 4_096;
const PART_BYTES_MAX: usize = 1024 * 1024;
/// How often a store whose files are too far behind is looked at. Its appliers have no event for that.
const OVERLOAD_CHECK_EVERY: Duration = Duration::from_millis(5);
/// The same for a file that takes no frames at all.
const STUCK_CHECK_EVERY: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(crate) struct StoredShards {
    pub(crate) store: Arc<Store>,
    /// Set if it stands for one group's shards only.
    group: Option<GroupId>,
    /// The number of the last frame.
    seq: Arc<AtomicU64>,
    /// Beside the store.
    subscribers: Arc<RwLock<Vec<Arc<dyn Subscriber>>>>,
}

impl StoredShards {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        // From the time on, so that the numbers keep rising after a restart.
        let seq = Arc::new(u64::try_from(store.time()).unwrap_or(0).into());
        Self { store, group: None, seq, subscribers: Arc::default() }
    }

    pub(crate) fn of(&self, group: GroupId) -> Arc<Self> {
        Arc::new(Self { group: Some(group), ..self.clone() })
    }

    fn has(&self, shard: &ShardId) -> bool {
        self.group.is_none_or(|group| group.has(shard))
    }

    pub(crate) fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.subscribers.write().push(subscriber);
    }

    pub(crate) async fn off_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, store::Error> + Send + 'static,
    ) -> io::Result<T> {
        let store = Arc::clone(&self.store);
        blocking::run(move || work(&store)).await?.map_err(io::Error::other)
    }
}

#[async_trait]
impl Shards for StoredShards {
    async fn apply(&self, shard: &ShardId, rows: Vec<Row>) {
        while self.store.is_overloaded() {
            tokio::time::sleep(OVERLOAD_CHECK_EVERY).await;
        }
        let (marker, others) = (flush_marker(), self.subscribers.read());
        let subscribers = || [&*self.store as &dyn Subscriber].into_iter().chain(others.iter().map(Arc::as_ref));
        if let Some(flush) = rows.iter().find(|row| row.key == marker && row.op != Op::Del) {
            subscribers().for_each(|subscriber| subscriber.on_flush(shard, flush.upd()));
        }
        let first = self.seq.fetch_add(rows.len() as u64, Ordering::Relaxed) + 1;
        let frame = |(seq, row): (_, Row)| Frame {
            shard: shard.clone(),
            seq,
            upd: row.upd(),
            ballot: row.version,
            key: row.key,
            op: row.op,
        };
        let frames: Vec<_> = (first..).zip(rows).map(frame).collect();
        subscribers().for_each(|subscriber| subscriber.on_commit_together(&frames));
    }

    fn reach(&self, version: Ballot) {
        self.store.note_logged(version.nanos());
    }

    async fn sync(&self) -> io::Result<()> {
        loop {
            let shards = self.clone();
            match self.off_thread(move |store| Ok(store.sync_only(&|shard| shards.has(shard)))).await? {
                // The disk is full, or another program has locked a file. The store has logged that.
                Err(store::Error::Rejected(_)) => tokio::time::sleep(STUCK_CHECK_EVERY).await,
                synced => return synced.map_err(io::Error::other),
            }
        }
    }

    async fn sync_shard(&self, id: &ShardId) -> io::Result<()> {
        let Some(shard) = self.store.find(id).await.map_err(io::Error::other)? else { return Ok(()) };
        self.off_thread(move |_| shard.sync_snapshot(true)).await
    }

    fn hide(&self, id: &ShardId, changes: &[Change]) -> Box<dyn Send> {
        if changes.iter().any(|change| change.cause == Cause::Flush) {
            return Box::new(self.store.bar_reads(id));
        }
        let (shard, keys) = (self.store.shard(id), changes.iter().map(|change| change.row.key.clone()));
        shard.mark_unsettled(keys.clone());
        Box::new(HiddenKeys(shard, keys.collect()))
    }

    fn failed(&self) -> Vec<ShardId> {
        let of_one_file = self.store.failures().into_iter().filter(|(_, error)| !error.affects_whole_disk());
        of_one_file.map(|(shard, _)| shard).filter(|shard| self.has(shard)).collect()
    }

    async fn replace(&self, id: &ShardId) -> io::Result<()> {
        tracing::error!(shard = %id, "this voter's file of the shard is lost; it fetches the rows from a voter that has them");
        loop {
            let id = id.clone();
            match self.off_thread(move |store| Ok(store.replace_failed_file(&id))).await? {
                // Its last readers have not finished.
                Err(store::Error::Rejected(_)) => tokio::time::sleep(STUCK_CHECK_EVERY).await,
                replaced => return replaced.map(drop).map_err(io::Error::other),
            }
        }
    }

    fn lacks_rows(&self, shard: &ShardId) -> bool {
        self.store.is_missing_rows(shard)
    }

    fn set_restoring(&self, shard: &ShardId, is_restoring: bool) {
        if is_restoring { self.store.begin_restoring(shard) } else { self.store.end_restoring(shard) }
    }

    fn is_healthy(&self) -> bool {
        self.store.problem().is_none()
            && !self.store.shards_missing_rows().iter().any(|shard| self.has(shard))
            && self.store.free_space() != FreeSpace::Exhausted
    }

    async fn list(&self) -> io::Result<Vec<ShardId>> {
        Ok(self.off_thread(Store::all_shards_with_lost).await?.into_iter().filter(|shard| self.has(shard)).collect())
    }

    async fn rows_after(&self, id: &ShardId, after: Option<Key>) -> io::Result<Vec<Row>> {
        let shard = self.store.find(id).await.map_err(io::Error::other)?;
        let Some(shard) = shard else { return Ok(Vec::new()) };
        let rows = self.off_thread(move |_| shard.committed_rows_after(after, PART_ROWS_MAX, PART_BYTES_MAX)).await?;
        Ok(rows.into_iter().map(|(key, row)| logged_row(key, row)).collect())
    }

    async fn torn_keys(&self, id: &ShardId) -> io::Result<BTreeSet<Key>> {
        let Some(shard) = self.store.find(id).await.map_err(io::Error::other)? else { return Ok(BTreeSet::new()) };
        self.off_thread(move |_| shard.torn_collections()).await
    }
}

/// The store has a row's version in the log as its ballot.
pub(crate) fn logged_row(key: Key, StoredRow { op, upd, ballot }: StoredRow) -> Row {
    Row { key, op, version: ballot, backdated: (upd < ballot).then_some(upd) }
}

struct HiddenKeys(Shard, Vec<Key>);

impl Drop for HiddenKeys {
    fn drop(&mut self) {
        self.1.iter().for_each(|key| self.0.mark_settled(key));
    }
}

/// The way to the other nodes' parts in one group.
pub(crate) struct PeerStreams(pub(crate) Arc<dyn Transport>, pub(crate) GroupId);

#[async_trait]
impl Network for PeerStreams {
    async fn open(&self, to: &NodeId) -> io::Result<Stream> {
        self.0.open_stream(to, self.1).await.map_err(io::Error::other)
    }

    fn round_trip(&self, to: &NodeId) -> Duration {
        self.0.links().into_iter().find(|link| link.node == *to).map(|link| link.round_trip).unwrap_or_default()
    }
}
