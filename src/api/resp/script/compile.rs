//! Compiles Lua source text to functions, in chunks, so that compiling can be interrupted.

use std::sync::OnceLock;

use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaString, Table};

use super::meter::Meter;

/// How much text the compiler gets between two checks of the time. Compile time can be quadratic in the length, as in `a or a or …`.
const CHUNK_BYTES: usize = 2 * 1024;
/// Lua treats input that begins with this byte as compiled code.
const BYTECODE_MARKER: u8 = 0x1b;
/// How many instructions are charged for compiling one byte of a short text.
const BYTE_INSTRUCTIONS: usize = 16;

/// Like `compile_source`, for source that a running script compiles: the work is charged to its `meter`. A run on an async task has a
/// budget of steps and none of time, so it is stopped if the text is longer than a chunk. It is then run again with a budget of time
/// (`mod.rs`).
pub(super) fn metered(
    lua: &Lua,
    source: &[u8],
    name: &str,
    globals: Table,
    meter: &Meter,
) -> mlua::Result<Result<Function, String>> {
    meter.charge(source.len().min(CHUNK_BYTES) * BYTE_INSTRUCTIONS)?;
    compile_source(lua, source, name, globals, &|| meter.enforce_deadline())
}

/// Compiles what a client sent. Only source text is accepted, because forged bytecode can do anything. The inner error is a syntax
/// error.
pub(super) fn compile_source(
    lua: &Lua,
    text: &[u8],
    name: &str,
    globals: Table,
    has_time: &dyn Fn() -> bool,
) -> mlua::Result<Result<Function, String>> {
    // A short text is compiled in one go. Bytecode goes this way too, because `ChunkMode::Text` refuses it and Lua's `load` would not.
    if text.len() <= CHUNK_BYTES || text.first() == Some(&BYTECODE_MARKER) {
        return match lua.load(text).set_name(name).set_mode(ChunkMode::Text).set_environment(globals).into_function() {
            Err(mlua::Error::SyntaxError { message, .. }) => Ok(Err(message)),
            compiled => compiled.map(Ok),
        };
    }
    // Lua's `load` calls `read` for each chunk. Once time is up, `read` reports the end of the text, and the result is discarded below.
    let load: Function = lua.globals().raw_get("load")?;
    let mut pieces = text.chunks(CHUNK_BYTES).take_while(|_| has_time());
    let (function, why): (Option<Function>, Option<LuaString>) = lua.scope(|scope| {
        let read =
            scope.create_function_mut(|lua, ()| pieces.next().map(|piece| lua.create_string(piece)).transpose())?;
        load.call((read, name))
    })?;
    if !has_time() {
        return Err(mlua::Error::runtime("the script was stopped"));
    }
    match (function, why.map(|why| why.to_string_lossy()).unwrap_or_default()) {
        (Some(function), _) => function.set_environment(globals).map(|_| Ok(function)),
        (None, why) if why == "not enough memory" => Err(mlua::Error::MemoryError(why)),
        (None, why) => Ok(Err(why)),
    }
}

/// `prelude.lua`, which is compiled once for all states.
pub(super) fn prelude(lua: &Lua) -> mlua::Result<Function> {
    static CODE: OnceLock<Vec<u8>> = OnceLock::new();
    if let Some(code) = CODE.get() {
        return lua.load(&**code).set_mode(ChunkMode::Binary).into_function();
    }
    let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude").into_function()?;
    CODE.get_or_init(|| prelude.dump(false));
    Ok(prelude)
}
