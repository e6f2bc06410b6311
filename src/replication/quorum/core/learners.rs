//! Spreads the replicas' reports on a bundle, and acts on those of others (rule 27 of docs/protocol.md). `register::Learner` decides.
//!
//! A bundle without learners needs only two notes. So one replica is *spare*: it gets the Learn only if the other's note is late.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::{Core, Effect};
use crate::clock::Now;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::register::{BundleBody, BundleMessage, LearnerStep, Sealed};
use crate::timers::SPARE_LEARN_DELAY;
use crate::types::{Ballot, ShardId};

/// The Learns that spare replicas have not been sent, oldest first. Each has the time at which it is due, and its round's ballot.
#[derive(Default)]
pub(super) struct SpareLearns(VecDeque<(Duration, Ballot, Sealed<Effect>)>);

impl SpareLearns {
    pub(super) fn add(&mut self, now: Now, ballot: Ballot, learn: Sealed<Effect>) {
        self.0.push_back((now.monotonic + SPARE_LEARN_DELAY, ballot, learn));
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.0.front().map(|(due_at, ..)| *due_at)
    }
}

impl Core {
    /// Names the learners of a conditional Accept that is about to go to the other `replicas`. Those are told, unless all learners
    /// are replicas and so need only this node's report.
    pub(super) fn name_learners(&mut self, now: Now, accept: &BundleMessage, replicas: &[usize]) {
        let (ballot, members) = (accept.ballot(), &self.members);
        let Some(options) = self.rounds.proposer().client_of(ballot).and_then(|id| self.requests.options_of(id)) else {
            return;
        };
        let is_connected = |slot: &usize| members.is_peer_connected(*slot);
        let learners: BTreeSet<_> =
            options.learners.iter().filter_map(|node| members.slot_of(node)).filter(is_connected).collect();
        if learners.is_empty() || !replicas.iter().all(is_connected) {
            return;
        }
        if !learners.iter().all(|learner| replicas.contains(learner)) {
            for to in replicas {
                self.members.send_patched_bundle(now, *to, PeerMessage::Learners(ballot, learners.clone()), None);
            }
        }
        self.learner.set_learners(now.monotonic, ballot, learners);
    }

    /// Sends the `accept` to those of its learners that are no replicas, which journal it while the replicas note it (rule 28). Call it
    /// once another replica has accepted the bundle, since only then may anyone else hold it.
    pub(super) fn send_to_learners(&mut self, now: Now, accept: &BundleMessage) {
        let replica_set = self.rounds.replica_set(&accept.shard);
        let learners = self.learner.learners(accept.ballot());
        let mut patch = None;
        for to in learners.filter(|learner| !replica_set.replicas.contains(learner)).collect::<Vec<_>>() {
            let patched = patch.get_or_insert_with(|| self.patch_for_subscribers(accept)).clone();
            self.members.send_patched_bundle(now, to, PeerMessage::Bundle(accept.clone()), patched.as_ref());
        }
    }

    /// The one peer that gets this Learn at once, if its note and this node's are all that anybody waits for.
    pub(super) fn sufficient_peer(&self, learn: &BundleMessage) -> Option<usize> {
        let BundleBody::Learn(bundle) = &learn.body else { return None };
        let (me, peer) = (self.slot_if_voting(&bundle.shard)?, self.learner.first_voter(bundle.ballot)?);
        let is_quorum = self.rounds.replica_set(&bundle.shard).quorums.is_met(|slot| slot == me || slot == peer);
        (is_quorum && self.learner.learners(bundle.ballot).next().is_none()).then_some(peer)
    }

    /// Sends the spare replicas the Learns that are due, and drops those that are not needed any more.
    pub(super) fn pump_spare_learns(&mut self, now: Now) {
        while let Some((due_at, ballot, _)) = self.spare_learns.0.front() {
            let is_needed = self.rounds.proposer().is_learning(*ballot);
            if is_needed && now.monotonic < *due_at {
                return;
            }
            if let Some((.., learn)) = self.spare_learns.0.pop_front().filter(|_| is_needed) {
                self.run_when_durable(now, learn);
            }
        }
    }

    /// Also sends this node's answer to a proposer to the other nodes that wait for it, if it is a vote or a note.
    pub(super) fn spread_report(&mut self, now: Now, answer: &BundleMessage) {
        let (BundleBody::Accepted(ballot) | BundleBody::Noted(ballot), Some(me)) = (&answer.body, self.members.me())
        else {
            return;
        };
        for to in self.learner.audience(me, &answer.body, &self.rounds.replica_set(&answer.shard)) {
            self.members.send_bundle(now, to, answer.clone());
        }
        self.advance_learner(now, &answer.shard, *ballot);
    }

    /// Counts a peer's answer, if it is a vote or a note.
    pub(super) fn hear_report(&mut self, now: Now, from: usize, answer: &BundleMessage) {
        let (BundleBody::Accepted(ballot) | BundleBody::Noted(ballot)) = answer.body else { return };
        let is_own = self.members.me() == Some(ballot.slot().replica());
        if self.members.me() != Some(from) && (!is_own || self.rounds.proposer().client_of(ballot).is_some()) {
            self.learner.on_report(now.monotonic, from, &answer.body);
            self.advance_learner(now, &answer.shard, ballot);
        }
    }

    /// Notes or settles the bundle of this ballot, if the reports so far allow it.
    pub(super) fn advance_learner(&mut self, now: Now, shard: &ShardId, ballot: Ballot) {
        let (Some(me), replica_set) = (self.members.active_slot(), self.rounds.replica_set(shard)) else { return };
        let proposer = ballot.slot().replica();
        match self.learner.next_step(me, self.rounds.acceptor(), (shard, ballot), &replica_set) {
            Some(LearnerStep::Note(bundle)) => {
                let learn = BundleMessage { shard: shard.clone(), body: BundleBody::Learn(bundle) };
                self.receive_bundle(now, proposer, learn);
            }
            Some(LearnerStep::Settle(bundle)) => self.on_bundle_announced(now, proposer, bundle),
            None => {}
        }
    }
}
