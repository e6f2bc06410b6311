//! Why a write or a read was refused.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::ShardId;

/// Why nothing was written.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The replicas refused the request.
    #[error("rejected: {0}")]
    Refused(String),
    /// No majority of the shard's replicas answers; known before any was asked to store anything.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// A queue is full or the node is shutting down; try again soon.
    #[error("busy: {0}")]
    Busy(String),
    /// This node's disk is full.
    #[error("disk full: {0}")]
    DiskFull(String),
}

impl Rejection {
    /// The rejection of a list, snapshot or backup of a copy that may hold only part of a transaction.
    #[doc(hidden)]
    pub fn inconsistent(shard: &ShardId) -> Self {
        Self::Busy(format!(
            "this node is catching up on {shard}, and its copy may hold a part of a transaction; try again, or ask another node. It \
             needs a majority in reach: where that is lost for good, see `outrigger cluster recover --help`"
        ))
    }

    /// The rejection of what needs a copy of a shard that this node uses without one.
    #[must_use]
    pub fn needs_copy(shard: &ShardId) -> Self {
        Self::Refused(format!(
            "this needs a copy of {shard}, which exceeds this node's store.copy_size_max or its disk; ask a replica, or raise that"
        ))
    }

    /// The rejection of a request whose shard is still being fetched for the first time. The fetch continues without
    /// the request.
    #[must_use]
    pub fn no_copy_within(shard: &ShardId, within: Duration) -> Self {
        Self::Busy(format!(
            "this node has no copy of {shard} yet; it is on its way, but not within {within:?}; try again"
        ))
    }
}
