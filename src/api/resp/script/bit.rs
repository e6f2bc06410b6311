//! The `bit` library of Lua scripts: bitwise operations on the lowest 32 bits of numbers. Results are signed.

use super::native::{CallArguments, Library};

type Binary = fn(i32, i32) -> i32;

/// These take any number of operands.
const FOLDS: [(&str, Binary); 3] = [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
/// These shift or rotate by 0 to 31 bits.
const SHIFTS: [(&str, Binary); 5] = [
    ("lshift", |bits, by| bits << by),
    ("rshift", |bits, by| (bits.cast_unsigned() >> by).cast_signed()),
    ("arshift", |bits, by| bits >> by),
    ("rol", |bits, by| bits.rotate_left(by.cast_unsigned())),
    ("ror", |bits, by| bits.rotate_right(by.cast_unsigned())),
];

/// Adds the functions to the library. Each gets the arguments of its Lua call as `args`.
pub(super) fn register(library: &Library<'_>) -> mlua::Result<()> {
    library.add("tobit", |args| bits(args, 1))?;
    library.add("bnot", |args| Ok(!bits(args, 1)?))?;
    library.add("bswap", |args| Ok(bits(args, 1)?.swap_bytes()))?;
    library.add("tohex", hexadecimal)?;
    for (name, fold) in FOLDS {
        library.add(name, move |args| {
            (2..=args.values.len()).rev().try_fold(bits(args, 1)?, |all, position| Ok(fold(all, bits(args, position)?)))
        })?;
    }
    for (name, shift) in SHIFTS {
        library.add(name, move |args| Ok(shift(bits(args, 1)?, bits(args, 2)? & 31)))?;
    }
    Ok(())
}

/// The argument at position `position`, counted from 1, as a 32-bit integer.
///
/// Adding 1.5 × 2^52 to a double rounds it to an integer, which ends up in the lowest bits of the mantissa. For very large numbers the
/// result differs from that of a cast, and hash functions in scripts rely on it.
fn bits(args: CallArguments<'_>, position: usize) -> mlua::Result<i32> {
    Ok((args.number(position)? + (3_u64 << 51) as f64).to_bits() as i32)
}

/// `bit.tohex`: the last hexadecimal digits of a number, as many as the second argument says (8 by default). They are in upper case if that
/// count is negative.
fn hexadecimal(args: CallArguments<'_>) -> mlua::Result<String> {
    let number = bits(args, 1)?;
    let count = if args.values.len() < 2 { 8 } else { bits(args, 2)? };
    let mut digits = if count < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    Ok(digits.split_off(8_usize.saturating_sub(count.unsigned_abs() as usize)))
}
