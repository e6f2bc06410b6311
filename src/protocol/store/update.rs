//! What a client asks of one key, as a pure function from the row before to the row after.
//!
//! Every write, conditional write, read-modify-write and linearizable read is one [`Update`]: the register evaluates it
//! on the row that its round has read from a quorum, and the HTTP and Redis front ends build their reply from the
//! [`Outcome`].
//!
//! An update is a [`Condition`] and a [`Change`]. A row's version, `upd`, is normally the ballot of the round that wrote it.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::field_expiry::{
    FIELDS_EXPIRED, expire_fields, expired_as_far_as, key_expiry, store_the_same_fields, value_at, with_key_expiry,
};
pub use super::op::Op;
use crate::messagepack::at_most;
use crate::types::{Ballot, Expiry, KeyspaceEvents, Value};

/// The most versions that one condition names.
pub const VERSIONS_MAX: usize = 100;

/// A live row as a client sees it: there is none for a deleted key.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Row {
    /// The value.
    #[serde(rename = "v")]
    pub value: Value,
    /// Its version.
    #[serde(rename = "u")]
    pub upd: Ballot,
}

impl Row {
    /// What a local read shows of the row at `time`, in nanoseconds. The version stays, since nothing is written.
    #[must_use]
    pub fn at(self, time: i64) -> Option<Self> {
        Some(Self { value: value_at(self.value, time)?, upd: self.upd })
    }
}

/// What must hold of the row before for a change to be made.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Condition {
    /// Holds whatever the key has.
    Always,
    /// The key has no value.
    Absent,
    /// The key has a value.
    Present,
    /// The key has a value of this version.
    UpdIs(Ballot),
    /// The key has a value whose version is one of these.
    UpdAmong {
        /// The versions to compare with.
        #[serde(deserialize_with = "at_most::<_, _, VERSIONS_MAX>")]
        upds: Vec<Ballot>,
        /// Inverts the test: the version must be none of these.
        except: bool,
        /// The condition also holds if the key has no value.
        or_absent: bool,
    },
    /// The key has a string of exactly these bytes, whatever its expiry. Or it has this stored hash, even if more of its fields have expired.
    ValueIs(Value),
    /// The key has a string of other bytes, or no value.
    ValueIsNot(Value),
    /// The key has a value whose expiry matches this.
    Expires(ExpiryIs),
    /// Marks a *local write*: one that this node accepted earlier without a quorum, and gave this version. It has two effects:
    ///
    /// - The condition holds if the key's last change, even a deletion, has a version below this one.
    /// - The write keeps this version, instead of getting its round's ballot. That ballot must be higher.
    ///
    /// So local writes are ordered by their timestamps, and each is applied at most once. This condition is never sent to another node.
    /// In a transaction it has only the first effect.
    #[serde(skip)]
    Below(Ballot),
}

/// A condition on when a value expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ExpiryIs {
    /// It has no expiry.
    Never,
    /// It has an expiry, whenever that is.
    Ever,
    /// Before this time.
    Before(Expiry),
    /// After this time.
    After(Expiry),
    /// After this time, or never.
    AfterOrNever(Expiry),
}

impl ExpiryIs {
    /// Whether a value with this expiry (`None` for never) matches.
    fn matches(self, expires: Option<Expiry>) -> bool {
        match self {
            Self::Never => expires.is_none(),
            Self::Ever => expires.is_some(),
            Self::Before(time) => expires.is_some_and(|expires| expires < time),
            Self::After(time) => expires.is_some_and(|expires| expires > time),
            Self::AfterOrNever(time) => expires.is_none_or(|expires| expires > time),
        }
    }
}

impl Condition {
    /// `last_version` is that of the key's last change, even a deletion.
    fn holds(&self, row: Option<&Row>, last_version: Ballot) -> bool {
        match self {
            Self::Always => true,
            Self::Absent => row.is_none(),
            Self::Present => row.is_some(),
            Self::UpdIs(upd) => row.is_some_and(|row| row.upd == *upd),
            Self::UpdAmong { upds, except, or_absent } => {
                row.map_or(*or_absent, |row| upds.contains(&row.upd) != *except)
            }
            Self::ValueIs(hash) if hash.is_collection() => {
                row.is_some_and(|row| store_the_same_fields(&row.value, hash))
            }
            Self::ValueIs(value) => {
                row.is_some_and(|row| !row.value.is_collection() && row.value.as_bytes() == value.as_bytes())
            }
            Self::ValueIsNot(value) => {
                row.is_none_or(|row| !row.value.is_collection() && row.value.as_bytes() != value.as_bytes())
            }
            Self::Expires(expiry) => row.is_some_and(|row| expiry.matches(key_expiry(&row.value))),
            Self::Below(upd) => last_version < *upd,
        }
    }
}

/// What becomes of the row.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Change {
    /// Nothing: a linearizable read.
    Read,
    /// Replaces the value and its expiry.
    Put(Value),
    /// Replaces the value and keeps the old expiry.
    PutKeepingExpiry(Value),
    /// Sets or removes the expiry. Nothing is written if there is no value, or if the value already has this expiry.
    Expire(Option<Expiry>),
    /// The key is deleted; nothing is written if it has no value.
    Del,
    /// Bytes are added at the end; an absent value counts as empty. The expiry is kept.
    Append(Value),
    /// A decimal `i64` is added to the value read as one; an absent value counts as 0. The expiry is kept.
    Add(i64),
}

/// The most that a request may write. Deletions are set apart because they are still accepted on a full disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writes {
    /// It reads.
    Nothing,
    /// It reads or deletes.
    Deletions,
    /// It may write values, which need disk space.
    Values,
}

impl Change {
    /// What it may write.
    #[must_use]
    pub fn may_write(&self) -> Writes {
        match self {
            Self::Read => Writes::Nothing,
            Self::Del => Writes::Deletions,
            Self::Put(_) | Self::PutKeepingExpiry(_) | Self::Expire(_) | Self::Append(_) | Self::Add(_) => {
                Writes::Values
            }
        }
    }

    /// The value that the change carries.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match self {
            Self::Put(value) | Self::PutKeepingExpiry(value) | Self::Append(value) => Some(value),
            Self::Read | Self::Expire(_) | Self::Del | Self::Add(_) => None,
        }
    }

    /// Whether the value that the change carries is a collection.
    #[doc(hidden)]
    pub fn carries_collection(&self) -> bool {
        self.value().is_some_and(Value::is_collection)
    }

    /// The expiry that the change sets, if any.
    #[must_use]
    pub fn expires(&self) -> Option<Expiry> {
        if let Self::Expire(to) = self { *to } else { self.value()?.expires() }
    }

    /// The size of its value, in bytes.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.value().map_or(0, |value| value.as_bytes().len())
    }
}

/// One request for one key.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Update {
    /// When to make the change.
    #[serde(rename = "w")]
    pub condition: Condition,
    /// The change.
    #[serde(rename = "c")]
    pub change: Change,
}

/// How an [`Update`] ended.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Verdict {
    /// A new version was written (a deletion is one).
    Written,
    /// There was nothing to write: a read, or a deletion of an absent key.
    Unchanged,
    /// The condition did not hold. Nothing was written.
    ConditionFailed,
    /// The change makes no sense for the value there. Nothing was written.
    Invalid(InvalidChange),
}

/// Why a change makes no sense for the value there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum InvalidChange {
    /// `Add` on something else than a decimal `i64`, or `Append` on a collection. The row before tells which.
    #[error("value is not an integer or out of range")]
    NotAnInteger,
    /// `Add` past the range of `i64`.
    #[error("increment or decrement would overflow")]
    Overflow,
    /// `Append` past `value_size_max`.
    #[error("the value would exceed value_size_max = {max} bytes")]
    TooLarge {
        /// The limit, in bytes.
        max: usize,
    },
}

/// The answer to an [`Update`], linearizable: the row that it saw and the row that it left.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Outcome {
    /// How the update ended.
    #[serde(rename = "r")]
    pub verdict: Verdict,
    /// The row it saw.
    #[serde(rename = "b")]
    pub before: Option<Row>,
    /// The row it left; equal to `before` unless the verdict is [`Verdict::Written`].
    #[serde(rename = "a")]
    pub after: Option<Row>,
}

impl Update {
    /// A change without a condition.
    #[must_use]
    pub fn always(change: Change) -> Self {
        Self { condition: Condition::Always, change }
    }

    /// Replaces the value, whatever it was.
    #[must_use]
    pub fn put(value: Value) -> Self {
        Self::always(Change::Put(value))
    }

    /// Deletes the key, whatever it was.
    #[must_use]
    pub fn del() -> Self {
        Self::always(Change::Del)
    }

    /// A read that completes only once the key's chosen record is at or above `ballot`. If the record is older, it is chosen again at a new
    /// ballot. This is for the protocol's own use, which needs that effect and no verdict.
    ///
    /// The ballot travels in an `UpdIs` condition, since no other read has a condition. So the verdict is usually `ConditionFailed`, and
    /// means nothing. The rows in the outcome are right.
    #[must_use]
    pub fn read_above(ballot: Ballot) -> Self {
        Self { condition: Condition::UpdIs(ballot), change: Change::Read }
    }

    /// The least ballot that the chosen record must have before this update is answered: that of [`Update::read_above`], or else zero.
    #[must_use]
    pub fn min_chosen_ballot(&self) -> Ballot {
        match (&self.condition, &self.change) {
            (Condition::UpdIs(ballot), Change::Read) => *ballot,
            _ => Ballot::ZERO,
        }
    }

    /// The operation of a blind write, which does not depend on the current row. `None` for any other update.
    #[must_use]
    pub fn blind(&self) -> Option<Op> {
        match (&self.condition, &self.change) {
            (Condition::Always, Change::Put(value)) => Some(Op::Put(value.clone())),
            (Condition::Always, Change::Del) => Some(Op::Del),
            _ => None,
        }
    }

    /// Reads the row linearizably.
    #[must_use]
    pub fn read() -> Self {
        Self::always(Change::Read)
    }

    /// Whether the change itself can never write.
    #[must_use]
    pub fn is_read(&self) -> bool {
        self.change == Change::Read
    }

    /// The version that a local write keeps in every round (see [`Condition::Below`]). `None` for any other update.
    #[must_use]
    pub fn local_write_version(&self) -> Option<Ballot> {
        match self.condition {
            Condition::Below(upd) => Some(upd),
            _ => None,
        }
    }

    /// The version of what it writes in the round of `ballot`.
    #[must_use]
    pub fn version(&self, ballot: Ballot) -> Ballot {
        self.local_write_version().unwrap_or(ballot)
    }

    /// Evaluates the update on the row `before`, in the round of `ballot`. `last_version` is that of the key's last change, even a
    /// deletion. No value grows beyond `value_bytes_max`. A value that has expired by the time of `ballot` counts as absent (rule 15 of
    /// docs/protocol.md).
    ///
    /// So do the expired fields of a hash. The condition is judged by the version that the hash had, or a key whose fields expire all the
    /// time could never be written. If the update writes nothing, its round writes the hash, and the outcome has that version.
    #[must_use]
    pub fn evaluate(
        &self,
        before: Option<Row>,
        last_version: Ballot,
        ballot: Ballot,
        value_bytes_max: usize,
    ) -> Outcome {
        self.evaluate_at(before, last_version, ballot, ballot.nanos(), value_bytes_max)
    }

    /// Like [`Update::evaluate`], but judges expiry by `time`, in Unix nanoseconds.
    pub(crate) fn evaluate_at(
        &self,
        before: Option<Row>,
        last_version: Ballot,
        ballot: Ballot,
        time: i64,
        value_bytes_max: usize,
    ) -> Outcome {
        let before = before.filter(|row| !row.value.has_expired(time));
        let Some(left) = before.as_ref().and_then(|row| expire_fields(&row.value, time)) else {
            return self.evaluate_unexpired(before, last_version, ballot, value_bytes_max);
        };
        let before = before.map(|row| Row { value: left, ..row });
        let mut outcome = self.evaluate_unexpired(before, last_version, ballot, value_bytes_max);
        if outcome.verdict != Verdict::Written {
            outcome.before.iter_mut().chain(&mut outcome.after).for_each(|row| row.upd = ballot);
        } else if let Some(Row { value, .. }) = &mut outcome.after {
            *value = value.clone().with_keyspace_events(value.keyspace_events().with(FIELDS_EXPIRED));
        }
        outcome
    }

    fn evaluate_unexpired(
        &self,
        before: Option<Row>,
        last_version: Ballot,
        ballot: Ballot,
        value_bytes_max: usize,
    ) -> Outcome {
        let unwritten = |verdict, before: Option<Row>| Outcome { verdict, after: before.clone(), before };
        if !self.condition.holds(before.as_ref(), last_version) {
            return unwritten(Verdict::ConditionFailed, before);
        }
        let new_version = self.version(ballot);
        let current = before.as_ref().map_or(&[][..], |row| row.value.as_bytes());
        let expires = before.as_ref().and_then(|row| key_expiry(&row.value));
        let value = match &self.change {
            Change::Read => return unwritten(Verdict::Unchanged, before),
            // Deleting an absent key writes nothing. Only a local write leaves a tombstone even then, since an older one may yet arrive.
            Change::Del if before.is_none() && self.local_write_version().is_none() => {
                return unwritten(Verdict::Unchanged, before);
            }
            Change::Del => return Outcome { verdict: Verdict::Written, before, after: None },
            Change::Put(value) => Ok(value.clone()),
            Change::PutKeepingExpiry(value) => {
                let value = with_key_expiry(value.clone(), expires);
                Ok(before.iter().fold(value, |value, row| expired_as_far_as(value, &row.value)))
            }
            Change::Expire(to) => match &before {
                Some(row) if *to != expires => {
                    // The value carries the name of the Redis keyspace event that this change causes.
                    let event = if to.is_some() { "expire" } else { "persist" };
                    let events = events_of_version(row, new_version).with(event);
                    Ok(with_key_expiry(row.value.clone(), *to).with_keyspace_events(events))
                }
                _ => return unwritten(Verdict::Unchanged, before),
            },
            Change::Append(_) | Change::Add(_) if before.as_ref().is_some_and(|row| row.value.is_collection()) => {
                Err(InvalidChange::NotAnInteger)
            }
            Change::Append(tail) => {
                append(current, tail.as_bytes(), value_bytes_max).map(|value| value.expiring(expires))
            }
            Change::Add(by) => add(before.is_some().then_some(current), *by).map(|value| value.expiring(expires)),
        };
        match value {
            Ok(value) => Outcome { verdict: Verdict::Written, before, after: Some(Row { value, upd: new_version }) },
            Err(why) => unwritten(Verdict::Invalid(why), before),
        }
    }
}

/// The keyspace events of the updates that have written this row earlier in the round of `version`. They get no version of their own.
fn events_of_version(row: &Row, version: Ballot) -> KeyspaceEvents {
    match row.value.keyspace_events() {
        _ if row.upd != version => KeyspaceEvents::default(),
        events if events.is_empty() => events.with(if row.value.is_collection() { "restore" } else { "set" }),
        events => events,
    }
}

fn append(current: &[u8], tail: &[u8], max: usize) -> Result<Value, InvalidChange> {
    if current.len() + tail.len() > max {
        return Err(InvalidChange::TooLarge { max });
    }
    let mut bytes = BytesMut::with_capacity(current.len() + tail.len());
    bytes.extend_from_slice(current);
    bytes.extend_from_slice(tail);
    Ok(Value::from(bytes.freeze()))
}

fn add(current: Option<&[u8]>, by: i64) -> Result<Value, InvalidChange> {
    let number = current.map_or(Ok(0), integer)?;
    let sum = number.checked_add(by).ok_or(InvalidChange::Overflow)?;
    Ok(Value::from(Bytes::from(sum.to_string())))
}

/// Reads a decimal `i64` as Redis does: no sign but `-`, no leading zeros, no blanks.
fn integer(bytes: &[u8]) -> Result<i64, InvalidChange> {
    let text = std::str::from_utf8(bytes).map_err(|_| InvalidChange::NotAnInteger)?;
    let number: i64 = text.parse().map_err(|_| InvalidChange::NotAnInteger)?;
    if number.to_string() == text { Ok(number) } else { Err(InvalidChange::NotAnInteger) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUE_LIMIT: usize = 8;

    fn row(value: &'static str, upd: i64) -> Row {
        Row { value: Value::from(value), upd: Ballot(upd) }
    }

    /// Evaluates the update in a round with ballot 9, so whatever it writes has version 9.
    fn run(update: &Update, before: Option<Row>) -> Outcome {
        let version = before.as_ref().map_or(Ballot::ZERO, |row| row.upd);
        update.evaluate(before, version, Ballot(9), VALUE_LIMIT)
    }

    #[test]
    fn conditions_see_absence_presence_version_and_value() {
        let put = |condition| Update { condition, change: Change::Put(Value::from("new")) };
        let among = |upds: &[i64], except, or_absent| Condition::UpdAmong {
            upds: upds.iter().copied().map(Ballot).collect(),
            except,
            or_absent,
        };
        // Each case is a condition, the row before, and whether the write is made.
        let cases = [
            (Condition::Always, None, true),
            (Condition::Absent, None, true),
            (Condition::Absent, Some(row("x", 1)), false),
            (Condition::Present, None, false),
            (Condition::Present, Some(row("x", 1)), true),
            (Condition::UpdIs(Ballot(1)), Some(row("x", 1)), true),
            (Condition::UpdIs(Ballot(2)), Some(row("x", 1)), false),
            (Condition::UpdIs(Ballot(0)), None, false),
            (among(&[2, 1], false, false), Some(row("x", 1)), true),
            (among(&[2, 3], false, false), Some(row("x", 1)), false),
            (among(&[2, 1], false, false), None, false),
            (among(&[2, 1], true, true), Some(row("x", 1)), false),
            (among(&[2, 3], true, true), Some(row("x", 1)), true),
            (among(&[2, 1], true, true), None, true),
            (Condition::ValueIs(Value::from("x")), Some(row("x", 1)), true),
            (Condition::ValueIs(Value::from("y")), Some(row("x", 1)), false),
            (Condition::ValueIsNot(Value::from("x")), Some(row("x", 1)), false),
            (Condition::ValueIsNot(Value::from("y")), Some(row("x", 1)), true),
            (Condition::ValueIsNot(Value::from("y")), None, true),
        ];
        for (condition, before, written) in cases {
            let outcome = run(&put(condition.clone()), before.clone());
            assert_eq!(outcome.verdict == Verdict::Written, written, "{condition:?} on {before:?}");
            assert_eq!(outcome.before, before);
            assert_eq!(outcome.after, if written { Some(row("new", 9)) } else { before });
        }
    }

    /// A write that needs no quorum is applied whatever the key holds, so its condition would be ignored.
    #[test]
    fn only_an_unconditional_put_or_delete_is_blind() {
        let put = Update::put(Value::from("v"));
        assert_eq!((put.blind(), Update::del().blind()), (Some(Op::Put(Value::from("v"))), Some(Op::Del)));
        assert_eq!(Update { condition: Condition::Absent, ..put }.blind(), None);
        assert_eq!(Update { condition: Condition::Present, ..Update::del() }.blind(), None);
        assert_eq!((Update::read().blind(), Update::always(Change::Add(1)).blind()), (None, None));
    }

    #[test]
    fn a_condition_names_a_bounded_number_of_versions() {
        let among = |count| Condition::UpdAmong { upds: vec![Ballot(7); count], except: true, or_absent: false };
        let read = |count| crate::messagepack::decode::<Condition>(&rmp_serde::to_vec_named(&among(count)).unwrap());
        assert_eq!(read(VERSIONS_MAX).unwrap(), among(VERSIONS_MAX));
        assert!(read(VERSIONS_MAX + 1).is_err());
    }

    #[test]
    fn deleting_what_is_not_there_writes_nothing() {
        assert_eq!(run(&Update::del(), None).verdict, Verdict::Unchanged);
        let outcome = run(&Update::del(), Some(row("x", 1)));
        assert_eq!((outcome.verdict, outcome.after), (Verdict::Written, None));
    }

    /// Regression: a late write brought back a key that had been deleted after it.
    #[test]
    fn a_write_with_its_own_version_loses_to_anything_newer_even_a_deletion() {
        let late = |change| Update { condition: Condition::Below(Ballot(5)), change };
        let put = late(Change::Put(Value::from("late")));
        // The write has version 5. Each case is the row before, the version of the key's last change, and whether the write is made.
        for (before, version, written) in [
            (None, 0, true),
            (None, 5, false),
            (None, 7, false),
            (Some(row("x", 4)), 4, true),
            (Some(row("late", 5)), 5, false),
            (Some(row("x", 6)), 6, false),
        ] {
            let outcome = put.evaluate(before.clone(), Ballot(version), Ballot(9), VALUE_LIMIT);
            assert_eq!(outcome.verdict == Verdict::Written, written, "{before:?} at {version}");
            assert_eq!(outcome.after, if written { Some(row("late", 5)) } else { before });
        }
        assert!(rmp_serde::to_vec_named(&put).is_err(), "`Condition::Below` must not be sent to another node");
        let del = late(Change::Del).evaluate(None, Ballot(4), Ballot(9), VALUE_LIMIT);
        assert_eq!(del.verdict, Verdict::Written, "a late deletion of an absent key still writes a tombstone");
    }

    #[test]
    fn numbers_are_read_as_redis_reads_them() {
        let add = |by, before: Option<&'static str>| {
            let outcome = run(&Update::always(Change::Add(by)), before.map(|v| row(v, 1)));
            match outcome.verdict {
                Verdict::Written => Ok(outcome.after.unwrap().value),
                Verdict::Invalid(why) => Err(why),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(add(-5, None), Ok(Value::from("-5")));
        assert_eq!(add(2, Some("40")), Ok(Value::from("42")));
        for bad in ["", " 1", "01", "+1", "1.0", "x", "-0", "9223372036854775808"] {
            assert_eq!(add(1, Some(bad)), Err(InvalidChange::NotAnInteger), "{bad:?}");
        }
        assert_eq!(add(1, Some("9223372036854775807")), Err(InvalidChange::Overflow));
    }

    #[test]
    fn only_a_put_or_an_expire_changes_the_expiry() {
        let (end, later) = (Some(Expiry(50)), Some(Expiry(60)));
        let before = || Some(Row { value: Value::from("4").expiring(end), upd: Ballot(1) });
        let after = |change| run(&Update::always(change), before()).after.unwrap().value;
        assert_eq!(after(Change::Put(Value::from("5"))), Value::from("5"));
        assert_eq!(after(Change::PutKeepingExpiry(Value::from("5"))), Value::from("5").expiring(end));
        assert_eq!(after(Change::Append(Value::from("5"))), Value::from("45").expiring(end));
        assert_eq!(after(Change::Add(1)), Value::from("5").expiring(end));
        assert_eq!(after(Change::Expire(later)), Value::from("4").expiring(later));
        assert_eq!(after(Change::Expire(None)), Value::from("4"));
        assert_eq!(run(&Update::always(Change::Expire(end)), before()).verdict, Verdict::Unchanged);
        assert_eq!(run(&Update::always(Change::Expire(end)), None).verdict, Verdict::Unchanged);
        for (expiry, expires, holds) in [
            (ExpiryIs::Never, None, true),
            (ExpiryIs::Never, end, false),
            (ExpiryIs::Ever, end, true),
            (ExpiryIs::Ever, None, false),
            (ExpiryIs::Before(Expiry(51)), end, true),
            (ExpiryIs::Before(Expiry(50)), end, false),
            (ExpiryIs::Before(Expiry(51)), None, false),
            (ExpiryIs::After(Expiry(49)), end, true),
            (ExpiryIs::After(Expiry(50)), end, false),
            (ExpiryIs::After(Expiry(49)), None, false),
            (ExpiryIs::AfterOrNever(Expiry(49)), end, true),
            (ExpiryIs::AfterOrNever(Expiry(51)), None, true),
        ] {
            let update = Update { condition: Condition::Expires(expiry), change: Change::Expire(later) };
            let row = Row { value: Value::from("v").expiring(expires), upd: Ballot(1) };
            assert_eq!(run(&update, Some(row)).verdict == Verdict::Written, holds, "{expiry:?} of {expires:?}");
        }
    }

    #[test]
    fn an_expire_keeps_the_event_of_a_write_in_the_same_round() {
        for (written_at, events) in [(1, &["expire"][..]), (9, &["set", "expire"])] {
            let outcome = run(&Update::always(Change::Expire(Some(Expiry(50)))), Some(row("x", written_at)));
            assert_eq!(outcome.after.unwrap().value.keyspace_events().names().collect::<Vec<_>>(), events);
        }
    }

    #[test]
    fn a_value_cannot_grow_past_its_limit() {
        let append = Update::always(Change::Append(Value::from("12345")));
        assert_eq!(run(&append, Some(row("abc", 1))).after.unwrap().value, Value::from("abc12345"));
        assert_eq!(
            run(&append, Some(row("abcd", 1))).verdict,
            Verdict::Invalid(InvalidChange::TooLarge { max: VALUE_LIMIT })
        );
    }
}
