//! Tracks which members have free disk space for values.
//!
//! A Prepare does not say whether a value or a deletion follows, so a node with a full disk still promises. If it only refused the value
//! afterwards, the write would end as "unknown". So a full node keeps announcing that it is full, and no node starts a write of values
//! without a quorum that has space.
//!
//! An Accept with a value can still reach a full node: it was already in flight, or a read or a deletion is settling an earlier vote. The
//! node accepts it if no quorum could form otherwise, so that the key is not blocked.

use super::peer::PeerState;
use super::{Files, Members, Rounds};
use crate::clock::Now;
use crate::cluster::hello::VERSION_WITH_WRITE_PRIORITIES;
use crate::replication::peer_protocol::PeerMessage;
use crate::store::update::Op;
use crate::store::{DISK_FULL_MESSAGE, Rejection, WritePriority};
use crate::timers::DISK_FULL_VALID_FOR;
use crate::types::ShardId;

impl PeerState {
    fn refuses(&self, priority: WritePriority) -> bool {
        self.disk_full_until.is_some_and(|(_, highest_refused)| highest_refused >= priority)
    }
}

impl Members {
    /// At each slow tick: expires the peers' old "disk full" announcements, and sends one if this disk is full.
    pub(crate) fn announce_if_disk_full(&mut self, now: Now, files: &Files) {
        for peer in self.peers.values_mut() {
            peer.disk_full_until.take_if(|(until, _)| *until <= now.monotonic);
        }
        let Some(priority) = files.highest_refused() else { return };
        for to in self.connected_slots() {
            let knows_priorities = self
                .peers
                .get(&to)
                .is_some_and(|peer| self.handles.handshake.peer_speaks(&peer.node, VERSION_WITH_WRITE_PRIORITIES));
            self.send_at_once(
                now,
                to,
                if knows_priorities { PeerMessage::DiskFullUpTo(priority) } else { PeerMessage::DiskFull },
            );
        }
    }

    /// Handles the announcement of the member in slot `from`, which has no room for writes up to this priority.
    pub(crate) fn on_peer_full(&mut self, now: Now, from: usize, priority: WritePriority) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.disk_full_until = Some((now.monotonic + DISK_FULL_VALID_FOR, priority));
        }
    }

    /// A rejection if a quorum of the shard is reachable, but no quorum with free space is.
    pub(crate) fn reject_if_peers_full(
        &self,
        shard: &ShardId,
        priority: WritePriority,
        rounds: &Rounds,
        files: &Files,
    ) -> Option<Rejection> {
        let is_full = |peer: &&PeerState| peer.refuses(priority);
        let lacks_only_space = self.peers.values().any(|peer| is_full(&peer))
            && !shard.is_system()
            && !self.has_quorum_with_space(shard, priority, rounds, files)
            && rounds.proposer().check_quorum(shard).is_ok();
        if !lacks_only_space {
            return None;
        }
        let names: Vec<_> = self.peers.values().filter(is_full).map(|peer| peer.node.as_str()).collect();
        Some(Rejection::DiskFull(format!("on {}: {DISK_FULL_MESSAGE}", names.join(", "))))
    }

    fn has_quorum_with_space(&self, shard: &ShardId, priority: WritePriority, rounds: &Rounds, files: &Files) -> bool {
        let me_if_has_space = self.me.filter(|_| !files.refuses(priority));
        let peer_has_space = |peer: &PeerState| peer.can_vote() && !peer.refuses(priority);
        let has_space = |slot| me_if_has_space == Some(slot) || self.peers.get(&slot).is_some_and(peer_has_space);
        rounds.replica_set(shard).quorums.is_met(has_space)
    }

    /// Whether this node may vote for these operations, as far as disk space goes: they fit, or no quorum with space exists.
    pub(crate) fn has_space_to_vote<'a>(
        &self,
        shard: &ShardId,
        ops: impl IntoIterator<Item = &'a Op>,
        rounds: &Rounds,
        files: &Files,
    ) -> bool {
        // A node that has room for this priority takes every peer's values.
        files.has_space_for(shard, ops) || !self.has_quorum_with_space(shard, WritePriority::Worker, rounds, files)
    }
}
