//! What becomes of a round over several keys if a step is refused or times out, its deadline passes, or the replicas change.
//!
//! - A *step* is one request to the replicas (Read, Prepare, Accept or Learn) and the wait for their answers.
//! - A *try* is one evaluation of the transaction that was sent out for votes. A rejection tells the client that nothing was written. So
//!   while a try may take effect, giving up is reported as a timeout.
//! - A *rival* is another round on one of the keys. It *outbids* this round with a higher ballot.
//! - A round is *heavy* if its messages have 1 MiB or more.
//! - A *claim* reserves a round's keys on the acceptors, which then refuse rivals (`claims.rs`).
//! - A round that settles the write intent of one particular replica needs the answer of that *required replica*.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::round::{BundlePhase, BundleRound, Purpose, RoundJob};
use super::tries::BundleTry;
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::register::action::Action;
use crate::replication::register::contention::{OnConflict, check_quorum, contention_error};
use crate::replication::register::message::Refusal;
use crate::replication::register::proposer::Proposer;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::types::{Ballot, RoundKind};

impl Proposer {
    /// Counts a refusal by the replica `voter`. A retry needs a ballot above `ballot_to_exceed`.
    pub(super) fn on_bundle_refused(
        &mut self,
        now: Now,
        ballot: Ballot,
        mut round: Box<BundleRound>,
        voter: usize,
        why: Refusal,
        ballot_to_exceed: Ballot,
    ) {
        round.refused.insert(voter);
        if matches!(round.phase, BundlePhase::Reading(_)) {
            round.was_outbid |= why == Refusal::Outbid;
            return self.try_answer_read(now, ballot, round);
        }
        // Otherwise a node that loses its very first round would not know for how long to back off.
        if voter != self.config.me && round.retries == 0 {
            self.measure_step_time(now, &round);
        }
        let is_required_replica = round.required_replica() == Some(voter);
        if is_required_replica && voter != self.config.me && matches!(round.phase, BundlePhase::Preparing(_)) {
            // The round was to settle that replica's vote. Either the vote is no longer open, or the replica will ask again.
            return self.end_job(now, &round, None);
        }
        // A round that its own node refuses must not wait for the others while its claim blocks other rounds. Another required replica
        // has given its promise by now, and is ahead in time, so it refuses every Accept.
        let blocks_others_in_vain = is_required_replica && voter == self.config.me && round.claim.is_some();
        if !round.may_succeed() || blocks_others_in_vain {
            return self.on_bundle_step_failed(now, ballot, round, why, ballot_to_exceed);
        }
        // A replica that lacks the records of a Learn names no ballot. That is no sign of a rival.
        if ballot_to_exceed > Ballot::ZERO || !matches!(round.phase, BundlePhase::Learning(_)) {
            self.shorten_bundle_wait_after_refusal(now, &mut round, why, ballot_to_exceed);
        }
        self.transactions.running.insert(ballot, round);
    }

    /// The current step cannot succeed. The round prepares again at once, ends, or backs off.
    fn on_bundle_step_failed(
        &mut self,
        now: Now,
        ballot: Ballot,
        mut round: Box<BundleRound>,
        why: Refusal,
        ballot_to_exceed: Ballot,
    ) {
        let is_first_claim = round.claim.is_some() && round.previous_claim.is_none();
        if why == Refusal::Outbid && is_first_claim && matches!(round.phase, BundlePhase::Preparing(_)) {
            // A large Prepare is slow, so on a busy key it is always outbid by the time it arrives. Its claim still keeps rivals away, so
            // prepare again at once, without giving the claim up.
            round.previous_claim = round.claim.take();
            return self.send_bundle_prepare(now, round);
        }
        (round.was_outbid, round.was_refused) = (why.is_due_to_rival(), true);
        if !round.was_outbid {
            // No rival caused the failure, so a claim would not help, and would block other nodes that might succeed.
            round.stop_claiming_to_settle();
            return self.back_off_bundle(now, ballot, round);
        }
        // A replica that has just restarted also answers `Outbid`, although there is no rival. The ballot that it names is ahead of the
        // clock. So a first failure proves a rival only if that ballot is a transaction's, and is not in the future.
        let is_rival_ballot = ballot_to_exceed.kind() == RoundKind::Bundle && ballot_to_exceed.nanos() <= now.wall;
        let has_rival = round.retries > 0 || is_rival_ballot;
        if has_rival && round.may_return() {
            return self.return_to_caller(now, &round);
        }
        // The round has to stay. Further transactions on its keys, of any node, must not join the duel.
        if has_rival && round.job.on_conflict == OnConflict::ReturnToCaller && !round.job.transaction.is_read() {
            self.actions.extend(round.job.addresses().map(Action::Contended));
        }
        self.back_off_bundle(now, ballot, round);
    }

    pub(super) fn return_to_caller(&mut self, now: Now, round: &BundleRound) {
        if let Purpose::Client(id) = round.job.purpose {
            self.returned.insert(id);
        }
        self.end_job(now, round, Some(Decision::Reject(contention_error())));
    }

    /// Advances time for the transactions: see [`Proposer::on_tick`].
    pub(in crate::replication::register) fn tick_transactions(&mut self, now: Now) {
        if self.transactions.is_idle() {
            return;
        }
        self.reject_late_waiting_jobs(now);
        self.resume_after_updates(now);
        let due = self.transactions.running.iter().filter(|(_, round)| round.due_at() <= now.monotonic);
        let due: Vec<Ballot> = due.map(|(ballot, _)| *ballot).collect();
        for ballot in due {
            let Some(mut round) = self.transactions.running.remove(&ballot) else { continue };
            if round.ends_at() <= now.monotonic {
                let decision = self.decision_on_giving_up(&mut round);
                self.end_or_prolong(now, ballot, round, decision);
                continue;
            }
            // Another Prepare would only outbid the winner's next round.
            if round.has_lost_to_rival() {
                self.return_to_caller(now, &round);
                continue;
            }
            // Either a back-off has ended, or a step got too few answers in time. Only the latter counts as a timeout.
            if !round.is_backing_off() {
                round.timeouts += 1;
                // The rival is at work, whether or not the missing replica is dead.
                if let Some((why, ballot_to_exceed)) = round.rival_refusal {
                    self.on_bundle_step_failed(now, ballot, round, why, ballot_to_exceed);
                    continue;
                }
                round.retries += 1;
                (round.was_outbid, round.was_refused) = (false, false);
            }
            self.begin_bundle_prepare(now, round);
        }
    }

    /// The times at which `tick_transactions` has something to do.
    pub(in crate::replication::register) fn transaction_deadlines(&self) -> impl Iterator<Item = Duration> {
        let waiting = self.transactions.waiting.iter().map(|job| job.deadline);
        self.transactions.running.values().map(|round| round.due_at()).chain(waiting)
    }

    /// Rejects the transactions whose deadline has passed while they waited for their keys.
    fn reject_late_waiting_jobs(&mut self, now: Now) {
        let is_late = |job: &RoundJob| job.deadline <= now.monotonic;
        let (late, waiting): (VecDeque<_>, _) =
            std::mem::take(&mut self.transactions.waiting).into_iter().partition(is_late);
        self.transactions.waiting = waiting;
        for job in late {
            if let Purpose::Client(id) = job.purpose {
                let why = self.check_quorum(&job.shard).err().unwrap_or_else(contention_error);
                self.actions.push(Action::Transacted(id, Decision::Reject(why)));
            }
        }
    }

    /// What to tell the client of a round that has run out of time, or has lost its quorum.
    fn decision_on_giving_up(&self, round: &mut BundleRound) -> Decision<TransactionOutcome> {
        if !round.tries.is_empty() {
            return Decision::Timeout;
        }
        Decision::Reject(match round.quorum_error.take() {
            Some(no_quorum) => no_quorum,
            None if round.was_outbid => contention_error(),
            None => self.deadline_rejection(&round.job.shard, round.was_refused || round.is_backing_off()),
        })
    }

    /// Answers the client of a round that has to give up, and usually ends the round.
    ///
    /// A round with a heavy bundle instead goes on without its client, and gets one longer deadline. Otherwise a bundle that takes longer
    /// than a deadline would never be completed, because every new round would run out of time too.
    fn end_or_prolong(
        &mut self,
        now: Now,
        ballot: Ballot,
        mut round: Box<BundleRound>,
        decision: Decision<TransactionOutcome>,
    ) {
        let is_voting = matches!(round.phase, BundlePhase::Accepting(_) | BundlePhase::Learning(_));
        let has_heavy_bundle = round.settles_heavy_bundle() || (round.is_heavy() && is_voting);
        if !has_heavy_bundle || round.is_prolonged || self.check_quorum(&round.job.shard).is_err() {
            return self.end_job(now, &round, Some(decision));
        }
        if let Purpose::Client(id) = round.job.purpose {
            self.actions.push(Action::Transacted(id, decision));
            round.job.purpose = Purpose::Settle { required_replica: None };
            round.job.transaction = Transaction::read(round.job.keys.to_vec());
        }
        round.prolong(now);
        self.transactions.running.insert(ballot, round);
    }

    /// Restarts all rounds after a change of voters. See [`Proposer::set_electorate`].
    pub(in crate::replication::register) fn restart_bundle_rounds(&mut self, now: Now) {
        for round in self.transactions.running.values_mut() {
            round.replica_set = self.config.electorate.for_shard(&round.job.shard);
            round.phase = BundlePhase::BackingOff;
            round.step_deadline = now.monotonic;
        }
    }

    /// Reacts to a change in the reachable replicas: see [`Proposer::set_reachable`]. If too few are left, a round that has not
    /// yet asked for votes ends at the next tick, even if they are back by then.
    pub(in crate::replication::register) fn on_reachable_changed_for_bundles(&mut self) {
        let (electorate, reachable) = (&self.config.electorate, &self.reachable);
        for round in self.transactions.running.values_mut() {
            if !round.can_answer.is_subset(reachable) {
                Arc::make_mut(&mut round.can_answer).retain(|replica| reachable.contains(replica));
                if round.is_heavy() && !round.may_succeed() {
                    // Retry at the next tick: the timeout of a heavy step is long.
                    round.phase = BundlePhase::BackingOff;
                    round.step_deadline = Duration::ZERO;
                }
            }
            if round.tries.is_empty() && round.quorum_error.is_none() {
                round.quorum_error = check_quorum(electorate, &round.job.shard, reachable).err();
            }
        }
    }
}

impl BundleRound {
    /// When it has to give up.
    fn ends_at(&self) -> Duration {
        let lost_quorum_before_any_try = self.tries.is_empty() && self.quorum_error.is_some();
        if lost_quorum_before_any_try { Duration::ZERO } else { self.job.deadline }
    }

    /// When it gives up or starts over, unless an answer comes first.
    fn due_at(&self) -> Duration {
        if self.has_lost_to_rival() { Duration::ZERO } else { self.step_deadline.min(self.ends_at()) }
    }

    /// The caller would rather forward the transaction than have it retried. That is safe only if nothing can have been written.
    pub(super) fn may_return(&self) -> bool {
        self.job.on_conflict == OnConflict::ReturnToCaller && !self.tries.iter().any(BundleTry::may_take_effect)
    }

    /// Whether a rival's chosen records have ruled out the tries for which the round was backing off.
    fn has_lost_to_rival(&self) -> bool {
        self.is_backing_off() && !self.tries.is_empty() && self.may_return()
    }
}
