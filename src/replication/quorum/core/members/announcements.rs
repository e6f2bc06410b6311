//! How the nodes that hold a shard learn what is chosen in it.
//!
//! ```text
//!   a voter's write      proposer ──► replicas: the ballot
//!                                 └─► subscribers: the record
//!   an observer's write  proposer ──► replicas: the ballot
//!                                 └─► one replica, the relay ──► subscribing observers: the record
//! ```
//!
//! A *subscriber* holds a copy of the shard without being its replica. Replicas were sent the record for their vote, so its ballot is
//! enough for them. Peers are named by their slots (`from`, `to`).
//!
//! Observers are not connected to each other, so their writes need a relay. Normally the observer picks one (`relay`,
//! `relay_for_observer`). A bundle that is sent in chunks is too large to be sent again for that. The shard's *home*, one replica that all
//! nodes agree on, relays it unasked (`relay_bundle_as_home`).
//!
//! A packet costs far more than a record in it. So announcements to observers are *paced*: after one batch to each observer comes a pause
//! that grows with their number. Lost announcements are made up for by comparing rows.

use std::sync::Arc;
use std::time::Duration;

use super::peer::PeerState;
use super::{Members, Rounds};
use crate::clock::Now;
use crate::replication::patch::PatchedMessage;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::chunked::CHUNKED_BYTES_MIN;
use crate::replication::register::{Address, Body, Bundle, BundleBody, BundleMessage, Message, Record};
use crate::timers::ANNOUNCEMENT_PAUSE_MAX;
use crate::timers::ANSWERED_LATELY;
use crate::types::ShardId;

/// The largest record that is pushed to a subscriber. A subscriber pulls a larger one when it is ready for it.
const PUSHED_BYTES_MAX: usize = 32 << 10;
/// Limits a node to a thousand batches a second, for up to a hundred observers.
const PAUSE_PER_OBSERVER: Duration = Duration::from_millis(1);
/// An older connection is preferred for relaying, up to this age. Beyond it all rank equally, as the other observers have connected to the
/// replica by then too.
const RELAY_AGE_MIN: Duration = Duration::from_secs(15);

impl Members {
    /// The peers to which all commits of the shard are announced.
    pub(crate) fn announcement_targets(&self, shard: &ShardId, rounds: &Rounds) -> Vec<usize> {
        let replicas = &rounds.replica_set(shard).replicas;
        let copies = &self.handles.copies;
        let holds_shard = |(slot, peer): &(&usize, &PeerState)| {
            peer.is_connected()
                && (shard.is_system() || replicas.contains(slot) || copies.is_followed_by(&peer.node, shard))
        };
        self.peers.iter().filter(holds_shard).map(|(slot, _)| *slot).collect()
    }

    /// Tells the peers that hold the shard that a record proposed by this node was chosen.
    pub(crate) fn announce(&mut self, now: Now, address: &Address, record: &Record, rounds: &Rounds) {
        let commit = || Message { address: address.clone(), body: Body::Commit { ballot: record.ballot } };
        let for_subscribers = || match record.op.value_bytes() {
            ..=PUSHED_BYTES_MAX => Message { address: address.clone(), body: Body::Chosen { record: record.clone() } },
            _ => commit(),
        };
        if let Some(relay) = self.relay(now, &address.shard) {
            let message = for_subscribers();
            if let Some(room) = relay.queue.room_for_relay(message.estimated_bytes()) {
                room.messages.push(message);
            }
        }
        let replicas = &rounds.replica_set(&address.shard).replicas;
        for to in self.announcement_targets(&address.shard, rounds) {
            if replicas.contains(&to) {
                self.send(now, to, commit());
            } else if !self.is_configuration(address) {
                // The configuration is left out because `configuration.rs` spreads it, at a lower rate.
                self.announce_to(now, to, for_subscribers());
            }
        }
    }

    /// Queues an announcement for a subscriber.
    fn announce_to(&mut self, now: Now, to: usize, message: Message) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        peer.queue.announcements += 1;
        self.send(now, to, message);
    }

    /// Queues the announcement of a bundle for a subscriber. `patched` is its delta-compressed form, if there is one.
    pub(crate) fn announce_bundle_to(
        &mut self,
        now: Now,
        to: usize,
        message: BundleMessage,
        patched: Option<&Arc<PatchedMessage>>,
    ) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        peer.queue.announcements += 1;
        self.send_patched_bundle(now, to, PeerMessage::Bundle(message), patched);
    }

    /// Hands a settled bundle to a relay. Call it before announcing the bundle to the replicas.
    pub(crate) fn send_bundle_to_relay(&mut self, now: Now, bundle: &Bundle) {
        if !is_chunked(bundle)
            && let Some(relay) = self.relay(now, &bundle.shard)
        {
            let message = chosen_message(bundle);
            if let Some(room) = relay.queue.room_for_relay(message.transfer_cost()) {
                room.bundles.push(message);
            }
        }
    }

    /// If this node is an observer, the replica that relays its announcements to the other observers.
    fn relay(&mut self, now: Now, shard: &ShardId) -> Option<&mut PeerState> {
        if shard.is_system() || !self.is_observer() {
            return None;
        }
        // Prefer a replica that answered lately, then one that is not leaving, then the one that has been connected longest.
        let rank = |slot: usize| {
            let peer = self.peers.get(&slot).filter(|peer| peer.can_vote())?;
            let has_answered_lately = peer.answered_at.is_some_and(|at| at + ANSWERED_LATELY >= now.monotonic);
            let connected_for = now.monotonic.saturating_sub(peer.connected_at);
            Some((has_answered_lately, !peer.is_leaving, connected_for.min(RELAY_AGE_MIN)))
        };
        let replicas = self.other_voters().filter(|(slot, _)| self.membership().is_replica(shard, *slot));
        let best = replicas.filter_map(|(slot, _)| rank(slot)).max()?;
        // Usually all observers choose the same relay, so their writes share its batches and keep their order.
        let relay = self.shard_home(shard, |member| rank(member.slot_index()) == Some(best));
        self.peers.get_mut(&relay?)
    }

    /// Sends the other observers what `from` has handed to this node.
    pub(crate) fn relay_for_observer(
        &mut self,
        now: Now,
        from: usize,
        messages: &[Message],
        bundles: Vec<BundleMessage>,
    ) {
        for message in
            messages.iter().filter(|message| matches!(message.body, Body::Commit { .. } | Body::Chosen { .. }))
        {
            for to in self.other_subscribers(from, &message.address.shard) {
                self.announce_to(now, to, message.clone());
            }
        }
        for message in bundles.into_iter().filter(|message| matches!(message.body, BundleBody::Chosen(_))) {
            for to in self.other_subscribers(from, &message.shard) {
                self.announce_bundle_to(now, to, message.clone(), None);
            }
        }
    }

    /// As the shard's home, relays an observer's bundle that is too large for the observer to send a second time.
    pub(crate) fn relay_bundle_as_home(&mut self, now: Now, from: usize, bundle: &Bundle) {
        let is_of_observer = self.peers.get(&from).is_some_and(|peer| peer.is_observer);
        if is_of_observer && is_chunked(bundle) && self.is_shard_home(&bundle.shard, PeerState::can_vote) {
            for to in self.other_subscribers(from, &bundle.shard) {
                self.announce_bundle_to(now, to, chosen_message(bundle), None);
            }
        }
    }

    /// The connected observers, except `from`, that have subscribed to the shard's commits.
    fn other_subscribers(&self, from: usize, shard: &ShardId) -> Vec<usize> {
        let is_subscriber = |peer: &PeerState| {
            peer.is_observer && peer.is_connected() && self.handles.copies.is_followed_by(&peer.node, shard)
        };
        self.peers.iter().filter(|(slot, peer)| **slot != from && is_subscriber(peer)).map(|(slot, _)| *slot).collect()
    }

    /// Whether any observer has only announcements queued, which wait for `flush_paced`.
    pub(crate) fn has_paced_announcements(&self) -> bool {
        self.peers.values().any(|peer| peer.queue.is_paced())
    }

    /// Sends the observers their announcements. Returns how long the next ones have to wait.
    pub(crate) fn flush_paced(&mut self, now: Now) -> Duration {
        let (batch_header, mut pause) = (self.batch_header(now), Duration::ZERO);
        for peer in self.peers.values_mut().filter(|peer| peer.queue.is_paced()) {
            peer.queue.flush(batch_header, &*self.handles.transport);
            pause += PAUSE_PER_OBSERVER;
        }
        pause.min(ANNOUNCEMENT_PAUSE_MAX)
    }
}

/// Whether the bundle is so large that it is sent in chunks.
fn is_chunked(bundle: &Bundle) -> bool {
    bundle.processing_cost() >= CHUNKED_BYTES_MIN
}

fn chosen_message(bundle: &Bundle) -> BundleMessage {
    BundleMessage { shard: bundle.shard.clone(), body: BundleBody::Chosen(bundle.clone()) }
}
