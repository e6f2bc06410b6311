//! Parses counts, scores and ranges, and refuses invalid ones, as Redis does.

use std::ops::Range;
use std::time::Duration;

use crate::api::resp::args::{Args, Limits, Refusal, integer, syntax, until_nul};
use crate::api::resp::numbers::parse_float_prefix;
use crate::api::resp::parse::parse_i64;

pub(super) fn refuse<T, E: From<Refusal>>(why: &str) -> Result<T, E> {
    Err(Refusal::new(format!("ERR {why}")).into())
}

/// Parses a number that is at least `min`. `error_text` is the text of the error.
pub(super) fn parse_at_least(min: usize, word: &[u8], error_text: &str) -> Result<usize, Refusal> {
    let number = parse_i64(word).and_then(|number| usize::try_from(number).ok());
    number.filter(|number| *number >= min).map_or_else(|| refuse(error_text), Ok)
}

/// The count that may follow the key of a pop.
pub(super) fn pop_count(args: Args<'_>) -> Result<Option<usize>, Refusal> {
    if args.len() > 3 {
        return Err(syntax());
    }
    args.from(2).next().map(|word| parse_at_least(0, word, "value is out of range, must be positive")).transpose()
}

/// The timeout of a blocking command. 0 means no limit, and yields `None`. `limits` supplies the current time, in nanoseconds.
pub(in super::super) fn timeout_of_millis(millis: i64, limits: Limits<'_>) -> Result<Option<Duration>, Refusal> {
    match millis {
        ..0 => refuse("timeout is negative"),
        0 => Ok(None),
        millis if millis.checked_add(limits.time() / 1_000_000).is_none() => refuse("timeout is out of range"),
        millis => Ok(Some(Duration::from_millis(millis.unsigned_abs()))),
    }
}

/// An integer whose sign gives a direction.
pub(super) fn signed_count(word: &[u8]) -> Result<i64, Refusal> {
    match integer(word)? {
        i64::MIN => refuse(&format!("value is out of range, value must between {} and {}", -i64::MAX, i64::MAX)),
        count => Ok(count),
    }
}

pub(super) fn abs_as_usize(number: i64) -> usize {
    usize::try_from(number.unsigned_abs()).unwrap_or(usize::MAX)
}

/// Maps 0 to no limit.
pub(super) fn or_unlimited(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

pub(super) fn double(word: &[u8]) -> Result<f64, Refusal> {
    double_or_error(word, "value is not a valid float")
}

/// Parses a float, and refuses one that overflows or underflows. `error_text` is the text of the error.
pub(super) fn double_or_error(word: &[u8], error_text: &str) -> Result<f64, Refusal> {
    whole_double(word).filter(|number| !is_out_of_range(word, *number)).map_or_else(|| refuse(error_text), Ok)
}

/// The ends of ranges are parsed more leniently: leading spaces are allowed, and an empty word is 0.
pub(super) fn lenient_double(word: &[u8]) -> Option<f64> {
    match until_nul(word) {
        [] => Some(0.0),
        word => whole_double(word.trim_ascii_start()),
    }
}

/// Parses a word that is a number from its first byte to its last. NaN is refused.
fn whole_double(word: &[u8]) -> Option<f64> {
    parse_float_prefix(word)
        .filter(|(number, length)| *length == word.len() && !number.is_nan())
        .map(|(number, _)| number)
}

/// Whether digits that are not all 0 were rounded to 0 or to infinity.
pub(super) fn is_out_of_range(word: &[u8], number: f64) -> bool {
    if number != 0.0 {
        return number.is_infinite() && word.iter().any(u8::is_ascii_digit);
    }
    // The result is 0: look for a nonzero digit before the exponent, which begins with `p` in a hexadecimal float, or before a NUL.
    let letters = word.iter().map(u8::to_ascii_lowercase);
    let exponent = if letters.clone().any(|letter| letter == b'x') { b'p' } else { b'e' };
    letters.take_while(|letter| ![exponent, 0].contains(letter)).any(|digit| digit.is_ascii_hexdigit() && digit != b'0')
}

/// An inclusive range of indexes. Negative ones count from the end, which is -1.
#[derive(Clone, Copy)]
pub(super) struct Indexes(i64, i64);

impl Indexes {
    pub(super) fn parse(first: &[u8], last: &[u8]) -> Result<Self, Refusal> {
        Ok(Self(integer(first)?, integer(last)?))
    }

    /// The indexes that the range covers in a collection of this length.
    pub(super) fn resolve(self, length: usize) -> Range<usize> {
        // `past` is 1 for the last index, which turns it into an exclusive end.
        let position = |index: i64, past: usize| match index {
            ..0 => (length + past).saturating_sub(abs_as_usize(index)),
            _ => abs_as_usize(index).saturating_add(past).min(length),
        };
        let start = position(self.0, 0);
        start..position(self.1, 1).max(start)
    }

    /// The most indexes that the range can cover, in a collection of any length.
    pub(super) fn count_max(self) -> usize {
        // Most ranges are longest in a huge collection. One such as `-5 2` is empty there, and covers at most 5 in a short one.
        self.resolve(u32::MAX as usize).len().max(if self.0 < 0 && self.1 >= 0 { abs_as_usize(self.0) } else { 0 })
    }
}
