//! Decides which writes this node's disk has space for, and whether too many committed frames wait in memory for their shard files (the
//! *apply backlog*).
//!
//! As the disk fills, the node refuses more and more:
//!
//! | `FreeSpace`, as the store measures it | consequence |
//! | --- | --- |
//! | `Plenty` | none |
//! | `Tight` | the journal is compacted early |
//! | `Short` | clients' values are refused, in the order of their priority |
//! | `Exhausted`, or the journal cannot write | peers' values are refused too |
//!
//! Deletions, and writes to the cluster's own shard, are refused only once the journal has been unable to write for a while.

use super::Files;
use crate::clock::Now;
use crate::replication::journal::SEGMENT_BYTES_FALLBACK;
use crate::store::update::Op;
use crate::store::{DISK_FULL_MESSAGE, FreeSpace, WritePriority};
use crate::types::ShardId;

impl Files {
    /// Makes the store and the journal release space if it is tight.
    pub(crate) fn on_slow_tick(&mut self, now: Now) {
        let store = &self.store;
        if self.journal.full_error().is_some() {
            store.on_disk_full();
        }
        // A compaction of the journal takes space before it frees any: it begins a new segment, and needs all frames in their files.
        // So on an exhausted disk it runs only if no frame waits and a small segment fits.
        let compact_early = match store.free_space() {
            FreeSpace::Plenty => false,
            FreeSpace::Tight | FreeSpace::Short => true,
            FreeSpace::Exhausted => store.apply_backlog() == 0 && store.free_bytes() >= 2 * SEGMENT_BYTES_FALLBACK,
        };
        if let Some(first_kept_batch) = self.journal.on_slow_tick(now, compact_early) {
            // Sync the shard files, so that the journal's segments before this batch can be dropped.
            self.sync_shard_files(first_kept_batch);
        }
    }

    /// The highest priority that is refused for lack of disk space.
    pub(crate) fn highest_refused(&self) -> Option<WritePriority> {
        if self.is_journal_full() { Some(WritePriority::Removal) } else { self.store.highest_refused_priority() }
    }

    pub(crate) fn refuses(&self, priority: WritePriority) -> bool {
        self.highest_refused() >= Some(priority)
    }

    /// Whether any of clients' values are refused for lack of disk space.
    pub(crate) fn refuses_client_values(&self) -> bool {
        self.refuses(WritePriority::NewData)
    }

    /// Whether the disk refuses values, but a round of this shard stores none here.
    pub(crate) fn is_full_but_remote(&self, shard: &ShardId) -> bool {
        self.refuses_client_values() && self.store.feed().is_remote(shard)
    }

    /// The error message for clients, if `refuses_client_values`.
    pub(crate) fn disk_full_error(&self) -> Option<String> {
        self.refuses_client_values()
            .then(|| self.journal.deletions_refused_error().unwrap_or(DISK_FULL_MESSAGE).to_owned())
    }

    /// True while a batch of the journal waits for disk space.
    pub(crate) fn is_journal_full(&self) -> bool {
        self.journal.full_error().is_some()
    }

    /// The error message, if the journal has been full for so long that even deletions are refused.
    pub(crate) fn deletions_refused_error(&self) -> Option<&str> {
        self.journal.deletions_refused_error()
    }

    pub(crate) fn memory_bounds(&self) -> &crate::memory::MemoryBounds {
        self.store.memory()
    }

    /// True while too many frames wait for the shard files.
    pub(crate) fn has_apply_backlog(&self) -> bool {
        self.store.is_overloaded()
    }

    /// True while too many frames wait for this shard's file.
    pub(crate) fn shard_has_apply_backlog(&self, shard: &ShardId) -> bool {
        self.store.is_over_backlog_share(shard)
    }

    /// Whether values of this shard would use up the space that is reserved for deletions.
    pub(crate) fn refuses_peer_values(&self, shard: &ShardId) -> bool {
        (self.journal.full_error().is_some() || self.store.free_space() == FreeSpace::Exhausted) && !shard.is_system()
    }

    /// Whether there is space for these operations, which other nodes have chosen.
    pub(crate) fn has_space_for<'a>(&self, shard: &ShardId, ops: impl IntoIterator<Item = &'a Op>) -> bool {
        (!self.refuses_peer_values(shard) || ops.into_iter().all(|op| *op == Op::Del))
            && !self.shard_has_apply_backlog(shard)
    }

    /// Records that a chosen record was dropped, so that it has to be fetched later.
    pub(crate) fn mark_record_dropped(&mut self) {
        self.has_dropped_records = true;
    }

    /// Returns true, once, if chosen records were dropped and there is space to fetch them now.
    pub(crate) fn take_refetch_due(&mut self) -> bool {
        let is_due =
            self.has_dropped_records && !self.refuses_client_values() && !self.store.is_any_over_backlog_share();
        self.has_dropped_records &= !is_due;
        is_due
    }
}
