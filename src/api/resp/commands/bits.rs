//! Commands that treat a value as a bitmap, with the highest bit of each byte first. Pure.
//!
//! Each command's function parses its arguments into a `Request`: a `costly_read` reads one key, an `edit` changes one, and an `atomic` request
//! works on several. An *offset* is the position of a bit in the value.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::span::Span;
use super::spec::{O_1, O_LENGTH, ONE_KEY, Spec};
use super::strings::STRING_BYTES_MAX;
use crate::api::admission::budget::{Budget, Stop, copy_steps};
use crate::api::resp::args::{Args, Limits, Refusal, integer, syntax};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::views::ReadCommand;
use crate::types::{Key, Value};

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum.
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
    Ok(Request::costly_read(limits.key(args.at(1))?, BitQuery::At(parse_bit_offset(args.at(2))?)))
}

fn set_bit(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let offset = parse_bit_offset(args.at(2))?;
    let is_set = match args.at(3) {
        b"0" => false,
        b"1" => true,
        _ => return Err(Refusal::new("ERR bit is not an integer or out of range")),
    };
    let length = offset / 8 + 1;
    Ok(Request::edit(limits.key(args.at(1))?, length, move |key, workspace, reply| {
        // As in Redis, a bit that stays is no change for `WATCH`.
        let string = workspace.buffer.get(key).filter(|value| !value.is_collection());
        if string.is_some_and(|value| value.as_bytes().len() >= length && bit(value.as_bytes(), offset) == is_set) {
            reply.count(usize::from(is_set));
            return Ok(());
        }
        workspace.pad_and_modify(key, length, reply, |value, reply| {
            reply.count(usize::from(bit(value, offset)));
            put_bit(value, offset, is_set);
        })
    }))
}

fn count_bits(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    Ok(match parse_bitcount_range(args) {
        Ok(range) => Request::costly_read(key, BitQuery::Count(range)),
        Err(refusal) => Request::error_if_key_exists(key, refusal, Some(0)),
    })
}

/// Parses the optional range of `BITCOUNT`.
fn parse_bitcount_range(args: Args<'_>) -> Result<BitRange, Refusal> {
    match args.len() {
        2 => Ok(BitRange::ALL),
        4 | 5 => {
            // Unlike `BITPOS`, this command checks the unit (`BYTE` or `BIT`) after both numbers, and not at all if they are negative and
            // in the wrong order.
            let span = Span { first: integer(args.at(2))?, last: integer(args.at(3))? };
            if span.is_backward() { Ok(BitRange::NONE) } else { parse_range(args, 2) }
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
    let range = match args.len() {
        3 => Ok(BitRange::ALL),
        4..=6 => parse_range(args, 3),
        _ => Err(syntax()),
    };
    Ok(match range {
        Ok(range) => Request::costly_read(key, BitQuery::First { is_set, range, has_end: args.len() > 4 }),
        // Without a value, Redis replies -1 to a search for a set bit and 0 to one for a clear bit, whatever the range is.
        Err(refusal) => Request::error_if_key_exists(key, refusal, Some(if is_set { -1 } else { 0 })),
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
    Ok(Request::atomic(from.iter().chain([&to]).cloned().collect(), move |workspace, reply| {
        if from.iter().any(|key| reply.wrong_type_if_collection(workspace.buffer.get(key).as_ref())) {
            return Ok(());
        }
        let combined =
            operator.combine(&from, |key| workspace.buffer.get(key).unwrap_or_default(), workspace.budget)?;
        let length = combined.as_bytes().len();
        workspace.buffer.put(&to, Some(combined).filter(|_| length > 0));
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
    Count(BitRange),
    /// The offset of the first bit that is set, or clear. `has_end`: the command gave the end of the range.
    First { is_set: bool, range: BitRange, has_end: bool },
}

/// The range of a value that `BITCOUNT` or `BITPOS` looks at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BitRange {
    span: Span,
    /// Whether the range counts bits. Otherwise it counts bytes.
    is_in_bits: bool,
}

impl BitRange {
    const ALL: Self = Self { span: Span { first: 0, last: -1 }, is_in_bits: false };
    const NONE: Self = Self { span: Span { first: 1, last: 0 }, is_in_bits: false };

    /// The offsets that the range covers in a value of `length` bytes. An end beyond the value moves to the value's first or last position.
    fn offsets(self, length: usize) -> Option<RangeInclusive<usize>> {
        if self.is_in_bits {
            return self.span.clamp(length * 8);
        }
        self.span.clamp(length).map(|bytes| bytes.start() * 8..=bytes.end() * 8 + 7)
    }
}

impl ReadCommand for BitQuery {
    /// The cost of the query, in steps of the work budget: two for each byte that it looks at.
    fn steps(&self, length: usize) -> usize {
        match *self {
            Self::At(_) => 0,
            Self::Count(range) | Self::First { range, .. } => {
                range.offsets(length).map_or(0, |offsets| offsets.end().saturating_sub(*offsets.start()) / 8 * 2)
            }
        }
    }

    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        if reply.wrong_type_if_collection(value) {
            return;
        }
        let bytes = value.map(Value::as_bytes).unwrap_or_default();
        let answer = match *self {
            Self::At(offset) => Some(usize::from(bit(bytes, offset))),
            // Negative ends in the wrong order count nothing, even if both would move to the same position.
            Self::Count(range) if range.span.is_backward() => Some(0),
            Self::Count(range) => Some(range.offsets(bytes.len()).map_or(0, |offsets| count_ones(bytes, offsets))),
            // A missing value is an endless run of zeros.
            Self::First { is_set, .. } if value.is_none() => (!is_set).then_some(0),
            Self::First { is_set, range, has_end } => range.offsets(bytes.len()).and_then(|offsets| {
                let found = first_offset_of(bytes, offsets, is_set);
                // If the range has no explicit end, the value counts as followed by zeros.
                found.or_else(|| (!is_set && !has_end).then_some(bytes.len() * 8))
            }),
        };
        reply.integer(answer.map_or(-1, |answer| i64::try_from(answer).unwrap_or(i64::MAX)));
    }
}

pub(super) fn bit(bytes: &[u8], offset: usize) -> bool {
    bytes.get(offset / 8).is_some_and(|byte| byte & mask(offset) != 0)
}

/// Sets or clears a bit, if it is within `bytes`.
pub(super) fn put_bit(bytes: &mut [u8], offset: usize, is_set: bool) {
    if let Some(byte) = bytes.get_mut(offset / 8) {
        *byte = if is_set { *byte | mask(offset) } else { *byte & !mask(offset) };
    }
}

fn mask(offset: usize) -> u8 {
    0x80 >> (offset % 8)
}

/// The bytes that hold the bits at these offsets. The other bits of the first and the last byte are replaced by `fill`.
fn masked_bytes(bytes: &[u8], offsets: &RangeInclusive<usize>, fill: bool) -> impl Iterator<Item = u8> {
    let (first_byte, last_byte) = (offsets.start() / 8, offsets.end() / 8);
    let (first_mask, last_mask) = (0xff_u8 >> (offsets.start() % 8), 0xff_u8 << (7 - offsets.end() % 8));
    let in_range = bytes.get(first_byte..=last_byte).unwrap_or_default();
    (first_byte..).zip(in_range).map(move |(index, byte)| {
        let from_start = if index == first_byte { first_mask } else { 0xff };
        let to_end = if index == last_byte { last_mask } else { 0xff };
        let kept = from_start & to_end;
        if fill { byte | !kept } else { byte & kept }
    })
}

fn count_ones(bytes: &[u8], offsets: RangeInclusive<usize>) -> usize {
    masked_bytes(bytes, &offsets, false).map(|byte| byte.count_ones() as usize).sum()
}

/// The offset of the first bit in the range that equals `wanted`.
fn first_offset_of(bytes: &[u8], offsets: RangeInclusive<usize>, wanted: bool) -> Option<usize> {
    // 8 if the byte has no such bit.
    let position_in = |byte: u8| (if wanted { byte } else { !byte }).leading_zeros() as usize;
    let first_byte = offsets.start() / 8;
    masked_bytes(bytes, &offsets, !wanted)
        .enumerate()
        .find(|(_, byte)| position_in(*byte) < 8)
        .map(|(index, byte)| (first_byte + index) * 8 + position_in(byte))
}

pub(super) fn parse_bit_offset(argument: &[u8]) -> Result<usize, Refusal> {
    parse_scaled_offset(argument, 1)
}

/// Parses an offset that counts units of `step` bits, as `BITFIELD`'s `#N` does, and returns it in bits.
pub(super) fn parse_scaled_offset(argument: &[u8], step: usize) -> Result<usize, Refusal> {
    let count = integer(argument).ok().and_then(|count| usize::try_from(count).ok());
    count
        .and_then(|count| count.checked_mul(step))
        .filter(|offset| offset / 8 < STRING_BYTES_MAX)
        .ok_or_else(|| Refusal::new("ERR bit offset is not an integer or out of range"))
}

/// Parses the range in the arguments from `first_arg` on: both ends, and their unit.
fn parse_range(args: Args<'_>, first_arg: usize) -> Result<BitRange, Refusal> {
    let first = integer(args.at(first_arg))?;
    // Checked in Redis' order, which decides the error that a command with two mistakes gets.
    let is_in_bits = match args.len() - first_arg {
        1 | 2 => false,
        3 if args.is(first_arg + 2, "BYTE") => false,
        3 if args.is(first_arg + 2, "BIT") => true,
        _ => return Err(syntax()),
    };
    let last = if first_arg + 1 < args.len() { integer(args.at(first_arg + 1))? } else { -1 };
    Ok(BitRange { span: Span { first, last }, is_in_bits })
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
            let (_, times) = named.entry(key).or_insert_with(|| (get(key), 0_usize));
            *times += 1;
        }
        let length = named.values().map(|(value, _)| value.as_bytes().len()).max().unwrap_or_default();
        budget.charge(copy_steps(length))?;
        // NOT is done as an XOR with all ones.
        let neutral = if matches!(self, Operator::And | Operator::Not) { 0xff } else { 0 };
        let mut combined = vec![neutral; length];
        for (value, times) in named.values() {
            budget.charge(copy_steps(length))?;
            let (overlap, beyond) = combined.split_at_mut(value.as_bytes().len());
            let pairs = overlap.iter_mut().zip(value.as_bytes());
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
