//! The settings of `cjson` that a script may change. Each function takes new values (nil keeps the old one), and returns those in
//! effect.

use mlua::{IntoLuaMulti as _, MultiValue, Value};

use super::super::native::{CallArguments, DEPTH_MAX};
use crate::api::resp::args::excerpt;

const COUNT_MAX: usize = i32::MAX as usize;
const PRECISION_MAX: usize = 14;

/// What is written for an infinite number, and for NaN.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NotFinite {
    Refused,
    /// `inf` or `nan`, which is not valid JSON.
    Word,
    Null,
}

#[derive(Clone, Copy)]
pub(super) struct Settings {
    /// Whether a list with too many gaps becomes an object. It is refused otherwise.
    pub(super) converts_sparse: bool,
    /// The highest allowed ratio of a list's length to its number of values. 0 means no limit.
    pub(super) sparse_ratio: usize,
    /// A list up to this length may have any number of gaps.
    pub(super) sparse_safe: usize,
    pub(super) encode_depth_max: usize,
    pub(super) decode_depth_max: usize,
    pub(super) precision: usize,
    pub(super) not_finite: NotFinite,
    /// Whether `0x10`, `01`, `+1`, `inf` and `nan` are read.
    pub(super) reads_any_number: bool,
    /// Has no effect on results.
    keeps_buffer: bool,
}

impl Settings {
    pub(super) const DEFAULT: Self = Self {
        converts_sparse: false,
        sparse_ratio: 2,
        sparse_safe: 10,
        encode_depth_max: DEPTH_MAX,
        decode_depth_max: DEPTH_MAX,
        precision: PRECISION_MAX,
        not_finite: NotFinite::Refused,
        reads_any_number: true,
        keeps_buffer: true,
    };
}

type Setter = fn(CallArguments<'_>, &mut Settings) -> mlua::Result<MultiValue>;

/// Each setter, with its name and the most arguments that it takes. In the closures, `g` is the given arguments and `s` the settings.
/// `set_integer` takes the position of its argument, from 1, and the allowed range.
pub(super) const SETTERS: [(&str, usize, Setter); 7] = [
    ("encode_sparse_array", 3, sparse),
    ("encode_max_depth", 1, |g, s| set_integer(g, 1, (1, COUNT_MAX), &mut s.encode_depth_max)?.into_lua_multi(g.lua)),
    ("decode_max_depth", 1, |g, s| set_integer(g, 1, (1, COUNT_MAX), &mut s.decode_depth_max)?.into_lua_multi(g.lua)),
    ("encode_number_precision", 1, |g, s| {
        set_integer(g, 1, (1, PRECISION_MAX), &mut s.precision)?.into_lua_multi(g.lua)
    }),
    ("encode_keep_buffer", 1, |g, s| set_bool(g, &mut s.keeps_buffer)?.into_lua_multi(g.lua)),
    ("encode_invalid_numbers", 1, not_finite),
    ("decode_invalid_numbers", 1, |g, s| set_bool(g, &mut s.reads_any_number)?.into_lua_multi(g.lua)),
];

fn sparse(args: CallArguments<'_>, settings: &mut Settings) -> mlua::Result<MultiValue> {
    let converts = set_bool(args, &mut settings.converts_sparse)?;
    let ratio = set_integer(args, 2, (0, COUNT_MAX), &mut settings.sparse_ratio)?;
    let safe = set_integer(args, 3, (0, COUNT_MAX), &mut settings.sparse_safe)?;
    (converts, ratio, safe).into_lua_multi(args.lua)
}

fn not_finite(args: CallArguments<'_>, settings: &mut Settings) -> mlua::Result<MultiValue> {
    settings.not_finite = match args.at(1) {
        None => settings.not_finite,
        Some(Value::String(word)) if *word == "null" => NotFinite::Null,
        Some(_) if is_on(args)? => NotFinite::Word,
        Some(_) => NotFinite::Refused,
    };
    match settings.not_finite {
        NotFinite::Null => "null".into_lua_multi(args.lua),
        other => (other == NotFinite::Word).into_lua_multi(args.lua),
    }
}

/// Sets a boolean setting from the first argument, if that is given. Returns the setting.
fn set_bool(args: CallArguments<'_>, setting: &mut bool) -> mlua::Result<bool> {
    if args.at(1).is_some() {
        *setting = is_on(args)?;
    }
    Ok(*setting)
}

fn is_on(args: CallArguments<'_>) -> mlua::Result<bool> {
    if let Some(Value::Boolean(is_on)) = args.at(1) {
        return Ok(*is_on);
    }
    match &*args.text(1)?.as_bytes() {
        b"on" => Ok(true),
        b"off" => Ok(false),
        other => Err(args.argument_error(1, format!("invalid option '{}'", excerpt(other)))),
    }
}

/// Sets a numeric setting from the argument at `position`, if that is given. Returns the setting.
fn set_integer(
    args: CallArguments<'_>,
    position: usize,
    (min, max): (usize, usize),
    setting: &mut usize,
) -> mlua::Result<usize> {
    if args.at(position).is_some() {
        let count = usize::try_from(args.integer(position)?).ok().filter(|count| (min..=max).contains(count));
        // Redis blames the first argument, whichever it was.
        *setting = count.ok_or_else(|| args.argument_error(1, format!("expected integer between {min} and {max}")))?;
    }
    Ok(*setting)
}
