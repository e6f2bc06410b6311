//! Converts replies to Lua values, and a script's return value to a reply. Both conversions follow Redis.
//!
//! It also converts `KEYS`, `ARGV` and the arguments of `redis.call`. The `Meter` limits a script's work in Lua instructions. Conversions
//! are charged to it too: one instruction for every eight bytes, plus a fixed cost per value.

use std::borrow::Cow;

use mlua::{Lua, LuaString, Table, Value};

use super::super::args::until_nul;
use super::super::reply::{LineReply, REPLY_BYTES_MAX, Reply, Version};
use super::memory_limit::{create_within_limit, decode_within_limit};
use super::meter::{Meter, exceeded};
use super::native::{TABLE_INSTRUCTIONS, number_of};
use crate::api::admission::work_memory::{MemoryUse, WorkMemory};
use crate::api::resp::numbers::{format_shortest, parse_float_prefix};

/// The maximum nesting depth of the lists that a script returns.
const DEPTH_MAX: usize = 64;
/// The instructions charged for passing a value to Lua, apart from its bytes.
const VALUE_INSTRUCTIONS: usize = 32;

/// Builds the table `KEYS` or `ARGV`.
pub(super) fn list<'a>(
    lua: &Lua,
    meter: &Meter,
    texts: impl ExactSizeIterator<Item = Cow<'a, [u8]>> + Clone,
) -> mlua::Result<Table> {
    create_within_limit(lua, 1 + texts.len(), texts.clone().map(|text| text.len()).sum(), || {
        // Allocate the size to which the table would grow, because the result of `#` on a list with gaps depends on it.
        let capacity = if texts.len() == 0 { 0 } else { texts.len().next_power_of_two() };
        let table = lua.create_table_with_capacity(capacity, 0)?;
        for (text, index) in texts.zip(1..) {
            meter.charge(VALUE_INSTRUCTIONS + text.len() / 8)?;
            table.raw_set(index, lua.create_string(text)?)?;
        }
        Ok(table)
    })
}

/// Converts a complete reply to a Lua value. Of the RESP3 types, it supports those that a script can get.
pub(super) fn from_reply(lua: &Lua, meter: &Meter, reply: &[u8]) -> mlua::Result<Value> {
    meter.charge(reply.len() / 8)?;
    decode_within_limit(lua, reply, || read(lua, meter, &mut &*reply))
}

/// Converts the RESP value at the start of `rest`, and advances `rest` past it.
fn read(lua: &Lua, meter: &Meter, rest: &mut &[u8]) -> mlua::Result<Value> {
    meter.charge(VALUE_INSTRUCTIONS)?;
    let truncated = || mlua::Error::runtime("a reply was cut off");
    let end = rest.windows(2).position(|two| two == b"\r\n").ok_or_else(truncated)?;
    let (line, after) = (rest.get(..end).unwrap_or_default(), rest.get(end + 2..).unwrap_or_default());
    *rest = after;
    let (kind, line) = line.split_first().ok_or_else(truncated)?;
    let number = super::super::parse::parse_i64(line);
    let single = |name: &str| lua.create_table_from([(name, lua.create_string(line)?)]).map(Value::Table);
    // By RESP's type byte: status, null, error, integer, nil, bulk or verbatim string, array, map, set and double.
    match (kind, number) {
        (b'+', _) => single("ok"),
        (b'_', _) => Ok(Value::Nil),
        (b'-', _) => single("err"),
        #[expect(clippy::cast_precision_loss, reason = "Lua has no other numbers, nor has Redis' Lua")]
        (b':', Some(number)) => Ok(Value::Number(number as f64)),
        (b'$' | b'*', Some(..0)) => Ok(Value::Boolean(false)),
        (b'$' | b'=', Some(length)) => {
            let (text, after) =
                rest.split_at_checked(usize::try_from(length).unwrap_or_default()).ok_or_else(truncated)?;
            *rest = after.get(2..).ok_or_else(truncated)?;
            let Some(text) = text.strip_prefix(b"txt:").filter(|_| *kind == b'=') else {
                return lua.create_string(text).map(Value::String);
            };
            let fields = [("format", lua.create_string("txt")?), ("string", lua.create_string(text)?)];
            lua.create_table_from([("verbatim_string", lua.create_table_from(fields)?)]).map(Value::Table)
        }
        (b'*', Some(length)) => {
            let table = lua.create_table()?;
            for index in 1..=length {
                table.raw_set(index, read(lua, meter, rest)?)?;
            }
            Ok(Value::Table(table))
        }
        (b'%', Some(pairs)) => {
            let map = lua.create_table()?;
            for _ in 0..pairs {
                map.raw_set(read(lua, meter, rest)?, read(lua, meter, rest)?)?;
            }
            lua.create_table_from([("map", map)]).map(Value::Table)
        }
        (b'~', Some(members)) => {
            let set = lua.create_table()?;
            for _ in 0..members {
                set.raw_set(read(lua, meter, rest)?, true)?;
            }
            lua.create_table_from([("set", set)]).map(Value::Table)
        }
        (b',', _) => {
            lua.create_table_from([("double", parse_float_prefix(line).ok_or_else(truncated)?.0)]).map(Value::Table)
        }
        _ => Err(truncated()),
    }
}

/// Adds an argument of `redis.call` to `words`. Returns false if it is neither a string nor a number.
pub(super) fn add_argument(value: &Value, words: &mut Vec<u8>) -> bool {
    match (value, number_of(value)) {
        (Value::String(text), _) => words.extend_from_slice(&text.as_bytes()),
        // Adding zero turns -0 into 0.
        (_, Some(number)) => words.extend_from_slice(format_shortest(number + 0.0).as_bytes()),
        _ => return false,
    }
    true
}

/// Writes what a script returned. `script_version` is the RESP version that the script has asked for, which may differ from its client's.
pub(super) fn write(
    value: &Value,
    script_version: Version,
    meter: &Meter,
    memory: &WorkMemory,
    reply: &mut Reply<'_>,
) -> mlua::Result<()> {
    ValueWriter { reply, script_version, meter, memory, bytes_left: REPLY_BYTES_MAX }.value(value, DEPTH_MAX)
}

/// Writes a Lua value as a reply. A table may contain another many times, so the reply can be far larger than the value's memory.
struct ValueWriter<'a, 'b> {
    reply: &'a mut Reply<'b>,
    script_version: Version,
    meter: &'a Meter,
    memory: &'a WorkMemory,
    /// How many more bytes the reply may take.
    bytes_left: usize,
}

impl ValueWriter<'_, '_> {
    /// Accounts for this many more bytes of the reply. Stops the script if it gets too long.
    fn charge_bytes(&mut self, bytes: usize) -> mlua::Result<()> {
        let too_long = || self.meter.stop(exceeded(&format!("{REPLY_BYTES_MAX} bytes for its reply")));
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or_else(too_long)?;
        self.memory.reserve(MemoryUse::Reply, self.reply.bytes() + bytes).map_err(|stop| self.meter.stop(stop))?;
        self.meter.charge(bytes / 8)
    }

    /// Writes one value. `depth` is how many more levels of tables are allowed. Eight bytes are counted for each value's RESP framing.
    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        self.charge_bytes(8 + value.as_string().map_or(0, |text| text.as_bytes().len()))?;
        match value {
            Value::String(text) => self.reply.bulk(&text.as_bytes()),
            Value::Integer(number) => self.reply.integer(*number),
            // Redis cuts a fraction off.
            #[expect(clippy::cast_possible_truncation, reason = "what is beyond becomes the nearest there is")]
            Value::Number(number) => self.reply.integer(*number as i64),
            Value::Boolean(is) if self.script_version == Version::Resp3 => self.reply.boolean(*is),
            Value::Boolean(true) => self.reply.integer(1),
            Value::Table(table) => {
                let too_deep = || self.meter.stop(exceeded(&format!("{DEPTH_MAX} levels of nesting for its reply")));
                return self.table(table, depth.checked_sub(1).ok_or_else(too_deep)?);
            }
            _ => self.reply.nil(),
        }
        Ok(())
    }

    fn line(&mut self, kind: LineReply, text: &[u8]) -> mlua::Result<()> {
        self.charge_bytes(text.len()).map(|()| self.reply.line_of(kind, text))
    }

    /// Writes a table. A field such as `err`, `ok` or `map` selects a kind of reply: the first one below that has the right type wins. A
    /// table without any is a list.
    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        if let Value::String(text) = table.raw_get("err")? {
            let text = text.as_bytes();
            self.meter.charge(text.len() / 8)?;
            let mut text = until_nul(&text);
            while let [rest @ .., b'\r' | b'\n'] = text {
                text = rest;
            }
            self.line(LineReply::Error, text)
        } else if let Value::String(text) = table.raw_get("ok")? {
            self.line(LineReply::Status, until_nul(&text.as_bytes()))
        } else if let Some(number) = number_of(&table.raw_get("double")?) {
            self.line(LineReply::Double, format_shortest(number).as_bytes())
        } else if let Value::String(digits) = table.raw_get("big_number")? {
            self.line(LineReply::BigNumber, &digits.as_bytes())
        } else if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let Value::String(format) = verbatim.raw_get("format")?
            && let Value::String(text) = verbatim.raw_get("string")?
        {
            let (format, text) = (format.as_bytes(), text.as_bytes());
            self.charge_bytes(format.len() + text.len()).map(|()| self.reply.verbatim_as(until_nul(&format), &text))
        } else if let Value::Table(map) = table.raw_get("map")? {
            self.entries(&map, true, depth)
        } else if let Value::Table(set) = table.raw_get("set")? {
            self.entries(&set, false, depth)
        } else {
            self.list(table, depth)
        }
    }

    /// A map, or the set of its keys.
    fn entries(&mut self, table: &Table, is_map: bool, depth: usize) -> mlua::Result<()> {
        self.meter.charge(TABLE_INSTRUCTIONS)?;
        let count = table
            .pairs::<Value, Value>()
            .try_fold(0, |count, entry| entry.and_then(|_| self.charge_bytes(8)).map(|()| count + 1))?;
        if is_map {
            self.reply.map(count);
        } else {
            self.reply.set(count);
        }
        let mut written = 0;
        for entry in table.pairs() {
            let (key, value) = entry?;
            self.value(&key, depth)?;
            if is_map {
                self.value(&value, depth)?;
            }
            written += 1;
        }
        // Lua's garbage collector may have removed entries of a weak table since they were counted. Pad with nils to the announced length.
        (0..(count - written) * (1 + usize::from(is_map))).for_each(|_| self.reply.nil());
        Ok(())
    }

    fn list(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        // The list ends at the first missing element, whatever follows it.
        let mut length = 0;
        while !table.raw_get::<Value>(length + 1)?.is_nil() {
            self.charge_bytes(8)?;
            length += 1;
        }
        self.reply.array(length);
        (1..=length).try_for_each(|index| self.value(&table.raw_get(index)?, depth))
    }
}

/// The string in the table's field `name`.
pub(super) fn string_field(table: &Table, name: &str) -> mlua::Result<Option<String>> {
    let text: Value = table.raw_get(name)?;
    Ok(text.as_string().map(LuaString::to_string_lossy))
}
