//! Drives a node of the model as the real driver does: carries out its proposer's actions, writes and syncs its journal, and commits chosen
//! records. `n` is always a node's index, and there is only one key, `address()`.
//!
//! An `Effect` that needs the disk is `Sealed` until the journal is synced. The *oracle* is told of each event, and checks the invariants.
//! A `Fault` is a deliberate bug that a scenario injects.

use super::faults::Fault;
use super::node::{Effect, address, chosen_message};
use super::world::{SETTLING_OP, World};
use super::{tampering, voter_change};
use crate::replication::Decision;
use crate::replication::register::tests::row_of;
use crate::replication::register::{
    Action, Address, Body, Commit, Durable, Entry, Learned, Message, OpId, Record, Sealed,
};
use crate::types::Ballot;

impl World {
    /// Lets the node work until it has to wait for a message, a timeout or a slow disk.
    pub(super) fn run_node(&mut self, n: usize) {
        loop {
            self.propose_local_writes(n);
            let actions = self.node(n).proposer.take_actions();
            for action in &actions {
                self.run_action(n, action.clone());
            }
            let has_slow_disk = self.scenario.slow_disks.contains(n);
            let node = self.node(n);
            let now = node.now();
            if node.acceptor.needs_flush() {
                node.acceptor.extend_ceiling(now);
            }
            let (entries, lsn) = node.acceptor.take_entries();
            node.unsynced.extend(entries);
            node.lsn = lsn;
            if !has_slow_disk && !node.unsynced.is_empty() {
                self.sync(n);
            } else if actions.is_empty() {
                return;
            }
        }
    }

    fn run_action(&mut self, n: usize, action: Action) {
        match action {
            Action::Start(address) => self.start_round(n, &address),
            Action::Ask { ballot, message } => self.send_to_all(n, ballot, &message),
            Action::Chosen { record, announce, decisions, .. } => self.on_round_chosen(n, record, announce, decisions),
            Action::Decide(id, decision) => self.decide(id, decision),
            // Only a hint that the key is hot, which the model ignores.
            Action::Contended(_) => {}
            Action::AskAll { .. } | Action::Settled { .. } | Action::Transacted(..) => {
                unreachable!("the model has one key, and so no transactions")
            }
        }
    }

    fn start_round(&mut self, n: usize, address: &Address) {
        let fault = self.scenario.fault;
        let node = self.node(n);
        // The round's ballot must exceed the version of a local write that still waits in the node's outbox.
        let outbox_version = match node.outbox.get(address) {
            Some(write) if fault != Some(Fault::DirectBelowLocalWrite) => write.upd,
            _ => Ballot::ZERO,
        };
        tampering::start_round(fault, node, address, outbox_version);
    }

    /// Sends a request to every node, once its ballot is under the sender's durable ceiling.
    fn send_to_all(&mut self, n: usize, ballot: Ballot, message: &Message) {
        if let Body::Accept { record, .. } = &message.body {
            let quorums = voter_change::quorums(&self.scenario, self.nodes[n].installed.epoch);
            self.oracle().on_proposed(record, quorums);
        }
        for to in 0..self.nodes.len() {
            let node = self.node(n);
            let now = node.now();
            let sealed = node.acceptor.seal(ballot, now, Effect::Send(to, message.clone()));
            self.run_when_durable(n, sealed);
        }
    }

    /// A round of node `n` has found `record` to be chosen. Its clients get their `decisions` once the record is visible on that node.
    fn on_round_chosen(&mut self, n: usize, record: Record, announce: bool, decisions: Vec<(OpId, Decision)>) {
        // Some faults make the proposer believe that wrongly. Only its clients are told, so that the harm must show in their answers.
        if self.scenario.fault.is_some_and(Fault::answers_early) && !self.oracle.is_chosen(record.ballot) {
            return self.decide_all(decisions);
        }
        self.oracle().on_learnt(record.ballot);
        if announce && self.scenario.announces_commits {
            for to in (0..self.nodes.len()).filter(|to| *to != n) {
                self.send(n, to, Message { address: address(), body: Body::Commit { ballot: record.ballot } });
            }
        }
        let is_visible = self.nodes[n].stored_state().ballot() >= record.ballot;
        if is_visible {
            return self.decide_all(decisions);
        }
        if !decisions.is_empty() {
            self.node(n).waiting.push((record.ballot, decisions));
        }
        self.learn(n, record);
    }

    /// Node `n` learns that the record is chosen, and commits it once it is on that node's disk.
    fn learn(&mut self, n: usize, record: Record) {
        let node = self.node(n);
        let (now, stored) = (node.now(), node.stored_state());
        let commit = match node.acceptor.on_commit(&address(), record.ballot, &stored) {
            Learned::Commit(commit) => Some(commit),
            Learned::Known | Learned::Missing => node.acceptor.install(now, &address(), record, &stored),
        };
        if let Some(commit) = commit {
            self.run_when_durable(n, commit.map(Effect::Commit));
        }
    }

    /// Carries out the effect now, or after the sync that it waits for.
    pub(super) fn run_when_durable(&mut self, n: usize, sealed: Sealed<Effect>) {
        if let Some(effect) = self.node(n).sealed.push(sealed) {
            self.run_effect(n, effect);
        }
    }

    fn run_effect(&mut self, n: usize, effect: Effect) {
        match effect {
            Effect::Send(to, message) => {
                let checked = self.nodes[n].acceptor.check_outgoing(&message);
                self.oracle().check_internal(checked.is_ok(), || checked.unwrap_err().to_string());
                self.send(n, to, message);
            }
            Effect::Commit(commit) => self.commit(n, &commit),
            Effect::AcknowledgeLocalWrite(id, upd) => self.acknowledge_local_write(n, id, upd),
        }
    }

    /// Makes a chosen record visible on node `n`, and answers the peers and the clients that waited for it.
    fn commit(&mut self, n: usize, commit: &Commit) {
        let Record { ballot, upd, .. } = commit.record;
        let before = self.nodes[n].row();
        self.oracle().on_commit(n, &commit.record, before.as_ref());
        let node = self.node(n);
        let row = row_of(commit.record.clone());
        if before.is_none_or(|before| before.ballot < ballot) {
            node.stored.insert(commit.address.clone(), row.clone());
        }
        node.acceptor.on_applied(commit);
        node.proposer.on_chosen(&commit.address, &commit.record);
        node.outbox.on_chosen(&commit.address, upd);
        let row_requests: Vec<_> = node.row_requests.extract_if(.., |(_, wanted)| *wanted <= ballot).collect();
        for (to, _) in row_requests {
            self.send(n, to, chosen_message(&row));
        }
        let node = self.node(n);
        let ready: Vec<_> = node.waiting.extract_if(.., |(waits_for, _)| *waits_for <= ballot).collect();
        for (_, decisions) in ready {
            self.decide_all(decisions);
        }
    }

    fn decide_all(&mut self, decisions: Vec<(OpId, Decision)>) {
        for (id, decision) in decisions {
            self.decide(id, decision);
        }
    }

    /// Answers the client that made this request. Settling rounds and proposals from an outbox have no client.
    fn decide(&mut self, id: OpId, decision: Decision) {
        if id == SETTLING_OP || self.route_outbox_decision(id, &decision) {
            return;
        }
        self.resume_client(id);
        self.oracle().on_decision(id.0 as usize, decision);
    }

    /// Makes the node's journal durable, and carries out the effects that waited for that.
    pub(super) fn sync(&mut self, n: usize) {
        let node = self.node(n);
        let entries = std::mem::take(&mut node.unsynced);
        // `disk` replays the entries, so it always holds what a restart would find.
        node.disk.apply(&entries);
        let durable = Durable::synced(node.lsn);
        node.acceptor.on_durable(durable);
        let effects: Vec<Effect> = node.sealed.release(durable).collect();
        for entry in &entries {
            match entry {
                Entry::Accepted(_, record) => self.oracle().on_vote(n, record.ballot),
                Entry::Chosen(_, record) => self.oracle().on_learnt(record.ballot),
                Entry::Committed(_, ballot) => self.oracle().on_learnt(*ballot),
                Entry::Ceiling(_) | Entry::Local(..) | Entry::Refused(..) | Entry::Dropped(..) => {}
                Entry::Bundled(_) | Entry::Noted(..) | Entry::Settled(..) => {
                    unreachable!("the model has one key, and so no transactions")
                }
            }
        }
        for effect in effects {
            self.run_effect(n, effect);
        }
    }
}
