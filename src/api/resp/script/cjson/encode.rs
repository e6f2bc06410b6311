//! `cjson.encode` for scripts: turns a Lua value into JSON, with the settings and error messages of Redis' `cjson` library.
//!
//! The encoder does not recurse. It keeps a stack of the tables that are partly written, and always continues with the innermost.

use mlua::{Function, LuaString, Table, Value};

use super::super::native::{CallArguments, DEPTH_MAX, number_of, type_of};
use super::settings::{NotFinite, Settings};
use crate::api::resp::numbers::format_rounded;

/// A table that is partly written.
enum EncodingTable {
    List {
        table: Table,
        written: usize,
        length: usize,
    },
    /// `last` is the key that was written last, and nil at first.
    Object {
        table: Table,
        last: Value,
    },
}

struct Encoder<'a> {
    /// The call from Lua. It builds errors, and charges the script for the work done.
    args: CallArguments<'a>,
    settings: Settings,
    /// Lua's `next`.
    next: Function,
    /// The partly written tables, outermost first.
    open: Vec<EncodingTable>,
    out: Vec<u8>,
}

/// The JSON text of `value`.
pub(super) fn text(args: CallArguments<'_>, settings: Settings, value: &Value) -> mlua::Result<LuaString> {
    let next = args.lua.globals().raw_get("next")?;
    let mut encoder = Encoder { args, settings, next, open: Vec::new(), out: Vec::new() };
    encoder.begin(value)?;
    while let Some(open) = encoder.open.pop() {
        encoder.resume(open)?;
    }
    args.lua.create_string(encoder.out)
}

impl Encoder<'_> {
    fn put(&mut self, bytes: &[u8]) -> mlua::Result<()> {
        self.args.append(&mut self.out, bytes)
    }

    fn serialise_error(&self, kind: &str, why: &str) -> mlua::Error {
        self.args.error(format!("Cannot serialise {kind}: {why}"))
    }

    /// Writes a value. For a table, writes only the opening bracket.
    fn begin(&mut self, value: &Value) -> mlua::Result<()> {
        match (value, number_of(value)) {
            (_, Some(number)) => self.number(number),
            (Value::Boolean(is), _) => self.put(if *is { b"true" } else { b"false" }),
            (Value::String(text), _) => self.string(&text.as_bytes()),
            (Value::Table(table), _) => self.table(table.clone()),
            _ if value.is_nil() || value.is_null() => self.put(b"null"),
            _ => Err(self.serialise_error(type_of(value), "type not supported")),
        }
    }

    /// Begins the next entry of a table, or ends the table.
    fn resume(&mut self, open: EncodingTable) -> mlua::Result<()> {
        match open {
            EncodingTable::List { written, length, .. } if written == length => self.put(b"]"),
            EncodingTable::List { table, written, length } => {
                if written > 0 {
                    self.put(b",")?;
                }
                let value = table.raw_get(written + 1)?;
                self.open.push(EncodingTable::List { table, written: written + 1, length });
                self.begin(&value)
            }
            EncodingTable::Object { table, last } => {
                let (key, value): (Value, Value) = self.next.call((&table, &last))?;
                if key.is_nil() {
                    return self.put(b"}");
                }
                if !last.is_nil() {
                    self.put(b",")?;
                }
                self.key(&key)?;
                self.open.push(EncodingTable::Object { table, last: key });
                self.begin(&value)
            }
        }
    }

    /// Opens a table: as an array if all its keys are positive integers, and as an object if not, or if it is empty. An array with too many
    /// holes is an error, or becomes an object if the settings say so.
    fn table(&mut self, table: Table) -> mlua::Result<()> {
        let Settings { converts_sparse, sparse_ratio, sparse_safe, encode_depth_max, .. } = self.settings;
        let depth = self.open.len() + 1;
        if depth > encode_depth_max.min(DEPTH_MAX) {
            let why = format!("Cannot serialise, excessive nesting ({depth})");
            return Err(if depth > encode_depth_max { self.args.error(why) } else { self.args.own_limit(why) });
        }
        // The highest index and the number of entries. Both are 0 if any key is not a positive integer.
        let (length, count) = self.args.array_extent(&table)?.unwrap_or_default();
        let is_sparse = sparse_ratio > 0 && length > sparse_safe.max(count.saturating_mul(sparse_ratio));
        if is_sparse && !converts_sparse {
            return Err(self.serialise_error("table", "excessively sparse array"));
        }
        if is_sparse || length == 0 {
            self.open.push(EncodingTable::Object { table, last: Value::Nil });
            return self.put(b"{");
        }
        self.open.push(EncodingTable::List { table, written: 0, length });
        self.put(b"[")
    }

    fn key(&mut self, key: &Value) -> mlua::Result<()> {
        match (key, number_of(key)) {
            (Value::String(name), _) => self.string(&name.as_bytes())?,
            (_, Some(number)) => {
                self.put(b"\"")?;
                self.number(number)?;
                self.put(b"\"")?;
            }
            _ => return Err(self.serialise_error(type_of(key), "table key must be a number or string")),
        }
        self.put(b":")
    }

    fn number(&mut self, number: f64) -> mlua::Result<()> {
        match self.settings.not_finite {
            NotFinite::Refused if !number.is_finite() => Err(self.serialise_error("number", "must not be NaN or Inf")),
            NotFinite::Null if !number.is_finite() => self.put(b"null"),
            _ => self.put(format_rounded(number, self.settings.precision).as_bytes()),
        }
    }

    fn string(&mut self, text: &[u8]) -> mlua::Result<()> {
        let is_escaped = |byte: &u8| matches!(byte, b'"' | b'\\' | b'/' | 0..32 | 127);
        self.put(b"\"")?;
        for run in text.split_inclusive(is_escaped) {
            match run.split_last() {
                Some((last, plain)) if is_escaped(last) => {
                    self.put(plain)?;
                    self.escape(*last)?;
                }
                _ => self.put(run)?,
            }
        }
        self.put(b"\"")
    }

    fn escape(&mut self, byte: u8) -> mlua::Result<()> {
        let letter = match byte {
            b'"' | b'\\' | b'/' => byte,
            b'\n' => b'n',
            b'\r' => b'r',
            b'\t' => b't',
            8 => b'b',
            12 => b'f',
            _ => return self.put(format!("\\u{byte:04x}").as_bytes()),
        };
        self.put(&[b'\\', letter])
    }
}
