//! Starts comparisons of rows with each peer, and tracks their results:
//!
//! - This node has *caught up* with a peer once it has fetched all that the peer had.
//! - The two are *in sync* while their digests are equal.
//!
//! Peers are given by their slots, which `member.replica()` returns. A comparison is a background task (`catch_up/rows.rs`).

use std::time::Duration;

use tokio::task::Id;

use super::peer::{CaughtUp, PeerState};
use super::{Files, Members};
use crate::clock::Now;
use crate::cluster::membership::Member;
use crate::replication::quorum::catch_up::rows::catch_up;
use crate::replication::repair::Seen;
use crate::store::digest::Root;
use crate::types::NodeId;

/// A connection that has fallen silent ends well within this time.
const LOSS_NOTICED_WITHIN: Duration = Duration::from_secs(10);

impl Members {
    /// Starts a comparison with a peer, replacing the one in progress.
    pub(super) fn start_comparison(&mut self, slot: usize, node: NodeId, files: &Files) {
        // A node that is ready starts later, so that a peer that has just connected can catch up first.
        let starts_later = self.is_serving_and_caught_up(files);
        let Some(peer) = self.peers.get_mut(&slot).filter(|peer| peer.can_be_compared()) else {
            return;
        };
        peer.stop_comparing();
        peer.comparison = Some(tokio::spawn(catch_up(slot, node, self.handles.clone(), starts_later)).abort_handle());
    }

    /// Whether this node has a quorum and free space, has settled the votes from before its restart, and has caught up.
    fn is_serving_and_caught_up(&self, files: &Files) -> bool {
        let has_quorum = self.fenced.is_none() && self.why_not_joined().is_none() && self.why_no_quorum().is_none();
        has_quorum
            && !files.refuses_client_values()
            && files.unsettled_keys() == 0
            && self.why_not_caught_up().is_none()
    }

    /// Compares rows with every peer again, because this node may have missed some while connected.
    pub(crate) fn restart_comparisons(&mut self, files: &Files) {
        // Reset all peers first. Otherwise this node would still count as ready, and the first comparisons would start late.
        let mut to_compare = Vec::new();
        for (slot, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.can_be_compared()) {
            peer.reset_comparison();
            to_compare.push((*slot, peer.node.clone()));
        }
        for (slot, node) in to_compare {
            self.start_comparison(slot, node, files);
        }
    }

    /// Repairs after a peer has disconnected: commits that it was sending to observers may be lost. The other voters
    /// have them. An observer that has lost a voter therefore compares rows. A voter that has just relayed a write for the lost peer
    /// asks its observers to compare rows.
    pub(crate) fn repair_after_loss_of(&mut self, now: Now, lost: usize) {
        if self.is_observer() {
            self.needs_catch_up |= self.membership().is_voter(lost);
            return;
        }
        let relayed_at = self.peers.get(&lost).and_then(|peer| peer.relayed_at);
        if relayed_at.is_some_and(|at| at + LOSS_NOTICED_WITHIN >= now.monotonic) {
            self.peers.values_mut().for_each(|peer| peer.queue.report_missed_commits());
        }
    }

    /// A peer says that commits for this node were lost.
    pub(crate) fn on_missed_commits(&mut self, files: &mut Files) {
        if self.is_observer() {
            (self.needs_catch_up, self.readiness_changed) = (true, true);
        } else {
            files.mark_record_dropped();
        }
    }

    /// Compares an observer with the voters if it has missed commits. It stays ready meanwhile, because a whole fleet may be
    /// affected at once. Comparisons in progress finish first.
    pub(crate) fn compare_if_missed(&mut self, files: &Files) {
        if !self.needs_catch_up || self.other_voters().any(|(_, peer)| peer.is_comparing()) {
            return;
        }
        self.needs_catch_up = false;
        let voters: Vec<_> = self.other_voters().map(|(slot, peer)| (slot, peer.node.clone())).collect();
        for (slot, node) in voters {
            self.start_comparison(slot, node, files);
        }
    }

    pub(crate) fn stop_comparing(&mut self) {
        self.peers.values_mut().for_each(PeerState::stop_comparing);
    }

    /// Records that this node has fetched all rows that it had missed from a peer.
    pub(crate) fn on_caught_up(&mut self, peer: usize, task: Id, rows: u64, files: &mut Files) {
        let Some(peer) = self.peer_compared_by(peer, task) else { return };
        if peer.caught_up == CaughtUp::No || rows > 0 {
            tracing::info!(peer = %peer.node, rows, "caught up");
        }
        peer.caught_up = CaughtUp::Yes;
        self.readiness_changed = true;
        self.check_caught_up(files);
    }

    /// Checks whether this node has now caught up on all shards that it replicates.
    pub(super) fn check_caught_up(&mut self, files: &mut Files) {
        if self.is_caught_up_on_gained_shards() {
            self.handles.copies.set_caught_up(true);
        }
        self.record_caught_up(files);
    }

    /// Records in the node header that this node is caught up, if it is and the header may not say so yet. A restart relies
    /// on that.
    fn record_caught_up(&mut self, files: &mut Files) {
        let epoch = self.membership().epoch();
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
    fn is_caught_up_on_gained_shards(&self) -> bool {
        self.membership().placement().is_enough(|slot| self.caught_up_with(slot) == CaughtUp::Yes)
    }

    /// For readiness: why this node has not caught up with a majority of the voters yet, if it has not.
    pub(crate) fn why_not_caught_up(&self) -> Option<String> {
        let quorums = self.membership().quorums();
        // If shards are not on every voter, a change may give all voters new shards at once. They must not all stop being ready.
        let is_fully_replicated = self.membership().is_everywhere();
        let counts = |slot| match self.caught_up_with(slot) {
            CaughtUp::Yes => true,
            CaughtUp::OnFormerShards => !is_fully_replicated,
            CaughtUp::No => false,
        };
        (!quorums.is_met(counts)).then(|| format!("comparing rows with the other replicas: {}", quorums.tell(counts)))
    }

    /// Whether a reachable voter that has not been compared with yet may have rows that this node lacks.
    pub(crate) fn has_to_compare(&self) -> bool {
        if self.why_not_caught_up().is_some() {
            return true;
        }
        // A majority of the voters need not include a majority of each shard's replicas.
        let is_compared = |slot| self.caught_up_with(slot) != CaughtUp::No;
        let is_left = |voter: &Member| self.peer_can_vote(voter.replica()) && !is_compared(voter.replica());
        !self.membership().is_enough(is_compared) && self.membership().voters().any(is_left)
    }

    /// Records the end of a comparison of all rows. `is_same` is true if both nodes have the same rows, and false if the peer lacks some.
    pub(crate) fn on_compared(&mut self, peer: usize, task: Id, is_same: bool) {
        let Some(peer) = self.peer_compared_by(peer, task) else { return };
        tracing::debug!(peer = %peer.node, same = is_same, "all rows were compared");
        peer.is_in_sync = is_same;
        self.readiness_changed = true;
    }

    /// The peer, if this task is its current comparison. A result from a connection that has since been lost means
    /// nothing.
    fn peer_compared_by(&mut self, peer: usize, task: Id) -> Option<&mut PeerState> {
        let peer = self.peers.get_mut(&peer)?;
        let is_current = peer.comparison.as_ref().is_some_and(|current| current.id() == task);
        is_current.then_some(peer)
    }

    /// Checks this node's root digest against those of the peers that hold the same shards.
    /// A root digest is one hash over all rows, spread by gossip; `None` if it is unknown.
    pub(crate) fn compare_roots(
        &mut self,
        now: Now,
        mine: Option<Root>,
        theirs: &[(NodeId, Option<Root>)],
        files: &Files,
    ) {
        // The peers that hold every shard, if this node does too.
        let holding_all: Vec<NodeId> = {
            let holding = self.handles.holders();
            self.other_voters()
                .map(|(_, peer)| peer.node.clone())
                .filter(|node| holding.both_hold_all_shards(node))
                .collect()
        };
        for node in holding_all {
            let theirs = theirs.iter().find(|(peer, _)| *peer == node).and_then(|(_, root)| *root);
            self.compare_root(now, &node, mine, theirs, files);
        }
    }

    /// Checks the two root digests of the shards that both this node and the peer hold, and starts a comparison if
    /// needed.
    pub(crate) fn compare_root(
        &mut self,
        now: Now,
        node: &NodeId,
        mine: Option<Root>,
        theirs: Option<Root>,
        files: &Files,
    ) {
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
        let verdict = peer.recompare.look(now.monotonic, peer.is_in_sync, mine, theirs);
        match verdict {
            Seen::Same => {
                self.readiness_changed |= !peer.is_in_sync;
                peer.is_in_sync = true;
            }
            Seen::Unsure => {}
            Seen::Compare => self.start_comparison(slot, node.clone(), files),
        }
    }
}
