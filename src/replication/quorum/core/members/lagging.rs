//! Batching for lagging replicas. A peer whose votes arrive too late to count is *lagging*: it gets its requests slightly later, in
//! fewer and larger batches. The other peers are *prompt*.
//!
//! A batch costs packets, wake-ups and a sync, which is more than its votes cost. A lagging peer gets every Accept, and every Read
//! and Prepare that still lacks a majority, so to the protocol it is just a peer on a slower link. If a prompt peer stalls, the lagging
//! one decides those rounds and takes its place.

use super::{Members, Rounds};
use crate::cluster::placement::ReplicaSet;
use crate::replication::register::{Body, Message};

/// A lagging peer competes with the prompt ones again after this many late batches. Time alone would not do: a node that writes rarely
/// would never have a lagging peer.
const LATE_BATCHES_MIN: u32 = 16;

impl Members {
    /// Judges the peer in slot `from` by the oldest vote or answer to a Read in its batch. It is lagging if that one's round has already
    /// ended, and the other prompt replicas form a quorum without it.
    pub(crate) fn update_lagging(&mut self, from: usize, messages: &[Message], rounds: &Rounds) {
        let oldest = messages.iter().find_map(|message| match message.body {
            Body::Accepted { ballot, .. } | Body::Held { round: ballot, .. } => Some((&message.address, ballot)),
            _ => None,
        });
        let Some((address, ballot)) = oldest else { return };
        let is_other = |slot| slot != from && self.is_prompt(slot);
        let is_lagging = !rounds.proposer().is_round_active(address, ballot)
            && rounds.replica_set(&address.shard).quorums.is_met(is_other);
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.queue.late_batches = if peer.queue.is_lagging { peer.queue.late_batches.saturating_add(1) } else { 0 };
            peer.queue.is_lagging = is_lagging;
        }
    }

    /// Saves the batches for lagging peers that hold only Reads and Prepares which the prompt peers have answered.
    pub(crate) fn drop_obsolete_requests(&mut self, rounds: &Rounds) {
        // A probe (`silence.rs`) is a Read that belongs to no round.
        let is_obsolete =
            |request: &Message| !request.address.shard.is_system() && rounds.proposer().is_obsolete(request);
        let lagging = self.peers.values_mut().filter(|peer| peer.queue.is_lagging);
        lagging.for_each(|peer| peer.queue.clear_if_all(is_obsolete));
    }

    /// Called periodically, to find the fastest peers again.
    pub(super) fn retry_lagging(&mut self) {
        let due = self.peers.values_mut().filter(|peer| peer.queue.late_batches >= LATE_BATCHES_MIN);
        due.for_each(|peer| peer.queue.is_lagging = false);
    }

    /// Makes sure that a round among these replicas does not have to wait for a lagging peer.
    pub(crate) fn ensure_prompt_majority(&mut self, replica_set: &ReplicaSet) {
        if !replica_set.quorums.is_met(|slot| self.is_prompt(slot)) {
            let replicas = self.peers.iter_mut().filter(|(slot, _)| replica_set.replicas.contains(slot));
            replicas.for_each(|(_, peer)| peer.queue.is_lagging = false);
        }
    }

    /// Makes all peers prompt, because after a refusal every vote may count.
    pub(crate) fn clear_lagging(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.queue.is_lagging = false);
    }

    fn is_prompt(&self, slot: usize) -> bool {
        self.me == Some(slot) || self.peers.get(&slot).is_some_and(|peer| peer.can_vote() && !peer.queue.is_lagging)
    }
}
