//! A replica's *subscriptions*: it watches prefixes and keys of a shard for a node that has no copy.
//!
//! The changes wait in the feed until that node polls, so a slow node takes no memory, and no call stays open. The replica wakes it
//! once after each poll, when there is something to take.
//!
//! A replica that stops keeps its subscriptions until they have moved to another replica (`handover.rs`).

use std::sync::Arc;

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::interest::key_weight;
use super::messages::{ChangesPoll, PollEnd, PollKind, PolledChange, PolledChanges, ReplicaQuery};
use super::state::PeerSubscription;
use crate::api::error::{ApiError, Written};
use crate::api::execution::service::Service;
use crate::replication::peer_protocol::PeerMessage;
use crate::store::feed::Event;
use crate::timers::{HANDOVER_WITHIN, UNPOLLED_MAX};
use crate::types::{Key, NodeId, ShardId};

/// The subscriptions share the memory for tracking, divided by this, for their keys.
const KEYS_MEMORY_DIVISOR: usize = 2;
/// An answer takes no further changes once it has this many, or this many bytes.
const CHANGES_SOFT_MAX: usize = 4_096;
const CHANGES_BYTES_SOFT_MAX: usize = 256 * 1024;

/// Whether one of the sorted `prefixes`, none of which covers another, begins `text`.
fn is_covered(prefixes: &[String], text: &str) -> bool {
    let (up_to_text, _) = prefixes.split_at(prefixes.partition_point(|prefix| prefix.as_str() <= text));
    up_to_text.last().is_some_and(|prefix| text.starts_with(prefix.as_str()))
}

impl Service {
    pub(super) async fn answer_poll(
        self: &Arc<Self>,
        node: NodeId,
        shard: &ShardId,
        poll: ChangesPoll,
        PollKind { catches_up, is_last }: PollKind,
    ) -> Result<PolledChanges, ApiError> {
        let id = poll.subscription.map_or_else(|| self.begin_subscription(node, shard), Ok)?;
        let subscription = self.remote.subscriptions.lock().get(&id).cloned();
        let subscription = subscription.ok_or_else(|| ApiError::Busy("the subscription has ended".to_owned()))?;
        let mut has_caught_up = false;
        // A write from before a watch would otherwise be reported to it, if its commit arrives here later.
        if catches_up || poll.prefixes.iter().flatten().any(|new| !is_covered(&subscription.prefixes.lock(), new)) {
            has_caught_up = self.catch_up_for_events(shard).await;
        }
        let share = self.memory_bounds().tracking / KEYS_MEMORY_DIVISOR / self.remote.subscriptions.lock().len().max(1);
        let answer = take_changes(&subscription).and_then(|(changes, upto, has_more)| {
            let keys_bytes_max = apply(&subscription, poll)?.min(share);
            let end = PollEnd { has_caught_up, has_more, is_leaving: self.is_draining() };
            Ok(PolledChanges { subscription: id, changes, keys_bytes_max, upto, end })
        });
        if !answer.as_ref().is_ok_and(|answer| !is_last || answer.end.has_more) {
            self.remote.subscriptions.lock().remove(&id);
        }
        subscription.polled.notify_one();
        answer
    }

    fn begin_subscription(self: &Arc<Self>, node: NodeId, shard: &ShardId) -> Result<u64, ApiError> {
        let watch = self.feed().watch(shard, Vec::new(), None, Arc::default());
        let subscription = PeerSubscription {
            watch: watch.map_err(|error| ApiError::from_store(error, Written::No))?,
            prefixes: Mutex::default(),
            memory: Mutex::new((self.pools.tracking.reservation_for(&shard.org), 0)),
            polled: Notify::new(),
        };
        subscription.watch.outlast_close();
        let id = rand::random();
        self.remote.subscriptions.lock().insert(id, Arc::new(subscription));
        self.remote.subscription_tasks.spawn(Arc::clone(self).wake_subscriber(id, node, shard.clone()));
        Ok(id)
    }

    /// Runs for as long as the subscription lasts.
    async fn wake_subscriber(self: Arc<Self>, id: u64, node: NodeId, shard: ShardId) {
        let find = || self.remote.subscriptions.lock().get(&id).cloned();
        let waking = async {
            while let Some(subscription) = find() {
                let woken = tokio::time::timeout(UNPOLLED_MAX, self.wake_once(&subscription, &node, &shard));
                tokio::select! {
                    biased;
                    () = subscription.polled.notified() => {}
                    goes_on = woken => if goes_on != Ok(true) { break },
                }
            }
        };
        tokio::select! {
            () = waking => {}
            () = self.drain_begun().then(|()| tokio::time::sleep(HANDOVER_WITHIN)) => {}
        }
        self.remote.subscriptions.lock().remove(&id);
    }

    /// Wakes the subscriber once there are changes, or this node stops. Returns true if it has to be woken again before its next poll, and
    /// false if the subscription has to end.
    async fn wake_once(&self, subscription: &PeerSubscription, node: &NodeId, shard: &ShardId) -> bool {
        let Some(peers) = self.peers.get() else { return false };
        tokio::select! {
            () = subscription.watch.changed() => {}
            () = self.drain_begun() => {}
        }
        if let Ok(mut call) = peers.call(&PeerMessage::RemoteShard, node, &(shard, ReplicaQuery::Wake)).await {
            call.recv().await;
        }
        if !self.is_draining() {
            self.drain_begun().await;
            return true;
        }
        if peers.is_connected(node) { std::future::pending().await } else { false }
    }
}

/// Also returns the number of the last event that they cover, and whether more wait.
fn take_changes(subscription: &PeerSubscription) -> Result<(Vec<PolledChange>, u64, bool), ApiError> {
    let (prefixes, mut changes, mut bytes) = (subscription.prefixes.lock(), Vec::new(), 0);
    loop {
        let (taken, details) = subscription.watch.take_with_details(CHANGES_SOFT_MAX, CHANGES_BYTES_SOFT_MAX)?;
        for (Event { number, key, op, upd, has_expired }, details) in taken.events.into_iter().zip(details) {
            let op = is_covered(&prefixes, key.as_str()).then_some(op);
            bytes += key.as_str().len() + op.as_ref().map_or(0, |op| op.value_bytes());
            changes.push(PolledChange { number, key, upd, op, has_expired, details });
        }
        if !taken.more || changes.len() >= CHANGES_SOFT_MAX || bytes >= CHANGES_BYTES_SOFT_MAX {
            return Ok((changes, taken.upto, taken.more));
        }
    }
}

/// Returns how much memory its keys may take. The subscriber removes the others with its next poll.
fn apply(subscription: &PeerSubscription, poll: ChangesPoll) -> Result<usize, ApiError> {
    let weight = |keys: &[Key]| keys.iter().map(key_weight).sum::<usize>();
    let (reservation, bytes) = &mut *subscription.memory.lock();
    *bytes = bytes.saturating_sub(weight(&poll.removed_keys)) + weight(&poll.added_keys);
    let bytes_max = if reservation.resize(*bytes).is_ok() { usize::MAX } else { reservation.taken() };
    subscription.watch.change_keys(&poll.added_keys, &poll.removed_keys);
    if let Some(prefixes) = poll.prefixes {
        subscription.watch.set_prefixes(prefixes.clone()).map_err(|error| ApiError::from_store(error, Written::No))?;
        *subscription.prefixes.lock() = prefixes;
    }
    Ok(bytes_max)
}
