//! Inline commands: a line of words, as a user types it into telnet. Pure.
//!
//! Words are split and quoted as in Redis. Within `"…"` the escapes are `\n`, `\r`, `\t`, `\b`, `\a`, `\xHH` and `\` before any other
//! character. Within `'…'` the only escape is `\'`. A quote may begin within a word, and its end is the end of the word.

use std::ops::Range;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::args::Args;

/// An owned list of arguments: the words of an inline command, or a copy of the arguments of any other command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct OwnedArgs {
    /// The words, concatenated and without their quotes.
    text: Vec<u8>,
    /// The range of each word in `text`.
    ranges: Vec<Range<usize>>,
}

impl OwnedArgs {
    /// Splits a line into words. `None` if a quote is not closed, or if the closing quote is directly followed by more text.
    pub(super) fn parse_inline(line: &[u8]) -> Option<Self> {
        let mut words = Self::default();
        let mut rest = skip_blanks(line);
        while !rest.is_empty() {
            let start = words.text.len();
            rest = skip_blanks(word(rest, &mut words.text)?);
            words.ranges.push(start..words.text.len());
        }
        Some(words)
    }

    /// Copies the arguments of a command.
    pub(super) fn copy(args: Args<'_>) -> Self {
        let text = Vec::with_capacity(args.from(0).map(<[u8]>::len).sum());
        let mut words = Self { text, ranges: Vec::with_capacity(args.len()) };
        args.from(0).for_each(|word| words.push(word));
        words
    }

    /// Adds a word at the end.
    pub(super) fn push(&mut self, word: &[u8]) {
        let start = self.text.len();
        self.text.extend_from_slice(word);
        self.ranges.push(start..self.text.len());
    }

    /// The approximate size in memory, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.text.len() + self.ranges.len() * size_of::<Range<usize>>()
    }

    /// The words as the arguments of a command.
    pub(super) fn args(&self) -> Args<'_> {
        Args::new(&self.text, &self.ranges)
    }
}

/// Serialized as a list of byte strings.
impl Serialize for OwnedArgs {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        struct Word<'a>(&'a [u8]);

        impl Serialize for Word<'_> {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_bytes(self.0)
            }
        }

        serializer.collect_seq(self.ranges.iter().map(|range| Word(self.text.get(range.clone()).unwrap_or_default())))
    }
}

impl<'de> Deserialize<'de> for OwnedArgs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut words = Self::default();
        Vec::<&[u8]>::deserialize(deserializer)?.into_iter().for_each(|word| words.push(word));
        Ok(words)
    }
}

/// As C's `isspace`.
fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | 9..=13)
}

fn skip_blanks(line: &[u8]) -> &[u8] {
    let first = line.iter().position(|byte| !is_blank(*byte)).unwrap_or(line.len());
    line.get(first..).unwrap_or_default()
}

/// Reads one word, and returns what follows it.
fn word<'a>(mut rest: &'a [u8], text: &mut Vec<u8>) -> Option<&'a [u8]> {
    while let Some((&byte, tail)) = rest.split_first() {
        match byte {
            b'"' | b'\'' => {
                let tail = quoted(byte, tail, text)?;
                let is_end = tail.first().is_none_or(|byte| is_blank(*byte));
                return is_end.then_some(tail);
            }
            b' ' | b'\t' | b'\r' | b'\n' => return Some(rest),
            _ => text.push(byte),
        }
        rest = tail;
    }
    Some(rest)
}

/// Reads up to the closing `quote`, and returns what follows that.
fn quoted<'a>(quote: u8, mut rest: &'a [u8], text: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        let (byte, tail) = match (quote, rest) {
            (_, []) => return None,
            (_, [byte, tail @ ..]) if *byte == quote => return Some(tail),
            (b'"', [b'\\', b'x', high, low, tail @ ..]) if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                (hex(*high) << 4 | hex(*low), tail)
            }
            (b'"', [b'\\', b'n', tail @ ..]) => (b'\n', tail),
            (b'"', [b'\\', b'r', tail @ ..]) => (b'\r', tail),
            (b'"', [b'\\', b't', tail @ ..]) => (b'\t', tail),
            (b'"', [b'\\', b'b', tail @ ..]) => (8, tail),
            (b'"', [b'\\', b'a', tail @ ..]) => (7, tail),
            (_, [b'\\', escaped, tail @ ..]) if quote == b'"' || *escaped == quote => (*escaped, tail),
            (_, [byte, tail @ ..]) => (*byte, tail),
        };
        text.push(byte);
        rest = tail;
    }
}

/// The value of a hexadecimal digit.
fn hex(digit: u8) -> u8 {
    char::from(digit).to_digit(16).unwrap_or_default() as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected words are what `redis-server` replies to `ECHO` and `MGET` with such lines.
    #[test]
    fn lines_are_split_and_unquoted_as_in_redis() {
        type Case = (&'static [u8], Option<&'static [&'static [u8]]>);
        let cases: [Case; 18] = [
            (b"", Some(&[])),
            (b" \t\r", Some(&[])),
            (b"PING\r", Some(&[b"PING"])),
            (b"  SET  a\tb ", Some(&[b"SET", b"a", b"b"])),
            (b"\x0ba\x0b\x0cb\x0c", Some(&[b"a\x0b\x0cb\x0c"])),
            (br#"ECHO "a b""#, Some(&[b"ECHO", b"a b"])),
            (br#""\x41\xfF\n\r\t\b\a\"\\\q\xg1""#, Some(&[b"A\xff\n\r\t\x08\x07\"\\qxg1"])),
            (br"'a\'b\n'", Some(&[br"a'b\n"])),
            (br#""" ''"#, Some(&[b"", b""])),
            (br#"a"b c""#, Some(&[b"ab c"])),
            (br"a\nb", Some(&[br"a\nb"])),
            (br#""a"b"#, None),
            (br#""a"'b'"#, None),
            (br"'a'b", None),
            (br#""a"#, None),
            (br#""a\""#, None),
            (br"'a", None),
            (br#"it's"#, None),
        ];
        for (line, expected) in cases {
            let words = OwnedArgs::parse_inline(line);
            let words = words.as_ref().map(|words| words.args().from(0).collect::<Vec<_>>());
            assert_eq!(words.as_deref(), expected, "{}", line.escape_ascii());
        }
    }
}
