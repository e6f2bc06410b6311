//! How the nodes of the model send and receive messages. Nodes are given by their indexes, and there is only one key.
//!
//! The *oracle* is told of each event, and checks the invariants. A `Fault` is a deliberate bug that a scenario injects. The functions of
//! `tampering` call the real acceptor and proposer, unless a fault changes them there.

use std::rc::Rc;

use super::faults::Fault;
use super::fingerprint::Fingerprint;
use super::node::{Effect, address, chosen_message};
use super::tampering;
use super::voter_change::{self, JOINT_EPOCH, OLD_EPOCH};
use super::world::World;
use crate::replication::register::{Body, Learned, Message, Record};
use crate::types::Ballot;

/// A message in flight.
#[derive(Debug, Clone)]
pub(super) struct Packet {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) message: Message,
    /// The sender's epoch.
    pub(super) epoch: u8,
    /// A hash of the other fields.
    pub(super) fingerprint: u128,
}

impl World {
    pub(super) fn send(&mut self, from: usize, to: usize, message: Message) {
        Rc::make_mut(&mut self.oracle).on_sent(from, &message.body, &self.nodes[from].disk);
        if from == to && !self.scenario.delays_self_messages.contains(from) {
            return self.receive(from, to, message);
        }
        let can_arrive = (self.scenario.network)(from, to, &message.body);
        if !can_arrive || self.is_obsolete_answer(to, &message.body) {
            return;
        }
        let epoch = self.nodes[from].installed.epoch;
        let fingerprint = Fingerprint::of(&(from, to, &message.body, epoch));
        self.network.push(Rc::new(Packet { from, to, message, epoch, fingerprint }));
    }

    /// Hands a packet to its receiver. A request from an older epoch is dropped. A real node sends a refusal, but that has no effect on the
    /// sender, which retries once it has the new epoch.
    pub(super) fn deliver(&mut self, packet: &Packet) {
        let Packet { from, to, message, epoch, .. } = packet;
        if !message.body.asks_acceptor() || *epoch == self.nodes[*to].installed.epoch {
            self.receive(*from, *to, message.clone());
        }
    }

    pub(super) fn receive(&mut self, from: usize, to: usize, message: Message) {
        match message.body {
            Body::Prepare { .. } | Body::Accept { .. } | Body::Read { .. } => self.receive_request(from, to, message),
            Body::Commit { ballot } => self.receive_commit(from, to, ballot),
            Body::Pull { ballot } => self.receive_row_request(from, to, ballot),
            Body::Chosen { record } => self.receive_chosen_record(to, record),
            _ => self.receive_answer(from, to, message),
        }
    }

    /// Passes a request to the acceptor, and sends its reply once the disk allows. A node that has lost its shard's file does not reply.
    fn receive_request(&mut self, from: usize, to: usize, Message { address, body }: Message) {
        let fault = self.scenario.fault;
        let node = self.node(to);
        if node.acceptor.has_lost(&address.shard) {
            return;
        }
        let reply = match body {
            Body::Prepare { ballot, holds } => tampering::prepare(fault, node, &address, ballot, holds),
            Body::Accept { record, .. } => {
                let (now, stored) = (node.now(), node.stored_state_with_fault(fault));
                node.acceptor.on_accept(now, &address, record, &stored)
            }
            Body::Read { round, holds } => Ok(tampering::read(fault, node, &address, round, holds)),
            other => unreachable!("{other:?} is not a request"),
        };
        match reply {
            Ok(reply) => self.run_when_durable(to, reply.map(|body| Effect::Send(from, Message { address, body }))),
            Err(broken_rule) => self.oracle().violated(|| broken_rule.to_string()),
        }
    }

    /// A Commit names only the chosen ballot. If the receiver lacks that record, it requests it with a Pull.
    fn receive_commit(&mut self, from: usize, to: usize, ballot: Ballot) {
        let node = self.node(to);
        let stored = node.stored_state();
        match node.acceptor.on_commit(&address(), ballot, &stored) {
            Learned::Commit(commit) => self.run_when_durable(to, commit.map(Effect::Commit)),
            Learned::Missing => self.send(to, from, Message { address: address(), body: Body::Pull { ballot } }),
            Learned::Known => {}
        }
    }

    /// Answers a Pull with the node's row, now or once that has reached this ballot. There is no answer if the GC floor has passed it.
    fn receive_row_request(&mut self, from: usize, to: usize, ballot: Ballot) {
        let node = self.node(to);
        let stored = node.stored_state();
        if let Some(row) = stored.row.as_ref().filter(|row| row.ballot >= ballot) {
            self.send(to, from, chosen_message(row));
        } else if stored.ballot() < ballot && !node.row_requests.contains(&(from, ballot)) {
            node.row_requests.push((from, ballot));
            node.row_requests.sort_unstable();
        }
    }

    fn receive_chosen_record(&mut self, to: usize, record: Record) {
        let node = self.node(to);
        let (now, stored) = (node.now(), node.stored_state());
        if let Some(commit) = node.acceptor.install(now, &address(), record, &stored) {
            self.run_when_durable(to, commit.map(Effect::Commit));
        }
    }

    /// Passes an acceptor's answer to the proposer.
    fn receive_answer(&mut self, from: usize, to: usize, message: Message) {
        let scenario = self.scenario.clone();
        let node = self.node(to);
        let now = node.now();
        let answers_read = matches!(message.body, Body::Held { .. });
        if answers_read && node.installed.epoch == JOINT_EPOCH && scenario.fault == Some(Fault::ReadsOnTheOldMajority) {
            let old_quorums = voter_change::quorums(&scenario, OLD_EPOCH);
            voter_change::with_quorums(&mut node.proposer, old_quorums, |proposer| {
                proposer.on_message(now, from, message);
            });
        } else {
            tampering::pass_answer(scenario.fault, &mut node.proposer, now, from, message);
        }
    }
}
