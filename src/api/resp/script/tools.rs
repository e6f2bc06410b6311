//! What `prelude.lua` is given to make a script's surroundings of.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Function, Lua, LuaString, MultiValue, Table, Value, Variadic};

use super::cache::sha1hex;
use super::call::Call;
use super::meter::{Meter, NAME, line, located};
use super::patterns::{Capture, Found, find, find_plain};
use super::{cjson, compile, values};
use crate::api::resp::server::REDIS_VERSION;

/// Where a line of `redis.log` is cut.
const LOG_BYTES_MAX: usize = 16 * 1024;

/// An error in the words of a reply.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refused(String);

pub(super) fn refused(line: impl Into<String>) -> mlua::Error {
    mlua::Error::external(Refused(line.into()))
}

/// Everything but what the keys are needed for.
pub(super) fn all(lua: &Lua, call: &Call, meter: &Rc<Meter>) -> mlua::Result<Table> {
    let node = lua.create_table()?;
    let texts = |texts: &mut dyn Iterator<Item = &[u8]>| {
        let table = lua.create_table()?;
        texts.zip(1..).try_for_each(|(text, place)| table.raw_set(place, lua.create_string(text)?))?;
        Ok::<_, mlua::Error>(table)
    };
    node.raw_set("keys", texts(&mut call.keys.iter().map(|key| key.as_str().as_bytes()))?)?;
    node.raw_set("arguments", texts(&mut call.arguments.iter().map(|argument| &**argument))?)?;
    node.raw_set("version", REDIS_VERSION)?;
    node.raw_set("version_number", 0x0007_0200)?;
    node.raw_set("line", lua.create_function(|lua, ()| Ok(line(lua)))?)?;
    node.raw_set("reason", lua.create_function(|_, why: Value| Ok(reason(&why)))?)?;
    let stopper = Rc::clone(meter);
    node.raw_set("is_stopped", lua.create_function(move |_, ()| Ok(stopper.met.get().is_some()))?)?;
    let compiler = Rc::clone(meter);
    node.raw_set("compile", lua.create_function(move |lua, arguments| load(lua, &compiler, arguments))?)?;
    node.raw_set("is_native", lua.create_function(|_, function: Function| Ok(function.info().what == "C"))?)?;
    node.raw_set("log", lua.create_function(log)?)?;
    node.raw_set("setresp", lua.create_function(set_version)?)?;
    node.raw_set("cjson", cjson::library(lua, meter)?)?;
    let hasher = Rc::clone(meter);
    let hash = move |_: &Lua, arguments: Variadic<Value>| match arguments.first().map(values::argument) {
        Some(text) if arguments.len() == 1 => {
            let text = text.unwrap_or_default();
            hasher.charge(text.len())?;
            Ok(sha1hex(&text))
        }
        _ => Err(refused("ERR wrong number of arguments")),
    };
    node.raw_set("sha1hex", lua.create_function(hash)?)?;
    let clock = Rc::clone(meter);
    node.raw_set("clock", lua.create_function(move |_, ()| Ok(clock.time().as_secs_f64()))?)?;
    texts_of(lua, &node, meter)?;
    chance(lua, &node)?;
    Ok(node)
}

/// The text of an error that one of these functions raised, and whether it is in the words of a reply.
fn reason(why: &Value) -> (String, bool) {
    let Value::Error(why) = why else { return ("an error of an unknown kind".to_owned(), false) };
    let mut why = &**why;
    while let mlua::Error::CallbackError { cause, .. } = why {
        why = cause;
    }
    match why {
        mlua::Error::RuntimeError(why) => (why.clone(), false),
        mlua::Error::ExternalError(why) if why.is::<Refused>() => (why.to_string(), true),
        why => (why.to_string(), false),
    }
}

/// `loadstring`
fn load(
    lua: &Lua,
    meter: &Meter,
    (text, name, globals): (LuaString, Option<String>, Table),
) -> mlua::Result<MultiValue> {
    let name = name.map_or_else(|| NAME.to_owned(), |name| format!("={name}"));
    Ok(MultiValue::from_vec(match compile::text(lua, &text.as_bytes(), &name, globals, &meter.budget)? {
        Ok(function) => vec![Value::Function(function)],
        Err(why) => vec![Value::Nil, Value::String(lua.create_string(why)?)],
    }))
}

/// `redis.log`: for who looks at the node's own log closely.
fn log(_: &Lua, words: Variadic<Value>) -> mlua::Result<()> {
    if words.len() < 2 {
        return Err(refused("ERR redis.log() requires two arguments or more."));
    }
    let words = words.into_iter().skip(1).filter_map(|word| values::argument(&word));
    let text: Vec<u8> = words.flat_map(|word| std::iter::once(b' ').chain(word)).skip(1).take(LOG_BYTES_MAX).collect();
    tracing::debug!(text = %String::from_utf8_lossy(&text), "a script says");
    Ok(())
}

fn set_version(_: &Lua, version: i64) -> mlua::Result<()> {
    match version {
        2 => Ok(()),
        3 => Err(refused("ERR scripts get replies in the words of RESP2 alone here")),
        _ => Err(refused("ERR RESP version must be 2 or 3.")),
    }
}

/// `find`, `match`, and `search` for `gmatch` and `gsub`.
fn texts_of(lua: &Lua, node: &Table, meter: &Rc<Meter>) -> mlua::Result<()> {
    let finding = Rc::clone(meter);
    let find = move |lua: &Lua, arguments: Variadic<Value>| {
        let is_plain = arguments.get(3).is_some_and(|plain| !matches!(plain, Value::Nil | Value::Boolean(false)));
        let (text, pattern, from) = subject(lua, "find", &arguments)?;
        let found = search(lua, &finding, &text, &pattern, from, if is_plain { How::Plain } else { How::Anchored })?;
        places(lua, &text, found)
    };
    node.raw_set("find", lua.create_function(find)?)?;
    let matching = Rc::clone(meter);
    let matched = move |lua: &Lua, arguments: Variadic<Value>| {
        let (text, pattern, from) = subject(lua, "match", &arguments)?;
        let Some(mut found) = search(lua, &matching, &text, &pattern, from, How::Anchored)? else {
            return Ok(MultiValue::from_vec(vec![Value::Nil]));
        };
        if found.captures.is_empty() {
            found.captures.push(Capture::Text { start: found.start, end: found.end });
        }
        captured(lua, &text, &found)
    };
    node.raw_set("match", lua.create_function(matched)?)?;
    let searching = Rc::clone(meter);
    let search = move |lua: &Lua, (text, pattern, from, how): (LuaString, LuaString, usize, LuaString)| {
        let how = match &*how.as_bytes() {
            b"plain" => How::Plain,
            b"anchored" => How::Anchored,
            _ => How::Free,
        };
        let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
        let found = search(lua, &searching, &text, &pattern, from.saturating_sub(1), how)?;
        places(lua, &text, found)
    };
    node.raw_set("search", lua.create_function(search)?)
}

/// The text and the pattern that a function is given, and where to begin.
fn subject(lua: &Lua, name: &str, arguments: &[Value]) -> mlua::Result<(Vec<u8>, Vec<u8>, usize)> {
    let text = |place: usize| {
        let got = arguments.get(place).map_or("no value", Value::type_name);
        let why = || located(lua, &format!("bad argument #{} to '{name}' (string expected, got {got})", place + 1));
        arguments.get(place).and_then(values::argument).ok_or_else(why)
    };
    let (text, pattern) = (text(0)?, text(1)?);
    let from = arguments.get(2).and_then(|from| from.as_integer().or_else(|| from.as_f64().map(truncated)));
    let from = match usize::try_from(from.unwrap_or(1)) {
        Ok(from) => from.saturating_sub(1).min(text.len()),
        Err(_) => text.len().saturating_sub(usize::try_from(from.unwrap_or(1).unsigned_abs()).unwrap_or(usize::MAX)),
    };
    Ok((text, pattern, from))
}

#[expect(clippy::cast_possible_truncation, reason = "what is beyond becomes the nearest there is")]
fn truncated(number: f64) -> i64 {
    number as i64
}

/// How to look.
#[derive(Clone, Copy, PartialEq, Eq)]
enum How {
    /// For the text itself.
    Plain,
    /// For a pattern, whose `^` is an anchor.
    Anchored,
    /// For a pattern, where it is none.
    Free,
}

fn search(lua: &Lua, meter: &Meter, text: &[u8], pattern: &[u8], from: usize, how: How) -> mlua::Result<Option<Found>> {
    let mut pay = |steps| meter.pay(steps);
    let found = match how {
        How::Plain => find_plain(text, pattern, from, &mut pay),
        How::Anchored | How::Free => find(text, pattern, from, how == How::Anchored, &mut pay),
    };
    found.map_err(|fault| located(lua, &fault))
}

fn number(number: usize) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// The first and the last place, and the captures.
fn places(lua: &Lua, text: &[u8], found: Option<Found>) -> mlua::Result<MultiValue> {
    let Some(found) = found else { return Ok(MultiValue::from_vec(vec![Value::Nil])) };
    let mut values = captured(lua, text, &found)?;
    values.push_front(number(found.end));
    values.push_front(number(found.start + 1));
    Ok(values)
}

fn captured(lua: &Lua, text: &[u8], found: &Found) -> mlua::Result<MultiValue> {
    let value = |capture: &Capture| match *capture {
        Capture::Text { start, end } => Ok(Value::String(lua.create_string(text.get(start..end).unwrap_or_default())?)),
        Capture::Place(place) => Ok(number(place + 1)),
        Capture::Open { .. } => Err(located(lua, &"unfinished capture")),
    };
    Ok(MultiValue::from_vec(found.captures.iter().map(value).collect::<mlua::Result<_>>()?))
}

/// `math.random` and its seed: the numbers that Redis draws from the same seed. Without one they are others each time.
fn chance(lua: &Lua, node: &Table) -> mlua::Result<()> {
    let state = Rc::new(Cell::new(seeded(i64::from(rand::random::<u32>()))));
    let seeding = Rc::clone(&state);
    let seed = move |_: &Lua, seed: f64| {
        seeding.set(seeded(truncated(seed)));
        Ok(())
    };
    node.raw_set("seed", lua.create_function(seed)?)?;
    let draw = move |lua: &Lua, (first, last): (Option<f64>, Option<f64>)| {
        let drawn = next_random(&state);
        let (first, last) = match (first, last) {
            (None, _) => return Ok(drawn),
            (Some(last), None) => (1.0, last),
            (Some(first), Some(last)) => (first.floor(), last.floor()),
        };
        if first > last {
            return Err(located(lua, &"bad argument #2 to 'random' (interval is empty)"));
        }
        Ok((drawn * (last - first + 1.0)).floor() + first)
    };
    node.raw_set("random", lua.create_function(draw)?)
}

/// Where `drand48` begins.
#[expect(clippy::cast_sign_loss, reason = "48 bits of it, whatever they mean")]
fn seeded(seed: i64) -> u64 {
    ((seed as u64) << 16 | 0x330e) & ((1 << 48) - 1)
}

/// From 0 to 1, which it never is.
fn next_random(state: &Cell<u64>) -> f64 {
    let next = state.get().wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & ((1 << 48) - 1);
    state.set(next);
    let drawn = u32::try_from(next >> 17).unwrap_or_default() % 0x7fff_ffff;
    f64::from(drawn) / f64::from(0x7fff_ffff_u32)
}
