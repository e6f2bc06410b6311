//! Starts row comparisons with each peer and tracks their results: whether this node has *caught up* with the peer
//! (fetched all that the peer had), and whether the two are *in sync* (their digests are equal).
//!
//! Peers are given by their slots. One whose link is `Forgot` has lost promises from its disk, and is not compared with. Setting `has_news`
//! makes the driver publish the node's status again.

use std::time::Duration;

use tokio::task::Id;

use super::peer::{CaughtUp, LinkState, PeerState};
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
    pub(super) fn catch_up(&mut self, index: usize, node: NodeId, files: &Files) {
        let is_caught_up = self.is_serving_and_caught_up(files);
        let Some(peer) = self.peers.get_mut(&index).filter(|peer| peer.is_live() && peer.link != LinkState::Forgot)
        else {
            return;
        };
        peer.stop_comparing();
        peer.comparing = Some(tokio::spawn(catch_up(index, node, self.handles.clone(), is_caught_up)).abort_handle());
    }

    /// Whether this node has a quorum and free space, and has caught up: the check of `QuorumStatus::level`, on the current state.
    fn is_serving_and_caught_up(&self, files: &Files) -> bool {
        let has_quorum = self.fenced.is_none() && self.not_joined().is_none() && self.missing_voters().is_none();
        has_quorum && !files.is_full() && files.unsettled() == 0 && self.not_compared().is_none()
    }

    /// Compares rows with every peer again, as some may have been missed while connected.
    pub(crate) fn compare_anew(&mut self, files: &Files) {
        let there = self.peers.iter_mut().filter(|(_, peer)| peer.is_live() && peer.link != LinkState::Forgot);
        // Reset all peers before starting the first comparison: a node that counts as caught up would delay its own.
        let compared = there.map(|(index, peer)| {
            peer.not_compared();
            (*index, peer.node.clone())
        });
        for (index, node) in compared.collect::<Vec<_>>() {
            self.catch_up(index, node, files);
        }
    }

    /// Repairs after a peer has disconnected: commits that it was sending to observers may be lost. The other voters
    /// have them. An observer that has lost a voter therefore compares rows. A voter that has just relayed a write for the lost peer
    /// asks its observers to compare rows.
    pub(crate) fn repair_after_loss_of(&mut self, now: Now, lost: usize) {
        if self.is_observer() {
            self.has_missed |= self.membership().is_voter(lost);
        } else if self
            .peers
            .get(&lost)
            .and_then(|peer| peer.relayed_at)
            .is_some_and(|at| at + LOSS_NOTICED_WITHIN >= now.monotonic)
        {
            self.peers.values_mut().for_each(|peer| peer.note_missed(true));
        }
    }

    /// A peer says that commits for this node were lost.
    pub(crate) fn on_missed_commits(&mut self, files: &mut Files) {
        if self.is_observer() {
            (self.has_missed, self.has_news) = (true, true);
        } else {
            files.note_missed();
        }
    }

    /// Compares an observer with the voters if it has missed commits. It stays ready meanwhile, because a whole fleet may be
    /// affected at once. Comparisons in progress finish first.
    pub(crate) fn compare_if_missed(&mut self, files: &Files) {
        if !self.has_missed {
            return;
        }
        let voters: Vec<_> =
            self.voting_peers().map(|(slot, peer)| (slot, peer.node.clone(), peer.is_comparing())).collect();
        if voters.iter().all(|(.., is_comparing)| !is_comparing) {
            self.has_missed = false;
            voters.into_iter().for_each(|(slot, node, _)| self.catch_up(slot, node, files));
        }
    }

    pub(crate) fn stop_comparing(&mut self) {
        self.peers.values_mut().for_each(PeerState::stop_comparing);
    }

    /// Records that this node has fetched all rows that it had missed from a peer.
    pub(crate) fn on_caught_up(&mut self, peer: usize, task: Id, rows: u64, files: &mut Files) {
        let Some(peer) = self.compared_by(peer, task) else { return };
        if peer.caught_up == CaughtUp::No || rows > 0 {
            tracing::info!(peer = %peer.node, rows, "caught up");
        }
        peer.caught_up = CaughtUp::Yes;
        self.has_news = true;
        self.check_caught_up(files);
    }

    /// Checks whether this node has now caught up on all shards that it replicates.
    pub(super) fn check_caught_up(&mut self, files: &mut Files) {
        if self.is_level_since_it_gained() {
            self.handles.copies.set_caught_up(true);
        }
        self.note_caught_up(files);
    }

    /// Records in the node header that this node is caught up, if it is and the header may not say so yet. A restart relies
    /// on that.
    fn note_caught_up(&mut self, files: &mut Files) {
        let epoch = self.membership().epoch();
        let votes = self.me.is_some_and(|me| self.membership().is_voter(me));
        if votes && !self.handles.copies.awaits_catch_up() && self.caught_up_epoch.replace(epoch) != Some(epoch) {
            files.note_caught_up(epoch);
        }
    }

    /// Whether this node, since it last gained shards, has compared rows with enough voters to include a majority of every
    /// shard's replicas.
    fn is_level_since_it_gained(&self) -> bool {
        let is_caught_up = |peer: &PeerState| peer.caught_up == CaughtUp::Yes;
        let has = |slot| self.me == Some(slot) || self.peers.get(&slot).is_some_and(is_caught_up);
        self.membership().placement().is_enough(has)
    }

    /// Why this node has not caught up with a quorum yet, if it has not.
    pub(crate) fn not_compared(&self) -> Option<String> {
        let (quorums, is_everywhere) = (self.membership().quorums(), self.membership().is_everywhere());
        // If shards are not on every voter, any change may give all voters new shards. Only reads wait for those, not readiness.
        let is_caught_up = |peer: &PeerState| {
            peer.caught_up == CaughtUp::Yes || (peer.caught_up == CaughtUp::BeforeGain && !is_everywhere)
        };
        let has = |slot| self.me == Some(slot) || self.peers.get(&slot).is_some_and(is_caught_up);
        (!quorums.is_met(has)).then(|| format!("comparing rows with the other replicas: {}", quorums.tell(has)))
    }

    /// Whether a reachable voter that has not been compared with yet may have rows that this node lacks.
    pub(crate) fn has_to_compare(&self) -> bool {
        let is_caught_up = |peer: &PeerState| peer.caught_up != CaughtUp::No;
        let has = |slot| self.me == Some(slot) || self.peers.get(&slot).is_some_and(is_caught_up);
        let is_left = |voter: &Member| self.peer_votes(voter.replica()) && !has(voter.replica());
        // A majority of the voters need not include a majority of each shard's replicas.
        self.not_compared().is_some() || (!self.membership().is_enough(has) && self.membership().voters().any(is_left))
    }

    /// Records the end of a comparison of all rows. `same` is true if both nodes have the same rows, and false if the peer lacks some.
    pub(crate) fn on_compared(&mut self, peer: usize, task: Id, same: bool) {
        let Some(peer) = self.compared_by(peer, task) else { return };
        tracing::debug!(peer = %peer.node, same, "all rows were compared");
        peer.in_step = same;
        self.has_news = true;
    }

    /// The peer, if this task is its current comparison. A result from a connection that has since been lost means
    /// nothing.
    fn compared_by(&mut self, peer: usize, task: Id) -> Option<&mut PeerState> {
        let peer = self.peers.get_mut(&peer)?;
        let is_current = peer.comparing.as_ref().is_some_and(|current| current.id() == task);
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
        let even: Vec<NodeId> = {
            let holding = self.handles.holding();
            self.voting_peers().map(|(_, peer)| peer.node.clone()).filter(|node| holding.is_even(node)).collect()
        };
        for node in even {
            let theirs = theirs.iter().find(|(of, _)| *of == node).and_then(|(_, root)| *root);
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
        let Some(index) = self.slot_of(node) else { return };
        let Some(peer) = self.peers.get_mut(&index) else { return };
        if peer.is_comparing() || peer.caught_up == CaughtUp::No {
            return;
        }
        // Under load the roots keep changing and are seldom equal. That alone starts no comparison with an observer: it checks for
        // missed commits itself, and the voters compare with each other.
        if peer.is_observer {
            peer.doubt.excuse_moving();
        }
        match peer.doubt.look(now.monotonic, peer.in_step, mine, theirs) {
            Seen::Same => {
                self.has_news |= !peer.in_step;
                peer.in_step = true;
            }
            Seen::Unsure => {}
            Seen::Compare => self.catch_up(index, node.clone(), files),
        }
    }
}
