//! Helpers for parsing any command: access to its arguments, their limits, and the errors with which a command is refused.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;

use super::key_encoding::{encode_for_lookup, encode_key};
use super::parse::parse_i64;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::locks::unknown_time_error;
use crate::clock::ClockOffset;
use crate::types::{Key, Value};

/// The arguments of one command, as ranges of the connection's input buffer.
#[derive(Clone, Copy)]
pub(super) struct Args<'a> {
    buf: &'a [u8],
    ranges: &'a [Range<usize>],
}

impl<'a> Args<'a> {
    pub(super) fn new(buf: &'a [u8], ranges: &'a [Range<usize>]) -> Self {
        Self { buf, ranges }
    }

    pub(super) fn len(&self) -> usize {
        self.ranges.len()
    }

    /// The argument at `index`, 0 being the command's name. Empty if there is none.
    pub(super) fn at(&self, index: usize) -> &'a [u8] {
        self.ranges.get(index).and_then(|range| self.buf.get(range.clone())).unwrap_or_default()
    }

    /// The arguments from `index` on.
    pub(super) fn from(
        &self,
        index: usize,
    ) -> impl ExactSizeIterator<Item = &'a [u8]> + DoubleEndedIterator + Clone + use<'a> {
        let buf = self.buf;
        let rest = self.ranges.get(index..).unwrap_or_default();
        rest.iter().map(move |range| buf.get(range.clone()).unwrap_or_default())
    }

    /// The arguments from `index` on, two at a time.
    pub(super) fn pairs_from(&self, index: usize) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone + use<'a> {
        self.from(index).zip(self.from(index + 1)).step_by(2)
    }

    /// Whether the argument at `index` is `word`, in upper or lower case.
    pub(super) fn is(&self, index: usize, word: &str) -> bool {
        self.at(index).eq_ignore_ascii_case(word.as_bytes())
    }
}

/// The options at the end of a command, read from left to right.
pub(super) struct OptionReader<'a> {
    args: Args<'a>,
    index: usize,
}

impl<'a> OptionReader<'a> {
    pub(super) fn new(args: Args<'a>, index: usize) -> Self {
        Self { args, index }
    }

    /// How many arguments have not been read yet.
    pub(super) fn remaining(&self) -> usize {
        self.args.len().saturating_sub(self.index)
    }

    /// Takes the next argument if it is `name`.
    pub(super) fn take_flag(&mut self, name: &str) -> bool {
        self.take_with_operands(name, 0)
    }

    /// Takes the next argument if it is `name`, and at least `operands` arguments follow it. Those are left for the caller to take.
    pub(super) fn take_with_operands(&mut self, name: &str, operands: usize) -> bool {
        let is_next = self.remaining() > operands && self.args.is(self.index, name);
        self.index += usize::from(is_next);
        is_next
    }

    /// Takes the next argument. It is empty if none is left.
    pub(super) fn next_arg(&mut self) -> &'a [u8] {
        self.index += 1;
        self.args.at(self.index - 1)
    }

    /// Consumes words as long as they are among `names`, and returns which of the names were present.
    pub(super) fn flags<const N: usize>(&mut self, names: [&str; N]) -> [bool; N] {
        let mut flags = [false; N];
        while let Some((_, flag)) = names.iter().zip(&mut flags).find(|(name, _)| self.take_flag(name)) {
            *flag = true;
        }
        flags
    }
}

/// The limits and the clock that parsing a command needs.
#[derive(Clone, Copy)]
pub(super) struct Limits<'a> {
    pub(super) key_bytes_max: usize,
    pub(super) value_bytes_max: usize,
    /// The command may create the keys that it names. To any other, a key that is too long is simply absent.
    pub(super) creates_keys: bool,
    /// The command puts back what a pop has removed.
    pub(super) is_undo: bool,
    /// The node knows the cluster's time, or the client has asked for local writes, which go by the node's own.
    pub(super) may_set_ttl: bool,
    /// Returns the time by which values expire, and its clock offset. Called only if a command needs them.
    pub(super) clock: &'a dyn Fn() -> (i64, ClockOffset),
}

impl<'c> Limits<'c> {
    pub(super) fn of(caller: &Caller, clock: &'c dyn Fn() -> (i64, ClockOffset)) -> Self {
        let (key_bytes_max, value_bytes_max) = (caller.config().key_bytes_max, caller.config().value_bytes_max);
        let (is_undo, may_set_ttl) = (caller.is_undoing(), !caller.is_time_in_doubt());
        Self { key_bytes_max, value_bytes_max, creates_keys: true, is_undo, may_set_ttl, clock }
    }

    pub(super) fn check_ttl_allowed(&self) -> Result<(), Refusal> {
        if self.may_set_ttl { Ok(()) } else { Err(unknown_time_error().into()) }
    }

    /// The time by which values expire, in Unix nanoseconds.
    pub(super) fn time(&self) -> i64 {
        (self.clock)().0
    }

    pub(super) fn clock_offset(&self) -> ClockOffset {
        (self.clock)().1
    }

    pub(super) fn key(&self, bytes: &[u8]) -> Result<Key, Refusal> {
        let key = if self.creates_keys { encode_key(bytes, self.key_bytes_max) } else { encode_for_lookup(bytes) };
        Ok(key.map_err(ApiError::from)?)
    }

    pub(super) fn keys<'a>(&self, words: impl Iterator<Item = &'a [u8]>) -> Result<Vec<Key>, Refusal> {
        words.map(|key| self.key(key)).collect()
    }

    /// Copies a pattern or a channel name. The limit allows four bytes, as in `[ab]`, for each byte of the longest key, plus 64 for a
    /// channel's prefix.
    pub(super) fn pattern(&self, bytes: &[u8]) -> Result<Bytes, Refusal> {
        let (length, max) = (bytes.len(), 4 * self.key_bytes_max + 64);
        if length > max {
            let why =
                format!("a pattern or channel has at most {max} bytes, 4 x key_size_max + 64; this one has {length}");
            return Err(ApiError::TooLarge(why).into());
        }
        Ok(copy(bytes))
    }

    /// Copies the value, because a slice of the input would keep the connection's whole input buffer alive.
    pub(super) fn value(&self, bytes: &[u8]) -> Result<Value, Refusal> {
        if bytes.len() > self.value_bytes_max {
            let too_large = crate::types::InvalidInput::ValueTooLarge { bytes: bytes.len(), max: self.value_bytes_max };
            return Err(ApiError::from(too_large).into());
        }
        Ok(Value::from(Bytes::copy_from_slice(bytes)))
    }
}

/// The refusal of a command: the error line to reply with, and the label under which metrics count it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) line: String,
    pub(super) label: &'static str,
    /// The node's own error, if Redis would not have refused the command. It discards the command's script or transaction.
    pub(super) cause: Option<Box<ApiError>>,
}

impl Refusal {
    /// An error that Redis raises too.
    pub(super) fn new(line: impl Into<String>) -> Self {
        Self { line: line.into(), label: "invalid-request", cause: None }
    }
}

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Self {
        Self { line: error.resp_line(), label: error.row().label, cause: Some(Box::new(error)) }
    }
}

/// The most bytes of what a client sent that an error shows.
pub(super) const SHOWN_BYTES_MAX: usize = 128;

/// The start of an argument, for an error message. Invalid UTF-8 is shown as replacement characters.
pub(super) fn excerpt(argument: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(until_nul(argument.get(..SHOWN_BYTES_MAX).unwrap_or(argument)))
}

pub(super) fn wrong_arity(name: &str) -> Refusal {
    Refusal::new(format!("ERR wrong number of arguments for '{name}' command"))
}

pub(super) fn wrong_type() -> Refusal {
    Refusal::new("WRONGTYPE Operation against a key holding the wrong kind of value")
}

pub(super) fn syntax() -> Refusal {
    Refusal::new("ERR syntax error")
}

pub(super) fn integer(bytes: &[u8]) -> Result<i64, Refusal> {
    parse_i64(bytes).ok_or_else(|| Refusal::new("ERR value is not an integer or out of range"))
}

/// How many databases a namespace has.
pub(super) const DATABASES: u8 = 16;

/// Parses a database number, as for `SELECT`. The errors have Redis' wording.
pub(super) fn database(number: &[u8]) -> Result<u8, Refusal> {
    let no_i32 =
        |_| Refusal::new(format!("ERR value is out of range, value must between {} and {}", i32::MIN, i32::MAX));
    let number = u8::try_from(i32::try_from(integer(number)?).map_err(no_i32)?).ok();
    number.filter(|number| *number < DATABASES).ok_or_else(|| Refusal::new("ERR DB index is out of range"))
}

/// The text up to its first NUL, which is what Redis sees when it treats the text as a C string.
pub(super) fn until_nul(text: &[u8]) -> &[u8] {
    text.split(|byte| *byte == 0).next().unwrap_or_default()
}

pub(super) fn copy(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// The arguments from index `from` on, in lower case.
pub(super) fn lowercase_args(args: Args<'_>, from: usize) -> Vec<Bytes> {
    args.from(from).map(|word| Bytes::from(word.to_ascii_lowercase())).collect()
}

/// The most commands, settings or sections that one query about the server may name. Many times more than exist.
const TOPICS_MAX: usize = 1_024;
/// The most bytes of their names together.
const TOPICS_BYTES_MAX: usize = 64 * 1024;

/// What `COMMAND`, `CONFIG GET` or `INFO` is asked about, in lower case.
pub(super) fn queried_names(args: Args<'_>, from: usize) -> Result<Vec<Bytes>, Refusal> {
    if args.from(from).len() > TOPICS_MAX || args.from(from).map(<[u8]>::len).sum::<usize>() > TOPICS_BYTES_MAX {
        let why = format!("ask about at most {TOPICS_MAX} names at once, of {TOPICS_BYTES_MAX} bytes together");
        return Err(ApiError::TooLarge(why).into());
    }
    Ok(lowercase_args(args, from))
}
