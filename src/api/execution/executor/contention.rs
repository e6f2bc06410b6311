//! Detects contention from the way in which a batch's attempts end. A key on which they lose to other nodes is marked as *hot*, and
//! announced as such to those nodes. Batches on hot keys are then forwarded to one node, so that their writes no longer conflict.
//!
//! An attempt to write can lose in two ways:
//!
//! - It is *preempted*: another node's Paxos round with a higher ballot has interrupted its round.
//! - It has a *conflict*: a row no longer has the version that the batch expected.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::Executor;
use super::batch_execution::{BatchExecution, EntryResult};
use super::forwarded_batch::{PeerRequest, first_hot_keys};
use super::state::RunningBatch;
use crate::api::execution::command::Address;
use crate::api::execution::transaction_buffer::RowVersion;
use crate::replication::peer_protocol::PeerMessage;
use crate::store::{Frame, Subscriber};
use crate::types::{Ballot, Key, NodeId, ShardId};

/// Hears of writes that collide, but get through by retrying. Their callers would never notice the contention.
pub(super) struct ContentionWatch {
    executor: Weak<Executor>,
    /// The keys that a task is about to announce. Those of a transaction come one by one, and share an announcement.
    reported: Arc<Mutex<BTreeMap<ShardId, Vec<Key>>>>,
}

impl ContentionWatch {
    pub(super) fn new(executor: &Arc<Executor>) -> Self {
        Self { executor: Arc::downgrade(executor), reported: Arc::default() }
    }
}

impl Subscriber for ContentionWatch {
    fn on_commit(&self, _: &Frame) {}

    fn on_contended(&self, shard: &ShardId, key: &Key) {
        let Some(executor) = self.executor.upgrade().filter(|_| !shard.is_system() && !key.is_internal()) else {
            return;
        };
        if executor.is_hot(&Address { shard: shard.clone(), key: key.clone() }) {
            return;
        }
        let mut reported = self.reported.lock();
        if reported.is_empty() {
            let reported = Arc::clone(&self.reported);
            tokio::spawn(async move {
                let by_shard = std::mem::take(&mut *reported.lock());
                for (shard, keys) in by_shard {
                    executor.record_preempted(&shard, &keys).await;
                }
            });
        }
        reported.entry(shard.clone()).or_default().push(key.clone());
    }
}

impl Executor {
    pub(super) fn is_hot(&self, at: &Address) -> bool {
        !self.hot_among(&at.shard, [&at.key]).is_empty()
    }

    /// `record_preempted` for the writes of one key. Many lose together, and one announcement is enough.
    pub(super) async fn record_lost_round(&self, at: Address) {
        if !self.is_hot(&at) {
            self.record_preempted(&at.shard, &[at.key]).await;
        }
    }

    /// Marks keys as hot, because other nodes are known to write them too.
    pub(super) fn mark_hot<'a>(&self, shard: &ShardId, keys: impl IntoIterator<Item = &'a Key>) {
        let (now, mut hot) = (self.service.monotonic(), self.hot_keys.lock());
        keys.into_iter().for_each(|key| hot.mark_hot(Address { shard: shard.clone(), key: key.clone() }, now));
    }

    /// Those of the keys that are hot, sorted and without duplicates.
    pub(super) fn hot_among<'a>(&self, shard: &ShardId, keys: impl IntoIterator<Item = &'a Key>) -> Vec<Key> {
        let hot = self.hot_keys.lock();
        let Some(now) = (!hot.is_empty()).then(|| self.service.monotonic()).filter(|now| hot.has_any(*now)) else {
            return Vec::new();
        };
        let is_hot = |key: &&Key| hot.is_hot(&Address { shard: shard.clone(), key: (*key).clone() }, now);
        let mut found: Vec<_> = keys.into_iter().filter(is_hot).collect();
        found.sort_unstable();
        found.dedup();
        found.into_iter().cloned().collect()
    }

    /// Handles a round that was preempted on some of these keys. Marks the keys as hot, and announces that to the
    /// replicas and to the nodes that wrote the keys last.
    pub(super) async fn record_preempted(&self, shard: &ShardId, keys: &[Key]) {
        let Some(peers) = self.service.peers.get() else { return };
        let mut announcements = Vec::new();
        let replicas = peers.other_replicas(shard);
        self.mark_hot(shard, keys);
        for key in keys {
            // A row's version is the ballot that wrote it, and a ballot identifies its node.
            let version = self.service.peek_row_async(shard, key).await.map(|row| row.upd);
            let last_writer =
                version.filter(|version| !peers.is_own(*version)).and_then(|version| peers.writer_of(version));
            // The replicas get the announcement anyway, and no node is to get it twice.
            let writer_outside_replicas = last_writer.filter(|writer| !replicas.contains(writer));
            announcements
                .extend(replicas.iter().cloned().chain(writer_outside_replicas).map(|node| (node, key.clone())));
        }
        self.announce_hot_keys(shard, announcements);
    }

    /// Tells the node that wrote this `version` of the key to forward its next writes of it.
    pub(super) fn announce_to_writer(&self, at: &Address, version: Ballot) {
        let writer =
            self.service.peers.get().filter(|peers| !peers.is_own(version)).and_then(|peers| peers.writer_of(version));
        self.announce_hot_keys(&at.shard, writer.map(|writer| (writer, at.key.clone())).into_iter().collect());
    }

    /// Each of `conflicts` is a node, and a key on which this node's write has lost to that node's. Nothing depends on the message arriving.
    fn announce_hot_keys(&self, shard: &ShardId, conflicts: Vec<(NodeId, Key)>) {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        conflicts.into_iter().for_each(|(node, key)| by_node.entry(node).or_default().push(key));
        for (node, keys) in by_node {
            let (service, request) = (Arc::clone(&self.service), PeerRequest::Hot(shard.clone(), first_hot_keys(keys)));
            let call = async move {
                service.peers.get()?.call(&PeerMessage::Commands, &node, &request).await.ok()?.recv().await
            };
            tokio::spawn(tokio::time::timeout(self.service.timeout(None), call));
        }
    }
}

/// On the home, whose batch has nowhere else to go, waits for the Accept and the Learn of the round that has outbid it. A Prepare at once
/// would outbid that round in turn, and neither would end.
pub(super) async fn let_winner_finish(batch: &RunningBatch) {
    if let Some(peers) = batch.service.peers.get().filter(|_| batch.executor.home(&batch.shard).is_none()) {
        let round_trips =
            peers.other_replicas(&batch.shard).into_iter().filter_map(|node| peers.liveness().round_trip(&node));
        // Two round trips, and half of one for their syncs.
        tokio::time::sleep(round_trips.min().unwrap_or_default() * 5 / 2).await;
    }
}

/// Records in the hot key table that this node's own clients use these keys. Forwarded batches were recorded when they arrived.
pub(super) fn record_local_use(batch: &RunningBatch, execution: &BatchExecution) {
    let mut hot_keys = batch.executor.hot_keys.lock();
    if !hot_keys.is_empty() && execution.entry_results.iter().any(|result| matches!(result, EntryResult::Client(_))) {
        let now = batch.service.monotonic();
        for key in execution.buffer.keys() {
            // An origin of `None` stands for this node.
            hot_keys.record_use(Address { shard: batch.shard.clone(), key: key.clone() }, None, now);
        }
    }
}

/// Records a conflict on these keys, each with its actual version. `conflict_count` is the number of the batch's conflicts so far. A node
/// that keeps winning would never notice the contention, so keys that become hot are announced to it.
pub(super) fn record_conflicts(batch: &RunningBatch, changed_keys: &[(Key, RowVersion)], conflict_count: usize) {
    let RunningBatch { service, shard, .. } = batch;
    let Some(peers) = service.peers.get().filter(|_| !changed_keys.is_empty()) else { return };
    // Without a local copy, the first attempt only serves to fetch the rows, so its conflict does not count.
    let real_conflicts = conflict_count.saturating_sub(usize::from(!service.replicator.has_copy(shard)));
    let (now, mut announcements) = (service.monotonic(), Vec::new());
    for (key, version) in changed_keys.iter().filter(|(key, _)| real_conflicts > 0 && !key.is_internal()) {
        // A missing row may have expired, so it is no sign of another writer.
        let Some(version) = version.filter(|version| !peers.is_own(*version)) else { continue };
        let address = Address { shard: shard.clone(), key: key.clone() };
        let is_hot = batch.executor.hot_keys.lock().record_conflict(address, real_conflicts, now);
        if is_hot {
            announcements.extend(peers.writer_of(version).map(|writer| (writer, key.clone())));
        }
    }
    batch.executor.announce_hot_keys(shard, announcements);
}
