//! A value: its bytes, its type, and when it expires.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::time::Duration;

use bytes::Bytes;
use serde::de::{Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Ballot, InvalidInput, KeyspaceEvents, Kind, ValueType};

/// When a value expires, in Unix nanoseconds: from then on its key counts as absent.
///
/// In a Paxos round, the current time is taken from the round's ballot ([`super::Ballot::nanos`]), so replicas agree on what had
/// expired, whatever their clocks show.
///
/// Serialized like a version: as a string in text formats, since JSON readers round such large numbers.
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
    /// The expiry at this Unix time in milliseconds, as Redis counts it. Saturates if that is out of range.
    #[must_use]
    pub fn at_millis(millis: i64) -> Self {
        Self(millis.saturating_mul(1_000_000))
    }

    /// The expiry in Unix milliseconds, rounded down.
    #[must_use]
    pub fn millis(self) -> i64 {
        self.0.div_euclid(1_000_000)
    }

    /// The time left after `time`, which is in Unix nanoseconds. At least one nanosecond.
    #[must_use]
    pub fn after(self, time: i64) -> Duration {
        Duration::from_nanos(u64::try_from(self.0.saturating_sub(time)).unwrap_or_default().max(1))
    }

    /// Whether this expiry has been reached at `time`, in Unix nanoseconds.
    #[must_use]
    pub fn is_past(self, time: i64) -> bool {
        self.0 <= time
    }
}

/// What a value that never expires has in place of an expiry. An expiry at this very time, in the year 1677, is moved by a nanosecond.
const NEVER: i64 = i64::MIN;

/// A value: bytes of some [type](Kind), never looked into except by the read-modify-write commands. It may expire.
#[derive(Clone)]
pub struct Value {
    bytes: Bytes,
    /// An `Option<Expiry>`, with `NEVER` for none, so that the other fields fit into the space of its tag.
    expires_at: i64,
    kind: ValueType,
    /// The Redis keyspace events that led to this version. Equality ignores them.
    keyspace_events: KeyspaceEvents,
}

impl Default for Value {
    fn default() -> Self {
        Bytes::new().into()
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        (self.kind, self.expires(), &self.bytes) == (other.kind, other.expires(), &other.bytes)
    }
}

impl Eq for Value {}

impl Hash for Value {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.bytes, self.expires()).hash(state);
    }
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

    /// When it expires. `None` if it never does.
    #[must_use]
    pub fn expires(&self) -> Option<Expiry> {
        (self.expires_at != NEVER).then_some(Expiry(self.expires_at))
    }

    /// The same value with this expiry.
    #[must_use]
    pub fn expiring(self, expires: Option<Expiry>) -> Self {
        Self { expires_at: expires.map_or(NEVER, |Expiry(nanos)| nanos.max(NEVER + 1)), ..self }
    }

    /// Its type.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind.kind()
    }

    /// Whether it is a stream, whose [`Value::kind`] is that of a list.
    #[must_use]
    pub fn is_stream(&self) -> bool {
        self.kind == ValueType::Stream
    }

    /// Its type as a node stores it. Unlike `kind`, it tells a stream from a list.
    #[must_use]
    #[doc(hidden)]
    pub fn value_type(&self) -> ValueType {
        self.kind
    }

    /// Whether it is of another type than string.
    #[must_use]
    pub fn is_collection(&self) -> bool {
        !self.kind.is_string()
    }

    /// The first byte of a collection whose elements are stored in pages.
    #[doc(hidden)]
    pub const PAGED_FORMAT: u8 = 2;

    /// The first byte with which a node stores a small hash whose fields expire.
    pub const EXPIRING_FLAT_FORMAT: u8 = 3;
    /// The same for a hash that is stored in pages.
    pub const EXPIRING_PAGED_FORMAT: u8 = 4;

    /// Whether it is the head of a collection in pages, as a node stores it.
    #[must_use]
    #[doc(hidden)]
    pub fn is_paged(&self) -> bool {
        self.is_collection() && matches!(self.bytes.first(), Some(&(Self::PAGED_FORMAT | Self::EXPIRING_PAGED_FORMAT)))
    }

    /// The same bytes as a value of this type, whose encoding they have to be in.
    #[must_use]
    #[doc(hidden)]
    pub fn with_type(self, kind: ValueType) -> Self {
        Self { kind, ..self }
    }

    #[must_use]
    #[doc(hidden)]
    pub fn keyspace_events(&self) -> KeyspaceEvents {
        self.keyspace_events
    }

    /// The same value with these causes. A string that was simply set needs none.
    #[must_use]
    #[doc(hidden)]
    pub fn with_keyspace_events(self, causes: KeyspaceEvents) -> Self {
        Self { keyspace_events: causes, ..self }
    }

    /// Whether it has expired at `time`, in Unix nanoseconds.
    #[must_use]
    pub fn has_expired(&self, time: i64) -> bool {
        self.expires().is_some_and(|expires| expires.is_past(time))
    }
}

impl From<Bytes> for Value {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, expires_at: NEVER, kind: ValueType::String, keyspace_events: KeyspaceEvents::default() }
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
        if self.is_collection() {
            write!(f, "{} ", self.kind)?;
        }
        if self.bytes.len() <= 64 {
            write!(f, "b\"{}\"", self.bytes.escape_ascii())?;
        } else {
            write!(f, "<{} bytes>", self.bytes.len())?;
        }
        self.expires().map_or(Ok(()), |Expiry(nanos)| write!(f, " until {nanos}"))
    }
}

/// A string that never expires is serialized as its bytes alone, as in builds without expiry. Any other string is a pair. A collection is a
/// map from its type to the rest. Builds without collections cannot decode that, and so never mistake it for a string.
/// A string with keyspace events is such a map too. Releases up to 0.4.0 read it, and drop the events.
impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.expires() {
            expires if self.is_collection() || !self.keyspace_events.is_empty() => {
                serializer.collect_map([(self.kind, (&self.bytes, expires, self.keyspace_events))])
            }
            None => self.bytes.serialize(serializer),
            Some(expires) => (&self.bytes, expires).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ValueForms;

        impl<'de> Visitor<'de> for ValueForms {
            type Value = Value;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes, bytes and when they expire, or a collection")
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
                Ok(Value::from(bytes).expiring(Some(expires)))
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
                let entry = map.next_entry::<ValueType, (Bytes, Option<Expiry>, KeyspaceEvents)>()?;
                let (kind, (bytes, expires, causes)) = entry.ok_or_else(|| A::Error::custom("want a type"))?;
                Ok(Value::from(bytes).with_type(kind).expiring(expires).with_keyspace_events(causes))
            }
        }

        deserializer.deserialize_any(ValueForms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_without_expiry_is_serialized_as_plain_bytes() {
        let (plain, expiring) = (Value::from("v"), Value::from("v").expiring(Some(Expiry(1 << 60))));
        let written = |value: &Value| rmp_serde::to_vec_named(value).unwrap();
        assert_eq!(written(&plain), rmp_serde::to_vec_named(&Bytes::from_static(b"v")).unwrap());
        for value in [plain, expiring] {
            assert_eq!(rmp_serde::from_slice::<Value>(&written(&value)).unwrap(), value);
        }
        // A truncated pair is refused, and so is an array that has the bytes but no expiry.
        assert!(rmp_serde::from_slice::<Value>(&written(&Value::from("v").expiring(Some(Expiry(7))))[..3]).is_err());
        assert!(rmp_serde::from_slice::<Value>(b"\x91\xc4\x01v").is_err(), "half a pair");
    }

    #[test]
    fn a_collection_keeps_its_type_and_takes_no_more_memory() {
        let hash = Value::from("v").with_type(ValueType::Hash);
        // In MessagePack: `{"hash": [bytes "v", no expiry, no causes]}`.
        assert_eq!(rmp_serde::to_vec_named(&hash).unwrap(), b"\x81\xa4hash\x93\xc4\x01v\xc0\x00");
        assert_ne!(hash, Value::from("v"));
        let caused = hash.clone().with_keyspace_events(KeyspaceEvents::default().with("hset"));
        // Equality ignores causes, so that a row that is read back from its file, without them, equals the one that was written.
        assert_eq!(caused, hash, "a row that was read from its file is the same record");
        let expiring = caused.expiring(Some(Expiry(0)));
        let read: Value = rmp_serde::from_slice(&rmp_serde::to_vec_named(&expiring).unwrap()).unwrap();
        assert_eq!((read.keyspace_events(), &read), (expiring.keyspace_events(), &expiring));
        // The type and the causes fit into padding.
        assert_eq!(size_of::<Option<Value>>(), size_of::<(Bytes, Option<Expiry>)>());
    }
}
