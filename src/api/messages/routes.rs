//! Pub/sub routing: which peers get a message, and to which peers a subscription is announced.
//!
//! Observers (members without a vote) are not connected to each other, so voters forward messages between them. A voter *overflows* if it
//! lacks the memory to track all topics of its observers. The observers then send it every message.
//!
//! A *topic* is a channel or a pattern. Its `Audience` has the subscribers on this node (`local`), each peer's own count (`remote`), and
//! each voter's count of the subscribers on other observers (`forwarded`). A send queue `is_current` if its peer is new enough to support
//! forwarding.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::mailbox::Mailbox;
use super::remote::{CountOf, RemoteTopics};
use super::send_queue::{PeerQueue, RelayItem};
use super::table::{Audience, Topic, TopicEntry, TopicTable};
use crate::api::admission::budget::{Budget, SLICE_STEPS, Slice};
use crate::api::error::ApiError;
use crate::types::NodeId;

/// The most CPU work that pattern matching may take for one message, in steps of about a nanosecond (`admission/budget.rs`).
const MATCH_STEPS_MAX: usize = 8 * SLICE_STEPS;

/// The topics that match one message, each with its subscribers.
pub(super) type Subscribed<'a> = [TopicEntry<'a, Arc<Mailbox>>];

/// The routing state. It is under one lock, so that a peer receives the changes of a topic in order.
#[derive(Debug)]
pub(super) struct Routes {
    pub(super) table: TopicTable<Arc<Mailbox>>,
    pub(super) send_queues: BTreeMap<NodeId, Arc<PeerQueue>>,
    /// Enters the topics of peers into `table`. A peer whose topics do not all fit `wants_all` messages.
    remote: RemoteTopics,
    voters: Vec<NodeId>,
    is_voter: bool,
    /// The voters that cannot track all of their observers' topics, and so want every message.
    overflowing: BTreeSet<NodeId>,
    /// Whether this node is such a voter, as last announced to the observers.
    is_overflowing: bool,
}

impl Routes {
    pub(super) fn new(remote: RemoteTopics) -> Self {
        let (send_queues, voters, overflowing) = Default::default();
        Self {
            table: TopicTable::new(),
            send_queues,
            remote,
            voters,
            is_voter: false,
            overflowing,
            is_overflowing: false,
        }
    }

    /// Sets the voters. Returns false if they are unchanged. Otherwise every topic must be [announced again](Self::notify_observers).
    pub(super) fn set_voters(&mut self, me: &NodeId, voters: Vec<NodeId>) -> bool {
        let has_changed = self.voters != voters;
        (self.is_voter, self.voters) = (voters.contains(me), voters);
        self.announce_overflow();
        self.share_bounds();
        has_changed
    }

    /// The send queues of all observers together get the limit of one queue.
    fn share_bounds(&self) {
        let others = self.observers().count().saturating_sub(1);
        for (peer, send_queue) in &self.send_queues {
            send_queue.share_with(if self.voters.contains(peer) { 0 } else { others });
        }
    }

    /// Whether this node forwards between this peer and the other observers.
    pub(super) fn forwards_for(&self, peer: &NodeId) -> bool {
        self.is_voter && !self.voters.contains(peer)
    }

    /// The send queues of the observers that can deduplicate messages.
    pub(super) fn observers(&self) -> impl Iterator<Item = (&NodeId, &Arc<PeerQueue>)> {
        self.send_queues.iter().filter(|(peer, send_queue)| send_queue.is_current() && !self.voters.contains(peer))
    }

    /// The subscribed topics that match `channel`. The work counts against the caller's time `slice`. Fails if the patterns take too long
    /// to match.
    pub(super) fn matching(
        &self,
        channel: &Topic,
        slice: &mut Slice,
    ) -> Result<Vec<TopicEntry<'_, Arc<Mailbox>>>, ApiError> {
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

    /// Changes a topic's local subscribers, and announces their new number to all peers.
    pub(super) fn change_local(&mut self, topic: &Topic, change: impl FnOnce(&mut Vec<Arc<Mailbox>>)) {
        let count = self.table.change(topic, |audience| change(&mut audience.local));
        for send_queue in self.send_queues.values() {
            send_queue.put(RelayItem::subscribers(topic, count));
        }
    }

    /// The number of a topic's subscribers on all nodes. A voter's `forwarded` count includes any observers that this node is connected to
    /// itself, so the two counts of observers are not added.
    pub(super) fn count(&self, audience: &Audience<Arc<Mailbox>>) -> usize {
        // All voters report the same observers, so take the largest report, not the sum. A voter counts the observers itself.
        let forwarded = audience.forwarded.values().max().filter(|_| !self.is_voter).map_or(0, |count| *count as usize);
        // Count only the voters that can be sent a message. A peer gets its send queue when it calls this node (`relay.rs`), and its
        // subscriptions may arrive before that.
        let reached = self.voters.iter().filter(|voter| self.send_queues.contains_key(*voter));
        let on_voters: usize = reached.map(|voter| audience.at(voter)).sum();
        audience.local.len() + on_voters + self.on_observers(audience).max(forwarded)
    }

    fn on_voters(&self, audience: &Audience<Arc<Mailbox>>) -> usize {
        self.voters.iter().map(|voter| audience.at(voter)).sum()
    }

    fn on_observers(&self, audience: &Audience<Arc<Mailbox>>) -> usize {
        audience.remote.values().map(|count| *count as usize).sum::<usize>() - self.on_voters(audience)
    }

    /// How many subscribers of a message the peer has, or `None` if the peer is not to get the message.
    pub(super) fn deliveries_at(&self, peer: &NodeId, found: &Subscribed<'_>) -> Option<usize> {
        let there = found.iter().map(|(_, audience)| audience.at(peer)).sum();
        (there > 0 || self.remote.wants_all(peer)).then_some(there)
    }

    /// Like `deliveries_at`, for a message published on this node. It also counts the subscribers on other observers, to which the peer may
    /// have to forward the message.
    pub(super) fn deliveries_through(&self, peer: &NodeId, found: &Subscribed<'_>) -> Option<usize> {
        let forwarded: usize = found
            .iter()
            .filter_map(|(_, audience)| audience.forwarded.values().max())
            .map(|count| *count as usize)
            .sum();
        // An observer sends to every peer if other observers subscribe, or if an overflowing voter cannot tell whether they do.
        let is_forwarded = (forwarded > 0 || !self.overflowing.is_empty()) && !self.is_voter;
        let there = self.deliveries_at(peer, found);
        if is_forwarded { Some(there.unwrap_or(0) + forwarded) } else { there }
    }

    /// Records a subscriber count that a peer has announced: its own (`CountOf::Peer`), or that of the other observers. A voter passes an
    /// observer's change on to the other observers.
    pub(super) fn set_remote(&mut self, peer: &NodeId, of: CountOf, topic: &Topic, count: u32) {
        self.remote.set(&mut self.table, peer, of, topic, count);
        if of == CountOf::Peer && self.forwards_for(peer) {
            self.notify_observers(topic, self.observers().filter(|(other, _)| *other != peer));
            self.announce_overflow();
        }
    }

    /// Announces to each recipient how many subscribers of `topic` it can reach through this node.
    pub(super) fn notify_observers<'a>(
        &self,
        topic: &Topic,
        recipients: impl Iterator<Item = (&'a NodeId, &'a Arc<PeerQueue>)>,
    ) {
        let audience = self.table.get(topic);
        let all = audience.map_or(0, |audience| self.on_observers(audience));
        for (peer, send_queue) in recipients {
            // The subscribers on all observers but the peer itself. Zero if this node does not forward for the peer.
            let others = audience.filter(|_| self.forwards_for(peer)).map_or(0, |audience| all - audience.at(peer));
            send_queue.put(RelayItem::OtherObservers(topic.clone(), u32::try_from(others).unwrap_or(u32::MAX)));
        }
    }

    /// Announces one topic on a new send queue.
    pub(super) fn introduce(
        &self,
        peer: &NodeId,
        send_queue: &Arc<PeerQueue>,
        (topic, audience): TopicEntry<'_, Arc<Mailbox>>,
    ) {
        if !audience.local.is_empty() {
            send_queue.put(RelayItem::subscribers(topic, audience.local.len()));
        }
        if self.forwards_for(peer) && send_queue.is_current() && self.on_observers(audience) > 0 {
            self.notify_observers(topic, std::iter::once((peer, send_queue)));
        }
    }

    /// Sets the peer's send queue, replacing any earlier one.
    pub(super) fn open(&mut self, peer: &NodeId, send_queue: Arc<PeerQueue>) {
        if self.is_overflowing && send_queue.is_current() {
            send_queue.put(RelayItem::Overflow(true));
        }
        if let Some(before) = self.send_queues.insert(peer.clone(), send_queue) {
            before.close();
        }
        self.share_bounds();
    }

    /// Announces to the peers that this node has begun or ceased to overflow, if it has.
    fn announce_overflow(&mut self) {
        let is_so = self.remote.wanting_all().any(|peer| self.forwards_for(peer));
        if std::mem::replace(&mut self.is_overflowing, is_so) != is_so {
            let recipients = self.send_queues.values().filter(|send_queue| send_queue.is_current());
            recipients.for_each(|send_queue| send_queue.put(RelayItem::Overflow(is_so)));
        }
    }

    /// Records that a voter has announced the start or the end of its overflow.
    pub(super) fn set_overflowing(&mut self, voter: &NodeId, is_so: bool) {
        self.overflowing.remove(voter);
        self.overflowing.extend(is_so.then(|| voter.clone()));
    }

    /// Drops what the peer has announced, other than its topics.
    pub(super) fn forget(&mut self, peer: &NodeId) {
        self.remote.forget_unlisted(peer);
        self.overflowing.remove(peer);
        self.announce_overflow();
    }
}
