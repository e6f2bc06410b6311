//! The types of values.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The type of a value. All but strings are *collections*, which Redis clients write.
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
    /// Entries in the order of their ids, and the groups that read them.
    Stream,
}

impl Kind {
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
    pub fn named(name: &[u8]) -> Option<Self> {
        let all = [Self::String, Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream];
        all.into_iter().find(|kind| name.eq_ignore_ascii_case(kind.name().as_bytes()))
    }

    /// Whether it is no collection.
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
