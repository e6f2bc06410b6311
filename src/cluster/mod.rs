//! Cluster membership: which nodes belong to the cluster, which are up, and what a node publishes about itself.
//!
//! ```text
//!   gossip       chitchat over our own transport: the nodes' addresses, and which to dial
//!   status       what the socket and the admin port report about a node
//! ```
//!
//! The other modules are pure, and come from the crate `outrigger-protocol`, where each is described.
//!
//! Gossip decides nothing, on purpose. The configuration says which nodes may vote, and the register decides whether a vote counts.

pub mod gossip;
pub mod status;

pub use outrigger_protocol::cluster::{
    change, founding, hello, horizon, identity, membership, memory, placement, protocol,
};
pub(crate) use outrigger_protocol::cluster::{flushes, observers, recovery, timekeeping, wanted};
