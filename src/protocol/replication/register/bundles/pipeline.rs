//! Pipelined bundles (rule 29 of docs/protocol.md): a proposer sends its next bundle while the one before, its *predecessor*, is chosen and
//! not yet settled.
//!
//! ```text
//!   proposer: notes the predecessor, syncs
//!       ├─ conditional Accept of the successor ─► a replica: notes the predecessor, which settles it; votes; syncs once
//!       │◄──────────────── Noted, Accepted ──────────┘
//! ```
//!
//! The successor does not name its predecessors, because the lineages of its records do.

use std::collections::{BTreeMap, BTreeSet};

use super::Bundle;
use super::resolve::Promise;
use super::round::{BundlePhase, BundleRound, Conditional, RoundJob};
use super::waiting::BlockedKeys;
use crate::clock::Now;
use crate::replication::register::acceptor::Acceptor;
use crate::replication::register::base::Base;
use crate::replication::register::proposer::Proposer;
use crate::types::{Ballot, Key};

impl Acceptor {
    /// The bundles that a conditional Accept builds on, and that are unsettled here. The Accept stands for a Learn of each. Its proposer
    /// has noted them, so each is settled if this replica [has noted it](Self::has_noted) too.
    #[must_use]
    pub fn predecessors(&self, successor: &Bundle) -> Vec<Bundle> {
        let bases = successor.records.iter().filter_map(|(_, record)| record.base());
        let bases: BTreeSet<_> = bases.filter(|base| successor.may_follow(*base)).collect();
        let held = |base| self.unsettled_bundle(&successor.shard, base).filter(|held| held.ballot == base).cloned();
        bases.into_iter().filter_map(held).collect()
    }

    /// Whether the note of this unsettled bundle is in the journal, or on its way there. All that follows from settling it waits for the note.
    #[must_use]
    pub fn has_noted(&self, bundle: &Bundle) -> bool {
        self.bundles.by_id.get(&(bundle.shard.clone(), bundle.id)).is_some_and(|held| held.is_known_chosen())
    }
}

impl Proposer {
    /// Lets later transactions build on the bundle of this ballot, if a conditional Accept has got it chosen, and this node's replica has
    /// noted it. Returns the bundle the first time. Call it only if all replicas know this rule.
    pub fn allow_successors(&mut self, now: Now, ballot: Ballot) -> Option<Bundle> {
        let round = self.transactions.running.get_mut(&ballot)?;
        let (BundlePhase::Learning(voting), Conditional::Confirmed) = (&round.phase, &round.conditional) else {
            return None;
        };
        let bundle = voting.agreed.contains(&self.config.me).then(|| voting.bundle.clone())?;
        round.conditional = Conditional::AllowsSuccessors;
        self.begin_waiting(now);
        Some(bundle)
    }

    /// Whether the round of this ballot has begun before its predecessors were settled.
    pub fn is_successor(&self, ballot: Ballot) -> bool {
        self.transactions.running.get(&ballot).is_some_and(|round| !round.predecessors.is_empty())
    }

    /// The ballots of the rounds that have keys of this job, if it may begin before they end. The jobs `ahead` of it go first.
    pub(super) fn predecessors_for(&self, job: &RoundJob, ahead: &BlockedKeys) -> Option<Vec<Ballot>> {
        if !job.may_be_successor || ahead.has_key_of(job) {
            return None;
        }
        let shares_a_key = |other: &RoundJob| other.shard == job.shard && job.keys.iter().any(|key| other.has_key(key));
        let rounds = self.transactions.running.iter().filter(|(_, round)| shares_a_key(&round.job));
        let ballots: Vec<_> =
            rounds.map(|(ballot, round)| round.allows_successors().then_some(*ballot)).collect::<Option<_>>()?;
        // Updates of single keys wait for a moment between two transactions, which a pipeline would never leave them.
        (!ballots.is_empty() && !job.addresses().any(|address| self.has_updates_for(&address))).then_some(ballots)
    }

    /// Whether a job with free keys lets the round of a single key begin first. In a pipeline, the next job is always there before that round.
    pub(super) fn has_to_yield_to_updates(&self, job: &RoundJob) -> bool {
        let is_about_to_begin = |address| self.keys.get(&address).is_some_and(|queue| queue.round.is_none());
        job.may_be_conditional() && !self.keys.is_empty() && job.addresses().any(is_about_to_begin)
    }

    /// Call it when a single-key round has begun, or when updates may have ended without one.
    pub(in crate::replication::register) fn resume_after_updates(&mut self, now: Now) {
        if std::mem::take(&mut self.transactions.yields_to_updates) {
            self.begin_waiting(now);
        }
    }

    /// Ends a successor's round that has sent nothing, and cannot have a conditional Accept. Its job begins again once its keys are free,
    /// because a Prepare would find the predecessors open, and have them voted on a second time.
    pub(super) fn wait_for_predecessors(&mut self, now: Now, round: Box<BundleRound>) {
        self.free_keys(now, &round);
        self.transactions.waiting.push_front(RoundJob { may_be_successor: false, ..round.job });
        self.begin_waiting(now);
    }
}

impl BundleRound {
    fn allows_successors(&self) -> bool {
        matches!((&self.phase, &self.conditional), (BundlePhase::Learning(_), Conditional::AllowsSuccessors))
    }

    /// Lays the records of the predecessors over the `bases` of the `own` replica's promise. `None` if that reports any other bundle.
    pub(super) fn build_on_predecessors(
        &self,
        mut bases: BTreeMap<Key, Base>,
        own: &Promise,
    ) -> Option<BTreeMap<Key, Base>> {
        for (bundle, _) in &own.bundles {
            if !self.predecessors.contains(&bundle.ballot) {
                return None;
            }
            bundle.replace_older(&mut bases);
        }
        Some(bases)
    }
}
