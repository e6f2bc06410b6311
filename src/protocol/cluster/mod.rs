//! Which nodes are in the cluster, which of them vote, and how that changes.
//!
//! ```text
//!   quorums      what a majority is, and which voters have which shards
//!   membership   the voters of an epoch, and their slots
//!   member_list  the members of a configuration, indexed by slot and by name
//!   change       the steps from one epoch to the next
//!   observers    members without a vote, which come and go
//!   recovery     a change of voters without disks that are lost for good
//!   flushes      the shards whose keys are all deleted, and up to which version
//!   flush_steps  the epochs that a flush takes
//!   founding     whether the initial voters, all on new disks, found a new cluster
//!   identity     whether two nodes belong to the same founding
//!   wanted       the changes that make the voters match the pods of a StatefulSet
//!   placement    which voters replicate which shard
//!   hello        the first message between two nodes, and whether they may go on
//!   protocol     which version of the protocol all members speak
//!   memory       what a node remembers of its peers' disks, to detect one that lost data
//!   horizon      how far the voters' ballots have advanced, if they are ahead of the clock
//!   timekeeping  the cluster's time, which runs on steadily when clocks are set
//! ```

pub mod change;
mod flush_steps;
pub mod flushes;
pub mod founding;
pub mod hello;
pub mod horizon;
pub mod identity;
mod member_list;
pub mod membership;
pub mod memory;
pub mod observers;
pub mod placement;
pub mod protocol;
mod quorums;
pub mod recovery;
pub mod timekeeping;
pub mod wanted;

pub use self::quorums::stable_hash;

#[cfg(test)]
mod tests;
