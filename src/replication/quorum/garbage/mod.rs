//! Garbage collection of data that no client can see any more.
//!
//! - Old tombstones (rule 10): `collect` coordinates their removal on all replicas, and `floors` is each replica's part.
//! - Expired values (rule 15): `expire` deletes them, and `expiry_backlog` helps if they pile up. `awaited_expiry` knows where it is urgent.
//! - Pages of collections that are gone: `sweeper` decides when, and `orphans` deletes them.
//!
//! `homes` divides the last two among the replicas.

pub(super) mod awaited_expiry;
pub(super) mod collect;
pub(super) mod expire;
pub(super) mod expiry_backlog;
pub(super) mod floors;
mod homes;
mod orphans;
mod pacing;
mod round_robin;
mod sweep_plan;
pub(super) mod sweeper;
