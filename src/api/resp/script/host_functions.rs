//! The Rust functions from which `prelude.lua`, the Lua code that sets up each Lua state, builds a script's environment: parts of the
//! `redis` table, error handling, random numbers and the libraries. `search.rs` has those for string patterns.
//!
//! Their work is charged to the `Meter`, which enforces a script's limits. A *run* is one execution of a script.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{FromLuaMulti, Function, IntoLuaMulti, LightUserData, Lua, LuaString, Table, Value};

use super::meter::{Meter, SCRIPT_NAME, current_line};
use super::native::{CallArguments, Library, PerRun};
use super::source::digest_of;
use super::{bit, cjson, cmsgpack, compile, search, structs, values};
use crate::api::resp::REDIS_VERSION;
use crate::api::resp::reply::Version;

/// A line of `redis.log` is truncated to this length.
const LOG_BYTES_MAX: usize = 16 * 1024;
/// As the first argument of `redis.call`, this makes it behave as `redis.pcall`. No script can obtain this value.
pub(super) const PCALL_MARKER: Value = Value::LightUserData(LightUserData(std::ptr::dangling_mut()));

/// Adds a library's functions to its table.
type Register = fn(&Library<'_>) -> mlua::Result<()>;

const LIBRARIES: [(&str, Register); 4] = [
    ("cjson", cjson::register),
    ("cmsgpack", cmsgpack::register),
    ("struct", structs::register),
    ("bit", bit::register),
];

/// An error that is already formatted as an error reply.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ErrorReply(String);

/// A Lua error whose text is the client's error reply.
pub(super) fn error_reply(line: impl Into<String>) -> mlua::Error {
    mlua::Error::external(ErrorReply(line.into()))
}

/// The table that the prelude is called with. It has all functions except those that need access to keys. `redis.setresp` sets
/// `resp_version`.
///
/// A function that is added with `library.add` is charged for its arguments, and reports bad ones as Lua does. The others are plain
/// functions in the same table.
pub(super) fn build_table(lua: &Lua, meter: &Rc<Meter>, resp_version: &Rc<Cell<Version>>) -> mlua::Result<Table> {
    let library = Library::new(lua, meter)?;
    add_redis_functions(&library, resp_version)?;
    add_error_handling(lua, meter, &library.table)?;
    add_runtime_functions(lua, meter, &library.table)?;
    for (name, register) in LIBRARIES {
        let named = Library::new(lua, meter)?;
        register(&named)?;
        library.table.raw_set(name, named.table)?;
    }
    search::add_functions(&library)?;
    add_random(&library)?;
    Ok(library.table)
}

/// Adds the parts of a script's `redis` table.
fn add_redis_functions(library: &Library<'_>, resp_version: &Rc<Cell<Version>>) -> mlua::Result<()> {
    library.table.raw_set("quiet", PCALL_MARKER)?;
    library.table.raw_set("version", REDIS_VERSION)?;
    // Redis 7.4.0, with one byte for each part.
    library.table.raw_set("version_number", 0x0007_0400)?;
    let resp_version = Rc::clone(resp_version);
    library.add("setresp", move |args| {
        parse_resp_version(args.lua, args.values).map(|version| resp_version.set(version))
    })?;
    library.add("log", log)?;
    library.add("sha1hex", sha1hex)
}

/// Adds what the prelude needs to handle an error.
fn add_error_handling(lua: &Lua, meter: &Rc<Meter>, table: &Table) -> mlua::Result<()> {
    table.raw_set("line", lua.create_function(|lua, ()| Ok(current_line(lua)))?)?;
    table.raw_set("reason", lua.create_function(|_, error: Value| Ok(describe_error(&error)))?)?;
    table.raw_set("stop", with_meter(lua, meter, |_, meter, why: String| Err::<(), _>(meter.refuse(&why)))?)?;
    table.raw_set("is_stopped", with_meter(lua, meter, |_, meter, ()| Ok(meter.is_stopped()))?)
}

/// Adds what the prelude needs to replace functions of Lua's own libraries, such as `loadstring` and `os.clock`.
fn add_runtime_functions(lua: &Lua, meter: &Rc<Meter>, table: &Table) -> mlua::Result<()> {
    let set_string_metatable = |lua: &Lua, metatable: Table| {
        lua.set_type_metatable::<LuaString>(Some(metatable));
        Ok(())
    };
    table.raw_set("set_string_metatable", lua.create_function(set_string_metatable)?)?;
    table.raw_set("is_native", lua.create_function(|_, function: Function| Ok(function.info().what == "C"))?)?;
    table.raw_set("compile", with_meter(lua, meter, load)?)?;
    table.raw_set("clock", with_meter(lua, meter, |_, meter, ()| Ok(meter.elapsed().as_secs_f64()))?)
}

/// A plain Lua function that also gets the meter.
fn with_meter<A: FromLuaMulti, R: IntoLuaMulti>(
    lua: &Lua,
    meter: &Rc<Meter>,
    function: impl Fn(&Lua, &Meter, A) -> mlua::Result<R> + 'static,
) -> mlua::Result<Function> {
    let meter = Rc::clone(meter);
    lua.create_function(move |lua, arguments| function(lua, &meter, arguments))
}

/// `redis.sha1hex`
fn sha1hex(args: CallArguments<'_>) -> mlua::Result<LuaString> {
    let [value] = args.values else { return Err(error_reply("ERR wrong number of arguments")) };
    let Some(text) = args.lua.coerce_string(value.clone())? else { return args.lua.create_string(digest_of(b"")) };
    args.meter.charge(text.as_bytes().len())?;
    args.lua.create_string(digest_of(&text.as_bytes()))
}

/// The text of an error that one of these functions raised, and whether it is already formatted as an error reply.
fn describe_error(why: &Value) -> (String, bool) {
    let Value::Error(why) = why else { return ("an error of an unknown kind".to_owned(), false) };
    let mut why = &**why;
    while let mlua::Error::CallbackError { cause, .. } = why {
        why = cause;
    }
    match why {
        mlua::Error::RuntimeError(why) => (why.clone(), false),
        mlua::Error::ExternalError(why) if why.is::<ErrorReply>() => (why.to_string(), true),
        why => (why.to_string(), false),
    }
}

/// `loadstring`. The inner `Err` is a compile error, which the script receives as nil and a message.
fn load(
    lua: &Lua,
    meter: &Meter,
    (text, name, globals): (LuaString, Option<String>, Table),
) -> mlua::Result<Result<Function, String>> {
    let name = name.map_or_else(|| SCRIPT_NAME.to_owned(), |name| format!("={name}"));
    compile::compile_metered(lua, &text.as_bytes(), &name, globals, meter)
}

/// `redis.log`: writes to the node's own log.
fn log(args: CallArguments<'_>) -> mlua::Result<()> {
    let [level, _, ..] = args.values else {
        return Err(error_reply("ERR redis.log() requires two arguments or more."));
    };
    match args.lua.coerce_number(level.clone())?.map(f64::trunc) {
        // From `LOG_DEBUG` to `LOG_WARNING`.
        Some(0.0..=3.0) => {}
        Some(_) => return Err(error_reply("ERR Invalid log level.")),
        None => return Err(error_reply("ERR First argument must be a number (log level).")),
    }
    let mut text = Vec::new();
    for word in args.values.iter().skip(1) {
        if text.len() <= LOG_BYTES_MAX && values::add_argument(word, &mut text) {
            text.push(b' ');
        }
    }
    args.meter.charge(text.len() / 8)?;
    text.truncate(text.len().saturating_sub(1).min(LOG_BYTES_MAX));
    tracing::debug!(text = %String::from_utf8_lossy(&text), "a script says");
    Ok(())
}

/// What `redis.setresp` asks for.
fn parse_resp_version(lua: &Lua, arguments: &[Value]) -> mlua::Result<Version> {
    let [version] = arguments else { return Err(error_reply("ERR redis.setresp() requires one argument.")) };
    match lua.coerce_number(version.clone())? {
        Some(2.0..3.0) => Ok(Version::Resp2),
        Some(3.0..4.0) => Ok(Version::Resp3),
        _ => Err(error_reply("ERR RESP version must be 2 or 3.")),
    }
}

/// `math.random` and its seed. The same seed gives the same numbers as in Redis. Without a seed, they differ in each run.
fn add_random(library: &Library<'_>) -> mlua::Result<()> {
    let state = PerRun::new();
    let seeded_state = Rc::clone(&state);
    library.add("seed", move |args| args.integer(1).map(|seed| seeded_state.set(args, seeded(seed))))?;
    library.add("random", move |args| {
        let (next, fraction) = next_random(state.get(args).unwrap_or_else(|| seeded(i64::from(rand::random::<u32>()))));
        state.set(args, next);
        // Without arguments: a fraction. With one: an integer from 1 to that. With two: an integer between them.
        let (first, last) = match (args.at(1), args.at(2)) {
            (None, _) => return Ok(fraction),
            (_, None) => (1.0, args.number(1)?.trunc()),
            _ => (args.number(1)?.trunc(), args.number(2)?.trunc()),
        };
        if first > last {
            return Err(args.argument_error(args.values.len(), "interval is empty"));
        }
        Ok((fraction * (last - first + 1.0)).floor() + first)
    })
}

/// The initial state of `drand48` for a seed.
#[expect(clippy::cast_sign_loss, reason = "48 bits of it, whatever they mean")]
fn seeded(seed: i64) -> u64 {
    ((seed as u64) << 16 | 0x330e) & ((1 << 48) - 1)
}

/// One step of the generator of `drand48`: the next state, and a number that is at least 0 and less than 1.
fn next_random(state: u64) -> (u64, f64) {
    let next = state.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & ((1 << 48) - 1);
    let fraction = u32::try_from(next >> 17).unwrap_or_default() % 0x7fff_ffff;
    (next, f64::from(fraction) / f64::from(0x7fff_ffff_u32))
}
