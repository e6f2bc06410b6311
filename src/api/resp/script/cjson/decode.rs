//! `cjson.decode`. As in Redis, it accepts more than JSON: any byte but NUL in a string, and numbers in C's syntax.
//!
//! Lua's values are made as the text is read, so they count against the script's memory.

use mlua::{LuaString, Table, Value};

use super::super::memory_limit::decode_within_limit;
use super::super::native::{CallArguments, DEPTH_MAX};
use super::settings::Settings;
use crate::api::resp::numbers::{parse_float_prefix, starts_with_ignore_case};

enum JsonToken {
    /// One of `{}[],:`.
    Punctuation(u8),
    Scalar(Value),
    End,
    Invalid(&'static str),
}

impl JsonToken {
    /// The token's name in Redis' error messages.
    fn name(&self) -> &'static str {
        match self {
            Self::Punctuation(b'{') => "T_OBJ_BEGIN",
            Self::Punctuation(b'}') => "T_OBJ_END",
            Self::Punctuation(b'[') => "T_ARR_BEGIN",
            Self::Punctuation(b']') => "T_ARR_END",
            Self::Punctuation(b':') => "T_COLON",
            Self::Punctuation(_) => "T_COMMA",
            Self::Scalar(Value::String(_)) => "T_STRING",
            Self::Scalar(Value::Number(_)) => "T_NUMBER",
            Self::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Self::Scalar(_) => "T_NULL",
            Self::End => "T_END",
            Self::Invalid(why) => why,
        }
    }
}

/// A table that is partly read.
struct DecodingTable {
    table: Table,
    /// The bracket that closes the table.
    end: u8,
    entries: usize,
}

/// A parser without recursion: `begin` opens a table, and `resume` reads one entry of the innermost open table at a time.
struct Decoder<'a> {
    /// The Lua call, with its state and the meter that counts the script's work.
    args: CallArguments<'a>,
    settings: Settings,
    text: &'a [u8],
    /// The next byte to read.
    at: usize,
    /// The offset to report in errors: where the last token began, or where it became invalid.
    error_offset: usize,
    /// The tables that are not closed yet, innermost last.
    open: Vec<DecodingTable>,
}

/// Decodes the whole text as one Lua value.
pub(super) fn value(args: CallArguments<'_>, settings: Settings, text: &[u8]) -> mlua::Result<Value> {
    args.meter.charge(text.len())?;
    if matches!(text, [0, _, ..] | [_, 0, ..]) {
        return Err(args.error("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut decoder = Decoder { args, settings, text, at: 0, error_offset: 0, open: Vec::new() };
    let value = decode_within_limit(args.lua, text, || {
        let first = decoder.token()?;
        let value = decoder.begin(first)?;
        while let Some(open) = decoder.open.pop() {
            decoder.resume(open)?;
        }
        Ok(value)
    })?;
    match decoder.token()? {
        JsonToken::End => Ok(value),
        other => Err(decoder.expected("the end", &other)),
    }
}

impl<'a> Decoder<'a> {
    fn expected(&self, wanted: &str, found: &JsonToken) -> mlua::Error {
        self.args.error(format!("Expected {wanted} but found {} at character {}", found.name(), self.error_offset + 1))
    }

    /// The value that begins with this token. A table is filled later.
    fn begin(&mut self, token: JsonToken) -> mlua::Result<Value> {
        let end = match token {
            JsonToken::Scalar(value) => return Ok(value),
            JsonToken::Punctuation(b'[') => b']',
            JsonToken::Punctuation(b'{') => b'}',
            other => return Err(self.expected("value", &other)),
        };
        let (depth, at) = (self.open.len() + 1, self.at);
        let depth_max = self.settings.decode_depth_max;
        if depth > depth_max.min(DEPTH_MAX) {
            let why = format!("Found too many nested data structures ({depth}) at character {at}");
            return Err(if depth > depth_max { self.args.error(why) } else { self.args.own_limit(why) });
        }
        let table = self.args.lua.create_table()?;
        self.open.push(DecodingTable { table: table.clone(), end, entries: 0 });
        Ok(Value::Table(table))
    }

    /// Begins the next entry of a table, unless the table ends here.
    fn resume(&mut self, DecodingTable { table, end, entries }: DecodingTable) -> mlua::Result<()> {
        let is_list = end == b']';
        let token = match self.token()? {
            JsonToken::Punctuation(mark) if mark == end => return Ok(()),
            token if entries == 0 => token,
            JsonToken::Punctuation(b',') => self.token()?,
            other if is_list => return Err(self.expected("comma or array end", &other)),
            other => return Err(self.expected("comma or object end", &other)),
        };
        self.open.push(DecodingTable { table: table.clone(), end, entries: entries + 1 });
        if is_list {
            return table.raw_set(entries + 1, self.begin(token)?);
        }
        let (name, token) = (self.name(token)?, self.token()?);
        table.raw_set(name, self.begin(token)?)
    }

    /// Takes this token as an object's key, and also reads the colon after it.
    fn name(&mut self, token: JsonToken) -> mlua::Result<LuaString> {
        let JsonToken::Scalar(Value::String(name)) = token else {
            return Err(self.expected("object key string", &token));
        };
        match self.token()? {
            JsonToken::Punctuation(b':') => Ok(name),
            other => Err(self.expected("colon", &other)),
        }
    }

    fn rest(&self) -> &'a [u8] {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn token(&mut self) -> mlua::Result<JsonToken> {
        self.args.meter.charge(1)?;
        self.at += self.rest().iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')).count();
        self.error_offset = self.at;
        let (token, length) = match self.rest() {
            [] | [0, ..] => (JsonToken::End, 0),
            [mark @ (b'{' | b'}' | b'[' | b']' | b',' | b':'), ..] => (JsonToken::Punctuation(*mark), 1),
            [b'"', ..] => return self.string(),
            rest if rest.starts_with(b"true") => (JsonToken::Scalar(Value::Boolean(true)), 4),
            rest if rest.starts_with(b"false") => (JsonToken::Scalar(Value::Boolean(false)), 5),
            rest if rest.starts_with(b"null") => (JsonToken::Scalar(Value::NULL), 4),
            rest => number(rest, self.settings.reads_any_number),
        };
        self.at += length;
        Ok(token)
    }

    fn string(&mut self) -> mlua::Result<JsonToken> {
        let mut text = Vec::new();
        self.at += 1;
        let why = loop {
            self.args.meter.charge(1)?;
            let plain = self.rest().split(|byte| matches!(byte, b'"' | b'\\' | 0)).next().unwrap_or_default();
            text.extend_from_slice(plain);
            self.at += plain.len();
            let (character, length) = match self.rest() {
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(JsonToken::Scalar(Value::String(self.args.lua.create_string(text)?)));
                }
                [b'\\', b'u', ..] => match unicode(self.rest()) {
                    Some(character) => (character, 6 * character.len_utf16()),
                    None => break "invalid unicode escape code",
                },
                [b'\\', same @ (b'"' | b'\\' | b'/'), ..] => (char::from(*same), 2),
                [b'\\', b'b', ..] => ('\x08', 2),
                [b'\\', b'f', ..] => ('\x0c', 2),
                [b'\\', b'n', ..] => ('\n', 2),
                [b'\\', b'r', ..] => ('\r', 2),
                [b'\\', b't', ..] => ('\t', 2),
                [b'\\', ..] => break "invalid escape code",
                _ => break "unexpected end of string",
            };
            text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.at += length;
        };
        self.error_offset = self.at;
        Ok(JsonToken::Invalid(why))
    }
}

/// The number that a text begins with, and its length. `reads_any` also allows a leading `+` or zeros, hexadecimal, `inf` and `nan`.
fn number(text: &[u8], reads_any: bool) -> (JsonToken, usize) {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    // Forms that C's `strtod` reads, and JSON does not allow.
    let is_non_json = matches!(digits, [b'+', ..] | [b'0', b'0'..=b'9' | b'x' | b'X', ..])
        || starts_with_ignore_case(digits, "inf")
        || starts_with_ignore_case(digits, "nan");
    if !(matches!(text, [b'-' | b'0'..=b'9', ..]) || is_non_json && reads_any) {
        return (JsonToken::Invalid("invalid token"), 0);
    }
    match parse_float_prefix(text).filter(|_| reads_any || !is_non_json) {
        Some((number, length)) => (JsonToken::Scalar(Value::Number(number)), length),
        None => (JsonToken::Invalid("invalid number"), 0),
    }
}

/// The character of the one or two `\uXXXX` that a text begins with.
fn unicode(text: &[u8]) -> Option<char> {
    let unit = |escape: &[u8]| {
        let mut digits = escape.strip_prefix(b"\\u")?.iter().map(|digit| char::from(*digit).to_digit(16));
        u16::try_from(digits.try_fold(0, |unit, digit| Some(unit * 16 + digit?))?).ok()
    };
    char::decode_utf16(text.chunks_exact(6).map_while(unit)).next()?.ok()
}
