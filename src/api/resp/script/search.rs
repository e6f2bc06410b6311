//! The Rust functions behind a script's `string.find`, `string.match`, `string.gmatch` and `string.gsub`. They take Lua's arguments, search
//! with `patterns.rs`, and return Lua's results. Unlike Lua's own, such a search is metered, and so can be stopped.

use mlua::{Lua, LuaString, MultiValue, Value};

use super::native::{CallArguments, Library};
use super::patterns::{Capture, Fault, Found, find, find_plain};

/// Stands for a capture that was never closed. That is an error only if the capture is used.
const UNFINISHED: Value = Value::Boolean(false);

/// The characters that have a meaning in a Lua pattern.
const PATTERN_CHARACTERS: &[u8] = b"^$*+?.([%-";

/// Adds the functions to the table that `prelude.lua` is called with.
pub(super) fn add_functions(library: &Library<'_>) -> mlua::Result<()> {
    library.add("find", string_find)?;
    library.add("match", string_match)?;
    library.add("search", search_once)
}

/// `string.find`
fn string_find(args: CallArguments<'_>) -> mlua::Result<MultiValue> {
    let is_plain = args.at(4).is_some_and(|plain| *plain != Value::Boolean(false));
    let (text, found) = search(args, if is_plain { SearchMode::Plain } else { SearchMode::Auto })?;
    check_captures(args, match_to_lua(args.lua, &text.as_bytes(), found)?)
}

/// `string.match`
fn string_match(args: CallArguments<'_>) -> mlua::Result<MultiValue> {
    let (text, Some(mut found)) = search(args, SearchMode::Anchored)? else {
        return Ok(MultiValue::from_vec(vec![Value::Nil]));
    };
    // A pattern without captures yields the whole match.
    if found.captures.is_empty() {
        found.captures.push(Capture::Text { start: found.start, end: found.end });
    }
    check_captures(args, captures_to_lua(args.lua, &text.as_bytes(), &found)?)
}

/// Returns the captures, unless one of them was never closed.
fn check_captures(args: CallArguments<'_>, captures: MultiValue) -> mlua::Result<MultiValue> {
    if captures.contains(&UNFINISHED) { Err(args.error("unfinished capture")) } else { Ok(captures) }
}

/// One search for the prelude's `gmatch` and `gsub`. The fourth argument names the `SearchMode`.
fn search_once(args: CallArguments<'_>) -> mlua::Result<MultiValue> {
    let mode = match &*args.text(4)?.as_bytes() {
        b"plain" => SearchMode::Plain,
        b"anchored" => SearchMode::Anchored,
        _ => SearchMode::Unanchored,
    };
    let (text, found) = search(args, mode)?;
    match_to_lua(args.lua, &text.as_bytes(), found)
}

/// What to search for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SearchMode {
    /// The literal text.
    Plain,
    /// A pattern, in which a leading `^` is an anchor.
    Anchored,
    /// A pattern, in which `^` is not an anchor.
    Unanchored,
    /// The literal text, unless it contains special characters of patterns.
    Auto,
}

/// The arguments are a text, a pattern and where to begin. Returns the text, and what was found in it.
fn search(args: CallArguments<'_>, mode: SearchMode) -> mlua::Result<(LuaString, Option<Found>)> {
    let (subject, pattern, from) = (args.text(1)?, args.text(2)?, args.integer_or(3, 1)?);
    let (text, pattern) = (subject.as_bytes(), pattern.as_bytes());
    // Lua counts positions from 1, and negative ones from the end. Convert to an offset from 0.
    let distance = usize::try_from(from.unsigned_abs()).unwrap_or(usize::MAX);
    let from = if from < 0 { text.len().saturating_sub(distance) } else { distance.saturating_sub(1).min(text.len()) };
    args.meter.charge(pattern.len() / 8)?;
    let mut charge = |instructions| args.meter.try_charge(instructions);
    let is_plain = match mode {
        SearchMode::Plain => true,
        SearchMode::Auto => !pattern.iter().any(|byte| PATTERN_CHARACTERS.contains(byte)),
        SearchMode::Anchored | SearchMode::Unanchored => false,
    };
    let found = if is_plain {
        find_plain(&text, &pattern, from, &mut charge)
    } else {
        let may_anchor = mode != SearchMode::Unanchored;
        find(&text, &pattern, from, may_anchor, &mut charge)
    };
    let error = |fault| if fault == Fault::TooComplex { args.own_limit(fault) } else { args.error(fault) };
    Ok((subject.clone(), found.map_err(error)?))
}

fn number(number: usize) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// The first and the last position of the match, and the captures.
fn match_to_lua(lua: &Lua, text: &[u8], found: Option<Found>) -> mlua::Result<MultiValue> {
    let Some(found) = found else { return Ok(MultiValue::from_vec(vec![Value::Nil])) };
    let mut values = captures_to_lua(lua, text, &found)?;
    values.push_front(number(found.end));
    values.push_front(number(found.start + 1));
    Ok(values)
}

/// The captures of a match as Lua values.
fn captures_to_lua(lua: &Lua, text: &[u8], found: &Found) -> mlua::Result<MultiValue> {
    let value = |capture: &Capture| match *capture {
        Capture::Text { start, end } => Ok(Value::String(lua.create_string(text.get(start..end).unwrap_or_default())?)),
        Capture::Position(position) => Ok(number(position + 1)),
        Capture::Open { .. } => Ok(UNFINISHED),
    };
    Ok(MultiValue::from_vec(found.captures.iter().map(value).collect::<mlua::Result<_>>()?))
}
