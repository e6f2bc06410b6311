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

/// Adds the library's functions. Each gets the `args` of its call.
///
/// Each instance of the library, such as one from `cjson.new()`, has its own settings. They last for one run of a script.
pub(super) fn register(library: &Library<'_>) -> mlua::Result<()> {
    let settings = PerRun::new();
    library.add("encode", {
        let settings = Rc::clone(&settings);
        move |args| encode::text(args, current_settings(&settings, args), single_argument(args)?)
    })?;
    library.add("decode", {
        let settings = Rc::clone(&settings);
        move |args| {
            single_argument(args)?;
            decode::value(args, current_settings(&settings, args), &args.text(1)?.as_bytes())
        }
    })?;
    // The functions that change settings, such as `encode_max_depth`.
    for (name, arguments_max, setter) in SETTERS {
        let settings = Rc::clone(&settings);
        library.add(name, move |args| {
            if args.values.len() > arguments_max {
                return Err(args.argument_error(arguments_max + 1, "found too many arguments"));
            }
            let mut changed = current_settings(&settings, args);
            let result = setter(args, &mut changed);
            settings.set(args, changed);
            result
        })?;
    }
    library.add("new", |args| args.new_library(register))?;
    library.table.raw_set("null", Value::NULL)?;
    library.table.raw_set("_NAME", "cjson")?;
    library.table.raw_set("_VERSION", "2.1.0")
}

/// The settings in the run that makes this call. They are the defaults unless that same run has changed them.
fn current_settings(settings: &PerRun<Settings>, args: CallArguments<'_>) -> Settings {
    settings.get(args).unwrap_or(Settings::DEFAULT)
}

/// The call's argument. Fails unless it has exactly one.
fn single_argument(args: CallArguments<'_>) -> mlua::Result<&Value> {
    match args.values {
        [value] => Ok(value),
        _ => Err(args.argument_error(1, "expected 1 argument")),
    }
}
