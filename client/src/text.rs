//! Reads text files as editors and shells save them, and detects stray characters that copy and paste leaves behind. Pure.
//!
//! The encoding is detected from the first bytes. Characters that are not part of a format's syntax are not guessed at: the error
//! names them.

use std::borrow::Cow;

/// Pairs of opening and closing quotation marks.
const QUOTES: [(char, char); 7] =
    [('"', '"'), ('\'', '\''), ('`', '`'), ('“', '”'), ('‘', '’'), ('„', '“'), ('«', '»')];

/// Why bytes cannot be decoded as text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("line {0} is not UTF-8, but perhaps Latin-1 or Windows-1252: save it as UTF-8")]
    NotUtf8(usize),
    #[error("it begins as UTF-16 and does not go on so: save it as UTF-8")]
    NotUtf16,
    #[error("it is in UTF-32: save it as UTF-8")]
    Utf32,
}

/// Decodes UTF-8, or UTF-16 as Windows PowerShell writes it, and drops the byte order mark. UTF-16 without a mark must begin with ASCII.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, Error> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(Error::Utf32),
        [0xff, 0xfe, rest @ ..] | rest @ [1..0x80, 0, ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] | rest @ [0, 1..0x80, ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            std::str::from_utf8(rest).map(Cow::Borrowed).map_err(|why| Error::NotUtf8(line_at(rest, why.valid_up_to())))
        }
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'static, str>, Error> {
    let (pairs, []) = bytes.as_chunks() else { return Err(Error::NotUtf16) };
    char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<_, _>>().map_err(|_| Error::NotUtf16)
}

/// Like [`decode`], for a line-based format. If all lines end in CR alone, these are converted to LF.
pub fn decode_lines(bytes: &[u8]) -> Result<Cow<'_, str>, Error> {
    let text = decode(bytes)?;
    let inner = text.trim_end_matches('\n');
    Ok(if inner.contains('\r') && !inner.contains('\n') { text.replace('\r', "\n").into() } else { text })
}

/// The number of the line that `offset` is in, from 1.
pub fn line_at(bytes: &[u8], offset: usize) -> usize {
    bytes.iter().take(offset).filter(|byte| **byte == b'\n').count() + 1
}

/// The text between the quotes, if `text` is in quotes of any kind.
pub fn unquoted(text: &str) -> Option<&str> {
    QUOTES.iter().find_map(|(open, close)| text.strip_prefix(*open)?.strip_suffix(*close))
}

/// A character or marker that was pasted from a web page, a chat or a word processor, and that a parser's error would not name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stray {
    #[error("a Markdown fence (```): remove that line")]
    Fence,
    #[error("a comment of a kind that this format lacks: remove it")]
    Comment,
    #[error("a no-break or other special space (U+{:04X}): remove it, or type a plain one", u32::from(*.0))]
    Space(char),
    #[error("an invisible character (U+{:04X}): remove it", u32::from(*.0))]
    Invisible(char),
    #[error("a typographic quote ({0}): type a straight one")]
    Quote(char),
    #[error("a carriage return (CR) without a line feed: end lines with LF or CRLF")]
    Return,
}

impl Stray {
    /// The first stray anywhere in `line`.
    pub fn within(line: &str) -> Option<Self> {
        if line.trim_start().starts_with("```") { Some(Self::Fence) } else { line.chars().find_map(Self::of) }
    }

    /// The first stray in a line of JSON or TOML, outside its strings and its comment, where any character may be intended.
    pub fn in_syntax(line: &str) -> Option<Self> {
        if line.trim_start().starts_with("```") {
            return Some(Self::Fence);
        }
        let is_comment = |rest: &str| rest.starts_with("//") || rest.starts_with("/*");
        if is_comment(line) {
            return Some(Self::Comment);
        }
        // `open` is the quote of the string that the scan is in.
        let (mut chars, mut open) = (line.chars(), None);
        while let Some(next) = chars.next() {
            match (open, next) {
                (None, '#') => return chars.any(|c| c == '\r').then_some(Self::Return),
                (None, '"' | '\'') => open = Some(next),
                (None, ' ' | '\t' | ',') if is_comment(chars.as_str()) => return Some(Self::Comment),
                (None, _) if Self::of(next).is_some() => return Self::of(next),
                (Some('"'), '\\') => _ = chars.next(),
                (Some(quote), _) if quote == next => open = None,
                _ => {}
            }
        }
        None
    }

    fn of(c: char) -> Option<Self> {
        match c {
            '\r' => Some(Self::Return),
            '\u{2018}'..='\u{201f}' | '«' | '»' => Some(Self::Quote(c)),
            // NUL, Ctrl-Z, the soft hyphen, zero-width characters, marks of text direction, the word joiner and the byte order mark.
            '\0'
            | '\u{1a}'
            | '\u{ad}'
            | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2060}'
            | '\u{feff}' => Some(Self::Invisible(c)),
            _ => (c.is_whitespace() && !c.is_ascii()).then_some(Self::Space(c)),
        }
    }
}

/// A hint to add to a parser's error about line `number` of `text`. Empty if the line has no [`Stray`].
pub fn hint(text: &str, number: usize) -> String {
    let stray = text.lines().nth(number.saturating_sub(1)).and_then(Stray::in_syntax);
    stray.map_or_else(String::new, |stray| format!("; that line has {stray}"))
}

/// Whether `value` looks like a key or a token, as when a file's contents are given in place of its path.
#[must_use]
pub fn looks_secret(value: &str) -> bool {
    let is_random = |word: &str| {
        let has = |class: fn(&u8) -> bool| word.as_bytes().iter().any(class);
        let only = |class: fn(&u8) -> bool, more: &[u8]| word.bytes().all(|byte| class(&byte) || more.contains(&byte));
        // Base64 has slashes too, but hardly a word in lower case before the first.
        let folder = word.trim_start_matches('/').split_once('/').map_or("", |(folder, _)| folder);
        let is_path = !word.ends_with('=') && folder.len() > 2 && !folder.contains(char::is_uppercase);
        let is_hex = only(u8::is_ascii_hexdigit, b"-") && has(u8::is_ascii_alphabetic) && has(u8::is_ascii_digit);
        let capitals = word.bytes().filter(u8::is_ascii_uppercase).count();
        let is_base64 =
            only(u8::is_ascii_alphanumeric, b"+/=-_") && has(u8::is_ascii_lowercase) && capitals * 6 > word.len();
        // A JSON Web Token begins with `{"` in base64.
        word.len() >= 16 && (is_hex || (is_base64 && !is_path) || word.starts_with("eyJ"))
    };
    value.contains("PRIVATE KEY")
        || value.contains("_secret\"")
        || value.split([' ', '\r', '\n', '"', '\'']).any(is_random)
}

/// A path, URL or setting as a message may show it: without a user and password, a query, or anything that [`looks_secret`].
#[must_use]
pub fn redacted(value: impl AsRef<std::ffi::OsStr>) -> String {
    let value = value.as_ref().to_string_lossy();
    if looks_secret(&value) {
        return "(hidden, as it looks like a secret)".to_owned();
    }
    let is_scheme = |scheme: &&str| !scheme.contains([':', '=', '@']);
    let scheme = value.split_once("://").map(|(scheme, _)| scheme).filter(is_scheme);
    let (scheme, rest) = value.split_at(scheme.map_or(0, |scheme| scheme.len() + "://".len()));
    let secret_follows = |(at, sign): &(usize, &str)| {
        let name = rest.split_at(*at).0.trim_end().as_bytes();
        let is = |end: &&str| name.rchunks(end.len()).next().is_some_and(|it| it.eq_ignore_ascii_case(end.as_bytes()));
        if *sign == "?" { !scheme.is_empty() } else { ["key", "password", "secret", "sig", "token"].iter().any(is) }
    };
    let end = rest.match_indices(['?', '=']).find(secret_follows).map_or(rest.len(), |(at, _)| at + 1);
    // A password may have any character, so it reaches to the last `@`.
    let login = rest.rsplit_once('@').filter(|(login, _)| !scheme.is_empty() || login.contains(':'));
    let start = login.map_or(0, |(login, _)| login.len());
    let shown = rest.get(start..end).unwrap_or_default();
    // In a URL that was cut short, the password stands where the port would.
    let port = shown.split(['/', '?']).next().and_then(|host| host.rsplit(']').next()?.split_once(':'));
    if !scheme.is_empty() && port.is_some_and(|(_, port)| port.len() > 5) {
        return format!("{scheme}***");
    }
    let stars = |is_cut| if is_cut { "***" } else { "" };
    format!("{scheme}{}{shown}{}", stars(start > 0), stars(end < rest.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted_and_ordinary_values_are_not() {
        for plain in ["/run/secrets/TLS_KEY_1", "/Users/Me/Library/key", "cluster-key-2026", "a@b", "tcp://[::1]:6379"]
        {
            assert_eq!(redacted(plain), plain);
        }
        for (value, shown) in [
            ("redis://me:p@s/s@host:1/2", "redis://***@host:1/2"),
            ("me:pass@host", "***@host"),
            ("redis://:pa?ss@host", "redis://******"),
            ("redis://:hunter2", "redis://***"),
            ("az://c/p?sv=1&sig=x", "az://c/p?***"),
            ("host:1,Password=x", "host:1,Password=***"),
        ] {
            assert_eq!(redacted(value), shown);
        }
        assert!(
            ["9f86d081884c7d659a2f", "/k3/Qx+7LmZp0RtYv2BnWg==", "eyJhbGciOiJ9.e30.x"].into_iter().all(looks_secret)
        );
    }

    #[test]
    fn encodings_are_detected_from_their_first_bytes() {
        for text in ["a = \"é🙂\"", "\u{feff}a = \"é🙂\""] {
            let wide = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
            for bytes in [text.into(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                assert_eq!(decode(&bytes).unwrap(), "a = \"é🙂\"");
            }
        }
        assert_eq!(decode(b"a\ncaf\xe9"), Err(Error::NotUtf8(2)));
        assert_eq!(decode(b"\xff\xfea\0b"), Err(Error::NotUtf16));
        assert_eq!(decode(b"\xff\xfe\0\xd8"), Err(Error::NotUtf16));
        assert_eq!(decode(b"\xff\xfe\0\0a\0\0\0"), Err(Error::Utf32));
    }

    #[test]
    fn comments_of_other_formats_are_named() {
        for line in ["// a", "\"a\": 1, /* b */"] {
            assert_eq!(Stray::in_syntax(line), Some(Stray::Comment));
        }
        assert_eq!(Stray::in_syntax("\" //\" = http://a"), None);
    }

    #[test]
    fn characters_in_strings_and_comments_are_not_strays() {
        assert_eq!(Stray::in_syntax("a = \"\\\"\u{a0}\" '“' # ”"), None);
        assert_eq!(Stray::in_syntax("a = \"“\"\u{a0}"), Some(Stray::Space('\u{a0}')));
    }
}
