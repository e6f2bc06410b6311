//! A one-to-one encoding of Redis keys, which are arbitrary bytes, as shard keys, which are non-empty text without NUL. Pure.
//!
//! Almost every key is stored as it is. The others are escaped with a special character, the [`MARK`], shown here as `%`:
//!
//! | Redis key | example | stored as |
//! | --- | --- | --- |
//! | ordinary text | `user:1` | `user:1` |
//! | empty | | `%empty` |
//! | with a NUL or invalid UTF-8 | `a\xffb` | `a%ffb` |
//! | text that looks like an escaped key | `a%ffb` | `a%ffb%` |
//! | such text, followed by marks | `a%ffb%` | `a%ffb%%` |
//!
//! In the third row, each byte that text cannot hold becomes a mark and two hexadecimal digits, and so does each byte of a mark.
//! The last two rows get one more mark at the end, because each would otherwise collide with the row above it.

use std::borrow::Cow;

use crate::types::{InvalidInput, KEY_BYTES_LIMIT, Key};

/// A noncharacter, which Unicode keeps for a program's internal use.
const MARK: char = '\u{fdd0}';
/// The encoding of the empty key. Client libraries send that key for a prefix that is not set.
const EMPTY: &str = "\u{fdd0}empty";

/// The key that is stored for `bytes`. The encoded key may have up to `max` bytes.
pub fn encode_key(bytes: &[u8], max: usize) -> Result<Key, InvalidInput> {
    match Key::parse_bytes(bytes, max) {
        // Valid text that looks like an escaped key.
        Ok(key) if unescape(key.as_str()).is_some() => Key::parse_bytes(format!("{key}{MARK}").as_bytes(), max),
        Err(InvalidInput::KeyNotUtf8 | InvalidInput::KeyHasNul) => Key::parse_bytes(escape(bytes).as_bytes(), max),
        Err(InvalidInput::EmptyKey) => Key::parse_bytes(EMPTY.as_bytes(), max),
        parsed => parsed,
    }
}

/// The key under which `bytes` are looked for. It may exceed this node's `key_size_max`, since another node may allow more. If no node
/// can, it is a placeholder of the greatest length, with enough of the beginning to name the same namespace.
pub(super) fn encode_for_lookup(bytes: &[u8]) -> Result<Key, InvalidInput> {
    const KEPT_BYTES: usize = 256;
    encode_key(bytes, KEY_BYTES_LIMIT).or_else(|_| {
        let kept = encoded_prefix(bytes.get(..KEPT_BYTES).unwrap_or(bytes));
        Key::parse(&[kept, &MARK.to_string().repeat((KEY_BYTES_LIMIT - kept.len()) / MARK.len_utf8())].concat())
    })
}

/// Undoes [`encode_key`].
pub(super) fn decode_key(key: &Key) -> Cow<'_, [u8]> {
    let text = key.as_str();
    let Some(unescaped) = unescape(text) else { return text.as_bytes().into() };
    match text.strip_suffix(MARK) {
        // Text that only looks like an escaped key, and has got one more mark for that.
        Some(original) => original.as_bytes().into(),
        None => unescaped.into(),
    }
}

/// The common prefix of the stored keys of all Redis keys that begin with `literal`.
pub(super) fn encoded_prefix(literal: &[u8]) -> &str {
    literal.utf8_chunks().next().and_then(|chunk| chunk.valid().split(['\0', MARK]).next()).unwrap_or_default()
}

/// Escapes the bytes that a stored key cannot hold.
fn escape(bytes: &[u8]) -> String {
    let push_escaped = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            text.push(MARK);
            text.extend([byte >> 4, byte & 0xf].into_iter().filter_map(|digit| char::from_digit(digit.into(), 16)));
        }
    };
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\0' | MARK => push_escaped(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => text.push(character),
            }
        }
        push_escaped(&mut text, chunk.invalid());
    }
    text
}

/// The bytes that `text` stands for, if it is an escaped key. Marks at its end are ignored. `None` for ordinary text.
fn unescape(text: &str) -> Option<Vec<u8>> {
    if text.is_ascii() {
        return None;
    }
    let text = text.trim_end_matches(MARK);
    if text == EMPTY {
        return Some(Vec::new());
    }
    let (plain, rest) = text.split_once(MARK)?;
    let mut bytes = plain.as_bytes().to_vec();
    for after_mark in rest.split(MARK) {
        let (digits, plain) = after_mark.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(plain.as_bytes());
    }
    // It counts as escaped only if `encode_key` would have produced exactly this text from these bytes.
    let is_text = !bytes.contains(&0) && str::from_utf8(&bytes).is_ok();
    (!is_text && escape(&bytes) == text).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every sequence of up to five fragments that are special to the encoding. Each must survive a round trip, in both directions,
    /// and `encoded_prefix` must hold for each of its prefixes.
    #[test]
    fn keys_and_bytes_are_one_to_one() {
        let fragments: [&[u8]; 10] =
            [b"", b"empty", b"\0", b"\xff", b"\xc3", b"\xa4", b"00", b"ff", b"41", "\u{fdd0}".as_bytes()];
        let mut all = vec![Vec::new()];
        for _ in 0..5 {
            all = all.iter().flat_map(|head| fragments.map(|fragment| [head, fragment].concat())).collect();
            for bytes in &all {
                let key = encode_key(bytes, 100).unwrap();
                assert_eq!(*decode_key(&key), **bytes);
                assert!((0..=bytes.len()).all(|end| key.as_str().starts_with(encoded_prefix(&bytes[..end]))));
                if let Ok(stored) = Key::parse_bytes(bytes, 100) {
                    assert_eq!(encode_key(&decode_key(&stored), 100).unwrap(), stored);
                    assert!(stored == key || stored.as_str().contains(MARK));
                }
            }
        }
    }
}
