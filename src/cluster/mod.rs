//! Cluster membership: which nodes belong to the cluster, which are up, and what a node publishes about itself.
//!
//! ```text
//!   quorums      PURE: what a majority is, and which voters have which shards
//!   membership   PURE: the voters of an epoch, and their slots
//!   change       PURE: the steps from one epoch to the next
//!   observers    PURE: members without a vote, which come and go
//!   recovery     PURE: a change of voters without disks that are lost for good
//!   founding     PURE: whether first voters on new disks are a new cluster
//!   wanted       PURE: the changes that make the voters match the pods of a StatefulSet
//!   placement    PURE: which voters replicate which shard
//!   hello        PURE: the first message between two nodes, and whether they may go on
//!   protocol     PURE: which version of the protocol all members speak
//!   memory       PURE: what a node remembers of its peers' disks, to detect one that lost data
//!   horizon      PURE: how far the voters' ballots have advanced, if they are ahead of the clock
//!   timekeeping  PURE: the cluster's time, which runs on steadily when clocks are set
//!   gossip       chitchat over our own transport: the nodes' addresses, and which to dial
//!   status       what the socket and the admin port report about a node
//! ```
//!
//! Gossip decides nothing, on purpose. The configuration says which nodes may vote, and the register decides whether a vote counts.

pub mod change;
pub mod founding;
pub mod gossip;
pub mod hello;
pub mod horizon;
mod member_list;
pub mod membership;
pub mod memory;
pub(crate) mod observers;
pub mod placement;
pub mod protocol;
mod quorums;
pub(crate) mod recovery;
pub mod status;
pub(crate) mod timekeeping;
pub(crate) mod wanted;
