//! Tracks which members have free disk space for values.
//!
//! A Prepare does not say whether a value or a deletion follows, so a full node still promises. If it only refused the value
//! afterwards, the write would end as "unknown". So a full node keeps announcing that it is full, and no node starts a write of
//! values without a quorum that has space. A value that is still voted on was already in flight, or is being completed for a read or
//! a deletion. Full nodes vote for such a value if no quorum with space exists.

use std::time::Duration;

use super::peer::PeerState;
use super::{Files, Members, Rounds};
use crate::clock::Now;
use crate::replication::register::{Address, Body, Message, Refusal};
use crate::store::update::Op;
use crate::store::{DISK_FULL_MESSAGE, Rejection};
use crate::types::{Ballot, Key, ShardId};

/// For how long a peer counts as full after it last said so.
const FULL_FOR: Duration = Duration::from_millis(500);
/// The "disk full" announcement: a refusal of a round that does not exist. Nodes of 0.1.0 ignore it.
pub(crate) const IS_FULL: Body = Body::Refused { ballot: Ballot::ZERO, above: Ballot::ZERO, why: Refusal::Full };

impl Members {
    /// At each slow tick: expires the peers' old "disk full" announcements, and sends one if this disk is full.
    pub(crate) fn announce_free_space(&mut self, now: Now, files: &Files) {
        for peer in self.peers.values_mut() {
            peer.full_until.take_if(|until| *until <= now.monotonic);
        }
        if files.is_full() {
            let address = Address { shard: ShardId::system(), key: Key::configuration() };
            let live: Vec<_> = self.live().collect();
            live.into_iter().for_each(|to| self.send(now, to, Message { address: address.clone(), body: IS_FULL }));
        }
    }

    /// Handles the announcement of the member in slot `from`.
    pub(crate) fn on_peer_full(&mut self, now: Now, from: usize) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.full_until = Some(now.monotonic + FULL_FOR);
        }
    }

    /// A rejection if a quorum of the shard is reachable, but no quorum with free space is.
    pub(crate) fn full_elsewhere(&self, shard: &ShardId, rounds: &Rounds, files: &Files) -> Option<Rejection> {
        // Return early in the usual case that no peer is full.
        let mut full = self.peers.values().filter(|peer| peer.full_until.is_some()).peekable();
        full.peek()?;
        if shard.is_system()
            || self.has_quorum_with_space(shard, rounds, files)
            || rounds.proposer().find_quorum(shard).is_err()
        {
            return None;
        }
        let names: Vec<_> = full.map(|peer| peer.node.as_str()).collect();
        Some(Rejection::DiskFull(format!("on {}: {DISK_FULL_MESSAGE}", names.join(", "))))
    }

    fn has_quorum_with_space(&self, shard: &ShardId, rounds: &Rounds, files: &Files) -> bool {
        let has_space = |peer: &PeerState| peer.votes() && peer.full_until.is_none();
        let here = self.me.filter(|_| !files.is_full());
        rounds
            .proposer()
            .electors(shard)
            .quorums
            .is_met(|slot| here == Some(slot) || self.peers.get(&slot).is_some_and(has_space))
    }

    /// Whether this node may vote for these operations, as far as disk space goes: they fit, or no quorum with space exists.
    pub(crate) fn may_vote_for<'a>(
        &self,
        shard: &ShardId,
        ops: impl IntoIterator<Item = &'a Op>,
        rounds: &Rounds,
        files: &Files,
    ) -> bool {
        files.fits(shard, ops) || !self.has_quorum_with_space(shard, rounds, files)
    }
}
