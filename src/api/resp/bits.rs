//! Values as rows of bits, the highest of each byte first.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::BytesMut;

use super::args::{Args, Refusal, integer, syntax};
use super::span::Span;
use crate::api::budget::{Budget, Stop, copy_steps};
use crate::types::{Key, Value};

/// What is asked of a value's bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Asked {
    /// The one at this place.
    At(usize),
    /// How many are set.
    Count(Part),
    /// Where the first is that is set, or clear.
    First { is_set: bool, part: Part, has_end: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Part {
    span: Span,
    /// It counts in bytes otherwise.
    is_in_bits: bool,
}

impl Part {
    pub(super) const ALL: Self = Self { span: Span { first: 0, last: -1 }, is_in_bits: false };
    pub(super) const NONE: Self = Self { span: Span { first: 1, last: 0 }, is_in_bits: false };

    /// The places of the first and the last bit in so many bytes, where `cut` tells which places a span has.
    fn of(
        self,
        length: usize,
        cut: impl Fn(Span, usize) -> Option<RangeInclusive<usize>>,
    ) -> Option<RangeInclusive<usize>> {
        if self.is_in_bits {
            return cut(self.span, length * 8);
        }
        cut(self.span, length).map(|bytes| bytes.start() * 8..=bytes.end() * 8 + 7)
    }
}

impl Asked {
    /// How many bytes of a value of this length it looks at.
    pub(super) fn bytes(self, length: usize) -> usize {
        match self {
            Self::At(_) => 0,
            Self::Count(part) | Self::First { part, .. } => {
                part.of(length, Span::cut).map_or(0, |places| places.end().saturating_sub(*places.start()) / 8)
            }
        }
    }

    /// Of a value, or none.
    pub(super) fn answer(self, value: Option<&[u8]>) -> i64 {
        let bytes = value.unwrap_or_default();
        let answer = match self {
            Self::At(place) => Some(usize::from(bit(bytes, place))),
            Self::Count(part) => Some(part.of(bytes.len(), Span::of).map_or(0, |places| count(bytes, places))),
            // What is not there is all zeros, without an end.
            Self::First { is_set, .. } if value.is_none() => (!is_set).then_some(0),
            Self::First { is_set, part, has_end } => part.of(bytes.len(), Span::cut).and_then(|places| {
                let found = first(bytes, places, is_set);
                found.or_else(|| (!is_set && !has_end).then_some(bytes.len() * 8))
            }),
        };
        answer.map_or(-1, |answer| i64::try_from(answer).unwrap_or(i64::MAX))
    }
}

pub(super) fn bit(bytes: &[u8], place: usize) -> bool {
    bytes.get(place / 8).is_some_and(|byte| byte & mask(place) != 0)
}

/// Sets or clears a bit that is there.
pub(super) fn put_bit(bytes: &mut BytesMut, place: usize, is_set: bool) {
    if let Some(byte) = bytes.get_mut(place / 8) {
        *byte = if is_set { *byte | mask(place) } else { *byte & !mask(place) };
    }
}

fn mask(place: usize) -> u8 {
    0x80 >> (place % 8)
}

/// The bytes that hold these bits, the others of the first and the last byte being `others`.
fn within(bytes: &[u8], places: &RangeInclusive<usize>, others: bool) -> impl Iterator<Item = u8> {
    let (start, end) = (places.start() / 8, places.end() / 8);
    let (head, tail) = (0xff_u8 >> (places.start() % 8), 0xff_u8 << (7 - places.end() % 8));
    let keep = move |at: usize| (if at == start { head } else { 0xff }) & (if at == end { tail } else { 0xff });
    let all = bytes.get(start..=end).unwrap_or_default();
    (start..).zip(all).map(move |(at, byte)| if others { byte | !keep(at) } else { byte & keep(at) })
}

fn count(bytes: &[u8], places: RangeInclusive<usize>) -> usize {
    within(bytes, &places, false).map(|byte| byte.count_ones() as usize).sum()
}

fn first(bytes: &[u8], places: RangeInclusive<usize>, is_set: bool) -> Option<usize> {
    let zeros = |byte: u8| (if is_set { byte } else { !byte }).leading_zeros() as usize;
    let start = places.start() / 8;
    within(bytes, &places, !is_set)
        .enumerate()
        .find(|(_, byte)| zeros(*byte) < 8)
        .map(|(at, byte)| (start + at) * 8 + zeros(byte))
}

/// The place of the bit behind so many of these `steps`.
pub(super) fn place(argument: &[u8], step: usize) -> Result<usize, Refusal> {
    let count = integer(argument).ok().and_then(|count| usize::try_from(count).ok());
    count
        .and_then(|count| count.checked_mul(step))
        .filter(|place| place / 8 < STRING_BYTES_MAX)
        .ok_or_else(|| Refusal::new("ERR bit offset is not an integer or out of range"))
}

/// The part that the arguments from `place` on name: both ends, and in what they count.
pub(super) fn part(args: Args<'_>, place: usize) -> Result<Part, Refusal> {
    let first = integer(args.at(place))?;
    // In Redis' order, which says what a command with two faults is told.
    let is_in_bits = match args.len() - place {
        1 | 2 => false,
        3 if args.is(place + 2, "BYTE") => false,
        3 if args.is(place + 2, "BIT") => true,
        _ => return Err(syntax()),
    };
    let last = if place + 1 < args.len() { integer(args.at(place + 1))? } else { -1 };
    Ok(Part { span: Span { first, last }, is_in_bits })
}

/// Where strings end in Redis. What ends before that and is too long here is told so when it is made.
pub(super) const STRING_BYTES_MAX: usize = 512 * 1024 * 1024;

/// What `BITOP` makes of the bits of several values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operator {
    And,
    Or,
    Xor,
    Not,
}

/// A value that is made of others, bit by bit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Combination {
    pub(super) operator: Operator,
    pub(super) to: Key,
    pub(super) from: Vec<Key>,
}

impl Combination {
    /// As long as the longest of the values: the others end in zeros. Each value is gone through once, however often it is named.
    pub(super) fn of(&self, mut get: impl FnMut(&Key) -> Value, budget: &Budget) -> Result<Value, Stop> {
        let mut named = BTreeMap::new();
        for key in &self.from {
            named.entry(key).or_insert_with(|| (get(key), 0_usize)).1 += 1;
        }
        let length = named.values().map(|(value, _)| value.as_bytes().len()).max().unwrap_or_default();
        budget.pay(copy_steps(length))?;
        let neutral = if matches!(self.operator, Operator::And | Operator::Not) { 0xff } else { 0 };
        let mut combined = vec![neutral; length];
        for (value, times) in named.values() {
            budget.pay(copy_steps(length))?;
            let (shared, beyond) = combined.split_at_mut(value.as_bytes().len());
            let pairs = shared.iter_mut().zip(value.as_bytes());
            match self.operator {
                Operator::And => {
                    pairs.for_each(|(byte, other)| *byte &= other);
                    beyond.fill(0);
                }
                Operator::Or => pairs.for_each(|(byte, other)| *byte |= other),
                Operator::Xor if times.is_multiple_of(2) => {}
                Operator::Xor | Operator::Not => pairs.for_each(|(byte, other)| *byte ^= other),
            }
        }
        Ok(Value::from(combined))
    }
}
