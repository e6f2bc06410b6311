//! Clients' updates while they wait for a round, and how a round evaluates them. All updates that wait for one key are *folded*: they are
//! evaluated one after the other, and only their net effect is voted on, as one record.

use std::time::Duration;

use super::base::Base;
use super::contention::OnConflict;
use crate::replication::Decision;
use crate::store::update::{Op, Outcome, Row, Update, Verdict};
use crate::types::Ballot;

/// Names one client's update within a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// A client's update that has not been decided yet.
#[derive(Debug, Clone)]
pub(super) struct PendingUpdate {
    pub(super) id: OpId,
    pub(super) update: Update,
    /// When its client stops waiting.
    pub(super) deadline: Duration,
    /// Set if there is no client. The update is a read that settles an open vote of the replica in this slot (`settling.rs`).
    pub(super) settles_vote_of: Option<usize>,
    /// What becomes of the update if other nodes' rounds keep outbidding its round.
    pub(super) on_conflict: OnConflict,
}

/// Updates with their outcomes, as evaluated one after the other on one base.
#[derive(Debug, Clone)]
pub(super) struct Folded {
    pub(super) outcomes: Vec<(PendingUpdate, Outcome)>,
    /// The version and net effect of the updates. `None` if nothing is written.
    pub(super) written: Option<(Ballot, Op)>,
}

/// Evaluates `updates` in order on `base`, as the round of `ballot` would write them.
///
/// A value that has expired by the time of `ballot` counts as absent, and its deletion is written if nothing else is. So no
/// client sees it again, whatever its node's clock says (rule 15). A flushed value goes in the same way.
pub(super) fn fold(updates: Vec<PendingUpdate>, base: &Base, ballot: Ballot, value_bytes_max: usize) -> Folded {
    let (mut row, mut version) = (base.row(), base.version());
    let mut outcomes: Vec<(PendingUpdate, Outcome)> = Vec::with_capacity(updates.len());
    for pending in updates {
        let outcome = pending.update.evaluate(row, version, ballot, value_bytes_max);
        row = outcome.after.clone();
        if outcome.verdict == Verdict::Written {
            version = pending.update.version(ballot);
        }
        outcomes.push((pending, outcome));
    }
    let Some(last_write) = outcomes.iter().rposition(|(_, outcome)| outcome.verdict == Verdict::Written) else {
        return Folded { outcomes, written: base.due_deletion(ballot).map(|version| (version, Op::Del)) };
    };
    mark_intermediate_versions(&mut outcomes, last_write, ballot);
    // A value that has already expired when it is written is deleted at once.
    let row = row.filter(|row| !row.value.has_expired(ballot.nanos()));
    Folded { outcomes, written: Some((version, row.map_or(Op::Del, |row| Op::Put(row.value)))) }
}

/// Only the result of the update at index `last_write` becomes a row, and keeps the version `ballot`. The values that earlier updates of
/// the round wrote get a version that no row ever has. So a client's later condition on such a version fails, as it must.
fn mark_intermediate_versions(outcomes: &mut [(PendingUpdate, Outcome)], last_write: usize, ballot: Ballot) {
    let mark = |row: &mut Option<Row>| {
        if let Some(row) = row.as_mut().filter(|row| row.upd == ballot) {
            row.upd = ballot.overwritten();
        }
    };
    for (index, (_, outcome)) in outcomes.iter_mut().enumerate().take(last_write + 1) {
        mark(&mut outcome.before);
        if index < last_write {
            mark(&mut outcome.after);
        }
    }
}

/// The lowest ballot that a chosen record must have for all these updates to be answered from it. See `Update::read_above`.
pub(super) fn min_chosen_ballot(outcomes: &[(PendingUpdate, Outcome)]) -> Ballot {
    outcomes.iter().map(|(pending, _)| pending.update.min_chosen_ballot()).max().unwrap_or_default()
}

/// The answers for the clients of these updates.
pub(super) fn decisions(outcomes: Vec<(PendingUpdate, Outcome)>) -> Vec<(OpId, Decision)> {
    outcomes.into_iter().map(|(pending, outcome)| (pending.id, Decision::Accept(outcome))).collect()
}
