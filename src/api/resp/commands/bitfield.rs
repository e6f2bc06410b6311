//! `BITFIELD`: integers of any width, at any bit offset in a value. Pure.
//!
//! A command is a list of `GET`, `SET` and `INCRBY` subcommands, each parsed into a `BitfieldOp`. `ITEM_STEPS` is unrelated to those: it is
//! what one subcommand costs in the work budget.

use std::ops::RangeInclusive;

use bytes::BytesMut;

use super::bits::{bit, parse_bit_offset, parse_scaled_offset, put_bit};
use super::spec::{O_1, ONE_KEY, Spec};
use crate::api::admission::budget::ITEM_STEPS;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::request::Request;

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("bitfield", -2, "write", ONE_KEY, |a, l| bit_field(a, l, false))
        .about("bitmap", "3.2.0", O_1, "Reads and changes numbers of any width among the bits of a value"),
    Spec::new("bitfield_ro", -2, "readonly", ONE_KEY, |a, l| bit_field(a, l, true))
        .about("bitmap", "6.0.0", O_1, "Reads numbers of any width among the bits of a value"),
];

/// Parses `BITFIELD`, or `BITFIELD_RO` if `is_read_only` is set.
fn bit_field(args: Args<'_>, limits: Limits<'_>, is_read_only: bool) -> Result<Request, Refusal> {
    let key = limits.key(args.at(1))?;
    let steps = parse(args)?;
    if let Some(fields) = fields_if_read_only(&steps) {
        return Ok(Request::query([key.clone()], move |workspace, reply| {
            workspace.budget.charge(fields.len() * ITEM_STEPS)?;
            let value = workspace.buffer.get(&key).unwrap_or_default();
            if reply.wrong_type_if_collection(Some(&value)) {
                return Ok(());
            }
            reply.array(fields.len());
            fields.iter().for_each(|field| reply.integer(answer(field.get(value.as_bytes()))));
            Ok(())
        }));
    }
    if is_read_only {
        return Err(Refusal::new("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    let length = length(&steps);
    Ok(Request::edit(key, length, move |key, workspace, reply| {
        workspace.budget.charge(steps.len() * ITEM_STEPS)?;
        workspace.pad_and_modify(key, length, reply, |value, reply| {
            reply.array(steps.len());
            for step in &steps {
                match step.run(value) {
                    Some(number) => reply.integer(number),
                    None => reply.nil(),
                }
            }
        })
    }))
}

/// An integer's type, and the offset of its first bit, which is the most significant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Field {
    is_signed: bool,
    width: usize,
    bit_offset: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FieldAction {
    Get,
    Set(i64),
    Add(i64),
}

/// What happens to a number that does not fit into its field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Overflow {
    Wrap,
    /// The nearest number that fits is stored instead.
    Saturate,
    /// The field stays as it is.
    Fail,
}

/// What to do with one field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BitfieldOp {
    field: Field,
    action: FieldAction,
    overflow: Overflow,
}

impl Field {
    /// Parses a type, such as `i16` or `u8`, and an offset.
    fn parse(options: &mut OptionReader<'_>) -> Result<Self, Refusal> {
        let (kind, offset) = (options.next_arg(), options.next_arg());
        let is_signed = kind.first() == Some(&b'i');
        let width = kind.strip_prefix(if is_signed { b"i" } else { b"u" }).and_then(|width| integer(width).ok());
        let width = width.and_then(|width| usize::try_from(width).ok());
        let width = width.filter(|width| (1..=63 + usize::from(is_signed)).contains(width)).ok_or_else(|| {
            Refusal::new(
                "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
            )
        })?;
        // `#2` is the offset after two numbers of the same type.
        let bit_offset = match offset.strip_prefix(b"#") {
            Some(count) => parse_scaled_offset(count, width)?,
            None => parse_bit_offset(offset)?,
        };
        Ok(Self { is_signed, width, bit_offset })
    }

    /// The length in bytes of a value that ends with this field.
    fn end(self) -> usize {
        (self.bit_offset + self.width).div_ceil(8)
    }

    fn range(self) -> RangeInclusive<i128> {
        let half = 1 << (self.width - 1);
        if self.is_signed { -half..=half - 1 } else { 0..=2 * half - 1 }
    }

    fn get(self, bytes: &[u8]) -> i128 {
        let bits = self.bit_offset..self.bit_offset + self.width;
        self.wrapped(bits.fold(0, |number, bit_offset| number << 1 | i128::from(bit(bytes, bit_offset))))
    }

    fn put(self, bytes: &mut BytesMut, number: i128) {
        for at in 0..self.width {
            put_bit(bytes, self.bit_offset + at, number >> (self.width - 1 - at) & 1 == 1);
        }
    }

    /// The number in the field's range that has the same lowest bits.
    fn wrapped(self, number: i128) -> i128 {
        let (count, first) = (1 << self.width, *self.range().start());
        (number - first).rem_euclid(count) + first
    }

    /// The number to store for `number`. `None` if it is out of range and the overflow mode is `Fail`.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        let range = self.range();
        match overflow {
            _ if range.contains(&number) => Some(number),
            Overflow::Wrap => Some(self.wrapped(number)),
            Overflow::Saturate => Some(number.clamp(*range.start(), *range.end())),
            Overflow::Fail => None,
        }
    }
}

impl BitfieldOp {
    /// Runs the subcommand, and returns its reply: the old number for `GET` and `SET`, the new one for `INCRBY`. `None` if the number did
    /// not fit.
    fn run(self, bytes: &mut BytesMut) -> Option<i64> {
        let Self { field, action, overflow } = self;
        let before = field.get(bytes);
        let after = match action {
            FieldAction::Get => return Some(answer(before)),
            FieldAction::Set(number) if field.is_signed => field.fit(number.into(), overflow)?,
            // For an unsigned field a negative argument counts as a large `u64`, so it saturates to the maximum and not to zero.
            FieldAction::Set(number) => field.fit(number.cast_unsigned().into(), overflow)?,
            FieldAction::Add(more) => field.fit(before + i128::from(more), overflow)?,
        };
        field.put(bytes, after);
        Some(answer(if matches!(action, FieldAction::Set(_)) { before } else { after }))
    }
}

/// Converts a field's number for the reply. It always fits, because `u64` is not a valid type.
fn answer(number: i128) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// The minimum length of the value after these steps.
fn length(steps: &[BitfieldOp]) -> usize {
    steps.iter().filter(|step| step.action != FieldAction::Get).map(|step| step.field.end()).max().unwrap_or_default()
}

/// Parses the arguments of `BITFIELD` after the key.
fn parse(args: Args<'_>) -> Result<Vec<BitfieldOp>, Refusal> {
    // `OVERFLOW` applies to the later subcommands.
    let (mut options, mut steps, mut overflow) = (OptionReader::new(args, 2), Vec::new(), Overflow::Wrap);
    while options.remaining() > 0 {
        let (field, action) = if options.take_with_operands("GET", 2) {
            (Field::parse(&mut options)?, FieldAction::Get)
        } else if options.take_with_operands("SET", 3) {
            (Field::parse(&mut options)?, FieldAction::Set(integer(options.next_arg())?))
        } else if options.take_with_operands("INCRBY", 3) {
            (Field::parse(&mut options)?, FieldAction::Add(integer(options.next_arg())?))
        } else if options.take_with_operands("OVERFLOW", 1) {
            overflow = match &*options.next_arg().to_ascii_lowercase() {
                b"wrap" => Overflow::Wrap,
                b"sat" => Overflow::Saturate,
                b"fail" => Overflow::Fail,
                _ => return Err(Refusal::new("ERR Invalid OVERFLOW type specified")),
            };
            continue;
        } else {
            return Err(syntax());
        };
        steps.push(BitfieldOp { field, action, overflow });
    }
    Ok(steps)
}

/// The fields, if all steps only read.
fn fields_if_read_only(steps: &[BitfieldOp]) -> Option<Vec<Field>> {
    steps.iter().map(|step| (step.action == FieldAction::Get).then_some(step.field)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A number that is put into a field is read back the same, and no bit outside the field changes.
    #[test]
    fn numbers_keep_to_their_bits() {
        let field = |is_signed, width, bit_offset| Field { is_signed, width, bit_offset };
        let mut bytes = BytesMut::zeroed(17);
        for (field, number) in [
            (field(true, 64, 3), i128::from(i64::MIN)),
            (field(true, 64, 70), -1),
            (field(false, 63, 1), i128::from(i64::MAX)),
            (field(true, 1, 9), -1),
            (field(false, 5, 14), 21),
        ] {
            let before = bytes.clone();
            field.put(&mut bytes, number);
            assert_eq!(field.get(&bytes), number, "{field:?}");
            let others = (0..bytes.len() * 8)
                .filter(|bit_offset| !(field.bit_offset..field.bit_offset + field.width).contains(bit_offset));
            assert!(
                others.into_iter().all(|bit_offset| bit(&bytes, bit_offset) == bit(&before, bit_offset)),
                "{field:?}"
            );
        }
        assert_eq!(field(true, 8, 200).get(&bytes), 0, "beyond the end all is zero");
    }

    #[test]
    fn what_does_not_fit_wraps_saturates_or_fails() {
        let (byte, signed) =
            (Field { is_signed: false, width: 8, bit_offset: 0 }, Field { is_signed: true, width: 8, bit_offset: 0 });
        for (field, number, wrapped, nearest) in
            [(byte, 300, 44, 255), (byte, -1, 255, 0), (signed, 128, -128, 127), (signed, -129, 127, -128)]
        {
            let fit = |overflow| field.fit(number, overflow);
            assert_eq!(
                [fit(Overflow::Wrap), fit(Overflow::Saturate), fit(Overflow::Fail)],
                [Some(wrapped), Some(nearest), None]
            );
        }
    }
}
