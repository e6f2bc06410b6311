//! Agreement on one key and on several, and how replicas come to hold the same rows.
//!
//! ```text
//!   register   one key's Paxos
//!   replicator what can be asked of agreement
//!   journal    the state that a journal's entries add up to
//!   wire       what drivers say to each other
//!   outbox     writes that this node accepted on its own, on their way to the quorum
//!   collection which deletions to forget
//!   repair     which rows to ask a peer for
//!   scrub      which one is right where replicas differ that should not
//! ```

pub mod collection;
pub mod journal;
pub mod outbox;
pub mod register;
pub mod repair;
mod replicator;
pub mod scrub;
pub mod wire;

pub use replicator::{Decision, Proposal, Replicator};
