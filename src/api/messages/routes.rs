//! Pub/sub routing: which peers get a message, and to which peers a subscription is announced.
//!
//! In a large cluster, observers (members without a vote) are not connected to each other. So voters *forward* messages between them.
//!
//! A *topic* is a channel or a pattern. Its `Audience` has three kinds of subscribers:
//!
//! - `local`: those on this node.
//! - `remote`: for each peer, the number on that peer.
//! - `forwarded`: for each voter, the number on the other observers, to which it forwards this node's messages.
//!
//! The memory for the peers' topics is limited. So a peer is sent every message, subscribed or not, in two cases:
//!
//! - Some of its topics are *unlisted*: they did not fit into this node's table.
//! - It is a voter that *overflows*: some topics of its observers did not fit into its own table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::mailbox::Mailbox;
use super::remote::{RemoteTopics, SubscriberSource};
use super::send_queue::{PeerQueue, RelayItem};
use super::table::{Audience, Topic, TopicEntry, TopicTable};
use crate::api::admission::budget::{Budget, SLICE_STEPS, TimeSlice};
use crate::api::error::ApiError;
use crate::types::NodeId;

/// The most CPU work that pattern matching may take for one message, in steps of about a nanosecond (`admission/budget.rs`).
const MATCH_STEPS_MAX: usize = 8 * SLICE_STEPS;

/// The topics that match one message, each with its subscribers.
pub(super) type MatchingTopics<'a> = [TopicEntry<'a, Arc<Mailbox>>];

/// The routing state. It is under one lock, so that a peer receives the changes of a topic in order.
#[derive(Debug)]
pub(super) struct Routes {
    pub(super) table: TopicTable<Arc<Mailbox>>,
    pub(super) send_queues: BTreeMap<NodeId, Arc<PeerQueue>>,
    /// Limits the memory of the peers' topics in `table`. If some topic of a peer does not fit, that peer is sent every message.
    remote: RemoteTopics,
    voters: Vec<NodeId>,
    is_voter: bool,
    /// The voters that cannot track all of their observers' topics, and so want every message.
    overflowing_voters: BTreeSet<NodeId>,
    /// Whether this node is such a voter, as last announced to the observers.
    is_overflowing: bool,
}

impl Routes {
    pub(super) fn new(remote: RemoteTopics) -> Self {
        Self {
            table: TopicTable::new(),
            send_queues: BTreeMap::new(),
            remote,
            voters: Vec::new(),
            is_voter: false,
            overflowing_voters: BTreeSet::new(),
            is_overflowing: false,
        }
    }

    /// Sets the voters. Returns false if they are unchanged. Otherwise every topic must be [announced again](Self::notify_observers).
    pub(super) fn set_voters(&mut self, me: &NodeId, voters: Vec<NodeId>) -> bool {
        let has_changed = self.voters != voters;
        (self.is_voter, self.voters) = (voters.contains(me), voters);
        self.announce_overflow();
        self.divide_queue_limit();
        has_changed
    }

    /// The send queues of all observers together get the limit of one queue.
    fn divide_queue_limit(&self) {
        let other_observers = self.observers().count().saturating_sub(1);
        for (peer, send_queue) in &self.send_queues {
            // A voter's queue has the limit to itself.
            let other_queues = if self.voters.contains(peer) { 0 } else { other_observers };
            send_queue.share_limit_with(other_queues);
        }
    }

    /// Whether this node forwards between this peer and the other observers.
    pub(super) fn forwards_for(&self, peer: &NodeId) -> bool {
        self.is_voter && !self.voters.contains(peer)
    }

    /// The send queues of the voters.
    pub(super) fn voters(&self) -> impl Iterator<Item = (&NodeId, &Arc<PeerQueue>)> {
        self.voters.iter().filter_map(|voter| self.send_queues.get_key_value(voter))
    }

    /// The send queues of the observers.
    pub(super) fn observers(&self) -> impl Iterator<Item = (&NodeId, &Arc<PeerQueue>)> {
        self.send_queues.iter().filter(|(peer, _)| !self.voters.contains(peer))
    }

    /// The subscribed topics that match `channel`. The work counts against the caller's time `slice`. Fails if the patterns take too long
    /// to match.
    pub(super) fn matching(
        &self,
        channel: &Topic,
        slice: &mut TimeSlice,
    ) -> Result<Vec<TopicEntry<'_, Arc<Mailbox>>>, ApiError> {
        let budget = Budget::of_steps(MATCH_STEPS_MAX);
        let matches = self.table.matching(channel, &budget);
        slice.spend(MATCH_STEPS_MAX - budget.steps_left());
        matches.map_err(|_| {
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

    /// The number of a topic's subscribers on all nodes.
    pub(super) fn subscriber_count(&self, audience: &Audience<Arc<Mailbox>>) -> usize {
        // Count only the voters that can be sent a message. A peer gets its send queue when it calls this node (`relay.rs`), and its
        // subscriptions may arrive before that.
        let reachable_voters = self.voters.iter().filter(|voter| self.send_queues.contains_key(*voter));
        let on_reachable_voters: usize = reachable_voters.map(|voter| audience.count_on(voter)).sum();
        // Observers can be counted in two ways: by their own reports, if they are connected to this node, or by a voter's report. Both
        // may cover the same observers, so the larger count is taken. A voter relies on the observers' own reports.
        let reported_by_observers = self.count_on_observers(audience);
        let reported_by_voters = if self.is_voter { 0 } else { forwarded_count(audience) };
        audience.local.len() + on_reachable_voters + reported_by_observers.max(reported_by_voters)
    }

    /// The subscribers that observers have announced to this node themselves.
    fn count_on_observers(&self, audience: &Audience<Arc<Mailbox>>) -> usize {
        let on_all_peers: usize = audience.remote.values().map(|count| *count as usize).sum();
        let on_voters: usize = self.voters.iter().map(|voter| audience.count_on(voter)).sum();
        on_all_peers - on_voters
    }

    /// How many subscribers of a message the peer has. `None` means not to send the message. `Some(0)` means to send it although no
    /// subscriber is known, because the peer has unlisted topics.
    pub(super) fn deliveries_to_own_subscribers(&self, peer: &NodeId, matches: &MatchingTopics<'_>) -> Option<usize> {
        let on_peer = matches.iter().map(|(_, audience)| audience.count_on(peer)).sum();
        (on_peer > 0 || self.remote.needs_every_message(peer)).then_some(on_peer)
    }

    /// Like `deliveries_to_own_subscribers`, for a message published on this node. It also counts the subscribers on other observers, to
    /// which the peer may have to forward the message.
    ///
    /// The result is the work that the message causes for this one peer. It is not the count for the publisher: see `subscriber_count`.
    pub(super) fn deliveries_including_forwarded(&self, peer: &NodeId, matches: &MatchingTopics<'_>) -> Option<usize> {
        let forwarded: usize = matches.iter().map(|(_, audience)| forwarded_count(audience)).sum();
        // An observer sends to every peer if other observers subscribe, or if an overflowing voter cannot tell whether they do. Every
        // voter then forwards a copy, so the message arrives even if one voter fails.
        let needs_forwarding = (forwarded > 0 || !self.overflowing_voters.is_empty()) && !self.is_voter;
        let on_peer = self.deliveries_to_own_subscribers(peer, matches);
        if needs_forwarding { Some(on_peer.unwrap_or(0) + forwarded) } else { on_peer }
    }

    /// Records a subscriber count that a peer has announced: its own (`SubscriberSource::Peer`), or that of the other observers. A voter
    /// passes an observer's change on to the other observers.
    pub(super) fn set_remote(&mut self, peer: &NodeId, source: SubscriberSource, topic: &Topic, count: u32) {
        self.remote.set(&mut self.table, peer, source, topic, count);
        if source == SubscriberSource::Peer && self.forwards_for(peer) {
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
        let on_all_observers = audience.map_or(0, |audience| self.count_on_observers(audience));
        for (peer, send_queue) in recipients {
            // The subscribers on all observers but the peer itself. Zero if this node does not forward for the peer.
            let others = audience
                .filter(|_| self.forwards_for(peer))
                .map_or(0, |audience| on_all_observers - audience.count_on(peer));
            send_queue.put(RelayItem::OtherObservers(topic.clone(), u32::try_from(others).unwrap_or(u32::MAX)));
        }
    }

    /// Announces one topic on a new send queue.
    pub(super) fn announce_topic(
        &self,
        peer: &NodeId,
        send_queue: &Arc<PeerQueue>,
        (topic, audience): TopicEntry<'_, Arc<Mailbox>>,
    ) {
        if !audience.local.is_empty() {
            send_queue.put(RelayItem::subscribers(topic, audience.local.len()));
        }
        if self.forwards_for(peer) && self.count_on_observers(audience) > 0 {
            self.notify_observers(topic, std::iter::once((peer, send_queue)));
        }
    }

    /// Sets the peer's send queue, replacing any earlier one.
    pub(super) fn open(&mut self, peer: &NodeId, send_queue: Arc<PeerQueue>) {
        if self.is_overflowing {
            send_queue.put(RelayItem::Overflow(true));
        }
        if let Some(replaced) = self.send_queues.insert(peer.clone(), send_queue) {
            replaced.close();
        }
        self.divide_queue_limit();
    }

    /// Announces to the peers that this node has begun or ceased to overflow, if it has.
    fn announce_overflow(&mut self) {
        let is_overflowing = self.remote.peers_needing_every_message().any(|peer| self.forwards_for(peer));
        if self.is_overflowing != is_overflowing {
            self.is_overflowing = is_overflowing;
            let recipients = self.send_queues.values();
            recipients.for_each(|send_queue| send_queue.put(RelayItem::Overflow(is_overflowing)));
        }
    }

    /// Records that a voter has announced the start or the end of its overflow.
    pub(super) fn set_overflowing(&mut self, voter: &NodeId, is_overflowing: bool) {
        if is_overflowing {
            self.overflowing_voters.insert(voter.clone());
        } else {
            self.overflowing_voters.remove(voter);
        }
    }

    /// Ends both reasons for sending every message to a peer: its unlisted topics, and its overflow.
    pub(super) fn stop_sending_every_message_to(&mut self, peer: &NodeId) {
        self.remote.clear_unlisted_topics(peer);
        self.overflowing_voters.remove(peer);
        self.announce_overflow();
    }
}

/// The subscribers on other observers, as the voters report them. All voters report the same observers, so the reports are not added.
fn forwarded_count(audience: &Audience<Arc<Mailbox>>) -> usize {
    audience.forwarded.values().max().map_or(0, |count| *count as usize)
}
