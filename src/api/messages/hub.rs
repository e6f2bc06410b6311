//! The pub/sub hub of one node. It routes messages between local publishers, local subscribers and peers.
//!
//! - A *topic* is a channel or a pattern. Its *audience* is its subscribers: `local` ones on this node, `remote` ones on each peer, and
//!   `forwarded` ones on other nodes, which a voter reaches for this node.
//! - Each local subscriber has a *mailbox*. Each peer has a *send queue*, which the relay (`relay.rs`) streams to it.
//! - A *mark* is a numbered barrier in that queue. The peer confirms it once it has processed everything before it.
//! - A `TimeSlice` counts the CPU work of the calling task, in *steps*, so that the task knows when to yield.
//!
//! Every voter forwards messages between its peers. So a message arrives on several *paths*, one for each peer that sends a copy, and the
//! receiver drops the duplicates.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::causality::{KeyVersion, RecentCommits};
use super::duplicates::{DuplicateFilter, MessageId};
use super::mailbox::{Delivery, Mailbox, Publication, SharedMessage};
use super::reach::Reach;
use super::remote::{RemoteTopics, SubscriberSource};
use super::routes::{MatchingTopics, Routes};
use super::send_queue::{PeerQueue, RelayItem};
use super::table::{Topic, TopicEntry, TopicKind};
use crate::api::admission::budget::{ITEM_STEPS, TimeSlice, copy_steps};
use crate::api::admission::pool::Pool;
use crate::api::admission::pools::Pools;
use crate::api::error::ApiError;
use crate::clock::Clock;
use crate::memory::MemoryBounds;
use crate::types::{Ballot, Key, NodeId, ShardId};

/// How many patterns of a namespace may share the prefix before their first wildcard. Each is tried on every message with that prefix.
const PATTERNS_ALIKE_MAX: usize = 4096;
/// How many topics are scanned each time the lock is taken.
const TOPICS_PER_PAGE: usize = 512;
/// The cost of one change to the subscription table, in steps.
const CHANGE_STEPS: usize = 8 * ITEM_STEPS;
/// The cost of counting one pattern that has the same prefix.
const PATTERN_STEPS: usize = 32;

#[derive(Debug)]
pub(crate) struct Hub {
    routes: RwLock<Routes>,
    /// The id of the last message. Locked while the next message goes into the send queues, so that all queues have the same order.
    last_id: Mutex<MessageId>,
    /// The number of the last message that the voters have to confirm.
    last_sent: AtomicU64,
    pub(super) reach: Mutex<Reach>,
    /// See [`GapWatch`](super::GapWatch).
    pub(super) gaps: watch::Sender<bool>,
    duplicates: Mutex<DuplicateFilter>,
    /// Accounts for the messages in all mailboxes.
    mailbox_memory: Arc<Pool>,
    /// The limit on the bytes of messages queued for one peer.
    send_queue_bytes_max: usize,
    /// The versions that this node committed last. They are sent ahead of a message, so that it does not overtake those writes.
    pub(super) commits: Arc<RecentCommits>,
}

pub(in crate::api) struct Published {
    /// The number of subscribers on all nodes.
    pub(in crate::api) subscribers: usize,
    /// The send queue to a peer is congested, so the publisher should [flush](Hub::flush) before it continues.
    pub(in crate::api) is_congested: bool,
}

/// For this node's clients.
impl Hub {
    pub(in crate::api) fn new(pools: &Pools, memory: &MemoryBounds, clock: Arc<dyn Clock>) -> Arc<Self> {
        let remote = RemoteTopics::new(Arc::clone(&pools.peer_subscriptions));
        Arc::new(Self {
            routes: RwLock::new(Routes::new(remote)),
            last_id: Mutex::new(MessageId { origin: rand::random(), ..MessageId::default() }),
            last_sent: AtomicU64::new(0),
            reach: Mutex::default(),
            gaps: watch::Sender::new(false),
            duplicates: Mutex::default(),
            mailbox_memory: Arc::clone(&pools.mailboxes),
            send_queue_bytes_max: memory.peer_messages,
            commits: Arc::new(RecentCommits::new(clock)),
        })
    }

    /// Queues the message for the local subscribers, and for the peers that want it.
    pub(in crate::api) fn publish(&self, message: Publication, slice: &mut TimeSlice) -> Result<Published, ApiError> {
        let routes = self.routes.read();
        let matches = routes.matching(&message.channel, slice)?;
        let (mut id, mut is_congested) = (self.last_id.lock(), false);
        id.number += 1;
        // A node that is cut off does not know who subscribes.
        if routes.is_wanted_elsewhere(&matches) || self.is_cut_off() {
            self.last_sent.store(id.number, Ordering::Relaxed);
            // Queue the message for each peer that has subscribers, or forwards. `id` stays locked to keep one order in all queues.
            for (peer, send_queue) in &routes.send_queues {
                if let Some(deliveries) = routes.deliveries_including_forwarded(peer, &matches) {
                    is_congested |= send_queue.put_message(message.clone(), routes.id_for(peer, *id), deliveries);
                    slice.spend(deliveries * ITEM_STEPS);
                }
            }
        }
        drop(id);
        self.deliver_locally(message, &matches, slice);
        let subscribers = matches.iter().map(|(_, audience)| routes.subscriber_count(audience)).sum();
        Ok(Published { subscribers, is_congested })
    }

    /// Publishes the messages of a transaction or script that has committed. It returns no counts, because the replies were built when the
    /// commands ran. A node that is cut off first waits up to `timeout` for the voters.
    ///
    /// Returns the number of the last message before them.
    pub(in crate::api) async fn publish_all(&self, messages: Vec<Publication>, timeout: Duration) -> u64 {
        self.wait_for_voters(timeout).await;
        let (mut slice, published_after) = (TimeSlice::default(), self.last_number());
        for message in messages {
            if self.publish(message, &mut slice).is_ok_and(|published| published.is_congested) {
                self.flush().await;
            }
            slice.yield_if_due().await;
        }
        published_after
    }

    /// The number of the last message that this node has published.
    pub(in crate::api) fn last_number(&self) -> u64 {
        self.last_id.lock().number
    }

    pub(super) fn has_sent_after(&self, number: u64) -> bool {
        self.last_sent.load(Ordering::Relaxed) > number
    }

    /// How many subscribers a message would reach now.
    pub(in crate::api) fn recipient_count(&self, channel: &Topic, slice: &mut TimeSlice) -> Result<usize, ApiError> {
        let routes = self.routes.read();
        Ok(routes.matching(channel, slice)?.iter().map(|(_, audience)| routes.subscriber_count(audience)).sum())
    }

    /// Puts the message into the mailbox of each local subscriber in `matches`.
    fn deliver_locally(&self, message: Publication, matches: &MatchingTopics<'_>, slice: &mut TimeSlice) {
        let deliveries: usize = matches.iter().map(|(_, audience)| audience.local.len()).sum();
        slice.spend((1 + deliveries) * (ITEM_STEPS + copy_steps(message.payload.len())));
        let shared = SharedMessage::new(message, deliveries, &self.mailbox_memory);
        for (topic, audience) in matches {
            for mailbox in &audience.local {
                let pattern = (topic.kind == TopicKind::Pattern).then(|| topic.name.clone());
                mailbox.put(Delivery { message: Arc::clone(&shared), pattern });
            }
        }
    }

    /// Subscribes a mailbox, which must not be subscribed to the topic yet.
    pub(in crate::api) fn subscribe(
        &self,
        topic: &Topic,
        mailbox: &Arc<Mailbox>,
        slice: &mut TimeSlice,
    ) -> Result<(), ApiError> {
        let mut routes = self.routes.write();
        let is_new_pattern = topic.kind == TopicKind::Pattern && routes.table.get(topic).is_none();
        // Count the patterns with the same prefix before their first wildcard.
        let same_prefix_count = if is_new_pattern { routes.table.with_same_prefix(topic).count() } else { 0 };
        slice.spend(CHANGE_STEPS + topic.weight() + same_prefix_count * PATTERN_STEPS);
        if same_prefix_count >= PATTERNS_ALIKE_MAX {
            return Err(ApiError::Busy(format!(
                "a namespace may have {PATTERNS_ALIKE_MAX} patterns that are the same up to their first wildcard; put what differs first"
            )));
        }
        routes.change_local(topic, |local| local.push(Arc::clone(mailbox)));
        Ok(())
    }

    pub(in crate::api) fn unsubscribe(&self, topic: &Topic, mailbox: &Arc<Mailbox>, slice: &mut TimeSlice) {
        slice.spend(CHANGE_STEPS + topic.weight());
        self.routes.write().change_local(topic, |local| local.retain(|other| !Arc::ptr_eq(other, mailbox)));
    }

    /// Waits until the peers have processed everything that this node has queued for them so far.
    pub(in crate::api) async fn flush(&self) {
        let send_queues: Vec<_> = self.routes.read().send_queues.values().cloned().collect();
        join_all(send_queues.iter().map(|send_queue| send_queue.flush())).await;
    }

    /// The number of subscribers of exactly this channel or pattern, on all nodes.
    pub(in crate::api) fn subscribers(&self, topic: &Topic) -> usize {
        let routes = self.routes.read();
        routes.table.get(topic).map_or(0, |audience| routes.subscriber_count(audience))
    }

    /// The topics that have subscribers on any node. The lock is taken for one page of topics at a time.
    pub(in crate::api) fn topics(&self, shard: &ShardId, kind: TopicKind) -> impl Iterator<Item = Topic> {
        let first = Topic::new(shard.clone(), kind, Bytes::new());
        let mut next = Some(Bound::Included(first.clone()));
        let pages = std::iter::from_fn(move || {
            let mut page = Vec::new();
            next = self.visit_page(next.take()?.as_ref(), |_, (topic, _)| page.push(topic.clone()));
            Some(page)
        });
        pages.flatten().take_while(move |topic| topic.has_same_scope_and_kind(&first))
    }

    /// Keeps later messages from overtaking a write that another node has made for this one, which gets no frame of it.
    pub(in crate::api) fn note_commit(&self, shard: &ShardId, key: Key, version: Ballot) {
        self.commits.add(KeyVersion(shard.clone(), key, version));
    }
}

/// For the relay.
impl Hub {
    /// Opens a send queue for the peer, replacing any earlier one.
    pub(super) fn open(&self, peer: &NodeId) -> Arc<PeerQueue> {
        let mut routes = self.routes.write();
        let send_queue =
            Arc::new(PeerQueue::new(self.send_queue_bytes_max, Arc::clone(&self.commits), self.last_number()));
        routes.open(peer, Arc::clone(&send_queue));
        send_queue
    }

    pub(super) fn send_queue(&self, peer: &NodeId) -> Option<Arc<PeerQueue>> {
        self.routes.read().send_queues.get(peer).cloned()
    }

    pub(super) fn voter_queues(&self) -> Vec<(NodeId, Arc<PeerQueue>)> {
        self.routes.read().voters().map(|(voter, send_queue)| (voter.clone(), Arc::clone(send_queue))).collect()
    }

    pub(super) fn close(&self, send_queue: &Arc<PeerQueue>) {
        self.routes.write().send_queues.retain(|_, other| !Arc::ptr_eq(other, send_queue));
        send_queue.close();
    }

    /// Announces one page of this node's subscriptions on a new send queue. Returns where the next page starts.
    pub(super) fn announce_page(
        &self,
        peer: &NodeId,
        send_queue: &Arc<PeerQueue>,
        from: Bound<&Topic>,
    ) -> Option<Bound<Topic>> {
        self.visit_page(from, |routes, entry| routes.announce_topic(peer, send_queue, entry))
    }

    /// Calls `visit` for one page of topics, starting at `from`. Returns where the next page starts, or `None` at the end.
    fn visit_page(
        &self,
        from: Bound<&Topic>,
        mut visit: impl FnMut(&Routes, TopicEntry<'_, Arc<Mailbox>>),
    ) -> Option<Bound<Topic>> {
        let routes = self.routes.read();
        let mut entries = routes.table.iter_from(from);
        entries.by_ref().take(TOPICS_PER_PAGE).for_each(|entry| visit(&routes, entry));
        entries.next().map(|(topic, _)| Bound::Included(topic.clone()))
    }

    /// Updates the list of voters. If it has changed, announces the forwarded subscriber counts again.
    pub(crate) async fn set_voters(&self, me: &NodeId, voters: Vec<NodeId>) {
        self.change_reach(|reach| reach.set_voters(me, &voters));
        let mut next = self.routes.write().set_voters(me, voters).then_some(Bound::Unbounded);
        while let Some(from) = next {
            next = self.visit_page(from.as_ref(), |routes, (topic, audience)| {
                if !audience.remote.is_empty() {
                    routes.announce_forwarded(topic, routes.send_queues.iter());
                }
            });
            tokio::task::yield_now().await;
        }
    }

    /// Whether this node forwards messages between its peers, as every voter does.
    pub(super) fn forwards(&self) -> bool {
        self.routes.read().is_voter
    }

    /// Processes an item that arrived from `peer` at `now`, on the stream `stream_id`.
    pub(super) fn on_item(&self, now: Duration, peer: &NodeId, stream_id: u32, item: RelayItem, slice: &mut TimeSlice) {
        match item {
            // A message with an id, of which several copies may arrive.
            RelayItem::Numbered(message, id) => self.receive(now, peer, stream_id, message, id, slice),
            // The number of the peer's own subscribers.
            RelayItem::Subscribers(topic, count) => self.set_remote(peer, SubscriberSource::Peer, &topic, count, slice),
            // The number of subscribers to which the peer, a voter, forwards this node's messages.
            RelayItem::Forwarded(topic, count) => {
                self.set_remote(peer, SubscriberSource::Forwarded, &topic, count, slice);
            }
            // Whether the peer, a voter, lacks the memory to track all topics, and so needs every message.
            RelayItem::Overflow(is_overflowing) => self.routes.write().set_overflowing(peer, is_overflowing),
            RelayItem::Confirmed(mark) => {
                if let Some(send_queue) = self.routes.read().send_queues.get(peer) {
                    send_queue.confirm(mark);
                }
            }
            RelayItem::Dropped => self.report_gap(),
            // The relay handles these.
            RelayItem::Mark(_) | RelayItem::Commits(_) => {}
        }
    }

    /// Delivers a peer's message unless it is a duplicate. A voter also forwards it to its other peers.
    fn receive(
        &self,
        now: Duration,
        peer: &NodeId,
        stream_id: u32,
        message: Publication,
        id: MessageId,
        slice: &mut TimeSlice,
    ) {
        let routes = self.routes.read();
        let Ok(matches) = routes.matching(&message.channel, slice) else { return };
        if routes.may_forward(peer, id) {
            for (other, send_queue) in routes.forwards_to(peer) {
                if let Some(deliveries) = routes.deliveries_to_own_subscribers(other, &matches) {
                    send_queue.put_message(message.clone(), id.forwarded_via(stream_id), deliveries);
                    slice.spend(ITEM_STEPS);
                }
            }
        }
        // Copies of a message may arrive through several voters. The duplicate filter tracks only messages that have a local subscriber,
        // because only those are sent here on every path. It stays locked during delivery, so that the next message cannot overtake.
        if matches.iter().any(|(_, audience)| !audience.local.is_empty()) {
            self.with_duplicates(|duplicates| {
                if duplicates.is_new(now, peer, id, &message.channel.scope.org) {
                    self.deliver_locally(message, &matches, slice);
                }
            });
        }
    }

    /// Runs `work` under the filter's lock, and reports a loss that it reveals.
    fn with_duplicates(&self, work: impl FnOnce(&mut DuplicateFilter)) {
        let mut duplicates = self.duplicates.lock();
        work(&mut duplicates);
        if duplicates.take_loss() {
            self.report_gap();
        }
    }

    /// Confirms to the peer that everything before its mark is processed: here, and by the nodes that [it waits for](Routes::awaited_for).
    pub(super) async fn confirm(&self, peer: &NodeId, mark: u64) {
        let others = self.routes.read().awaited_for(peer);
        join_all(others.iter().map(|send_queue| send_queue.flush())).await;
        if let Some(send_queue) = self.routes.read().send_queues.get(peer) {
            send_queue.put(RelayItem::Confirmed(mark));
        }
    }

    /// Records a subscriber count that a peer has announced.
    fn set_remote(&self, peer: &NodeId, source: SubscriberSource, topic: &Topic, count: u32, slice: &mut TimeSlice) {
        let mut routes = self.routes.write();
        slice.spend(CHANGE_STEPS + topic.weight() + routes.send_queues.len() * ITEM_STEPS);
        routes.set_remote(peer, source, topic, count);
    }

    /// Removes the subscribers of a peer whose stream has ended.
    pub(super) async fn remove_subscribers_of(&self, peer: &NodeId) {
        self.routes.write().stop_sending_every_message_to(peer);
        self.with_duplicates(|duplicates| duplicates.end_paths(peer));
        let (mut next, mut slice) = (Some(Bound::Unbounded), TimeSlice::default());
        while let Some(from) = next {
            // Collect one page of the peer's topics under the read lock, then set their counts to zero.
            let mut topics_of_peer = Vec::new();
            next = self.visit_page(from.as_ref(), |_, (topic, audience)| {
                if audience.remote.contains_key(peer) {
                    topics_of_peer.push((SubscriberSource::Peer, topic.clone()));
                }
                if audience.forwarded.contains_key(peer) {
                    topics_of_peer.push((SubscriberSource::Forwarded, topic.clone()));
                }
            });
            for (source, topic) in topics_of_peer {
                self.set_remote(peer, source, &topic, 0, &mut slice);
                slice.yield_if_due().await;
            }
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node must not store the subscriptions of all other nodes without a limit.
    #[tokio::test]
    async fn subscriptions_of_peers_are_bounded_and_no_message_is_lost_for_it() {
        let memory = MemoryBounds { peer_subscriptions: 3_000, ..MemoryBounds::UNLIMITED };
        let (pools, peer) = (Pools::new(&memory), NodeId::parse("b").unwrap());
        let hub = Hub::new(&pools, &memory, crate::clock::OsClock::shared());
        let send_queue = hub.open(&peer);
        let topic =
            |name: &'static str| Topic::new(ShardId::parse("acme", "a").unwrap(), TopicKind::Channel, name.into());
        let is_sent = |name| {
            hub.publish(Publication { channel: topic(name), payload: "m".into() }, &mut TimeSlice::default()).unwrap();
            !send_queue.take().unwrap().is_empty()
        };
        let subscribe =
            |name, count| hub.set_remote(&peer, SubscriberSource::Peer, &topic(name), count, &mut TimeSlice::default());
        for name in ["1", "2", "3", "3"] {
            subscribe(name, 1);
        }
        // Each topic costs 1,025 bytes, so the third does not fit. It is not counted, but its messages are still sent.
        assert_eq!((pools.peer_subscriptions.taken(), hub.subscribers(&topic("3"))), (2 * 1_025, 0));
        assert!(is_sent("3"));
        subscribe("3", 0);
        assert!(is_sent("2") && !is_sent("3"));
        subscribe("4", 1);
        hub.remove_subscribers_of(&peer).await;
        assert!(pools.peer_subscriptions.taken() == 0 && !is_sent("4"));
    }
}
