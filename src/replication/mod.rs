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
