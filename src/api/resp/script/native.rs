//! Support for Lua functions that are written in Rust. They read and refuse arguments as Lua's own functions do, and their work is
//! metered: `meter.charge(n)` counts `n` instructions against the script's limit, and fails if the script has to stop. A *run* is one
//! execution of a script.

use std::cell::Cell;
use std::fmt::Display;
use std::rc::Rc;

use mlua::{IntoLuaMulti, Lua, LuaString, Table, Value, Variadic};

use super::meter::{Meter, error_with_line};

/// The longest string that a library builds, in bytes. Until it is finished, it does not count towards the script's memory.
const TEXT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum nesting depth of tables that a library decodes or encodes.
pub(super) const DEPTH_MAX: usize = 1_000;
/// The most values that one call returns. Lua's stack holds 8,000.
pub(super) const RESULTS_MAX: usize = 7_000;
/// The instructions charged for iterating over a table, apart from its entries. A table that was emptied keeps its capacity.
pub(super) const TABLE_INSTRUCTIONS: usize = 32;

/// A Lua table of functions that are written in Rust, such as `cjson`.
pub(super) struct Library<'a> {
    lua: &'a Lua,
    meter: &'a Rc<Meter>,
    pub(super) table: Table,
}

impl<'a> Library<'a> {
    pub(super) fn new(lua: &'a Lua, meter: &'a Rc<Meter>) -> mlua::Result<Self> {
        Ok(Self { lua, meter, table: lua.create_table()? })
    }

    /// Adds a function to the table. Each call is charged one instruction for each argument.
    pub(super) fn add<R: IntoLuaMulti>(
        &self,
        name: &str,
        function: impl Fn(CallArguments<'_>) -> mlua::Result<R> + 'static,
    ) -> mlua::Result<()> {
        let meter = Rc::clone(self.meter);
        let function = self.lua.create_function(move |lua, values: Variadic<Value>| {
            meter.charge(values.len())?;
            function(CallArguments { lua, meter: &meter, values: &values })
        });
        self.table.raw_set(name, function?)
    }
}

/// State of a library that lasts for one run only. A Lua state is reused, so the value is stored with the number of the run that set it.
pub(super) struct PerRun<T>(Cell<Option<(u64, T)>>);

impl<T: Copy> PerRun<T> {
    pub(super) fn new() -> Rc<Self> {
        Rc::new(Self(Cell::new(None)))
    }

    /// None unless this run has set it.
    pub(super) fn get(&self, args: CallArguments<'_>) -> Option<T> {
        self.0.get().filter(|(run, _)| *run == args.meter.run_number()).map(|(_, value)| value)
    }

    pub(super) fn set(&self, args: CallArguments<'_>, value: T) {
        self.0.set(Some((args.meter.run_number(), value)));
    }
}

/// The arguments of one call. Positions count from 1, as in Lua's errors.
#[derive(Clone, Copy)]
pub(super) struct CallArguments<'a> {
    pub(super) lua: &'a Lua,
    pub(super) meter: &'a Rc<Meter>,
    pub(super) values: &'a [Value],
}

impl<'a> CallArguments<'a> {
    /// A new table of the functions that `register` adds.
    pub(super) fn new_library(self, register: fn(&Library<'_>) -> mlua::Result<()>) -> mlua::Result<Table> {
        let library = Library::new(self.lua, self.meter)?;
        register(&library).map(|()| library.table)
    }

    /// `None` if the argument is missing or nil.
    pub(super) fn at(self, position: usize) -> Option<&'a Value> {
        self.values.get(position - 1).filter(|value| !value.is_nil())
    }

    /// A string argument, or a number converted to a string.
    pub(super) fn text(self, position: usize) -> mlua::Result<LuaString> {
        let text = self.lua.coerce_string(self.at(position).cloned().unwrap_or_default())?;
        text.ok_or_else(|| self.expected(position, "string"))
    }

    /// A number argument, or a string converted to a number.
    pub(super) fn number(self, position: usize) -> mlua::Result<f64> {
        let value = self.at(position).cloned().unwrap_or_default();
        self.meter.charge(value.as_string().map_or(0, |text| text.as_bytes().len()))?;
        self.lua.coerce_number(value)?.ok_or_else(|| self.expected(position, "number"))
    }

    /// A number without its fraction.
    pub(super) fn integer(self, position: usize) -> mlua::Result<i64> {
        self.number(position).map(|number| number as i64)
    }

    pub(super) fn integer_or(self, position: usize, default: i64) -> mlua::Result<i64> {
        self.at(position).map_or(Ok(default), |_| self.integer(position))
    }

    fn expected(self, position: usize, kind: &str) -> mlua::Error {
        self.argument_error(
            position,
            format!("{kind} expected, got {}", self.values.get(position - 1).map_or("no value", type_of)),
        )
    }

    /// The error for a bad argument. It uses the name by which the script called the function.
    pub(super) fn argument_error(self, position: usize, why: impl Display) -> mlua::Error {
        let called = self.lua.inspect_stack(0, |frame| {
            let names = frame.names();
            Some((names.name?.into_owned(), names.name_what == Some("method")))
        });
        let (name, is_method) = called.flatten().unwrap_or_else(|| ("?".to_owned(), false));
        // The error's traceback keeps the whole name, in memory that Lua does not count. So charge for the name's length.
        if let Err(stopped) = self.meter.charge(4 * name.len()) {
            return stopped;
        }
        // As in Lua, the `self` of a method call is not counted.
        self.error(format!(
            "bad argument #{} to '{name:.128}' ({why})",
            position.saturating_sub(usize::from(is_method))
        ))
    }

    /// An error with the script's line number, formatted like Lua's own errors.
    pub(super) fn error(self, why: impl Display) -> mlua::Error {
        error_with_line(self.lua, &why)
    }

    /// Like `error`, at a limit that Redis does not have. See [`Meter::refuse`].
    pub(super) fn own_limit(self, why: impl Display) -> mlua::Error {
        self.meter.refuse(&why)
    }

    /// Adds to a text that is being written. Each byte counts as an instruction.
    pub(super) fn append(self, text: &mut Vec<u8>, bytes: &[u8]) -> mlua::Result<()> {
        if text.len() + bytes.len() > TEXT_BYTES_MAX {
            return Err(
                self.own_limit(format!("Cannot serialise value: the text would be longer than {TEXT_BYTES_MAX} bytes"))
            );
        }
        text.extend_from_slice(bytes);
        self.meter.charge(bytes.len())
    }

    /// The highest key of a table and the number of its keys, if all of them are list indexes: integers from 1 up.
    pub(super) fn array_extent(self, table: &Table) -> mlua::Result<Option<(usize, usize)>> {
        self.meter.charge(TABLE_INSTRUCTIONS)?;
        let (mut last, mut count) = (0, 0);
        for entry in table.pairs::<Value, Value>() {
            self.meter.charge(1)?;
            let Some(position @ 1..) = entry?.0.as_usize() else { return Ok(None) };
            (last, count) = (last.max(position), count + 1);
        }
        Ok(Some((last, count)))
    }
}

/// Lua 5.1 has a single number type, which `mlua` splits into integers and floats.
pub(super) fn number_of(value: &Value) -> Option<f64> {
    value.as_number().or_else(|| value.as_integer().map(|number| number as f64))
}

/// The type's name, as Lua's `type` returns it.
pub(super) fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        value => value.type_name(),
    }
}
