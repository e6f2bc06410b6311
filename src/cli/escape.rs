//! Escapes keys and values for display. They are untrusted, so a terminal must not interpret control characters in them.

use std::fmt::{Display, Write as _};

/// Whether a terminal may act on the character instead of showing it: a control character, a line separator, or a character that changes
/// the direction of text (Unicode's `Bidi_Control`).
fn is_terminal_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The text on one line, with escapes such as `\n` and `\u{202e}`.
pub(super) fn one_line(text: &str) -> String {
    escaped(text, |out, c| out.extend(c.escape_default()))
}

/// The JSON text, with such characters as JSON escapes like `\u202e`. It must be compact, or its own line breaks would be escaped too.
pub(super) fn json_line(json: &impl Display) -> String {
    escaped(&json.to_string(), |out, c| {
        let _ = write!(out, "\\u{:04x}", u32::from(c));
    })
}

fn escaped(text: &str, escape: impl Fn(&mut String, char)) -> String {
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return text.to_owned();
    }
    let mut out = String::with_capacity(text.len());
    text.chars().for_each(|c| if is_terminal_control(c) { escape(&mut out, c) } else { out.push(c) });
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// U+202E in a key would reverse its row, and JSON by itself leaves DEL and U+009B unescaped.
    #[test]
    fn control_characters_are_escaped_in_text_and_json() {
        let key = "é\n\u{1b}\u{7f}\u{9b}\u{202e}\u{2067}";
        assert_eq!(one_line(key), r"é\n\u{1b}\u{7f}\u{9b}\u{202e}\u{2067}");
        let line = json_line(&serde_json::json!(key));
        assert_eq!(line, r#""é\n\u001b\u007f\u009b\u202e\u2067""#);
        assert_eq!(serde_json::from_str::<String>(&line).unwrap(), key);
    }
}
