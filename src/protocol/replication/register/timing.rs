//! The timing of single-key rounds: how long a round waits for answers, how long it backs off, and how many retries it takes before the
//! proposer tries something else. These are hints: safety rests on none of them. `bundles/timing.rs` does the same for transactions.
//!
//! A *step* is one request to the replicas (Read, Prepare or Accept) and the wait for their answers.

use super::bundles::time_for_bytes;
use super::contention::{step_timeout_after, wait_after_refusal};
use super::message::{Address, Body, Refusal};
use super::proposer::Proposer;
use super::round::Round;
use crate::clock::Now;

/// The longest back-off doubles with each retry, this many times at most.
const BACK_OFF_DOUBLINGS_MAX: u32 = 6;

/// After this many retries, a round that is refused as too far ahead gives its clients an error. If clocks are set while nodes run,
/// the replicas briefly disagree about the time. With the back-off this is about half a second.
const CLOCK_AHEAD_RETRIES_MAX: u32 = 9;

/// A round that settles the write intent which blocks a key may take this many step timeouts.
const SETTLE_INTENT_STEPS: u32 = 4;

impl Proposer {
    /// Sets the deadline of the step that begins now with this `request`.
    pub(super) fn set_step_deadline(&self, now: Now, round: &mut Round, request: &Body) {
        let bytes = if let Body::Accept { record, .. } = request { record.op.value_bytes() } else { 0 };
        round.step_deadline =
            now.monotonic + step_timeout_after(self.config.step_timeout, round.retries) + time_for_bytes(bytes);
    }

    /// One replica has refused the step, and the others may still form a majority. Waits less for them, since one may be dead.
    pub(super) fn shorten_wait_after_refusal(&self, now: Now, round: &mut Round, why: Refusal) {
        if let Some(wait) = wait_after_refusal(why, self.config.step_timeout, round.timeouts) {
            round.step_deadline = round.step_deadline.min(now.monotonic + wait);
        }
    }

    /// Makes a round whose step has failed wait for a random time before its next Prepare.
    pub(super) fn back_off(&mut self, now: Now, round: &mut Round) {
        let longest = self.config.back_off * (1 << round.retries.min(BACK_OFF_DOUBLINGS_MAX));
        round.retries += 1;
        round.step_deadline = now.monotonic + longest.mul_f64(self.random_fraction());
    }

    /// A transaction's write intent blocks the key. Its own proposer usually settles it in a moment, so the first failure only backs off.
    /// If a retry is blocked too, that proposer may be gone, and this node settles the transaction's bundle itself.
    pub(super) fn settle_intent_if_overdue(&mut self, now: Now, address: &Address, round: &Round) {
        if round.retries == 0 {
            return;
        }
        let deadline = now.monotonic + self.config.step_timeout * SETTLE_INTENT_STEPS;
        let needs_own_answer = false;
        self.settle_bundles(now, &address.shard, vec![address.key.clone()], needs_own_answer, deadline);
    }

    /// A random number from 0 to 1, by SplitMix64 (Steele, Lea, Flood, 2014).
    pub(super) fn random_fraction(&mut self) -> f64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let top = u32::try_from((z ^ (z >> 31)) >> 32).unwrap_or(u32::MAX);
        f64::from(top) / f64::from(u32::MAX)
    }
}

/// These are asked when a step has just failed.
impl Round {
    /// Whether a rival has outbid the round, and this was not the round's first failure.
    pub(super) fn keeps_being_outbid(&self) -> bool {
        self.was_outbid && self.retries > 0
    }

    /// Whether the round has retried long enough for the replicas' clocks to agree again.
    pub(super) fn has_waited_for_clocks(&self) -> bool {
        self.retries >= CLOCK_AHEAD_RETRIES_MAX
    }
}
