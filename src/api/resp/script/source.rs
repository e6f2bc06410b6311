//! A script's text before it runs: its first line, and whether it compiles within the memory that it may use.

use mlua::{Lua, LuaOptions, StdLib};

use super::compile;
use super::meter::{NAME, exceeded};
use crate::api::budget::{Budget, Stop};
use crate::api::error::{ApiError, Written};
use crate::api::resp::args::Refusal;

/// The most memory that a script may use, in bytes.
pub(super) const MEMORY_BYTES_MAX: usize = 64 * 1024 * 1024;

/// What a script may say of itself. All but the first ask for what is so anyway, or cannot be.
const FLAGS: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

pub(super) fn out_of_memory() -> Stop {
    exceeded(&format!("{MEMORY_BYTES_MAX} bytes of memory"))
}

pub(super) fn failed(why: &mlua::Error) -> Stop {
    match why {
        mlua::Error::MemoryError(_) => out_of_memory(),
        why => {
            ApiError::Internal { detail: format!("the script could not be run: {why}"), written: Written::No }.into()
        }
    }
}

pub(super) fn not_compiled(why: &str) -> Refusal {
    Refusal::new(format!("ERR Error compiling script (new function): {why}"))
}

/// What `#!lua flags=…` in the first line says: whether the script only reads. Lua is given an empty line there.
pub(super) fn without_shebang(text: &[u8]) -> Result<(Vec<u8>, bool), Refusal> {
    let Some(rest) = text.strip_prefix(b"#!") else { return Ok((text.to_vec(), false)) };
    let end = rest.iter().position(|byte| *byte == b'\n').ok_or_else(|| Refusal::new("ERR Invalid script shebang"))?;
    let (line, behind) = rest.split_at(end);
    let line = String::from_utf8_lossy(line);
    let mut words = line.split_whitespace();
    let engine = words.next().unwrap_or_default();
    if engine != "lua" {
        return Err(Refusal::new(format!("ERR Unexpected engine in script shebang: #!{engine}")));
    }
    let mut only_reads = false;
    for word in words {
        let Some(flags) = word.strip_prefix("flags=") else {
            return Err(Refusal::new(format!("ERR Unknown lua shebang option: {word}")));
        };
        if let Some(unknown) = flags.split(',').find(|flag| !flags.is_empty() && !FLAGS.contains(flag)) {
            return Err(Refusal::new(format!("ERR Unexpected flag in script shebang: {unknown}")));
        }
        only_reads |= flags.split(',').any(|flag| flag == "no-writes");
    }
    Ok((behind.to_vec(), only_reads))
}

/// Whether a script can be compiled; the error otherwise.
pub(in super::super) fn check(text: &[u8], budget: &Budget) -> Result<Result<(), Refusal>, Stop> {
    let text = match without_shebang(text) {
        Ok((text, _)) => text,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let compiled = Lua::new_with(StdLib::NONE, LuaOptions::new()).and_then(|lua| {
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        Ok(compile::text(&lua, &text, NAME, lua.create_table()?, budget)?.map(drop).map_err(|why| not_compiled(&why)))
    });
    compiled.map_err(|why| if budget.has_time() { failed(&why) } else { Stop::Spent })
}
