//! Monitors the free disk space (see `directory/disk_budget.rs`), and shrinks shard files.
//!
//! With plenty of space, only the SQLite pages that large deletions left free in open files are released. Otherwise every free
//! page is released, and every write-ahead log is emptied.

use std::sync::atomic::Ordering;

use super::Store;
use crate::store::directory::disk_budget::FreeSpace;
use crate::store::directory::files;
use crate::store::shard::Shard;
use crate::store::sqlite::writer::ShrinkOutcome;
use crate::store::{Error, WritePriority};
use crate::types::ShardId;

/// A closed file that is smaller than this, log included, is not opened to shrink it.
const CLOSED_BYTES_MIN: u64 = 128 * 1024;
/// The most calls of `shrink_once` on one file before the next file gets its turn.
const STEPS_MAX: usize = 32;

impl Store {
    /// Reserves a margin of the disk for deletions from now on. The caller must keep calling [`Store::check_free_space`].
    /// Blocking.
    pub(crate) fn reserve_deletion_space(&self, bytes_max: u64) {
        self.context.disk_budget.begin(bytes_max);
    }

    /// Brings [`Store::free_space`] up to date. Blocking.
    pub(crate) fn check_free_space(&self) {
        if self.context.is_closed() {
            return;
        }
        // A failed write reports that itself, so with plenty of space the shards need not be checked.
        let shards = if self.free_space() == FreeSpace::Plenty { Vec::new() } else { self.loaded_shards() };
        // `is_stuck`: some shard's frames wait for disk space. `reusable`: the most bytes of free SQLite pages in any one file.
        let is_stuck = shards.iter().any(|shard| shard.waits_for_space());
        let reusable = shards.iter().map(|shard| shard.state.reusable_bytes.load(Ordering::Relaxed)).max();
        self.context.disk_budget.check(is_stuck, reusable.unwrap_or(0));
    }

    /// The state of the disk space at the last check.
    pub(crate) fn free_space(&self) -> FreeSpace {
        self.context.disk_budget.free_space()
    }

    /// The highest priority for which the last check has found no room.
    pub(crate) fn highest_refused_priority(&self) -> Option<WritePriority> {
        self.context.disk_budget.highest_refused()
    }

    /// The free bytes at the last check.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.context.disk_budget.free_bytes()
    }

    /// Records that the journal found the disk full.
    pub(crate) fn on_disk_full(&self) {
        self.context.disk_budget.on_request_hit_full_disk();
    }

    /// Makes [`Store::shrink`] check every file, recently written or not. Blocking.
    pub(crate) fn schedule_shrink_all(&self) -> Result<(), Error> {
        let shards = self.all_shards()?;
        self.context.shrinkable.lock().extend(shards);
        Ok(())
    }

    /// Shrinks the files that were written since the last call. Returns true if more can be freed right away. Blocking.
    pub(crate) fn shrink(&self) -> bool {
        let mut has_more = false;
        let shards = std::mem::take(&mut *self.context.shrinkable.lock());
        for id in shards.into_iter().filter(|id| self.is_worth_checking(id)) {
            let shard = self.shard(&id);
            // `None` if every step made progress, and there is still more to free.
            let end = (0..STEPS_MAX).map(|_| self.shrink_once(&shard)).find(|step| *step != ShrinkOutcome::Partly);
            has_more |= end.is_none();
            if matches!(end, None | Some(ShrinkOutcome::RetryLater)) {
                self.context.shrinkable.lock().insert(id);
            }
        }
        has_more
    }

    /// An open file is always shrunk. A closed one is opened for that only if it is large enough and space is no longer plenty.
    fn is_worth_checking(&self, id: &ShardId) -> bool {
        let bytes = || files::bytes_on_disk(&*self.context.config.disk, &self.shard_path(id));
        self.context.open_files.has(id) || (self.free_space() != FreeSpace::Plenty && bytes() >= CLOSED_BYTES_MIN)
    }

    /// Does one step of shrinking. After a transient error it is tried later. A missing file or a fatal error counts as done.
    fn shrink_once(&self, shard: &Shard) -> ShrinkOutcome {
        match self.with_file_writer(shard.id(), |writer| writer.shrink(&self.context.disk_budget)) {
            Ok(Some((shrunk, reusable_bytes))) => {
                shard.state.reusable_bytes.store(reusable_bytes, Ordering::Relaxed);
                shrunk
            }
            Err(error) if self.is_transient(&error) => ShrinkOutcome::RetryLater,
            Ok(None) | Err(_) => ShrinkOutcome::Fully,
        }
    }
}
