//! Commands about parts of a value: its bytes, its bits, and the numbers among them.

use super::args::{Args, Limits, Refusal, copy, integer, syntax};
use super::bitfield;
use super::bits::{self, Part, STRING_BYTES_MAX, part, place};
use super::edit::{Edit, not_a_float};
use super::faulty::{Faulty, Unless};
use super::float::Float;
use super::request::{ReadAs, Request};
use super::span::Span;

/// `GETRANGE`, and `SUBSTR`, its older name
pub(super) fn get_range(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let span = Span { first: integer(args.at(2))?, last: integer(args.at(3))? };
    Ok(Request::Read(limits.key(args.at(1))?, ReadAs::Range(span)))
}

/// `SETRANGE`
pub(super) fn set_range(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let offset = usize::try_from(integer(args.at(2))?).map_err(|_| Refusal::new("ERR offset is out of range"))?;
    let bytes = copy(args.at(3));
    if !bytes.is_empty() && offset.saturating_add(bytes.len()) > STRING_BYTES_MAX {
        return Err(Refusal::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)"));
    }
    Ok(Request::Edit(limits.key(args.at(1))?, Edit::Range { offset, bytes }))
}

/// `INCRBYFLOAT`
pub(super) fn add_float(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let more = Float::parse(args.at(2)).ok_or_else(not_a_float)?;
    Ok(Request::Edit(limits.key(args.at(1))?, Edit::Add(more)))
}

/// `BITFIELD`, and `BITFIELD_RO`, which `only_reads`
pub(super) fn bit_field(args: Args<'_>, limits: Limits<'_>, only_reads: bool) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let steps = bitfield::parse(args)?;
    if let Some(fields) = bitfield::only_read(&steps) {
        return Ok(Request::GetFields(key, fields));
    }
    if only_reads {
        return Err(Refusal::new("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    Ok(Request::Edit(key, Edit::Fields(steps)))
}

/// `GETBIT`
pub(super) fn get_bit(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    Ok(Request::Read(limits.key(args.at(1))?, ReadAs::Bits(bits::Asked::At(place(args.at(2), 1)?))))
}

/// `SETBIT`
pub(super) fn set_bit(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let place = place(args.at(2), 1)?;
    let is_set = match args.at(3) {
        b"0" => false,
        b"1" => true,
        _ => return Err(Refusal::new("ERR bit is not an integer or out of range")),
    };
    Ok(Request::Edit(limits.key(args.at(1))?, Edit::Bit { place, is_set }))
}

/// `BITCOUNT`
pub(super) fn count_bits(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    Ok(match counted_part(args) {
        Ok(part) => Request::Read(key, ReadAs::Bits(bits::Asked::Count(part))),
        Err(refusal) => Request::Faulty(key, Faulty { refusal, unless: Unless::Absent(Some(0)) }),
    })
}

fn counted_part(args: Args<'_>) -> Result<Part, Refusal> {
    match args.len() {
        2 => Ok(Part::ALL),
        4 | 5 => {
            // Unlike `BITPOS`, it looks at the word behind the numbers last, and only where that could matter.
            let span = Span { first: integer(args.at(2))?, last: integer(args.at(3))? };
            if span.is_backward() { Ok(Part::NONE) } else { part(args, 2) }
        }
        _ => Err(syntax()),
    }
}

/// `BITPOS`
pub(super) fn find_bit(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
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
        Ok(part) => Request::Read(key, ReadAs::Bits(bits::Asked::First { is_set, part, has_end: args.len() > 4 })),
        Err(refusal) => Request::Faulty(key, Faulty { refusal, unless: Unless::Absent(Some(-i64::from(is_set))) }),
    })
}
