//! Garbage collection of data that no client can see any more.
//!
//! - Old tombstones (rule 10): `collect` coordinates their removal on all replicas, and `floors` is each replica's part.
//! - Expired values (rule 15): `expire` deletes them, and `expiry_backlog` helps if they pile up.
//! - Pages of collections that are gone: `orphans` deletes them.
//!
//! `homes` divides the last two among the replicas.

pub(super) mod collect;
pub(super) mod expire;
pub(super) mod expiry_backlog;
pub(super) mod floors;
mod homes;
pub(super) mod orphans;
mod pacing;
mod round_robin;
mod sweep_plan;
