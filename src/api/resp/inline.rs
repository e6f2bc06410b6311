//! Inline commands: a line of words, as a user types it into telnet. Pure.
//!
//! Words are split and quoted as in Redis. Within `"…"` the escapes are `\n`, `\r`, `\t`, `\b`, `\a`, `\xHH` and `\` before any other
//! character. Within `'…'` the only escape is `\'`. A quote may begin within a word, and its end is the end of the word.

use super::args::Args;
pub(super) use crate::api::execution::executor::OwnedArgs;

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

    /// The words as the arguments of a command.
    pub(super) fn args(&self) -> Args<'_> {
        Args::new(&self.text, &self.ranges)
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
