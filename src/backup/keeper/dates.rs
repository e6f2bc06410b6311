//! The dates of one term. Pure.
//!
//! A term whose dates jumped would claim moments that it has not seen. So its dates run on steadily if clocks are set, and another
//! term takes over with the new ones.

/// A greater step between two readings means that clocks were set, in milliseconds.
const STEP_MILLIS_MAX: u64 = 1_500;

#[derive(Debug, Default)]
pub(super) struct TermDates {
    /// The date less the monotonic time.
    offset: Option<i64>,
    pub(super) were_clocks_set: bool,
}

impl TermDates {
    /// The term's date, by a reading of both clocks in milliseconds.
    pub(super) fn at(&mut self, date: i64, monotonic: i64) -> i64 {
        let (offset, read) = (self.offset.get_or_insert(date - monotonic), date - monotonic);
        self.were_clocks_set |= offset.abs_diff(read) > STEP_MILLIS_MAX;
        if !self.were_clocks_set {
            *offset = read;
        }
        monotonic + *offset
    }
}
