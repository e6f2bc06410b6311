//! Detects messages that can no longer change anything, whenever they arrive. Dropping them leaves far fewer states to search.
//!
//! The model has one key, so a proposer has at most one round.

use std::rc::Rc;

use super::faults::Fault;
use super::messages::Packet;
use super::world::World;
use crate::replication::register::Body;
use crate::replication::register::round::Phase;
use crate::types::Ballot;

impl World {
    /// Whether `body` is an answer to a request that the proposer on node `to` has abandoned. Such an answer never changes anything,
    /// because a ballot is never used again.
    pub(super) fn is_obsolete_answer(&self, to: usize, body: &Body) -> bool {
        let queue = self.nodes[to].proposer.keys.values().next();
        let round = queue.and_then(|queue| queue.round.as_ref());
        match (body, round.map(|round| (round.ballot, &round.phase))) {
            (Body::Promised { ballot, .. }, Some((asked, Phase::Preparing(_)))) => *ballot != asked,
            (Body::Held { round, .. }, Some((asked, Phase::Reading(_)))) => *round != asked,
            (Body::Accepted { ballot, .. }, Some((asked, Phase::Accepting(_)))) => *ballot != asked,
            (Body::Refused { ballot, .. }, Some((asked, Phase::Preparing(_) | Phase::Accepting(_)))) => {
                *ballot != asked
            }
            (Body::Promised { .. } | Body::Held { .. } | Body::Accepted { .. } | Body::Refused { .. }, _) => true,
            _ => false,
        }
    }

    /// Whether a request can change nothing: its proposer has abandoned it and its acceptor can only refuse it, or it announces what the
    /// receiver has. A refusal is permanent, unless the acceptor crashes before the reason is on its disk, or an injected fault makes it
    /// forget.
    fn is_obsolete_request(&self, packet: &Packet) -> bool {
        let Packet { from, to, message, .. } = packet;
        // Whether the receiver may yet lose state: the scenario has crashes left, or a fault that makes it forget.
        let may_lose_state = self.budget.crashes > 0 || self.scenario.fault.is_some_and(Fault::may_accept_later);
        let node = &self.nodes[*to];
        // `ballot_to_beat` is the highest ballot that the acceptor has promised, voted on or stored for the key.
        let refuses = |ballot: Ballot| {
            !may_lose_state && node.acceptor.ballot_to_beat(&message.address, &node.stored_state()) > ballot
        };
        let is_current_round = |ballot: Ballot| {
            let round = self.nodes[*from].proposer.keys.values().next().and_then(|queue| queue.round.as_ref());
            round.is_some_and(|round| round.ballot == ballot)
        };
        // `deliver` would drop it. Only flushes need the saving.
        if self.scenario.flush.is_some() && message.body.asks_acceptor() && packet.epoch < node.installed.epoch {
            return true;
        }
        match &message.body {
            Body::Prepare { ballot, .. } => !is_current_round(*ballot) && refuses(*ballot),
            Body::Accept { record, .. } => !is_current_round(record.ballot) && refuses(record.ballot),
            Body::Read { round, .. } => !is_current_round(*round),
            Body::Commit { ballot } => !may_lose_state && node.stored_state().ballot() >= *ballot,
            Body::Chosen { record } => !may_lose_state && node.stored_state().ballot() >= record.ballot,
            _ => false,
        }
    }

    /// Drops the packets to or from node `n` that its last step has made useless.
    pub(super) fn drop_obsolete_messages(&mut self, n: usize) {
        let network = std::mem::take(&mut self.network);
        let touched = |packet: &Packet| packet.to == n || packet.from == n;
        let is_obsolete_answer = |packet: &Packet| packet.to == n && self.is_obsolete_answer(n, &packet.message.body);
        let is_kept =
            |packet: &Rc<Packet>| !(is_obsolete_answer(packet) || touched(packet) && self.is_obsolete_request(packet));
        let network = network.into_iter().filter(is_kept).collect();
        self.network = network;
    }
}
