//! When the fields of a hash expire (rule 15 of docs/protocol.md), as far as a round has to know that.
//!
//! Such a hash ends with a [`FieldTimes`], which sums up the times of its fields. A field is gone once that summary says so, so what a
//! hash holds follows from its bytes alone. A round advances the summary without reading a field. The fields are removed later.
//!
//! If all fields expire, the value's own [`expires`](Value::expires) is no later than the last of them. So the key goes as any other
//! does. The time that a client has given the key is then in the summary: [`key_expiry`].

use crate::clock::ClockOffset;
use crate::types::{Expiry, FieldTimes, KeyspaceEvents, Value, ValueType};

/// The keyspace event of a write in which fields have expired.
pub(super) const FIELDS_EXPIRED: &str = "hexpired";
/// Once the times that a summary names have passed, a round cannot know when the next field expires. Fields then expire in steps of this
/// many milliseconds, or else every read would be a write until the summary is renewed.
const UNKNOWN_TIMES_STEP: i64 = 50;

/// The next time at which a field may expire.
fn next_possible(times: FieldTimes) -> i64 {
    let known = times.upcoming.into_iter().find(|time| *time > times.expired_up_to);
    known.unwrap_or(times.expired_up_to.saturating_add(UNKNOWN_TIMES_STEP))
}

/// The value with this summary in place of its own.
fn with_summary(value: &Value, times: FieldTimes) -> Value {
    let last = (times.last != FieldTimes::NEVER).then(|| Expiry::at_millis(times.last));
    let expires = times.key_expiry.into_iter().chain(last).min();
    if FieldTimes::of(value) == Some(times) {
        return value.clone().expiring(expires);
    }
    let mut bytes = value.as_bytes().to_vec();
    bytes.truncate(bytes.len().saturating_sub(FieldTimes::BYTES));
    bytes.extend(times.encode());
    Value::from(bytes).with_type(ValueType::Hash).expiring(expires).with_keyspace_events(value.keyspace_events())
}

/// When the key expires by its own time to live, whatever its fields do.
#[must_use]
pub fn key_expiry(value: &Value) -> Option<Expiry> {
    FieldTimes::of(value).map_or(value.expires(), |times| times.key_expiry)
}

/// The value with this time to live for its key.
#[must_use]
pub fn with_key_expiry(value: Value, key_expiry: Option<Expiry>) -> Value {
    match FieldTimes::of(&value) {
        Some(times) => with_summary(&value, FieldTimes { key_expiry, ..times }),
        None => value.expiring(key_expiry),
    }
}

/// The time from which on the value, or one of its fields, may have expired.
#[must_use]
pub fn next_expiry(value: &Value) -> Option<Expiry> {
    let of_field = FieldTimes::of(value).map(next_possible).filter(|next| *next != FieldTimes::NEVER);
    value.expires().into_iter().chain(of_field.map(Expiry::at_millis)).min()
}

/// Whether the value, or one of its fields, may have expired by `time`, in nanoseconds. Only a round may then report what it holds.
#[must_use]
pub fn is_due(value: &Value, time: i64) -> bool {
    next_expiry(value).is_some_and(|next| next.is_past(time))
}

/// The hash without the fields that have expired by `time`. `None` if the value stays as it is.
#[must_use]
pub fn expire_fields(value: &Value, time: i64) -> Option<Value> {
    let (times, now) = (FieldTimes::of(value)?, Expiry(time).millis());
    let advance = || with_summary(value, FieldTimes { expired_up_to: now, ..times });
    (next_possible(times) <= now)
        .then(|| advance().with_keyspace_events(KeyspaceEvents::default().with(FIELDS_EXPIRED)))
}

/// Whether both are hashes that differ at most in how many of their stored fields have expired.
pub(super) fn store_the_same_fields(one: &Value, other: &Value) -> bool {
    fn parts(value: &Value) -> Option<(&[u8], FieldTimes)> {
        let (fields, _) = value.as_bytes().split_last_chunk::<{ FieldTimes::BYTES }>()?;
        Some((fields, FieldTimes { expired_up_to: FieldTimes::NONE_EXPIRED, ..FieldTimes::of(value)? }))
    }
    parts(one).is_some_and(|one| Some(one) == parts(other))
}

/// The edited hash, with the fields gone that have expired in `replaced` since the edit was made.
pub(super) fn expired_as_far_as(edited: Value, replaced: &Value) -> Value {
    match FieldTimes::of(&edited).zip(FieldTimes::of(replaced)) {
        Some((times, FieldTimes { expired_up_to, .. })) if next_possible(times) <= expired_up_to => {
            with_summary(&edited, FieldTimes { expired_up_to, ..times })
        }
        _ => edited,
    }
}

/// What is left of the value at `time`.
#[must_use]
pub fn value_at(value: Value, time: i64) -> Option<Value> {
    (!value.has_expired(time)).then(|| expire_fields(&value, time).unwrap_or(value))
}

/// The value with all its times, those of fields too, this many milliseconds later.
#[must_use]
pub fn shifted(value: Value, millis: i64) -> Value {
    let shift_expiry = |Expiry(nanos)| Expiry(nanos.saturating_add(Expiry::at_millis(millis).0));
    let Some(times) = FieldTimes::of(&value) else {
        let expires = value.expires().map(shift_expiry);
        return value.expiring(expires);
    };
    let shift = |time: i64| match time {
        FieldTimes::NEVER | FieldTimes::NONE_EXPIRED => time,
        _ => time.saturating_add(millis),
    };
    let later = FieldTimes {
        origin: times.origin.saturating_add(millis),
        expired_up_to: shift(times.expired_up_to),
        first: shift(times.first),
        upcoming: times.upcoming.map(shift),
        last: shift(times.last),
        key_expiry: times.key_expiry.map(shift_expiry),
    };
    with_summary(&value, later)
}

/// The value with dates in place of the cluster's times, as clients and backups get it.
#[must_use]
pub fn with_dates(value: Value, clock_offset: ClockOffset) -> Value {
    shifted(value, clock_offset.seconds().saturating_mul(-1_000))
}

/// The inverse of [`with_dates`].
#[must_use]
pub fn with_cluster_times(value: Value, clock_offset: ClockOffset) -> Value {
    shifted(value, clock_offset.seconds().saturating_mul(1_000))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The tests' unit of time, in which expiry is exact.
    pub(crate) const STEP: i64 = UNKNOWN_TIMES_STEP;
    pub(crate) const TIMES: [i64; 7] = [STEP, 2 * STEP, 3 * STEP, 4 * STEP, 5 * STEP, 6 * STEP, FieldTimes::NEVER];

    /// A hash whose fields expire at these times, which are in order. `NEVER` is one that does not.
    pub(crate) fn hash(times: &[i64]) -> Value {
        let summary = FieldTimes {
            origin: 0,
            expired_up_to: FieldTimes::NONE_EXPIRED,
            first: times[0],
            upcoming: std::array::from_fn(|index| times.get(index).copied().unwrap_or(FieldTimes::NEVER)),
            last: times[times.len() - 1],
            key_expiry: None,
        };
        let bytes: Vec<_> = [Value::EXPIRING_FLAT_FORMAT].into_iter().chain(summary.encode()).collect();
        with_key_expiry(Value::from(bytes).with_type(ValueType::Hash), None)
    }

    /// The times of the fields that it shows.
    pub(crate) fn shown(value: Option<&Value>, times: &[i64]) -> Vec<i64> {
        let expired_up_to = value.map_or(FieldTimes::NEVER, |value| FieldTimes::of(value).unwrap().expired_up_to);
        times.iter().copied().filter(|time| *time > expired_up_to).collect()
    }

    #[test]
    fn by_any_three_clocks_a_hash_shows_exactly_the_fields_that_none_has_seen_expire() {
        for subset in 1..1 << TIMES.len() {
            let times: Vec<_> = (0..TIMES.len()).filter(|bit| subset & (1 << bit) != 0).map(|bit| TIMES[bit]).collect();
            for clocks in (0..8 * 8 * 8).map(|n| [n / 64, n / 8 % 8, n % 8].map(|steps| steps * STEP)) {
                let (mut value, mut latest) = (Some(hash(&times)), 0);
                for millis in clocks {
                    let (before, time) = (value.clone(), Expiry::at_millis(millis).0 + 7);
                    (value, latest) = (value.and_then(|value| value_at(value, time)), latest.max(millis));
                    let expected: Vec<_> = times.iter().copied().filter(|time| *time > latest).collect();
                    assert_eq!(shown(value.as_ref(), &times), expected, "{times:?} at {clocks:?}");
                    assert_eq!(value.is_some(), !expected.is_empty());
                    assert_eq!(before != value, before.is_some_and(|before| is_due(&before, time)));
                    assert!(value.as_ref().is_none_or(|value| !is_due(value, time)));
                }
            }
        }
    }

    #[test]
    fn past_its_known_times_a_hash_changes_once_in_a_step() {
        let (mut value, mut changed_at) = (hash(&[1, 2, 3, 4, 5, FieldTimes::NEVER]), Vec::new());
        for millis in 0..3 * STEP {
            if let Some(left) = expire_fields(&value, Expiry::at_millis(millis).0) {
                value = left;
                changed_at.push(millis);
            }
        }
        assert_eq!(changed_at, [1, 2, 3, 4, 4 + STEP, 4 + 2 * STEP]);
    }

    #[test]
    fn a_key_goes_with_its_last_field_and_remembers_its_own_time() {
        let [early, last, late] = [1, 5, 9].map(|millis| Some(Expiry::at_millis(millis)));
        for (own, expected) in [(None, last), (early, early), (late, last)] {
            let value = with_key_expiry(with_key_expiry(hash(&[2, 5]), early), own);
            assert_eq!((value.expires(), key_expiry(&value)), (expected, own));
        }
        assert_eq!(with_key_expiry(hash(&[2, FieldTimes::NEVER]), late).expires(), late);
    }

    #[test]
    fn dates_move_every_time_and_back() {
        let (value, offset) =
            (with_key_expiry(hash(&[2_000, 5_000]), Some(Expiry::at_millis(9_000))), ClockOffset::of_seconds(1));
        let dated = with_dates(value.clone(), offset);
        let expected = [4_000, 8_000, 1_000].map(|millis| Some(Expiry::at_millis(millis)));
        assert_eq!([dated.expires(), key_expiry(&dated), next_expiry(&dated)], expected);
        assert_eq!(with_cluster_times(dated, offset), value);
    }
}
