//! Per-(org, namespace) SQLite shards: a committed row's home, and every read's.
//!
//! ```text
//!  Shard::put --Proposal--> Replicator --Frame--> Manager::on_commit --> overlay (memory) --applier--> <org>/<ns>.db
//!                                                                            \________ reads ________/
//! ```
//!
//! A row changes in one way only: a replicator agreed on a [`replicator::Frame`]. The frame is in memory when
//! `on_commit` returns, which every read looks through first, and in its file some milliseconds later. What makes
//! it durable meanwhile is the replicator's journal, which may forget it after [`Manager::sync_all`]; where there is
//! none, every transaction is synced and a write waits for its own.
//!
//! Who does that, each knowing only what is to its right:
//!
//! ```text
//!  Manager ─► appliers ─► Core: which shards are open ─► Shard: an open file ─► Shared: clock, limits, queue ─► ShardState
//! ```
//!
//! Whoever watches a shard is told of its frames by the [`feed`].
//!
//! Not here: agreement, networks, and order across keys.

mod applier;
mod burying;
mod cache;
pub mod compare;
mod config;
mod copying;
mod core;
mod cursor;
mod deciding;
pub mod digest;
mod discarding;
mod entering;
pub mod error;
pub mod expiry;
pub mod feed;
mod figures;
mod files;
mod frames;
mod keys;
mod latch;
mod lead;
mod listing;
mod logs;
mod manager;
mod overlay;
mod pace;
mod proposing;
mod queries;
mod queue;
mod readers;
mod reads;
mod renewing;
pub mod replicator;
mod room;
mod roster;
mod rows;
mod salvage;
mod schema;
mod scrubbing;
mod shard;
mod shared;
mod shrinking;
mod spare;
mod stalled;
mod state;
mod summaries;
mod tear;
mod tombstones;
pub mod transaction;
pub mod update;
mod weighing;
mod writer;

#[cfg(test)]
mod tests;

pub use self::readers::FILES_PER_SHARD_MAX;
pub use applier::APPLIERS;
pub use config::{IDLE_EVICT_AFTER, KEY_BYTES_MAX, OPEN_SHARDS_MAX, StoreConfig, VALUE_BYTES_MAX};
pub use copying::{COPY_ROOM_KEPT_BYTES, ShardCopy};
pub use cursor::Walked;
pub use error::Error;
pub use files::copy_file;
pub use frames::{APPLY_BATCH_BYTES_SOFT_MAX, APPLY_BATCH_FRAMES_MAX};
pub use keys::{CANONICAL_KINDS, CROSS_NAMESPACE_KINDS, is_cross_namespace_prefix, ns_from_key, split_prefix};
pub use listing::{LIST_STALL_MAX, LIST_WAIT_MAX, ListQuery, Rows};
pub use manager::Manager;
pub use overlay::GATHERED_FRAMES_MAX;
pub use reads::{Reads, Shown};
pub(crate) use room::{NO_ROOM, Room};
pub(crate) use rows::Figures;
pub use rows::{
    Item, PAGE_BYTES_MAX, PAGE_ITEMS_MAX, Page, PageQuery, ShardStats, Stored, StoredRow, Tombstones, is_forgotten,
    is_missed,
};
pub use scrubbing::{Agreed, Mend, Printed, Seen};
pub use shard::Shard;
pub use shared::{APPLY_BACKLOG_BYTES_MAX, APPLY_BACKLOG_FRAMES_MAX};
pub(crate) use spare::make_room_to_start;
pub(crate) use tear::Tear;

pub use crate::types::SENTINEL_ORG;
