//! The clock that dates the changes of one term (one node's uninterrupted log of changes). Pure.
//!
//! If a term's dates jumped, it would claim to cover times that it has not seen. So when the system clocks are set, its dates keep
//! advancing steadily, and a new term takes over with the new dates.

/// A larger jump between two readings, in milliseconds, means that the clocks were set.
const STEP_MILLIS_MAX: u64 = 1_500;

#[derive(Debug, Default)]
pub(super) struct TermDates {
    /// The date minus the monotonic time.
    offset: Option<i64>,
    pub(super) were_clocks_set: bool,
}

impl TermDates {
    /// The term's date, given a reading of both clocks in milliseconds.
    pub(super) fn date_at(&mut self, date: i64, monotonic: i64) -> i64 {
        let (offset, observed_offset) = (self.offset.get_or_insert(date - monotonic), date - monotonic);
        self.were_clocks_set |= offset.abs_diff(observed_offset) > STEP_MILLIS_MAX;
        if !self.were_clocks_set {
            *offset = observed_offset;
        }
        monotonic + *offset
    }
}
