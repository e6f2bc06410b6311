//! The basic types that all modules share: names, keys, values, versions.
//!
//! Names and keys from outside are checked once, when they are parsed. Cloning any of these types is cheap: all are numbers, short inline
//! strings, or reference-counted.
//!
//! This file has the names, keys and ids. `ballot` has versions, `value` and `kind` values and their types, `causes` the Redis keyspace
//! events of a write, and `flaw` what may be wrong with a salvaged backup.

#![forbid(unsafe_code)]

mod ballot;
mod causes;
mod field_times;
mod flaw;
mod kind;
mod map;
#[doc(hidden)]
pub mod messagepack;
mod value;

use std::fmt;
use std::hash::{Hash, Hasher};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use smol_str::SmolStr;

#[doc(hidden)]
pub use ballot::RoundKind;
pub use ballot::{Ballot, Slot};
pub use causes::KeyspaceEvents;
pub use field_times::FieldTimes;
pub use flaw::Flaw;
pub use kind::{Kind, ValueType};
pub use map::{KeyMap, Seeded};
pub use value::{Expiry, Value};

/// The organisation that stands for "none": the directory name of the empty org.
pub const SENTINEL_ORG: &str = "_";
/// How the status names a change that moves a shard to other replicas: this, then the shard.
#[doc(hidden)]
pub const MOVE: &str = "move ";
/// The longest org, namespace or node name, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// The longest key any configuration may allow, in bytes.
pub const KEY_BYTES_LIMIT: usize = 64 * 1024;
/// The longest name of an internal key, in bytes.
const INTERNAL_BYTES_MAX: usize = 64;
/// The largest value any configuration may allow, in bytes.
pub const VALUE_BYTES_LIMIT: usize = 64 * 1024 * 1024;

/// Why a name, key or value was refused. Nothing was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidInput {
    /// An org, namespace or node name that could not be a file name.
    #[error(
        "{what} {name:?} is not a name: want 1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 . _ @ - and a letter or digit first"
    )]
    Name {
        /// Which kind of name was parsed.
        what: &'static str,
        /// What was given, shortened to fit a log line.
        name: String,
    },
    /// The org is reserved for the cluster's own data.
    #[error("org {SYSTEM_ORG:?} is the cluster's own; choose another name")]
    Reserved,
    /// A key of no bytes.
    #[error("the key is empty")]
    EmptyKey,
    /// Keys are text: the shard's column is `TEXT`.
    #[error("the key is not valid UTF-8")]
    KeyNotUtf8,
    /// The key holds a NUL, at which SQLite's own text functions would cut it.
    #[error("the key holds a NUL byte")]
    KeyHasNul,
    /// The key is longer than `key_size_max`.
    #[error("the key has {bytes} bytes, more than key_size_max = {max}")]
    KeyTooLarge {
        /// Size given, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The value is larger than `value_size_max`.
    #[error("the value has {bytes} bytes, more than value_size_max = {max}")]
    ValueTooLarge {
        /// Size given, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        max: usize,
    },
}

impl InvalidInput {
    /// True if the input was well-formed and only too large.
    #[must_use]
    pub fn is_too_large(&self) -> bool {
        matches!(self, Self::KeyTooLarge { .. } | Self::ValueTooLarge { .. })
    }
}

fn is_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    name.len() <= NAME_BYTES_MAX
        && bytes.next().is_some_and(|first| first.is_ascii_alphanumeric())
        && bytes.all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'@' | b'-'))
}

fn parse_name(what: &'static str, name: &str) -> Result<SmolStr, InvalidInput> {
    if is_name(name) {
        return Ok(SmolStr::new(name));
    }
    Err(InvalidInput::Name { what, name: name.chars().take(NAME_BYTES_MAX + 1).collect() })
}

/// Parses a string without copying it first: every message between nodes has several.
struct Parse<T>(fn(&str) -> Result<T, InvalidInput>);

impl<T> de::Visitor<'_> for Parse<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        (self.0)(text).map_err(E::custom)
    }
}

// Implements the common traits of a name or key. `$read` is the parser that deserialization uses.
macro_rules! text_type {
    ($name:ident, $read:ident) => {
        impl $name {
            /// The text itself.
            #[must_use]
            #[inline]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self.0.as_str(), f)
            }
        }
        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
        impl From<$name> for String {
            fn from(text: $name) -> Self {
                text.0.into()
            }
        }
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_str(Parse($name::$read))
            }
        }
    };
}

/// An organisation: the first level of tenancy, a directory on disk. The empty name is the sentinel `_`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Org(SmolStr);
text_type!(Org, of_any);

impl Org {
    /// Parses a name that a client gave; `""` and `"_"` both mean the sentinel org.
    pub fn parse(name: &str) -> Result<Self, InvalidInput> {
        if name == SYSTEM_ORG {
            return Err(InvalidInput::Reserved);
        }
        Self::of_any(name)
    }

    /// Parses a name from a node or a directory, which may also be the system org.
    pub fn of_any(name: &str) -> Result<Self, InvalidInput> {
        if name.is_empty() || name == SENTINEL_ORG {
            return Ok(Self::sentinel());
        }
        parse_name("org", name).map(Self)
    }

    /// The org of clients that name none.
    #[must_use]
    pub fn sentinel() -> Self {
        Self(SmolStr::new(SENTINEL_ORG))
    }
}

/// A namespace: the second level of tenancy, one SQLite file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Namespace(SmolStr);
text_type!(Namespace, parse);

impl Namespace {
    /// Parses a name.
    pub fn parse(name: &str) -> Result<Self, InvalidInput> {
        parse_name("namespace", name).map(Self)
    }

    /// The namespace of clients that name none: `default`.
    #[must_use]
    pub fn default_name() -> Self {
        Self(SmolStr::new("default"))
    }
}

/// A node's name, unique in its cluster; in Kubernetes the pod's.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(SmolStr);
text_type!(NodeId, parse);

impl NodeId {
    /// Parses a name.
    pub fn parse(name: &str) -> Result<Self, InvalidInput> {
        parse_name("node", name).map(Self)
    }
}

/// One (org, namespace): the unit of storage.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShardId {
    /// The org.
    #[serde(rename = "o")]
    pub org: Org,
    /// The namespace within it.
    #[serde(rename = "n")]
    pub namespace: Namespace,
}

impl ShardId {
    /// Parses both names; an empty org is the sentinel.
    pub fn parse(org: &str, namespace: &str) -> Result<Self, InvalidInput> {
        Ok(Self { org: Org::parse(org)?, namespace: Namespace::parse(namespace)? })
    }
}

/// Inlined, and without a terminator after each name: a write looks its shard up some forty times.
impl Hash for ShardId {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        let (org, namespace) = (self.org.0.as_bytes(), self.namespace.0.as_bytes());
        // Both lengths in one number, so that `ab/c` and `a/bc` differ.
        state.write_usize(org.len() * (NAME_BYTES_MAX + 1) + namespace.len());
        state.write(org);
        state.write(namespace);
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.org, self.namespace)
    }
}

impl fmt::Debug for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A key inside a shard: non-empty UTF-8 without NUL. Ordered by bytes, as SQLite's `BINARY` collation orders `TEXT`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(SmolStr);
text_type!(Key, parse_stored);

impl Key {
    /// Checks everything but the configured size.
    pub fn parse(key: &str) -> Result<Self, InvalidInput> {
        Self::check_length(key.len(), KEY_BYTES_LIMIT)?;
        Self::without_nul(key)
    }

    /// Parses a key from a node or a file, which may also be an internal key.
    #[doc(hidden)]
    pub fn parse_stored(key: &str) -> Result<Self, InvalidInput> {
        let is_plain = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.');
        match key.as_bytes() {
            [0, name @ ..] if (1..=INTERNAL_BYTES_MAX).contains(&name.len()) && name.iter().all(is_plain) => {
                Ok(Self(SmolStr::new(key)))
            }
            _ => Self::parse(key),
        }
    }

    /// The key of an internal row of a shard: a NUL, which no client's key can contain, followed by `name`. The name has up to
    /// 64 lower-case letters, digits and dots, which the caller must ensure.
    #[must_use]
    #[doc(hidden)]
    pub fn internal(name: fmt::Arguments<'_>) -> Self {
        Self(smol_str::format_smolstr!("\0{name}"))
    }

    /// Whether clients must not see it.
    #[must_use]
    #[doc(hidden)]
    pub fn is_internal(&self) -> bool {
        self.0.starts_with('\0')
    }

    /// The key of the cluster's configuration in the system shard.
    #[must_use]
    pub fn configuration() -> Self {
        Self(SmolStr::new("configuration"))
    }

    /// Checks raw bytes from a client against `max`, the configured `key_size_max` in bytes.
    pub fn parse_bytes(key: &[u8], max: usize) -> Result<Self, InvalidInput> {
        Self::check_length(key.len(), max)?;
        Self::without_nul(std::str::from_utf8(key).map_err(|_| InvalidInput::KeyNotUtf8)?)
    }

    fn check_length(bytes: usize, max: usize) -> Result<(), InvalidInput> {
        match bytes {
            0 => Err(InvalidInput::EmptyKey),
            _ if bytes > max => Err(InvalidInput::KeyTooLarge { bytes, max }),
            _ => Ok(()),
        }
    }

    fn without_nul(text: &str) -> Result<Self, InvalidInput> {
        if text.contains('\0') {
            return Err(InvalidInput::KeyHasNul);
        }
        Ok(Self(SmolStr::new(text)))
    }
}

/// The org of the cluster's own data. No client reads or writes it.
pub const SYSTEM_ORG: &str = "outrigger.system";
/// Its only namespace.
const SYSTEM_NAMESPACE: &str = "cluster";

impl ShardId {
    /// The shard of the cluster's own data: its configuration.
    #[must_use]
    pub fn system() -> Self {
        Self { org: Org(SYSTEM_ORG.into()), namespace: Namespace(SYSTEM_NAMESPACE.into()) }
    }

    /// True for a shard that no client may touch.
    #[must_use]
    pub fn is_system(&self) -> bool {
        self.org.as_str() == SYSTEM_ORG
    }
}

/// The id of a data directory, drawn at random when the directory is created. To the protocol, a node whose disk was
/// lost or rolled back is another node, and its peers notice that by this id. Written as 16 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct StorageId(pub u64);

impl fmt::Display for StorageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for StorageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl From<StorageId> for String {
    fn from(id: StorageId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for StorageId {
    type Error = std::num::ParseIntError;
    fn try_from(text: String) -> Result<Self, Self::Error> {
        u64::from_str_radix(&text, 16).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_leave_their_directory() {
        for good in ["a", "A9", "team@example.com", "x-1_y.z", &"n".repeat(128)] {
            assert!(Namespace::parse(good).is_ok(), "{good}");
        }
        for bad in ["", ".", "..", "../x", "a/b", "-a", "_", "a b", "é", "a\0", &"n".repeat(129)] {
            assert!(Namespace::parse(bad).is_err(), "{bad}");
        }
        assert_eq!(Org::parse("").unwrap(), Org::parse("_").unwrap());
    }

    #[test]
    fn keys_are_text_of_bounded_size() {
        assert!(Key::parse_bytes(b"\xc3\xbf", 16).is_ok());
        assert_eq!(Key::parse_bytes(b"\xff", 16), Err(InvalidInput::KeyNotUtf8));
        assert_eq!(Key::parse_bytes(b"", 16), Err(InvalidInput::EmptyKey));
        assert_eq!(Key::parse_bytes(b"a\0b", 16), Err(InvalidInput::KeyHasNul));
        assert!(Key::parse_bytes(&[b'k'; 17], 16).unwrap_err().is_too_large());
    }
}
