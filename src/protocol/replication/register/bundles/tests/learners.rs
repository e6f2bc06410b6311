//! Rule 27 in the simulated cluster of the tests of transactions: the replicas' reports also go to other nodes than the proposer.
//!
//! The world keeps all reports that were ever sent, to check that no node acts on fewer than a majority's.

use std::collections::{BTreeMap, BTreeSet};

use super::messages::{Packet, Payload};
use super::world::{Fault, VOTERS, World, shard};
use crate::cluster::placement::ReplicaSet;
use crate::replication::register::{Bundle, BundleBody, BundleMessage, LearnerStep};
use crate::types::Ballot;

/// The replicas that have reported a vote and a note, by ballot.
#[derive(Clone, Default)]
pub(super) struct SentReports {
    votes: BTreeMap<Ballot, BTreeSet<usize>>,
    notes: BTreeMap<Ballot, BTreeSet<usize>>,
    /// The id of each bundle that was proposed, by the ballots of its rounds.
    ids: BTreeMap<Ballot, Ballot>,
    /// What a node has done without a majority's reports.
    pub(super) harm: Option<&'static str>,
}

impl SentReports {
    /// Keeps the packet, if it is a report.
    pub(super) fn add(&mut self, packet: &Packet) {
        match packet.bundle_body() {
            Some(BundleBody::Accepted(ballot)) => self.votes.entry(*ballot).or_default().insert(packet.from),
            Some(BundleBody::Noted(ballot)) => self.notes.entry(*ballot).or_default().insert(packet.from),
            _ => false,
        };
    }

    pub(super) fn on_proposed(&mut self, bundle: &Bundle) {
        self.ids.insert(bundle.ballot, bundle.id);
    }

    /// Whether this ballot is of a bundle that a majority has noted in none of its rounds.
    pub(super) fn is_unsettled(&self, ballot: Ballot, replica_set: &ReplicaSet) -> bool {
        self.ids.get(&ballot).is_some_and(|id| {
            let mut rounds = self.ids.iter().filter(|(_, other)| *other == id);
            !rounds.any(|(round, _)| is_majority(replica_set, self.notes.get(round)))
        })
    }
}

fn is_majority(replica_set: &ReplicaSet, replicas: Option<&BTreeSet<usize>>) -> bool {
    replica_set.quorums.is_met(|replica| replicas.is_some_and(|replicas| replicas.contains(&replica)))
}

impl World {
    /// Does for the learners what goes with this request of node `n`, which is about to go to the `recipients`.
    pub(super) fn involve_learners(&mut self, n: usize, request: &BundleMessage, recipients: &[usize]) {
        let (Some(learners), now) = (self.learners.clone(), self.now.monotonic) else { return };
        let replicas = self.nodes[n].proposer.electors(&shard()).replicas.clone();
        match &request.body {
            body if let Some(bundle) = body.as_conditional_accept() => {
                if self.fault == Some(Fault::LearnerToldTooEarly) {
                    let accept = Payload::of_bundle(BundleBody::Accept(bundle.clone()));
                    for learner in learners.difference(&replicas) {
                        self.network.push(self.packet(n, *learner, accept.clone()));
                    }
                }
                for replica in replicas {
                    self.nodes[replica].learner.set_learners(now, request.ballot(), learners.clone());
                }
            }
            // The proposer's own replica is asked last.
            BundleBody::Accept(_) if recipients == [n] => {
                for learner in learners.difference(&replicas) {
                    self.network.push(self.packet(n, *learner, Payload::Bundle(request.clone())));
                }
            }
            _ => {}
        }
    }

    /// Also sends a packet that leaves its node to the audience, if it is a report.
    pub(super) fn spread_report(&mut self, packet: &Packet) {
        let (Some(report), Some(_)) = (packet.bundle_body(), &self.learners) else { return };
        let (n, sent) = (packet.from, &mut self.sent_reports);
        let replica_set = self.nodes[n].proposer.electors(&shard());
        let (BundleBody::Accepted(ballot) | BundleBody::Noted(ballot)) = *report else { return };
        if matches!(report, BundleBody::Noted(_)) && !is_majority(&replica_set, sent.votes.get(&ballot)) {
            sent.harm = Some("a bundle is noted before it is chosen");
        }
        for to in self.nodes[n].learner.audience(n, report, &replica_set) {
            self.network.push(Packet { to, ..packet.clone() });
        }
        self.advance_learner(n, ballot);
    }

    /// Node `to` gets a message of node `from`, which may be a report.
    pub(super) fn hear_report(&mut self, from: usize, to: usize, message: &BundleMessage) {
        if self.learners.is_none() || from == to {
            return;
        }
        let (now, learner) = (self.now.monotonic, &mut self.nodes[to].learner);
        learner.on_report(now, from, &message.body);
        if let (BundleBody::Noted(_), Some(Fault::SettledOnOneNote)) = (&message.body, self.fault) {
            learner.on_report(now, (from + 1) % VOTERS, &message.body);
        }
        self.advance_learner(to, message.ballot());
    }

    /// Node `n` has taken in an Accept.
    pub(super) fn on_bundle_journalled(&mut self, n: usize, ballot: Ballot) {
        if self.fault == Some(Fault::NotedOnOwnVote) {
            self.nodes[n].learner.on_report(self.now.monotonic, (n + 1) % VOTERS, &BundleBody::Accepted(ballot));
        }
        self.advance_learner(n, ballot);
    }

    pub(super) fn advance_learner(&mut self, n: usize, ballot: Ballot) {
        let node = &self.nodes[n];
        let replica_set = node.proposer.electors(&shard());
        match node.learner.next_step(n, &node.acceptor, (&shard(), ballot), &replica_set) {
            Some(LearnerStep::Note(bundle)) => {
                let learn = BundleMessage { shard: shard(), body: BundleBody::Learn(bundle) };
                self.receive_for_bundle(ballot.slot().replica(), n, learn);
            }
            Some(LearnerStep::Settle(bundle)) => {
                if !is_majority(&replica_set, self.sent_reports.notes.get(&ballot)) {
                    self.sent_reports.harm = Some("a bundle becomes rows before it is settled");
                }
                self.on_bundle_settled_elsewhere(n, bundle);
            }
            None => {}
        }
    }
}
