//! The local storage engine: one SQLite file, a *shard*, per org and namespace. It holds all committed rows and serves all
//! local reads.
//!
//! ```text
//!  Frame --Store::on_commit--> overlay (memory) --applier--> <org>/<ns>.db
//!                                  \________ reads ________/
//! ```
//!
//! A row changes in one way only: through a [`Frame`], a committed mutation. When `on_commit` returns, the frame is in the *overlay*, an
//! in-memory table that every read checks first. An *applier* thread writes it to the file some seconds later. Until then the journal keeps
//! it durable, and may drop it after [`Store::sync_all`]. Without a journal, every SQLite transaction is synced and a write waits for the
//! one that contains it.
//!
//! | folder | what it holds |
//! | --- | --- |
//! | `manager` | the [`Store`]: finds, lists, syncs, evicts and replaces its shards |
//! | `shard` | a [`Shard`]: opens its file, takes frames, answers reads |
//! | [`feed`] | recent changes, for watchers |
//! | `sqlite` | tables, statements, connections |
//! | `directory` | names of files, and free disk space |
//! | `memory` | the overlay, and caches of the files' contents |
//!
//! Not here: agreement, networks, and order across keys. [`Shard::put`] and the other writes of an embedded store are built on
//! top of this module and of replication.

mod attachment;
mod config;
mod counts;
mod directory;
pub mod error;
pub mod feed;
mod keys;
mod manager;
mod memory;
mod shard;
mod sqlite;
mod throttle;

#[cfg(test)]
mod tests;

pub use config::{IDLE_EVICT_AFTER, KEY_BYTES_MAX, OPEN_SHARDS_MAX, StoreConfig, VALUE_BYTES_MAX};
pub(crate) use counts::{COUNTED_BYTES_PER_ROW, KeyCounts, VisibleCounts};
pub(crate) use directory::disk_budget::{DISK_FULL_MESSAGE, FreeSpace};
pub(crate) use directory::files::OWN_DIRECTORY;
pub use directory::files::copy_file;
pub(crate) use directory::reserve::free_space_to_start;
pub(crate) use directory::write_priority::WritePriority;
pub use error::Error;
pub use keys::{CANONICAL_KINDS, CROSS_NAMESPACE_KINDS, is_cross_namespace_prefix, ns_from_key, split_prefix};
pub(crate) use manager::inconsistency::InconsistencyFlag;
pub(crate) use manager::key_counts::StoredTotals;
pub(crate) use manager::time::CLOCK_OFFSET_FILE;
pub(crate) use manager::usage::StoredUsage;
pub use manager::{Store, Store as Manager};
pub use memory::backlog::BUFFERED_FRAMES_MAX;
pub use outrigger_protocol::store::{
    Frame, Rejection, RowState, Subscriber, digest, field_expiry, transaction, update,
};
pub use outrigger_protocol::store::{
    Item, PAGE_BYTES_MAX, PAGE_ITEMS_MAX, Page, PageQuery, ShardStats, Stored, StoredRow, Tombstones, should_fetch,
    was_collected_by_peer,
};
pub(crate) use outrigger_protocol::store::{ShardFigures, flushed_up_to, is_flushed, recent};
pub(crate) use shard::ReadBarrier;
pub use shard::applier::APPLIERS;
pub use shard::backup::{COPY_FREE_BYTES_MIN, ShardCopy};
pub(crate) use shard::bounded_rows::{BoundedRows, LargeValues};
pub use shard::context::{APPLY_BACKLOG_BYTES_MAX, APPLY_BACKLOG_FRAMES_MAX};
pub use shard::cursor::KeyPage;
pub(crate) use shard::flushed::flush_marker;
pub use shard::frames::{APPLY_BATCH_BYTES_SOFT_MAX, APPLY_BATCH_FRAMES_MAX};
pub use shard::list::{LIST_STALL_MAX, LIST_WAIT_MAX, ListQuery, Rows};
pub(crate) use shard::orphans::{SweepNeed, parse_anchor_owner};
pub(crate) use shard::pages::ReplacedRows;
pub use shard::reads::{Reads, VisibleValue};
pub(crate) use shard::recent_changes::ChangeList;
pub use shard::scrub::{CommittedChunk, FingerprintedRow};
pub(crate) use shard::transfer::SnapshotProgress;
pub(crate) use shard::victims::Victim;
pub use shard::{Shard, compare, expiry};
pub(crate) use sqlite::queries::IntegrityCheck;
pub use sqlite::readers::FILES_PER_SHARD_MAX;
pub(crate) use sqlite::schema::open_on as open_sqlite_on;
pub use sqlite::writer::RowRepair;
pub(crate) use throttle::{ROW_OVERHEAD_BYTES, Throttle};

pub use crate::released::replicator;
pub use crate::types::SENTINEL_ORG;
