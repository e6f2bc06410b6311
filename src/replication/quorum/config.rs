//! How the driver behaves, and what helps it.

use std::time::Duration;

use crate::replication::outbox::OutboxBounds;
use crate::types::NodeId;

/// How the driver behaves.
#[derive(Debug, Clone)]
pub struct QuorumConfig {
    pub node: NodeId,
    /// Ballots further ahead of the clock than this are refused.
    pub max_skew: Duration,
    /// How far ahead of the clock the durable ceiling is set.
    pub ceiling_lead: Duration,
    /// How long a proposal that names no time may take.
    pub propose_timeout: Duration,
    /// The largest value, in bytes.
    pub value_bytes_max: usize,
    /// How many local writes may wait for a quorum.
    pub outbox: OutboxBounds,
    /// How long deletions are remembered at least.
    pub tombstone_grace: Duration,
    /// How long after its last use a copy of a shard is kept that this node does not replicate.
    pub unused_drop_after: Duration,
    /// How it is looked for what was changed in the files.
    pub scrub: ScrubConfig,
    /// Seeds the back-off's randomness.
    pub seed: u64,
}

/// How this node scrubs.
#[derive(Debug, Clone, Copy)]
pub struct ScrubConfig {
    /// How often each shard is read through; never by itself where it is zero.
    pub every: Duration,
    /// How many bytes are read in a second.
    pub rate_bytes: u64,
}
