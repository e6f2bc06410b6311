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
use crate::replication::peer_protocol::PeerMessage;
use crate::store::update::Op;
use crate::store::{DISK_FULL_MESSAGE, Rejection};
use crate::timers::DISK_FULL_VALID_FOR;
use crate::types::ShardId;

impl Members {
    /// At each slow tick: expires the peers' old "disk full" announcements, and sends one if this disk is full.
    pub(crate) fn announce_if_disk_full(&mut self, now: Now, files: &Files) {
        for peer in self.peers.values_mut() {
            peer.disk_full_until.take_if(|until| *until <= now.monotonic);
        }
        if files.refuses_client_values() {
            self.connected_slots().for_each(|to| _ = self.send_at_once(now, to, PeerMessage::DiskFull));
        }
    }

    /// Handles the announcement of the member in slot `from`.
    pub(crate) fn on_peer_full(&mut self, now: Now, from: usize) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.disk_full_until = Some(now.monotonic + DISK_FULL_VALID_FOR);
        }
    }

    /// A rejection if a quorum of the shard is reachable, but no quorum with free space is.
    pub(crate) fn reject_if_peers_full(&self, shard: &ShardId, rounds: &Rounds, files: &Files) -> Option<Rejection> {
        let is_full = |peer: &&PeerState| peer.disk_full_until.is_some();
        let lacks_only_space = self.peers.values().any(|peer| is_full(&peer))
            && !shard.is_system()
            && !self.has_quorum_with_space(shard, rounds, files)
            && rounds.proposer().check_quorum(shard).is_ok();
        if !lacks_only_space {
            return None;
        }
        let names: Vec<_> = self.peers.values().filter(is_full).map(|peer| peer.node.as_str()).collect();
        Some(Rejection::DiskFull(format!("on {}: {DISK_FULL_MESSAGE}", names.join(", "))))
    }

    fn has_quorum_with_space(&self, shard: &ShardId, rounds: &Rounds, files: &Files) -> bool {
        let me_if_has_space = self.me.filter(|_| !files.refuses_client_values());
        let peer_has_space = |peer: &PeerState| peer.can_vote() && peer.disk_full_until.is_none();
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
        files.has_space_for(shard, ops) || !self.has_quorum_with_space(shard, rounds, files)
    }
}
