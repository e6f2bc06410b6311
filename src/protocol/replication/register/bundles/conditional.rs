//! Conditional Accepts (rule 21 of docs/protocol.md): a bundle's Prepare and Accept in one round trip, if its proposer's own replica and any
//! other are a majority.
//!
//! ```text
//!  own replica ◄─ Prepare ─ Proposer
//!       └─────── Promised ─► │ evaluate on that promise alone
//!                            ├─ conditional Accept ─► the others   nothing newer here: promise, and accept
//!                            │ ◄──────── Accepted ───────┘         otherwise: answer as to a Prepare
//!  own replica ◄─── Accept ──┘
//! ```
//!
//! The other replica completes the Prepare: it has the second promise, and can tell whether the proposer would have sent the same bundle
//! after hearing it.

use std::collections::{BTreeMap, BTreeSet};

use super::heavy::HEAVY_BYTES;
use super::resolve::{Promise, find_bases};
use super::round::{BundlePhase, BundleRound, Conditional, RoundJob, Voting};
use super::tries::{BundleTry, new_records};
use super::{Bundle, BundleBody, BundleMessage, address};
use crate::clock::Now;
use crate::cluster::membership::Quorums;
use crate::replication::register::acceptor::Acceptor;
use crate::replication::register::action::Action;
use crate::replication::register::base::round_time;
use crate::replication::register::contention::OnConflict;
use crate::replication::register::message::Refusal;
use crate::replication::register::proposer::Proposer;
use crate::store::Stored;
use crate::types::Ballot;

impl Acceptor {
    /// Promises the ballot of a conditional Accept, if its keys hold nothing newer than what its records build on. If so, the request is an
    /// ordinary Accept from here on. If not, it is a Prepare.
    pub fn promise_if_nothing_newer(&mut self, now: Now, bundle: &Bundle, stored: &[Stored]) -> bool {
        let addresses: Vec<_> = bundle.keys().map(|key| address(&bundle.shard, key)).collect();
        let holds = addresses.iter().zip(&bundle.records).zip(stored).all(|((address, (_, record)), stored)| {
            let row_or_absence = stored.row.as_ref().map_or(stored.floor, |row| row.ballot);
            let newest = self.single_key_vote_ballot(address).max(row_or_absence);
            // Only by having the very record does a replica know that a predecessor is settled (`pipeline.rs`).
            let is_fit = |base: &Ballot| newest == *base || (newest < *base && !bundle.may_follow(*base));
            record.lineage.0.first().is_some_and(is_fit)
                && self.bundles.with_intent_on(address).is_none()
                && bundle.ballot > self.ballot_to_beat(address, stored)
        });
        holds && !self.is_too_far_ahead(bundle.ballot, now) && self.promise_all(now, &addresses, bundle.ballot).is_ok()
    }
}

impl Proposer {
    /// The replicas that get this request of an [`Action::AskAll`]. `is_ready` says whether a replica knows conditional Accepts, and is
    /// likely to answer. A driver that never asks sends all requests to all replicas, and none of them is conditional.
    pub fn recipients(&mut self, request: &BundleMessage, is_ready: impl Fn(usize) -> bool) -> Vec<usize> {
        let (me, replica_set) = (self.config.me, self.electors(&request.shard));
        let replicas = replica_set.replicas.iter().copied();
        if request.body.as_conditional_accept().is_some() {
            let is_successor = self.is_successor(request.ballot());
            return replicas.filter(|replica| *replica != me && (!is_successor || is_ready(*replica))).collect();
        }
        let Some(round) = self.transactions.running.get_mut(&request.ballot()) else { return replicas.collect() };
        match (&request.body, &round.conditional) {
            (BundleBody::Prepare { .. }, Conditional::Untried)
                if round.may_be_conditional(me)
                    && (!round.predecessors.is_empty() || replicas.clone().all(is_ready)) =>
            {
                round.conditional = Conditional::AwaitsOwnPromise;
                vec![me]
            }
            (BundleBody::Prepare { .. }, _) => {
                round.conditional = Conditional::No;
                replicas.filter(|replica| !round.phase.has_agreed(*replica)).collect()
            }
            (BundleBody::Accept(_), Conditional::Confirmed) => vec![me],
            // A replica may have noted the bundle unasked (rule 27).
            (BundleBody::Learn(_), _) => replicas.filter(|replica| !round.phase.has_agreed(*replica)).collect(),
            _ => replicas.collect(),
        }
    }

    /// Handles the answer of this node's own replica to a Prepare that no other has got.
    pub(super) fn on_own_answer(&mut self, now: Now, ballot: Ballot, mut round: Box<BundleRound>, answer: BundleBody) {
        if let BundleBody::Promised { votes, bundles, .. } = answer {
            let own = Promise { votes, bundles };
            let bundle = self.try_on_own_promise(now, ballot, &mut round, &own);
            let promises = BTreeMap::from([(self.config.me, own)]);
            if let Some(bundle) = bundle {
                let voting = Voting { bundle: bundle.clone(), own_try: Some(0), agreed: BTreeSet::new() };
                (round.phase, round.conditional) = (BundlePhase::Accepting(voting), Conditional::Sent(promises));
                return self.send_bundle_request(now, ballot, round, BundleBody::conditional_accept(bundle));
            }
            round.phase = BundlePhase::Preparing(promises);
        }
        if !round.predecessors.is_empty() {
            return self.wait_for_predecessors(now, round);
        }
        round.conditional = Conditional::No;
        let body = BundleBody::Prepare { ballot, keys: round.keys.clone() };
        self.send_bundle_request(now, ballot, round, body);
    }

    /// The round's first try. `None` if another round is under way on its keys, or if a Prepare alone may answer the client.
    fn try_on_own_promise(&self, now: Now, ballot: Ballot, round: &mut BundleRound, own: &Promise) -> Option<Bundle> {
        let me = self.config.me;
        let bases = find_bases(&round.keys, &std::iter::once((me, own.votes.as_slice())), &Quorums::majority_of([me]))?;
        let bases = self.all_after_flush(&round.job.shard, round.build_on_predecessors(bases, own)?);
        if !bases.values().all(|base| base.reported_chosen) {
            return None;
        }
        let time = round_time(ballot, now);
        let outcome = self.evaluate(round, &bases, ballot, time);
        let writes: BTreeMap<_, _> =
            round.job.transaction.writes(&outcome).map(|(key, op)| (key.clone(), op)).collect();
        if writes.is_empty() {
            return None;
        }
        let records = new_records(ballot, time, bases, writes);
        let bundle = Bundle { shard: round.job.shard.clone(), id: ballot, ballot, records };
        (bundle.processing_cost() < HEAVY_BYTES).then(|| {
            round.tries.push(BundleTry { ballots: vec![ballot], outcome, took_effect: None });
            bundle
        })
    }

    /// Another replica has accepted the conditional Accept, which completes its Prepare. Only now may this node's replica vote.
    pub(super) fn on_conditional_accepted(&mut self, now: Now, round: &mut BundleRound) {
        let (BundlePhase::Accepting(voting), Conditional::Sent(_)) = (&round.phase, &round.conditional) else { return };
        let message = BundleMessage { shard: round.job.shard.clone(), body: BundleBody::Accept(voting.bundle.clone()) };
        self.actions.push(Action::AskAll { ballot: message.ballot(), message });
        round.conditional = Conditional::Confirmed;
        self.measure_step_time(now, round);
        self.start_step_timer(now, round, 0);
    }

    /// A replica has answered the conditional Accept as a Prepare, so it will never accept that message.
    pub(super) fn on_conditional_declined(
        &mut self,
        now: Now,
        ballot: Ballot,
        mut round: Box<BundleRound>,
        voter: usize,
        promise: Promise,
    ) {
        if let Conditional::Sent(promises) = &mut round.conditional {
            promises.insert(voter, promise);
            // Only if none can have the bundle is the ballot free for another one.
            if round.replica_set.replicas.iter().all(|replica| promises.contains_key(replica)) {
                round.phase = BundlePhase::Preparing(std::mem::take(promises));
                round.conditional = Conditional::No;
                round.tries.clear();
                self.measure_step_time(now, &round);
                return self.on_majority_promised(now, ballot, round);
            }
        }
        self.on_bundle_refused(now, ballot, round, voter, Refusal::Bundled, Ballot::ZERO);
    }
}

impl BundleRound {
    fn may_be_conditional(&self, me: usize) -> bool {
        let (replicas, quorums) = (&self.replica_set.replicas, &self.replica_set.quorums);
        let is_any_pair_a_quorum =
            replicas.iter().all(|other| quorums.is_met(|replica| replica == me || replica == *other) == (*other != me));
        replicas.contains(&me) && is_any_pair_a_quorum && self.job.may_be_conditional() && self.tries.is_empty()
    }
}

impl RoundJob {
    /// A job that has no home to go to takes turns with its rivals, which is fair only if their rounds are equally long.
    pub(super) fn may_be_conditional(&self) -> bool {
        self.on_conflict == OnConflict::ReturnToCaller && !self.transaction.is_read()
    }
}
