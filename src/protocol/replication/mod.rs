//! Agreement on one key and on several, and how replicas come to hold the same rows.
//!
//! ```text
//!   register      Paxos for one key, and for the keys of a transaction
//!   replicator    the trait that a write goes through
//!   journal       the state that a journal's entries add up to
//!   wire          the messages between drivers
//!   repair        when to compare rows with a peer, and which shards
//!   catch_up      what a copy of a shard may take, from whom and when
//!   outbox        local writes that have yet to be proposed to a quorum
//!   forwarding    commands that another node runs, exactly once
//!   tombstone_gc  garbage collection: which tombstones may be removed
//!   scrub         which replica is right if rows differ that should be equal
//! ```

pub mod catch_up;
pub mod forwarding;
pub mod journal;
pub mod outbox;
pub mod register;
pub mod repair;
mod replicator;
pub mod scrub;
pub mod tombstone_gc;
pub mod wire;

pub use replicator::{Decision, Proposal, Replicator};
