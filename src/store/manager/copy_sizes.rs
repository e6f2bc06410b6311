//! How large a shard is, and whether the disk has room for copies that this node could do without. Room is counted in the *margins* of
//! `directory/disk_budget.rs`.

use super::Store;
use crate::store::Error;
use crate::store::directory::disk_budget::{RefusedShard, bytes_to_store};
use crate::store::directory::files;
use crate::types::ShardId;

/// A new copy has to leave this many margins free.
const MARGINS_BESIDE_NEW_COPY: u64 = 6;
/// With fewer, copies are given up. That is well before clients' writes are refused.
const MARGINS_BESIDE_COPIES: u64 = 3;
/// Records that would leave fewer are not stored.
const MARGINS_BESIDE_INTAKE: u64 = 2;
/// A copy below the margin divided by this is too small to matter.
const NEGLIGIBLE_MARGIN_DIVISOR: u64 = 16;
/// What the file and the log of a shard with a few rows take. On a small disk that alone would not be negligible.
const SMALL_FILE_BYTES: u64 = 128 * 1024;
/// Beside a larger file, the rows that wait in memory are not worth counting.
const COUNTED_FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;

impl Store {
    /// About the bytes that a copy of the shard takes. Blocking.
    pub(crate) fn copy_bytes(&self, id: &ShardId) -> Result<u64, Error> {
        if !self.exists(id) {
            return Ok(0);
        }
        let in_file = self.open(id)?.used_bytes()?;
        Ok(if in_file > COUNTED_FILE_BYTES_MAX { in_file } else { in_file.max(self.usage(id).value_bytes) })
    }

    /// Whether the rows in the shard's file take more than `bytes`. Opens only a file that is longer. Blocking.
    pub(crate) fn is_larger_than(&self, id: &ShardId, bytes: u64) -> bool {
        self.file_bytes(id) > bytes && self.open(id).and_then(|open| open.used_bytes()).is_ok_and(|used| used > bytes)
    }

    pub(crate) fn has_room_for_copy(&self, bytes: u64) -> bool {
        self.is_negligible(bytes) || self.context.disk_budget.leaves_margins(bytes, MARGINS_BESIDE_NEW_COPY)
    }

    /// Reserves room for other nodes' values in such a copy. They can come faster than the disk is measured.
    pub(crate) fn admit_to_copy(&self, id: &ShardId, value_bytes: impl Iterator<Item = usize>) -> bool {
        let budget = &self.context.disk_budget;
        let bytes = value_bytes.map(bytes_to_store).sum();
        let fits = |intake| self.is_negligible(intake) || budget.leaves_margins(intake, MARGINS_BESIDE_INTAKE);
        let is_admitted = budget.admit_to_copy(bytes, fits);
        if !is_admitted {
            budget.on_refused(id, !self.is_negligible(bytes));
        }
        is_admitted
    }

    /// To be called whenever the journal is free for another batch. What copies take in stays reserved until it is written.
    pub(crate) fn on_journal_batch(&self) {
        self.context.disk_budget.on_journal_batch();
    }

    /// A shard that has found no room since the last call.
    pub(crate) fn take_shard_without_room(&self) -> Option<RefusedShard> {
        self.context.disk_budget.take_refused_shard()
    }

    pub(crate) fn is_short_of_room_for_copies(&self) -> bool {
        !self.context.disk_budget.leaves_margins(0, MARGINS_BESIDE_COPIES)
    }

    /// Rows that are still in memory count too: after a burst they are most of a copy. Blocking.
    pub(crate) fn largest_worth_discarding(&self, shards: &[ShardId]) -> Option<ShardId> {
        let size = |id| self.usage(id).value_bytes.max(self.file_bytes(id).saturating_sub(SMALL_FILE_BYTES));
        let (bytes, id) = shards.iter().map(|id| (size(id), id)).max()?;
        (!self.is_negligible(bytes)).then(|| id.clone())
    }

    fn is_negligible(&self, bytes: u64) -> bool {
        bytes <= self.context.disk_budget.margin_bytes() / NEGLIGIBLE_MARGIN_DIVISOR
    }

    fn file_bytes(&self, id: &ShardId) -> u64 {
        files::bytes_on_disk(self.disk(), &self.shard_path(id))
    }
}
