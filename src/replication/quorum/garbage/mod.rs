//! Garbage collection of data that no client can see any more.
//!
//! - Old tombstones (rule 10): `collect` coordinates their removal on all replicas, and `floors` is each replica's part.
//! - Expired values (rule 15): `expire` deletes them, and `expiry_backlog` helps if they pile up. `awaited_expiry` knows where it is urgent.
//!   `fields` removes the expired fields of hashes.
//! - Pages of collections that are gone: `sweeper` decides when, and `orphans` deletes them.
//! - Flushed values (rule 31): `flushed` deletes them. `groups` has the transactions that delete these and expired ones.
//!
//! `homes` divides the last three among the replicas.

pub(super) mod awaited_expiry;
pub(super) mod collect;
pub(super) mod expire;
pub(super) mod expiry_backlog;
mod fields;
pub(super) mod floors;
pub(super) mod flushed;
pub(super) mod groups;
mod homes;
mod orphans;
mod pacing;
mod round_robin;
mod sweep_plan;
pub(super) mod sweeper;
