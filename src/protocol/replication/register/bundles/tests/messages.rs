//! How packets are delivered in the simulated cluster of the tests of transactions. Nodes are given by their indexes.
//!
//! A transaction's records are voted on together, as a *bundle*. Its proposer sends these requests, in order:
//!
//! 1. `Prepare`, answered by `Promised`.
//! 2. `Accept`, answered by `Accepted`. It leaves a *write intent* on each key.
//! 3. `Learn`, answered by `Noted`. Once a majority has noted that the bundle is chosen, it is *settled*.
//! 4. `Settled` with the bundle's id, or `Chosen` with the whole bundle. The receiver makes rows of its records.
//!
//! A `Fault` is a deliberate bug that a test injects, to show that the checks find it.

use super::driver::early_answer;
use super::world::{Effect, Fault, VOTERS, World, address, shard};
use crate::replication::register::*;
use crate::store::update::Op;
use crate::types::Ballot;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Payload {
    /// A message about one key.
    Key(Message),
    /// A message about several keys.
    Bundle(BundleMessage),
}

impl Payload {
    pub(super) fn of_bundle(body: BundleBody) -> Self {
        Self::Bundle(BundleMessage { shard: shard(), body })
    }

    /// Whether the message asks for a vote or is one, and so counts only between nodes in the same epoch.
    pub(super) fn is_of_epoch(&self) -> bool {
        match self {
            Self::Key(message) => message.body.requires_same_epoch(),
            Self::Bundle(message) => message.requires_same_epoch(),
        }
    }
}

/// A message in flight.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Packet {
    pub(super) from: usize,
    pub(super) to: usize,
    /// The sender's epoch.
    pub(super) epoch: u8,
    pub(super) payload: Payload,
}

impl Packet {
    /// The message's body, if it is about several keys.
    pub(super) fn bundle_body(&self) -> Option<&BundleBody> {
        match &self.payload {
            Payload::Bundle(message) => Some(&message.body),
            Payload::Key(_) => None,
        }
    }

    pub(super) fn is_bundle_accept(&self) -> bool {
        matches!(self.bundle_body(), Some(BundleBody::Accept(_)))
    }
}

impl World {
    pub(super) fn packet(&self, from: usize, to: usize, payload: Payload) -> Packet {
        Packet { from, to, epoch: self.nodes[from].voters.epoch, payload }
    }

    /// Delivers the oldest packet, if there is one.
    pub(super) fn deliver_first(&mut self) {
        self.deliver(0);
    }

    /// Delivers the packet at this index, modulo the number of packets.
    pub(super) fn deliver(&mut self, index: usize) {
        let Some(index) = index.checked_rem(self.network.len()) else { return };
        let packet = self.network.remove(index);
        if self.is_early(&packet) {
            self.network.push(packet);
        } else {
            self.receive(packet);
        }
    }

    /// Like `deliver`, but the packet also stays in the network, to arrive again.
    pub(super) fn deliver_duplicate(&mut self, index: usize) {
        let Some(index) = index.checked_rem(self.network.len()) else { return };
        self.receive(self.network[index].clone());
    }

    /// Whether this is a single-key request or vote of an epoch that its receiver has yet to install. It then stays in the network.
    fn is_early(&self, Packet { to, epoch, payload, .. }: &Packet) -> bool {
        *epoch > self.nodes[*to].voters.epoch && payload.is_of_epoch() && matches!(payload, Payload::Key(_))
    }

    /// Syncs these nodes and delivers the packets between them, until none is left. Packets from or to other nodes stay in the network.
    pub(super) fn deliver_among(&mut self, nodes: &[usize]) {
        loop {
            nodes.iter().for_each(|n| self.sync(*n));
            let is_among =
                |packet: &Packet| nodes.contains(&packet.from) && nodes.contains(&packet.to) && !self.is_early(packet);
            match self.network.iter().position(is_among) {
                Some(at) => self.deliver(at),
                None if nodes.iter().all(|n| self.nodes[*n].disk.is_idle()) => return,
                None => {}
            }
        }
    }

    /// Lets the receiver handle the packet. A request or vote of another epoch is dropped.
    fn receive(&mut self, Packet { from, to, epoch, payload }: Packet) {
        if payload.is_of_epoch() && epoch != self.nodes[to].voters.epoch {
            return;
        }
        match payload {
            Payload::Key(message) => self.receive_for_key(from, to, message),
            Payload::Bundle(message) => self.receive_for_bundle(from, to, message),
        }
        self.run_node(to);
    }

    /// Sends a packet without waiting for the disk.
    fn send_now(&mut self, from: usize, to: usize, payload: Payload) {
        self.network.push(self.packet(from, to, payload));
    }

    pub(super) fn is_voter(&self, n: usize) -> bool {
        self.nodes[n].voters.has(n)
    }

    /// Hands a single-key message to the acceptor of node `to` if it is a request, and to its proposer if it is an answer.
    fn receive_for_key(&mut self, from: usize, to: usize, Message { address, body }: Message) {
        let (now, stored) = (self.now(to), self.stored(to, &address.key));
        // A node that is not a voter refuses to promise or vote.
        if let Body::Prepare { ballot, .. } | Body::Accept { record: Record { ballot, .. }, .. } = body
            && !self.is_voter(to)
        {
            let body = Body::Refused { ballot, above: Ballot::ZERO, why: Refusal::Barred };
            return self.send_now(to, from, Payload::Key(Message { address, body }));
        }
        let node = &mut self.nodes[to];
        if self.fault == Some(Fault::IntentIgnored) {
            // Removes the key's write intent, whatever its ballot.
            node.acceptor.remove_intent_up_to(&address, Ballot(i64::MAX));
        }
        let reply = match body {
            Body::Prepare { ballot, holds } => node.acceptor.on_prepare(now, &address, ballot, holds, &stored).unwrap(),
            Body::Accept { record, .. } => node.acceptor.on_accept(now, &address, record, &stored).unwrap(),
            Body::Read { round, holds } => node.acceptor.on_read(&address, round, holds, &stored),
            Body::Chosen { record } => return self.install(to, &address, record),
            body => return node.proposer.on_message(now, from, Message { address, body }),
        };
        let reply = reply.map(|body| Effect::Send(self.packet(to, from, Payload::Key(Message { address, body }))));
        self.run_when_durable(to, reply);
    }

    /// What a conditional Accept is to node `n`.
    fn accept_or_prepare(&mut self, n: usize, bundle: Bundle) -> BundleBody {
        self.learn_predecessors(n, &bundle);
        let stored: Vec<_> = bundle.keys().map(|key| self.stored(n, key)).collect();
        let (now, mut compared) = (self.now(n), bundle.clone());
        for ((key, record), stored) in compared.records.iter_mut().zip(&stored) {
            match self.fault {
                Some(Fault::BasesNotCompared) => record.lineage = Lineage::built_on(Ballot(i64::MAX), &record.lineage),
                Some(Fault::MissedPredecessorIgnored) => {
                    record.lineage = Lineage::built_on(record.lineage.0[0].min(stored.ballot()), &Lineage::default());
                }
                Some(Fault::IntentsNotCompared) => {
                    self.nodes[n].acceptor.remove_intent_up_to(&address(key), bundle.ballot);
                }
                _ => {}
            }
        }
        if self.is_voter(n) && self.nodes[n].acceptor.promise_if_nothing_newer(now, &compared, &stored) {
            return BundleBody::Accept(bundle);
        }
        BundleBody::Prepare { ballot: bundle.ballot, keys: bundle.keys().cloned().collect() }
    }

    /// Like `receive_for_key`, for a message about several keys.
    pub(super) fn receive_for_bundle(&mut self, from: usize, to: usize, mut message: BundleMessage) {
        if let Some(bundle) = message.body.as_conditional_accept().cloned() {
            message.body = self.accept_or_prepare(to, bundle);
        }
        // Injected faults tamper with the message, or acknowledge it without acting on it.
        match (&mut message.body, self.fault) {
            (BundleBody::Accept(bundle), Some(Fault::OnlyFirstRecordStored)) => bundle.records.truncate(1),
            (BundleBody::Accept(bundle), Some(Fault::AbsentKeysLeftOut)) => {
                bundle.records.retain(|(_, record)| record.op != Op::Del);
            }
            (BundleBody::Learn(bundle), Some(Fault::NotedByProposerOnly)) if from != to => {
                return self.send_now(to, from, Payload::of_bundle(BundleBody::Noted(bundle.ballot)));
            }
            (BundleBody::Learn(bundle), Some(Fault::NoOwnNote)) if from == to => {
                return self.send_now(to, from, Payload::of_bundle(BundleBody::Noted(bundle.ballot)));
            }
            (BundleBody::Accepted(ballot), Some(Fault::AnsweredAfterOneVote)) => {
                let (ballot, mut hasty) = (*ballot, self.nodes[to].proposer.clone());
                for voter in [from, (from + 1) % VOTERS] {
                    hasty.on_bundle_message(self.now(to), voter, message.clone());
                }
                self.early_answers.get_or_insert_default().extend(early_answer(&hasty, ballot));
            }
            // The third replica is taken to have answered the same.
            (BundleBody::Promised { .. }, Some(Fault::BallotReusedTooEarly)) if from != to => {
                let now = self.now(to);
                self.nodes[to].proposer.on_bundle_message(now, 3 - from - to, message.clone());
            }
            _ => {}
        }
        let (now, ballot) = (self.now(to), message.ballot());
        let asks_for_vote =
            matches!(message.body, BundleBody::Prepare { .. } | BundleBody::Accept(_) | BundleBody::Learn(_));
        if let BundleBody::Accept(bundle) = &message.body
            && self.is_only_learner(to)
        {
            return self.journal_tentative_bundle(to, bundle.clone());
        }
        if asks_for_vote && !self.is_voter(to) {
            let refusal = BundleBody::Refused { ballot, above: Ballot::ZERO, why: Refusal::Barred };
            return self.send_now(to, from, Payload::of_bundle(refusal));
        }
        if let BundleBody::Learn(bundle) = &message.body {
            self.settle_predecessors(to, bundle);
        }
        let stored: Vec<_> = message.keys().iter().map(|key| self.stored(to, key)).collect();
        let (node, is_accept) = (&mut self.nodes[to], matches!(message.body, BundleBody::Accept(_)));
        let reply = match message.body {
            BundleBody::Read { round, keys } => node.acceptor.on_read_all(&shard(), round, &keys, &stored),
            BundleBody::Prepare { keys, .. } if from == to && self.fault == Some(Fault::NoOwnPromise) => {
                node.acceptor.clone().on_prepare_all(now, &shard(), ballot, &keys, &stored).unwrap()
            }
            BundleBody::Prepare { keys, .. } => {
                node.acceptor.on_prepare_all(now, &shard(), ballot, &keys, &stored).unwrap()
            }
            BundleBody::Accept(bundle) => node.acceptor.on_accept_all(now, bundle, &stored).unwrap(),
            BundleBody::Learn(bundle) => node.acceptor.on_learn(now, &bundle, &stored).unwrap(),
            BundleBody::Chosen(bundle) => return self.on_bundle_settled_elsewhere(to, bundle),
            BundleBody::Settled(id) => {
                let unsettled_here = node.acceptor.unsettled_bundle(&shard(), id).cloned();
                if let Some(bundle) = unsettled_here {
                    self.on_bundle_settled_elsewhere(to, bundle);
                }
                return;
            }
            _ => {
                node.proposer.on_bundle_message(now, from, message.clone());
                self.allow_successors(to, ballot);
                return self.hear_report(from, to, &message);
            }
        };
        let reply = reply.map(|mut body| {
            for (position, stored) in stored.iter().enumerate().filter(|_| self.value_loads.is_some()) {
                stored.row.iter().for_each(|row| body.withhold(position, row.upd));
            }
            Effect::Send(self.packet(to, from, Payload::of_bundle(body)))
        });
        self.run_when_durable(to, reply);
        if is_accept {
            self.on_bundle_journalled(to, ballot);
        }
    }
}
