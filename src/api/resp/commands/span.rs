//! Ranges within a value, as `GETRANGE` and `BITCOUNT` give them. Pure.

use std::ops::RangeInclusive;

/// An inclusive range of positions. Negative positions count from the end, which is -1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) first: i64,
    pub(super) last: i64,
}

impl Span {
    /// Whether the span counts from the end, and ends before it begins.
    pub(super) fn is_backward(self) -> bool {
        self.last < self.first && self.first < 0
    }

    /// The positions that the span covers in a value of this `length`. `None` if there are none.
    pub(super) fn resolve(self, length: usize) -> Option<RangeInclusive<usize>> {
        if self.is_backward() { None } else { self.clamp(length) }
    }

    /// Like [`Span::resolve`], except for a backward span with both ends before the first position: that yields the first position, as in
    /// `BITPOS`.
    pub(super) fn clamp(self, length: usize) -> Option<RangeInclusive<usize>> {
        let Self { first, last } = self;
        let count = i64::try_from(length).unwrap_or(i64::MAX);
        let position = |position: i64| if position < 0 { count.saturating_add(position).max(0) } else { position };
        let (first, last) = (position(first), position(last).min(count - 1));
        Some(usize::try_from(first).ok()?..=usize::try_from(last).ok()?).filter(|span| !span.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_count_from_either_end_and_are_clamped_to_the_value() {
        for (first, last, length, expected) in [
            (0, -1, 5, Some(0..=4)),
            (1, 2, 5, Some(1..=2)),
            (-3, -2, 5, Some(2..=3)),
            (3, 100, 5, Some(3..=4)),
            (-100, 0, 5, Some(0..=0)),
            (-100, -50, 5, Some(0..=0)),
            (-50, -100, 5, None),
            (3, 2, 5, None),
            (5, 9, 5, None),
            (0, -1, 0, None),
            (0, 0, 0, None),
            (i64::MIN, i64::MAX, 5, Some(0..=4)),
        ] {
            assert_eq!(Span { first, last }.resolve(length), expected, "{first} to {last} of {length}");
        }
        assert_eq!(Span { first: -50, last: -100 }.clamp(5), Some(0..=0));
    }
}
