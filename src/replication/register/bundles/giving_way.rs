//! A node waits before it prepares keys on which another node is bringing a bundle to its end.
//!
//! Its Prepare would stop that round, and it would have to complete the same bundle itself. Where a step takes longer than a back-off,
//! nodes would do so to each other again and again. Each time lengthens the lineages, until none tells what became of earlier tries.
//!
//! This is a hint, by what the node's own acceptor has seen. It only delays a Prepare, which is always safe.

use std::time::Duration;

use super::index::Lying;
use super::round::{BundlePhase, BundleRound, GivingWay, Purpose};
use super::{BundleBody, BundleMessage, address};
use crate::clock::Now;
use crate::replication::register::acceptor::Acceptor;
use crate::replication::register::contention::OnLoss;
use crate::replication::register::proposer::Proposer;
use crate::types::RoundKind;

/// How long after a round's last step its next one is waited for.
pub(super) const NEXT_STEP_WITHIN: Duration = Duration::from_millis(100);
/// How often a round gives way before it asks all the same. The other node may have one transaction after the other, or not need this
/// node's vote, and so never learn of the bundle.
pub(super) const IN_A_ROW_MAX: u32 = 2;

impl Proposer {
    /// Whether this question of its own is not to be sent. Its round then waits until the bundle is gone or its next step is overdue.
    pub(in crate::replication) fn gives_way(&mut self, now: Now, question: &BundleMessage, own: &Acceptor) -> bool {
        let BundleMessage { shard, body: BundleBody::Prepare { ballot, keys } } = question else { return false };
        let Some(round) = self.transactions.running.get_mut(ballot) else { return false };
        let GivingWay { in_a_row, .. } = std::mem::take(&mut round.giving_way);
        // Claims have an order of their own, and keep other rounds away by themselves.
        if in_a_row >= IN_A_ROW_MAX || ballot.kind() == RoundKind::Claim || round.wanted.on_loss == OnLoss::Return {
            return false;
        }
        let is_worked_on = |Lying { last_step: (by, at), .. }: &&Lying| {
            by.kind() != RoundKind::Claim && by.slot() != ballot.slot() && now.monotonic < *at + NEXT_STEP_WITHIN
        };
        let mut lying = keys.iter().filter_map(|key| own.bundles.lying_on(&address(shard, key)));
        let Some(Lying { bundle, last_step: (_, at), .. }) = lying.find(is_worked_on) else { return false };
        round.giving_way = GivingWay { to: Some(bundle.id), in_a_row: in_a_row + 1 };
        (round.phase, round.step_deadline) = (BundlePhase::BackingOff, *at + NEXT_STEP_WITHIN);
        true
    }

    /// Before each tick: the rounds whose bundle is gone go on with that tick. One that was only to settle it ends.
    pub(in crate::replication) fn end_giving_way(&mut self, now: Now, own: &Acceptor) {
        let mut needless = Vec::new();
        for (ballot, BundleRound { wanted, giving_way, step_deadline, .. }) in &mut self.transactions.running {
            if giving_way.to.is_some_and(|id| own.lying(&wanted.shard, id).is_none()) {
                *step_deadline = now.monotonic;
                if wanted.purpose == (Purpose::Settle { here: false }) && wanted.clears.is_none() {
                    needless.push(*ballot);
                }
            }
        }
        for ballot in needless {
            if let Some(round) = self.transactions.running.remove(&ballot) {
                self.end(now, &round, None);
            }
        }
    }
}
