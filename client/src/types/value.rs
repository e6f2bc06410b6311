//! A value, and when it expires.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Ballot, InvalidInput};

/// When a value expires, in Unix nanoseconds: from then on its key counts as absent.
///
/// The time of a round is its ballot's ([`super::Ballot::nanos`]), so replicas agree on what had expired, whatever their clocks show.
///
/// Written as versions are: where the format is text, as a string, since JSON's readers round such numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Expiry(pub i64);

impl Serialize for Expiry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Ballot(self.0).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Expiry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ballot::deserialize(deserializer).map(|Ballot(nanos)| Self(nanos))
    }
}

impl Expiry {
    /// So many milliseconds of Unix time, as Redis counts it; the end of time where that is beyond.
    #[must_use]
    pub fn at_millis(millis: i64) -> Self {
        Self(millis.saturating_mul(1_000_000))
    }

    /// The same in milliseconds, rounded down.
    #[must_use]
    pub fn millis(self) -> i64 {
        self.0.div_euclid(1_000_000)
    }

    /// How long after `time`, in Unix nanoseconds: a nanosecond at the least.
    #[must_use]
    pub fn after(self, time: i64) -> Duration {
        Duration::from_nanos(u64::try_from(self.0.saturating_sub(time)).unwrap_or_default().max(1))
    }

    /// Whether what expires then has expired at `time`, in Unix nanoseconds.
    #[must_use]
    pub fn is_past(self, time: i64) -> bool {
        self.0 <= time
    }
}

/// A value: bytes, never looked into except by the read-modify-write commands. It may expire.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Value {
    bytes: Bytes,
    expires: Option<Expiry>,
}

impl Value {
    /// Checks raw bytes from a client against `max`, the configured `value_size_max` in bytes.
    pub fn parse(value: Bytes, max: usize) -> Result<Self, InvalidInput> {
        if value.len() > max {
            return Err(InvalidInput::ValueTooLarge { bytes: value.len(), max });
        }
        Ok(value.into())
    }

    /// The bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The bytes, shared.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// When it expires; never where there is none.
    #[must_use]
    pub fn expires(&self) -> Option<Expiry> {
        self.expires
    }

    /// The same bytes, which expire then.
    #[must_use]
    pub fn expiring(self, expires: Option<Expiry>) -> Self {
        Self { expires, ..self }
    }

    /// Whether it has expired at `time`, in Unix nanoseconds.
    #[must_use]
    pub fn has_expired(&self, time: i64) -> bool {
        self.expires.is_some_and(|expires| expires.is_past(time))
    }
}

impl From<Bytes> for Value {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, expires: None }
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl From<&'static str> for Value {
    fn from(text: &'static str) -> Self {
        Bytes::from_static(text.as_bytes()).into()
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.bytes.len() <= 64 {
            write!(f, "b\"{}\"", self.bytes.escape_ascii())?;
        } else {
            write!(f, "<{} bytes>", self.bytes.len())?;
        }
        self.expires.map_or(Ok(()), |Expiry(nanos)| write!(f, " until {nanos}"))
    }
}

/// A value that never expires is its bytes alone, as it was before values could; any other is a pair.
impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.expires {
            None => self.bytes.serialize(serializer),
            Some(expires) => (&self.bytes, expires).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BytesOrPair;

        impl<'de> Visitor<'de> for BytesOrPair {
            type Value = Value;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes, or bytes and when they expire")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Value, E> {
                Ok(Bytes::copy_from_slice(bytes).into())
            }

            fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Value, E> {
                Ok(bytes.into())
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut pair: A) -> Result<Value, A::Error> {
                let missing = || A::Error::custom("want bytes and when they expire");
                let bytes: Bytes = pair.next_element()?.ok_or_else(missing)?;
                let expires = pair.next_element()?.ok_or_else(missing)?;
                Ok(Value { bytes, expires: Some(expires) })
            }
        }

        deserializer.deserialize_any(BytesOrPair)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_without_an_end_is_written_as_before() {
        let (plain, expiring) = (Value::from("v"), Value::from("v").expiring(Some(Expiry(1 << 60))));
        let written = |value: &Value| rmp_serde::to_vec_named(value).unwrap();
        assert_eq!(written(&plain), rmp_serde::to_vec_named(&Bytes::from_static(b"v")).unwrap());
        for value in [plain, expiring] {
            assert_eq!(rmp_serde::from_slice::<Value>(&written(&value)).unwrap(), value);
        }
        assert!(rmp_serde::from_slice::<Value>(&written(&Value::from("v").expiring(Some(Expiry(7))))[..3]).is_err());
        assert!(rmp_serde::from_slice::<Value>(b"\x91\xc4\x01v").is_err(), "half a pair");
    }
}
