//! What this node can take on just now, and what it tells of itself.

use super::Core;
use crate::clock::Clock;
use crate::replication::quorum::core::clients::CLIENTS_MAX;
use crate::replication::quorum::core::peers::{Link, Peer};
use crate::replication::quorum::status::{PeerStatus, QuorumStatus};
use crate::store::replicator::Rejection;
use crate::store::update::Writes;
use crate::types::ShardId;

impl Core {
    /// True where whether it can serve may have changed since the last call.
    pub(in crate::replication::quorum) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    pub(in crate::replication::quorum) fn status(&self) -> QuorumStatus {
        let peer = |(slot, peer): (&usize, &Peer)| PeerStatus {
            node: peer.node.clone(),
            slot: *slot,
            is_voter: self.membership().is_voter(*slot),
            live: peer.is_live(),
            forgot: peer.link == Link::Forgot,
            caught_up: peer.caught_up,
            in_step: peer.in_step,
            storage_id: peer.storage_id,
            clock_skew_us: peer.skew.map(|nanos| nanos / 1_000),
        };
        QuorumStatus {
            peers: self.peers.iter().map(peer).collect(),
            reachable: self.reachable().into_iter().filter(|slot| self.membership().is_voter(*slot)).count(),
            not_joined: self.not_registered(),
            not_replaced: self.not_replaced(),
            no_quorum: self.no_quorum(),
            not_compared: self.not_compared(),
            barred: self.barred.clone(),
            full: self.full(),
            pending: self.acceptor.pending(),
            unsettled: self.unsettled.len(),
            decisions: self.metrics.decisions,
            outbox: self.outbox_status(self.handles.clock.now()),
            forwarded: self.metrics.forwarded,
            ceiling: self.acceptor.ceiling(),
            clock_correction_us: self.time.date.correction() / 1_000,
            ahead_of_time: self.time.ahead_of_date(),
            overshoot: self.proposer.overshoot(self.handles.clock.now()),
        }
    }

    /// Why this node can take no update just now.
    pub(super) fn unfit(&self, shard: &ShardId, writes: Writes) -> Option<Rejection> {
        if self.closing.is_some() || self.is_retiring {
            return Some(Rejection::Busy("this node is shutting down".to_owned()));
        }
        if let Some(why) = &self.barred {
            return Some(Rejection::NoQuorum(format!("this node must not vote: {why}")));
        }
        if let Some(why) = self.not_joined() {
            return Some(Rejection::NoQuorum(why));
        }
        if self.clients.is_full() {
            return Some(Rejection::Busy(format!("{CLIENTS_MAX} updates are under way already; try again soon")));
        }
        let full = match writes {
            Writes::Nothing => return None,
            Writes::Values if !shard.is_system() => self.full(),
            Writes::Values | Writes::Deletions => self.disk.blocked().map(str::to_owned),
        };
        let busy = || Rejection::Busy("committed frames wait for the disk; try again soon".to_owned());
        full.map(Rejection::DiskFull).or_else(|| self.is_overloaded().then(busy))
    }

    /// The same of one that needs a quorum.
    pub(super) fn unfit_to_propose(&self, shard: &ShardId, writes: Writes) -> Option<Rejection> {
        let elsewhere = || if writes == Writes::Values { self.full_elsewhere(shard) } else { None };
        self.unfit(shard, writes).or_else(|| self.missed_here(shard)).or_else(elsewhere)
    }

    /// Whether a record chosen by others can be taken in, and will be on this disk before long, if it [fits](Core::fits).
    pub(super) fn has_room(&self) -> bool {
        !self.disk.is_dead() && self.disk.blocked().is_none() && !self.is_overloaded()
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.acceptor.pending() >= PENDING_FRAMES_MAX
            || self.acceptor.pending_bytes() >= PENDING_BYTES_MAX
            || self.handles.manager.is_overloaded()
    }
}

/// Accepted frames not known to be chosen, beyond which this node takes no more.
pub(super) const PENDING_FRAMES_MAX: usize = 65_536;
/// Bytes of values in those frames, likewise.
pub(super) const PENDING_BYTES_MAX: usize = 512 << 20;
