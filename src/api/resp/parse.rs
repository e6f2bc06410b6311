//! The RESP request parser. It splits a connection's bytes into commands: either `*<n>\r\n` followed by n times
//! `$<len>\r\n<bytes>\r\n`, or an inline command, which is a line that does not begin with `*`.
//!
//! Clients send only these two forms: flat arrays of bulk strings, and lines. A general RESP decoder starts over whenever more bytes
//! arrive, recurses on nested arrays and has no limits. This parser keeps its position, so a command that arrives in a thousand chunks
//! is still read only once, and it allocates nothing per command.
//!
//! A command that exceeds a size limit is not buffered. The rest of it is discarded as it arrives, the client gets an error, and the
//! connection stays usable.

use std::ops::Range;

/// The most arguments in one command, its name included. Redis' own limit.
const ARGS_MAX: usize = 1024 * 1024;
/// A command with this many arguments takes milliseconds to parse.
pub(super) const ARGS_MANY: usize = 32 * 1024;
/// Capacity for the ranges of this many arguments is kept from one command to the next.
const IDLE_ARGS_MAX: usize = 1024;
/// The longest inline command, in bytes. Redis' own limit.
const INLINE_BYTES_MAX: usize = 64 * 1024;
/// The longest line that announces a count or a length, in bytes, its end included.
const LINE_BYTES_MAX: usize = 32;
/// A bulk string longer than this is not skipped: the connection is closed. Redis' own limit.
const BULK_BYTES_LIMIT: usize = 512 * 1024 * 1024;

/// The input is not a RESP command. The connection cannot continue, because the start of the next command is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Protocol error: {0}")]
pub(super) struct ProtocolError(String);

/// The result of parsing the bytes given so far.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// A complete command of this many bytes. Its arguments are in [`Parser::args`].
    Command(usize),
    /// A complete line of this many bytes, including its end: an inline command, or a blank line, which is ignored.
    Inline(usize),
    /// The end of a command that exceeded a limit and was skipped. This many of its bytes are still in the buffer.
    TooLarge(usize),
    /// This many bytes belong to a command that is being skipped: drop them and ask again.
    Skip(usize),
    /// More bytes are needed.
    Incomplete,
}

/// The state of parsing one command.
#[derive(Debug, Default)]
pub(super) struct Parser {
    bulk_bytes_max: usize,
    command_bytes_max: usize,
    /// The next byte of the buffer to look at.
    at: usize,
    /// The number of arguments still to come. `None` until the array's header is read.
    args_left: Option<usize>,
    /// The length of the argument whose header was read.
    bulk: Option<usize>,
    args: Vec<Range<usize>>,
    /// The total length of the arguments so far.
    args_bytes: usize,
    /// The length of the longest argument so far, not counting the dump of a `RESTORE`.
    longest: usize,
    /// The command is being discarded as it arrives.
    skipping: bool,
}

impl Parser {
    /// Reads commands whose arguments have up to `bulk_bytes_max` bytes each and `command_bytes_max` together.
    pub(super) fn new(bulk_bytes_max: usize, command_bytes_max: usize) -> Self {
        Self { bulk_bytes_max, command_bytes_max, ..Self::default() }
    }

    /// Where in the buffer the arguments of the command just read are.
    pub(super) fn args(&self) -> &[Range<usize>] {
        &self.args
    }

    /// The memory that the argument ranges take, beyond the capacity that is always kept.
    pub(super) fn args_capacity_bytes(&self) -> usize {
        self.args.capacity().saturating_sub(IDLE_ARGS_MAX) * size_of::<Range<usize>>()
    }

    /// How long the buffer must become, as far as is known.
    pub(super) fn needed(&self) -> usize {
        self.bulk.filter(|_| !self.skipping).map_or(0, |bytes| self.at + bytes + 2)
    }

    /// For a command that is too large: the limit on all arguments together. `None` if a single argument exceeded its own limit.
    pub(super) fn exceeded_total_limit(&self) -> Option<usize> {
        (self.longest <= self.bulk_bytes_max).then_some(self.command_bytes_max)
    }

    /// True if a command has begun and not ended, even if none of it is left in the buffer.
    pub(super) fn is_midway(&self) -> bool {
        self.args_left.is_some()
    }

    /// From now on the command being read is thrown away as it arrives, and ends as [`Step::TooLarge`].
    pub(super) fn skip(&mut self) {
        self.skipping = true;
    }

    /// Forgets the command that was read, once its bytes are gone from the buffer.
    pub(super) fn reset(&mut self) {
        self.at = 0;
        self.args_left = None;
        self.bulk = None;
        self.args.clear();
        self.args.shrink_to(IDLE_ARGS_MAX);
        self.args_bytes = 0;
        self.longest = 0;
        self.skipping = false;
    }

    /// Continues parsing. `buf` begins where the command began, except for the bytes that [`Step::Skip`] has dropped.
    pub(super) fn next(&mut self, buf: &[u8]) -> Result<Step, ProtocolError> {
        let mut args_left = match self.args_left {
            Some(args_left) => args_left,
            None if buf.is_empty() => return Ok(Step::Incomplete),
            None if !buf.starts_with(b"*") => return self.inline(buf),
            None => match self.head(buf)? {
                Some(count) => count,
                None => return Ok(Step::Incomplete),
            },
        };
        while args_left > 0 {
            self.args_left = Some(args_left);
            if !self.argument(buf)? {
                return Ok(self.pause());
            }
            args_left -= 1;
        }
        self.args_left = Some(0);
        Ok(if self.skipping { Step::TooLarge(self.at) } else { Step::Command(self.at) })
    }

    /// Waits for more input. While a command is being skipped, releases the bytes seen so far instead of keeping them.
    fn pause(&mut self) -> Step {
        if self.skipping && self.at > 0 {
            self.args = Vec::new();
            return Step::Skip(std::mem::take(&mut self.at));
        }
        Step::Incomplete
    }

    /// Reads an inline command: a line that is not an array.
    fn inline(&mut self, buf: &[u8]) -> Result<Step, ProtocolError> {
        let unseen = buf.get(self.at..).unwrap_or_default();
        let Some(length) = unseen.iter().position(|byte| *byte == b'\n') else {
            self.at = buf.len();
            return self.check_inline().map(|()| Step::Incomplete);
        };
        self.at += length + 1;
        self.check_inline()?;
        Ok(if self.skipping { Step::TooLarge(self.at) } else { Step::Inline(self.at) })
    }

    fn check_inline(&self) -> Result<(), ProtocolError> {
        if self.at > INLINE_BYTES_MAX {
            return Err(ProtocolError("too big inline request".to_owned()));
        }
        Ok(())
    }

    /// Reads the array's header, which gives the number of arguments.
    fn head(&mut self, buf: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let Some((number, end)) = line(buf, 1, "too big mbulk count string")? else { return Ok(None) };
        let bad = || ProtocolError("invalid multibulk length".to_owned());
        let count = number.ok_or_else(bad)?;
        if count > i64::try_from(ARGS_MAX).unwrap_or(i64::MAX) {
            return Err(bad());
        }
        self.at = end;
        // An empty or null array is an empty command. Redis ignores it too.
        Ok(Some(usize::try_from(count).unwrap_or(0)))
    }

    /// Whether the next argument is the dump that `RESTORE` takes. A collection may be larger than any value.
    fn is_dump_next(&self, buf: &[u8]) -> bool {
        let is_restore = |name: &[u8]| name.eq_ignore_ascii_case(b"restore");
        matches!(&*self.args, [name, _, _] if buf.get(name.clone()).is_some_and(is_restore))
    }

    /// Reads one argument. Returns false if it is incomplete.
    fn argument(&mut self, buf: &[u8]) -> Result<bool, ProtocolError> {
        let bytes = match self.bulk {
            Some(bytes) => bytes,
            None => {
                let Some(&first) = buf.get(self.at) else { return Ok(false) };
                if first != b'$' {
                    return Err(ProtocolError(format!("expected '$', got '{}'", String::from_utf8_lossy(&[first]))));
                }
                let Some((number, end)) = line(buf, self.at + 1, "too big bulk count string")? else {
                    return Ok(false);
                };
                let bytes = number
                    .and_then(|number| usize::try_from(number).ok())
                    .filter(|bytes| *bytes <= BULK_BYTES_LIMIT)
                    .ok_or_else(|| ProtocolError("invalid bulk length".to_owned()))?;
                self.at = end;
                self.args_bytes = self.args_bytes.saturating_add(bytes);
                self.longest = self.longest.max(if self.is_dump_next(buf) { 0 } else { bytes });
                self.skipping |= self.longest > self.bulk_bytes_max || self.args_bytes > self.command_bytes_max;
                self.bulk = Some(bytes);
                bytes
            }
        };
        // The argument is complete once its bytes and the `\r\n` after them are in the buffer.
        let available = buf.len().saturating_sub(self.at);
        if available < bytes + 2 {
            if self.skipping {
                let skip = available.min(bytes);
                self.at += skip;
                self.bulk = Some(bytes - skip);
            }
            return Ok(false);
        }
        let end = self.at + bytes;
        if buf.get(end..end + 2) != Some(b"\r\n") {
            return Err(ProtocolError("a bulk string does not end where its length says".to_owned()));
        }
        if !self.skipping {
            self.args.push(self.at..end);
        }
        self.at = end + 2;
        self.bulk = None;
        Ok(true)
    }
}

/// The number on the line that begins at `from`, and the offset of the next line. The outer `None` means that the line is incomplete,
/// the inner one that it is not a number.
fn line(buf: &[u8], from: usize, too_long: &str) -> Result<Option<(Option<i64>, usize)>, ProtocolError> {
    let rest = buf.get(from..).unwrap_or_default();
    let Some(length) = rest.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
        if rest.len() >= LINE_BYTES_MAX {
            return Err(ProtocolError(too_long.to_owned()));
        }
        return Ok(None);
    };
    let number = rest.get(..length).and_then(|text| text.strip_suffix(b"\r")).and_then(parse_i64);
    Ok(Some((number, from + length + 1)))
}

/// A decimal `i64` as Redis reads one: no sign but `-`, no leading zeros, no blanks.
pub(super) fn parse_i64(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text.strip_prefix(b"-") {
        Some(digits) => (true, digits),
        None => (false, text),
    };
    let leading_zero = digits.len() > 1 && digits.first() == Some(&b'0');
    if digits.is_empty() || digits.len() > 19 || leading_zero || (negative && digits == b"0") {
        return None;
    }
    // The sum is built as a negative number, because `i64::MIN` has no positive counterpart.
    let mut number = 0_i64;
    for digit in digits {
        let digit = i64::from(digit.checked_sub(b'0').filter(|digit| *digit <= 9)?);
        number = number.checked_mul(10)?.checked_sub(digit)?;
    }
    if negative { Some(number) } else { number.checked_neg() }
}

#[cfg(test)]
mod tests {
    use bytes::{Buf, BytesMut};
    use proptest::prelude::*;
    use redis_protocol::resp2::encode::extend_encode;
    use redis_protocol::resp2::types::BytesFrame;

    use super::*;

    /// The tests' limits in bytes: on one argument, and on all arguments of a command.
    const BULK: usize = 100;
    const COMMAND: usize = 1_000;

    /// Feeds the bytes in chunks. Returns the arguments of each command (`None` for a skipped one), and the most bytes ever buffered.
    #[expect(clippy::type_complexity, reason = "a test's own tuple")]
    fn feed(pieces: &[&[u8]]) -> Result<(Vec<Option<Vec<Vec<u8>>>>, usize), ProtocolError> {
        let (mut parser, mut buf) = (Parser::new(BULK, COMMAND), BytesMut::new());
        let (mut commands, mut most) = (Vec::new(), 0);
        for piece in pieces {
            buf.extend_from_slice(piece);
            most = most.max(buf.len());
            loop {
                let taken = match parser.next(&buf)? {
                    Step::Incomplete => break,
                    Step::Skip(taken) => {
                        buf.advance(taken);
                        continue;
                    }
                    Step::Command(taken) => {
                        commands.push(Some(parser.args().iter().map(|at| buf[at.clone()].to_vec()).collect()));
                        taken
                    }
                    Step::Inline(taken) => {
                        commands.push(Some(vec![buf[..taken].to_vec()]));
                        taken
                    }
                    Step::TooLarge(taken) => {
                        commands.push(None);
                        taken
                    }
                };
                buf.advance(taken);
                parser.reset();
            }
        }
        Ok((commands, most))
    }

    fn args(args: &[&str]) -> Option<Vec<Vec<u8>>> {
        Some(args.iter().map(|arg| arg.as_bytes().to_vec()).collect())
    }

    #[test]
    fn commands_are_cut_apart() {
        let bytes = b"*1\r\n$4\r\nPING\r\n*0\r\n*-1\r\n*2\r\n$3\r\nGET\r\n$0\r\n\r\n";
        let (commands, _) = feed(&[bytes]).unwrap();
        assert_eq!(commands, [args(&["PING"]), args(&[]), args(&[]), args(&["GET", ""])]);
    }

    /// Regression test: `redis-cli --pipe` stored everything but exited with 1, because a blank line between commands ended the
    /// connection.
    #[test]
    fn lines_between_commands_are_cut_too() {
        let (commands, _) = feed(&[b"*1\r\n$4\r\nPING\r\n\r", b"\n\nGET", b" a\r\n*1\r\n$4\r\nPONG\r\n"]).unwrap();
        let lines = ["PING", "\r\n", "\n", "GET a\r\n", "PONG"];
        assert_eq!(commands, lines.map(|line| args(&[line])));
        let longest = [vec![b'x'; INLINE_BYTES_MAX - 1], b"\n".to_vec()].concat();
        assert_eq!(feed(&[&longest]).unwrap().0.len(), 1);
    }

    #[test]
    fn malformed_input_is_an_error_and_incomplete_input_is_not() {
        for (bytes, why) in [
            (&[b'x'; INLINE_BYTES_MAX + 1][..], "too big inline request"),
            (b"*x\r\n", "invalid multibulk length"),
            (b"*1048577\r\n", "invalid multibulk length"),
            (b"*1\n", "invalid multibulk length"),
            (b"*99999999999999999999999\r\n", "invalid multibulk length"),
            (b"*000000000000000000000000000000000000001", "too big mbulk count string"),
            (b"*1\r\n*1\r\n", "expected '$', got '*'"),
            (b"*1\r\n$-1\r\n", "invalid bulk length"),
            (b"*1\r\n$536870913\r\n", "invalid bulk length"),
            (b"*1\r\n$00000000000000000000000000000000000", "too big bulk count string"),
            (b"*1\r\n$1\r\nab\r\n", "a bulk string does not end where its length says"),
        ] {
            assert_eq!(feed(&[bytes]).unwrap_err(), ProtocolError(why.to_owned()), "{}", bytes.escape_ascii());
        }
        for bytes in [&b""[..], b"*", b"*1\r", b"*1\r\n$4\r\nPIN", b"*1\r\n$4\r\nPING\r"] {
            assert_eq!(feed(&[bytes]).unwrap().0, [], "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn a_command_that_is_too_large_is_skipped_without_being_buffered() {
        // `big` has one argument above `BULK`. The arguments of `many` each fit, but together exceed `COMMAND`.
        let big = [b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5000\r\n".to_vec(), vec![b'\r'; 5_000], b"\r\n".to_vec()].concat();
        let many = [b"*11\r\n".to_vec(), [b"$99\r\n".to_vec(), vec![b'x'; 99], b"\r\n".to_vec()].concat().repeat(11)];
        let all = [&big[..], b"*1\r\n$4\r\nPING\r\n", &many.concat(), b"*1\r\n$4\r\nPONG\r\n"].concat();
        for size in [1, 2, 3, 7, 64] {
            let pieces: Vec<_> = all.chunks(size).collect();
            let (commands, most) = feed(&pieces).unwrap();
            assert_eq!(commands, [None, args(&["PING"]), None, args(&["PONG"])], "pieces of {size}");
            // At most the limit was buffered, plus an allowance for the framing of the arguments, plus one chunk.
            assert!(most <= COMMAND + 20 * 10 + size, "{most} bytes were kept");
        }
    }

    #[test]
    fn integers_are_read_as_redis_reads_them() {
        for good in [0, 1, -1, 42, i64::MAX, i64::MIN] {
            assert_eq!(parse_i64(good.to_string().as_bytes()), Some(good));
        }
        for bad in ["", "-", "+1", "01", "-0", " 1", "1 ", "1.0", "9223372036854775808", "-9223372036854775809", "x"] {
            assert_eq!(parse_i64(bad.as_bytes()), None, "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn what_another_encoder_writes_is_read_back_however_it_is_cut(
            sent in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..6), 1..8),
            cuts in prop::collection::vec(1_usize..50, 1..20),
        ) {
            let mut bytes = BytesMut::new();
            for command in &sent {
                let bulks = command.iter().map(|arg| BytesFrame::BulkString(arg.clone().into())).collect();
                extend_encode(&mut bytes, &BytesFrame::Array(bulks), false).unwrap();
            }
            let (mut rest, mut pieces, mut cut) = (&bytes[..], Vec::new(), cuts.iter().cycle());
            while !rest.is_empty() {
                let (piece, left) = rest.split_at((*cut.next().unwrap()).min(rest.len()));
                pieces.push(piece);
                rest = left;
            }
            let expected: Vec<_> = sent.into_iter().map(Some).collect();
            prop_assert_eq!(feed(&pieces).unwrap().0, expected);
        }

        #[test]
        fn no_bytes_make_it_panic(bytes in prop::collection::vec(
            prop_oneof![Just(b'*'), Just(b'$'), Just(b'\r'), Just(b'\n'), b'0'..=b'9', any::<u8>()], 0..200
        )) {
            let _ = feed(&[b"*", &bytes]);
            let _ = feed(&[b"*2\r\n$", &bytes]);
        }
    }
}
