//! Learns from the replicas' own reports that a bundle is chosen or settled, without waiting for its proposer to say so (rule 27 of
//! docs/protocol.md).
//!
//! ```text
//!   home ── conditional Accept ─► replica ── Accepted ─► the home, and the other replica
//!                                    each of the three knows of two votes, and notes that the bundle is chosen
//!                                    └────── Noted ────► the home, and the learners
//! ```
//!
//! A *report* is an `Accepted` or a `Noted`. A bundle's *learners* are the nodes whose clients wait until their copy shows it. Only
//! bundles in their first round are learnt in this way, so a ballot names its bundle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Bundle, BundleBody};
use crate::cluster::placement::ReplicaSet;
use crate::replication::register::acceptor::Acceptor;
use crate::types::{Ballot, ShardId};

/// The most bundles whose reports are kept. The oldest gives way, and is then learnt from its proposer.
const TALLIES_MAX: usize = 1_024;

/// What a node may do, given the reports that it has heard.
#[derive(Debug)]
pub enum LearnerStep {
    /// Handle the bundle as if its proposer had sent a Learn.
    Note(Bundle),
    /// Make rows of its records.
    Settle(Bundle),
}

/// The reports that one node has heard in one epoch. Replicas and learners are named by their slots.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
pub struct Learner {
    tallies: BTreeMap<Ballot, Reports>,
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, Hash))]
struct Reports {
    /// By the monotonic clock.
    since: Duration,
    /// In the order of their reports.
    accepted: Vec<usize>,
    noted: BTreeSet<usize>,
    learners: BTreeSet<usize>,
    has_reported_note: bool,
}

impl Learner {
    fn reports(&mut self, now: Duration, ballot: Ballot) -> &mut Reports {
        if self.tallies.len() >= TALLIES_MAX && !self.tallies.contains_key(&ballot) {
            self.tallies.pop_first();
        }
        self.tallies.entry(ballot).or_insert_with(|| Reports { since: now, ..Reports::default() })
    }

    /// Names the learners of the bundle with this ballot.
    pub fn set_learners(&mut self, now: Duration, ballot: Ballot, learners: BTreeSet<usize>) {
        self.reports(now, ballot).learners = learners;
    }

    /// The learners of the bundle with this ballot.
    pub fn learners(&self, ballot: Ballot) -> impl Iterator<Item = usize> + Clone {
        self.tallies.get(&ballot).into_iter().flat_map(|reports| reports.learners.iter().copied())
    }

    /// The replica whose vote for this ballot was heard first.
    #[must_use]
    pub fn first_voter(&self, ballot: Ballot) -> Option<usize> {
        self.tallies.get(&ballot)?.accepted.first().copied()
    }

    /// Counts another node's message, if it is a report.
    pub fn on_report(&mut self, now: Duration, from: usize, report: &BundleBody) {
        match *report {
            BundleBody::Accepted(ballot) => {
                let accepted = &mut self.reports(now, ballot).accepted;
                accepted.extend(Some(from).filter(|from| !accepted.contains(from)));
            }
            BundleBody::Noted(ballot) => drop(self.reports(now, ballot).noted.insert(from)),
            _ => {}
        }
    }

    /// The nodes besides the proposer that get this report of the replica `me`.
    ///
    /// A learner that is a replica needs only its own note and the proposer's. Any other needs a second replica's note, which would be a
    /// message late if that replica heard of the second vote from the proposer.
    pub fn audience(&mut self, me: usize, report: &BundleBody, replica_set: &ReplicaSet) -> Vec<usize> {
        let (BundleBody::Accepted(ballot) | BundleBody::Noted(ballot)) = *report else { return Vec::new() };
        let Some(reports) = self.tallies.get_mut(&ballot) else { return Vec::new() };
        let proposer = ballot.slot().replica();
        let audience = match report {
            BundleBody::Noted(_) if !std::mem::replace(&mut reports.has_reported_note, true) => &reports.learners,
            BundleBody::Accepted(_) if me != proposer && !reports.learners.is_subset(&replica_set.replicas) => {
                &replica_set.replicas
            }
            _ => return Vec::new(),
        };
        audience.iter().copied().filter(|node| ![me, proposer].contains(node)).collect()
    }

    /// What the node `me` may do now about the bundle with this ballot, if its `acceptor` has that.
    ///
    /// Its own vote counts before it is on disk, because the note follows it in the journal. Its own note counts only once it is there.
    #[must_use]
    pub fn next_step(
        &self,
        me: usize,
        acceptor: &Acceptor,
        (shard, ballot): (&ShardId, Ballot),
        ReplicaSet { replicas, quorums }: &ReplicaSet,
    ) -> Option<LearnerStep> {
        let reports = self.tallies.get(&ballot)?;
        let held = acceptor.bundles.by_id.get(&(shard.clone(), ballot)).filter(|held| held.bundle.ballot == ballot)?;
        let has_noted = held.chosen_lsn.is_some_and(|lsn| acceptor.is_durable(lsn));
        // The proposer settles the bundle by its round, which also announces it.
        let is_own = me == ballot.slot().replica();
        if !is_own && quorums.is_met(|replica| reports.noted.contains(&replica) || (replica == me && has_noted)) {
            return Some(LearnerStep::Settle(held.bundle.clone()));
        }
        let is_chosen =
            !reports.noted.is_empty() || quorums.is_met(|replica| replica == me || reports.accepted.contains(&replica));
        (is_chosen && replicas.contains(&me) && !held.is_known_chosen()).then(|| LearnerStep::Note(held.bundle.clone()))
    }

    /// Drops the reports of a bundle that is settled, unless its learners have yet to get this node's note.
    pub fn forget(&mut self, ballot: Ballot) {
        if self.tallies.get(&ballot).is_some_and(|reports| reports.has_reported_note || reports.learners.is_empty()) {
            self.tallies.remove(&ballot);
        }
    }

    /// Drops the reports of the bundles that were first heard of before this time of the monotonic clock.
    pub fn forget_before(&mut self, before: Duration) {
        self.tallies.retain(|_, reports| reports.since >= before);
    }
}
