//! Drives a node of the simulated cluster as the real driver does: carries out its proposer's actions, writes and syncs its journal, and
//! stores chosen records. `n` is always a node's index.
//!
//! - An `Effect` that needs the disk is `Sealed` until the journal is synced.
//! - A *bundle* is the records of one transaction. A node that accepts it keeps a *write intent*, a provisional record, on each key.
//! - A bundle is *settled* once a majority has noted that it is chosen. Its intents then become rows.
//! - A node's *outbox* is the queue of its local writes, which are acknowledged before they are proposed.

use super::messages::Payload;
use super::world::{Answer, Effect, Fault, SETTLING_OP, World, shard};
use crate::replication::Decision;
use crate::replication::register::*;
use crate::store::transaction::TransactionOutcome;
use crate::store::{Rejection, StoredRow};
use crate::types::{Ballot, Key};

/// What the client of this round is told, if its bundle is chosen and has yet to be settled (rule 26 of docs/protocol.md).
pub(super) fn early_answer(proposer: &Proposer, ballot: Ballot) -> Option<(OpId, Answer)> {
    proposer.outcome_of_chosen(ballot).map(|(id, outcome)| (id, Answer::Transaction(outcome.clone())))
}

impl World {
    /// Proposes the node's waiting local writes, carries out its proposer's actions, and writes its journal without a sync.
    pub(super) fn run_node(&mut self, n: usize) {
        self.propose_local_writes(n);
        loop {
            let actions = self.nodes[n].proposer.take_actions();
            if actions.is_empty() {
                break;
            }
            for action in actions {
                self.run_action(n, action);
            }
        }
        let node = &mut self.nodes[n];
        node.disk.write(&mut node.acceptor);
        if let Some(loads) = &mut self.value_loads {
            loads.extend(node.proposer.take_wanted_values().into_iter().map(|wanted| (n, wanted)));
        }
    }

    /// Ends node `n`'s loads of withheld values, with the newest rows that it and the replicas have by now.
    fn load_values(&mut self, n: usize) {
        let Some(loads) = &mut self.value_loads else { return };
        for (_, wanted) in loads.extract_if(.., |(node, _)| *node == n).collect::<Vec<_>>() {
            let load = |(key, upd): (Key, Ballot)| {
                let mut rows = [&n].into_iter().chain(&wanted.replicas).filter_map(|copy| self.stored(*copy, &key).row);
                let row = match self.fault {
                    Some(Fault::OtherVersionLoaded) => StoredRow { upd, ..rows.next()? },
                    _ => rows.max_by_key(|row| row.ballot)?,
                };
                Some((key, row.into_row()?))
            };
            let (rows, now) = (wanted.versions.into_iter().filter_map(load).collect(), self.now(n));
            self.nodes[n].proposer.on_values(now, wanted.ballot, rows);
        }
    }

    /// Sends a request to its replicas, once its ballot is under the sender's durable ceiling (rule 2 of docs/protocol.md).
    fn send_to_all(&mut self, n: usize, ballot: Ballot, payload: &Payload) {
        let (proposer, is_ready) = (&mut self.nodes[n].proposer, self.has_conditional_accepts);
        let recipients: Vec<_> = match payload {
            Payload::Bundle(request) => proposer.recipients(request, |_| is_ready),
            Payload::Key(_) => proposer.electors(&shard()).replicas.iter().copied().collect(),
        };
        if let Payload::Bundle(request) = payload {
            request.body.proposed_bundle().into_iter().for_each(|bundle| self.sent_reports.on_proposed(bundle));
            self.involve_learners(n, request, &recipients);
        }
        if let (Payload::Bundle(request), Some(Fault::OwnVoteTooEarly)) = (payload, self.fault)
            && let Some(bundle) = request.body.as_conditional_accept()
        {
            self.network.push(self.packet(n, n, Payload::of_bundle(BundleBody::Accept(bundle.clone()))));
        }
        for to in recipients {
            let (now, packet) = (self.now(n), self.packet(n, to, payload.clone()));
            let sealed = self.nodes[n].acceptor.seal(ballot, now, Effect::Send(packet));
            self.run_when_durable(n, sealed);
        }
        if let Payload::Key(Message { address, body: Body::Accept { record, .. } }) = payload {
            self.journal_tentative_record(n, address, record.clone());
        }
    }

    /// Sends `payload(to)` to each other replica or learner `to`, without waiting for a sync. Used to announce what is chosen.
    fn announce(&mut self, n: usize, payload: impl Fn(usize) -> Payload) {
        let mut copies = self.nodes[n].proposer.electors(&shard()).replicas.clone();
        copies.extend(self.learners.iter().flatten());
        for to in copies.into_iter().filter(|to| *to != n) {
            self.network.push(self.packet(n, to, payload(to)));
        }
    }

    /// Carries out one action of node `n`'s proposer.
    fn run_action(&mut self, n: usize, action: Action) {
        match action {
            // A round on one key begins. It needs the stored row, and the version of a local write that waits in the outbox.
            Action::Start(address) => {
                let (now, stored) = (self.now(n), self.stored(n, &address.key));
                let node = &mut self.nodes[n];
                let outbox_version = node.outbox.get(&address).map(|write| write.upd).unwrap_or_default();
                node.proposer.start(now, &address, &mut node.acceptor, &stored, outbox_version);
            }
            // The request of a round on one key, and that of a round on all keys of a bundle.
            Action::Ask { ballot, message } => self.send_to_all(n, ballot, &Payload::Key(message)),
            Action::AskAll { ballot, message } => {
                if let Some(early_answers) = &mut self.early_answers {
                    early_answers.extend(early_answer(&self.nodes[n].proposer, ballot));
                }
                self.send_to_all(n, ballot, &Payload::Bundle(message));
            }
            Action::Chosen { address, record, announce, decisions } => {
                if announce {
                    self.announce_record(n, &address, &record);
                }
                self.store_own_record(n, &address, record);
                decisions.into_iter().for_each(|(id, decision)| self.decide(n, id, decision));
            }
            Action::Decide(id, decision) => self.decide(n, id, decision),
            // Only a hint that the key is hot, which these tests ignore.
            Action::Contended(_) => {}
            // The replicas that have noted the bundle as chosen are sent only its id. The others are sent all of it.
            Action::Settled { bundle, noted, ended: answer } => {
                self.announce(n, |to| {
                    let has_bundle = noted.contains(&to);
                    let body =
                        if has_bundle { BundleBody::Settled(bundle.id) } else { BundleBody::Chosen(bundle.clone()) };
                    Payload::of_bundle(body)
                });
                self.settle_and_answer(n, bundle, answer);
            }
            // A transaction has ended, with an answer or without one.
            Action::Transacted(id, Decision::Accept(outcome)) => self.answers.push((id, Answer::Transaction(outcome))),
            Action::Transacted(id, decision) => self.count_failure(id, &decision),
        }
    }

    fn announce_record(&mut self, n: usize, address: &Address, record: &Record) {
        let body = Body::Chosen { record: record.clone() };
        self.announce(n, |_| Payload::Key(Message { address: address.clone(), body: body.clone() }));
    }

    /// Stores a record that a round of node `n` found to be chosen.
    fn store_own_record(&mut self, n: usize, address: &Address, record: Record) {
        // If the table has the record already, no commit will follow that clears the acceptor's older votes. So they are cleared here.
        if self.stored(n, &address.key).ballot() >= record.ballot {
            self.nodes[n].acceptor.on_stored(address, record.ballot);
        }
        self.commit_tentative_record(n, address, record.ballot);
        // Even then, a bundle that the record was built on may be left to settle.
        self.install(n, address, record);
    }

    /// Counts a request that ended without an answer: its outcome is unknown, or it was rejected as busy.
    fn count_failure<T>(&mut self, id: OpId, decision: &Decision<T>) {
        match decision {
            Decision::Timeout => self.unknown_outcomes += 1,
            Decision::Reject(Rejection::Busy(_)) => self.rejected_busy.push(id),
            _ => {}
        }
    }

    /// Node `n` learns from another node that the bundle is settled.
    pub(super) fn on_bundle_settled_elsewhere(&mut self, n: usize, bundle: Bundle) {
        let now = self.now(n);
        let answer = self.nodes[n].proposer.on_settled_elsewhere(now, &bundle);
        self.settle_and_answer(n, bundle, answer);
    }

    /// Makes a settled bundle visible on node `n`, and then answers its client, if that is on this node.
    fn settle_and_answer(&mut self, n: usize, bundle: Bundle, answer: Option<(OpId, TransactionOutcome)>) {
        self.settle_bundle(n, bundle);
        if let Some((id, outcome)) = answer {
            // The answer waits until everything in the journal so far is durable.
            let sealed = self.nodes[n].acceptor.seal_until_all_durable(Effect::Answer(id, outcome));
            self.run_when_durable(n, sealed);
        }
    }

    /// Settles the earlier bundles on node `n` that `chosen` was built on.
    pub(super) fn settle_predecessors(&mut self, n: usize, chosen: &Bundle) {
        for predecessor in self.nodes[n].acceptor.chosen_predecessors(chosen) {
            self.settle_bundle(n, predecessor);
        }
    }

    fn settle_bundle(&mut self, n: usize, bundle: Bundle) {
        self.nodes[n].learner.forget(bundle.ballot);
        self.settle_predecessors(n, &bundle);
        let stored: Vec<_> = bundle.keys().map(|key| self.stored(n, key)).collect();
        let now = self.now(n);
        if let Some(commits) = self.nodes[n].acceptor.settle(now, bundle, &stored) {
            self.run_when_durable(n, commits.map(Effect::Commit));
        }
    }

    /// Stores a chosen record on node `n`. If it was built on a bundle that still has an intent on the key, that bundle is settled first.
    pub(super) fn install(&mut self, n: usize, address: &Address, record: Record) {
        if let Some(base_bundle) = self.nodes[n].acceptor.bundle_proven_settled_by(address, record.ballot).cloned() {
            self.settle_bundle(n, base_bundle);
        }
        let (now, stored) = (self.now(n), self.stored(n, &address.key));
        if let Some(commit) = self.nodes[n].acceptor.install(now, address, record, &stored) {
            self.run_when_durable(n, commit.map(|commit| Effect::Commit(vec![commit])));
        }
    }

    /// Carries out the effect now, or after the sync that it waits for.
    pub(super) fn run_when_durable(&mut self, n: usize, sealed: Sealed<Effect>) {
        if let Some(effect) = self.nodes[n].disk.hold(sealed) {
            self.run_effect(n, effect);
        }
    }

    fn run_effect(&mut self, n: usize, effect: Effect) {
        match effect {
            // Drop requests and answers of an epoch that is over on this node.
            Effect::Send(packet) if packet.payload.is_of_epoch() && packet.epoch != self.nodes[n].voters.epoch => {}
            Effect::Send(packet) => {
                self.network.push(packet.clone());
                self.sent_reports.add(&packet);
                self.spread_report(&packet);
            }
            Effect::AcknowledgeLocalWrite(key, upd) => self.acknowledge_local_write(n, key, upd),
            Effect::Answer(id, outcome) => self.answers.push((id, Answer::Transaction(outcome))),
            Effect::Commit(commits) => {
                let node = &mut self.nodes[n];
                for commit in commits {
                    let Commit { address, record } = &commit;
                    node.table.apply(&address.key, record);
                    node.outbox.on_chosen(address, record.upd);
                    node.acceptor.on_applied(&commit);
                    node.proposer.on_chosen(address, record);
                    if self.latest_chosen.get(&address.key).is_none_or(|latest| latest.ballot < record.ballot) {
                        self.latest_chosen.insert(address.key.clone(), record.clone());
                    }
                }
            }
        }
    }

    /// Passes the decision on a single-key request to its client. Settling rounds and proposals from the outbox have no client.
    fn decide(&mut self, n: usize, id: OpId, decision: Decision) {
        if id == SETTLING_OP || self.route_outbox_decision(n, id, &decision) {
            return;
        }
        self.count_failure(id, &decision);
        if let Decision::Accept(outcome) = decision {
            self.answers.push((id, Answer::Update(outcome)));
        }
    }

    /// Syncs node `n`'s journal, and carries out the effects that waited for that.
    pub(super) fn sync(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let effects = node.disk.sync(&mut node.acceptor);
        // A node counts its own note from now on, although the report may be the last of the effects.
        for effect in &effects {
            if let Effect::Send(packet) = effect {
                self.sent_reports.add(packet);
            }
        }
        for effect in effects {
            self.run_effect(n, effect);
        }
        self.load_values(n);
        self.run_node(n);
    }
}
