//! What may be wrong with a copy of a shard that a node salvaged for a backup.

use serde::{Deserialize, Serialize};

/// The worst flaw of a salvaged copy: one that a node made from whatever rows it had, even if it could not reach the other replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Flaw {
    /// The node had not compared its copy with a majority yet.
    Behind,
    /// It may hold a part of a transaction.
    Torn,
    /// The file is damaged or gone. A flaw that only a later version knows is read as this.
    #[serde(other)]
    Damaged,
}

impl Flaw {
    /// The HTTP header that carries it.
    #[doc(hidden)]
    pub const HEADER: &str = "outrigger-flaw";

    #[doc(hidden)]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Behind => "behind",
            Self::Torn => "torn",
            Self::Damaged => "damaged",
        }
    }

    /// Parses the value of the header. An unknown name counts as `Damaged`.
    #[doc(hidden)]
    pub fn from_name(name: &[u8]) -> Self {
        [Self::Behind, Self::Torn].into_iter().find(|flaw| flaw.as_str().as_bytes() == name).unwrap_or(Self::Damaged)
    }
}

impl std::fmt::Display for Flaw {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Behind => "the node had not caught up, so it may lack rows",
            Self::Torn => "the node was catching up, so it may lack rows and hold a part of a transaction",
            Self::Damaged => {
                "its file is damaged or gone, so rows may be missing or wrong, and it may hold a part of a transaction"
            }
        })
    }
}
