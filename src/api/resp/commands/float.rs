//! Floating-point numbers as Redis computes with them: 80-bit extended precision, printed with 17 decimals. Pure.
//!
//! With the 64 bits of an `f64`, the sum of 0.1 and 0.2 would be 0.30000000000000004.

use std::fmt;
use std::ops::Neg;

use rustc_apfloat::ieee::X87DoubleExtended;
use rustc_apfloat::{Float as _, Round, Status, StatusAnd};

/// The longest number that Redis parses, in bytes.
const TEXT_BYTES_MAX: usize = 5 * 1024 - 1;
/// More digits than the largest number has.
const DIGITS_MAX: usize = 5_000;
/// 10 to the power of 17, the number of decimals that are printed.
const DECIMAL_SCALE: u128 = 100_000_000_000_000_000;

/// A finite or infinite number, never NaN.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
pub(super) struct Float(X87DoubleExtended);

impl Float {
    pub(super) const ZERO: Self = Self(X87DoubleExtended::ZERO);

    /// The largest finite one.
    pub(super) fn largest() -> Self {
        Self(X87DoubleExtended::largest())
    }

    /// Parses what C's `strtold` parses, except NaN, which Redis refuses.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.len() <= TEXT_BYTES_MAX)?;
        let (is_negative, number) = match text.strip_prefix('-') {
            Some(number) => (true, number),
            None => (false, text.strip_prefix('+').unwrap_or(text)),
        };
        let is_infinite = ["inf", "infinity"].iter().any(|name| number.eq_ignore_ascii_case(name));
        let number = if is_infinite { X87DoubleExtended::INFINITY } else { finite(number)? };
        Some(Self(if is_negative { -number } else { number }))
    }

    /// Whether the number is *small*: below 2^128 in magnitude, at most 39 digits before the point, so that it is quick to format.
    pub(super) fn is_small(self) -> bool {
        self.0.ilogb() < 128
    }

    /// Estimates without parsing whether a text is a small number: it is short, and has no letter, so no exponent.
    pub(super) fn looks_small(text: &[u8]) -> bool {
        text.len() <= 40 && !text.iter().any(u8::is_ascii_alphabetic)
    }

    /// The sum, unless it is infinite or NaN.
    pub(super) fn plus(self, more: Self) -> Option<Self> {
        let sum = (self.0 + more.0).value;
        sum.is_finite().then_some(Self(sum))
    }
}

impl Neg for Float {
    type Output = Self;

    fn neg(self) -> Self {
        Self(-self.0)
    }
}

/// Parses digits with an optional point and an optional exponent. After `0x` they are hexadecimal.
fn finite(text: &str) -> Option<X87DoubleExtended> {
    let (prefix, radix, mark, text) = match text.strip_prefix("0x").or(text.strip_prefix("0X")) {
        Some(text) => ("0x", 16, 'p', text),
        None => ("", 10, 'e', text),
    };
    let (digits, exponent) = text.split_once([mark, mark.to_ascii_uppercase()]).unwrap_or((text, "0"));
    let are_digits = |text: &str, radix| !text.is_empty() && text.chars().all(|digit| digit.is_digit(radix));
    let power = exponent.strip_prefix(['-', '+']).unwrap_or(exponent);
    if !are_digits(&digits.replacen('.', "", 1), radix) || !are_digits(power, 10) {
        return None;
    }
    let number = format!("{prefix}{digits}{mark}{exponent}");
    let StatusAnd { status, value } = X87DoubleExtended::from_str_r(&number, Round::NearestTiesToEven).ok()?;
    let is_out_of_range = value.is_infinite() || value.is_zero() && status.contains(Status::UNDERFLOW);
    (!is_out_of_range).then_some(value)
}

impl fmt::Display for Float {
    /// As `%.17Lf` does, without the zeros at the end.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bits = self.0.to_bits();
        // The value is significand * 2^exponent.
        let significand = bits & u128::from(u64::MAX);
        // The x87 format has 15 bits of exponent with a bias of 16,383, and 63 bits of the significand are after the point.
        let exponent = i32::try_from(bits >> 64 & 0x7fff).unwrap_or_default() - 16_383 - 63;
        // A whole number. The large precision and width make `rustc_apfloat` print all its digits, and not use scientific notation.
        if exponent >= 0 {
            return write!(f, "{:DIGITS_MAX$.DIGITS_MAX$}", self.0);
        }
        let (whole, fraction) = match exponent.unsigned_abs() {
            // Too small for any decimal.
            128.. => (0, 0),
            shift => {
                // Scale the bits after the point to 17 decimals, and round half to even.
                let fraction_mask = (1_u128 << shift) - 1;
                let scaled = (significand & fraction_mask) * DECIMAL_SCALE;
                let (floor, rest, half) = (scaled >> shift, scaled & fraction_mask, 1_u128 << (shift - 1));
                let is_up = rest > half || rest == half && floor % 2 == 1;
                (significand >> shift, floor + u128::from(is_up))
            }
        };
        let (whole, fraction) = (whole + fraction / DECIMAL_SCALE, fraction % DECIMAL_SCALE);
        let sign = if self.0.is_negative() && (whole, fraction) != (0, 0) { "-" } else { "" };
        match format!("{fraction:017}").trim_end_matches('0') {
            "" => write!(f, "{sign}{whole}"),
            decimals => write!(f, "{sign}{whole}.{decimals}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(one: &str, other: &str) -> String {
        let read = |text: &str| Float::parse(text.as_bytes()).unwrap_or_else(|| panic!("{text}"));
        read(one).plus(read(other)).map_or_else(|| "none".to_owned(), |sum| sum.to_string())
    }

    /// As redis-server 7.0 answers on x86-64.
    #[test]
    fn sums_are_those_of_redis() {
        for (one, other, expected) in [
            ("0.1", "0.2", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("1", "-1", "0"),
            ("-0.5", "0.25", "-0.25"),
            ("0", "-1e-20", "0"),
            ("0", "0.000003814697265625", "0.00000381469726562"),
            ("3", "1.123456789012345678", "4.12345678901234568"),
            ("99999999999999999999", "1", "100000000000000000000"),
            ("0x9", "-0x.8", "8.5"),
            ("inf", "1", "none"),
            ("+Infinity", "-inf", "none"),
            ("1.1e4932", "1.1e4932", "none"),
        ] {
            assert_eq!(sum(one, other), expected, "{one} + {other}");
        }
        assert_eq!(sum("1e4932", "0").len(), 4_933);
    }

    #[test]
    fn malformed_and_out_of_range_numbers_are_refused() {
        for text in [
            "",
            " 1",
            "1 ",
            "abc",
            "nan",
            "-",
            ".",
            "e5",
            "1e",
            "1e+",
            "1..2",
            "1_0",
            "1e5000",
            "1e-5000",
            "++1",
            "0x",
            "0xg",
            "0x1p",
            "0x1p99999999999",
            "0x1p-99999999999",
        ] {
            assert_eq!(Float::parse(text.as_bytes()), None, "{text:?}");
        }
        assert_eq!(Float::parse(&[b'1'; TEXT_BYTES_MAX + 1]), None);
        for text in ["1.", ".5", "+1", "-0", "007", "1E5", "0e9999", "INF", "0x1F", "0X.8p-3"] {
            assert!(Float::parse(text.as_bytes()).is_some(), "{text:?}");
        }
    }
}
