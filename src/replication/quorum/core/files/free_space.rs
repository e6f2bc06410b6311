//! Decides which writes this node's disk has space for. A full disk still takes deletions, and writes to the cluster's
//! own shard. Also says when too many frames wait in memory for the shard files.
//!
//! There are two sources. `self.manager` is the store, which measures `FreeSpace`: from `Short` on, clients' values are refused, and at
//! `Exhausted` peers' values too. `self.disk` is the journal's appender, which knows whether a batch has found the disk full.

use super::Files;
use crate::clock::Now;
use crate::replication::journal::SEGMENT_BYTES_MIN;
use crate::store::update::Op;
use crate::store::{DISK_FULL_MESSAGE, FreeSpace};
use crate::types::ShardId;

impl Files {
    /// Makes the store and the journal release space if it is tight.
    pub(crate) fn on_slow_tick(&mut self, now: Now) {
        let manager = &self.manager;
        if self.disk.full().is_some() {
            manager.on_disk_full();
        }
        // A compaction of the journal takes space before it frees any: it begins a new segment, and needs all frames in their files.
        // So on an exhausted disk it runs only if no frame waits and a small segment fits.
        let may_compact = match manager.free_space() {
            FreeSpace::Plenty => false,
            FreeSpace::Tight | FreeSpace::Short => true,
            FreeSpace::Exhausted => manager.apply_backlog() == 0 && manager.free_bytes() >= 2 * SEGMENT_BYTES_MIN,
        };
        if let Some(before) = self.disk.on_slow_tick(now, may_compact) {
            // Sync the shard files, so that the journal's segments before this batch can be dropped.
            self.sync(before);
        }
    }

    /// Whether clients' values are refused for lack of disk space.
    pub(crate) fn is_full(&self) -> bool {
        self.disk.full().is_some() || self.manager.free_space() >= FreeSpace::Short
    }

    /// The error message for clients, if `is_full`.
    pub(crate) fn full(&self) -> Option<String> {
        self.is_full().then(|| self.disk.blocked().unwrap_or(DISK_FULL_MESSAGE).to_owned())
    }

    /// True while a batch of the journal waits for disk space.
    pub(crate) fn is_journal_full(&self) -> bool {
        self.disk.full().is_some()
    }

    /// The error message, if the journal has been full for so long that even deletions are refused.
    pub(crate) fn blocked(&self) -> Option<&str> {
        self.disk.blocked()
    }

    pub(crate) fn memory(&self) -> &crate::memory::MemoryBounds {
        self.manager.memory()
    }

    /// True while too many frames wait for the shard files.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.manager.is_overloaded()
    }

    /// True while too many frames wait for this shard's file.
    pub(crate) fn is_clogged(&self, shard: &ShardId) -> bool {
        self.manager.is_clogged(shard)
    }

    /// Whether values of this shard would use up the space that is reserved for deletions.
    pub(crate) fn is_exhausted(&self, shard: &ShardId) -> bool {
        (self.disk.full().is_some() || self.manager.free_space() == FreeSpace::Exhausted) && !shard.is_system()
    }

    /// Whether there is space for these operations, which other nodes have chosen.
    pub(crate) fn fits<'a>(&self, shard: &ShardId, ops: impl IntoIterator<Item = &'a Op>) -> bool {
        (!self.is_exhausted(shard) || ops.into_iter().all(|op| *op == Op::Del)) && !self.is_clogged(shard)
    }

    /// Records that a chosen record was dropped because it did not fit, so that it has to be fetched later.
    pub(crate) fn note_missed(&mut self) {
        self.missed = true;
    }

    /// Returns true, once, if chosen records were dropped and the files now have space for them.
    pub(crate) fn take_missed(&mut self) -> bool {
        let is_due = self.missed && !self.is_full() && !self.manager.is_any_clogged();
        self.missed &= !is_due;
        is_due
    }
}
