//! What a node with a full disk still takes part in: deletions, and the cluster's own shard.
//!
//! A Prepare does not say whether a value or a deletion follows, so a full node promises. If it only refused the value, the write
//! would end as "unknown". So it keeps telling its peers that it is full, and no node begins a write of values without a quorum that
//! has room. What is voted on all the same was under way already, or is completed for a reader or a deletion. Full nodes vote for
//! that, where nobody else can.

use std::time::Duration;

use super::Core;
use crate::clock::Now;
use crate::replication::journal::SEGMENT_BYTES_MIN;
use crate::replication::quorum::core::peers::Peer;
use crate::replication::register::{Address, Body, Message, Refusal};
use crate::store::replicator::{Op, Rejection};
use crate::store::{NO_ROOM, Room};
use crate::types::{Ballot, Key, ShardId};

/// For how long a peer counts as full after it last said so.
const FULL_FOR: Duration = Duration::from_millis(500);
/// How it says so: the refusal of a round that nobody has. Nodes of 0.1.0 pass over it.
pub(super) const IS_FULL: Body = Body::Refused { ballot: Ballot::ZERO, above: Ballot::ZERO, why: Refusal::Full };

impl Core {
    /// Done at each slow tick.
    pub(super) fn see_to_room(&mut self, now: Now) {
        let manager = &self.handles.manager;
        if self.disk.full().is_some() {
            manager.on_no_room();
        }
        // Old segments go only after a new one is begun, and once all frames are in their files.
        let may_compact = match manager.room() {
            Room::Plenty => false,
            Room::Tight | Room::Short => true,
            Room::Exhausted => manager.apply_backlog() == 0 && manager.free_bytes() >= 2 * SEGMENT_BYTES_MIN,
        };
        if let Some(before) = self.disk.on_slow_tick(now, may_compact) {
            self.sync_files(before);
        }
        for peer in self.peers.values_mut() {
            peer.full_until.take_if(|until| *until <= now.monotonic);
        }
        if self.is_full() {
            let address = Address { shard: ShardId::system(), key: Key::configuration() };
            let live: Vec<_> = self.peers.iter().filter(|(_, peer)| peer.is_live()).map(|(slot, _)| *slot).collect();
            live.into_iter().for_each(|to| self.send(now, to, Message { address: address.clone(), body: IS_FULL }));
        }
    }

    pub(super) fn on_peer_full(&mut self, now: Now, from: usize) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.full_until = Some(now.monotonic + FULL_FOR);
        }
    }

    fn is_full(&self) -> bool {
        self.disk.full().is_some() || self.handles.manager.room() >= Room::Short
    }

    /// Why this node takes no values from its clients.
    pub(super) fn full(&self) -> Option<String> {
        self.is_full().then(|| self.disk.blocked().unwrap_or(NO_ROOM).to_owned())
    }

    /// That a quorum of the shard is in reach, but none that has room.
    pub(super) fn full_elsewhere(&self, shard: &ShardId) -> Option<Rejection> {
        let mut full = self.peers.values().filter(|peer| peer.full_until.is_some()).peekable();
        full.peek()?;
        if shard.is_system() || self.has_quorum_with_room(shard) || self.proposer.find_quorum(shard).is_err() {
            return None;
        }
        let names: Vec<_> = full.map(|peer| peer.node.as_str()).collect();
        Some(Rejection::DiskFull(format!("on {}: {NO_ROOM}", names.join(", "))))
    }

    fn has_quorum_with_room(&self, shard: &ShardId) -> bool {
        let has_room = |peer: &Peer| peer.votes() && peer.full_until.is_none();
        let here = self.me.filter(|_| !self.is_full());
        self.proposer
            .electors(shard)
            .quorums
            .is_met(|slot| here == Some(slot) || self.peers.get(&slot).is_some_and(has_room))
    }

    /// Whether values of this shard would take the room that is left to deletions.
    pub(super) fn is_exhausted(&self, shard: &ShardId) -> bool {
        (self.disk.full().is_some() || self.handles.manager.room() == Room::Exhausted) && !shard.is_system()
    }

    /// Whether there is room to vote for these.
    pub(super) fn may_vote_for<'a>(&self, shard: &ShardId, ops: impl IntoIterator<Item = &'a Op>) -> bool {
        self.fits(shard, ops) || !self.has_quorum_with_room(shard)
    }

    /// Whether there is room for these, where others chose them.
    pub(super) fn fits<'a>(&self, shard: &ShardId, ops: impl IntoIterator<Item = &'a Op>) -> bool {
        (!self.is_exhausted(shard) || ops.into_iter().all(|op| *op == Op::Del))
            && !self.handles.manager.is_clogged(shard)
    }
}
