//! What the log keeps of a pop, so that any leader can *undo* it: put back what it has taken for a client that is gone.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_types::{Expiry, Key, ShardId};
use serde::{Deserialize, Serialize};

/// Asked by the task that awaits a pop, just before it gets the reply. If it returns true, the pop is undone.
pub type IsUnwanted = Arc<dyn Fn() -> bool + Send + Sync>;

/// The key from which a pop has taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// That of the key.
    pub shard: ShardId,
    /// The pop is not undone once this key was [deleted](crate::InFlight::note_deletion).
    pub key: Key,
    /// The key's, before the pop.
    pub expiry: Option<Expiry>,
    /// The pop has taken its last element.
    pub is_emptied: bool,
}

/// The answer to a pop that can still be undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Popped {
    /// Has the elements.
    pub reply: Bytes,
    /// Where they belong.
    pub source: Source,
    /// The pop's command, while the log says that its reply is withheld. No leader sends the reply before a later entry has cleared this.
    pub(crate) withheld: Option<Bytes>,
}
