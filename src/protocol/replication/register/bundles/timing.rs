//! The timing of rounds over several keys: how long a round waits for answers, how long it backs off, and when it gives up its claim. These
//! are hints: safety rests on none of them.
//!
//! - A *step* is one request to the replicas (Read, Prepare, Accept or Learn) and the wait for their answers.
//! - A *try* is one evaluation of the transaction that was sent out for votes.
//! - A round is *heavy* if its messages have 1 MiB or more. Each key takes time too, and counts as a fixed number of bytes.
//! - A *claim* reserves the keys of a slow round on the acceptors, so that other rounds cannot outbid it (`claims.rs`). If the claiming
//!   Prepare is outbid and sent again, the round has two claims for a while: the previous and the current one.

use std::time::Duration;

use super::heavy::{processing_time, slowest_transfer, transfer_time};
use super::round::{BundlePhase, BundleRound, ValueLoad};
use super::{BundleBody, BundleMessage, LEGACY_ROUND_KEYS_MAX};
use crate::clock::Now;
use crate::replication::register::action::Action;
use crate::replication::register::contention::{OnConflict, step_timeout_after, wait_after_refusal};
use crate::replication::register::message::Refusal;
use crate::replication::register::proposer::Proposer;
use crate::types::Ballot;

/// A round over more keys than this gives up the keys of other transactions when it backs off.
const MANY_KEYS: usize = LEGACY_ROUND_KEYS_MAX;

/// The time allowed for transferring a step's bytes doubles with each timeout, this many times at most.
const TRANSFER_DOUBLINGS_MAX: u32 = 6;

/// A round over very many keys backs off longer, by about as long as each of its retries keeps the driver busy. That time is estimated as
/// the transfer time of its keys, divided by this.
const KEY_BACK_OFF_DIVISOR: u32 = 8;

/// A heavy round may go on after its deadline for this many times the transfer time of its largest message on the slowest link.
const PROLONGED_STEPS: u32 = 8;

impl Proposer {
    /// Starts the timeout of a step whose request has this many bytes.
    pub(super) fn start_step_timer(&self, now: Now, round: &mut BundleRound, request_bytes: usize) {
        round.step_began = now.monotonic;
        round.message_bytes = round.message_bytes.max(request_bytes).max(round.keys_as_bytes());
        self.set_bundle_step_deadline(now, round);
    }

    /// Notes the size of an answer. If it is heavy, the answers of the other replicas are too, so the step's timeout starts anew.
    pub(super) fn extend_step_for_large_answer(&self, now: Now, round: &mut BundleRound, answer_bytes: usize) {
        if answer_bytes > round.message_bytes && !round.is_backing_off() {
            round.message_bytes = answer_bytes;
            if round.is_heavy() && round.value_load != ValueLoad::Pending {
                self.set_bundle_step_deadline(now, round);
            }
        }
    }

    /// A step's timeout grows with the retries, and with the step's bytes and keys.
    fn set_bundle_step_deadline(&self, now: Now, round: &mut BundleRound) {
        let usual = step_timeout_after(self.config.step_timeout, round.retries);
        let transfer = transfer_time(round.message_bytes) * (1 << round.timeouts.min(TRANSFER_DOUBLINGS_MAX));
        let processing = processing_time(round.keys.len(), round.message_bytes);
        round.step_deadline = now.monotonic + usual + transfer + processing;
    }

    /// One replica has refused the step, and the others may still form a majority. Waits less for them, since one may be dead. Rounds
    /// that are slow anyway keep their deadline.
    pub(super) fn shorten_bundle_wait_after_refusal(
        &self,
        now: Now,
        round: &mut BundleRound,
        why: Refusal,
        ballot_to_exceed: Ballot,
    ) {
        if round.is_heavy() || round.may_claim() {
            return;
        }
        if let Some(wait) = wait_after_refusal(why, self.config.step_timeout, round.timeouts) {
            // This node's own replica refuses at once, long before the others can have answered.
            let answers_due_at = now.monotonic.max(round.step_began + self.transactions.step_time.average());
            round.step_deadline = round.step_deadline.min(answers_due_at + wait);
            round.rival_refusal = Some((why, ballot_to_exceed));
        }
    }

    /// Adds the step that has just been answered to the average on which back-offs are based, unless it was heavy.
    pub(super) fn measure_step_time(&mut self, now: Now, round: &BundleRound) {
        if !round.is_heavy() {
            self.transactions.step_time.add_sample(now.monotonic.saturating_sub(round.step_began));
        }
    }

    /// The round's Prepare was not sent, because another node has an active claim on its keys. The round backs off.
    pub fn defer_bundle(&mut self, now: Now, ballot: Ballot) {
        if let Some(mut round) = self.transactions.running.remove(&ballot) {
            round.claim = None;
            self.back_off_bundle(now, ballot, round);
        }
    }

    /// Releases the round's claim, and makes it wait for a random time before its next Prepare. It waits among the running rounds, under
    /// `ballot`.
    pub(super) fn back_off_bundle(&mut self, now: Now, ballot: Ballot, mut round: Box<BundleRound>) {
        round.phase = BundlePhase::BackingOff;
        self.release_claim(&mut round);
        let wait = self.random_back_off(&round);
        if round.keys.len() > MANY_KEYS {
            // The round may have added the keys of another transaction, in order to complete it. A Prepare over that many keys is costly,
            // and another round may complete that transaction during the wait. So the next Prepare has only the job's own keys.
            round.keys = round.job.keys.to_vec();
        }
        round.retries += 1;
        round.step_deadline = now.monotonic + wait;
        self.transactions.running.insert(ballot, round);
    }

    /// A back-off: a fixed wait plus a random jitter.
    fn random_back_off(&mut self, round: &BundleRound) -> Duration {
        let (step_time, min_jitter) = (self.transactions.step_time, self.config.back_off);
        let (fixed, jitter_max) = match round.job.on_conflict {
            // The transaction goes back to its caller if it keeps being outbid. Nothing was sent out for votes yet, so wait only briefly.
            OnConflict::ReturnToCaller if round.tries.is_empty() => (Duration::ZERO, min_jitter),
            // A try was sent, so the transaction cannot be rejected until the try's outcome is known. The round that outbid this one will
            // complete the try or rule it out, so wait about as long as that round takes.
            OnConflict::ReturnToCaller => (step_time.transaction_time(), step_time.transaction_time().max(min_jitter)),
            OnConflict::Retry => (Duration::ZERO, step_time.back_off_max(min_jitter, round.retries)),
        };
        let jitter_max = jitter_max + transfer_time(round.keys_as_bytes()) / KEY_BACK_OFF_DIVISOR;
        fixed + jitter_max.mul_f64(self.random_fraction())
    }

    pub(super) fn release_claim(&mut self, round: &mut BundleRound) {
        self.actions.extend(claim_releases(round));
        round.claim = None;
        round.previous_claim = None;
    }
}

impl BundleRound {
    /// Gives a heavy round a new deadline, late enough to complete its bundle on the slowest link.
    pub(super) fn prolong(&mut self, now: Now) {
        self.is_prolonged = true;
        self.job.deadline = now.monotonic + slowest_transfer(self.message_bytes) * PROLONGED_STEPS;
    }
}

/// The messages that release the round's claims, if it has any.
pub(super) fn claim_releases(round: &BundleRound) -> impl Iterator<Item = Action> {
    round.previous_claim.into_iter().chain(round.claim).map(|ballot| {
        let body = BundleBody::release_claim(ballot);
        Action::AskAll { ballot, message: BundleMessage { shard: round.job.shard.clone(), body } }
    })
}
