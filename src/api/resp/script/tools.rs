//! The Rust functions from which `prelude.lua`, the Lua code that sets up each Lua state, builds a script's environment: parts of the
//! `redis` table, pattern searches, random numbers and the libraries. Each charges its work to the `Meter`, which enforces a script's
//! limits.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Function, LightUserData, Lua, LuaString, MultiValue, Table, Value};

use super::meter::{Meter, NAME, line};
use super::native::{CallArguments, Library, PerRun};
use super::patterns::{Capture, Found, find, find_plain};
use super::source::digest_of;
use super::{bit, cjson, cmsgpack, compile, structs, values};
use crate::api::resp::REDIS_VERSION;
use crate::api::resp::reply::Version;

/// A line of `redis.log` is truncated to this length.
const LOG_BYTES_MAX: usize = 16 * 1024;
/// Stands for a capture that was never closed. That is an error only if the capture is used.
const UNFINISHED: Value = Value::Boolean(false);
/// As the first argument of `redis.call`, this makes it behave as `redis.pcall`. No script can obtain this value.
pub(super) const QUIET: Value = Value::LightUserData(LightUserData(std::ptr::dangling_mut()));

/// Adds a library's functions to its table.
type Fill = fn(&Library<'_>) -> mlua::Result<()>;

const LIBRARIES: [(&str, Fill); 4] =
    [("cjson", cjson::fill), ("cmsgpack", cmsgpack::fill), ("struct", structs::fill), ("bit", bit::fill)];

/// An error that is already formatted as an error reply.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ErrorReply(String);

/// A Lua error whose text is the client's error reply.
pub(super) fn refused(line: impl Into<String>) -> mlua::Error {
    mlua::Error::external(ErrorReply(line.into()))
}

/// The table that the prelude is called with: all functions except those that need access to keys. `redis.setresp` sets `chosen`.
pub(super) fn all(lua: &Lua, meter: &Rc<Meter>, chosen: &Rc<Cell<Version>>) -> mlua::Result<Table> {
    let library = Library::new(lua, meter)?;
    // The prelude knows this table as `node`. Each closure below that needs the meter gets its own handle, named after its use.
    let node = &library.table;
    node.raw_set("quiet", QUIET)?;
    node.raw_set("version", REDIS_VERSION)?;
    // Redis 7.2.0, with one byte for each part.
    node.raw_set("version_number", 0x0007_0200)?;
    node.raw_set("line", lua.create_function(|lua, ()| Ok(line(lua)))?)?;
    let (explainer, starved, chosen) = (Rc::clone(meter), Rc::clone(meter), Rc::clone(chosen));
    node.raw_set("reason", lua.create_function(move |_, why: Value| Ok(reason(&why, &explainer)))?)?;
    // The prelude calls this after Lua's "not enough memory". It stops a run that did not have the full memory limit.
    let ran_short = move |_: &Lua, ()| {
        starved.ran_short();
        Ok(())
    };
    node.raw_set("ran_short", lua.create_function(ran_short)?)?;
    library.add("setresp", move |given| version(given.lua, given.values).map(|version| chosen.set(version)))?;
    let set_metatable = |lua: &Lua, metatable: Table| {
        lua.set_type_metatable::<LuaString>(Some(metatable));
        Ok(())
    };
    node.raw_set("set_string_metatable", lua.create_function(set_metatable)?)?;
    let stopper = Rc::clone(meter);
    node.raw_set("is_stopped", lua.create_function(move |_, ()| Ok(stopper.is_stopped()))?)?;
    let compiler = Rc::clone(meter);
    node.raw_set("compile", lua.create_function(move |lua, arguments| load(lua, &compiler, arguments))?)?;
    node.raw_set("is_native", lua.create_function(|_, function: Function| Ok(function.info().what == "C"))?)?;
    library.add("log", log)?;
    for (name, fill) in LIBRARIES {
        let named = Library::new(lua, meter)?;
        fill(&named)?;
        node.raw_set(name, named.table)?;
    }
    library.add("sha1hex", hash)?;
    let clock = Rc::clone(meter);
    node.raw_set("clock", lua.create_function(move |_, ()| Ok(clock.time().as_secs_f64()))?)?;
    library.add("find", find_in)?;
    library.add("match", match_in)?;
    library.add("search", search_in)?;
    add_random(&library)?;
    Ok(library.table)
}

/// `redis.sha1hex`
fn hash(given: CallArguments<'_>) -> mlua::Result<LuaString> {
    let [value] = given.values else { return Err(refused("ERR wrong number of arguments")) };
    let Some(text) = given.lua.coerce_string(value.clone())? else { return given.lua.create_string(digest_of(b"")) };
    given.meter.charge(text.as_bytes().len())?;
    given.lua.create_string(digest_of(&text.as_bytes()))
}

/// The text of an error that one of these functions raised, and whether it is already formatted as an error reply.
fn reason(why: &Value, meter: &Meter) -> (String, bool) {
    let Value::Error(why) = why else { return ("an error of an unknown kind".to_owned(), false) };
    let mut why = &**why;
    while let mlua::Error::CallbackError { cause, .. } = why {
        why = cause;
    }
    match why {
        mlua::Error::RuntimeError(why) => (why.clone(), false),
        mlua::Error::ExternalError(why) if why.is::<ErrorReply>() => (why.to_string(), true),
        // Any other error may be due to a lack of memory.
        why => {
            meter.ran_short();
            (why.to_string(), false)
        }
    }
}

/// `loadstring`. The inner `Err` is a compile error, which the script receives as nil and a message.
fn load(
    lua: &Lua,
    meter: &Meter,
    (text, name, globals): (LuaString, Option<String>, Table),
) -> mlua::Result<Result<Function, String>> {
    let name = name.map_or_else(|| NAME.to_owned(), |name| format!("={name}"));
    compile::metered(lua, &text.as_bytes(), &name, globals, meter)
}

/// `redis.log`: writes to the node's own log.
fn log(given: CallArguments<'_>) -> mlua::Result<()> {
    if given.values.len() < 2 {
        return Err(refused("ERR redis.log() requires two arguments or more."));
    }
    let mut text = Vec::new();
    for word in given.values.iter().skip(1) {
        if text.len() <= LOG_BYTES_MAX && values::add_argument(word, &mut text) {
            text.push(b' ');
        }
    }
    given.meter.charge(text.len() / 8)?;
    text.truncate(text.len().saturating_sub(1).min(LOG_BYTES_MAX));
    tracing::debug!(text = %String::from_utf8_lossy(&text), "a script says");
    Ok(())
}

/// What `redis.setresp` asks for.
fn version(lua: &Lua, arguments: &[Value]) -> mlua::Result<Version> {
    let [version] = arguments else { return Err(refused("ERR redis.setresp() requires one argument.")) };
    match lua.coerce_number(version.clone())? {
        Some(2.0..3.0) => Ok(Version::Resp2),
        Some(3.0..4.0) => Ok(Version::Resp3),
        _ => Err(refused("ERR RESP version must be 2 or 3.")),
    }
}

/// `string.find`
fn find_in(given: CallArguments<'_>) -> mlua::Result<MultiValue> {
    let is_plain = given.at(4).is_some_and(|plain| *plain != Value::Boolean(false));
    let (text, found) = search(given, if is_plain { SearchMode::Plain } else { SearchMode::Either })?;
    finished(given, positions(given.lua, &text.as_bytes(), found)?)
}

/// `string.match`
fn match_in(given: CallArguments<'_>) -> mlua::Result<MultiValue> {
    let (text, Some(mut found)) = search(given, SearchMode::Anchored)? else {
        return Ok(MultiValue::from_vec(vec![Value::Nil]));
    };
    if found.captures.is_empty() {
        found.captures.push(Capture::Text { start: found.start, end: found.end });
    }
    finished(given, captured(given.lua, &text.as_bytes(), &found)?)
}

/// Returns the captures, unless one of them was never closed.
fn finished(given: CallArguments<'_>, captures: MultiValue) -> mlua::Result<MultiValue> {
    if captures.contains(&UNFINISHED) { Err(given.error("unfinished capture")) } else { Ok(captures) }
}

/// One search for the prelude's `gmatch` and `gsub`. The fourth argument names the `SearchMode`.
fn search_in(given: CallArguments<'_>) -> mlua::Result<MultiValue> {
    let how = match &*given.text(4)?.as_bytes() {
        b"plain" => SearchMode::Plain,
        b"anchored" => SearchMode::Anchored,
        _ => SearchMode::Free,
    };
    let (text, found) = search(given, how)?;
    positions(given.lua, &text.as_bytes(), found)
}

/// What to search for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SearchMode {
    /// The literal text.
    Plain,
    /// A pattern, in which a leading `^` is an anchor.
    Anchored,
    /// A pattern, in which `^` is not an anchor.
    Free,
    /// The literal text, unless it contains special characters of patterns.
    Either,
}

/// Takes a text, a pattern and where to begin. Returns the text, and what was found in it.
fn search(given: CallArguments<'_>, how: SearchMode) -> mlua::Result<(LuaString, Option<Found>)> {
    let (subject, pattern, from) = (given.text(1)?, given.text(2)?, given.integer_or(3, 1)?);
    let (text, pattern) = (subject.as_bytes(), pattern.as_bytes());
    // Lua counts positions from 1, and negative ones from the end. Convert to an offset from 0.
    let distance = usize::try_from(from.unsigned_abs()).unwrap_or(usize::MAX);
    let from = if from < 0 { text.len().saturating_sub(distance) } else { distance.saturating_sub(1).min(text.len()) };
    given.meter.charge(pattern.len() / 8)?;
    let mut pay = |steps| given.meter.pay(steps);
    let found = if how == SearchMode::Plain
        || how == SearchMode::Either && !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte))
    {
        find_plain(&text, &pattern, from, &mut pay)
    } else {
        find(&text, &pattern, from, how != SearchMode::Free, &mut pay)
    };
    Ok((subject.clone(), found.map_err(|fault| given.error(fault))?))
}

fn number(number: usize) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// The first and the last position of the match, and the captures.
fn positions(lua: &Lua, text: &[u8], found: Option<Found>) -> mlua::Result<MultiValue> {
    let Some(found) = found else { return Ok(MultiValue::from_vec(vec![Value::Nil])) };
    let mut values = captured(lua, text, &found)?;
    values.push_front(number(found.end));
    values.push_front(number(found.start + 1));
    Ok(values)
}

/// The captures of a match as Lua values.
fn captured(lua: &Lua, text: &[u8], found: &Found) -> mlua::Result<MultiValue> {
    let value = |capture: &Capture| match *capture {
        Capture::Text { start, end } => Ok(Value::String(lua.create_string(text.get(start..end).unwrap_or_default())?)),
        Capture::Position(place) => Ok(number(place + 1)),
        Capture::Open { .. } => Ok(UNFINISHED),
    };
    Ok(MultiValue::from_vec(found.captures.iter().map(value).collect::<mlua::Result<_>>()?))
}

/// `math.random` and its seed. The same seed gives the same numbers as in Redis. Without a seed, they differ in each run.
fn add_random(library: &Library<'_>) -> mlua::Result<()> {
    let state = PerRun::new();
    let seeding = Rc::clone(&state);
    library.add("seed", move |given| given.integer(1).map(|seed| seeding.set(given, seeded(seed))))?;
    library.add("random", move |given| {
        let (next, drawn) = next_random(state.get(given).unwrap_or_else(|| seeded(i64::from(rand::random::<u32>()))));
        state.set(given, next);
        // Without arguments: a fraction. With one: an integer from 1 to that. With two: an integer between them.
        let (first, last) = match (given.at(1), given.at(2)) {
            (None, _) => return Ok(drawn),
            (_, None) => (1.0, given.number(1)?.trunc()),
            _ => (given.number(1)?.trunc(), given.number(2)?.trunc()),
        };
        if first > last {
            return Err(given.bad(given.values.len(), "interval is empty"));
        }
        Ok((drawn * (last - first + 1.0)).floor() + first)
    })
}

/// The initial state of `drand48` for a seed.
#[expect(clippy::cast_sign_loss, reason = "48 bits of it, whatever they mean")]
fn seeded(seed: i64) -> u64 {
    ((seed as u64) << 16 | 0x330e) & ((1 << 48) - 1)
}

/// The next state, and a number that is at least 0 and less than 1.
fn next_random(state: u64) -> (u64, f64) {
    let next = state.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & ((1 << 48) - 1);
    let drawn = u32::try_from(next >> 17).unwrap_or_default() % 0x7fff_ffff;
    (next, f64::from(drawn) / f64::from(0x7fff_ffff_u32))
}
