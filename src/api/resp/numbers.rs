//! Formats and parses scores and Lua numbers, in text and in binary, as Redis and the C library do. Pure.

use rustc_apfloat::ieee::Double;
use rustc_apfloat::{Float as _, Round};

/// Up to this magnitude, Redis writes an integer with all its digits.
const INTEGER_MAX: f64 = (1_u64 << 62) as f64;

/// The shortest digits that identify the number uniquely, as Redis 7.2 writes them.
pub(super) fn format_shortest(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() <= INTEGER_MAX {
        // Formatting an `i64` is much faster, but would lose the sign of -0.
        return if number == 0.0 { number.to_string() } else { (number as i64).to_string() };
    }
    let text = format!("{number:e}");
    let Some((digits, exponent)) = mantissa_and_exponent(&text) else { return text.to_lowercase() };
    let count = i32::try_from(digits.bytes().filter(u8::is_ascii_digit).count()).unwrap_or(i32::MAX);
    // The number is its digits, read as an integer, times 10^shift. The thresholds for using an exponent are those of Redis.
    let shift = exponent - count + 1;
    let is_plain = if shift >= 0 { exponent < count + 7 } else { shift > -7 || exponent.abs() < 4 };
    if is_plain { number.to_string() } else { format!("{digits}e{exponent:+}") }
}

/// At most `precision` digits, as C's `%g` writes them.
pub(super) fn format_rounded(number: f64, precision: usize) -> String {
    fn trimmed(digits: &str) -> &str {
        if digits.contains('.') { digits.trim_end_matches('0').trim_end_matches('.') } else { digits }
    }
    let decimals = precision.saturating_sub(1);
    let text = format!("{number:.decimals$e}");
    let Some((digits, exponent)) = mantissa_and_exponent(&text) else { return text.to_lowercase() };
    // As in C: no exponent is written if it is at least -4 and less than `precision`.
    match decimals.checked_add_signed(-exponent as isize) {
        Some(decimals) if exponent >= -4 => trimmed(&format!("{number:.decimals$}")).to_owned(),
        _ => format!("{}e{exponent:+03}", trimmed(digits)),
    }
}

/// The digits and the exponent of what `{:e}` wrote. `None` if the number is not finite.
fn mantissa_and_exponent(text: &str) -> Option<(&str, i32)> {
    let (digits, exponent) = text.split_once('e')?;
    Some((digits, exponent.parse().ok()?))
}

/// Whether `text` begins with `word`, in upper or lower case.
pub(super) fn starts_with_ignore_case(text: &[u8], word: &str) -> bool {
    text.get(..word.len()).is_some_and(|head| head.eq_ignore_ascii_case(word.as_bytes()))
}

/// The number at the start of a text and its length in bytes, as C's `strtod` parses it.
pub(super) fn parse_float_prefix(text: &[u8]) -> Option<(f64, usize)> {
    match text {
        [b'-', rest @ ..] => parse_unsigned_float_prefix(rest).map(|(number, length)| (-number, length + 1)),
        [b'+', rest @ ..] => parse_unsigned_float_prefix(rest).map(|(number, length)| (number, length + 1)),
        _ => parse_unsigned_float_prefix(text),
    }
}

/// Like `parse_float_prefix`, for a text without a sign.
fn parse_unsigned_float_prefix(text: &[u8]) -> Option<(f64, usize)> {
    let words = [("infinity", f64::INFINITY), ("inf", f64::INFINITY), ("nan", f64::NAN)];
    if let Some((word, number)) = words.into_iter().find(|(word, _)| starts_with_ignore_case(text, word)) {
        return Some((number, word.len()));
    }
    if starts_with_ignore_case(text, "0x")
        && let Some(digits) = numeral_prefix(text.get(2..)?, 16, b'p')
    {
        let exponent = if digits.contains(['p', 'P']) { "" } else { "p0" };
        let number = Double::from_str_r(&format!("0x{digits}{exponent}"), Round::NearestTiesToEven).ok()?.value;
        return Some((f64::from_bits(u64::try_from(number.to_bits()).ok()?), digits.len() + 2));
    }
    let digits = numeral_prefix(text, 10, b'e')?;
    Some((digits.parse().ok()?, digits.len()))
}

/// The digits at the start of a text, including their point and the exponent after `exponent_letter`.
fn numeral_prefix(text: &[u8], radix: u32, exponent_letter: u8) -> Option<&str> {
    let digits = |from, radix| text.iter().skip(from).take_while(|byte| char::from(**byte).is_digit(radix)).count();
    let whole = digits(0, radix);
    let fraction = (text.get(whole) == Some(&b'.')).then(|| digits(whole + 1, radix));
    if whole + fraction.unwrap_or(0) == 0 {
        return None;
    }
    let mut end = whole + fraction.map_or(0, |count| count + 1);
    if text.get(end).is_some_and(|byte| byte.eq_ignore_ascii_case(&exponent_letter)) {
        let from = end + 1 + usize::from(matches!(text.get(end + 1), Some(b'+' | b'-')));
        if let count @ 1.. = digits(from, 10) {
            end = from + count;
        }
    }
    std::str::from_utf8(text.get(..end)?).ok()
}

/// The lowest 64 bits of a big-endian number.
pub(super) fn unsigned(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// A big-endian number in two's complement.
pub(super) fn signed(bytes: &[u8]) -> i64 {
    let sign = -i64::from(matches!(bytes, [0x80..=0xff, ..]));
    bytes.iter().fold(sign, |number, byte| number << 8 | i64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_as_redis_writes_them() {
        for (number, text) in [
            (0.1, "0.1"),
            (-1.5, "-1.5"),
            (3.0, "3"),
            (1e21, "1e+21"),
            (123_456_789_012_345_680_000.0, "123456789012345680000"),
            (1e-7, "1e-7"),
            (0.000_125, "0.000125"),
            (0.000_012_5, "1.25e-5"),
            (1.0 / 3.0, "0.3333333333333333"),
            (f64::INFINITY, "inf"),
        ] {
            assert_eq!(format_shortest(number), text);
        }
    }
}
