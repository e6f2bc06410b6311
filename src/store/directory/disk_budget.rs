//! Tracks the free disk space, and decides which writes may use it.
//!
//! Values are refused early enough to leave space for all acknowledged writes, plus a *margin* for deletions. A second margin is
//! reserved in a *reserve* file (`reserve.rs`), for what the accounting cannot foresee: another program that fills the disk, or a
//! quota.
//!
//! | [`FreeSpace`] | free, less what frames in memory will take | from here on |
//! | --- | --- | --- |
//! | `Plenty` | | |
//! | `Tight` | below 5 margins | frames are applied at once, logs are kept short, files give back free pages (`free_space.rs`) |
//! | `Short` | about 1 margin | clients' values are refused |
//! | `Exhausted` | next to nothing, or a write failed | the reserve file is released; no values are taken from peers |

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use super::reserve;
use crate::disk::{self, Disk};
use crate::store::Rejection;
use crate::store::config::StoreConfig;
use crate::store::memory::overlay::ApplyBacklog;

/// The error message for clients.
pub(crate) const DISK_FULL_MESSAGE: &str = "disk full: no room for more values. Deletions still work, and what they free can be used \
    within seconds; or enlarge the volume";

/// The margin is at most the disk's size divided by this.
const MARGINS_PER_DISK: u64 = 16;
/// A value is in the journal, in its shard's log and in its shard's file at once.
const COPIES: u64 = 3;
/// What a row takes beside its value, roughly.
pub(in crate::store) const ROW_BYTES: u64 = 256;
/// Before a write of this size, the free space is always measured: that is cheap compared with the write.
const LARGE_BYTES: u64 = 256 * 1024;

/// The reserve file is released after this many checks that found the disk exhausted, or after the minimum if a request waits for
/// the space. By then a program that fills the disk quickly has failed, and does not take that space too.
const RESERVE_KEPT_CHECKS: u64 = 10;
/// The minimum that `RESERVE_KEPT_CHECKS` mentions.
const RESERVE_KEPT_CHECKS_MIN: u64 = 2;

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
    /// As of the last measurement.
    free_bytes: AtomicU64,
    /// The bytes that may be admitted before the free space is measured again.
    unasked_bytes: AtomicU64,
    /// The bytes of admitted writes that are still in flight.
    admitted_bytes: AtomicU64,
    has_reserve: AtomicBool,
    /// A write has found the disk full since the last check.
    has_failed: AtomicBool,
    /// A client or a peer waits for that write.
    is_waited_for: AtomicBool,
    /// The number of consecutive checks that found the disk exhausted.
    exhausted_checks: AtomicU64,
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
            free_bytes: AtomicU64::new(u64::MAX),
            unasked_bytes: AtomicU64::new(0),
            admitted_bytes: AtomicU64::new(0),
            has_reserve: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            is_waited_for: AtomicBool::new(false),
            exhausted_checks: AtomicU64::new(0),
        }
    }

    /// Keeps a margin from now on. Blocking.
    pub(crate) fn begin(&self, margin_bytes_max: u64) {
        let total = self.disk.total_bytes(&self.root).unwrap_or(u64::MAX);
        let margin = margin_bytes_max.min(total / MARGINS_PER_DISK);
        self.has_reserve.store(reserve::is_held(&*self.disk, &self.root, margin), Ordering::Relaxed);
        self.margin_bytes.store(margin, Ordering::Relaxed);
        self.look(false, 0);
    }

    pub(crate) fn margin_bytes(&self) -> u64 {
        self.margin_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn free_space(&self) -> FreeSpace {
        let free_space = usize::from(self.free_space.load(Ordering::Relaxed));
        [FreeSpace::Plenty, FreeSpace::Tight, FreeSpace::Short].get(free_space).copied().unwrap_or(FreeSpace::Exhausted)
    }

    /// Records that a write found the disk full, and whether a client or a peer waits for that write.
    pub(crate) fn on_disk_full(&self, is_waited_for: bool) {
        self.is_waited_for.fetch_or(is_waited_for, Ordering::Relaxed);
        self.has_failed.store(true, Ordering::Relaxed);
    }

    /// Reserves space for a client's write of `bytes` of values, to a file that has `reusable_bytes` of free pages.
    pub(crate) fn admit(&self, bytes: usize, reusable_bytes: u64) -> Result<Admitted<'_>, Rejection> {
        let bytes = (bytes as u64 + ROW_BYTES) * COPIES;
        let all = self.admitted_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let admitted = Admitted { budget: self, bytes };
        // A small write draws on what the last measurement found free, which saves a system call.
        let take = |left: u64| left.checked_sub(bytes).filter(|_| bytes < LARGE_BYTES);
        if self.margin_bytes() == 0
            || self.unasked_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
        {
            return Ok(admitted);
        }
        let fits = self.measure() >= all + self.kept_free(reusable_bytes);
        if fits { Ok(admitted) } else { Err(Rejection::DiskFull(DISK_FULL_MESSAGE.to_owned())) }
    }

    /// The bytes that must stay free. A write that ends up in a file's free pages needs new space only briefly, so it
    /// may use most of the margin.
    fn kept_free(&self, reusable_bytes: u64) -> u64 {
        self.margin_bytes().saturating_sub(reusable_bytes).max(self.margin_bytes() / 4)
    }

    /// Measures the free space. Returns what will be left once the frames in memory are in their files.
    fn measure(&self) -> u64 {
        // In this order: a frame that is applied in between counts twice, rather than not at all.
        let owed = self.backlog.bytes.load(Ordering::Relaxed);
        let free = self.disk.free_bytes(&self.root).unwrap_or(u64::MAX);
        self.free_bytes.store(free, Ordering::Relaxed);
        let left = free.saturating_sub(owed);
        let taken = self.margin_bytes() + self.admitted_bytes.load(Ordering::Relaxed);
        self.unasked_bytes.store(left.saturating_sub(taken), Ordering::Relaxed);
        left
    }

    /// Whether `bytes` of committed values fit into a log and its file, and leave enough space for deletions. Blocking.
    pub(crate) fn may_apply(&self, bytes: u64) -> bool {
        self.free_space() != FreeSpace::Exhausted || self.fits(2 * bytes + self.margin_bytes() / 2)
    }

    /// Whether almost nothing is free beyond the margin. Even the short logs of many shards could then use the margin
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
    pub(crate) fn look(&self, is_stuck: bool, reusable_bytes: u64) {
        // `left` is what stays free once the frames in memory are written. The thresholds are those of the table at the top.
        // "Next to nothing" is an eighth of a margin, and "about 1 margin" is `kept_free` plus a 64th of a margin.
        let (margin, left, before) = (self.margin_bytes(), self.measure(), self.free_space());
        let is_out = self.has_failed.swap(false, Ordering::Relaxed) || is_stuck || left < margin / 8;
        // Space gets tight below 5 margins, but is plenty again only from 8. Each time that it gets tight, all files are checked, so the
        // state must not flap.
        let tight_below = margin * if before == FreeSpace::Plenty { 5 } else { 8 };
        let free_space = if is_out || !self.hold_reserve(left) {
            FreeSpace::Exhausted
        } else if left < self.kept_free(reusable_bytes) + margin / 64 {
            FreeSpace::Short
        } else if left < tight_below {
            FreeSpace::Tight
        } else {
            FreeSpace::Plenty
        };
        // Publish the state before the reserve file is released, so that no applier uses its space for values.
        self.free_space.store(free_space as u8, Ordering::Relaxed);
        if free_space == FreeSpace::Exhausted {
            // Release the reserve file only after several such checks in a row; see `RESERVE_KEPT_CHECKS`.
            let checks = self.exhausted_checks.fetch_add(1, Ordering::Relaxed);
            let is_wanted = checks >= RESERVE_KEPT_CHECKS_MIN && self.is_waited_for.swap(false, Ordering::Relaxed);
            if is_wanted || checks == RESERVE_KEPT_CHECKS {
                self.has_reserve.store(false, Ordering::Relaxed);
                reserve::release(&*self.disk, &self.root);
            }
        } else {
            self.exhausted_checks.store(0, Ordering::Relaxed);
        }
        self.on_change(before, free_space);
    }

    /// Creates the reserve file if it is missing. Returns false if there is no space for it.
    fn hold_reserve(&self, left: u64) -> bool {
        if self.has_reserve.load(Ordering::Relaxed) {
            return true;
        }
        // The file takes one margin, and half a margin must stay free beside it.
        let wanted = self.margin_bytes() * 3 / 2;
        if left < wanted || !self.fits(wanted) {
            return false;
        }
        match reserve::hold(&*self.disk, &self.root, self.margin_bytes()) {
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
            self.backlog.waited_for.fetch_add(1, Ordering::SeqCst);
            self.backlog.hurried.notify_waiters();
        } else if before != FreeSpace::Plenty && free_space == FreeSpace::Plenty {
            self.backlog.waited_for.fetch_sub(1, Ordering::SeqCst);
        }
        let free_bytes = self.free_bytes();
        if before < FreeSpace::Short && free_space >= FreeSpace::Short {
            tracing::error!(free_bytes, "the disk is full: only deletions are accepted until there is free space");
        } else if before >= FreeSpace::Short && free_space < FreeSpace::Short {
            tracing::info!(free_bytes, "the disk has free space again");
        }
    }
}
