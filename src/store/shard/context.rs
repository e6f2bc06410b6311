//! What all shards of a store have in common: its configuration, its time, and its bounded resources.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use metrics::Gauge;
use parking_lot::{Mutex, RwLock};

use super::open_files::OpenFiles;
use super::queue::{ApplyQueue, GATHER_FOR};
use crate::clock::{Clock, ClockOffset, SteadyClock};
use crate::memory::MemoryBounds;
use crate::store::Error;
use crate::store::attachment::Attachment;
use crate::store::config::StoreConfig;
use crate::store::directory::disk_budget::{DiskBudget, FreeSpace};
use crate::store::directory::files;
use crate::store::directory::roster::FileRoster;
use crate::store::feed::Feed;
use crate::store::memory::cache::RowCache;
use crate::store::memory::overlay::ApplyBacklog;
use crate::store::memory::summaries::Summaries;
use crate::store::sqlite::read_latency::ReadLatency;
use crate::telemetry;
use crate::types::{Expiry, ShardId, Value};

/// Frames waiting for their shard files above which the store is overloaded.
pub const APPLY_BACKLOG_FRAMES_MAX: u64 = 65_536;
/// The same limit in bytes of memory. It is lower under a memory limit.
pub const APPLY_BACKLOG_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// How long after expired values were reported the shard is checked again, to see whether they are gone.
pub(super) const RECHECK_NANOS: i64 = 5_000_000_000;

#[derive(Debug)]
pub(in crate::store) struct StoreContext {
    pub(in crate::store) config: StoreConfig,
    pub(in crate::store) memory: MemoryBounds,
    pub(in crate::store) clock: Arc<dyn Clock>,
    /// The totals of the committed frames that are not in their files yet.
    pub(in crate::store) backlog: Arc<ApplyBacklog>,
    backlog_gauge: Gauge,
    /// The free disk space, and how much of it admitted writes have reserved.
    pub(in crate::store) budget: DiskBudget,
    /// The record of which shard files should exist.
    pub(in crate::store) roster: FileRoster,
    /// Shards whose files may be able to shrink.
    pub(in crate::store) shrinkable: Mutex<BTreeSet<ShardId>>,
    pub(in crate::store) queue: ApplyQueue,
    pub(in crate::store) feed: Arc<Feed>,
    /// Each shard's checksum, for comparisons with peers.
    pub(in crate::store) summaries: Summaries,
    pub(in crate::store) expiries: Expiries,
    /// The shards that may hold pages of a large collection whose key is gone.
    pub(in crate::store) sweeps: Mutex<BTreeSet<ShardId>>,
    /// Measures how slow the reads of single rows are.
    pub(in crate::store) read_latency: ReadLatency,
    pub(in crate::store) cache: Arc<RowCache>,
    pub(in crate::store) open: OpenFiles,
    /// One value that the store keeps for the layers above it, and never looks at.
    pub(in crate::store) attachment: Attachment,
    /// Frames are durable elsewhere by the time they are committed.
    pub(in crate::store) is_journalled: AtomicBool,
    is_closed: AtomicBool,
}

impl StoreContext {
    pub(in crate::store) fn new(config: StoreConfig, clock: Arc<dyn Clock>, memory: MemoryBounds) -> Self {
        let row_bytes_max = config.key_bytes_max.saturating_add(config.value_bytes_max);
        let backlog = Arc::new(ApplyBacklog::within(memory.overlay as u64));
        Self {
            budget: DiskBudget::new(&config, Arc::clone(&backlog)),
            roster: FileRoster::new(&config),
            shrinkable: Mutex::default(),
            cache: Arc::new(RowCache::new(config.cache_bytes_max, row_bytes_max)),
            open: OpenFiles::new(config.open_shards_max),
            config,
            feed: Feed::new(Arc::clone(&clock), memory.feed),
            memory,
            read_latency: ReadLatency::new(Arc::clone(&clock)),
            clock,
            backlog,
            backlog_gauge: metrics::gauge!(telemetry::APPLY_BACKLOG),
            queue: ApplyQueue::default(),
            summaries: Summaries::default(),
            expiries: Expiries::default(),
            sweeps: Mutex::default(),
            attachment: Attachment::default(),
            is_journalled: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
        }
    }

    pub(in crate::store) fn shard_path(&self, shard: &ShardId) -> PathBuf {
        files::shard_path(&self.config.root_dir, shard)
    }

    pub(in crate::store) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Closes the store to clients. Returns true for the first caller.
    pub(in crate::store) fn set_closed(&self) -> bool {
        let is_first = !self.is_closed.swap(true, Ordering::AcqRel);
        self.is_journalled.store(false, Ordering::Release);
        self.attachment.clear();
        is_first
    }

    pub(in crate::store) fn check_open(&self) -> Result<(), Error> {
        if self.is_closed() { Err(Error::Closed) } else { Ok(()) }
    }

    /// Whether an answered write must be durable in its shard file, as nothing else keeps it.
    pub(super) fn files_carry_durability(&self) -> bool {
        !self.is_journalled.load(Ordering::Acquire)
    }

    pub(in crate::store) fn is_overloaded(&self) -> bool {
        // Values that wait for disk space must not block the deletions that would free it. No further values arrive in
        // that state.
        let times = if self.budget.free_space() == FreeSpace::Exhausted { 2 } else { 1 };
        self.backlog.frames.load(Ordering::Relaxed) >= times * APPLY_BACKLOG_FRAMES_MAX
            || self.backlog.bytes.load(Ordering::Relaxed) >= times * self.memory.overlay as u64
    }

    /// Whether the backlog is so long that the remaining memory is reserved for shards that are not stalled. A shard is stalled if its
    /// frames cannot be written for another reason than a full disk. See `health.rs`.
    pub(in crate::store) fn is_backlog_long(&self) -> bool {
        self.backlog.frames.load(Ordering::Relaxed) >= APPLY_BACKLOG_FRAMES_MAX / 4
            || self.backlog.bytes.load(Ordering::Relaxed) >= self.memory.overlay as u64 / 8
    }

    /// Marks a written shard as a candidate for shrinking its file, if the store keeps a margin of free disk space for deletions.
    pub(super) fn may_shrink(&self, shard: &ShardId) {
        if self.budget.margin_bytes() > 0 {
            self.shrinkable.lock().insert(shard.clone());
        }
    }

    /// Whether counts of the shard's rows may include values that have expired.
    pub(in crate::store) fn may_hold_expired(&self, shard: &ShardId) -> bool {
        let next = self.expiries.first.lock().get(shard).copied();
        next.is_some_and(|next| next.is_past(self.time().saturating_add(RECHECK_NANOS)))
    }

    /// Updates the metric of waiting frames.
    pub(super) fn report_backlog(&self) {
        let frames = self.backlog.frames.load(Ordering::Relaxed);
        self.backlog_gauge.set(u32::try_from(frames).unwrap_or(u32::MAX));
    }

    /// The monotonic time at which frames that arrive now are due to be applied. With a journal they first accumulate for `GATHER_FOR`.
    /// Without one they are due at once.
    pub(in crate::store) fn gathered_at(&self) -> Duration {
        let now = self.clock.monotonic();
        if self.files_carry_durability() { now } else { now + GATHER_FOR }
    }

    /// The time by which values expire here, in Unix nanoseconds. It never lags behind the latest ballot.
    pub(in crate::store) fn time(&self) -> i64 {
        let now = self.expiries.clock.read().as_ref().map_or_else(|| self.clock.now(), |steady| steady.now());
        let wall = now.wall.saturating_add(self.expiries.correction.load(Ordering::Relaxed));
        wall.max(self.expiries.reached.load(Ordering::Relaxed))
    }

    pub(in crate::store) fn clock_offset(&self) -> ClockOffset {
        self.expiries.clock.read().as_ref().map_or(ClockOffset::NONE, |steady| steady.clock_offset())
    }

    pub(super) fn has_expired(&self, value: &Value) -> bool {
        value.expires().is_some_and(|expires| expires.is_past(self.time()))
    }
}

/// Which shards hold values that expire, and the inputs from which `StoreContext::time` computes the time for expiry.
#[derive(Debug, Default)]
pub(in crate::store) struct Expiries {
    /// For each shard, a lower bound on the expiry of its values.
    pub(in crate::store) first: Mutex<HashMap<ShardId, Expiry>>,
    /// The cluster's time. A store without a cluster uses the system's clock.
    pub(in crate::store) clock: RwLock<Option<Arc<SteadyClock>>>,
    /// How far the clock is off, in nanoseconds.
    pub(in crate::store) correction: AtomicI64,
    /// The time of the latest ballot, in Unix nanoseconds.
    pub(in crate::store) reached: AtomicI64,
    /// A value that expires was seen since the start.
    pub(in crate::store) has_met_any: AtomicBool,
}

impl Expiries {
    /// Records that the shard holds a value with this expiry.
    pub(super) fn note(&self, shard: &ShardId, expires: Expiry) {
        self.has_met_any.store(true, Ordering::Relaxed);
        let mut first = self.first.lock();
        match first.get_mut(shard) {
            Some(earliest) => *earliest = expires.min(*earliest),
            None => drop(first.insert(shard.clone(), expires)),
        }
    }

    /// Removes the shard's entry, because the shard is gone or is about to be rescanned.
    pub(in crate::store) fn forget(&self, shard: &ShardId) -> Option<Expiry> {
        self.first.lock().remove(shard)
    }
}
