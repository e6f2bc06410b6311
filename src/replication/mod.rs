//! How nodes agree.
//!
//! ```text
//!   writes     the way in of a client's write   replicator what it asks; `attached` keeps one with a store
//!   register   PURE: one key's Paxos        journal    what makes a vote survive
//!   quorum     the driver of both           local      agreement of one node with itself
//!   wire       what drivers say to each other    repair     PURE: which rows to ask a peer for
//!   patch      PURE: messages as differences to values that their receiver has
//!   outbox     PURE: writes that this node accepted on its own, on their way to the quorum
//!   collection PURE: which deletions to forget
//!   scrub      PURE: which one is right where replicas differ that should not
//! ```
//!
//! `replicator`, `wire` and the pure modules, except `patch`, come from the crate `outrigger-protocol`.

mod attached;
pub mod journal;
pub mod local;
mod patch;
pub mod quorum;
pub(crate) mod writes;

pub use local::LocalReplicator;
pub use outrigger_protocol::replication::{
    Decision, Proposal, Replicator, collection, outbox, register, repair, scrub, wire,
};
pub use quorum::QuorumReplicator;

const _: () = assert!(repair::KEY_BYTES_PER_REQUEST <= crate::transport::REQUEST_BYTES_MAX / 2);
