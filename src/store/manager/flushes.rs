//! Tells the shards of their flushes (`shard/flushed.rs`).

use super::Store;
use crate::store::{Stored, flushed_up_to};
use crate::types::{Ballot, Key, ShardId};

impl Store {
    /// From now on the shard's values up to this version count as deleted. Its watchers start over.
    pub(crate) fn set_flush_version(&self, id: &ShardId, version: Ballot) {
        // A shard that is loaded after this insertion finds it, and one that was loaded before is found below.
        self.context.flush_versions.lock().insert(id.clone(), version);
        if let Some(shard) = self.loaded_shard(id) {
            shard.set_flush_version(version);
        }
        self.context.feed.reset_watchers(id);
    }

    /// For a shard whose file is discarded. On the log, the next file has its own flush.
    pub(crate) fn reset_flush_version(&self, id: &ShardId) {
        self.context.flush_versions.lock().remove(id);
        self.loaded_shard(id).iter().for_each(|shard| shard.reset_flush_version());
    }

    /// Forgets the flushes whose rows are deleted. A loaded shard remembers its own, since those deletions may not all be here yet.
    pub(crate) fn retain_flushes(&self, is_in_force: impl Fn(&ShardId) -> bool) {
        self.context.flush_versions.lock().retain(|id, _| is_in_force(id));
    }

    /// The flushes that may have left rows, each with its version.
    pub(crate) fn flushes_in_force(&self) -> std::collections::BTreeMap<ShardId, Ballot> {
        self.context.flush_versions.lock().clone()
    }

    /// Forgets this flush, whose rows are deleted, but no later one.
    pub(crate) fn forget_flush(&self, id: &ShardId, version: Ballot) {
        self.context.flush_versions.lock().retain(|other, of_other| other != id || *of_other > version);
    }

    /// The version of the shard's last flush, or zero.
    pub(crate) fn flush_version(&self, id: &ShardId) -> Ballot {
        self.loaded_shard(id).map_or_else(|| self.context.flush_version(id), |shard| shard.flush_version())
    }

    /// Whether a flush of the shard may have left rows in its files.
    pub(crate) fn has_flush_in_force(&self, id: &ShardId) -> bool {
        self.context.flush_version(id) != Ballot::ZERO
    }

    /// [`Stored::after_flush`] for a row of that shard.
    pub(crate) fn after_flush(&self, id: &ShardId, key: &Key, stored: Stored) -> Stored {
        stored.after_flush(flushed_up_to(key, self.flush_version(id)))
    }
}
