//! Detects a connection's *dialect*, HTTP or RESP (the Redis protocol), from the first bytes that its client sends. Pure.
//!
//! A `*` begins a RESP command. Otherwise the first line decides: an HTTP request line ends with its version, and any other line is an
//! inline Redis command, such as `PING`. Neither can be answered before that line has ended, so detection adds no latency.

/// The longest first line that is examined in full, in bytes.
const LINE_BYTES_MAX: usize = 8 * 1024;
/// The methods of HTTP.
const METHODS: [&[u8]; 9] = [b"GET", b"HEAD", b"PUT", b"POST", b"DELETE", b"PATCH", b"OPTIONS", b"CONNECT", b"TRACE"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Dialect {
    Http,
    Resp,
}

/// Detects the dialect, or returns `None` if more input is needed. `first` is all input so far, without leading blank lines.
pub(in crate::api) fn detect(first: &[u8]) -> Option<Dialect> {
    if first.first() == Some(&b'*') {
        return Some(Dialect::Resp);
    }
    let line = first.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n').and_then(|end| first.get(..end));
    match line {
        Some(line) => {
            let last = line.trim_ascii_end().rsplit(u8::is_ascii_whitespace).next();
            let names_version =
                last.and_then(|word| word.get(..5)).is_some_and(|word| word.eq_ignore_ascii_case(b"HTTP/"));
            Some(if names_version { Dialect::Http } else { Dialect::Resp })
        }
        None if first.len() >= LINE_BYTES_MAX => Some(guess(first)),
        None => None,
    }
}

/// Guesses the dialect from an incomplete first line: HTTP if it begins with a method and a path.
pub(super) fn guess(first: &[u8]) -> Dialect {
    let mut words = first.split(u8::is_ascii_whitespace);
    let has_method = words.next().is_some_and(|word| METHODS.contains(&word));
    let has_path = words.next().is_some_and(|word| word.starts_with(b"/"));
    if has_method && has_path { Dialect::Http } else { Dialect::Resp }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_determines_the_dialect() {
        for (first, expected) in [
            ("*", Some(Dialect::Resp)),
            ("PING\r\n", Some(Dialect::Resp)),
            ("get a\n", Some(Dialect::Resp)),
            ("GET /a\r\n", Some(Dialect::Resp)),
            ("GET HTTP/1.1/a b\r\n", Some(Dialect::Resp)),
            ("GET / HTTP/1.1\r\n", Some(Dialect::Http)),
            ("GET /v1/orgs HTTP/9.9\n", Some(Dialect::Http)),
            ("G\x01T  /a b http/1.1 \r\n", Some(Dialect::Http)),
            ("PRI * HTTP/2.0\r\n", Some(Dialect::Http)),
            ("", None),
            ("P", None),
            ("GET /v1/orgs HTTP/1.1\r", None),
        ] {
            assert_eq!(detect(first.as_bytes()), expected, "{first:?}");
        }
        let long = |line: &str| detect(format!("{line}{}", "x".repeat(LINE_BYTES_MAX)).as_bytes());
        assert_eq!(long("PUT /"), Some(Dialect::Http));
        assert_eq!([long("SET /k "), long("GET k"), long("x")], [Some(Dialect::Resp); 3]);
    }
}
