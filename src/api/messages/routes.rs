//! Pub/sub routing: which peers get a message, and to which peers a subscription is announced.
//!
//! Two nodes may lack a link: it has failed, or they are observers (members without a vote) of a large cluster. So a message for another
//! node also goes to every voter, and each voter *forwards* it to all its other peers that have subscribers.
//!
//! A *topic* is a channel or a pattern. Its `Audience` has three kinds of subscribers:
//!
//! - `local`: those on this node.
//! - `remote`: for each peer, the number on that peer.
//! - `forwarded`: for each voter, the number on its other peers, to which it forwards this node's messages.
//!
//! The memory for the peers' topics is limited. So a peer is sent every message, subscribed or not, in two cases:
//!
//! - Some of its topics are *unlisted*: they did not fit into this node's table.
//! - It is a voter that *overflows*: some topics of its peers did not fit into its own table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::duplicates::{MessageId, TO_ALL_VOTERS};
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
    pub(super) is_voter: bool,
    /// The voters that cannot track all of their peers' topics, and so want every message.
    overflowing_voters: BTreeSet<NodeId>,
    /// Whether this node is such a voter, as last announced to the peers.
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

    /// Sets the voters. Returns false if they are unchanged. Otherwise every topic must be [announced again](Self::announce_forwarded).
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

    /// The send queues to which this node forwards the peer's messages and subscriptions. An observer has none.
    pub(super) fn forwards_to(&self, from: &NodeId) -> impl Iterator<Item = (&NodeId, &Arc<PeerQueue>)> {
        self.is_voter.then_some(&self.send_queues).into_iter().flatten().filter(move |(other, _)| *other != from)
    }

    /// The id under which the peer is sent a message of this node.
    pub(super) fn id_for(&self, peer: &NodeId, id: MessageId) -> MessageId {
        if self.is_voter && self.voters.contains(peer) { MessageId { stream_id: TO_ALL_VOTERS, ..id } } else { id }
    }

    /// Whether this copy may be forwarded. A path has to bring all of a node's messages, or those that it brings could overtake the rest.
    ///
    /// An observer sends them to all its peers. A voter sends them to those that it takes for voters, which may not include a new one yet.
    pub(super) fn may_forward(&self, from: &NodeId, id: MessageId) -> bool {
        id.stream_id == TO_ALL_VOTERS || (id.is_direct() && !self.voters.contains(from))
    }

    /// The send queues that are flushed before the peer's mark is confirmed. A voter's mark waits for no voter, or three would wait in a circle.
    pub(super) fn awaited_for(&self, peer: &NodeId) -> Vec<Arc<PeerQueue>> {
        let is_from_voter = self.voters.contains(peer);
        let awaited = self.forwards_to(peer).filter(|(other, _)| !(is_from_voter && self.voters.contains(other)));
        awaited.map(|(_, send_queue)| Arc::clone(send_queue)).collect()
    }

    /// The send queues of the voters.
    pub(super) fn voters(&self) -> impl Iterator<Item = (&NodeId, &Arc<PeerQueue>)> {
        self.voters.iter().filter_map(|voter| self.send_queues.get_key_value(voter))
    }

    /// The send queues of the observers.
    fn observers(&self) -> impl Iterator<Item = (&NodeId, &Arc<PeerQueue>)> {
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
        // Count only the peers that can be sent a message. A peer gets its send queue when it calls this node (`relay.rs`), and its
        // subscriptions may arrive before that.
        let reachable = audience.remote.iter().filter(|(peer, _)| self.send_queues.contains_key(*peer));
        let direct: usize = reachable.map(|(_, count)| *count as usize).sum();
        // Each voter reports the same subscribers, so the largest count is taken. A voter relies on its peers' own reports, because
        // another voter's may still include a subscription whose end is confirmed (`awaited_for`).
        let voters = self.voters().filter(|_| !self.is_voter);
        let through_voters = voters.map(|(voter, _)| audience.count_on(voter) + audience.count_behind(voter));
        audience.local.len() + through_voters.fold(direct, usize::max)
    }

    /// How many subscribers of a message the peer has. `None` means not to send the message. `Some(0)` means to send it although no
    /// subscriber is known, because the peer has unlisted topics.
    pub(super) fn deliveries_to_own_subscribers(&self, peer: &NodeId, matches: &MatchingTopics<'_>) -> Option<usize> {
        let on_peer = matches.iter().map(|(_, audience)| audience.count_on(peer)).sum();
        (on_peer > 0 || self.remote.needs_every_message(peer)).then_some(on_peer)
    }

    /// Whether another node has subscribers of a message, or may have some that did not fit into a table.
    pub(super) fn is_wanted_elsewhere(&self, matches: &MatchingTopics<'_>) -> bool {
        matches.iter().any(|(_, audience)| audience.has_remote())
            || !self.overflowing_voters.is_empty()
            || self.remote.has_unlisted_topics()
    }

    /// Like `deliveries_to_own_subscribers`, for a message of this node that is [wanted elsewhere](Self::is_wanted_elsewhere). Every voter
    /// gets that, to [forward](Self::may_forward) it.
    ///
    /// The result is the work that the message causes for this one peer. It is not the count for the publisher: see `subscriber_count`.
    pub(super) fn deliveries_including_forwarded(&self, peer: &NodeId, matches: &MatchingTopics<'_>) -> Option<usize> {
        let on_peer = self.deliveries_to_own_subscribers(peer, matches);
        let forwarded: usize = matches.iter().map(|(_, audience)| audience.count_behind(peer)).sum();
        if !self.is_voter || self.voters.contains(peer) { Some(on_peer.unwrap_or(0) + forwarded) } else { on_peer }
    }

    /// Records a subscriber count that a peer has announced: its own (`SubscriberSource::Peer`), or that of its other peers. A voter
    /// passes a peer's own change on to the others.
    pub(super) fn set_remote(&mut self, peer: &NodeId, source: SubscriberSource, topic: &Topic, count: u32) {
        self.remote.set(&mut self.table, peer, source, topic, count);
        if source == SubscriberSource::Peer {
            self.announce_forwarded(topic, self.forwards_to(peer));
        }
        self.announce_overflow();
    }

    /// Announces to each recipient how many subscribers of `topic` it can reach through this node.
    pub(super) fn announce_forwarded<'a>(
        &self,
        topic: &Topic,
        recipients: impl Iterator<Item = (&'a NodeId, &'a Arc<PeerQueue>)>,
    ) {
        let audience = self.table.get(topic);
        let on_all_peers: usize =
            audience.map_or(0, |audience| audience.remote.values().map(|count| *count as usize).sum());
        for (peer, send_queue) in recipients {
            // The subscribers on all peers but the recipient. Zero if this node has ceased to vote.
            let others =
                audience.filter(|_| self.is_voter).map_or(0, |audience| on_all_peers - audience.count_on(peer));
            send_queue.put(RelayItem::Forwarded(topic.clone(), u32::try_from(others).unwrap_or(u32::MAX)));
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
        if self.is_voter && !audience.remote.is_empty() {
            self.announce_forwarded(topic, std::iter::once((peer, send_queue)));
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
        let is_overflowing = self.is_voter && self.remote.has_unlisted_topics();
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
