//! Encodes replies in RESP2 or RESP3, directly into a connection's output buffer.

use std::fmt::Display;
use std::io::Write as _;

use bytes::{BufMut, BytesMut};

use super::args::{Refusal, wrong_type};
use super::numbers::format_shortest;
use crate::api::error::ApiError;
use crate::types::Value;

/// The largest reply of a command of many keys, of a transaction and of a script, in bytes.
pub(super) const REPLY_BYTES_MAX: usize = 64 * 1024 * 1024;

pub(super) fn check_reply_bytes(bytes: usize) -> Result<(), ApiError> {
    if bytes > REPLY_BYTES_MAX {
        let why = format!("the reply would exceed {REPLY_BYTES_MAX} bytes: ask for fewer keys; nothing was written");
        return Err(ApiError::TooLarge(why));
    }
    Ok(())
}

/// Which version of the protocol a connection speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Version {
    /// What a connection begins with.
    #[default]
    Resp2,
    /// After `HELLO 3`.
    Resp3,
}

/// The single-line replies that a script can produce.
#[derive(Clone, Copy)]
pub(super) enum LineReply {
    Status,
    Error,
    Double,
    BigNumber,
}

/// Appends replies to a buffer.
pub(super) struct Reply<'a> {
    out: &'a mut BytesMut,
    version: Version,
    error_label: Option<&'static str>,
    /// The first error among the replies that Redis would not have raised.
    own_error: Option<Box<ApiError>>,
}

impl<'a> Reply<'a> {
    pub(super) fn new(out: &'a mut BytesMut, version: Version) -> Self {
        Self { out, version, error_label: None, own_error: None }
    }

    pub(super) fn switch_to(&mut self, version: Version) {
        self.version = version;
    }

    /// Writes one complete reply, and returns whether it is an error. Not every error has a [label](Self::error_label).
    pub(super) fn write_and_is_error(&mut self, write: impl FnOnce(&mut Self)) -> bool {
        let start = self.out.len();
        write(self);
        self.out.get(start) == Some(&b'-')
    }

    /// How many bytes the buffer holds.
    pub(super) fn bytes(&self) -> usize {
        self.out.len()
    }

    /// The label under which metrics count the last failure or refusal.
    pub(super) fn error_label(&self) -> Option<&'static str> {
        self.error_label
    }

    /// Whether a reply is an error that Redis would not have raised.
    pub(super) fn has_own_error(&self) -> bool {
        self.own_error.is_some()
    }

    /// Fails if a reply is an error that Redis would not have raised. The author of a script or transaction cannot have expected
    /// that, so it has to be discarded as a whole.
    pub(super) fn check_no_own_error(&mut self) -> Result<(), ApiError> {
        self.own_error.take().map_or(Ok(()), |why| Err(*why))
    }

    /// Appends a reply that is already encoded.
    pub(super) fn encoded(&mut self, reply: &[u8]) {
        self.out.put_slice(reply);
    }

    fn line(&mut self, kind: u8, rest: impl Display) {
        self.out.put_u8(kind);
        // Writing into a growing buffer cannot fail.
        let _ = write!((&mut *self.out).writer(), "{rest}\r\n");
    }

    fn length(&mut self, kind: u8, length: usize) {
        self.integer_line(kind, i64::try_from(length).unwrap_or(i64::MAX));
    }

    /// One line with a number: the most frequent thing written, so without the formatting machinery.
    fn integer_line(&mut self, kind: u8, number: i64) {
        // Slices of a constant size are copied without a function call.
        match u8::try_from(number) {
            Ok(n @ ..10) => return self.out.extend_from_slice(&[kind, b'0' + n, b'\r', b'\n']),
            Ok(n @ ..100) => return self.out.extend_from_slice(&[kind, b'0' + n / 10, b'0' + n % 10, b'\r', b'\n']),
            _ => {}
        }
        let mut digits = [0_u8; 20];
        let mut rest = number.unsigned_abs();
        let mut used = 0;
        for digit in digits.iter_mut().rev() {
            *digit = b'0' + u8::try_from(rest % 10).unwrap_or_default();
            rest /= 10;
            used += 1;
            if rest == 0 {
                break;
            }
        }
        self.out.reserve(used + 4);
        self.out.put_u8(kind);
        if number < 0 {
            self.out.put_u8(b'-');
        }
        self.out.put_slice(digits.get(digits.len() - used..).unwrap_or_default());
        self.out.put_slice(b"\r\n");
    }

    /// `+OK`
    pub(super) fn ok(&mut self) {
        self.out.put_slice(b"+OK\r\n");
    }

    /// `+text`: one line that the server chose.
    pub(super) fn simple(&mut self, text: &str) {
        self.line(b'+', text);
    }

    /// `-line`: an error that begins with its error code. Line breaks in it become spaces.
    pub(super) fn error(&mut self, line: &str) {
        if line.contains(['\r', '\n']) {
            return self.line(b'-', line.replace(['\r', '\n'], " "));
        }
        self.line(b'-', line);
    }

    /// Writes the line that the table of errors (`api/error.rs`) gives for `error`, and records its label for the metrics. An error
    /// that Redis raises too is a [`Refusal::new`] instead.
    pub(super) fn failure(&mut self, error: &ApiError) {
        self.own_error.get_or_insert_with(|| Box::new(error.clone()));
        self.error_label = Some(error.row().label);
        self.line(b'-', error.resp_line());
    }

    /// Writes the error of a command that is refused, for example for its arguments, and records its label for the metrics.
    pub(super) fn refusal(&mut self, refusal: &Refusal) {
        self.own_error = self.own_error.take().or_else(|| refusal.cause.clone());
        self.error_label = Some(refusal.label);
        self.error(&refusal.line);
    }

    pub(super) fn wrong_type(&mut self) {
        self.refusal(&wrong_type());
    }

    /// Replies with `WRONGTYPE` if a string command has found a collection. Returns whether it did.
    pub(super) fn wrong_type_if_collection(&mut self, found: Option<&Value>) -> bool {
        found.filter(|value| value.is_collection()).inspect(|_| self.wrong_type()).is_some()
    }

    pub(super) fn pong(&mut self, text: Option<&[u8]>) {
        match text {
            Some(text) => self.bulk(text),
            None => self.simple("PONG"),
        }
    }

    pub(super) fn integer(&mut self, number: i64) {
        self.integer_line(b':', number);
    }

    pub(super) fn count(&mut self, number: usize) {
        self.length(b':', number);
    }

    pub(super) fn bulk(&mut self, bytes: &[u8]) {
        self.out.reserve(bytes.len() + 32);
        self.length(b'$', bytes.len());
        self.out.put_slice(bytes);
        self.out.put_slice(b"\r\n");
    }

    /// No value.
    pub(super) fn nil(&mut self) {
        self.out.put_slice(match self.version {
            Version::Resp2 => b"$-1\r\n",
            Version::Resp3 => b"_\r\n",
        });
    }

    /// No array.
    pub(super) fn nil_array(&mut self) {
        self.out.put_slice(match self.version {
            Version::Resp2 => b"*-1\r\n",
            Version::Resp3 => b"_\r\n",
        });
    }

    /// A value, or none.
    pub(super) fn bulk_or_nil(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.nil(),
        }
    }

    /// Human-readable text, which RESP3 distinguishes from other bulk strings.
    pub(super) fn verbatim(&mut self, text: &str) {
        self.verbatim_as(b"txt", text.as_bytes());
    }

    /// Text in any format. The format's name is truncated or padded to three bytes.
    pub(super) fn verbatim_as(&mut self, format: &[u8], text: &[u8]) {
        match self.version {
            Version::Resp2 => self.bulk(text),
            Version::Resp3 => {
                self.length(b'=', text.len() + 4);
                self.out.extend(format.iter().chain(b"   ").take(3).chain(b":"));
                self.out.put_slice(text);
                self.out.put_slice(b"\r\n");
            }
        }
    }

    /// 1 or 0 in RESP2.
    pub(super) fn boolean(&mut self, is: bool) {
        match self.version {
            Version::Resp2 => self.integer(is.into()),
            Version::Resp3 => self.line(b'#', if is { 't' } else { 'f' }),
        }
    }

    /// A line of arbitrary bytes. Line breaks in it become spaces. Numbers are bulk strings in RESP2.
    pub(super) fn line_of(&mut self, kind: LineReply, text: &[u8]) {
        match (kind, self.version) {
            (LineReply::Status, _) => self.out.put_u8(b'+'),
            (LineReply::Error, _) => self.out.put_u8(b'-'),
            (_, Version::Resp2) => self.length(b'$', text.len()),
            (LineReply::Double, _) => self.out.put_u8(b','),
            (LineReply::BigNumber, _) => self.out.put_u8(b'('),
        }
        self.out.extend(text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }));
        self.out.put_slice(b"\r\n");
    }

    /// The head of an array; its `length` elements follow.
    pub(super) fn array(&mut self, length: usize) {
        self.length(b'*', length);
    }

    pub(super) fn double(&mut self, number: f64) {
        self.line_of(LineReply::Double, format_shortest(number).as_bytes());
    }

    /// The head of a list of pairs: one flat array in RESP2, an array of two-element arrays in RESP3. Call [`Reply::pair`] before each.
    pub(super) fn pairs(&mut self, count: usize) {
        self.array(if self.version == Version::Resp2 { 2 * count } else { count });
    }

    pub(super) fn pair(&mut self) {
        if self.version == Version::Resp3 {
            self.array(2);
        }
    }

    /// The head of a map that RESP2 shows as an array of two-element arrays. Call [`Reply::begin_map_pair`] before each entry.
    pub(super) fn map_of_pairs(&mut self, count: usize) {
        self.length(if self.version == Version::Resp2 { b'*' } else { b'%' }, count);
    }

    pub(super) fn begin_map_pair(&mut self) {
        if self.version == Version::Resp2 {
            self.array(2);
        }
    }

    /// The head of a set; its `length` elements follow. An array in RESP2.
    pub(super) fn set(&mut self, length: usize) {
        match self.version {
            Version::Resp2 => self.length(b'*', length),
            Version::Resp3 => self.length(b'~', length),
        }
    }

    /// The head of a message that answers no command; its `length` elements follow. An array in RESP2.
    pub(super) fn push_header(&mut self, length: usize) {
        match self.version {
            Version::Resp2 => self.length(b'*', length),
            Version::Resp3 => self.length(b'>', length),
        }
    }

    /// The head of a map of `pairs` keys and values, which RESP2 shows as one flat array.
    pub(super) fn map(&mut self, pairs: usize) {
        match self.version {
            Version::Resp2 => self.length(b'*', pairs * 2),
            Version::Resp3 => self.length(b'%', pairs),
        }
    }
}

#[cfg(test)]
mod tests {
    use redis_protocol::resp2::decode::decode as decode2;
    use redis_protocol::resp2::types::OwnedFrame as Frame2;
    use redis_protocol::resp3::decode::complete::decode as decode3;
    use redis_protocol::resp3::types::OwnedFrame as Frame3;

    use super::*;

    fn written(version: Version, write: impl FnOnce(&mut Reply<'_>)) -> BytesMut {
        let mut out = BytesMut::new();
        write(&mut Reply::new(&mut out, version));
        out
    }

    #[test]
    fn numbers_are_written_as_the_standard_library_would() {
        for number in [0, 1, -1, 9, 10, 99, 100, -100, i64::MAX, i64::MIN] {
            let out = written(Version::Resp2, |reply| reply.integer(number));
            assert_eq!(out, format!(":{number}\r\n").as_bytes());
            assert_eq!(decode2(&out).unwrap().unwrap().0, Frame2::Integer(number));
        }
    }

    #[test]
    fn each_version_has_its_own_words_for_nil_maps_and_text() {
        type Case = (fn(&mut Reply<'_>), &'static [u8], &'static [u8]);
        let cases: [Case; 5] = [
            (|r| r.nil(), b"$-1\r\n", b"_\r\n"),
            (|r| r.map(2), b"*4\r\n", b"%2\r\n"),
            (|r| r.verbatim("ab"), b"$2\r\nab\r\n", b"=6\r\ntxt:ab\r\n"),
            (|r| r.bulk_or_nil(Some(b"x")), b"$1\r\nx\r\n", b"$1\r\nx\r\n"),
            (|r| r.error("ERR a\r\n+OK"), b"-ERR a  +OK\r\n", b"-ERR a  +OK\r\n"),
        ];
        for (write, resp2, resp3) in cases {
            assert_eq!(written(Version::Resp2, write), resp2);
            assert_eq!(written(Version::Resp3, write), resp3);
        }
    }

    #[test]
    fn another_decoder_reads_what_is_written() {
        let write = |reply: &mut Reply<'_>| {
            reply.map(2);
            reply.bulk(b"a\r\nb");
            reply.nil();
            reply.bulk(b"n");
            reply.integer(-7);
        };
        let (frame, used) = decode2(&written(Version::Resp2, write)).unwrap().unwrap();
        let bulk = |bytes: &[u8]| Frame2::BulkString(bytes.to_vec());
        assert_eq!(frame, Frame2::Array(vec![bulk(b"a\r\nb"), Frame2::Null, bulk(b"n"), Frame2::Integer(-7)]));
        assert_eq!(used, written(Version::Resp2, write).len());
        let (frame, _) = decode3(&written(Version::Resp3, write)).unwrap().unwrap();
        assert!(matches!(frame, Frame3::Map { ref data, .. } if data.len() == 2), "{frame:?}");
    }
}
