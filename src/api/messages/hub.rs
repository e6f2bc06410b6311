//! Where the publishers, subscribers and peers of one node meet.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::RwLock;

use super::causality::RecentCommits;
use super::mailbox::{Delivery, Mailbox, Posted, Publication};
use super::outlet::{Outlet, RelayItem};
use super::remote::RemoteTopics;
use super::table::{Audience, By, Topic, TopicEntry, TopicTable};
use crate::api::admission::budget::{Budget, ITEM_STEPS, SLICE_STEPS, Slice, copy_steps};
use crate::api::admission::pool::Pool;
use crate::api::admission::pools::Pools;
use crate::api::error::ApiError;
use crate::memory::MemoryBounds;
use crate::store::Store;
use crate::types::{NodeId, ShardId};

/// What the patterns may take over one message.
const MATCH_STEPS_MAX: usize = 8 * SLICE_STEPS;
/// How many patterns of a namespace may be the same up to their first wildcard: each is tried on each such message.
const PATTERNS_ALIKE_MAX: usize = 4096;
/// How many topics are looked at under the lock at once.
const PAGE_TOPICS: usize = 512;
/// What it takes to change the table.
const CHANGE_STEPS: usize = 8 * ITEM_STEPS;

#[derive(Debug)]
pub(crate) struct Hub {
    routes: RwLock<Routes>,
    /// Of the messages in all mailboxes.
    bytes: Arc<Pool>,
    /// Of the messages that wait for one peer.
    outlet_bytes_max: usize,
    pub(super) commits: Arc<RecentCommits>,
}

/// Under one lock, so that a peer hears of the changes of a topic in their order.
#[derive(Debug)]
struct Routes {
    table: TopicTable<Arc<Mailbox>>,
    remote: RemoteTopics,
    outlets: BTreeMap<NodeId, Arc<Outlet>>,
}

impl Routes {
    fn matching(&self, channel: &Topic, slice: &mut Slice) -> Result<Vec<TopicEntry<'_, Arc<Mailbox>>>, ApiError> {
        let budget = Budget::of_steps(MATCH_STEPS_MAX);
        let found = self.table.matching(channel, &budget);
        slice.spend(MATCH_STEPS_MAX - budget.steps_left());
        found.map_err(|_| {
            ApiError::TooLarge(format!(
                "the subscribed patterns take more than {MATCH_STEPS_MAX} steps over this channel's name, so nothing was published: \
                 use a shorter name, or fewer or simpler patterns"
            ))
        })
    }

    fn change_local(&mut self, topic: &Topic, change: impl FnOnce(&mut Vec<Arc<Mailbox>>)) {
        let count = self.table.change(topic, |audience| change(&mut audience.local));
        for outlet in self.outlets.values() {
            outlet.put(RelayItem::subscribers(topic, count));
        }
    }
}

pub(in crate::api) struct Published {
    /// On all nodes.
    pub(in crate::api) subscribers: usize,
    /// The way to a peer is crowded: the publisher should [flush](Hub::flush) before it goes on.
    pub(in crate::api) is_crowded: bool,
}

/// For this node's clients.
impl Hub {
    pub(in crate::api) fn new(pools: &Pools, memory: &MemoryBounds) -> Arc<Self> {
        let remote = RemoteTopics::new(Arc::clone(&pools.peer_subscriptions));
        let routes = Routes { table: TopicTable::new(), remote, outlets: BTreeMap::new() };
        Arc::new(Self {
            routes: RwLock::new(routes),
            bytes: Arc::clone(&pools.mailboxes),
            outlet_bytes_max: memory.peer_messages,
            commits: Arc::default(),
        })
    }

    pub(in crate::api) fn publish(&self, message: Publication, slice: &mut Slice) -> Result<Published, ApiError> {
        let routes = self.routes.read();
        let found = routes.matching(&message.channel, slice)?;
        let (mut subscribers, mut is_crowded) = (0, false);
        for (peer, outlet) in &routes.outlets {
            let there = found.iter().flat_map(|(_, audience)| &audience.remote).filter(|(node, _)| node == peer);
            let there = there.map(|(_, count)| *count as usize).sum();
            if there > 0 || routes.remote.wants_all(peer) {
                is_crowded |= outlet.put_message(message.clone(), there);
                subscribers += there;
            }
        }
        slice.spend(subscribers * ITEM_STEPS);
        subscribers += self.post(message, &found, slice);
        Ok(Published { subscribers, is_crowded })
    }

    /// For messages whose [reach](Self::reach) was found before.
    pub(in crate::api) async fn publish_all(&self, messages: Vec<Publication>) {
        let mut slice = Slice::default();
        for message in messages {
            if self.publish(message, &mut slice).is_ok_and(|published| published.is_crowded) {
                self.flush().await;
            }
            slice.pause(0).await;
        }
    }

    /// How many subscribers a message would reach now.
    pub(in crate::api) fn reach(&self, channel: &Topic, slice: &mut Slice) -> Result<usize, ApiError> {
        Ok(self.routes.read().matching(channel, slice)?.iter().map(|(_, audience)| audience.count()).sum())
    }

    /// Returns the number of deliveries.
    fn post(&self, message: Publication, found: &[TopicEntry<'_, Arc<Mailbox>>], slice: &mut Slice) -> usize {
        let deliveries: usize = found.iter().map(|(_, audience)| audience.local.len()).sum();
        slice.spend((1 + deliveries) * (ITEM_STEPS + copy_steps(message.payload.len())));
        let posted = Posted::new(message, deliveries, &self.bytes);
        for (topic, audience) in found {
            for mailbox in &audience.local {
                let pattern = (topic.by == By::Pattern).then(|| topic.name.clone());
                mailbox.put(Delivery { posted: Arc::clone(&posted), pattern });
            }
        }
        deliveries
    }

    /// For a mailbox that is not subscribed to the topic yet.
    pub(in crate::api) fn subscribe(
        &self,
        topic: &Topic,
        mailbox: &Arc<Mailbox>,
        slice: &mut Slice,
    ) -> Result<(), ApiError> {
        let mut routes = self.routes.write();
        let is_new_pattern = topic.by == By::Pattern && routes.table.get(topic).is_none();
        let alike = if is_new_pattern { routes.table.of_stem(topic).count() } else { 0 };
        slice.spend(CHANGE_STEPS + topic.weight() + alike * 32);
        if alike >= PATTERNS_ALIKE_MAX {
            return Err(ApiError::Busy(format!(
                "a namespace may have {PATTERNS_ALIKE_MAX} patterns that are the same up to their first wildcard; put what differs first"
            )));
        }
        routes.change_local(topic, |local| local.push(Arc::clone(mailbox)));
        Ok(())
    }

    pub(in crate::api) fn unsubscribe(&self, topic: &Topic, mailbox: &Arc<Mailbox>, slice: &mut Slice) {
        slice.spend(CHANGE_STEPS + topic.weight());
        self.routes.write().change_local(topic, |local| local.retain(|other| !Arc::ptr_eq(other, mailbox)));
    }

    /// Waits until the peers have taken in what this node has for them so far.
    pub(in crate::api) async fn flush(&self) {
        let outlets: Vec<_> = self.routes.read().outlets.values().cloned().collect();
        join_all(outlets.iter().map(|outlet| outlet.flush())).await;
    }

    /// Of exactly this channel or pattern, on all nodes.
    pub(in crate::api) fn subscribers(&self, topic: &Topic) -> usize {
        self.routes.read().table.get(topic).map_or(0, Audience::count)
    }

    /// Those that have subscribers on some node. The lock is taken for a page at a time.
    pub(in crate::api) fn topics(&self, scope: &ShardId, by: By) -> impl Iterator<Item = Topic> {
        let first = Topic::new(scope.clone(), by, Bytes::new());
        let mut next = Some(Bound::Included(first.clone()));
        let pages = std::iter::from_fn(move || {
            let mut page = Vec::new();
            next = self.visit(next.take()?.as_ref(), |topic, _| page.push(topic.clone()));
            Some(page)
        });
        pages.flatten().take_while(move |topic| topic.is_beside(&first))
    }
}

/// For the relay.
impl Hub {
    /// Takes the place of the outlet that the peer had.
    pub(super) fn open(&self, peer: &NodeId, commits: Option<(Arc<RecentCommits>, Arc<Store>)>) -> Arc<Outlet> {
        let outlet = Arc::new(Outlet::new(self.outlet_bytes_max, commits));
        if let Some(before) = self.routes.write().outlets.insert(peer.clone(), Arc::clone(&outlet)) {
            before.close();
        }
        outlet
    }

    pub(super) fn close(&self, outlet: &Arc<Outlet>) {
        self.routes.write().outlets.retain(|_, other| !Arc::ptr_eq(other, outlet));
        outlet.close();
    }

    /// Tells a new outlet of a page of this node's subscriptions. Returns where to go on.
    pub(super) fn introduce(&self, outlet: &Outlet, from: Bound<&Topic>) -> Option<Bound<Topic>> {
        self.visit(from, |topic, audience| {
            if !audience.local.is_empty() {
                outlet.put(RelayItem::subscribers(topic, audience.local.len()));
            }
        })
    }

    fn visit(
        &self,
        from: Bound<&Topic>,
        mut visit: impl FnMut(&Topic, &Audience<Arc<Mailbox>>),
    ) -> Option<Bound<Topic>> {
        let routes = self.routes.read();
        let mut entries = routes.table.from(from);
        entries.by_ref().take(PAGE_TOPICS).for_each(|(topic, audience)| visit(topic, audience));
        entries.next().map(|(topic, _)| Bound::Included(topic.clone()))
    }

    pub(super) fn take_in(&self, peer: &NodeId, item: RelayItem, slice: &mut Slice) {
        let outlet = || self.routes.read().outlets.get(peer).cloned();
        match item {
            RelayItem::Message(message) => {
                if let Ok(found) = self.routes.read().matching(&message.channel, slice) {
                    self.post(message, &found, slice);
                }
            }
            RelayItem::Subscribers(topic, count) => {
                slice.spend(CHANGE_STEPS + topic.weight());
                self.set_remote(peer, &topic, count);
            }
            RelayItem::Mark(mark) => outlet().iter().for_each(|outlet| outlet.put(RelayItem::Confirmed(mark))),
            RelayItem::Confirmed(mark) => outlet().iter().for_each(|outlet| outlet.confirm(mark)),
            // The relay has waited for them.
            RelayItem::Commits(_) => {}
        }
    }

    fn set_remote(&self, peer: &NodeId, topic: &Topic, count: u32) {
        let Routes { table, remote, .. } = &mut *self.routes.write();
        remote.set(table, peer, topic, count);
    }

    /// Forgets the subscribers of a peer whose stream has ended.
    pub(super) async fn forget(&self, peer: &NodeId) {
        self.routes.write().remote.forget_unlisted(peer);
        let mut next = Some(Bound::Unbounded);
        while let Some(from) = next {
            let mut topics = Vec::new();
            next = self.visit(from.as_ref(), |topic, audience| {
                topics.extend(audience.remote.iter().any(|(node, _)| node == peer).then(|| topic.clone()));
            });
            topics.iter().for_each(|topic| self.set_remote(peer, topic, 0));
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every node kept the subscriptions of all others, without a bound.
    #[tokio::test]
    async fn subscriptions_of_peers_are_bounded_and_no_message_is_lost_for_it() {
        let memory = MemoryBounds { peer_subscriptions: 3_000, ..MemoryBounds::UNLIMITED };
        let (pools, peer) = (Pools::new(&memory), NodeId::parse("b").unwrap());
        let hub = Hub::new(&pools, &memory);
        let outlet = hub.open(&peer, None);
        let topic = |name: &'static str| Topic::new(ShardId::parse("acme", "a").unwrap(), By::Channel, name.into());
        let is_sent = |name| {
            hub.publish(Publication { channel: topic(name), payload: "m".into() }, &mut Slice::default()).unwrap();
            !outlet.take().unwrap().is_empty()
        };
        for name in ["1", "2", "3", "3"] {
            hub.set_remote(&peer, &topic(name), 1);
        }
        assert_eq!((pools.peer_subscriptions.taken(), hub.subscribers(&topic("3"))), (2 * 1_025, 0));
        assert!(is_sent("3"));
        hub.set_remote(&peer, &topic("3"), 0);
        assert!(is_sent("2") && !is_sent("3"));
        hub.set_remote(&peer, &topic("4"), 1);
        hub.forget(&peer).await;
        assert!(pools.peer_subscriptions.taken() == 0 && !is_sent("4"));
    }
}
