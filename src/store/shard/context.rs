//! What all shards of a store have in common: its configuration, its time, and its bounded resources.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use metrics::Gauge;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

use super::open_files::OpenFiles;
use super::orphans::SweepNeed;
use super::queue::{APPLY_DELAY, ApplyQueue};
use crate::clock::{Clock, ClockOffset, SteadyClock};
use crate::memory::MemoryBounds;
use crate::store::Error;
use crate::store::attachment::Attachment;
use crate::store::config::StoreConfig;
use crate::store::counts::COUNTED_BYTES_PER_ROW;
use crate::store::digest::bucket_of;
use crate::store::directory::disk_budget::{DiskBudget, FreeSpace};
use crate::store::directory::expected_files::ExpectedFiles;
use crate::store::directory::files;
use crate::store::feed::Feed;
use crate::store::field_expiry::next_expiry;
use crate::store::memory::backlog::ApplyBacklog;
use crate::store::memory::cache::RowCache;
use crate::store::memory::change_log::ChangeLog;
use crate::store::memory::overlay::FrameOrder;
use crate::store::memory::summaries::Summaries;
use crate::store::sqlite::read_latency::ReadLatency;
use crate::store::update::{Op, Row};
use crate::telemetry;
use crate::types::{Ballot, Expiry, Key, Org, ShardId};

/// Frames waiting for their shard files above which the store is overloaded.
pub const APPLY_BACKLOG_FRAMES_MAX: u64 = 196_608;
/// The same limit in bytes of memory. It is lower under a memory limit.
pub const APPLY_BACKLOG_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// The backlog counts as long from these fractions of its limits on: a twelfth of the frames, or an eighth of the bytes.
const LONG_BACKLOG_FRAMES_DIVISOR: u64 = 12;
const LONG_BACKLOG_BYTES_DIVISOR: u64 = 8;

/// When a scan finds expired values in a shard, the next scan is scheduled this much later, to see whether they have been deleted.
pub(super) const RECHECK_NANOS: i64 = 5_000_000_000;

/// Orgs share this many counters of written bytes.
const WRITE_COUNTERS: usize = 256;

#[derive(Debug)]
pub(in crate::store) struct StoreContext {
    pub(in crate::store) config: StoreConfig,
    pub(in crate::store) memory: MemoryBounds,
    pub(in crate::store) clock: Arc<dyn Clock>,
    /// The totals of the committed frames that are not in their files yet.
    pub(in crate::store) backlog: Arc<ApplyBacklog>,
    backlog_gauge: Gauge,
    written_bytes: [AtomicU64; WRITE_COUNTERS],
    /// The free disk space, and how much of it admitted writes have reserved.
    pub(in crate::store) disk_budget: DiskBudget,
    /// The record of which shard files should exist.
    pub(in crate::store) expected_files: ExpectedFiles,
    /// Shards whose files may be able to shrink.
    pub(in crate::store) shrinkable: Mutex<BTreeSet<ShardId>>,
    pub(in crate::store) apply_queue: ApplyQueue,
    pub(in crate::store) feed: Arc<Feed>,
    /// Each shard's checksum, for comparisons with peers.
    pub(in crate::store) summaries: Summaries,
    pub(in crate::store) change_log: ChangeLog,
    pub(in crate::store) expiries: Expiries,
    pub(in crate::store) expiry_clock: ExpiryClock,
    /// The version of each flush that is in the cluster's configuration.
    pub(in crate::store) flush_versions: Mutex<BTreeMap<ShardId, Ballot>>,
    /// The shards that may hold pages of a large collection whose key is gone.
    pub(in crate::store) shards_to_sweep: Mutex<BTreeMap<ShardId, SweepNeed>>,
    /// Measures how slow the reads of single rows are.
    pub(in crate::store) read_latency: ReadLatency,
    pub(in crate::store) cache: Arc<RowCache>,
    /// One permit for each byte that the shards' key filters may take.
    pub(in crate::store) key_filter_memory: Arc<Semaphore>,
    pub(in crate::store) open_files: OpenFiles,
    /// One value that the store keeps for the layers above it, and never looks at.
    pub(in crate::store) attachment: Attachment,
    /// Frames are durable elsewhere by the time they are committed.
    pub(in crate::store) is_journalled: AtomicBool,
    /// The frames are those of a log.
    pub(in crate::store) is_on_log: AtomicBool,
    /// New files get checksums, which earlier releases refuse.
    pub(in crate::store) creates_checksums: AtomicBool,
    is_closed: AtomicBool,
}

impl StoreContext {
    pub(in crate::store) fn new(config: StoreConfig, clock: Arc<dyn Clock>, memory: MemoryBounds) -> Self {
        let row_bytes_max = config.key_bytes_max.saturating_add(config.value_bytes_max);
        let backlog = Arc::new(ApplyBacklog::with_limit(memory.overlay as u64));
        Self {
            disk_budget: DiskBudget::new(&config, Arc::clone(&backlog)),
            expected_files: ExpectedFiles::new(&config),
            shrinkable: Mutex::default(),
            cache: Arc::new(RowCache::new(config.cache_bytes_max, row_bytes_max)),
            key_filter_memory: Arc::new(Semaphore::new(memory.key_filters())),
            open_files: OpenFiles::new(config.open_shards_max),
            config,
            feed: Feed::new(Arc::clone(&clock), memory.feed),
            memory,
            read_latency: ReadLatency::new(Arc::clone(&clock)),
            clock,
            backlog,
            backlog_gauge: metrics::gauge!(telemetry::APPLY_BACKLOG),
            written_bytes: std::array::from_fn(|_| AtomicU64::new(0)),
            apply_queue: ApplyQueue::default(),
            summaries: Summaries::default(),
            change_log: ChangeLog::new(memory.change_log()),
            expiries: Expiries::default(),
            expiry_clock: ExpiryClock::default(),
            flush_versions: Mutex::default(),
            shards_to_sweep: Mutex::default(),
            attachment: Attachment::default(),
            is_journalled: AtomicBool::new(false),
            is_on_log: AtomicBool::new(false),
            creates_checksums: AtomicBool::new(false),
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
    pub(super) fn has_no_journal(&self) -> bool {
        !self.is_journalled.load(Ordering::Acquire)
    }

    pub(super) fn creates_checksums(&self) -> bool {
        self.creates_checksums.load(Ordering::Acquire)
    }

    pub(in crate::store) fn frame_order(&self) -> FrameOrder {
        if self.is_on_log.load(Ordering::Acquire) { FrameOrder::ByBallot } else { FrameOrder::ByBallotAndVersion }
    }

    pub(in crate::store) fn is_overloaded(&self) -> bool {
        // On a full disk the limits are doubled. The values that wait for space may have reached them, and must not block the deletions
        // that would free it. Only deletions use the second half, since no further values are accepted.
        let limit_factor = if self.disk_budget.free_space() == FreeSpace::Exhausted { 2 } else { 1 };
        self.backlog.frames.load(Ordering::Relaxed) >= limit_factor * APPLY_BACKLOG_FRAMES_MAX
            || self.backlog.bytes.load(Ordering::Relaxed) >= limit_factor * self.memory.overlay as u64
    }

    /// Whether the backlog is so long that the remaining memory is reserved for shards that are not stalled. A shard is stalled if its
    /// frames cannot be written for another reason than a full disk. See `health.rs`.
    pub(in crate::store) fn is_backlog_long(&self) -> bool {
        self.backlog.frames.load(Ordering::Relaxed) >= APPLY_BACKLOG_FRAMES_MAX / LONG_BACKLOG_FRAMES_DIVISOR
            || self.backlog.bytes.load(Ordering::Relaxed) >= self.memory.overlay as u64 / LONG_BACKLOG_BYTES_DIVISOR
    }

    /// Marks a written shard as a candidate for shrinking its file, if the store keeps a margin of free disk space for deletions.
    pub(super) fn schedule_shrink(&self, shard: &ShardId) {
        if self.disk_budget.margin_bytes() > 0 {
            self.shrinkable.lock().insert(shard.clone());
        }
    }

    /// Whether counts of the shard's rows may include values that have expired.
    pub(in crate::store) fn may_hold_expired(&self, shard: &ShardId) -> bool {
        let earliest = self.expiries.earliest_by_shard.lock().get(shard).copied();
        // While values that have already expired await deletion, the entry is the time of their next scan. So look that far ahead.
        earliest.is_some_and(|earliest| earliest.is_past(self.time_of_recheck()))
    }

    /// When a shard that is scanned for expired values now is scanned again.
    pub(super) fn time_of_recheck(&self) -> i64 {
        self.time().saturating_add(RECHECK_NANOS)
    }

    pub(in crate::store) fn written_bytes_of(&self, org: &Org) -> Option<&AtomicU64> {
        self.written_bytes.get(usize::from(bucket_of(org.as_str())) % WRITE_COUNTERS)
    }

    /// Counts changes that have just become visible.
    pub(in crate::store) fn count_written<'a>(&self, org: &Org, changes: impl IntoIterator<Item = (&'a Key, &'a Op)>) {
        let bytes =
            changes.into_iter().map(|(key, op)| COUNTED_BYTES_PER_ROW + (key.as_str().len() + op.value_bytes()) as u64);
        if let Some(counter) = self.written_bytes_of(org) {
            counter.fetch_add(bytes.sum(), Ordering::SeqCst);
        }
    }

    /// Updates the metric of waiting frames.
    pub(super) fn report_backlog(&self) {
        let frames = self.backlog.frames.load(Ordering::Relaxed);
        self.backlog_gauge.set(u32::try_from(frames).unwrap_or(u32::MAX));
    }

    /// The monotonic time at which frames that arrive now are due to be applied. With a journal they first accumulate for `APPLY_DELAY`.
    /// Without one they are due at once.
    pub(in crate::store) fn next_apply_at(&self) -> Duration {
        let now = self.clock.monotonic();
        if self.has_no_journal() { now } else { now + APPLY_DELAY }
    }

    /// The present time on the expiry clock, in Unix nanoseconds.
    pub(in crate::store) fn time(&self) -> i64 {
        let ExpiryClock { cluster_clock, correction_nanos, highest_ballot_nanos } = &self.expiry_clock;
        let now = cluster_clock.read().as_ref().map_or_else(|| self.clock.now(), |steady| steady.now());
        let corrected = now.wall.saturating_add(correction_nanos.load(Ordering::Relaxed));
        corrected.max(highest_ballot_nanos.load(Ordering::Relaxed))
    }

    /// How far the cluster's clock is ahead of the system's. It is zero unless system clocks have been set.
    pub(in crate::store) fn clock_offset(&self) -> ClockOffset {
        self.expiry_clock.cluster_clock.read().as_ref().map_or(ClockOffset::NONE, |steady| steady.clock_offset())
    }

    pub(in crate::store) fn flush_version(&self, shard: &ShardId) -> Ballot {
        self.flush_versions.lock().get(shard).copied().unwrap_or_default()
    }

    pub(super) fn unexpired(&self, row: Row) -> Option<Row> {
        if next_expiry(&row.value).is_none() { Some(row) } else { row.at(self.time()) }
    }
}

/// The inputs of the clock by which values expire. `StoreContext::time` reads it.
#[derive(Debug, Default)]
pub(in crate::store) struct ExpiryClock {
    /// The cluster's clock, which runs on steadily when system clocks are set. Without a cluster, the system's clock is used.
    pub(in crate::store) cluster_clock: RwLock<Option<Arc<SteadyClock>>>,
    /// Added to each reading. A caller of `Store::adjust_expiry_clock` may set it; a node leaves it at zero.
    pub(in crate::store) correction_nanos: AtomicI64,
    /// No reading is earlier than this, in Unix nanoseconds. It is set like the correction.
    pub(in crate::store) highest_ballot_nanos: AtomicI64,
}

/// Which shards hold values that expire.
#[derive(Debug, Default)]
pub(in crate::store) struct Expiries {
    /// For each shard, when to scan it for expired values next: at the earliest expiry, or after `RECHECK_NANOS`.
    pub(in crate::store) earliest_by_shard: Mutex<HashMap<ShardId, Expiry>>,
}

impl Expiries {
    /// Records that the shard holds a value with this expiry.
    pub(super) fn record(&self, shard: &ShardId, expires: Expiry) {
        let mut earliest_by_shard = self.earliest_by_shard.lock();
        match earliest_by_shard.get_mut(shard) {
            Some(earliest) => *earliest = expires.min(*earliest),
            None => drop(earliest_by_shard.insert(shard.clone(), expires)),
        }
    }

    /// Removes the shard's entry, because the shard is gone or is about to be rescanned.
    pub(in crate::store) fn forget(&self, shard: &ShardId) -> Option<Expiry> {
        self.earliest_by_shard.lock().remove(shard)
    }
}
