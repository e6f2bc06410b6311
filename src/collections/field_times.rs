//! The times at which the fields of a flat hash expire. They are one more cell, after those of the fields:
//!
//! ```text
//!   for each field: its time, 8 bytes │ the summary of all times (`FieldTimes`)
//! ```
//!
//! Times are in milliseconds, counted from the summary's origin. A field that does not expire has `FieldTimes::NEVER`. A hash loses that
//! cell, and its first byte, with the last of its fields that expire. `paged/expiries.rs` has the form for large hashes.

use super::cells::{Cells, Malformed, Splice, require};
use crate::types::FieldTimes;

/// The latest time that a field can have, as in Redis. It is a date in the year 4199.
pub const FIELD_EXPIRY_MILLIS_MAX: i64 = (1 << 46) - 1;

const TIME_BYTES: usize = size_of::<i64>();

/// The summary of a hash that hides no field. `times` has one for each field.
pub(super) fn summarize(mut times: Vec<i64>) -> FieldTimes {
    times.sort_unstable();
    times.dedup();
    let nth = |index: usize| times.get(index).copied().unwrap_or(FieldTimes::NEVER);
    FieldTimes {
        origin: 0,
        expired_up_to: FieldTimes::NONE_EXPIRED,
        first: nth(0),
        upcoming: std::array::from_fn(nth),
        last: nth(times.len().saturating_sub(1)),
        key_expiry: None,
    }
}

fn summary(cells: &Cells) -> Option<FieldTimes> {
    cells.has_field_times().then(|| FieldTimes::at_end_of(cells.bytes()))?
}

/// When the field with this index expires.
pub(super) fn time_of(cells: &Cells, index: usize) -> Option<i64> {
    let origin = summary(cells)?.origin;
    let stored = i64::from_be_bytes(*cells.get(cells.len().checked_sub(1)?).as_chunks().0.get(index)?);
    (stored != FieldTimes::NEVER).then(|| stored.saturating_add(origin))
}

/// The cells of the fields alone.
pub(super) fn without_times(cells: &Cells) -> Cells {
    cells.spliced([Splice::remove(cells.len() / 2 * 2..cells.len())].into_iter())
}

/// The `fields`, each with the time that `time_of` gives for its index.
pub(super) fn with_times(fields: Cells, time_of: impl Fn(usize) -> Option<i64>) -> Cells {
    let times: Vec<_> = (0..fields.len() / 2).map(|index| time_of(index).unwrap_or(FieldTimes::NEVER)).collect();
    if times.iter().all(|time| *time == FieldTimes::NEVER) {
        return fields;
    }
    let mut cell: Vec<_> = times.iter().flat_map(|time| time.to_be_bytes()).collect();
    cell.extend(summarize(times).encode());
    fields.with_field_times(&cell)
}

/// The hash without the fields that its summary says are gone.
pub(super) fn without_expired(cells: Cells) -> Cells {
    let Some(summary) = summary(&cells).filter(|summary| summary.hides_fields()) else { return cells };
    let has_expired = |index: &usize| time_of(&cells, *index).is_some_and(|time| time <= summary.expired_up_to);
    let (expired, kept): (Vec<_>, Vec<_>) = (0..cells.len() / 2).partition(has_expired);
    with_times(without_times(&cells).without(expired, 2), |index| time_of(&cells, *kept.get(index)?))
}

/// Checks that there is a time for each field, and that the summary is theirs.
pub(super) fn check(cells: &Cells) -> Result<(), Malformed> {
    let fields = cells.len() / 2;
    require(cells.get(2 * fields).len() == TIME_BYTES * fields + FieldTimes::BYTES, "a field has no time")?;
    let expected = summarize((0..fields).map(|index| time_of(cells, index).unwrap_or(FieldTimes::NEVER)).collect());
    let times = |summary: FieldTimes| (summary.first, summary.upcoming, summary.last);
    require(summary(cells).map(times) == Some(times(expected)), "the times of its fields are summed up wrongly")
}
