//! The proposer's steps in a round over several keys (rule 14 of docs/protocol.md). A round does one *job*: it runs a client's transaction,
//! or it settles a *bundle*, the records of one transaction, that was left unfinished.
//!
//! A read-only transaction tries a plain Read first, which is answered by `Held`. Otherwise a round has three steps:
//!
//! 1. Prepare: a majority promises, and reports each key's record (its *base*) and any unsettled bundle that has a *write intent* on it.
//! 2. Accept: the majority votes for such a bundle, if that may be chosen. If there is none, it votes for a *try*: one evaluation of the
//!    transaction on the bases.
//! 3. Learn: the majority notes on disk that the bundle is chosen, and answers `Noted`. The bundle is then *settled*, and becomes rows.
//!
//! `conditional.rs` does the first two in one round trip, where it can. `pipeline.rs` lets the next round begin during the third.
//!
//! A handler takes the round out of `transactions.running`, and puts it back unless it has ended. This file has the steps that succeed.
//! `scheduling.rs` begins and ends rounds, `retry.rs` handles refusals and timeouts, and `timing.rs` decides how long to wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::claims::is_contested;
use super::heavy::{BUNDLE_BYTES_MAX, too_large_error};
use super::resolve::{BaseState, Promise, Resolved, resolve, snapshot};
use super::round::{BundlePhase, BundleRound, Conditional, Purpose, ValueLoad, Voting};
use super::tries::{self, BundleTry, new_records};
use super::{Bundle, BundleBody, BundleMessage, address};
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::register::action::Action;
use crate::replication::register::base::{Base, round_time};
use crate::replication::register::proposer::Proposer;
use crate::replication::register::tries::TrySearch;
use crate::replication::register::updates::OpId;
use crate::store::transaction::TransactionOutcome;
use crate::types::{Ballot, Key, RoundKind};

/// How many Reads a read-only transaction sends before it falls back to a Prepare, which holds up writers.
const READS_MAX: u32 = 4;

impl Proposer {
    pub(super) fn begin_bundle_read(&mut self, now: Now, mut round: Box<BundleRound>) {
        let ballot = self.clock.issue(now.wall);
        round.phase = BundlePhase::Reading(BTreeMap::new());
        let body = BundleBody::Read { round: ballot, keys: round.keys.clone() };
        self.send_bundle_request(now, ballot, round, body);
    }

    /// Starts the round over: gives up its claim, if it has one, and sends a Prepare.
    pub(super) fn begin_bundle_prepare(&mut self, now: Now, mut round: Box<BundleRound>) {
        self.release_claim(&mut round);
        self.send_bundle_prepare(now, round);
    }

    /// Sends a Prepare at a new ballot. A large round's Prepare also *claims* its keys, so that acceptors refuse other rounds on them
    /// (`claims.rs`).
    pub(super) fn send_bundle_prepare(&mut self, now: Now, mut round: Box<BundleRound>) {
        let kind = if round.may_claim() { RoundKind::Claim } else { RoundKind::Bundle };
        let claims_a_shared_key = |other: &BundleRound| other.claim.is_some() && other.shares_a_key_with(&round);
        if kind == RoundKind::Claim && self.transactions.running.values().any(|other| claims_a_shared_key(other)) {
            // Another round of this node claims one of the keys. Wait for it, because acceptors cannot tell two claims of one node apart.
            let unused_ballot = self.clock.issue(now.wall);
            return self.back_off_bundle(now, unused_ballot, round);
        }
        let ballot = self.clock.issue_for(kind, now.wall);
        round.claim = (kind == RoundKind::Claim).then_some(ballot);
        round.phase = BundlePhase::Preparing(BTreeMap::new());
        if !matches!(round.conditional, Conditional::Untried) {
            round.conditional = Conditional::No;
        }
        let body = BundleBody::Prepare { ballot, keys: round.keys.clone() };
        self.send_bundle_request(now, ballot, round, body);
    }

    /// Asks for votes on the bundle. `own_try` is the index of the round's try that it is, or `None` for another proposer's bundle.
    fn send_bundle_accept(
        &mut self,
        now: Now,
        ballot: Ballot,
        mut round: Box<BundleRound>,
        bundle: Bundle,
        own_try: Option<usize>,
    ) {
        round.phase = BundlePhase::Accepting(Voting { bundle: bundle.clone(), own_try, agreed: BTreeSet::new() });
        self.send_bundle_request(now, ballot, round, BundleBody::Accept(bundle));
    }

    /// Queues the request of the round's next step, sets its timeout, and puts the round back among the running ones under `ballot`.
    pub(super) fn send_bundle_request(
        &mut self,
        now: Now,
        ballot: Ballot,
        mut round: Box<BundleRound>,
        body: BundleBody,
    ) {
        round.can_answer = Arc::clone(&self.reachable);
        round.refused.clear();
        (round.rival_refusal, round.value_load) = (None, ValueLoad::NotAsked);
        let message = BundleMessage { shard: round.job.shard.clone(), body };
        self.start_step_timer(now, &mut round, message.transfer_cost());
        if matches!(message.body, BundleBody::Read { .. }) || !self.awaits_flush(&message.shard) {
            self.actions.push(Action::AskAll { ballot, message });
        }
        self.transactions.running.insert(ballot, round);
    }

    /// Handles an answer from the replica numbered `voter`.
    pub fn on_bundle_message(&mut self, now: Now, voter: usize, message: BundleMessage) {
        let ballot = message.ballot();
        if let BundleBody::Refused { above, .. } = &message.body {
            // Move the clock past the ballot that won, so that the next ballot is higher.
            let _ = self.clock.merge(*above, now.wall);
        }
        let Some(mut round) = self.transactions.running.remove(&ballot) else { return };
        self.extend_step_for_large_answer(now, &mut round, message.transfer_cost());
        // A round that settles the write intent of one particular replica needs that replica's promise, in addition to a majority.
        let required_replica = round.required_replica();
        if matches!(message.body, BundleBody::Accepted(_)) {
            self.on_conditional_accepted(now, &mut round);
        }
        match (message.body, &mut round.phase) {
            (answer, BundlePhase::Preparing(_))
                if matches!(round.conditional, Conditional::AwaitsOwnPromise) && voter == self.config.me =>
            {
                return self.on_own_answer(now, ballot, round, answer);
            }
            (BundleBody::Promised { votes, bundles, .. }, BundlePhase::Accepting(_))
                if matches!(round.conditional, Conditional::Sent(_) | Conditional::Confirmed)
                    && voter != self.config.me =>
            {
                return self.on_conditional_declined(now, ballot, round, voter, Promise { votes, bundles });
            }
            (BundleBody::Held { votes, .. }, BundlePhase::Reading(replies)) => {
                replies.insert(voter, votes);
                return self.try_answer_read(now, ballot, round);
            }
            (BundleBody::Promised { votes, bundles, .. }, BundlePhase::Preparing(promises)) => {
                promises.insert(voter, Promise { votes, bundles });
                let has_promised = |voter| promises.contains_key(&voter);
                if round.replica_set.quorums.is_met(has_promised) && required_replica.is_none_or(has_promised) {
                    self.measure_step_time(now, &round);
                    return self.on_majority_promised(now, ballot, round);
                }
            }
            (BundleBody::Accepted(_), BundlePhase::Accepting(voting)) => {
                voting.agreed.insert(voter);
                if round.replica_set.quorums.is_met(|voter| voting.agreed.contains(&voter)) {
                    // The bundle is chosen.
                    round.accepted_by = std::mem::take(&mut voting.agreed);
                    let (bundle, own_try) = (voting.bundle.clone(), voting.own_try);
                    round.phase =
                        BundlePhase::Learning(Voting { bundle: bundle.clone(), own_try, agreed: BTreeSet::new() });
                    return self.send_bundle_request(now, ballot, round, BundleBody::Learn(bundle));
                }
            }
            (BundleBody::Accepted(_), BundlePhase::Learning(_)) => drop(round.accepted_by.insert(voter)),
            (BundleBody::Noted(_), BundlePhase::Learning(voting)) => {
                voting.agreed.insert(voter);
                if round.replica_set.quorums.is_met(|voter| voting.agreed.contains(&voter)) {
                    return self.on_settled(now, round);
                }
            }
            (BundleBody::Refused { why, above, .. }, phase)
                if !matches!(phase, BundlePhase::BackingOff) && !phase.has_agreed(voter) =>
            {
                return self.on_bundle_refused(now, ballot, round, voter, why, above);
            }
            _ => {}
        }
        self.transactions.running.insert(ballot, round);
    }

    /// Answers a read-only transaction as soon as a majority agrees on what its keys hold. This needs no promises.
    pub(super) fn try_answer_read(&mut self, now: Now, ballot: Ballot, round: Box<BundleRound>) {
        let Some(mut round) = self.unless_loading(ballot, round) else { return };
        let BundlePhase::Reading(replies) = &round.phase else { return };
        if let Some(bases) = snapshot(&round.keys, replies, &round.replica_set.quorums) {
            let bases = self.all_after_flush(&round.job.shard, bases);
            let time = round_time(ballot, now);
            if bases.values().any(|base| base.has_expired(time)) {
                // The deletion of an expired value has to be written (rule 15 of docs/protocol.md).
                return self.begin_bundle_prepare(now, round);
            }
            let outcome = self.evaluate(&round, &bases, ballot, time);
            return self.answer_without_vote(now, &round, &bases, outcome);
        }
        // No agreement yet. Wait for the remaining answers. With all of them in, read again, and in the end fall back to a Prepare.
        let mut asked = round.replica_set.replicas.intersection(&round.can_answer);
        let have_all_answered = asked.all(|voter| replies.contains_key(voter) || round.refused.contains(voter));
        if !have_all_answered {
            self.transactions.running.insert(ballot, round);
        } else if round.was_outbid && round.may_return() {
            // A replica says that transactions keep the keys busy. Their home can read between two, but a Prepare would fight with all.
            self.return_to_caller(now, &round);
        } else if round.retries + 1 < READS_MAX {
            round.retries += 1;
            self.begin_bundle_read(now, round);
        } else {
            round.retries = 0;
            self.begin_bundle_prepare(now, round);
        }
    }

    /// Takes the next step after a Prepare.
    pub(super) fn on_majority_promised(&mut self, now: Now, ballot: Ballot, round: Box<BundleRound>) {
        let Some(mut round) = self.unless_loading(ballot, round) else { return };
        let BundlePhase::Preparing(promises) = &round.phase else { return };
        let resolved = resolve(&round.keys, promises, &round.replica_set.quorums);
        round.has_contested_bundle = matches!(
            &resolved,
            Some(Resolved::MustComplete(found, _) | Resolved::NeedsMoreKeys { latest: found, .. }) if is_contested(found)
        );
        match resolved {
            Some(Resolved::MustComplete(..)) if round.has_contested_bundle && round.claim.is_none() => {
                self.begin_bundle_prepare(now, round);
            }
            Some(Resolved::Ready(base_state)) => self.run_transaction(now, ballot, round, base_state),
            Some(Resolved::MustComplete(found, base_state)) => {
                self.complete_bundle(now, ballot, round, &found, base_state);
            }
            // A bundle that may be chosen has keys that were not prepared. Prepare again with them, if they fit into one round.
            Some(Resolved::NeedsMoreKeys { all_keys, latest }) => {
                if all_keys.len() <= self.transactions.keys_max_for(&round.job, latest.records.len()) {
                    round.keys = all_keys.into_iter().collect();
                    self.begin_bundle_prepare(now, round);
                } else if self.may_yield(&round, &latest) {
                    // Too many keys for one round. The job waits while another one deals with the latest bundle alone.
                    self.yield_to(now, round, &latest);
                } else {
                    self.back_off_bundle(now, ballot, round);
                }
            }
            // No replica has sent a value that is needed.
            None => self.back_off_bundle(now, ballot, round),
        }
    }

    /// The Prepare has found a bundle that may be chosen, so that is voted on first. It may be one of this round's own tries.
    fn complete_bundle(
        &mut self,
        now: Now,
        ballot: Ballot,
        mut round: Box<BundleRound>,
        found: &Bundle,
        base_state: BaseState,
    ) {
        let bases = self.adopt_base_state(&round, base_state);
        // If the bases prove that an earlier try took effect, the client's answer does not depend on the bundle that was found.
        if let Some(outcome) = tries::proven_answer(&round.tries, &bases) {
            return self.answer_without_vote(now, &round, &bases, outcome);
        }
        // Forget the tries that can no longer take effect. The bundle may be one of those that remain.
        tries::drop_superseded(&mut round.tries, &bases);
        let own_try = round.tries.iter().position(|attempt| attempt.is_bundle(found));
        if let Some(attempt) = own_try.and_then(|index| round.tries.get_mut(index)) {
            attempt.ballots.push(ballot);
        }
        let bundle = found.reproposed_at(ballot, self.config.electorate.flushes());
        self.send_bundle_accept(now, ballot, round, bundle, own_try);
    }

    /// Returns the bases of the transaction's own keys. Also announces the settled bundles that some replicas still report as unsettled.
    fn adopt_base_state(&mut self, round: &BundleRound, base_state: BaseState) -> BTreeMap<Key, Base> {
        let BaseState { mut bases, settled_bundles, .. } = base_state;
        let announce = |bundle| Action::Settled { bundle, noted: BTreeSet::new(), ended: None };
        self.actions.extend(settled_bundles.into_iter().map(announce));
        // Leave out the other keys. If every round wrote them again, their lineages would soon be too short to show any try's outcome.
        bases.retain(|key, _| round.job.has_key(key));
        self.all_after_flush(&round.job.shard, bases)
    }

    /// No bundle is in the way. Evaluates the transaction on what its keys hold, and asks for votes on the result if need be.
    fn run_transaction(&mut self, now: Now, ballot: Ballot, mut round: Box<BundleRound>, base_state: BaseState) {
        let certainty = BaseCertainty { are_final: base_state.is_certain, are_of_one_moment: base_state.is_snapshot };
        let bases = self.adopt_base_state(&round, base_state);
        let time = round_time(ballot, now);
        let earlier_tries = tries::search(&round.tries, &bases);
        let (outcome, writes) = match earlier_tries {
            // An earlier try may or may not have taken effect, so evaluating again could apply the transaction twice.
            TrySearch::Unknown => return self.end_job(now, &round, Some(Decision::Timeout)),
            // An earlier try took effect, so its writes are already there.
            TrySearch::TookEffect(index) => match round.tries.get(index) {
                Some(attempt) => (attempt.outcome.clone(), BTreeMap::new()),
                None => return,
            },
            // No try has taken effect, so the transaction is evaluated anew.
            TrySearch::NoneInBase => {
                let outcome = self.evaluate(&round, &bases, ballot, time);
                let writes = round.job.transaction.writes(&outcome).map(|(key, op)| (key.clone(), op)).collect();
                (outcome, writes)
            }
        };
        let took_effect = matches!(earlier_tries, TrySearch::TookEffect(_));
        if writes.is_empty() && !needs_vote_without_writes(&round, ballot, time, &bases, certainty, took_effect) {
            return self.answer_without_vote(now, &round, &bases, outcome);
        }

        let records = new_records(ballot, time, bases, writes);
        let bundle = Bundle { shard: round.job.shard.clone(), id: ballot, ballot, records };
        if bundle.payload_bytes() > BUNDLE_BYTES_MAX && round.job.has_client() {
            // A rejection says that nothing was written, which is certain only if no try was sent.
            let decision = if round.tries.is_empty() {
                Decision::Reject(too_large_error(bundle.payload_bytes()))
            } else {
                Decision::Timeout
            };
            return self.end_job(now, &round, Some(decision));
        }
        let own_try = round.tries.len();
        round.tries.push(BundleTry { ballots: vec![ballot], outcome, took_effect: None });
        self.send_bundle_accept(now, ballot, round, bundle, Some(own_try));
    }

    pub(super) fn evaluate(
        &self,
        round: &BundleRound,
        bases: &BTreeMap<Key, Base>,
        ballot: Ballot,
        time: i64,
    ) -> TransactionOutcome {
        let before = bases.iter().map(|(key, base)| (key.clone(), (base.row(), base.version()))).collect();
        round.job.transaction.evaluate_at(&before, ballot, time, self.config.value_bytes_max)
    }

    /// Answers from records that are already chosen, and commits them here, so that later local reads are no older.
    fn answer_without_vote(
        &mut self,
        now: Now,
        round: &BundleRound,
        bases: &BTreeMap<Key, Base>,
        outcome: TransactionOutcome,
    ) {
        for (key, base) in bases {
            let no_single_key_clients = Vec::new();
            self.answer_from_chosen(&address(&round.job.shard, key), base, no_single_key_clients);
        }
        self.end_job(now, round, Some(Decision::Accept(outcome)));
    }

    /// A majority has noted that the bundle is chosen.
    fn on_settled(&mut self, now: Now, mut round: Box<BundleRound>) {
        let BundlePhase::Learning(voting) = std::mem::replace(&mut round.phase, BundlePhase::BackingOff) else {
            return;
        };
        let own_try = voting.own_try.and_then(|index| round.tries.get(index));
        let is_own_bundle = own_try.is_some();
        let client_answer = match round.job.purpose {
            Purpose::Client(id) => own_try.map(|attempt| (id, attempt.outcome.clone())),
            Purpose::Settle { .. } => None,
        };
        let mut noted = voting.agreed;
        noted.extend(&round.accepted_by);
        self.actions.push(Action::Settled { bundle: voting.bundle, noted, ended: client_answer });
        if is_own_bundle {
            self.end_job(now, &round, None);
        } else {
            // That was another proposer's bundle. The round starts over with its own keys.
            round.keys = round.job.keys.to_vec();
            round.stop_claiming_to_settle();
            self.begin_bundle_prepare(now, round);
        }
    }

    /// Learns that another node has settled this bundle. If it is a try of a round that is backing off, that round ends without another
    /// Prepare, which would outbid the other node's next round. Returns the answer to give the client once the bundle is visible here.
    pub fn on_settled_elsewhere(&mut self, now: Now, bundle: &Bundle) -> Option<(OpId, TransactionOutcome)> {
        let running = &mut self.transactions.running;
        let (ballot, answer) =
            running.iter().find_map(|(ballot, round)| Some((*ballot, round.answer_if_own_try(bundle)?)))?;
        let round = running.remove(&ballot)?;
        self.end_job(now, &round, None);
        Some(answer)
    }
}

/// What the promises have shown about a round's bases.
#[derive(Clone, Copy)]
struct BaseCertainty {
    /// All bases are chosen, and no key has a write intent that another proposer might still complete.
    are_final: bool,
    /// The keys held these bases together, at one moment.
    are_of_one_moment: bool,
}

/// Whether a round that has nothing to write must still have a bundle chosen at `ballot`. `took_effect` says that one of the round's
/// earlier tries did.
fn needs_vote_without_writes(
    round: &BundleRound,
    ballot: Ballot,
    time: i64,
    bases: &BTreeMap<Key, Base>,
    certainty: BaseCertainty,
    took_effect: bool,
) -> bool {
    // The answer would rest on records that may yet be replaced.
    if !certainty.are_final {
        return true;
    }
    // A client's answer must reflect the keys at one moment. The answer of a try that took effect already does.
    if round.job.has_client() && !took_effect && !certainty.are_of_one_moment {
        return true;
    }
    // An earlier try could still take effect, until a newer bundle rules it out.
    if !took_effect && !round.tries.is_empty() {
        return true;
    }
    // The job is to remove another bundle's write intents, which takes a record above that bundle on each key.
    if let Some(bundle_ballot) = round.job.clears_bundle
        && bases.values().any(|base| base.ballot < bundle_ballot)
    {
        return true;
    }
    // The deletion of an expired or flushed value has to be written.
    bases.values().any(|base| base.due_write(ballot, time).is_some())
}
