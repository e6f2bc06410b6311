//! Tracks the free disk space, and decides which writes may use it.
//!
//! Values are refused early enough to leave space for all acknowledged writes, plus a *margin* for deletions. A second margin is
//! reserved in a *reserve* file (`reserve.rs`), for what the accounting cannot foresee: another program that fills the disk, or a
//! quota.
//!
//! | [`FreeSpace`] | free, less what frames in memory will take | from here on |
//! | --- | --- | --- |
//! | `Plenty` | | |
//! | `Tight` | below 5 margins | frames are applied at once, SQLite's WALs are kept short, files give back free pages (`free_space.rs`) |
//! | `Short` | about 2.5 margins | clients' values are refused, in the order of their priority (`write_priority.rs`) |
//! | `Exhausted` | next to nothing, or a write failed | the reserve file is released; no values are taken from peers |

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::reserve;
use super::write_priority::WritePriority;
use crate::disk::{self, Disk};
use crate::store::Rejection;
use crate::store::config::StoreConfig;
use crate::store::memory::backlog::ApplyBacklog;
use crate::types::ShardId;

/// The error message for clients.
pub(crate) const DISK_FULL_MESSAGE: &str = "disk full: no room for more values. Delete keys or take elements out of collections, and what \
    that frees can be used within seconds; or enlarge the volume";

/// The margin is at most the disk's size divided by this.
const MARGINS_PER_DISK: u64 = 16;
/// A value is in the journal, in its shard's write-ahead log (WAL) and in its shard's file at once.
const COPIES_PER_VALUE: u64 = 3;
/// What a row takes beside its value, roughly.
pub(in crate::store) const ROW_DISK_OVERHEAD_BYTES: u64 = 256;
/// Before a write of this size, the free space is always measured: that is cheap compared with the write.
const LARGE_BYTES: u64 = 256 * 1024;

/// After this many checks in a row have found the disk exhausted, the next such check releases the reserve file. The delay is for another
/// program that is filling the disk: it should fail first, or it would take the released space too.
const CHECKS_BEFORE_RELEASE: u64 = 10;
/// The shorter delay that applies if a request waits for the space.
const CHECKS_BEFORE_URGENT_RELEASE: u64 = 2;

/// Space gets tight below this many margins.
const TIGHT_BELOW_MARGINS: u64 = 5;
/// It is plenty again only from this many. Each time that it gets tight, all files are checked, so the state must not flap.
const PLENTY_FROM_MARGINS: u64 = 8;
/// Space is short once less than the margin divided by this is left for clients' values.
const SHORT_MARGIN_DIVISOR: u64 = 64;
/// Space is exhausted once less than the margin divided by this is left at all.
const EXHAUSTED_MARGIN_DIVISOR: u64 = 8;

/// How much disk space is left, from most to least. The table at the top of this file has the thresholds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FreeSpace {
    Plenty,
    Tight,
    Short,
    Exhausted,
}

/// The accounting of free disk space. Until [`DiskBudget::begin`] it always reports plenty.
#[derive(Debug)]
pub(crate) struct DiskBudget {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    /// The committed frames that are still in memory, waiting for an applier.
    backlog: Arc<ApplyBacklog>,
    margin_bytes: AtomicU64,
    /// A `FreeSpace`, as its discriminant.
    free_space: AtomicU8,
    /// How many priorities are refused, from the lowest.
    refused_priorities: AtomicUsize,
    /// As of the last measurement.
    free_bytes: AtomicU64,
    /// The bytes that may be admitted before the free space is measured again.
    credit_bytes: AtomicU64,
    /// The bytes of admitted writes that are still in flight.
    admitted_bytes: AtomicU64,
    copy_intake: Mutex<CopyIntake>,
    /// The last one that was the cause, or else the last one.
    refused_shard: Mutex<Option<RefusedShard>>,
    has_reserve: AtomicBool,
    /// A write has found the disk full since the last check.
    has_write_failed: AtomicBool,
    /// A client or a peer waits for that write.
    is_request_waiting: AtomicBool,
    /// The number of consecutive checks that found the disk exhausted.
    exhausted_checks: AtomicU64,
}

/// The bytes that copies have taken in and that no measurement of the disk has seen yet, by how far they have come.
#[derive(Debug, Default)]
struct CopyIntake {
    /// They wait for the journal's next batch.
    queued: u64,
    /// They are in the batch that is being written.
    in_batch: u64,
    written: u64,
}

/// A shard for which a write or a record has found no room.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RefusedShard {
    pub(crate) id: ShardId,
    /// False if the record was so small that other shards must have taken the room.
    pub(crate) is_cause: bool,
}

/// The disk space that a value takes on its way into its file.
pub(in crate::store) fn bytes_to_store(value_bytes: usize) -> u64 {
    (value_bytes as u64 + ROW_DISK_OVERHEAD_BYTES) * COPIES_PER_VALUE
}

/// A reservation of disk space for one write in flight.
pub(crate) struct Admitted<'a> {
    budget: &'a DiskBudget,
    bytes: u64,
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.budget.admitted_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl DiskBudget {
    pub(crate) fn new(config: &StoreConfig, backlog: Arc<ApplyBacklog>) -> Self {
        Self {
            disk: Arc::clone(&config.disk),
            root: config.root_dir.clone(),
            backlog,
            margin_bytes: AtomicU64::new(0),
            free_space: AtomicU8::new(FreeSpace::Plenty as u8),
            refused_priorities: AtomicUsize::new(0),
            free_bytes: AtomicU64::new(u64::MAX),
            credit_bytes: AtomicU64::new(0),
            admitted_bytes: AtomicU64::new(0),
            copy_intake: Mutex::default(),
            refused_shard: Mutex::default(),
            has_reserve: AtomicBool::new(false),
            has_write_failed: AtomicBool::new(false),
            is_request_waiting: AtomicBool::new(false),
            exhausted_checks: AtomicU64::new(0),
        }
    }

    /// Keeps a margin from now on. Blocking.
    pub(crate) fn begin(&self, margin_bytes_max: u64) {
        let total = self.disk.total_bytes(&self.root).unwrap_or(u64::MAX);
        let margin = margin_bytes_max.min(total / MARGINS_PER_DISK);
        self.has_reserve.store(reserve::exists(&*self.disk, &self.root, margin), Ordering::Relaxed);
        self.margin_bytes.store(margin, Ordering::Relaxed);
        self.check(false, 0);
    }

    pub(crate) fn margin_bytes(&self) -> u64 {
        self.margin_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Whether so many margins stay free, as of the last measurement, beside `bytes` and the frames in memory.
    pub(crate) fn leaves_margins(&self, bytes: u64, margins: u64) -> bool {
        let needed = self.backlog.bytes.load(Ordering::Relaxed) + margins * self.margin_bytes();
        self.free_bytes() >= needed.saturating_add(bytes)
    }

    /// Whether space would still be plenty with `bytes` more in use.
    pub(crate) fn leaves_plenty(&self, bytes: u64) -> bool {
        self.leaves_margins(bytes, TIGHT_BELOW_MARGINS)
    }

    #[cfg(test)]
    pub(crate) fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Counts `bytes` towards the copies' intake, if all of that `fits`.
    pub(crate) fn admit_to_copy(&self, bytes: u64, fits: impl Fn(u64) -> bool) -> bool {
        let mut intake = self.copy_intake.lock();
        let is_admitted = fits(intake.queued + intake.in_batch + intake.written + bytes);
        if is_admitted {
            intake.queued += bytes;
        }
        is_admitted
    }

    /// Notes that the journal's last batch is written and its records are committed, and that the next takes all that is queued.
    pub(crate) fn on_journal_batch(&self) {
        let mut intake = self.copy_intake.lock();
        *intake = CopyIntake { queued: 0, in_batch: intake.queued, written: intake.written + intake.in_batch };
    }

    pub(crate) fn on_refused(&self, id: &ShardId, is_cause: bool) {
        let mut refused = self.refused_shard.lock();
        if is_cause || refused.as_ref().is_none_or(|earlier| !earlier.is_cause) {
            *refused = Some(RefusedShard { id: id.clone(), is_cause });
        }
    }

    pub(crate) fn take_refused_shard(&self) -> Option<RefusedShard> {
        self.refused_shard.lock().take()
    }

    pub(crate) fn free_space(&self) -> FreeSpace {
        let free_space = usize::from(self.free_space.load(Ordering::Relaxed));
        [FreeSpace::Plenty, FreeSpace::Tight, FreeSpace::Short].get(free_space).copied().unwrap_or(FreeSpace::Exhausted)
    }

    /// The highest priority for which the last check has found no room.
    pub(crate) fn highest_refused(&self) -> Option<WritePriority> {
        WritePriority::ALL.into_iter().take(self.refused_priorities.load(Ordering::Relaxed)).next_back()
    }

    /// Records that a write found the disk full.
    pub(crate) fn on_disk_full(&self) {
        self.has_write_failed.store(true, Ordering::Relaxed);
    }

    /// The same, if a client or a peer waits for that write. The reserve file is then released sooner.
    pub(crate) fn on_request_hit_full_disk(&self) {
        self.is_request_waiting.fetch_or(true, Ordering::Relaxed);
        self.on_disk_full();
    }

    /// Reserves space for a client's write of `bytes` of values, to a file that has `reusable_bytes` of free pages.
    pub(crate) fn admit(
        &self,
        bytes: usize,
        reusable_bytes: u64,
        priority: WritePriority,
    ) -> Result<Admitted<'_>, Rejection> {
        let bytes = bytes_to_store(bytes);
        let in_flight_bytes = self.admitted_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let admitted = Admitted { budget: self, bytes };
        // A small write draws on what the last measurement found free, which saves a system call.
        let draw_credit = |bytes_left: u64| bytes_left.checked_sub(bytes).filter(|_| bytes < LARGE_BYTES);
        if self.margin_bytes() == 0
            || self.credit_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, draw_credit).is_ok()
        {
            return Ok(admitted);
        }
        let fits = self.measure() >= in_flight_bytes + self.bytes_kept_free(priority, reusable_bytes);
        if fits { Ok(admitted) } else { Err(Rejection::DiskFull(DISK_FULL_MESSAGE.to_owned())) }
    }

    /// Whether receipts of `bytes` fit as new data would, or take no more than every removal has to leave free.
    pub(crate) fn has_room_for_receipts(&self, bytes: usize) -> bool {
        bytes == 0
            || bytes_to_store(bytes) <= WritePriority::Removal.bytes_kept_free(self.margin_bytes())
            || self.admit(bytes, 0, WritePriority::NewData).is_ok()
    }

    /// The bytes that must stay free. A write that ends up in a file's free pages needs new space only briefly, so it
    /// may use most of a margin more.
    fn bytes_kept_free(&self, priority: WritePriority, reusable_bytes: u64) -> u64 {
        let (margin, kept) = (self.margin_bytes(), priority.bytes_kept_free(self.margin_bytes()));
        kept.saturating_sub(reusable_bytes.min(margin * 3 / 4)).max(kept / 4)
    }

    /// Measures the free space. Returns what will be left once the frames in memory are in their files.
    fn measure(&self) -> u64 {
        // In this order: a frame that is applied in between counts twice, rather than not at all.
        let unapplied_bytes = self.backlog.bytes.load(Ordering::Relaxed);
        let free = self.disk.free_bytes(&self.root).unwrap_or(u64::MAX);
        self.free_bytes.store(free, Ordering::Relaxed);
        let bytes_left = free.saturating_sub(unapplied_bytes);
        let reserved = self.bytes_kept_free(WritePriority::NewData, 0) + self.admitted_bytes.load(Ordering::Relaxed);
        self.credit_bytes.store(bytes_left.saturating_sub(reserved), Ordering::Relaxed);
        bytes_left
    }

    /// Whether `bytes` of committed values fit into a WAL and its file, and leave enough space for deletions. Blocking.
    pub(crate) fn may_apply(&self, bytes: u64) -> bool {
        self.free_space() != FreeSpace::Exhausted || self.fits(2 * bytes + self.margin_bytes() / 2)
    }

    /// Whether almost nothing is free beyond the margin. Even the short WALs of many shards could then use the margin
    /// up.
    pub(crate) fn is_near_margin(&self) -> bool {
        self.free_space() >= FreeSpace::Short || self.free_bytes() < 2 * self.margin_bytes()
    }

    /// Whether this many bytes fit on the disk now. Blocking.
    pub(crate) fn fits(&self, bytes: u64) -> bool {
        reserve::fits(&*self.disk, &self.root, bytes)
    }

    /// Measures the free space, and releases or recreates the reserve file. `is_stuck`: frames wait for space.
    /// `reusable_bytes`: the most free pages that any one file has. Blocking, and for one caller at a time.
    pub(crate) fn check(&self, is_stuck: bool, reusable_bytes: u64) {
        let written_before = self.copy_intake.lock().written;
        let bytes_left = self.measure();
        self.copy_intake.lock().written -= written_before;
        let before = self.free_space();
        let has_write_failed = self.has_write_failed.swap(false, Ordering::Relaxed);
        let is_exhausted = has_write_failed || is_stuck || bytes_left < self.margin_bytes() / EXHAUSTED_MARGIN_DIVISOR;
        let free_space = if is_exhausted || !self.ensure_reserve(bytes_left) {
            FreeSpace::Exhausted
        } else {
            self.classify(bytes_left, reusable_bytes, before)
        };
        // What only removes data may use the space of the released reserve file, as deletions do.
        let is_refused = |priority: &WritePriority| match priority {
            WritePriority::Removal => is_exhausted,
            _ => free_space == FreeSpace::Exhausted || self.is_short_for(*priority, bytes_left, reusable_bytes),
        };
        self.refused_priorities.store(WritePriority::ALL.into_iter().take_while(is_refused).count(), Ordering::Relaxed);
        // Publish the state before the reserve file is released, so that no applier uses its space for values.
        self.free_space.store(free_space as u8, Ordering::Relaxed);
        if free_space == FreeSpace::Exhausted {
            self.release_reserve_if_due();
        } else {
            self.exhausted_checks.store(0, Ordering::Relaxed);
        }
        self.on_change(before, free_space);
    }

    fn is_short_for(&self, priority: WritePriority, bytes_left: u64, reusable_bytes: u64) -> bool {
        bytes_left < self.bytes_kept_free(priority, reusable_bytes) + self.margin_bytes() / SHORT_MARGIN_DIVISOR
    }

    /// The state of a disk that is not exhausted, and was in the state `before` at the last check.
    fn classify(&self, bytes_left: u64, reusable_bytes: u64, before: FreeSpace) -> FreeSpace {
        let margin = self.margin_bytes();
        let margins_for_plenty = if before == FreeSpace::Plenty { TIGHT_BELOW_MARGINS } else { PLENTY_FROM_MARGINS };
        if self.is_short_for(WritePriority::NewData, bytes_left, reusable_bytes) {
            FreeSpace::Short
        } else if bytes_left < margin * margins_for_plenty {
            FreeSpace::Tight
        } else {
            FreeSpace::Plenty
        }
    }

    /// Counts a check that found the disk exhausted, and releases the reserve file after enough of those.
    fn release_reserve_if_due(&self) {
        let earlier_checks = self.exhausted_checks.fetch_add(1, Ordering::Relaxed);
        let is_urgent =
            earlier_checks >= CHECKS_BEFORE_URGENT_RELEASE && self.is_request_waiting.swap(false, Ordering::Relaxed);
        if is_urgent || earlier_checks == CHECKS_BEFORE_RELEASE {
            self.has_reserve.store(false, Ordering::Relaxed);
            reserve::release(&*self.disk, &self.root);
        }
    }

    /// Creates the reserve file if it is missing. Returns false if there is no space for it.
    fn ensure_reserve(&self, bytes_left: u64) -> bool {
        if self.has_reserve.load(Ordering::Relaxed) {
            return true;
        }
        // The file takes one margin, and half a margin must stay free beside it.
        let wanted = self.margin_bytes() * 3 / 2;
        if bytes_left < wanted || !self.fits(wanted) {
            return false;
        }
        match reserve::create(&*self.disk, &self.root, self.margin_bytes()) {
            Err(error) if disk::is_full(&error) => return false,
            // A failed precaution is no reason to refuse writes.
            Err(error) => tracing::warn!(%error, "no space is reserved for deletions on a full disk"),
            Ok(()) => {}
        }
        self.has_reserve.store(true, Ordering::Relaxed);
        true
    }

    /// Acts on a change of state: makes the appliers write without delay, or ends that, and logs when the disk fills or recovers.
    fn on_change(&self, before: FreeSpace, free_space: FreeSpace) {
        // Apply frames at once while space is tight: deletions in memory free nothing, and the size of values is only
        // an estimate. The budget does that by counting itself among the callers that wait for the appliers.
        if before == FreeSpace::Plenty && free_space != FreeSpace::Plenty {
            self.backlog.waiter_count.fetch_add(1, Ordering::SeqCst);
            self.backlog.became_urgent.notify_waiters();
        } else if before != FreeSpace::Plenty && free_space == FreeSpace::Plenty {
            self.backlog.waiter_count.fetch_sub(1, Ordering::SeqCst);
        }
        let free_bytes = self.free_bytes();
        if before < FreeSpace::Short && free_space >= FreeSpace::Short {
            tracing::error!(free_bytes, "the disk is full: new data is refused until there is free space");
        } else if before >= FreeSpace::Short && free_space < FreeSpace::Short {
            tracing::info!(free_bytes, "the disk has free space again");
        }
    }
}
