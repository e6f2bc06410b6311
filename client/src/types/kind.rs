//! The types of values.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The type of a value. All but strings are *collections*, which Redis clients write.
///
/// Programs match on these five, so there will be no more. A stream counts as a [`Kind::List`], and [`Value::is_stream`](super::Value::is_stream),
/// and the client's `Shape` and `Described` tell the two apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Any bytes.
    #[default]
    String,
    /// Fields with a value each.
    Hash,
    /// Elements in the order that they were given.
    List,
    /// Members, each once.
    Set,
    /// Members in the order of their scores.
    #[serde(rename = "zset")]
    SortedSet,
}

impl Kind {
    /// Its name in Redis, in HTTP and in a shard file.
    #[must_use]
    pub fn name(self) -> &'static str {
        ValueType::from(self).name()
    }

    /// The type of this name, in upper or lower case.
    #[must_use]
    pub fn named(name: &[u8]) -> Option<Self> {
        ValueType::from_name(name).filter(|named| *named != ValueType::Stream).map(ValueType::kind)
    }

    /// Whether it is a string, and not a collection.
    #[must_use]
    pub fn is_string(&self) -> bool {
        *self == Self::String
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The types that a node knows: those of [`Kind`], and streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[doc(hidden)]
pub enum ValueType {
    #[default]
    String,
    Hash,
    List,
    Set,
    #[serde(rename = "zset")]
    SortedSet,
    Stream,
}

impl ValueType {
    /// Its name in Redis, in HTTP and in a shard file.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }

    /// The type of this name, in upper or lower case.
    #[must_use]
    pub fn from_name(name: &[u8]) -> Option<Self> {
        let all = [Self::String, Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream];
        all.into_iter().find(|kind| name.eq_ignore_ascii_case(kind.name().as_bytes()))
    }

    #[must_use]
    pub fn is_string(&self) -> bool {
        *self == Self::String
    }

    /// The kind that programs see. A stream counts as a list.
    #[must_use]
    pub fn kind(self) -> Kind {
        match self {
            Self::String => Kind::String,
            Self::Hash => Kind::Hash,
            Self::List | Self::Stream => Kind::List,
            Self::Set => Kind::Set,
            Self::SortedSet => Kind::SortedSet,
        }
    }
}

impl From<Kind> for ValueType {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::String => Self::String,
            Kind::Hash => Self::Hash,
            Kind::List => Self::List,
            Kind::Set => Self::Set,
            Kind::SortedSet => Self::SortedSet,
        }
    }
}

impl fmt::Display for ValueType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
