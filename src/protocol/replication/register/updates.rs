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
/// A value that has expired by the round's `time` counts as absent, and its deletion is written if nothing else is. So no
/// client sees it again, whatever its node's clock says (rule 15). A flushed value goes in the same way, and so do a hash's fields.
pub(super) fn fold(
    updates: Vec<PendingUpdate>,
    base: &Base,
    ballot: Ballot,
    time: i64,
    value_bytes_max: usize,
) -> Folded {
    let (mut row, mut version) = (base.row(), base.version());
    let mut outcomes: Vec<(PendingUpdate, Outcome)> = Vec::with_capacity(updates.len());
    for pending in updates {
        let outcome = pending.update.evaluate_at(row, version, ballot, time, value_bytes_max);
        row = outcome.after.clone();
        if outcome.verdict == Verdict::Written {
            version = pending.update.version(ballot);
        }
        outcomes.push((pending, outcome));
    }
    let Some(last_write) = outcomes.iter().rposition(|(_, outcome)| outcome.verdict == Verdict::Written) else {
        return Folded { outcomes, written: base.due_write(ballot, time) };
    };
    mark_intermediate_versions(&mut outcomes, last_write, ballot);
    // A value that has already expired when it is written is deleted at once.
    let row = row.filter(|row| !row.value.has_expired(time));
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

#[cfg(test)]
mod tests {
    use super::super::bundles::new_records;
    use super::super::record::{Lineage, Record};
    use super::*;
    use crate::store::field_expiry::tests::{STEP, TIMES, hash, shown};
    use crate::store::field_expiry::{key_expiry, with_key_expiry};
    use crate::store::transaction::Transaction;
    use crate::store::update::{Change, Condition};
    use crate::types::{Expiry, Key};

    /// The outcome of one round, on one key or as a bundle, and the record that it leaves.
    fn run(update: Update, record: &Record, ballot: Ballot, is_bundle: bool) -> (Outcome, Record) {
        let (base, key) = (Base::chosen(record), Key::parse("k").unwrap());
        if !is_bundle {
            let pending = PendingUpdate {
                id: OpId(0),
                update,
                deadline: Duration::ZERO,
                settles_vote_of: None,
                on_conflict: OnConflict::Retry,
            };
            let Folded { mut outcomes, written } = fold(vec![pending], &base, ballot, ballot.nanos(), usize::MAX);
            return (
                outcomes.remove(0).1,
                written.map_or(record.clone(), |(upd, op)| Record { upd, op, ..record.clone() }),
            );
        }
        let transaction = Transaction {
            when: vec![(key.clone(), update.condition)],
            then: vec![(key.clone(), update.change)],
            otherwise: vec![(key.clone(), Change::Read)],
        };
        let mut outcome =
            transaction.evaluate(&[(key.clone(), (base.row(), base.version()))].into(), ballot, usize::MAX);
        let writes = transaction.writes(&outcome).map(|(key, op)| (key.clone(), op)).collect();
        (outcome.outcomes.remove(0), new_records(ballot, ballot.nanos(), [(key, base)].into(), writes).remove(0).1)
    }

    #[test]
    fn no_round_shows_a_field_that_an_earlier_one_has_seen_expire_whatever_their_clocks_are() {
        const CHOICES: i64 = 7 * 4 * 2;
        for history in (0..CHOICES.pow(3)).map(|n| [n / CHOICES.pow(2), n / CHOICES % CHOICES, n % CHOICES]) {
            let mut record =
                Record { ballot: Ballot(1), upd: Ballot(1), op: Op::Put(hash(&TIMES)), lineage: Lineage::default() };
            let (mut first, mut latest) = (hash(&TIMES), 0);
            for (round, choice) in (2..).zip(history) {
                let (millis, kind, is_bundle) = (choice / 8 * STEP, choice / 2 % 4, choice % 2 == 1);
                let update = match kind {
                    0 => Update::read(),
                    1 => Update { condition: Condition::Absent, change: Change::Del },
                    // A purge that has read the hash before any of its fields expired, and removes none.
                    2 => Update {
                        condition: Condition::ValueIs(first.clone()),
                        change: Change::PutKeepingExpiry(first.clone()),
                    },
                    _ => Update {
                        condition: Condition::UpdIs(record.upd),
                        change: Change::Expire(Some(Expiry(i64::MAX - round))),
                    },
                };
                // In the middle of the millisecond, because a ballot's time is rounded down.
                let ballot = Ballot(Expiry::at_millis(millis).0 + 500_000 + round);
                let outcome;
                (outcome, record) = run(update, &record, ballot, is_bundle);
                latest = millis.max(latest);
                first = with_key_expiry(first, record.op.value().and_then(key_expiry));
                let expected: Vec<_> = TIMES.into_iter().filter(|time| *time > latest).collect();
                assert_eq!(shown(outcome.after.as_ref().map(|row| &row.value), &TIMES), expected, "{history:?}");
                assert_eq!(outcome.after, Base::chosen(&record).row(), "what is answered is stored: {history:?}");
                assert_eq!(outcome.verdict == Verdict::Written, kind >= 2, "expiry fails no condition: {history:?}");
            }
        }
    }
}
