//! Which members have room for values.
//!
//! A Prepare does not say whether a value or a deletion follows, so a full node promises. If it only refused the value, the write
//! would end as "unknown". So it keeps telling its peers that it is full, and no node begins a write of values without a quorum that
//! has room. What is voted on all the same was under way already, or is completed for a reader or a deletion. Full nodes vote for
//! that, where no other replica can.

use std::time::Duration;

use super::peer::PeerState;
use super::{Files, Members, Rounds};
use crate::clock::Now;
use crate::replication::register::{Address, Body, Message, Refusal};
use crate::store::update::Op;
use crate::store::{NO_ROOM, Rejection};
use crate::types::{Ballot, Key, ShardId};

/// For how long a peer counts as full after it last said so.
const FULL_FOR: Duration = Duration::from_millis(500);
/// How it says so: the refusal of a round that does not exist. Nodes of 0.1.0 pass over it.
pub(crate) const IS_FULL: Body = Body::Refused { ballot: Ballot::ZERO, above: Ballot::ZERO, why: Refusal::Full };

impl Members {
    /// At each slow tick: forgets what peers said of their disks long ago, and tells them where this one is full.
    pub(crate) fn tell_room(&mut self, now: Now, files: &Files) {
        for peer in self.peers.values_mut() {
            peer.full_until.take_if(|until| *until <= now.monotonic);
        }
        if files.is_full() {
            let address = Address { shard: ShardId::system(), key: Key::configuration() };
            let live: Vec<_> = self.live().collect();
            live.into_iter().for_each(|to| self.send(now, to, Message { address: address.clone(), body: IS_FULL }));
        }
    }

    pub(crate) fn on_peer_full(&mut self, now: Now, from: usize) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.full_until = Some(now.monotonic + FULL_FOR);
        }
    }

    /// That a quorum of the shard is in reach, but none that has room.
    pub(crate) fn full_elsewhere(&self, shard: &ShardId, rounds: &Rounds, files: &Files) -> Option<Rejection> {
        let mut full = self.peers.values().filter(|peer| peer.full_until.is_some()).peekable();
        full.peek()?;
        if shard.is_system()
            || self.has_quorum_with_room(shard, rounds, files)
            || rounds.proposer().find_quorum(shard).is_err()
        {
            return None;
        }
        let names: Vec<_> = full.map(|peer| peer.node.as_str()).collect();
        Some(Rejection::DiskFull(format!("on {}: {NO_ROOM}", names.join(", "))))
    }

    fn has_quorum_with_room(&self, shard: &ShardId, rounds: &Rounds, files: &Files) -> bool {
        let has_room = |peer: &PeerState| peer.votes() && peer.full_until.is_none();
        let here = self.me.filter(|_| !files.is_full());
        rounds
            .proposer()
            .electors(shard)
            .quorums
            .is_met(|slot| here == Some(slot) || self.peers.get(&slot).is_some_and(has_room))
    }

    /// Whether there is room to vote for these.
    pub(crate) fn may_vote_for<'a>(
        &self,
        shard: &ShardId,
        ops: impl IntoIterator<Item = &'a Op>,
        rounds: &Rounds,
        files: &Files,
    ) -> bool {
        files.fits(shard, ops) || !self.has_quorum_with_room(shard, rounds, files)
    }
}
