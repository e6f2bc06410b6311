//! Replies as a script sees them, and what a script returns as a reply. Both ways as Redis has it.

use mlua::{Lua, LuaString, Table, Value};

use super::super::reply::{REPLY_BYTES_MAX, Reply};
use super::meter::{Meter, exceeded};

/// How deep a list of lists may be that a script returns.
const DEPTH_MAX: usize = 64;

/// What a script gets of a reply, which is in the words of RESP2 and whole.
pub(super) fn of_reply(lua: &Lua, reply: &[u8]) -> mlua::Result<Value> {
    read(lua, &mut &*reply)
}

fn read(lua: &Lua, rest: &mut &[u8]) -> mlua::Result<Value> {
    let cut = || mlua::Error::runtime("a reply was cut off");
    let end = rest.windows(2).position(|two| two == b"\r\n").ok_or_else(cut)?;
    let (line, behind) = (rest.get(..end).unwrap_or_default(), rest.get(end + 2..).unwrap_or_default());
    *rest = behind;
    let (kind, line) = line.split_first().ok_or_else(cut)?;
    let number = super::super::parse::parse_i64(line);
    let single = |name: &str| {
        let table = lua.create_table()?;
        table.raw_set(name, lua.create_string(line)?)?;
        Ok(Value::Table(table))
    };
    match (kind, number) {
        (b'+', _) => single("ok"),
        (b'-', _) => single("err"),
        #[expect(clippy::cast_precision_loss, reason = "Lua has no other numbers, nor has Redis' Lua")]
        (b':', Some(number)) => Ok(Value::Number(number as f64)),
        (b'$' | b'*', Some(..0)) => Ok(Value::Boolean(false)),
        (b'$', Some(length)) => {
            let length = usize::try_from(length).unwrap_or_default();
            let text = lua.create_string(rest.get(..length).ok_or_else(cut)?)?;
            *rest = rest.get(length + 2..).ok_or_else(cut)?;
            Ok(Value::String(text))
        }
        (b'*', Some(length)) => {
            let table = lua.create_table()?;
            for place in 1..=length {
                table.raw_set(place, read(lua, rest)?)?;
            }
            Ok(Value::Table(table))
        }
        _ => Err(cut()),
    }
}

/// An argument of `redis.call`; none where it is no text and no number.
pub(super) fn argument(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::String(text) => Some(text.as_bytes().to_vec()),
        Value::Integer(number) => Some(number.to_string().into_bytes()),
        Value::Number(number) => Some(decimal(*number).into_bytes()),
        _ => None,
    }
}

/// A number in the fewest digits that tell it from all others, as Redis 7.2 writes it.
fn decimal(number: f64) -> String {
    if !number.is_finite() {
        return if number.is_nan() {
            "nan"
        } else if number > 0.0 {
            "inf"
        } else {
            "-inf"
        }
        .to_owned();
    }
    let text = format!("{number:e}");
    let Some((digits, exponent)) = text.split_once('e') else { return text };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let count = i32::try_from(digits.bytes().filter(u8::is_ascii_digit).count()).unwrap_or(i32::MAX);
    let shift = exponent - count + 1;
    let is_plain = if shift >= 0 { exponent < count + 7 } else { shift > -7 || exponent.abs() < 4 };
    if is_plain {
        return number.to_string();
    }
    if exponent < 0 { text } else { format!("{digits}e+{exponent}") }
}

/// Writes what a script returned.
pub(super) fn write(value: &Value, meter: &Meter, reply: &mut Reply<'_>) -> mlua::Result<()> {
    Writer { reply, meter, room: REPLY_BYTES_MAX }.value(value, DEPTH_MAX)
}

/// A table may hold another many times, so a reply can be far larger than the memory that it is made of.
struct Writer<'a, 'b> {
    reply: &'a mut Reply<'b>,
    meter: &'a Meter,
    room: usize,
}

impl Writer<'_, '_> {
    fn take(&mut self, bytes: usize) -> mlua::Result<()> {
        let too_long = || self.meter.stop(exceeded(&format!("{REPLY_BYTES_MAX} bytes for its reply")));
        self.room = self.room.checked_sub(bytes).ok_or_else(too_long)?;
        self.meter.charge(bytes / 8)
    }

    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        self.take(8 + value.as_string().map_or(0, |text| text.as_bytes().len()))?;
        match value {
            Value::String(text) => self.reply.bulk(&text.as_bytes()),
            Value::Integer(number) => self.reply.integer(*number),
            // Redis cuts a fraction off.
            #[expect(clippy::cast_possible_truncation, reason = "what is beyond becomes the nearest there is")]
            Value::Number(number) => self.reply.integer(*number as i64),
            Value::Boolean(true) => self.reply.integer(1),
            Value::Table(table) => {
                let too_deep = || self.meter.stop(exceeded(&format!("{DEPTH_MAX} levels of nesting for its reply")));
                return self.table(table, depth.checked_sub(1).ok_or_else(too_deep)?);
            }
            _ => self.reply.nil(),
        }
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        if let Some(line) = line(table, "err")? {
            return self.take(line.len()).map(|()| self.reply.error(&line));
        }
        if let Some(line) = line(table, "ok")? {
            return self.take(line.len()).map(|()| self.reply.simple(&line.replace(['\r', '\n'], " ")));
        }
        // It ends where the first one is missing, whatever comes behind.
        let mut length = 0;
        while !table.raw_get::<Value>(length + 1)?.is_nil() {
            self.take(8)?;
            length += 1;
        }
        self.reply.array(length);
        (1..=length).try_for_each(|place| self.value(&table.raw_get(place)?, depth))
    }
}

/// The text that a table has under a name.
pub(super) fn line(table: &Table, name: &str) -> mlua::Result<Option<String>> {
    let text: Value = table.raw_get(name)?;
    Ok(text.as_string().map(LuaString::to_string_lossy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_as_redis_writes_them() {
        for (number, text) in [
            (0.1, "0.1"),
            (-1.5, "-1.5"),
            (3.0, "3"),
            (1e21, "1e+21"),
            (123_456_789_012_345_680_000.0, "123456789012345680000"),
            (1e-7, "1e-7"),
            (0.000_125, "0.000125"),
            (0.000_012_5, "1.25e-5"),
            (1.0 / 3.0, "0.3333333333333333"),
            (f64::INFINITY, "inf"),
        ] {
            assert_eq!(decimal(number), text);
        }
    }
}
