//! `Op`: the put or delete that a client's update comes down to once it is evaluated. It is what replicas vote on and store.

use serde::{Deserialize, Serialize};

use crate::types::Value;

/// What a write does to its key.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Op {
    /// The key has this value from now on.
    #[serde(rename = "p")]
    Put(Value),
    /// Deletes the key and leaves a tombstone.
    #[serde(rename = "d")]
    Del,
}

impl Op {
    /// Bytes of its value.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.value().map_or(0, |value| value.as_bytes().len())
    }

    /// The value that the key has after this.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match self {
            Self::Put(value) => Some(value),
            Self::Del => None,
        }
    }
}
