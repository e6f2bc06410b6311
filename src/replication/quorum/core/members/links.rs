//! Handles peers connecting and disconnecting, and decides whether the votes on each connection count.
//!
//! They count only once the peer's disk is durably recorded in the *peer memory*. That holds each disk's *figures*: its ID, its
//! journal position and its ceiling (the highest ballot that it may have promised). A disk that comes back with lower figures has
//! lost promises. A *hello* is what a node says of itself in a connection's handshake, such as its disk, slot, epoch and protocol versions.

use std::time::Duration;

use tokio::sync::oneshot;

use super::peer::LinkState;
use super::{Files, Members, Rounds};
use crate::clock::Now;
use crate::cluster::hello::{Hello, VERSION_WITH_PATCHES};
use crate::cluster::memory::Standing;
use crate::replication::wire::Batch;
use crate::types::{Ballot, NodeId, StorageId};

/// How often the peers' ceilings and journal positions are saved. Each save costs two syncs of the node header.
const SAVE_FIGURES_EVERY: Duration = Duration::from_secs(5);

impl Members {
    /// Handles a new connection. `said` is the peer's encoded hello, which a clock reading may follow.
    pub(crate) fn on_up(&mut self, node: &NodeId, said: &[u8], rounds: &mut Rounds, files: &mut Files) {
        // A peer's hello may have shown that this node's own disk has lost state.
        if let Some(accused) = self.handles.handshake.accused() {
            self.fence(accused, rounds, files);
        }
        // This node had a slot, but the handshake no longer finds one for its disk.
        if self.me.is_some() && self.handles.handshake.slot().is_none() {
            self.displaced(rounds, files);
        }
        // Record the votes of the peer's previous disk first, in case it has another one now.
        self.note_votes();
        // Cannot fail: the transport decoded the hello before it reported the connection.
        let Ok(hello) = Hello::decode(said) else { return };
        self.connected.insert(node.clone(), hello.storage_id);
        self.versions.insert(node.clone(), hello.versions.max);
        self.handles.handshake.met(node, &hello);
        self.enforce_protocol_level(files);
        rounds.on_peer_up(node, hello.versions);
        self.time.meet(node, hello.versions);
        self.on_reading(node, said, rounds);
        let now = self.now(rounds);
        self.configuration.reconnected(node);
        self.see_epoch(now, node, hello.epoch);
        let has_slot = hello.slot.is_some() && hello.slot == self.membership().slot_of(node, hello.storage_id);
        if !has_slot || hello.versions.min < self.membership().protocol_level().0 {
            // Slots and the protocol level can change within an epoch, so equal epochs are not enough.
            self.send_configuration(now, node);
        }
        self.connect(now, node, hello.storage_id, Some(hello.wall), rounds, files);
        // The hello that the peer got may have had no clock reading.
        self.announce_time_to([node]);
        // Resume the peer's calls that arrived before the driver knew of the connection.
        let known: Vec<_> = self.unmet.extract_if(.., |(unmet, _)| unmet == node).collect();
        for (_, met) in known {
            self.meet(node, met, rounds, files);
        }
    }

    /// Writes the protocol level to the node header, ahead of all later journal batches. Disconnects older nodes whose hello
    /// was accepted before the level was raised.
    pub(crate) fn enforce_protocol_level(&self, files: &mut Files) {
        files.remember(self.handles.handshake.take_unsaved());
        for node in self.handles.handshake.outdated() {
            self.handles.transport.greet_again(&node);
        }
    }

    /// Links a connected node to its peer state, if the node is a member with this disk.
    /// `wall` is the time in its hello. It is `None` if the node was connected already, and a new configuration admits it.
    pub(super) fn connect(
        &mut self,
        now: Now,
        node: &NodeId,
        disk: StorageId,
        wall: Option<i64>,
        rounds: &mut Rounds,
        files: &mut Files,
    ) {
        let memories = files.remember(self.handles.handshake.take_unsaved());
        let Some(index) = self.slot_of(node) else { return };
        let standing = self.handles.handshake.standing(node);
        let Some(peer) = self.peers.get_mut(&index) else { return };
        peer.storage_id = Some(disk);
        (peer.version, peer.connected_at) = (self.versions.get(node).copied().unwrap_or(0), now.monotonic);
        peer.patches.agree(peer.version >= VERSION_WITH_PATCHES);
        peer.label_metrics(&self.handles.handshake);
        // An observer that subscribed to shards before it was a member here has missed their commits. It is asked to compare rows.
        peer.note_missed(wall.is_none() && self.handles.copies.follows_any(node));
        if let Some(wall) = wall {
            peer.hear_date(self.time.date.at(now.monotonic), wall, 0);
        }
        // Earlier comparisons of rows with this peer no longer count.
        peer.not_compared();
        peer.link = match (standing, memories) {
            (Standing::Forgot { reason }, _) => {
                tracing::error!(peer = %node, reason, "the votes of this peer do not count: its disk has forgotten");
                LinkState::Forgot
            }
            // The peer's votes count only once `needed` saves of the peer memory are durable; see `on_remembered`.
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

    /// Handles a disconnect. Returns the node's slot if it is a member; the caller must then call
    /// [`Members::update_reachable`].
    pub(crate) fn on_down(&mut self, node: &NodeId) -> Option<usize> {
        let slot = self.slot_of(node);
        self.connected.remove(node);
        self.versions.remove(node);
        self.configuration.reconnected(node);
        self.handles.handshake.lost(node);
        self.handles.reassembly.forget(node);
        self.time.lose(node);
        let slot = slot?;
        self.note_votes();
        if let Some(peer) = self.peers.get_mut(&slot) {
            peer.down();
        }
        Some(slot)
    }

    /// Learns that `durable` saves of the peer memory are on disk. The votes of the peers that waited for them count from now on.
    pub(crate) fn on_remembered(&mut self, durable: u64, rounds: &mut Rounds) {
        for peer in self.peers.values_mut() {
            if matches!(peer.link, LinkState::Meeting(needed) if needed <= durable) {
                peer.link = LinkState::Up;
            }
        }
        self.update_reachable(rounds);
    }

    /// Learns a peer's wall-clock time and epoch from the header of its batch of messages.
    pub(crate) fn on_batch_header(&mut self, now: Now, from: usize, batch: &Batch, rounds: &mut Rounds) {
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

    /// Records each peer's highest vote in the peer memory. A disk that later comes back with a ceiling below that vote has lost data.
    pub(super) fn note_votes(&mut self) {
        for peer in self.peers.values_mut() {
            if let (Some(at), Some(disk)) = (peer.voted.take(), peer.storage_id) {
                self.handles.handshake.voted(&peer.node, disk, at);
            }
        }
    }

    /// Saves the ceilings and journal positions of the peers' disks, if that is due at `now` or the node is stopping. After a restart,
    /// this node can then still detect that one of them was rolled back (rule 12 of docs/protocol.md).
    /// `now` is `None` when the node stops.
    pub(crate) fn save_figures(&mut self, now: Option<Now>, files: &mut Files) {
        if self.peers.is_empty() || now.is_some_and(|now| now.monotonic < self.figures_due) {
            return;
        }
        self.note_votes();
        if let Some(memory) = self.handles.handshake.memory_unless(self.saved_figures.as_ref()) {
            files.remember(Some(memory.clone()));
            self.saved_figures = Some(memory);
        }
        self.figures_due = now.map_or(Duration::MAX, |now| now.monotonic + SAVE_FIGURES_EVERY);
    }

    /// Handles the discovery that this disk is not the one that the node's name stands for. The node neither votes nor
    /// proposes until the disk has its own slot.
    fn displaced(&mut self, rounds: &mut Rounds, files: &mut Files) {
        let Some(why) = self.handles.handshake.displaced() else { return };
        tracing::error!(why, "this node came back on another disk");
        files.note_displaced(why);
        self.find_own_slot(rounds);
        self.handles.copies.set_replicates_all(&self.handles.holding());
        self.update_reachable(rounds);
    }

    /// Signals `met` once the peer is connected and all records chosen so far are visible. Later records are then announced to the peer.
    /// The peer's calls wait for this (`serve.rs`). If the driver has not seen its connection yet, the signal is parked in `unmet`.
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
