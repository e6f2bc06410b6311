//! The size limits of single shards, from `[limits] shards`, and reports of how much of each limit is used.
//!
//! A shard at its limit refuses writes, as an org at its quota does. A shard that is configured as a *cache* evicts keys instead: see
//! [`cache`].

mod access_times;
pub(super) mod account;
mod cache;
mod evict;
mod pressure;
mod recency;
mod report;
pub(super) mod state;
mod usage;

pub(in crate::api) use self::cache::TOMBSTONE_GRACE as CACHE_TOMBSTONE_GRACE;
pub(crate) use self::cache::watch_caches;
pub(crate) use self::report::report_use;
