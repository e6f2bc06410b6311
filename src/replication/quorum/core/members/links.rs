//! Handles peers connecting and disconnecting, and decides whether the votes on each connection count.
//!
//! - A *hello* is what a node says of itself when it connects: its disk, slot, epoch and protocol versions.
//! - The *peer-disk record* is what this node knows of each peer's disk: its ID, its journal position and its ceiling. A disk that comes
//!   back with a lower position or ceiling has lost promises (rule 12 of docs/protocol.md). `handles.handshake` checks the hellos and keeps
//!   the record. This file saves it to the node header, together with the protocol level. The saves are numbered.
//! - A *link* is the connection of a member, as opposed to that of any node. It is in one of four states: `Down`; `AwaitingSave`, until the
//!   peer's disk is in a durable save; `Up`, the only state in which its votes count; and `LostPromises`.

use std::time::Duration;

use tokio::sync::oneshot;

use super::peer::{LinkCause, LinkState};
use super::{Files, Members, Rounds};
use crate::clock::Now;
use crate::cluster::hello::Hello;
use crate::cluster::memory::VoteEligibility;
use crate::messagepack;
use crate::replication::peer_protocol::PeerBatch;
use crate::types::{Ballot, NodeId, StorageId};

/// How often the peers' ceilings and journal positions are saved. Each save costs two syncs of the node header.
const SAVE_PEER_DISKS_EVERY: Duration = Duration::from_secs(5);

impl Members {
    /// Handles a new connection. `hello_bytes` is the peer's encoded hello, which a clock reading may follow.
    pub(crate) fn on_up(&mut self, node: &NodeId, hello_bytes: &[u8], rounds: &mut Rounds, files: &mut Files) {
        self.check_own_disk(rounds, files);
        // Record the votes of the peer's previous disk first, in case it has another one now.
        self.record_peer_votes();
        // Cannot fail: the transport decoded the hello before it reported the connection.
        let Ok(hello) = Hello::decode(hello_bytes) else { return };
        self.record_hello(node, &hello, files);
        // A reading from an earlier connection may be that of a process which has ended.
        self.time.on_peer_down(node);
        if let Some(reading) = messagepack::decode_second(hello_bytes) {
            self.on_clock_reading(node, reading, rounds);
        }
        let now = self.now(rounds);
        self.exchange_configuration(now, node, &hello);
        self.link_peer(
            now,
            node,
            hello.storage_id,
            LinkCause::NewConnection { peer_wall_time: hello.wall },
            rounds,
            files,
        );
        // The hello that the peer got may have had no clock reading.
        self.announce_time_to([node]);
        self.resume_calls_of(node, rounds, files);
    }

    /// Stops voting if a peer's hello has shown that this node's own disk has lost state, or is not the one that the cluster knows.
    fn check_own_disk(&mut self, rounds: &mut Rounds, files: &mut Files) {
        self.fence_if_loss_reported(rounds, files);
        let has_lost_slot = self.me.is_some() && self.handles.handshake.slot().is_none();
        if has_lost_slot {
            self.on_own_disk_replaced(rounds, files);
        }
    }

    /// Also runs periodically, because the proof may be in a hello that was refused, of which the driver hears nothing.
    pub(crate) fn fence_if_loss_reported(&mut self, rounds: &mut Rounds, files: &mut Files) {
        if let Some(proof_of_loss) = self.handles.handshake.reported_data_loss() {
            self.fence(proof_of_loss, rounds, files);
        }
    }

    /// Records a connected node's disk, whether or not it is a member.
    fn record_hello(&mut self, node: &NodeId, hello: &Hello, files: &mut Files) {
        self.connected.insert(node.clone(), hello.storage_id);
        self.handles.handshake.on_connected(node, hello);
        self.enforce_protocol_level(files);
    }

    /// Sends this node's configuration if the hello shows that the peer's is older, and asks for the peer's if it is newer.
    fn exchange_configuration(&mut self, now: Now, node: &NodeId, hello: &Hello) {
        self.configuration.forget_sent(node);
        self.reconcile_epoch(now, node, hello.epoch);
        // Slots can change within an epoch, so equal epochs are not enough.
        let knows_its_slot = hello.slot.is_some() && hello.slot == self.membership().slot_of(node, hello.storage_id);
        if !knows_its_slot {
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

    /// Saves a raised protocol level, as part of the peer-disk record, ahead of all later journal batches. Disconnects older nodes whose
    /// hello was accepted before the level was raised.
    pub(crate) fn enforce_protocol_level(&self, files: &mut Files) {
        files.save_peer_disks(self.handles.handshake.take_memory_to_save());
        for node in self.handles.handshake.outdated_peers() {
            // Ends the connection. The next hello is checked against the new level.
            self.handles.transport.greet_again(&node);
        }
    }

    /// Sets up the link of a connected node, if the node is a member with this disk.
    pub(super) fn link_peer(
        &mut self,
        now: Now,
        node: &NodeId,
        disk: StorageId,
        cause: LinkCause,
        rounds: &mut Rounds,
        files: &mut Files,
    ) {
        let pending_save_number = files.save_peer_disks(self.handles.handshake.take_memory_to_save());
        let Some(slot) = self.slot_of(node) else { return };
        let disk_check = self.handles.handshake.vote_eligibility(node);
        let Some(peer) = self.peers.get_mut(&slot) else { return };
        peer.storage_id = Some(disk);
        peer.connected_at = now.monotonic;
        peer.queue.patches.on_connected();
        peer.label_metrics(&self.handles.handshake);
        match cause {
            LinkCause::NewConnection { peer_wall_time } => {
                // A hello does not say how its sender corrects its clock. The first batch will.
                let peer_correction = 0;
                peer.clock.record_reading(self.time.wall_clock.at(now.monotonic), peer_wall_time, peer_correction);
            }
            // An observer that subscribed to shards before it was a member here has missed their commits.
            LinkCause::NewConfiguration if self.handles.copies.follows_any(node) => peer.queue.report_missed_commits(),
            LinkCause::NewConfiguration => {}
        }
        // Earlier comparisons of rows with this peer no longer count.
        peer.reset_comparison();
        peer.link = match (disk_check, pending_save_number) {
            // The disk's position or ceiling is lower than the peer-disk record says.
            (VoteEligibility::Forgot { reason }, _) => {
                tracing::error!(peer = %node, reason, "the votes of this peer do not count: its disk has lost promises");
                LinkState::LostPromises
            }
            (VoteEligibility::Good, Some(save_number)) => LinkState::AwaitingSave(save_number),
            (VoteEligibility::Good, None) => LinkState::Up,
        };
        tracing::debug!(peer = %node, "peer found");
        if peer.link != LinkState::LostPromises {
            self.start_comparison(slot);
        }
        self.correct_wall_time(now, rounds);
        self.update_time(rounds);
        self.update_reachable(rounds);
    }

    /// Handles a disconnect. Returns the node's slot if it is a member; the caller must then call
    /// [`Members::update_reachable`].
    pub(crate) fn on_down(&mut self, node: &NodeId) -> Option<usize> {
        let slot = self.slot_of(node);
        self.connected.remove(node);
        self.configuration.forget_sent(node);
        self.handles.handshake.on_disconnected(node);
        self.handles.reassembly.discard_unfinished(node);
        self.time.on_peer_down(node);
        let slot = slot?;
        self.record_peer_votes();
        if let Some(peer) = self.peers.get_mut(&slot) {
            peer.on_disconnected();
        }
        Some(slot)
    }

    /// Called when all saves of the peer-disk record up to this number are on disk. The votes of the peers that waited for them count from
    /// now on.
    pub(crate) fn on_peer_disks_saved(&mut self, last_durable_save: u64, rounds: &mut Rounds) {
        for peer in self.peers.values_mut() {
            if matches!(peer.link, LinkState::AwaitingSave(save_number) if save_number <= last_durable_save) {
                peer.link = LinkState::Up;
            }
        }
        self.update_reachable(rounds);
    }

    /// Learns a peer's wall-clock time and epoch from the header of its batch of messages.
    pub(crate) fn on_batch_header(&mut self, now: Now, from: usize, batch: &PeerBatch, rounds: &mut Rounds) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.clock.record_reading(
                self.time.wall_clock.at(now.monotonic),
                batch.header.wall,
                batch.header.correction,
            );
            peer.epoch = batch.header.epoch;
        }
        self.note_writes(now, from, batch);
        self.correct_wall_time(now, rounds);
    }

    /// Records a member's answer to a round, and returns whether it counts. If it is a peer's vote, `voted_ballot` is kept for the
    /// peer-disk record.
    pub(crate) fn accept_answer(&mut self, now: Now, from: usize, voted_ballot: Option<Ballot>) -> bool {
        match self.peers.get_mut(&from) {
            Some(peer) if peer.can_vote() => {
                peer.unrecorded_vote = peer.unrecorded_vote.max(voted_ballot);
                peer.answered_at = Some(now.monotonic);
                peer.voted_at = voted_ballot.and(peer.answered_at).or(peer.voted_at);
                true
            }
            // This node's answers to itself always count.
            _ => self.me == Some(from),
        }
    }

    /// Records each peer's highest vote in the peer-disk record. A disk that later comes back with a ceiling below that vote has lost data.
    pub(super) fn record_peer_votes(&mut self) {
        for peer in self.peers.values_mut() {
            if let (Some(ballot), Some(disk)) = (peer.unrecorded_vote.take(), peer.storage_id) {
                self.handles.handshake.on_vote(&peer.node, disk, ballot);
            }
        }
    }

    /// Saves the peer-disk record at intervals.
    pub(crate) fn save_peer_disks_if_due(&mut self, now: Now, files: &mut Files) {
        if !self.peers.is_empty() && now.monotonic >= self.peer_disks_save_due {
            self.save_peer_disks(files);
            self.peer_disks_save_due = now.monotonic + SAVE_PEER_DISKS_EVERY;
        }
    }

    /// Saves the peer-disk record if it has changed. After a restart, this node can then still detect that a peer's disk was rolled back.
    pub(crate) fn save_peer_disks(&mut self, files: &mut Files) {
        if self.peers.is_empty() {
            return;
        }
        self.record_peer_votes();
        if let Some(changed) = self.handles.handshake.memory_if_changed(self.saved_peer_disks.as_ref()) {
            files.save_peer_disks(Some(changed.clone()));
            self.saved_peer_disks = Some(changed);
        }
    }

    /// Handles the discovery that the configuration knows this node by another disk. The node neither votes nor proposes until its present
    /// disk has a slot of its own.
    fn on_own_disk_replaced(&mut self, rounds: &mut Rounds, files: &mut Files) {
        let Some(why) = self.handles.handshake.replaces_earlier_disk() else { return };
        tracing::error!(why, "this node came back on another disk");
        files.record_displaced(why);
        self.find_own_slot(rounds);
        // Without its slot, this node is no longer a replica of every shard.
        self.handles.copies.update_replicates_all(&self.handles.shard_holders());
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
        // With a dead journal nothing becomes durable any more. Dropping `done` fails the waiting call.
        if files.is_journal_dead() {
            return;
        }
        if self.connected.contains_key(node) {
            // A chosen record becomes visible as soon as it is durable.
            rounds.notify_when_durable(done);
        } else {
            self.calls_awaiting_connection.retain(|(_, done)| !done.is_closed());
            self.calls_awaiting_connection.push((node.clone(), done));
        }
    }
}
