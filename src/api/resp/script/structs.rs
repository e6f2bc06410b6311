//! The Lua library `struct`: packs numbers and strings in C layouts. Sizes and byte order are those of x86-64 on every node.
//!
//! A *format* is a string with a letter for each field. Each byte of a format and of the data is charged to the script as one instruction.
//! `args` holds the arguments of the Lua call, numbered from 1, and `args.argument_error(n, why)` is the error for argument `n`.

use mlua::{LuaString, MultiValue, Value};

use super::super::args::until_nul;
use super::native::{CallArguments, Library, RESULTS_MAX};
use crate::api::resp::numbers::{signed, unsigned};

const INTEGER_BYTES_MAX: usize = 32;

/// Adds the three functions to the library.
pub(super) fn register(library: &Library<'_>) -> mlua::Result<()> {
    library.add("pack", pack)?;
    library.add("unpack", unpack)?;
    library.add("size", size)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PackKind {
    Signed,
    Unsigned,
    Float,
    Double,
    /// A zero byte.
    Padding,
    /// A string of a fixed size, or of any size if that is 0.
    Text,
    /// A string that ends with a zero byte.
    Terminated,
    /// Any other letter. It is not a field: `<` and `>` set the byte order of the following fields, and `!` sets their alignment.
    Setting(u8),
}

struct PackField {
    kind: PackKind,
    size: usize,
    /// The padding bytes before the field, for alignment.
    padding: usize,
}

/// A format, as far as it has been read.
struct PackFormat<'a> {
    args: CallArguments<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> PackFormat<'a> {
    fn new(args: CallArguments<'a>, text: &'a [u8]) -> mlua::Result<Self> {
        args.meter.charge(text.len())?;
        Ok(Self { args, rest: until_nul(text), is_big_endian: false, alignment: 1 })
    }

    /// Parses the format's next field, which follows `offset` bytes of data. `None` at the end of the format.
    fn field(&mut self, offset: usize) -> mlua::Result<Option<PackField>> {
        self.args.meter.charge(1)?;
        let Some(&letter) = self.rest.split_off_first() else { return Ok(None) };
        let integer = if letter.is_ascii_lowercase() { PackKind::Signed } else { PackKind::Unsigned };
        let (kind, size) = match letter {
            b'b' | b'B' => (integer, 1),
            b'h' | b'H' => (integer, 2),
            b'i' | b'I' => (integer, self.count_or(4)?),
            b'l' | b'L' | b'T' => (integer, 8),
            b'f' => (PackKind::Float, 4),
            b'd' => (PackKind::Double, 8),
            b'x' => (PackKind::Padding, 1),
            b'c' => (PackKind::Text, self.count_or(1)?),
            b's' => (PackKind::Terminated, 0),
            _ => (PackKind::Setting(letter), 0),
        };
        if kind == integer && size > INTEGER_BYTES_MAX {
            return Err(self.args.error(format!("integral size {size} is larger than limit of {INTEGER_BYTES_MAX}")));
        }
        // Redis also masks with sizes that are not a power of two, and the layout has to match that of Redis.
        let mask = if kind == PackKind::Text { 0 } else { size.min(self.alignment).saturating_sub(1) };
        Ok(Some(PackField { kind, size, padding: (mask + 1 - (offset & mask)) & mask }))
    }

    /// Reads the number that follows a letter of the format, if there is one.
    fn count_or(&mut self, default: usize) -> mlua::Result<usize> {
        let length = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let Some(digits @ [_, ..]) = self.rest.split_off(..length) else { return Ok(default) };
        let count = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i32>().ok());
        count.map(|count| count as usize).ok_or_else(|| self.args.error("integral size overflow"))
    }

    fn set(&mut self, setting: u8) -> mlua::Result<()> {
        match setting {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = setting == b'>',
            b'!' => match self.count_or(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                other => return Err(self.args.error(format!("alignment {other} is not a power of 2"))),
            },
            other => return Err(self.args.argument_error(1, format!("invalid format option '{}'", char::from(other)))),
        }
        Ok(())
    }

    /// Turns the bytes of a number from the format's order to big-endian, or back.
    fn swap_order(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        if !self.is_big_endian {
            bytes.reverse();
        }
        bytes
    }
}

/// `struct.pack(format, values...)`: returns the packed string.
fn pack(args: CallArguments<'_>) -> mlua::Result<LuaString> {
    let text = args.text(1)?;
    let text = text.as_bytes();
    // With a nil appended, the error for a missing value calls it nil, as in Redis. Below, `position` is the last argument that was used.
    let values = [args.values, &[Value::Nil]].concat();
    let args = CallArguments { values: &values, ..args };
    let (mut format, mut out, mut position) = (PackFormat::new(args, &text)?, Vec::new(), 1);
    while let Some(PackField { kind, size, padding }) = format.field(out.len())? {
        args.append(&mut out, &vec![0; padding])?;
        match kind {
            PackKind::Setting(setting) => format.set(setting)?,
            PackKind::Padding => args.append(&mut out, &[0])?,
            PackKind::Text | PackKind::Terminated => {
                position += 1;
                let text = args.text(position)?;
                let text = text.as_bytes();
                let part = if size == 0 { Some(&*text) } else { text.get(..size) };
                // Redis blames the next argument.
                args.append(&mut out, part.ok_or_else(|| args.argument_error(position + 1, "string too short"))?)?;
                if kind == PackKind::Terminated {
                    args.append(&mut out, &[0])?;
                }
            }
            PackKind::Signed | PackKind::Unsigned | PackKind::Float | PackKind::Double => {
                position += 1;
                args.append(&mut out, &format.swap_order(big_endian(args.number(position)?, kind, size)))?;
            }
        }
    }
    args.lua.create_string(out)
}

/// Encodes a number in `size` bytes. Bytes beyond the eighth are zero.
fn big_endian(number: f64, kind: PackKind, size: usize) -> Vec<u8> {
    let bits = match kind {
        PackKind::Float => (number as f32).to_bits().into(),
        PackKind::Double => number.to_bits(),
        _ if number < 0.0 => (number as i64).cast_unsigned(),
        _ => number as u64,
    };
    (0..size).rev().map(|position| bits.to_le_bytes().get(position).copied().unwrap_or(0)).collect()
}

/// `struct.unpack(format, data, start)`: returns the values, and the position after them. Positions count from 1.
fn unpack(args: CallArguments<'_>) -> mlua::Result<MultiValue> {
    let (text, data) = (args.text(1)?, args.text(2)?);
    let (text, data) = (text.as_bytes(), data.as_bytes());
    let first = usize::try_from(args.integer_or(3, 1)?).unwrap_or(usize::MAX);
    let mut offset = first.checked_sub(1).ok_or_else(|| args.argument_error(3, "offset must be 1 or greater"))?;
    let (mut format, mut values) = (PackFormat::new(args, &text)?, MultiValue::new());
    let too_short = || args.argument_error(2, "data string too short");
    while let Some(PackField { kind, size, padding }) = format.field(offset)? {
        let rest = data.get(offset.saturating_add(padding)..).ok_or_else(too_short)?;
        let size = match kind {
            // `c0` takes its length from the value before it, which is then not returned.
            PackKind::Text if size == 0 => {
                let size = args.lua.coerce_number(values.pop_back().unwrap_or_default())?;
                let size = size.ok_or_else(|| args.error("format 'c0' needs a previous size"))?;
                usize::try_from(size as i64).unwrap_or(usize::MAX)
            }
            PackKind::Terminated => until_nul(rest).len() + 1,
            _ => size,
        };
        args.meter.charge(size.min(rest.len()))?;
        let missing =
            || if kind == PackKind::Terminated { args.error("unfinished string in data") } else { too_short() };
        let bytes = rest.get(..size).ok_or_else(missing)?;
        offset += padding + size;
        let number = || format.swap_order(bytes.to_vec());
        values.extend(match kind {
            PackKind::Setting(setting) => format.set(setting).map(|()| None)?,
            PackKind::Padding => None,
            PackKind::Text => Some(Value::String(args.lua.create_string(bytes)?)),
            PackKind::Terminated => Some(Value::String(args.lua.create_string(until_nul(bytes))?)),
            PackKind::Signed => Some(Value::Integer(signed(&number()))),
            PackKind::Unsigned => Some(Value::Number(unsigned(&number()) as f64)),
            PackKind::Float => Some(Value::Number(f32::from_bits(unsigned(&number()) as u32).into())),
            PackKind::Double => Some(Value::Number(f64::from_bits(unsigned(&number())))),
        });
        if values.len() > RESULTS_MAX {
            return Err(args.own_limit(format!("more than {RESULTS_MAX} values to return: unpack a part at a time")));
        }
    }
    values.push_back(Value::Number((offset + 1) as f64));
    Ok(values)
}

/// `struct.size(format)`: the length of the packed string, if the format alone determines it.
fn size(args: CallArguments<'_>) -> mlua::Result<usize> {
    let text = args.text(1)?;
    let text = text.as_bytes();
    let (mut format, mut total) = (PackFormat::new(args, &text)?, 0_usize);
    while let Some(PackField { kind, size, padding }) = format.field(total)? {
        match kind {
            PackKind::Terminated => return Err(args.argument_error(1, "option 's' has no fixed size")),
            PackKind::Text if size == 0 => return Err(args.argument_error(1, "option 'c0' has no fixed size")),
            // Only here does Redis skip unknown letters.
            PackKind::Setting(setting) if !setting.is_ascii_alphanumeric() => format.set(setting)?,
            _ => total = total.saturating_add(padding + size),
        }
    }
    Ok(total)
}
