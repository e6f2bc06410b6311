//! Handles peers connecting and disconnecting, and decides whether the votes on each connection count.
//!
//! - A *hello* is what a node says of itself when it connects: its disk, slot, epoch and protocol versions.
//! - The *peer memory* is this node's record of each peer's disk: its ID, its journal position and its ceiling. A disk that comes back with
//!   a lower position or ceiling has lost promises (rule 12 of docs/protocol.md).
//!
//! `handles.handshake` checks the hellos and keeps the peer memory; this file saves that. A peer's votes count only once its disk is in a
//! durable save.

use std::time::Duration;

use tokio::sync::oneshot;

use super::peer::{LinkCause, LinkState};
use super::{Files, Members, Rounds};
use crate::clock::Now;
use crate::cluster::hello::{Hello, VERSION_WITH_PATCHES};
use crate::cluster::memory::Standing;
use crate::replication::wire::Batch;
use crate::types::{Ballot, NodeId, StorageId};

/// How often the peers' ceilings and journal positions are saved. Each save costs two syncs of the node header.
const SAVE_PEER_MEMORY_EVERY: Duration = Duration::from_secs(5);

impl Members {
    /// Handles a new connection. `hello_bytes` is the peer's encoded hello, which a clock reading may follow.
    pub(crate) fn on_up(&mut self, node: &NodeId, hello_bytes: &[u8], rounds: &mut Rounds, files: &mut Files) {
        self.check_own_disk(rounds, files);
        // Record the votes of the peer's previous disk first, in case it has another one now.
        self.remember_peer_votes();
        // Cannot fail: the transport decoded the hello before it reported the connection.
        let Ok(hello) = Hello::decode(hello_bytes) else { return };
        self.record_hello(node, &hello, rounds, files);
        self.on_clock_reading(node, hello_bytes, rounds);
        let now = self.now(rounds);
        self.exchange_configuration(now, node, &hello);
        self.link_peer(now, node, hello.storage_id, LinkCause::NewConnection { peer_date: hello.wall }, rounds, files);
        // The hello that the peer got may have had no clock reading.
        self.announce_time_to([node]);
        self.resume_calls_of(node, rounds, files);
    }

    /// Stops voting if a peer's hello has shown that this node's own disk has lost state, or is not the one that the cluster knows.
    fn check_own_disk(&mut self, rounds: &mut Rounds, files: &mut Files) {
        if let Some(proof_of_loss) = self.handles.handshake.reported_data_loss() {
            self.fence(proof_of_loss, rounds, files);
        }
        let has_lost_slot = self.me.is_some() && self.handles.handshake.slot().is_none();
        if has_lost_slot {
            self.on_displaced(rounds, files);
        }
    }

    /// Records a connected node's disk and protocol versions, whether or not it is a member.
    fn record_hello(&mut self, node: &NodeId, hello: &Hello, rounds: &mut Rounds, files: &mut Files) {
        self.connected.insert(node.clone(), hello.storage_id);
        self.versions.insert(node.clone(), hello.versions.max);
        self.handles.handshake.on_connected(node, hello);
        self.enforce_protocol_level(files);
        rounds.on_peer_up(node, hello.versions);
        self.time.on_peer_up(node, hello.versions);
    }

    /// Sends this node's configuration if the hello shows that the peer's is older, and asks for the peer's if it is newer.
    fn exchange_configuration(&mut self, now: Now, node: &NodeId, hello: &Hello) {
        self.configuration.forget_sent(node);
        self.reconcile_epoch(now, node, hello.epoch);
        // Slots and the protocol level can change within an epoch, so equal epochs are not enough.
        let knows_its_slot = hello.slot.is_some() && hello.slot == self.membership().slot_of(node, hello.storage_id);
        let knows_protocol_level = hello.versions.min >= self.membership().protocol_level().0;
        if !knows_its_slot || !knows_protocol_level {
            self.send_configuration(now, node);
        }
    }

    /// Resumes the node's calls that arrived before the driver knew of its connection.
    fn resume_calls_of(&mut self, node: &NodeId, rounds: &mut Rounds, files: &Files) {
        let calls: Vec<_> = self.calls_awaiting_connection.extract_if(.., |(caller, _)| caller == node).collect();
        for (_, done) in calls {
            self.notify_when_connected(node, done, rounds, files);
        }
    }

    /// Writes the protocol level to the node header, ahead of all later journal batches. Disconnects older nodes whose hello
    /// was accepted before the level was raised.
    pub(crate) fn enforce_protocol_level(&self, files: &mut Files) {
        files.save_peer_memory(self.handles.handshake.take_memory_to_save());
        for node in self.handles.handshake.outdated_peers() {
            // Ends the connection. The next hello is checked against the new level.
            self.handles.transport.greet_again(&node);
        }
    }

    /// Links a connected node to its peer state, if the node is a member with this disk.
    pub(super) fn link_peer(
        &mut self,
        now: Now,
        node: &NodeId,
        disk: StorageId,
        cause: LinkCause,
        rounds: &mut Rounds,
        files: &mut Files,
    ) {
        let pending_save = files.save_peer_memory(self.handles.handshake.take_memory_to_save());
        let Some(slot) = self.slot_of(node) else { return };
        let standing = self.handles.handshake.standing(node);
        let Some(peer) = self.peers.get_mut(&slot) else { return };
        peer.storage_id = Some(disk);
        (peer.version, peer.connected_at) = (self.versions.get(node).copied().unwrap_or(0), now.monotonic);
        peer.queue.patches.set_peer_supports_patches(peer.version >= VERSION_WITH_PATCHES);
        peer.label_metrics(&self.handles.handshake);
        match cause {
            LinkCause::NewConnection { peer_date } => {
                // A hello does not say how its sender corrects its clock. The first batch will.
                let peer_correction = 0;
                peer.clock.record_reading(self.time.date.at(now.monotonic), peer_date, peer_correction);
            }
            // An observer that subscribed to shards before it was a member here has missed their commits.
            LinkCause::NewConfiguration if self.handles.copies.follows_any(node) => peer.queue.report_missed_commits(),
            LinkCause::NewConfiguration => {}
        }
        // Earlier comparisons of rows with this peer no longer count.
        peer.reset_comparison();
        peer.link = match (standing, pending_save) {
            // The disk's position or ceiling is lower than the peer memory says.
            (Standing::Forgot { reason }, _) => {
                tracing::error!(peer = %node, reason, "the votes of this peer do not count: its disk has forgotten");
                LinkState::LostPromises
            }
            (Standing::Good, Some(save)) => LinkState::AwaitingSave(save),
            (Standing::Good, None) => LinkState::Up,
        };
        tracing::debug!(peer = %node, "peer found");
        if peer.link != LinkState::LostPromises {
            self.start_comparison(slot, node.clone(), files);
        }
        self.correct_date(now, rounds);
        self.update_time(rounds);
        self.update_reachable(rounds);
    }

    /// Handles a disconnect. Returns the node's slot if it is a member; the caller must then call
    /// [`Members::update_reachable`].
    pub(crate) fn on_down(&mut self, node: &NodeId) -> Option<usize> {
        let slot = self.slot_of(node);
        self.connected.remove(node);
        self.versions.remove(node);
        self.configuration.forget_sent(node);
        self.handles.handshake.on_disconnected(node);
        self.handles.reassembly.forget(node);
        self.time.on_peer_down(node);
        let slot = slot?;
        self.remember_peer_votes();
        if let Some(peer) = self.peers.get_mut(&slot) {
            peer.on_disconnected();
        }
        Some(slot)
    }

    /// Called when `durable_saves` saves of the peer memory are on disk. The votes of the peers that waited for them count from now on.
    pub(crate) fn on_peer_memory_saved(&mut self, durable_saves: u64, rounds: &mut Rounds) {
        for peer in self.peers.values_mut() {
            if matches!(peer.link, LinkState::AwaitingSave(save) if save <= durable_saves) {
                peer.link = LinkState::Up;
            }
        }
        self.update_reachable(rounds);
    }

    /// Learns a peer's wall-clock time and epoch from the header of its batch of messages.
    pub(crate) fn on_batch_header(&mut self, now: Now, from: usize, batch: &Batch, rounds: &mut Rounds) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.clock.record_reading(self.time.date.at(now.monotonic), batch.wall, batch.correction);
            peer.epoch = batch.epoch;
        }
        self.correct_date(now, rounds);
    }

    /// Whether an answer of this member counts. If it is a peer's vote, its ballot `voted` is kept for the peer memory.
    pub(crate) fn count_answer(&mut self, now: Now, from: usize, voted: Option<Ballot>) -> bool {
        match self.peers.get_mut(&from) {
            Some(peer) if peer.can_vote() => {
                peer.unrecorded_vote = peer.unrecorded_vote.max(voted);
                peer.answered_at = Some(now.monotonic);
                true
            }
            // This node's answers to itself always count.
            _ => self.me == Some(from),
        }
    }

    /// Records each peer's highest vote in the peer memory. A disk that later comes back with a ceiling below that vote has lost data.
    pub(super) fn remember_peer_votes(&mut self) {
        for peer in self.peers.values_mut() {
            if let (Some(ballot), Some(disk)) = (peer.unrecorded_vote.take(), peer.storage_id) {
                self.handles.handshake.on_vote(&peer.node, disk, ballot);
            }
        }
    }

    /// Saves the peer memory at intervals.
    pub(crate) fn save_peer_memory_if_due(&mut self, now: Now, files: &mut Files) {
        if !self.peers.is_empty() && now.monotonic >= self.peer_memory_due {
            self.save_peer_memory(files);
            self.peer_memory_due = now.monotonic + SAVE_PEER_MEMORY_EVERY;
        }
    }

    /// Saves the peer memory if it has changed. After a restart, this node can then still detect that a peer's disk was rolled back.
    pub(crate) fn save_peer_memory(&mut self, files: &mut Files) {
        if self.peers.is_empty() {
            return;
        }
        self.remember_peer_votes();
        if let Some(changed) = self.handles.handshake.memory_if_changed(self.saved_peer_memory.as_ref()) {
            files.save_peer_memory(Some(changed.clone()));
            self.saved_peer_memory = Some(changed);
        }
    }

    /// Handles the discovery that this disk is not the one that the node's name stands for. The node neither votes nor
    /// proposes until the disk has its own slot.
    fn on_displaced(&mut self, rounds: &mut Rounds, files: &mut Files) {
        let Some(why) = self.handles.handshake.replaces_earlier_disk() else { return };
        tracing::error!(why, "this node came back on another disk");
        files.record_displaced(why);
        self.find_own_slot(rounds);
        self.handles.copies.set_replicates_all(&self.handles.holders());
        self.update_reachable(rounds);
    }

    /// Signals `done` once the peer is connected and all records chosen so far are visible. Later records are then announced to the peer.
    /// The peer's calls wait for this (`serve.rs`). If the driver has not seen its connection yet, the signal is parked.
    pub(crate) fn notify_when_connected(
        &mut self,
        node: &NodeId,
        done: oneshot::Sender<()>,
        rounds: &mut Rounds,
        files: &Files,
    ) {
        if files.is_journal_dead() {
            return;
        }
        if self.connected.contains_key(node) {
            rounds.notify_when_durable(done);
        } else {
            self.calls_awaiting_connection.retain(|(_, done)| !done.is_closed());
            self.calls_awaiting_connection.push((node.clone(), done));
        }
    }
}
