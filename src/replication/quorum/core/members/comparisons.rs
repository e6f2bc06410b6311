//! Starts comparisons of rows with each peer, and tracks their results. A *comparison* is a background task (`catch_up/comparison.rs`) that
//! fetches the rows that are newer on the peer. Peers are given by their slots, and `files` is the journal and the shard files.
//!
//! - This node has *caught up* with a peer once it has fetched all that the peer had (`CaughtUp::Yes`). A change of voters may then give it
//!   more shards. Until it has compared again, it has caught up only on the shards that it had before (`CaughtUp::OnFormerShards`).
//! - The two nodes are *in sync* while their *root digests*, each one hash over all rows, are equal.
//!
//! Four functions ask how far this node has caught up, for different purposes:
//!
//! - `is_caught_up_on_every_shard`: may local reads rely on this node's rows?
//! - `why_not_caught_up`: may the node report that it is ready?
//! - `has_to_compare`: can further comparisons still bring rows that it needs?
//! - `publish_whether_catching_up`: do its comparisons go before those of peers that have caught up?

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::Id;

use super::peer::{CaughtUp, PeerState};
use super::{Files, Members};
use crate::clock::Now;
use crate::cluster::membership::Member;
use crate::replication::peer_protocol::{PeerBatch, PeerMessage};
use crate::replication::quorum::catch_up::comparison::catch_up;
use crate::replication::register::{Body, Message};
use crate::replication::repair::RootVerdict;
use crate::store::digest::Root;
use crate::timers::DISCONNECT_NOTICED_WITHIN;
use crate::types::NodeId;

/// The least time between two comparisons with one peer that missed commits cause.
const REPAIR_INTERVAL_MIN: Duration = Duration::from_millis(500);

impl Members {
    /// Starts a comparison with a peer, replacing the one in progress.
    pub(super) fn start_comparison(&mut self, slot: usize) {
        if let Some(peer) = self.peers.get_mut(&slot).filter(|peer| peer.can_be_compared()) {
            peer.compare(catch_up(slot, peer.node.clone(), self.handles.clone()));
        }
    }

    /// Tells the comparisons, this node's and its peers', whether this node has yet to catch up with a majority.
    pub(crate) fn publish_whether_catching_up(&self) {
        let is_caught_up = self.why_not_caught_up().is_none() && self.is_caught_up_on_every_shard();
        self.handles.is_catching_up.store(!is_caught_up, Ordering::Relaxed);
    }

    /// Compares rows with every peer again, because this node may have missed some while connected.
    pub(crate) fn restart_comparisons(&mut self) {
        self.peers.values_mut().filter(|peer| peer.can_be_compared()).for_each(PeerState::reset_comparison);
        self.start_all_comparisons();
    }

    pub(super) fn start_all_comparisons(&mut self) {
        for slot in self.peers.keys().copied().collect::<Vec<_>>() {
            self.start_comparison(slot);
        }
    }

    /// Notes whether the peer's batch is about writes.
    pub(super) fn note_writes(&mut self, now: Now, from: usize, batch: &PeerBatch) {
        let is_write = |message: &Message| match message.body {
            Body::Accept { .. } | Body::Commit { .. } => true,
            // Every node passes the configuration on.
            Body::Chosen { .. } => !self.is_configuration(&message.address),
            _ => false,
        };
        let is_other_write = |message: &PeerMessage| {
            message.bundle().is_some() || message.announces_bundle() || matches!(message, PeerMessage::Relay(..))
        };
        if (batch.others.iter().any(is_other_write) || batch.messages.iter().any(is_write))
            && let Some(peer) = self.peers.get_mut(&from)
        {
            peer.wrote_at = Some(now.monotonic);
        }
    }

    /// Makes up for commits that a disconnected peer has delivered to some nodes only (rule 8 of docs/protocol.md).
    ///
    /// A node that loses a voter compares its rows with the voters. So does a voter that has seen the peer write, and it has the other
    /// nodes do so too: they may have lost the peer before its last write, or never have been connected to it.
    pub(crate) fn recover_commits_after_disconnect(&mut self, now: Now, lost_slot: usize) {
        let wrote_at = self.peers.get_mut(&lost_slot).and_then(|peer| peer.wrote_at.take());
        let wrote_at = wrote_at.filter(|_| !self.is_observer());
        if wrote_at.is_some() || self.membership().is_voter(lost_slot) {
            self.on_missed_commits();
        }
        let Some(wrote_at) = wrote_at else { return };
        // Observers are many, and earlier writes were relayed to them.
        let is_recent = wrote_at + DISCONNECT_NOTICED_WITHIN >= now.monotonic;
        for peer in self.peers.values_mut().filter(|peer| peer.is_connected()) {
            if !peer.is_observer || is_recent {
                peer.queue.patches.require_row_comparison();
            }
        }
    }

    /// Commits for this node may have been lost. Schedules a comparison with each voter.
    pub(crate) fn on_missed_commits(&mut self) {
        for peer in self.peers.values_mut().filter(|peer| !peer.is_observer) {
            peer.repair_due = Some(peer.repaired_at.map_or(Duration::ZERO, |at| at + REPAIR_INTERVAL_MIN));
        }
        // This wakes an idle driver.
        self.readiness_changed = true;
    }

    /// Starts those comparisons. The node stays ready meanwhile, because all nodes may be affected at once. A comparison that is still
    /// fetching goes on first, or frequent losses would let none finish.
    pub(crate) fn compare_if_commits_missed(&mut self, now: Now) {
        for (slot, peer) in &mut self.peers {
            let is_due = peer.repair_due.is_some_and(|due| due <= now.monotonic);
            if is_due && peer.can_be_compared() && !(peer.is_fetching && peer.is_comparing()) {
                peer.repaired_at = Some(now.monotonic);
                peer.compare(catch_up(*slot, peer.node.clone(), self.handles.clone()));
            }
        }
    }

    pub(crate) fn stop_comparing(&mut self) {
        self.peers.values_mut().for_each(PeerState::stop_comparing);
    }

    /// Records that this node has fetched all rows that it had missed from a peer.
    pub(crate) fn on_caught_up(&mut self, peer: usize, comparison_id: Id, rows: u64, files: &mut Files) {
        let Some(peer) = self.peer_compared_by(peer, comparison_id) else { return };
        if peer.caught_up == CaughtUp::No || rows > 0 {
            tracing::info!(peer = %peer.node, rows, "caught up");
        }
        peer.caught_up = CaughtUp::Yes;
        peer.is_fetching = false;
        self.readiness_changed = true;
        self.check_caught_up(files);
    }

    /// Checks whether this node has now caught up on all shards that it replicates.
    pub(super) fn check_caught_up(&mut self, files: &mut Files) {
        if self.is_caught_up_on_every_shard() {
            self.handles.copies.set_caught_up(true);
        }
        self.record_caught_up(files);
    }

    /// Records in the node header that this node is caught up, if it is and the header may not say so yet. A restart relies
    /// on that.
    fn record_caught_up(&mut self, files: &mut Files) {
        let epoch = self.membership().placement_epoch();
        let is_voter = self.me.is_some_and(|me| self.membership().is_voter(me));
        if is_voter
            && !self.handles.copies.has_incomplete_shards()
            && self.caught_up_epoch.replace(epoch) != Some(epoch)
        {
            files.record_caught_up(epoch);
        }
    }

    /// How far this node has caught up with the member in this slot. It always has with itself.
    fn caught_up_with(&self, slot: usize) -> CaughtUp {
        if self.me == Some(slot) {
            return CaughtUp::Yes;
        }
        self.peers.get(&slot).map_or(CaughtUp::No, |peer| peer.caught_up)
    }

    /// For local reads: whether this node has caught up with a majority of every shard's replicas, since it last gained shards.
    fn is_caught_up_on_every_shard(&self) -> bool {
        self.membership()
            .current_placement()
            .has_majority_of_every_shard(|slot| self.caught_up_with(slot) == CaughtUp::Yes)
    }

    /// For readiness: why this node has not caught up with a majority of the voters yet, if it has not.
    pub(crate) fn why_not_caught_up(&self) -> Option<String> {
        let quorums = self.membership().quorums();
        // If shards are not on every voter, a change may give all voters new shards at once. They must not all stop being ready.
        let is_fully_replicated = self.membership().is_fully_replicated();
        let is_caught_up_with = |slot| match self.caught_up_with(slot) {
            CaughtUp::Yes => true,
            CaughtUp::OnFormerShards => !is_fully_replicated,
            CaughtUp::No => false,
        };
        if quorums.is_met(is_caught_up_with) {
            return None;
        }
        let tally = quorums.describe_voters(is_caught_up_with);
        Some(format!("comparing rows with the other replicas: {tally}"))
    }

    /// Whether a reachable voter that has not been compared with yet may have rows that this node lacks.
    pub(crate) fn has_to_compare(&self) -> bool {
        if self.why_not_caught_up().is_some() {
            return true;
        }
        // A majority of the voters need not include a majority of each shard's replicas.
        let is_compared = |slot| self.caught_up_with(slot) != CaughtUp::No;
        let is_reachable_but_uncompared =
            |voter: &Member| self.peer_can_vote(voter.slot_index()) && !is_compared(voter.slot_index());
        let has_majority_of_every_shard = self.membership().has_majority_of_every_shard(is_compared);
        !has_majority_of_every_shard && self.membership().voters().any(is_reachable_but_uncompared)
    }

    /// Records the end of a comparison of all rows. `is_same` is true if both nodes have the same rows, and false if the peer lacks some.
    pub(crate) fn on_comparison_ended(&mut self, peer: usize, comparison_id: Id, is_same: bool) {
        let Some(peer) = self.peer_compared_by(peer, comparison_id) else { return };
        tracing::debug!(peer = %peer.node, same = is_same, "all rows were compared");
        peer.is_in_sync = is_same;
        self.readiness_changed = true;
    }

    /// The peer, if this task is its current comparison. A result from a connection that has since been lost means
    /// nothing.
    fn peer_compared_by(&mut self, peer: usize, comparison_id: Id) -> Option<&mut PeerState> {
        let peer = self.peers.get_mut(&peer)?;
        let is_current = peer.comparison.as_ref().is_some_and(|current| current.id() == comparison_id);
        is_current.then_some(peer)
    }

    /// Checks this node's root digest against those that gossip has brought, for the peers that hold all shards as this node does. A digest
    /// is `None` if it is unknown.
    pub(crate) fn check_gossiped_digests(&mut self, now: Now, mine: Option<Root>, theirs: &[(NodeId, Option<Root>)]) {
        // The peers that hold every shard, if this node does too.
        let peers_with_all_shards: Vec<NodeId> = {
            let shard_holders = self.handles.shard_holders();
            self.other_voters()
                .map(|(_, peer)| peer.node.clone())
                .filter(|node| shard_holders.both_replicate_all_shards(node))
                .collect()
        };
        for node in peers_with_all_shards {
            let theirs = theirs.iter().find(|(peer, _)| *peer == node).and_then(|(_, root)| *root);
            self.check_peer_digest(now, &node, mine, theirs);
        }
    }

    /// Checks the two root digests of the shards that both this node and the peer hold, and starts a comparison if
    /// needed.
    pub(crate) fn check_peer_digest(&mut self, now: Now, node: &NodeId, mine: Option<Root>, theirs: Option<Root>) {
        let Some(slot) = self.slot_of(node) else { return };
        let Some(peer) = self.peers.get_mut(&slot) else { return };
        if peer.is_comparing() || peer.caught_up == CaughtUp::No {
            return;
        }
        // Under load the roots keep changing and are seldom equal. That alone starts no comparison with an observer: it checks for
        // missed commits itself, and the voters compare with each other.
        if peer.is_observer {
            peer.recompare.restart_overdue_timer();
        }
        // Digests differ briefly after every write, so the verdict also depends on the earlier checks.
        let verdict = peer.recompare.check_roots(now.monotonic, peer.is_in_sync, mine, theirs);
        match verdict {
            RootVerdict::Same => {
                self.readiness_changed |= !peer.is_in_sync;
                peer.is_in_sync = true;
            }
            RootVerdict::Unsure => {}
            RootVerdict::Compare => self.start_comparison(slot),
        }
    }
}
