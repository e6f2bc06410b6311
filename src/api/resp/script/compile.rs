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
const INSTRUCTIONS_PER_BYTE: usize = 16;

/// Like `compile_source`, during a run of a script. The `meter` limits that run, by a budget of either steps or time (`meter.rs`).
///
/// A text of up to one chunk is only charged as instructions. A longer one needs a budget of time. So a run on a budget of steps is
/// stopped, and the script then runs again with a budget of time.
pub(super) fn compile_metered(
    lua: &Lua,
    source: &[u8],
    name: &str,
    globals: Table,
    meter: &Meter,
) -> mlua::Result<Result<Function, String>> {
    meter.charge(source.len().min(CHUNK_BYTES) * INSTRUCTIONS_PER_BYTE)?;
    // On a budget of steps, this stops the run and returns false.
    let may_continue = || meter.stop_unless_time_is_left();
    compile_source(lua, source, name, globals, &may_continue)
}

/// Compiles what a client sent. Only source text is accepted, because forged bytecode can do anything. The inner error is a syntax
/// error. If the text is longer than one chunk, `may_continue` is asked before each.
pub(super) fn compile_source(
    lua: &Lua,
    text: &[u8],
    name: &str,
    globals: Table,
    may_continue: &dyn Fn() -> bool,
) -> mlua::Result<Result<Function, String>> {
    // To Lua, a name ends at a NUL.
    let name = name.split('\0').next().unwrap_or_default();
    // A short text is compiled in one go. Bytecode goes this way too, because `ChunkMode::Text` refuses it and Lua's `load` would not.
    if text.len() <= CHUNK_BYTES || text.first() == Some(&BYTECODE_MARKER) {
        return match lua.load(text).set_name(name).set_mode(ChunkMode::Text).set_environment(globals).into_function() {
            Err(mlua::Error::SyntaxError { message, .. }) => Ok(Err(message)),
            compiled => compiled.map(Ok),
        };
    }
    let check = || if may_continue() { Ok(()) } else { Err(mlua::Error::runtime("the script was stopped")) };
    check()?;
    // Lua's `load` calls `read` for each chunk. Once `may_continue` is false, `read` reports the end of the text, and the result is
    // discarded below.
    let load: Function = lua.globals().raw_get("load")?;
    let mut chunks = text.chunks(CHUNK_BYTES).take_while(|_| may_continue());
    let (function, message): (Option<Function>, Option<LuaString>) = lua.scope(|scope| {
        let read =
            scope.create_function_mut(|lua, ()| chunks.next().map(|chunk| lua.create_string(chunk)).transpose())?;
        load.call((read, name))
    })?;
    check()?;
    match (function, message.map(|message| message.to_string_lossy()).unwrap_or_default()) {
        (Some(function), _) => function.set_environment(globals).map(|_| Ok(function)),
        (None, message) if message == "not enough memory" => Err(mlua::Error::MemoryError(message)),
        (None, message) => Ok(Err(message)),
    }
}

/// `prelude.lua`, which is compiled once for all states.
pub(super) fn prelude(lua: &Lua) -> mlua::Result<Function> {
    static BYTECODE: OnceLock<Vec<u8>> = OnceLock::new();
    if let Some(code) = BYTECODE.get() {
        return lua.load(&**code).set_mode(ChunkMode::Binary).into_function();
    }
    let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude").into_function()?;
    BYTECODE.get_or_init(|| prelude.dump(false));
    Ok(prelude)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a collection during the parser's first read freed the chunk's name.
    #[test]
    fn the_parser_keeps_the_name_of_its_chunk() {
        let script = "
            local sizes = {}
            local function measure()
              for _ = 1, 20 do collectgarbage() end
              sizes[#sizes + 1] = collectgarbage('count')
            end
            load(measure, ('n'):rep(100 * 1024) .. '\\0')
            return sizes[2] - sizes[1]";
        // The reader is called once before the name is made, and once after.
        let grown_kib: f64 = Lua::new().load(script).eval().unwrap();
        assert!(grown_kib > 90.0, "{grown_kib}");
    }

    #[test]
    fn a_name_ends_at_a_nul_in_short_and_long_texts() {
        let lua = Lua::new();
        for text in [")".to_owned(), ")".repeat(2 * CHUNK_BYTES)] {
            let compiled = compile_source(&lua, text.as_bytes(), "=one\0two", lua.globals(), &|| true);
            assert!(compiled.unwrap().unwrap_err().starts_with("one:1:"));
        }
    }
}
