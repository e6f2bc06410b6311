//! Commands that treat a value as a bitmap, with the highest bit of each byte first. Pure.
//!
//! Each command's function parses its arguments into a `Request`: a `view` reads one key, an `edit` changes one, and an `atomic` request
//! works on several. A `faulty` one has wrong arguments, but Redis reports that only if the key has a value. Otherwise the reply is the
//! number in `Unless::Absent`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::span::Span;
use super::spec::{O_1, O_LENGTH, ONE_KEY, Spec};
use super::strings::STRING_BYTES_MAX;
use crate::api::admission::budget::{Budget, Stop, copy_steps};
use crate::api::resp::args::{Args, Limits, Refusal, integer, syntax};
use crate::api::resp::faulty::Unless;
use crate::api::resp::operation::View;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::types::{Key, Value};

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("getbit", 3, "readonly", ONE_KEY, get_bit)
        .about("bitmap", "2.2.0", O_1, "One bit of the value of a key"),
    Spec::new("setbit", 4, "write", ONE_KEY, set_bit)
        .about("bitmap", "2.2.0", O_LENGTH, "Sets or clears one bit of the value of a key"),
    Spec::new("bitcount", -2, "readonly", ONE_KEY, count_bits)
        .about("bitmap", "2.6.0", O_LENGTH, "How many bits of a value are set"),
    Spec::new("bitpos", -3, "readonly", ONE_KEY, find_bit)
        .about("bitmap", "2.8.7", O_LENGTH, "Where the first bit is that is set, or clear"),
    Spec::new("bitop", -4, "write", (2, -1, 1), combine)
        .about("bitmap", "2.6.0", O_LENGTH, "Sets a value to others' bits, combined by AND, OR, XOR or NOT"),
];

fn get_bit(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    Ok(Request::view(limits.key(args.at(1))?, BitQuery::At(place(args.at(2), 1)?)))
}

fn set_bit(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let place = place(args.at(2), 1)?;
    let is_set = match args.at(3) {
        b"0" => false,
        b"1" => true,
        _ => return Err(Refusal::new("ERR bit is not an integer or out of range")),
    };
    let length = place / 8 + 1;
    Ok(Request::edit(limits.key(args.at(1))?, length, move |key, work, reply| {
        work.patch(key, length, reply, |value, reply| {
            reply.count(usize::from(bit(value, place)));
            put_bit(value, place, is_set);
        })
    }))
}

fn count_bits(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    Ok(match counted_part(args) {
        Ok(part) => Request::view(key, BitQuery::Count(part)),
        Err(refusal) => Request::faulty(key, refusal, Unless::Absent(Some(0))),
    })
}

/// Parses the optional range of `BITCOUNT`.
fn counted_part(args: Args<'_>) -> Result<Part, Refusal> {
    match args.len() {
        2 => Ok(Part::ALL),
        4 | 5 => {
            // Unlike `BITPOS`, this command checks the unit (`BYTE` or `BIT`) after both numbers, and not at all if they are negative and
            // in the wrong order.
            let span = Span { first: integer(args.at(2))?, last: integer(args.at(3))? };
            if span.is_backward() { Ok(Part::NONE) } else { part(args, 2) }
        }
        _ => Err(syntax()),
    }
}

fn find_bit(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let is_set = match integer(args.at(2))? {
        0 => false,
        1 => true,
        _ => return Err(Refusal::new("ERR The bit argument must be 1 or 0.")),
    };
    let part = match args.len() {
        3 => Ok(Part::ALL),
        4..=6 => part(args, 3),
        _ => Err(syntax()),
    };
    Ok(match part {
        Ok(part) => Request::view(key, BitQuery::First { is_set, part, has_end: args.len() > 4 }),
        // Without a value, Redis replies -1 to a search for a set bit and 0 to one for a clear bit, whatever the range is.
        Err(refusal) => Request::faulty(key, refusal, Unless::Absent(Some(-i64::from(is_set)))),
    })
}

fn combine(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let operator = match &*args.at(1).to_ascii_lowercase() {
        b"and" => Operator::And,
        b"or" => Operator::Or,
        b"xor" => Operator::Xor,
        b"not" if args.len() != 4 => {
            return Err(Refusal::new("ERR BITOP NOT must be called with a single source key."));
        }
        b"not" => Operator::Not,
        _ => return Err(syntax()),
    };
    let from = limits.keys(args.from(3))?;
    let to = limits.key(args.at(2))?;
    Ok(Request::atomic(from.iter().chain([&to]).cloned().collect(), move |work, reply| {
        if from.iter().any(|key| reply.refuses_collection(work.buffer.get(key).as_ref())) {
            return Ok(());
        }
        let combined = operator.combine(&from, |key| work.buffer.get(key).unwrap_or_default(), work.budget)?;
        let length = combined.as_bytes().len();
        work.buffer.put(&to, Some(combined).filter(|_| length > 0));
        reply.count(length);
        Ok(())
    }))
}

/// A query on a value's bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BitQuery {
    /// The bit at this offset.
    At(usize),
    /// How many are set.
    Count(Part),
    /// The offset of the first bit that is set, or clear. `has_end`: the command gave the end of the range.
    First { is_set: bool, part: Part, has_end: bool },
}

/// The range of a value that `BITCOUNT` or `BITPOS` looks at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Part {
    span: Span,
    /// Whether the range counts bits. Otherwise it counts bytes.
    is_in_bits: bool,
}

impl Part {
    const ALL: Self = Self { span: Span { first: 0, last: -1 }, is_in_bits: false };
    const NONE: Self = Self { span: Span { first: 1, last: 0 }, is_in_bits: false };

    /// The offsets of the first and the last bit, in a value of `length` bytes. `cut` resolves a span to its positions: it is
    /// `Span::of` for `BITCOUNT` and `Span::cut` for `BITPOS`, which differ only for negative ends in the wrong order.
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

impl View for BitQuery {
    /// The cost of the query, in steps of the work budget: two for each byte that it looks at.
    fn steps(&self, length: usize) -> usize {
        match *self {
            Self::At(_) => 0,
            Self::Count(part) | Self::First { part, .. } => {
                part.of(length, Span::cut).map_or(0, |places| places.end().saturating_sub(*places.start()) / 8 * 2)
            }
        }
    }

    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        if reply.refuses_collection(value) {
            return;
        }
        let bytes = value.map(Value::as_bytes).unwrap_or_default();
        let answer = match *self {
            Self::At(place) => Some(usize::from(bit(bytes, place))),
            Self::Count(part) => Some(part.of(bytes.len(), Span::of).map_or(0, |places| count(bytes, places))),
            // A missing value is an endless run of zeros.
            Self::First { is_set, .. } if value.is_none() => (!is_set).then_some(0),
            Self::First { is_set, part, has_end } => part.of(bytes.len(), Span::cut).and_then(|places| {
                let found = first(bytes, places, is_set);
                // If the range has no explicit end, the value counts as followed by zeros.
                found.or_else(|| (!is_set && !has_end).then_some(bytes.len() * 8))
            }),
        };
        reply.integer(answer.map_or(-1, |answer| i64::try_from(answer).unwrap_or(i64::MAX)));
    }
}

pub(super) fn bit(bytes: &[u8], place: usize) -> bool {
    bytes.get(place / 8).is_some_and(|byte| byte & mask(place) != 0)
}

/// Sets or clears a bit, if it is within `bytes`.
pub(super) fn put_bit(bytes: &mut [u8], place: usize, is_set: bool) {
    if let Some(byte) = bytes.get_mut(place / 8) {
        *byte = if is_set { *byte | mask(place) } else { *byte & !mask(place) };
    }
}

fn mask(place: usize) -> u8 {
    0x80 >> (place % 8)
}

/// The bytes that hold these bits. The remaining bits of the first and the last byte are set to `others`.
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

/// The offset of the first bit in the range that is set, or clear.
fn first(bytes: &[u8], places: RangeInclusive<usize>, is_set: bool) -> Option<usize> {
    let zeros = |byte: u8| (if is_set { byte } else { !byte }).leading_zeros() as usize;
    let start = places.start() / 8;
    within(bytes, &places, !is_set)
        .enumerate()
        .find(|(_, byte)| zeros(*byte) < 8)
        .map(|(at, byte)| (start + at) * 8 + zeros(byte))
}

/// Parses an offset that counts units of `step` bits, and returns it in bits. `step` is 1, except for `BITFIELD`'s `#N`.
pub(super) fn place(argument: &[u8], step: usize) -> Result<usize, Refusal> {
    let count = integer(argument).ok().and_then(|count| usize::try_from(count).ok());
    count
        .and_then(|count| count.checked_mul(step))
        .filter(|place| place / 8 < STRING_BYTES_MAX)
        .ok_or_else(|| Refusal::new("ERR bit offset is not an integer or out of range"))
}

/// Parses the range in the arguments from `place` on: both ends, and their unit.
fn part(args: Args<'_>, place: usize) -> Result<Part, Refusal> {
    let first = integer(args.at(place))?;
    // Checked in Redis' order, which decides the error that a command with two mistakes gets.
    let is_in_bits = match args.len() - place {
        1 | 2 => false,
        3 if args.is(place + 2, "BYTE") => false,
        3 if args.is(place + 2, "BIT") => true,
        _ => return Err(syntax()),
    };
    let last = if place + 1 < args.len() { integer(args.at(place + 1))? } else { -1 };
    Ok(Part { span: Span { first, last }, is_in_bits })
}

/// How `BITOP` combines the bits of several values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operator {
    And,
    Or,
    Xor,
    Not,
}

impl Operator {
    /// The result is as long as the longest value, and shorter values are padded with zeros. Each value is read once, however often it
    /// is named.
    fn combine(self, from: &[Key], mut get: impl FnMut(&Key) -> Value, budget: &Budget) -> Result<Value, Stop> {
        let mut named = BTreeMap::new();
        for key in from {
            named.entry(key).or_insert_with(|| (get(key), 0_usize)).1 += 1;
        }
        let length = named.values().map(|(value, _)| value.as_bytes().len()).max().unwrap_or_default();
        budget.pay(copy_steps(length))?;
        // NOT is done as an XOR with all ones.
        let neutral = if matches!(self, Operator::And | Operator::Not) { 0xff } else { 0 };
        let mut combined = vec![neutral; length];
        for (value, times) in named.values() {
            budget.pay(copy_steps(length))?;
            let (shared, beyond) = combined.split_at_mut(value.as_bytes().len());
            let pairs = shared.iter_mut().zip(value.as_bytes());
            match self {
                Operator::And => {
                    pairs.for_each(|(byte, other)| *byte &= other);
                    beyond.fill(0);
                }
                Operator::Or => pairs.for_each(|(byte, other)| *byte |= other),
                // A value that is named an even number of times cancels itself out.
                Operator::Xor if times.is_multiple_of(2) => {}
                Operator::Xor | Operator::Not => pairs.for_each(|(byte, other)| *byte ^= other),
            }
        }
        Ok(Value::from(combined))
    }
}
