//! Comparisons of rows with each peer, and what came of them: whether this node is level with it, and in step.

use tokio::task::Id;

use super::peer::{Level, LinkState, PeerState};
use super::{Files, Members};
use crate::clock::Now;
use crate::cluster::membership::Member;
use crate::replication::quorum::catch_up::rows::catch_up;
use crate::replication::repair::Seen;
use crate::store::digest::Root;
use crate::types::NodeId;

impl Members {
    /// Compares rows with a peer's from now on, in place of what was under way with it.
    pub(super) fn catch_up(&mut self, index: usize, node: NodeId, files: &Files) {
        let is_level = self.is_serving_and_level(files);
        let Some(peer) = self.peers.get_mut(&index).filter(|peer| peer.is_live() && peer.link != LinkState::Forgot)
        else {
            return;
        };
        peer.stop_comparing();
        peer.comparing = Some(tokio::spawn(catch_up(index, node, self.handles.clone(), is_level)).abort_handle());
    }

    /// What `QuorumStatus::level` would say now.
    fn is_serving_and_level(&self, files: &Files) -> bool {
        let has_quorum = self.barred.is_none() && self.not_joined().is_none() && self.missing_voters().is_none();
        has_quorum && !files.is_full() && files.unsettled() == 0 && self.not_compared().is_none()
    }

    /// Compares rows with every peer again, as some may have been missed while connected.
    pub(crate) fn compare_anew(&mut self, files: &Files) {
        let there = self.peers.iter_mut().filter(|(_, peer)| peer.is_live() && peer.link != LinkState::Forgot);
        // All are reset before the first is asked: a node that is level with some lets others go first.
        let compared = there.map(|(index, peer)| {
            peer.not_compared();
            (*index, peer.node.clone())
        });
        for (index, node) in compared.collect::<Vec<_>>() {
            self.catch_up(index, node, files);
        }
    }

    /// A voter is gone, and with it the commits that it had not sent to this observer yet. The other voters have them.
    pub(crate) fn compare_after_loss_of(&mut self, lost: usize, files: &Files) {
        let membership = self.membership().clone();
        if membership.is_voter(lost) && self.me.is_some_and(|me| !membership.is_voter(me)) {
            membership.voters().for_each(|voter| self.catch_up(voter.replica(), voter.node.clone(), files));
        }
    }

    pub(crate) fn stop_comparing(&mut self) {
        self.peers.values_mut().for_each(PeerState::stop_comparing);
    }

    /// What a peer had and this node had missed is here.
    pub(crate) fn on_level(&mut self, peer: usize, task: Id, rows: u64, files: &mut Files) {
        let Some(peer) = self.compared_by(peer, task) else { return };
        if peer.level == Level::No || rows > 0 {
            tracing::info!(peer = %peer.node, rows, "caught up");
        }
        peer.level = Level::Yes;
        self.has_news = true;
        self.see_whether_level(files);
    }

    /// Looks whether nothing is missing any more of what this node replicates.
    pub(super) fn see_whether_level(&mut self, files: &mut Files) {
        if self.is_level_since_it_gained() {
            self.handles.copies.set_level(true);
        }
        self.note_level(files);
    }

    /// Has it written down that this node has all that it replicates, where that is so and not known to be written: a restart
    /// relies on it.
    fn note_level(&mut self, files: &mut Files) {
        let epoch = self.membership().epoch();
        let votes = self.me.is_some_and(|me| self.membership().is_voter(me));
        if votes && !self.handles.copies.awaits_level() && self.level_epoch.replace(epoch) != Some(epoch) {
            files.note_level(epoch);
        }
    }

    /// True where rows have been compared, since this node came to replicate what it does, with so many voters that they include
    /// a majority of the replicas of any shard.
    fn is_level_since_it_gained(&self) -> bool {
        let is_level = |peer: &PeerState| peer.level == Level::Yes;
        let has = |slot| self.me == Some(slot) || self.peers.get(&slot).is_some_and(is_level);
        self.membership().placement().is_enough(has)
    }

    /// What is missing until this node is level with a quorum, if anything is.
    pub(crate) fn not_compared(&self) -> Option<String> {
        let (quorums, is_everywhere) = (self.membership().quorums(), self.membership().is_everywhere());
        // Where not every voter has everything, any change may give all of them something, and none waits for that but its reads.
        let is_level =
            |peer: &PeerState| peer.level == Level::Yes || (peer.level == Level::BeforeGain && !is_everywhere);
        let has = |slot| self.me == Some(slot) || self.peers.get(&slot).is_some_and(is_level);
        (!quorums.is_met(has)).then(|| format!("comparing rows with the other replicas: {}", quorums.tell(has)))
    }

    /// Whether a shard of this node may lack what a voter in reach has, and has not been asked for yet.
    pub(crate) fn has_to_compare(&self) -> bool {
        let is_level = |peer: &PeerState| peer.level != Level::No;
        let has = |slot| self.me == Some(slot) || self.peers.get(&slot).is_some_and(is_level);
        let is_left = |voter: &Member| self.peer_votes(voter.replica()) && !has(voter.replica());
        // A majority of the voters need not include a majority of each shard's replicas.
        self.not_compared().is_some() || (!self.membership().is_enough(has) && self.membership().voters().any(is_left))
    }

    /// All rows were compared: both have the same, or the peer has missed some.
    pub(crate) fn on_compared(&mut self, peer: usize, task: Id, same: bool) {
        let Some(peer) = self.compared_by(peer, task) else { return };
        tracing::debug!(peer = %peer.node, same, "all rows were compared");
        peer.in_step = same;
        self.has_news = true;
    }

    /// The peer, unless what is said is of a comparison over a connection that has since been lost, which says nothing.
    fn compared_by(&mut self, peer: usize, task: Id) -> Option<&mut PeerState> {
        let peer = self.peers.get_mut(&peer)?;
        let is_current = peer.comparing.as_ref().is_some_and(|current| current.id() == task);
        is_current.then_some(peer)
    }

    /// Looks at the roots of all rows here, and on those peers that hold the same shards.
    pub(crate) fn look(&mut self, now: Now, mine: Option<Root>, theirs: &[(NodeId, Option<Root>)], files: &Files) {
        let even: Vec<NodeId> = {
            let holding = self.handles.holding();
            self.voting_peers().map(|(_, peer)| peer.node.clone()).filter(|node| holding.is_even(node)).collect()
        };
        for node in even {
            let theirs = theirs.iter().find(|(of, _)| *of == node).and_then(|(_, root)| *root);
            self.look_at(now, &node, mine, theirs, files);
        }
    }

    /// Looks at the roots of what both this node and that peer hold.
    pub(crate) fn look_at(&mut self, now: Now, node: &NodeId, mine: Option<Root>, theirs: Option<Root>, files: &Files) {
        let Some(index) = self.slot_of(node) else { return };
        let Some(peer) = self.peers.get_mut(&index) else { return };
        let is_comparing = peer.comparing.as_ref().is_some_and(|task| !task.is_finished());
        if is_comparing || peer.level == Level::No {
            return;
        }
        // Under load the observer looks for what it has missed, and the voters ask each other.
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
