//! A node does not prepare keys on which another node is bringing a bundle to its end.
//!
//! Its Prepare would stop that round, and it would have to complete the same bundle itself. Where a step takes longer than a back-off,
//! nodes would do so to each other again and again. Each time lengthens the lineages, until none tells what became of earlier tries.
//!
//! This is a hint, by what the node's own acceptor has seen. It only delays a Prepare, which is always safe.

use std::time::Duration;

use super::index::Lying;
use super::round::{BundlePhase, Purpose};
use super::{BundleBody, BundleMessage, NARROW_KEYS_MAX, address};
use crate::clock::Now;
use crate::replication::register::acceptor::Acceptor;
use crate::replication::register::proposer::Proposer;
use crate::types::RoundKind;

/// How long after a round's last step its next one is waited for. So long a node that dies in a transaction holds up its keys.
pub(super) const NEXT_STEP_WITHIN: Duration = Duration::from_millis(100);

impl Proposer {
    /// Whether this question of its own is not to be sent. Its round then asks again with the next tick.
    pub(in crate::replication) fn gives_way(&mut self, now: Now, question: &BundleMessage, own: &Acceptor) -> bool {
        let BundleMessage { shard, body: BundleBody::Prepare { ballot, keys } } = question else { return false };
        // Larger ones are too dear to ask for with each tick.
        let is_small = ballot.kind() == RoundKind::Bundle && keys.len() <= NARROW_KEYS_MAX;
        let is_worked_on = |Lying { last_step: (round, at), .. }: &Lying| {
            round.slot() != ballot.slot() && now.monotonic < *at + NEXT_STEP_WITHIN
        };
        if !is_small || !keys.iter().any(|key| own.bundles.lying_on(&address(shard, key)).is_some_and(is_worked_on)) {
            return false;
        }
        let Some(mut round) = self.transactions.running.remove(ballot) else { return true };
        if round.wanted.purpose == (Purpose::Settle { here: false }) && round.wanted.clears.is_none() {
            // The other node does its job.
            self.end(now, &round, None);
        } else {
            (round.phase, round.step_deadline, round.has_given_way) = (BundlePhase::BackingOff, now.monotonic, true);
            self.transactions.running.insert(*ballot, round);
        }
        true
    }
}
