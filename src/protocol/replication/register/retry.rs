//! What becomes of a single-key round and its clients if a step is refused, a step times out, or a client's deadline passes. A *step* is
//! one request to the replicas (Read, Prepare or Accept) and the wait for their answers. `timing.rs` decides how long each wait is.
//!
//! A *rival* is another round on the same key, or an unfinished transaction that holds the key with a *write intent*. Rivals have two
//! consequences besides the retry, both only from the round's second failure on:
//!
//! - A write intent is settled.
//! - Updates that were submitted with `OnConflict::ReturnToCaller` are rejected, so that their caller can forward them. If they may
//!   yet take effect, the driver is told that the key is *contended*.
//!
//! One rule holds throughout: a client is rejected only if its update has certainly written nothing. Those updates are in
//! `Round::updates`, or still in the key's queue. While a write that was sent out may take effect, giving up is reported as a timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use super::action::Action;
use super::contention::{REFUSED_AS_AHEAD, contention_error, no_answer_error};
use super::message::{Address, Refusal};
use super::proposer::Proposer;
use super::round::{KeyQueue, Phase, Round, RoundStatus};
use super::updates::OpId;
use crate::clock::Now;
use crate::replication::Decision;
use crate::store::Rejection;
use crate::types::ShardId;

/// Why the replicas have refused a step.
#[derive(Clone, Copy)]
struct RefusalCauses {
    /// Every refusal is due to another round on the key.
    all_due_to_rivals: bool,
    /// Every refusal says that the ballot is too far ahead of that replica's clock.
    all_clock_ahead: bool,
    /// A replica has an unfinished transaction's write intent on the key.
    any_write_intent: bool,
}

impl RefusalCauses {
    fn of(refusals: &BTreeMap<usize, Refusal>) -> Self {
        Self {
            all_due_to_rivals: refusals.values().all(|why| why.is_due_to_rival()),
            all_clock_ahead: refusals.values().all(|why| *why == Refusal::ClockAhead),
            // `Bundled` is the refusal for a key that has a write intent.
            any_write_intent: refusals.values().any(|why| *why == Refusal::Bundled),
        }
    }
}

impl Proposer {
    /// Counts a refusal by the replica `voter`. The step fails once the remaining replicas are no majority.
    pub(super) fn on_refused(
        &mut self,
        now: Now,
        address: &Address,
        round: &mut Round,
        voter: usize,
        why: Refusal,
    ) -> RoundStatus {
        // A round that settles another replica's open vote needs that replica's answer, so its refusal ends that part of the round.
        if voter != self.config.me && round.stop_settling_vote_of(voter) == RoundStatus::Ended {
            return RoundStatus::Ended;
        }
        let Some(refusals) = round.phase.refusals_mut() else { return RoundStatus::Running };
        refusals.insert(voter, why);
        let may_agree = |voter| round.can_answer.contains(&voter) && !refusals.contains_key(&voter);
        if round.replica_set.quorums.is_met(may_agree) {
            self.shorten_wait_after_refusal(now, round, why);
            return RoundStatus::Running;
        }
        let causes = RefusalCauses::of(refusals);
        (round.was_outbid, round.was_refused) = (causes.all_due_to_rivals, true);
        self.on_step_failed(now, address, round, causes)
    }

    /// Abandons a step that too many replicas have refused, rejects the updates that are not to be retried, and backs off.
    fn on_step_failed(&mut self, now: Now, address: &Address, round: &mut Round, causes: RefusalCauses) -> RoundStatus {
        self.counts.refused += 1;
        if causes.any_write_intent {
            self.settle_intent_if_overdue(now, address, round);
        }
        round.abandon_step();
        if self.reject_non_retrying(round) == RoundStatus::Ended {
            return RoundStatus::Ended;
        }
        if round.keeps_being_outbid() && round.earlier_tries.is_some() {
            self.actions.push(Action::Contended(address.clone()));
        }
        // Clocks that disagree for a moment are worth a few retries. After those, the clients get an error that names the cause.
        if causes.all_clock_ahead && round.has_waited_for_clocks() {
            let why = Decision::Reject(Rejection::Refused(REFUSED_AS_AHEAD.to_owned()));
            self.actions.extend(round.updates.drain(..).map(|pending| Action::Decide(pending.id, why.clone())));
            if round.has_no_clients() {
                return RoundStatus::Ended;
            }
        }
        self.back_off(now, round);
        RoundStatus::Running
    }

    /// Call after abandoning a step. If rivals keep outbidding the round, rejects the updates that have `OnConflict::ReturnToCaller`.
    fn reject_non_retrying(&mut self, round: &mut Round) -> RoundStatus {
        if !round.keeps_being_outbid() {
            return RoundStatus::Running;
        }
        let rejected = round.remove_non_retrying();
        let were_last_clients = !rejected.is_empty() && round.has_no_clients();
        self.returned.extend(&rejected);
        self.actions.extend(rejected.into_iter().map(|id| Action::Decide(id, Decision::Reject(contention_error()))));
        if were_last_clients { RoundStatus::Ended } else { RoundStatus::Running }
    }

    /// Advances time: ends the updates whose deadline has passed, and retries the rounds whose step or back-off is over.
    pub fn on_tick(&mut self, now: Now) {
        self.tick_transactions(now);
        let due = self.keys.iter().filter(|(_, queue)| queue.due_at() <= now.monotonic);
        let due: Vec<Address> = due.map(|(address, _)| address.clone()).collect();
        for address in due {
            self.end_expired_updates(now, &address);
            let Some(queue) = self.keys.get_mut(&address) else { continue };
            let Some(mut round) = queue.round.take_if(|round| round.step_deadline <= now.monotonic) else { continue };
            match self.retry(now, &address, &mut round) {
                RoundStatus::Running => self.put_back(&address, round),
                RoundStatus::Ended => self.on_round_ended(&address),
            }
        }
    }

    /// The times of the monotonic clock from which on [`Proposer::on_tick`] has something to do, one for each key and transaction.
    pub fn deadlines(&self) -> impl Iterator<Item = Duration> {
        self.keys.values().map(KeyQueue::due_at).chain(self.transaction_deadlines())
    }

    /// Sends another Prepare, because a step got too few answers in time, or because a back-off is over.
    fn retry(&mut self, now: Now, address: &Address, round: &mut Round) -> RoundStatus {
        let has_timed_out = !matches!(round.phase, Phase::BackingOff);
        if has_timed_out {
            (round.was_outbid, round.was_refused) = (round.is_blocked_by_rivals(), false);
            round.timeouts += 1;
        }
        // One replica has a write intent, and another does not answer. That may be the intent's proposer, so the intent is overdue.
        let causes = round.phase.refusals_mut().map(|refusals| RefusalCauses::of(refusals));
        if let Some(causes) = causes.filter(|causes| causes.any_write_intent) {
            round.retries += 1;
            return self.on_step_failed(now, address, round, causes);
        }
        if round.is_waiting_for_promises() {
            round.retries += 1;
            // Repeat the same ballot, so that a late answer to the first Prepare counts for this one too.
            self.send_prepare(now, address, round);
            return RoundStatus::Running;
        }
        round.abandon_step();
        if has_timed_out && self.reject_non_retrying(round) == RoundStatus::Ended {
            return RoundStatus::Ended;
        }
        round.retries += 1;
        self.begin_prepare(now, address, round);
        RoundStatus::Running
    }

    /// Ends the key's updates whose deadline has passed: as a timeout if their write may take effect, and otherwise as a rejection.
    fn end_expired_updates(&mut self, now: Now, address: &Address) {
        let rejection = Decision::Reject(self.why_update_expired(address));
        let Some(queue) = self.keys.get_mut(address) else { return };
        let late = queue.waiting.iter().filter(|pending| pending.deadline <= now.monotonic);
        let mut unwritten: Vec<OpId> = late.map(|pending| pending.id).collect();
        queue.waiting.retain(|pending| pending.deadline > now.monotonic);
        if let Some(round) = &mut queue.round {
            let expired = round.remove_expired(now.monotonic);
            self.actions.extend(expired.maybe_written.into_iter().map(|id| Action::Decide(id, Decision::Timeout)));
            unwritten.extend(expired.unwritten);
        }
        self.actions.extend(unwritten.into_iter().map(|id| Action::Decide(id, rejection.clone())));
        let has_ended = match &queue.round {
            Some(round) => round.has_no_clients(),
            None => queue.waiting.is_empty(),
        };
        if has_ended {
            queue.round = None;
            self.on_round_ended(address);
        }
    }

    /// The rejection for an update of this key whose deadline has passed before it wrote anything.
    fn why_update_expired(&self, address: &Address) -> Rejection {
        let round = self.keys.get(address).and_then(|queue| queue.round.as_ref());
        // Without a majority nobody can settle a write intent, so one that blocks the round is no sign of other writers.
        if round.is_some_and(|round| round.was_outbid) && self.check_quorum(&address.shard).is_ok() {
            return contention_error();
        }
        let was_refused = round.is_some_and(|round| round.was_refused || matches!(round.phase, Phase::BackingOff));
        self.deadline_rejection(&address.shard, was_refused)
    }

    /// The rejection for a client whose deadline has passed although no rival outbid its round. Either too few replicas are reachable,
    /// or the round `was_refused` for another reason, or the answers came too late.
    pub(super) fn deadline_rejection(&self, shard: &ShardId, was_refused: bool) -> Rejection {
        match self.check_quorum(shard) {
            Err(no_quorum) => no_quorum,
            Ok(()) if was_refused => Rejection::NoQuorum(format!(
                "too many replicas of {shard} refuse to vote; `outrigger status` says why. Nothing was stored"
            )),
            Ok(()) => no_answer_error(),
        }
    }
}
