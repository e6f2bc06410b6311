//! Replication: how nodes agree on the value of each key. docs/protocol.md has the protocol and its numbered rules.
//!
//! ```text
//!   writes      the entry point of a client's write
//!   replicator  the trait that a write goes through; `attached` keeps one with a store
//!   register    PURE: Paxos for one key, and for the keys of a transaction
//!   journal     the write-ahead log that makes votes durable
//!   quorum      the driver of register and journal: the replicator of a cluster
//!   log         the store and the transport as `outrigger-log` uses them
//!   scrubber    reads all rows to find outside changes to the files
//!   local       the replicator of a node without peers
//!   peer_protocol  PURE: every message between nodes; `wire` has the released types that it builds on
//!   repair      PURE: when to compare rows with a peer, and which shards
//!   catch_up    PURE: what a copy of a shard may take, from whom and when
//!   patch       PURE: messages as differences to values that their receiver has
//!   outbox      PURE: local writes that have yet to be proposed to a quorum
//!   forwarding  PURE: commands that another node runs, exactly once
//!   collection  PURE: which tombstones to garbage-collect
//!   scrub       PURE: which replica is right if rows differ that should be equal
//! ```
//!
//! `replicator`, `wire` and the pure modules, except `patch` and `peer_protocol`, come from the crate `outrigger-protocol`.

mod attached;
pub mod journal;
pub mod local;
pub(crate) mod log;
mod patch;
pub(crate) mod peer_protocol;
pub mod quorum;
pub(crate) mod scrubber;
pub(crate) mod writes;

pub use local::LocalReplicator;
pub use outrigger_protocol::replication::{
    Decision, Proposal, Replicator, outbox, register, repair, scrub, tombstone_gc, wire,
};
pub(crate) use outrigger_protocol::replication::{catch_up, forwarding};
pub use quorum::QuorumReplicator;

// A repair's request for rows must fit into one request of the transport, with a wide margin.
const _: () = assert!(repair::KEY_BYTES_PER_REQUEST <= crate::transport::REQUEST_BYTES_MAX / 2);
