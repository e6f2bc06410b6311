//! Replication: how nodes agree on the value of each key. docs/protocol.md has the protocol and its numbered rules.
//!
//! ```text
//!   writes      the entry point of a client's write
//!   replicator  the trait that a write goes through; `attached` keeps one with a store
//!   register    PURE: Paxos for one key, and for the keys of a transaction
//!   journal     the write-ahead log that makes votes durable
//!   quorum      the driver of register and journal: the replicator of a cluster
//!   local       the replicator of a node without peers
//!   wire        the messages between drivers
//!   repair      PURE: which rows to fetch from a peer
//!   patch       PURE: messages as differences to values that their receiver has
//!   outbox      PURE: local writes that have yet to be proposed to a quorum
//!   collection  PURE: which tombstones to garbage-collect
//!   scrub       PURE: which replica is right if rows differ that should be equal
//! ```

mod attached;
pub mod collection;
pub mod journal;
pub mod local;
pub mod outbox;
mod patch;
pub mod quorum;
pub mod register;
pub mod repair;
mod replicator;
pub mod scrub;
pub mod wire;
pub(crate) mod writes;

pub use local::LocalReplicator;
pub use quorum::QuorumReplicator;
pub use replicator::{Decision, Proposal, Replicator};
