//! Settings of the driver and its helper tasks.

use std::time::Duration;

use crate::replication::outbox::OutboxBounds;
use crate::replication::scrubber::ScrubConfig;
use crate::types::NodeId;

/// How the driver behaves.
#[derive(Debug, Clone)]
pub struct QuorumConfig {
    pub node: NodeId,
    /// Ballots further ahead of the clock than this are refused.
    pub max_skew: Duration,
    /// How far ahead of the clock the ceiling is set: the durable bound on the ballots that this node may promise.
    pub ceiling_lead: Duration,
    /// The timeout of a proposal that does not set its own.
    pub propose_timeout: Duration,
    /// The largest value, in bytes.
    pub value_bytes_max: usize,
    /// How many local writes may wait for a quorum.
    pub outbox: OutboxBounds,
    /// How long deletions are remembered at least.
    pub tombstone_grace: Duration,
    /// How long an unused copy of a shard is kept if this node is not one of its replicas.
    pub unused_drop_after: Duration,
    /// Settings of the scrub, which detects outside changes to the shard files.
    pub scrub: ScrubConfig,
    /// Seeds the back-off's randomness.
    pub seed: u64,
    /// A change of voters ends only once the Raft log has made it too.
    pub waits_for_log: bool,
}
