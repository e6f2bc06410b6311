//! When a round over several keys times out, backs off and gives up its *claim*: a reservation of its keys on the acceptors, which keeps
//! rivals from outbidding a large round. These are hints: safety rests on none of them.
//!
//! A *step* is one exchange with the acceptors: Prepare, Accept or Learn. A *try* is one evaluation of the transaction that was sent out
//! for votes.

use std::time::Duration;

use super::heavy::{processing_time, transfer_time};
use super::round::{BundlePhase, BundleRound};
use super::{BundleBody, BundleMessage, NARROW_KEYS_MAX};
use crate::clock::Now;
use crate::replication::register::action::Action;
use crate::replication::register::contention::OnLoss;
use crate::replication::register::message::Refusal;
use crate::replication::register::proposer::Proposer;
use crate::types::Ballot;

/// A round over very many keys backs off longer: by up to the transfer time of its keys, divided by this. That is about how long each
/// retry keeps the driver busy.
const WIDE_BACK_OFF_PART: u32 = 8;

impl Proposer {
    /// Sets the deadline of the round's current step. It grows with the retries, and with the step's bytes and keys.
    pub(super) fn time_step(&self, now: Now, round: &mut BundleRound) {
        let usual = self.config.step_timeout * (1 << round.retries.min(4));
        round.step_deadline =
            now.monotonic + usual + round.load.extra_timeout() + processing_time(round.keys.len(), round.load.bytes);
    }

    pub(super) fn release_claim(&mut self, round: &mut BundleRound) {
        self.actions.extend(end_of_claim(round));
        (round.load.claim, round.load.outbid_claim) = (None, None);
    }

    /// The round's Prepare was not sent, because another node has an active claim on its keys. The round backs off.
    pub fn defer_bundle(&mut self, now: Now, ballot: Ballot) {
        if let Some(mut round) = self.transactions.running.remove(&ballot) {
            round.load.claim = None;
            self.back_off(now, &mut round);
            self.transactions.running.insert(ballot, round);
        }
    }

    /// Releases the round's claim on its keys, and makes it wait for a random time before its next Prepare.
    pub(super) fn back_off(&mut self, now: Now, round: &mut BundleRound) {
        round.phase = BundlePhase::BackingOff;
        self.release_claim(round);
        let (step_time, least) = (self.transactions.step_time, self.config.back_off);
        // The wait is a fixed part, `shortest`, plus a random part of up to `longest`. `step_time` is the measured time of one step.
        // `OnLoss::Return` means that a losing transaction goes back to its caller, which can forward it to the keys' home.
        let (shortest, longest) = match round.wanted.on_loss {
            // Nothing was sent out for votes yet, so the minimum wait is enough.
            OnLoss::Return if round.tries.is_empty() => (Duration::ZERO, least),
            // Wait at least as long as a transaction takes. Meanwhile the winning round completes or supersedes this round's try.
            OnLoss::Return => (step_time.transaction(), step_time.transaction().max(least)),
            OnLoss::Retry => (Duration::ZERO, step_time.back_off(least, round.retries)),
        };
        let longest = longest + transfer_time(round.key_cost()) / WIDE_BACK_OFF_PART;
        if round.keys.len() > NARROW_KEYS_MAX {
            // Go back to the transaction's own keys. The others were added to complete a bundle whose write intents this round found.
            // That bundle may be settled by the next Prepare, and many rounds may have found it.
            round.keys = round.wanted.keys.to_vec();
        }
        round.retries += 1;
        round.step_deadline = now.monotonic + shortest + longest.mul_f64(self.next_random());
    }
}

/// The messages that release the round's claims on the acceptors, if it has any. A `Refused` from a round's own proposer means that.
pub(super) fn end_of_claim(round: &BundleRound) -> impl Iterator<Item = Action> {
    round.load.outbid_claim.into_iter().chain(round.load.claim).map(|ballot| {
        let body = BundleBody::Refused { ballot, above: Ballot::ZERO, why: Refusal::Outbid };
        Action::AskAll { ballot, message: BundleMessage { shard: round.wanted.shard.clone(), body } }
    })
}
