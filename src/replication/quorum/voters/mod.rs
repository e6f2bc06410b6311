//! Manages the set of voters. It is part of the cluster configuration, which is stored in one Paxos register.
//!
//! - `installed`: the configuration that a node starts with.
//! - `register`: reads and writes the configuration.
//! - `joining`: founds a cluster, or makes a node a member. `founding_id` gives the cluster its identity.
//! - `changes`: adds, removes and replaces voters on request. `progress` reports how far a change is.
//! - `maintenance`: finishes changes and replaces lost disks, without a request.
//! - `scan`: the comparison of rows that every change waits for.
//! - `recovery`: continues if too much is lost for a normal change.
//! - `protocol_level` and `registrar`: the protocol level and the observers, which the same register holds.
//! - `reconcile`: requests the changes in Kubernetes.

pub(super) mod changes;
mod founding_id;
pub(super) mod installed;
pub(super) mod joining;
mod maintenance;
mod progress;
pub(super) mod protocol_level;
pub(super) mod reconcile;
pub(super) mod recovery;
pub(super) mod register;
pub(super) mod registrar;
pub(super) mod scan;
