//! The Lua library `cmsgpack`: MessagePack as in Redis' scripts, without the types `bin` and `ext`. Each byte that is packed or unpacked
//! counts as one of the script's instructions.
//!
//! Every value begins with a *marker* byte, which gives its type. The hexadecimal markers here are those of the MessagePack specification.

use mlua::{LuaString, MultiValue, Table, Value};

use super::memory_limit::decode_within_limit;
use super::native::{CallArguments, DEPTH_MAX, Library, RESULTS_MAX};
use crate::api::resp::numbers::{signed, unsigned};

/// A table that is nested more deeply is written as nil, as in Redis.
const PACKED_DEPTH_MAX: usize = 16;
const NIL: u8 = 0xc0;

/// Adds the library's functions. In Lua they are `pack(...)`, `unpack(text)`, `unpack_one(text, offset)` and `unpack_limit(text, limit,
/// offset)`. The offset is optional.
pub(super) fn register(library: &Library<'_>) -> mlua::Result<()> {
    library.add("pack", pack)?;
    library.add("unpack", |args| unpack(args, 0, 0))?;
    library.add("unpack_one", |args| unpack(args, 1, args.integer_or(2, 0)?))?;
    library.add("unpack_limit", |args| unpack(args, args.integer(2)?, args.integer_or(3, 0)?))?;
    library.table.raw_set("_NAME", "cmsgpack")?;
    library.table.raw_set("_VERSION", "lua-cmsgpack 0.4.0")
}

fn pack(args: CallArguments<'_>) -> mlua::Result<LuaString> {
    if args.values.is_empty() {
        return Err(args.argument_error(0, "MessagePack pack needs input."));
    }
    let mut packer = Packer { args, out: Vec::new() };
    args.values.iter().try_for_each(|value| packer.value(value, 0))?;
    args.lua.create_string(packer.out)
}

struct Packer<'a> {
    args: CallArguments<'a>,
    out: Vec<u8>,
}

impl Packer<'_> {
    /// Writes a marker, followed by the lowest `width` bytes of `number`, big-endian.
    fn head(&mut self, marker: u8, number: u64, width: usize) -> mlua::Result<()> {
        self.args.append(&mut self.out, &[marker])?;
        self.args.append(&mut self.out, number.to_be_bytes().get(8 - width..).unwrap_or_default())
    }

    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        match *value {
            Value::Boolean(is) => self.head(0xc2 + u8::from(is), 0, 0),
            Value::Integer(number) => self.integer(number),
            Value::Number(0.0) => self.integer(0),
            Value::Number(number) if f64::from(number as f32) == number => {
                self.head(0xca, (number as f32).to_bits().into(), 4)
            }
            Value::Number(number) => self.head(0xcb, number.to_bits(), 8),
            Value::String(ref text) => self.string(&text.as_bytes()),
            Value::Table(ref table) if depth < PACKED_DEPTH_MAX => self.table(table, depth + 1),
            _ => self.head(NIL, 0, 0),
        }
    }

    fn integer(&mut self, number: i64) -> mlua::Result<()> {
        let (marker, width) = match number {
            ..-0x8000_0000 => (0xd3, 8),
            -0x8000_0000..-0x8000 => (0xd2, 4),
            -0x8000..-0x80 => (0xd1, 2),
            -0x80..-0x20 => (0xd0, 1),
            -0x20..0x80 => (number as u8, 0),
            0x80..0x100 => (0xcc, 1),
            0x100..0x1_0000 => (0xcd, 2),
            0x1_0000..0x1_0000_0000 => (0xce, 4),
            _ => (0xcf, 8),
        };
        self.head(marker, number.cast_unsigned(), width)
    }

    fn string(&mut self, text: &[u8]) -> mlua::Result<()> {
        let (marker, width) = match text.len() {
            length @ ..0x20 => (0xa0 | length as u8, 0),
            0x20..0x100 => (0xd9, 1),
            0x100..0x1_0000 => (0xda, 2),
            _ => (0xdb, 4),
        };
        self.head(marker, text.len() as u64, width)?;
        self.args.append(&mut self.out, text)
    }

    /// Writes the header of an array or a map, given its markers for a 4-bit count and for a 16-bit count.
    fn count(&mut self, (short, long): (u8, u8), count: usize) -> mlua::Result<()> {
        match count {
            ..0x10 => self.head(short | count as u8, 0, 0),
            0x10..0x1_0000 => self.head(long, count as u64, 2),
            _ => self.head(long + 1, count as u64, 4),
        }
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        // A table whose keys are exactly 1 to n is an array, and any other is a map. `array_extent` returns the highest key and the number
        // of keys, if all keys are list indexes.
        if let Some((length, _)) = self.args.array_extent(table)?.filter(|(last, count)| last == count) {
            self.count((0x90, 0xdc), length)?;
            return (1..=length).try_for_each(|position| self.value(&table.raw_get(position)?, depth));
        }
        let count =
            table.pairs::<Value, Value>().try_fold(0, |count, _| self.args.meter.charge(1).map(|()| count + 1))?;
        self.count((0x80, 0xde), count)?;
        table.pairs().try_for_each(|entry| {
            let (key, value) = entry?;
            self.value(&key, depth)?;
            self.value(&value, depth)
        })
    }
}

/// Returns the next offset (-1 at the end), followed by `limit` values from `offset` on. If both are 0, returns all values and no
/// offset.
fn unpack(args: CallArguments<'_>, limit: i64, offset: i64) -> mlua::Result<MultiValue> {
    let text = args.text(1)?;
    let text = text.as_bytes();
    let (is_all, length) = (limit == 0 && offset == 0, text.len());
    let (Ok(limit), Ok(from)) = (usize::try_from(limit), usize::try_from(offset)) else {
        // Redis' message shows the length instead of the limit.
        return Err(args.error(format!("Invalid request to unpack with offset of {offset} and limit of {length}.")));
    };
    let beyond = || args.error(format!("Start offset {offset} greater than input length {length}."));
    let mut unpacker = LuaUnpacker { args, rest: text.get(from..).ok_or_else(beyond)? };
    let mut values = MultiValue::new();
    while !unpacker.rest.is_empty() && (is_all || values.len() < limit) {
        if values.len() == RESULTS_MAX {
            return Err(
                args.own_limit(format!("more than {RESULTS_MAX} values to return: use unpack_one or unpack_limit"))
            );
        }
        values.push_back(decode_within_limit(args.lua, unpacker.rest, || unpacker.value())?);
    }
    if !is_all {
        let left = unpacker.rest.len();
        values.push_front(Value::Number(if left == 0 { -1.0 } else { (length - left) as f64 }));
    }
    Ok(values)
}

/// What a marker byte starts: a complete value, or a table whose entries follow.
enum Marked {
    Whole(Value),
    Open(UnpackingTable),
}

/// A table that is partly read.
struct UnpackingTable {
    table: Table,
    is_map: bool,
    /// How many entries have been read so far, of the `length` that the input declares.
    entries: u64,
    length: u64,
    /// A map key whose value has not been read yet.
    key: Option<Value>,
}

impl UnpackingTable {
    /// Adds the next decoded value: an array's element, or alternately a map's key and its value.
    fn take(&mut self, value: Value) -> mlua::Result<()> {
        match self.key.take() {
            None if self.is_map => {
                self.key = Some(value);
                return Ok(());
            }
            None => self.table.raw_set(self.entries + 1, value)?,
            Some(Value::Nil) => return Err(mlua::Error::runtime("table index is nil")),
            Some(Value::Number(key)) if key.is_nan() => return Err(mlua::Error::runtime("table index is NaN")),
            Some(key) => self.table.raw_set(key, value)?,
        }
        self.entries += 1;
        Ok(())
    }
}

struct LuaUnpacker<'a> {
    args: CallArguments<'a>,
    rest: &'a [u8],
}

impl<'a> LuaUnpacker<'a> {
    /// Reads one complete value. It keeps the unfinished outer tables in `above` instead of recursing, so nesting uses no space on the
    /// thread's stack.
    fn value(&mut self) -> mlua::Result<Value> {
        let (mut above, mut item) = (Vec::<UnpackingTable>::new(), self.item()?);
        loop {
            item = match item {
                Marked::Open(_) if above.len() == DEPTH_MAX => {
                    return Err(self.args.own_limit(format!("the input is nested more than {DEPTH_MAX} deep")));
                }
                Marked::Open(open) if open.entries == open.length => Marked::Whole(Value::Table(open.table)),
                Marked::Open(open) => {
                    above.push(open);
                    self.item()?
                }
                Marked::Whole(value) => {
                    let Some(mut open) = above.pop() else { return Ok(value) };
                    open.take(value)?;
                    Marked::Open(open)
                }
            };
        }
    }

    /// Reads one marker byte and what belongs to it. The numbers are those of the MessagePack specification.
    fn item(&mut self) -> mlua::Result<Marked> {
        let marker = self.number(1)?;
        let length = match marker {
            0x80..=0x9f => marker & 0xf,
            0xa0..=0xbf => marker & 0x1f,
            0xd9 => self.number(1)?,
            0xda | 0xdc | 0xde => self.number(2)?,
            0xdb | 0xdd | 0xdf => self.number(4)?,
            _ => 0,
        };
        Ok(Marked::Whole(match marker {
            ..0x80 | 0xe0.. => Value::Integer((marker as i8).into()),
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(marker == 0xc3),
            0xca => Value::Number(f32::from_bits(self.number(4)? as u32).into()),
            0xcb => Value::Number(f64::from_bits(self.number(8)?)),
            // From 2^63 on it is negative in Redis, too.
            0xcc..=0xcf => Value::Integer(self.number(1 << (marker & 3))?.cast_signed()),
            0xd0..=0xd3 => Value::Integer(signed(self.bytes(1 << (marker & 3))?)),
            0xa0..=0xbf | 0xd9..=0xdb => Value::String(self.args.lua.create_string(self.bytes(length)?)?),
            0x80..=0x9f | 0xdc..=0xdf => {
                let (table, is_map) = (self.args.lua.create_table()?, !(0x90..=0xdd).contains(&marker));
                return Ok(Marked::Open(UnpackingTable { table, is_map, entries: 0, length, key: None }));
            }
            _ => return Err(self.args.error("Bad data format in input.")),
        }))
    }

    fn number(&mut self, width: u64) -> mlua::Result<u64> {
        self.bytes(width).map(unsigned)
    }

    fn bytes(&mut self, count: u64) -> mlua::Result<&'a [u8]> {
        let bytes = usize::try_from(count).ok().and_then(|count| self.rest.split_off(..count));
        let bytes = bytes.ok_or_else(|| self.args.error("Missing bytes in input."))?;
        self.args.meter.charge(bytes.len()).map(|()| bytes)
    }
}
