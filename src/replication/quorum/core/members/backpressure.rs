//! Slows this node's writers while shard files do not keep up, here or on so many replicas that the others are no quorum.
//!
//! An overloaded replica refuses to vote, and writes then time out. So a node that is nearly overloaded keeps announcing it. A shard that
//! is written meanwhile gets a [`Throttle`](crate::store::Throttle), with enough credit for clients that write little.

use super::peer::PeerState;
use super::{Members, Rounds};
use crate::clock::Now;
use crate::replication::peer_protocol::PeerMessage;
use crate::timers::BACKLOG_VALID_FOR;
use crate::types::ShardId;

/// What the writers of a throttled shard may add in each slow tick.
const CREDIT_BYTES: u64 = 8 * 1024;
const THROTTLED_SHARDS_MAX: usize = 4_096;

impl Members {
    /// At each slow tick: announces this node's backlog, and ends the throttles or grants them credit.
    pub(crate) fn update_backpressure(&mut self, now: Now, rounds: &Rounds) {
        for peer in self.peers.values_mut() {
            peer.backlog_until.take_if(|until| *until <= now.monotonic);
        }
        if self.handles.store.is_nearly_overloaded() {
            self.connected_slots().for_each(|to| _ = self.send_at_once(now, to, PeerMessage::Backlog));
        }
        for (shard, throttle) in std::mem::take(&mut self.throttles) {
            if self.must_throttle(&shard, rounds) {
                throttle.grant(CREDIT_BYTES);
                self.throttles.insert(shard, throttle);
            }
        }
    }

    pub(crate) fn on_peer_backlog(&mut self, now: Now, from: usize) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.backlog_until = Some(now.monotonic + BACKLOG_VALID_FOR);
        }
    }

    /// Called for each proposal. It holds back the writes that follow, before their timeouts begin.
    pub(crate) fn apply_backpressure(&mut self, shard: &ShardId, rounds: &Rounds) {
        if self.must_throttle(shard, rounds)
            && self.throttles.len() < THROTTLED_SHARDS_MAX
            && !self.throttles.contains_key(shard)
        {
            let throttle = self.handles.store.throttles().begin(shard);
            throttle.set(CREDIT_BYTES);
            self.throttles.insert(shard.clone(), throttle);
        }
    }

    fn must_throttle(&self, shard: &ShardId, rounds: &Rounds) -> bool {
        let peer_keeps_up = |peer: &PeerState| peer.can_vote() && peer.backlog_until.is_none();
        let keeps_up = |slot| self.me == Some(slot) || self.peers.get(&slot).is_some_and(peer_keeps_up);
        self.handles.store.is_nearly_overloaded()
            || self.peers.values().any(|peer| peer.backlog_until.is_some())
                && !rounds.replica_set(shard).quorums.is_met(keeps_up)
    }
}
