//! Runs transactions with explicit conditions and changes, such as those of `/v1/txn`, as commands of a batch. Pure.
//!
//! Their results include row versions, but a row that the batch writes has no version until the batch is agreed on. So such a row is
//! *frozen* when a result reports it: no later command of the batch may write its key. The version is filled in afterwards.

use serde::{Deserialize, Serialize};

use crate::api::admission::budget::{Budget, ITEM_STEPS, Stop};
use crate::api::error::ApiError;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::{Ballot, Key, Value};

/// The approximate memory that an outcome takes, apart from its value.
const OUTCOME_OVERHEAD_BYTES: usize = 64;

/// The result of a transaction in one attempt of a batch. Each outcome keeps only `after`, and for a write omits the value's bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::api) struct EvaluatedTransaction {
    pub(super) transacted: TransactionOutcome,
    /// The indexes of the outcomes whose rows the batch writes.
    #[serde(rename = "sealed")]
    frozen: Vec<usize>,
}

impl EvaluatedTransaction {
    /// A result that has all its versions.
    pub(super) fn of(transacted: TransactionOutcome) -> Self {
        Self { transacted, frozen: Vec::new() }
    }

    /// Evaluates the transaction as [`Transaction::evaluate`] would, on a transaction buffer that covers its keys.
    pub(super) fn run(
        transaction: &Transaction,
        buffer: &mut TransactionBuffer,
        budget: &Budget,
    ) -> Result<Self, Stop> {
        let Transaction { when, then, otherwise } = transaction;
        budget.charge((when.len() + then.len() + otherwise.len()) * ITEM_STEPS + transaction.weight())?;
        let sole_change = if let ([], [sole_change]) = (&**when, &**then) { Some(sole_change) } else { None };
        if let Some(outcome) = sole_change.and_then(|(key, change)| order_earlier(key, change, buffer)) {
            return Ok(Self::of(TransactionOutcome { succeeded: true, outcomes: vec![outcome] }));
        }
        let succeeded = when.iter().all(|(key, condition)| holds(key, condition, buffer));
        let branch = if succeeded { then } else { otherwise };
        // Gets run first, so that they see the rows as they were before the transaction.
        let (gets, writes): (Vec<_>, Vec<_>) = branch.iter().enumerate().partition(|(_, (_, change))| is_get(change));
        let (mut outcomes, mut frozen) = (Vec::with_capacity(branch.len()), Vec::new());
        for (index, (key, change)) in gets.into_iter().chain(writes) {
            // The transaction buffer keeps no expired value, so this value would get no version.
            if matches!(change, Change::Put(value) if value.has_expired(buffer.time())) {
                return Err(Stop::NeedsProposer);
            }
            // A put then does not make the batch depend on the key's earlier value.
            let needs_earlier_value = false;
            let Outcome { verdict, mut after, .. } =
                buffer.update(key, &Update::always(change.clone()), needs_earlier_value);
            if let Verdict::Invalid(why) = verdict {
                return Err(ApiError::Invalid(why.to_string()).into());
            }
            if after.is_some() && buffer.is_written(key) {
                buffer.freeze(key, matches!(sole_change, Some((_, Change::Put(_)))));
                frozen.push(index);
            }
            if !is_get(change) {
                after = after.map(|row| Row { value: Value::default(), ..row });
            }
            outcomes.push((index, Outcome { verdict, before: None, after }));
        }
        outcomes.sort_unstable_by_key(|(index, _)| *index);
        let outcomes = outcomes.into_iter().map(|(_, outcome)| outcome).collect();
        Ok(Self { transacted: TransactionOutcome { succeeded, outcomes }, frozen })
    }

    /// Fills in the version of the frozen rows, once the batch is agreed on.
    pub(super) fn set_version(&mut self, version: Ballot) {
        for index in self.frozen.drain(..) {
            if let Some(Outcome { after: Some(row), .. }) = self.transacted.outcomes.get_mut(index) {
                row.upd = version;
            }
        }
    }

    /// The approximate size in bytes: the values, plus a fixed overhead for each outcome.
    pub(super) fn size_bytes(&self) -> usize {
        let bytes = |outcome: &Outcome| outcome.after.as_ref().map_or(0, |row| row.value.as_bytes().len());
        self.transacted.outcomes.iter().map(|outcome| OUTCOME_OVERHEAD_BYTES + bytes(outcome)).sum()
    }
}

/// The outcome of a lone get or put that takes effect earlier in the batch than it stands, and so needs no row of its own. It may, because
/// its request is concurrent with all the others. A get goes first. A put goes just before another lone put, which overwrites it.
fn order_earlier(key: &Key, change: &Change, buffer: &mut TransactionBuffer) -> Option<Outcome> {
    let (verdict, after) = match change {
        Change::Read => (Verdict::Unchanged, buffer.loaded_row(key)),
        Change::Put(_) if buffer.is_frozen_by_blind_put(key) => {
            // Between the loaded version and the batch's own. No row ever has an odd version.
            let upd = Ballot(buffer.loaded_row(key)?.upd.0 | 1);
            (Verdict::Written, Some(Row { value: Value::default(), upd }))
        }
        _ => return None,
    };
    Some(Outcome { verdict, before: None, after })
}

fn is_get(change: &Change) -> bool {
    *change == Change::Read
}

/// Whether the condition holds in the buffer. The key counts as read, so the batch is written only if its row is unchanged.
fn holds(key: &Key, condition: &Condition, buffer: &mut TransactionBuffer) -> bool {
    if let Condition::UpdIs(version) = condition {
        return buffer.has_version(key, Some(*version));
    }
    let update = Update { condition: condition.clone(), change: Change::Read };
    let needs_earlier_value = true;
    buffer.update(key, &update, needs_earlier_value).verdict != Verdict::ConditionFailed
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::clock::ClockOffset;
    use crate::types::Expiry;

    const VALUE_BYTES_MAX: usize = 100;

    fn key() -> impl Strategy<Value = Key> {
        "[abc]".prop_map(|name| Key::parse(&name).unwrap())
    }

    fn value() -> impl Strategy<Value = Value> {
        "[xy]".prop_map(|text| Value::from(text.into_bytes()))
    }

    fn transaction() -> impl Strategy<Value = Transaction> {
        let condition = prop_oneof![
            Just(Condition::Absent),
            Just(Condition::Present),
            (1..9_i64).prop_map(|version| Condition::UpdIs(Ballot(version))),
            value().prop_map(Condition::ValueIs),
        ];
        let change = || prop_oneof![Just(Change::Read), Just(Change::Del), value().prop_map(Change::Put)];
        let branch = || prop::collection::vec((key(), change()), 0..4);
        (prop::collection::vec((key(), condition), 0..2), branch(), branch())
            .prop_map(|(when, then, otherwise)| Transaction { when, then, otherwise })
            .prop_filter("a key is written twice", |transaction| transaction.check().is_ok())
    }

    /// Executes the waiting transactions as a batch does, up to the first that fails or writes a frozen key. Commits the result to `rows`
    /// with this version.
    fn run_batch(rows: &mut BTreeMap<Key, Row>, waiting: &[Transaction], version: Ballot) -> Vec<TransactionOutcome> {
        let (mut buffer, mut results) =
            (TransactionBuffer::new(&*rows, version.0, ClockOffset::NONE, VALUE_BYTES_MAX), Vec::new());
        for transaction in waiting {
            buffer.begin_command();
            match EvaluatedTransaction::run(transaction, &mut buffer, &Budget::of_steps(usize::MAX)) {
                Ok(mut evaluated) if !buffer.wrote_frozen_key() => {
                    evaluated.set_version(version);
                    results.push(evaluated.transacted);
                }
                _ => {
                    buffer.undo_command();
                    break;
                }
            }
        }
        for (key, change) in buffer.transaction().then {
            match change {
                Change::Put(value) => rows.insert(key, Row { value, upd: version }),
                _ => rows.remove(&key),
            };
        }
        results
    }

    /// The buffer's time is 10, so a value that expires at 11 is evaluated, and one that expires at 10 is refused.
    #[test]
    fn a_put_adds_no_condition_and_an_expired_put_is_left_to_the_proposer() {
        let key = Key::parse("k").unwrap();
        for (expires, is_evaluated) in [(11, true), (10, false)] {
            let put = Change::Put(Value::from("v").expiring(Some(Expiry(expires))));
            let transaction = Transaction { then: vec![(key.clone(), put)], ..Transaction::default() };
            let mut buffer =
                TransactionBuffer::new(&BTreeMap::<Key, Row>::new(), 10, ClockOffset::NONE, VALUE_BYTES_MAX);
            let evaluated = EvaluatedTransaction::run(&transaction, &mut buffer, &Budget::of_steps(usize::MAX));
            assert_eq!((evaluated.is_ok(), buffer.transaction().when.len()), (is_evaluated, 0));
        }
    }

    /// Evaluates one transaction directly on `reference`, and applies its writes with this version.
    fn run_alone(reference: &mut BTreeMap<Key, Row>, transaction: &Transaction, version: Ballot) -> TransactionOutcome {
        // No client can know the batch's version yet, so no condition may match it. The transaction sees zero instead.
        let mask_version = |(key, row): (&Key, &Row)| {
            let upd = if row.upd == version { Ballot::ZERO } else { row.upd };
            (key.clone(), (Some(Row { upd, ..row.clone() }), upd))
        };
        let result = transaction.evaluate(&reference.iter().map(mask_version).collect(), version, VALUE_BYTES_MAX);
        for (key, op) in transaction.writes(&result) {
            match op.value() {
                Some(value) => reference.insert(key.clone(), Row { value: value.clone(), upd: version }),
                None => reference.remove(key),
            };
        }
        result
    }

    /// Checks a batched transaction's result against the expected one. `stored_row` finds the row that was stored with a given version.
    fn assert_same_result<'a>(
        transaction: &Transaction,
        actual: &TransactionOutcome,
        expected: &TransactionOutcome,
        stored_row: impl Fn(&Key, Ballot) -> Option<&'a Row>,
    ) {
        assert_eq!(actual.succeeded, expected.succeeded);
        let branch = if actual.succeeded { &transaction.then } else { &transaction.otherwise };
        for ((key, change), (outcome, expected_outcome)) in
            branch.iter().zip(actual.outcomes.iter().zip(&expected.outcomes))
        {
            assert_eq!(outcome.after.is_some(), expected_outcome.after.is_some());
            let (Some(row), Some(expected_row)) = (&outcome.after, &expected_outcome.after) else { continue };
            // Each reported version must be that of a row that was really stored.
            assert_eq!(stored_row(key, row.upd), Some(&Row { upd: row.upd, value: expected_row.value.clone() }));
            assert!(!is_get(change) || row.value == expected_row.value);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(47), ..ProptestConfig::default() })]

        #[test]
        fn a_batch_equals_its_transactions_run_one_by_one_and_reports_only_stored_versions(
            transactions in prop::collection::vec(transaction(), 1..24),
        ) {
            // `rows` is written by batches, and `reference` by one transaction at a time.
            let (mut rows, mut reference, mut waiting) = (BTreeMap::new(), BTreeMap::new(), &transactions[..]);
            for version in (2..).step_by(2).map(Ballot) {
                let rows_before = rows.clone();
                let results = run_batch(&mut rows, waiting, version);
                prop_assert_eq!(results.is_empty(), waiting.is_empty());
                let stored_row = |key: &Key, upd: Ballot| if upd == version { rows.get(key) } else { rows_before.get(key) };
                for (transaction, actual) in waiting.iter().zip(&results) {
                    let upd = actual.outcomes.first().and_then(|outcome| outcome.after.as_ref()).map(|row| row.upd);
                    let expected = match (&*transaction.when, &*transaction.then, upd) {
                        ([], [(_, Change::Read)], _) => run_alone(&mut rows_before.clone(), transaction, version),
                        ([], [(key, Change::Put(_))], Some(upd)) if upd.is_overwritten() => {
                            prop_assert!(rows_before[key].upd < upd && upd < rows[key].upd);
                            continue;
                        }
                        _ => run_alone(&mut reference, transaction, version),
                    };
                    assert_same_result(transaction, actual, &expected, stored_row);
                }
                prop_assert_eq!(&rows, &reference);
                waiting = &waiting[results.len()..];
                if waiting.is_empty() {
                    break;
                }
            }
        }
    }
}
