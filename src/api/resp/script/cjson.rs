//! `cjson`: what Redis' scripts read and write JSON with.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;

use mlua::{Lua, LuaString, Table, Value};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::meter::{Meter, located};

/// How deep objects and lists may be nested, when written. `serde_json` has a bound of its own when it reads.
const DEPTH_MAX: usize = 100;
/// How many places of a list may be empty for each that is not.
const SPARSE_RATIO: usize = 2;
/// The longest text that is written, in bytes.
const TEXT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A list that ends before this place may be as empty as it likes.
const SPARSE_SAFE: usize = 10;

/// The library. Each byte of JSON counts as an instruction.
pub(super) fn library(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let (writer, reader) = (Rc::clone(meter), Rc::clone(meter));
    let encode = move |lua: &Lua, value: Value| {
        let mut out = Vec::new();
        let written = write(lua, &writer, &value, DEPTH_MAX, &mut out);
        writer.pay(out.len());
        written.map_err(|why| located(lua, &why))?;
        lua.create_string(out)
    };
    let decode = move |lua: &Lua, text: LuaString| {
        let (text, failure) = (text.as_bytes(), Cell::new(None));
        reader.charge(text.len())?;
        let mut json = serde_json::Deserializer::from_slice(&text);
        let value = Decoder { lua, meter: &reader, failure: &failure }.deserialize(&mut json);
        let value = value.and_then(|value| json.end().map(|()| value));
        value.map_err(|why| failure.take().unwrap_or_else(|| located(lua, &format!("cannot decode this JSON: {why}"))))
    };
    library.raw_set("encode", lua.create_function(encode)?)?;
    library.raw_set("decode", lua.create_function(decode)?)?;
    library.raw_set("null", Value::NULL)?;
    Ok(library)
}

/// Makes Lua's values of JSON as it is read, so that they count against the script's memory.
#[derive(Clone, Copy)]
struct Decoder<'a> {
    lua: &'a Lua,
    meter: &'a Meter,
    /// What went wrong, where it was not the JSON.
    failure: &'a Cell<Option<mlua::Error>>,
}

impl Decoder<'_> {
    fn check<T, E: de::Error>(self, made: mlua::Result<T>) -> Result<T, E> {
        made.map_err(|why| {
            self.failure.set(Some(why));
            E::custom("stopped")
        })
    }
}

impl<'de> DeserializeSeed<'de> for Decoder<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Value, D::Error> {
        self.check(self.meter.charge(1))?;
        json.deserialize_any(self)
    }
}

#[expect(clippy::cast_precision_loss, reason = "Lua has no other numbers")]
impl<'de> Visitor<'de> for Decoder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::NULL)
    }

    fn visit_bool<E>(self, is: bool) -> Result<Value, E> {
        Ok(Value::Boolean(is))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(Value::Number(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
        self.check(self.lua.create_string(text)).map(Value::String)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let (table, mut place) = (self.check(self.lua.create_table())?, 0);
        while let Some(value) = list.next_element_seed(self)? {
            place += 1;
            self.check(table.raw_set(place, value))?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let table = self.check(self.lua.create_table())?;
        while let Some((name, value)) = object.next_entry_seed(self, self)? {
            self.check(table.raw_set(name, value))?;
        }
        Ok(Value::Table(table))
    }
}

/// Writes a value as JSON.
fn write(lua: &Lua, meter: &Meter, value: &Value, depth: usize, out: &mut Vec<u8>) -> mlua::Result<()> {
    meter.charge(1)?;
    let refused = |why: &str| Err(mlua::Error::external(format!("Cannot serialise {why}")));
    match value {
        Value::Boolean(is) => out.extend_from_slice(if *is { b"true" } else { b"false" }),
        Value::Number(number) if !number.is_finite() => return refused("number: must not be NaN or Inf"),
        // As many digits as Lua shows.
        Value::Integer(_) | Value::Number(_) => {
            let text = lua.coerce_string(value.clone())?;
            text.iter().for_each(|text| out.extend_from_slice(&text.as_bytes()));
        }
        Value::String(text) => write_text(&text.as_bytes(), out),
        Value::Table(table) => match depth.checked_sub(1) {
            Some(depth) => write_table(lua, meter, table, depth, out)?,
            None => return refused(&format!("table: it is nested more than {DEPTH_MAX} deep")),
        },
        value if value.is_nil() || value.is_null() => out.extend_from_slice(b"null"),
        other => return refused(&format!("{}: type not supported", other.type_name())),
    }
    if out.len() > TEXT_BYTES_MAX {
        refused(&format!("value: the text would be longer than {TEXT_BYTES_MAX} bytes"))
    } else {
        Ok(())
    }
}

/// Breaks off where the text has become too long.
fn write_text(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for &byte in text {
        if out.len() > TEXT_BYTES_MAX {
            return;
        }
        let escaped = match byte {
            b'"' | b'\\' | b'/' => byte,
            b'\n' => b'n',
            b'\r' => b'r',
            b'\t' => b't',
            8 => b'b',
            12 => b'f',
            0..32 | 127 => {
                out.extend_from_slice(format!("\\u{byte:04x}").as_bytes());
                continue;
            }
            _ => {
                out.push(byte);
                continue;
            }
        };
        out.extend_from_slice(&[b'\\', escaped]);
    }
    out.push(b'"');
}

/// How long a list is; none for what is an object: where a key is no place, and where there is none.
fn length(table: &Table) -> mlua::Result<Option<usize>> {
    let (mut last, mut count, mut is_list) = (0, 0_usize, true);
    table.for_each(|key: Value, _: Value| {
        let place = key.as_integer().and_then(|place| usize::try_from(place).ok()).filter(|place| *place > 0);
        (last, count, is_list) = (last.max(place.unwrap_or_default()), count + 1, is_list && place.is_some());
        Ok(())
    })?;
    if is_list && last > SPARSE_SAFE && last > count.saturating_mul(SPARSE_RATIO) {
        return Err(mlua::Error::external("Cannot serialise table: excessively sparse array"));
    }
    Ok(Some(last).filter(|last| is_list && *last > 0))
}

fn write_table(lua: &Lua, meter: &Meter, table: &Table, depth: usize, out: &mut Vec<u8>) -> mlua::Result<()> {
    if let Some(length) = length(table)? {
        for place in 1..=length {
            out.push(if place == 1 { b'[' } else { b',' });
            write(lua, meter, &table.raw_get(place)?, depth, out)?;
        }
        out.push(b']');
        return Ok(());
    }
    out.push(b'{');
    let mut is_first = true;
    table.for_each(|key: Value, value: Value| {
        if !std::mem::take(&mut is_first) {
            out.push(b',');
        }
        match lua.coerce_string(key)? {
            Some(name) => write_text(&name.as_bytes(), out),
            None => return Err(mlua::Error::external("Cannot serialise table: table key must be a number or string")),
        }
        out.push(b':');
        write(lua, meter, &value, depth, out)
    })?;
    out.push(b'}');
    Ok(())
}
