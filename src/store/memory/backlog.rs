//! The *backlog*: all committed frames of a store that wait in memory for their shard files.
//!
//! Frames normally gather for some seconds before an applier thread writes them. The backlog is *urgent* if they are to be written at
//! once, because a caller waits for that or there are many.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use tokio::sync::Notify;

/// With this many waiting frames, or this many bytes, frames are applied without further delay.
pub const BUFFERED_FRAMES_MAX: u64 = 98_304;
const GATHERED_BYTES_MAX: u64 = 48 * 1024 * 1024;
/// A small bound on the overlays leaves at least this much of its first half to large values that are under way.
const HEADROOM_BYTES: u64 = 10 * 1024 * 1024;

/// The totals of all overlays of a store.
#[derive(Debug, Default)]
pub(crate) struct ApplyBacklog {
    /// Replaces [`GATHERED_BYTES_MAX`] if memory is limited.
    gathered_bytes_max: Option<u64>,
    /// Frames that ever arrived; the number of the latest.
    pub(crate) arrived: AtomicU64,
    /// The bytes of those that entered an overlay.
    pub(crate) arrived_bytes: AtomicU64,
    /// Frames waiting for their file.
    pub(crate) frames: AtomicU64,
    /// Their size in memory, in bytes.
    pub(crate) bytes: AtomicU64,
    /// The number of callers that are waiting for frames to be applied.
    pub(crate) waiter_count: AtomicUsize,
    /// Notified when frames are to be applied at once.
    pub(crate) became_urgent: Notify,
}

impl ApplyBacklog {
    /// A backlog for overlays that may hold this many bytes. Applying becomes urgent at between an eighth and a half of that.
    pub(crate) fn with_limit(bytes_max: u64) -> Self {
        let gathered = (bytes_max / 8).max((bytes_max / 2).saturating_sub(HEADROOM_BYTES));
        Self { gathered_bytes_max: Some(GATHERED_BYTES_MAX.min(gathered)), ..Self::default() }
    }

    pub(crate) fn gathered_bytes_max(&self) -> u64 {
        self.gathered_bytes_max.unwrap_or(GATHERED_BYTES_MAX)
    }

    /// Whether frames are to be applied at once: a caller waits for that, or there are many.
    pub(crate) fn is_urgent(&self) -> bool {
        self.waiter_count.load(Ordering::SeqCst) > 0
            || self.frames.load(Ordering::Relaxed) >= BUFFERED_FRAMES_MAX
            || self.bytes.load(Ordering::Relaxed) >= self.gathered_bytes_max()
    }

    /// Counts new frames, and wakes the appliers if that makes a total reach its threshold.
    pub(super) fn add(&self, frames: u64, bytes: u64) {
        self.arrived_bytes.fetch_add(bytes, Ordering::Relaxed);
        let reaches = |max, count: &AtomicU64, more| {
            let before = count.fetch_add(more, Ordering::Relaxed);
            before < max && before + more >= max
        };
        let are_many = reaches(BUFFERED_FRAMES_MAX, &self.frames, frames);
        if reaches(self.gathered_bytes_max(), &self.bytes, bytes) || are_many {
            self.became_urgent.notify_waiters();
        }
    }
}

/// A guard that makes the appliers write frames without delay.
pub(super) struct UrgentApply<'a>(&'a ApplyBacklog);

impl<'a> UrgentApply<'a> {
    pub(super) fn new(backlog: &'a ApplyBacklog) -> Self {
        backlog.waiter_count.fetch_add(1, Ordering::SeqCst);
        backlog.became_urgent.notify_waiters();
        Self(backlog)
    }
}

impl Drop for UrgentApply<'_> {
    fn drop(&mut self) {
        self.0.waiter_count.fetch_sub(1, Ordering::SeqCst);
    }
}
