//! Connections that come and go, and whether the votes count that arrive over them.

use std::time::Duration;

use tokio::sync::oneshot;

use super::peer::LinkState;
use super::{Files, Members, Rounds};
use crate::clock::Now;
use crate::cluster::hello::{Hello, VERSION_WITH_PATCHES};
use crate::cluster::memory::Standing;
use crate::replication::wire::Batch;
use crate::types::{Ballot, NodeId, StorageId};

/// Each time costs two syncs of the node header.
const SAVE_FIGURES_EVERY: Duration = Duration::from_secs(5);

impl Members {
    pub(crate) fn on_up(&mut self, node: &NodeId, said: &[u8], rounds: &mut Rounds, files: &mut Files) {
        if let Some(accused) = self.handles.greeter.accused() {
            self.bar(accused, rounds, files);
        }
        if self.me.is_some() && self.handles.greeter.slot().is_none() {
            self.displaced(rounds, files);
        }
        // Of the disk that was there, if another is now.
        self.note_votes();
        // The transport has decoded it before it said that the peer is there.
        let Ok(hello) = Hello::decode(said) else { return };
        self.connected.insert(node.clone(), hello.storage_id);
        self.versions.insert(node.clone(), hello.versions.max);
        self.handles.greeter.met(node, &hello);
        self.enforce_protocol_level(files);
        rounds.on_peer_up(node, hello.versions);
        self.time.meet(node, hello.versions);
        self.hear_reading(node, said, rounds);
        let now = self.now(rounds);
        self.configuration.reconnected(node);
        self.see_epoch(now, node, hello.epoch);
        let has_slot = hello.slot.is_some() && hello.slot == self.membership().slot_of(node, hello.storage_id);
        if !has_slot || hello.versions.min < self.membership().protocol_level().0 {
            // Slots are given and taken, and the protocol level is raised within an epoch.
            self.tell_configuration(now, node);
        }
        self.connect(now, node, hello.storage_id, Some(hello.wall), rounds, files);
        // The hello that it got may have had no reading.
        self.tell_time_to([node]);
        let known: Vec<_> = self.unmet.extract_if(.., |(unmet, _)| unmet == node).collect();
        for (_, met) in known {
            self.meet(node, met, rounds, files);
        }
    }

    /// Has the level written to the node header, ahead of all later batches of the journal. Hangs up on older nodes whose hello
    /// passed before it was raised.
    pub(crate) fn enforce_protocol_level(&self, files: &mut Files) {
        files.remember(self.handles.greeter.take_unsaved());
        for node in self.handles.greeter.outdated() {
            self.handles.transport.greet_again(&node);
        }
    }

    /// What is connected, with this disk, may be a member: then it is met in its place.
    pub(super) fn connect(
        &mut self,
        now: Now,
        node: &NodeId,
        disk: StorageId,
        wall: Option<i64>,
        rounds: &mut Rounds,
        files: &mut Files,
    ) {
        let memories = files.remember(self.handles.greeter.take_unsaved());
        let Some(index) = self.slot_of(node) else { return };
        let standing = self.handles.greeter.standing(node);
        let Some(peer) = self.peers.get_mut(&index) else { return };
        peer.storage_id = Some(disk);
        (peer.version, peer.connected_at) = (self.versions.get(node).copied().unwrap_or(0), now.monotonic);
        peer.patches.agree(peer.version >= VERSION_WITH_PATCHES);
        peer.label_metrics(&self.handles.greeter);
        if let Some(wall) = wall {
            peer.hear_date(self.time.date.at(now.monotonic), wall, 0);
        }
        peer.not_compared();
        peer.link = match (standing, memories) {
            (Standing::Forgot { reason }, _) => {
                tracing::error!(peer = %node, reason, "the votes of this peer do not count: its disk has forgotten");
                LinkState::Forgot
            }
            (Standing::Good, Some(needed)) => LinkState::Meeting(needed),
            (Standing::Good, None) => LinkState::Up,
        };
        tracing::debug!(peer = %node, "peer found");
        if peer.link != LinkState::Forgot {
            self.catch_up(index, node.clone(), files);
        }
        self.correct_date(now, rounds);
        self.keep_time(rounds);
        self.update_reachable(rounds);
    }

    /// A connection has ended. Returns the node's slot where it is a member: [`Members::update_reachable`] is due then.
    pub(crate) fn on_down(&mut self, node: &NodeId) -> Option<usize> {
        let slot = self.slot_of(node);
        self.connected.remove(node);
        self.versions.remove(node);
        self.configuration.reconnected(node);
        self.handles.greeter.lost(node);
        self.handles.arrivals.forget(node);
        self.time.lose(node);
        let slot = slot?;
        self.note_votes();
        if let Some(peer) = self.peers.get_mut(&slot) {
            peer.down();
        }
        Some(slot)
    }

    /// So many memories of the peers' disks are durable: the votes count that waited for them.
    pub(crate) fn on_remembered(&mut self, durable: u64, rounds: &mut Rounds) {
        for peer in self.peers.values_mut() {
            if matches!(peer.link, LinkState::Meeting(needed) if needed <= durable) {
                peer.link = LinkState::Up;
            }
        }
        self.update_reachable(rounds);
    }

    /// Learns a peer's date and epoch from its batch.
    pub(crate) fn hear_stamp(&mut self, now: Now, from: usize, batch: &Batch, rounds: &mut Rounds) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.hear_date(self.time.date.at(now.monotonic), batch.wall, batch.correction);
            peer.epoch = batch.epoch;
        }
        self.correct_date(now, rounds);
    }

    /// Whether an answer of this member counts. If so, the ballot at which it `voted` is kept for [`Members::note_votes`].
    pub(crate) fn admit_answer(&mut self, now: Now, from: usize, voted: Option<Ballot>) -> bool {
        let Some(peer) = self.peers.get_mut(&from).filter(|peer| peer.votes()) else { return self.me == Some(from) };
        (peer.voted, peer.answered) = (peer.voted.max(voted), Some(now.monotonic));
        true
    }

    /// Remembers how far the disk of each peer that has voted must be.
    pub(super) fn note_votes(&mut self) {
        for peer in self.peers.values_mut() {
            if let (Some(at), Some(disk)) = (peer.voted.take(), peer.storage_id) {
                self.handles.greeter.voted(&peer.node, disk, at);
            }
        }
    }

    /// Has it written down how far the peers' disks have come, if that is due at `now` or the node ends. After a restart it can then still
    /// tell that one of them went back (rule 12).
    pub(crate) fn save_figures(&mut self, now: Option<Now>, files: &mut Files) {
        if self.peers.is_empty() || now.is_some_and(|now| now.monotonic < self.figures_due) {
            return;
        }
        self.note_votes();
        if let Some(memory) = self.handles.greeter.memory_unless(self.saved_figures.as_ref()) {
            files.remember(Some(memory.clone()));
            self.saved_figures = Some(memory);
        }
        self.figures_due = now.map_or(Duration::MAX, |now| now.monotonic + SAVE_FIGURES_EVERY);
    }

    /// This disk is not the one that its node's name stands for: it votes for nothing and proposes nothing until it has got
    /// a slot of its own.
    fn displaced(&mut self, rounds: &mut Rounds, files: &mut Files) {
        let Some(why) = self.handles.greeter.displaced() else { return };
        tracing::error!(why, "this node came back on another disk");
        files.note_displaced(why);
        self.find_own_slot(rounds);
        self.handles.copies.set_replicates_all(&self.handles.holding());
        self.update_reachable(rounds);
    }

    /// Says so once everything chosen before this moment is visible, to a peer that is told what is chosen from now on.
    pub(crate) fn meet(&mut self, node: &NodeId, met: oneshot::Sender<()>, rounds: &mut Rounds, files: &Files) {
        if files.is_journal_dead() {
            return;
        }
        if self.connected.contains_key(node) {
            rounds.confirm(met);
        } else {
            self.unmet.retain(|(_, met)| !met.is_closed());
            self.unmet.push((node.clone(), met));
        }
    }
}
