//! Atomic transactions on several keys of one shard, as a pure function from the rows before to the rows after.
//!
//! A [`Transaction`] is to several keys what an [`Update`] is to one: its proposer evaluates it on the rows that its
//! round has read from a quorum, all as of one moment.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::rows::version_if_written;
use super::update::{Change, Condition, Op, Outcome, Row, Update, Verdict, Writes};
use crate::messagepack::at_most;
use crate::types::{Ballot, Key};

/// The most keys of one transaction.
pub const TRANSACTION_KEYS_MAX: usize = 131_072;
/// The most keys of a transaction below protocol level 14 (`ProtocolLevel::MANY_KEYS`). Work that can be split stays within this.
pub const BASELINE_KEYS_MAX: usize = 16_384;
/// The most conditions, and the most changes of one branch.
pub const TRANSACTION_PARTS_MAX: usize = 2 * TRANSACTION_KEYS_MAX;
/// The most bytes of a transaction's keys and values together.
pub const TRANSACTION_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The most bytes of stored values that a transaction's keys may hold when it begins. Its proposer loads them all.
#[doc(hidden)]
pub const FOUND_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The most keys of a transaction that is not [large](Transaction::is_large).
#[doc(hidden)]
pub const SMALL_KEYS_MAX: usize = 128;
/// The most bytes of a transaction that is not large.
#[doc(hidden)]
pub const SMALL_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Agreeing on one more key takes about as long as on this many more bytes.
#[doc(hidden)]
pub const KEY_COST_BYTES: usize = 1024;

/// What to do with several keys of one shard at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Transaction {
    /// The conditions that must all hold for `then` to be applied.
    #[serde(rename = "w", deserialize_with = "at_most::<_, _, TRANSACTION_PARTS_MAX>")]
    pub when: Vec<(Key, Condition)>,
    /// The changes that are made if the conditions hold. Each is computed from the row as it was before the
    /// transaction.
    #[serde(rename = "t", deserialize_with = "at_most::<_, _, TRANSACTION_PARTS_MAX>")]
    pub then: Vec<(Key, Change)>,
    /// The changes that are made otherwise.
    #[serde(rename = "e", deserialize_with = "at_most::<_, _, TRANSACTION_PARTS_MAX>")]
    pub otherwise: Vec<(Key, Change)>,
}

/// The result of a [`Transaction`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TransactionOutcome {
    /// Whether all conditions held.
    #[serde(rename = "s")]
    pub succeeded: bool,
    /// The outcome of each change, in the order of the branch that was taken. If one is [`Verdict::Invalid`], nothing at all was
    /// written.
    #[serde(rename = "o", deserialize_with = "at_most::<_, _, TRANSACTION_PARTS_MAX>")]
    pub outcomes: Vec<Outcome>,
}

/// Why a [`Transaction`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTransaction {
    /// Both branches are empty.
    #[error("a transaction needs something to do: nothing is in `then` and nothing in `else`")]
    Empty,
    /// One key is written twice in a branch.
    #[error("{0} is written twice; a transaction writes a key once at most")]
    WrittenTwice(Key),
    /// It has too many keys.
    #[error("a transaction has at most {TRANSACTION_KEYS_MAX} keys; this one has {0}")]
    TooManyKeys(usize),
    /// It is too large.
    #[error("the keys and values of a transaction have at most {TRANSACTION_BYTES_MAX} bytes; here they have {0}")]
    TooLarge(usize),
}

/// A row as it is before a transaction, and the version of the key's last change, a deletion included.
pub type Before = (Option<Row>, Ballot);

impl Transaction {
    /// Reads these keys, all at one moment.
    #[must_use]
    pub fn read(keys: impl IntoIterator<Item = Key>) -> Self {
        Self { then: keys.into_iter().map(|key| (key, Change::Read)).collect(), ..Self::default() }
    }

    /// Its keys, each once.
    #[must_use]
    pub fn keys(&self) -> BTreeSet<&Key> {
        self.key_mentions().collect()
    }

    /// The bytes of its keys and values. Unlike in `size`, a key counts each time that a condition or a change mentions it.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.key_mentions().map(|key| key.as_str().len()).sum::<usize>() + self.value_bytes()
    }

    /// An estimate of the work that its keys cause, expressed in bytes. A key counts at every mention, and values do not count.
    #[doc(hidden)]
    pub fn cost(&self) -> usize {
        self.key_mentions().count() * KEY_COST_BYTES
    }

    /// Whether it exceeds the limits of a small transaction, and so needs protocol level 4 (`ProtocolLevel::LARGE_TRANSACTIONS`).
    #[doc(hidden)]
    pub fn is_large(&self) -> bool {
        // The weight is cheaper than the size, and never lower.
        self.has_more_keys_than(SMALL_KEYS_MAX) || (self.weight() > SMALL_BYTES_MAX && self.size().1 > SMALL_BYTES_MAX)
    }

    /// Whether it has more than `count` different keys. It counts no further than it has to.
    #[must_use]
    pub fn has_more_keys_than(&self, count: usize) -> bool {
        let mut seen = BTreeSet::new();
        self.key_mentions().count() > count && self.key_mentions().any(|key| seen.insert(key) && seen.len() > count)
    }

    /// How many keys it has, and its bytes with each key counted once.
    #[doc(hidden)]
    pub fn size(&self) -> (usize, usize) {
        let keys = self.keys();
        (keys.len(), keys.iter().map(|key| key.as_str().len()).sum::<usize>() + self.value_bytes())
    }

    /// The keys of all conditions and changes, with repetitions.
    fn key_mentions(&self) -> impl Iterator<Item = &Key> {
        let changed = self.then.iter().chain(&self.otherwise).map(|(key, _)| key);
        self.when.iter().map(|(key, _)| key).chain(changed)
    }

    fn value_bytes(&self) -> usize {
        let compared = self.when.iter().map(|(_, condition)| match condition {
            Condition::ValueIs(value) | Condition::ValueIsNot(value) => value.as_bytes().len(),
            _ => 0,
        });
        self.then.iter().chain(&self.otherwise).map(|(_, change)| change.value_bytes()).chain(compared).sum()
    }

    /// Whether it can never write.
    #[must_use]
    pub fn is_read(&self) -> bool {
        self.then.iter().chain(&self.otherwise).all(|(_, change)| *change == Change::Read)
    }

    /// What it may write, in whichever branch.
    #[must_use]
    pub fn may_write(&self) -> Writes {
        self.then.iter().chain(&self.otherwise).map(|(_, change)| change.may_write()).max().unwrap_or(Writes::Nothing)
    }

    /// Checks that the transaction is well-formed and within the limits.
    pub fn check(&self) -> Result<(), InvalidTransaction> {
        if self.then.is_empty() && self.otherwise.is_empty() {
            return Err(InvalidTransaction::Empty);
        }
        for branch in [&self.then, &self.otherwise] {
            let mut written = BTreeSet::new();
            for (key, _) in branch.iter().filter(|(_, change)| *change != Change::Read) {
                if !written.insert(key) {
                    return Err(InvalidTransaction::WrittenTwice(key.clone()));
                }
            }
        }
        match self.size() {
            (keys, _) if keys > TRANSACTION_KEYS_MAX => Err(InvalidTransaction::TooManyKeys(keys)),
            (_, bytes) if bytes > TRANSACTION_BYTES_MAX => Err(InvalidTransaction::TooLarge(bytes)),
            _ => Ok(()),
        }
    }

    /// Evaluates the transaction on the rows `before`, in the round of `ballot`. A key that is not among them has no
    /// value. See [`Update::evaluate`]. Only writes count against a [`Condition::Below`], not a GC floor that has risen, unless the key is internal.
    #[must_use]
    pub fn evaluate(
        &self,
        before: &BTreeMap<Key, Before>,
        ballot: Ballot,
        value_bytes_max: usize,
    ) -> TransactionOutcome {
        self.evaluate_at(before, ballot, ballot.nanos(), value_bytes_max)
    }

    /// Like [`Transaction::evaluate`], but judges expiry by `time`, in Unix nanoseconds.
    pub(crate) fn evaluate_at(
        &self,
        before: &BTreeMap<Key, Before>,
        ballot: Ballot,
        time: i64,
        value_bytes_max: usize,
    ) -> TransactionOutcome {
        let evaluate = |key: &Key, condition: &Condition, change: &Change| {
            let (row, version) = before.get(key).cloned().unwrap_or_default();
            let update = Update { condition: condition.clone(), change: change.clone() };
            // To a client, a garbage collection is no write. A receipt has to take it for one, as it may have removed a cancellation.
            let version = if key.is_internal() { version } else { version_if_written(version) };
            update.evaluate_at(row, version, ballot, time, value_bytes_max)
        };
        let holds = |(key, condition): &(Key, Condition)| {
            evaluate(key, condition, &Change::Read).verdict != Verdict::ConditionFailed
        };
        let succeeded = self.when.iter().all(holds);
        let branch = self.branch(succeeded).iter();
        let mut outcomes: Vec<_> = branch.map(|(key, change)| evaluate(key, &Condition::Always, change)).collect();
        // One invalid change cancels the writes of all the others.
        if outcomes.iter().any(|outcome| matches!(outcome.verdict, Verdict::Invalid(_))) {
            for outcome in outcomes.iter_mut().filter(|outcome| outcome.verdict == Verdict::Written) {
                outcome.verdict = Verdict::Unchanged;
                outcome.after.clone_from(&outcome.before);
            }
        }
        TransactionOutcome { succeeded, outcomes }
    }

    /// The writes that the result `transacted` calls for.
    pub fn writes<'a>(&'a self, transacted: &'a TransactionOutcome) -> impl Iterator<Item = (&'a Key, Op)> {
        let outcomes = self.branch(transacted.succeeded).iter().zip(&transacted.outcomes);
        let written = outcomes.filter(|(_, outcome)| outcome.verdict == Verdict::Written);
        written
            .map(|((key, _), outcome)| (key, outcome.after.as_ref().map_or(Op::Del, |row| Op::Put(row.value.clone()))))
    }

    fn branch(&self, succeeded: bool) -> &[(Key, Change)] {
        if succeeded { &self.then } else { &self.otherwise }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::update::InvalidChange;
    use crate::types::Value;

    fn key(name: &str) -> Key {
        Key::parse(name).unwrap()
    }

    /// Rows, each given by its key, value and version.
    fn before(rows: &[(&str, &'static str, i64)]) -> BTreeMap<Key, Before> {
        let row = |(name, value, upd): &(&str, &'static str, i64)| {
            (key(name), (Some(Row { value: Value::from(*value), upd: Ballot(*upd) }), Ballot(*upd)))
        };
        rows.iter().map(row).collect()
    }

    /// Moves 5 from the key `from` to the key `to`, if `from` has version 1 and `to` exists. Both branches read `from`.
    fn transfer() -> Transaction {
        Transaction {
            when: vec![(key("from"), Condition::UpdIs(Ballot(1))), (key("to"), Condition::Present)],
            then: vec![(key("from"), Change::Add(-5)), (key("to"), Change::Add(5)), (key("from"), Change::Read)],
            otherwise: vec![(key("from"), Change::Read)],
        }
    }

    #[test]
    fn only_a_write_counts_against_below() {
        let unwritten = Transaction { when: vec![(key("k"), Condition::Below(Ballot(1)))], ..Transaction::default() };
        // No record, its stand-in, a GC floor, its stand-in, and a deletion.
        for (version, holds) in [(0, true), (2, true), (101, true), (103, true), (104, false)] {
            let before = BTreeMap::from([(key("k"), (None, Ballot(version)))]);
            assert_eq!(unwritten.evaluate(&before, Ballot(200), 100).succeeded, holds, "{version}");
        }
    }

    #[test]
    fn all_is_written_or_nothing() {
        let transfer = transfer();
        let done = transfer.evaluate(&before(&[("from", "7", 1), ("to", "1", 2)]), Ballot(9), 100);
        assert!(done.succeeded);
        let writes: Vec<_> = transfer.writes(&done).collect();
        assert_eq!(writes, [(&key("from"), Op::Put(Value::from("2"))), (&key("to"), Op::Put(Value::from("6")))]);
        assert_eq!(
            done.outcomes[2].after.as_ref().unwrap().value,
            Value::from("7"),
            "a read sees what was there before"
        );

        let refused = transfer.evaluate(&before(&[("from", "7", 3), ("to", "1", 2)]), Ballot(9), 100);
        assert!(!refused.succeeded && transfer.writes(&refused).next().is_none());
        assert_eq!(refused.outcomes.len(), 1);

        let invalid = transfer.evaluate(&before(&[("from", "7", 1), ("to", "one", 2)]), Ballot(9), 100);
        assert!(invalid.succeeded && transfer.writes(&invalid).next().is_none());
        assert_eq!(invalid.outcomes[1].verdict, Verdict::Invalid(InvalidChange::NotAnInteger));
        assert_eq!(invalid.outcomes[0].after, invalid.outcomes[0].before);
    }

    /// The limits are `SMALL_KEYS_MAX` and `SMALL_BYTES_MAX`. A key that is mentioned several times counts once.
    #[test]
    fn a_transaction_within_the_small_limits_is_not_large() {
        let reads = |keys: usize| Transaction::read((0..1_024).map(|n| key(&(n % keys).to_string())));
        assert!(!reads(128).is_large() && reads(129).is_large());
        let puts = |bytes: usize| Transaction {
            then: vec![(key("k"), Change::Put(vec![0; bytes].into()))],
            ..Default::default()
        };
        assert!(!puts((4 << 20) - 1).is_large() && puts(4 << 20).is_large());
    }

    #[test]
    fn what_cannot_be_done_is_refused() {
        assert_eq!(transfer().check(), Ok(()));
        assert_eq!(Transaction::default().check(), Err(InvalidTransaction::Empty));
        let twice =
            Transaction { then: vec![(key("k"), Change::Del), (key("k"), Change::Add(1))], ..Default::default() };
        assert_eq!(twice.check(), Err(InvalidTransaction::WrittenTwice(key("k"))));
        let many = Transaction::read((0..=TRANSACTION_KEYS_MAX).map(|n| key(&n.to_string())));
        assert_eq!(many.check(), Err(InvalidTransaction::TooManyKeys(TRANSACTION_KEYS_MAX + 1)));
        let large = Change::Put(Value::from(vec![0; TRANSACTION_BYTES_MAX]));
        let large = Transaction { then: vec![(key("k"), large)], ..Default::default() };
        assert_eq!(large.check(), Err(InvalidTransaction::TooLarge(TRANSACTION_BYTES_MAX + 1)));
    }
}
