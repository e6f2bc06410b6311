//! The Lua library `cjson`, with which Redis' scripts read and write JSON. Each byte of JSON counts as one of the script's
//! instructions.
//!
//! Neither direction recurses, so nesting uses no space on the thread's stack.

mod decode;
mod encode;
mod settings;

use std::rc::Rc;

use mlua::Value;

use self::settings::{SETTERS, Settings};
use super::native::{CallArguments, Library, PerRun};

/// Adds the library's functions. Each instance, such as one from `cjson.new()`, has its own settings. They last for one run of a script: in
/// the next, `PerRun::get` returns `None` again, and the defaults apply.
pub(super) fn fill(library: &Library<'_>) -> mlua::Result<()> {
    let settings = PerRun::new();
    let (writing, reading) = (Rc::clone(&settings), Rc::clone(&settings));
    library.add("encode", move |given| {
        encode::text(given, writing.get(given).unwrap_or(Settings::DEFAULT), only(given)?)
    })?;
    library.add("decode", move |given| {
        only(given)?;
        decode::value(given, reading.get(given).unwrap_or(Settings::DEFAULT), &given.text(1)?.as_bytes())
    })?;
    // The functions that change settings, such as `encode_max_depth`.
    for (name, arguments_max, setter) in SETTERS {
        let settings = Rc::clone(&settings);
        library.add(name, move |given| {
            if given.values.len() > arguments_max {
                return Err(given.bad(arguments_max + 1, "found too many arguments"));
            }
            let mut changed = settings.get(given).unwrap_or(Settings::DEFAULT);
            let answer = setter(given, &mut changed);
            settings.set(given, changed);
            answer
        })?;
    }
    library.add("new", |given| given.library(fill))?;
    library.table.raw_set("null", Value::NULL)?;
    library.table.raw_set("_NAME", "cjson")?;
    library.table.raw_set("_VERSION", "2.1.0")
}

/// The call's only argument.
fn only(given: CallArguments<'_>) -> mlua::Result<&Value> {
    match given.values {
        [value] => Ok(value),
        _ => Err(given.bad(1, "expected 1 argument")),
    }
}
