//! Which nodes are in the cluster, which are there now, and what a node tells of itself.
//!
//! ```text
//!   gossip       chitchat over our own transport: where everyone is, whom to dial
//!   status       the shapes that doors of a node show
//! ```
//!
//! The other modules are pure, and come from the crate `outrigger-protocol`.
//!
//! Absent on purpose: gossip decides nothing. Which nodes may vote is a matter of configuration, and whether a vote counts is
//! the register's.

pub mod gossip;
pub mod status;

pub use outrigger_protocol::cluster::{change, founding, hello, horizon, membership, memory, placement, protocol};
pub(crate) use outrigger_protocol::cluster::{observers, recovery, timekeeping, wanted};
