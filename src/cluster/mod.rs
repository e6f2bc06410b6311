//! Which nodes are in the cluster, which are there now, and what a node tells of itself.
//!
//! ```text
//!   quorums      PURE: what a majority is, and which voters have which shards
//!   membership   PURE: the voters of an epoch, and their slots
//!   change       PURE: from one epoch to the next
//!   observers    PURE: members without a vote that come and go
//!   recovery     PURE: the same without disks that are lost for good
//!   founding     PURE: whether first voters on new disks are a new cluster
//!   wanted       PURE: from the voters that there are to the pods of a StatefulSet
//!   placement    PURE: which voters replicate which shard
//!   hello        PURE: what two nodes say first, and whether they may go on
//!   protocol     PURE: which version of the protocol all members speak
//!   memory       PURE: what a node remembers of its peers' disks, to notice one that forgot
//!   horizon      PURE: how far the voters' numbers have come, where that is ahead of time
//!   timekeeping  PURE: the cluster's time, which runs on when clocks are set
//!   gossip       chitchat over our own transport: where everyone is, whom to dial
//!   status       the shapes that doors of a node show
//! ```
//!
//! Absent on purpose: gossip decides nothing. Which nodes may vote is a matter of configuration, and whether a vote counts is
//! the register's.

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
