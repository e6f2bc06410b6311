//! What clients have stored in a shard, as quotas count it.

use std::sync::atomic::Ordering;

use super::Store;
use crate::store::Error;
use crate::store::directory::files;
use crate::types::{Org, ShardId};

/// Tombstones may take as much as the quota beside it, and at least this many bytes.
const TOMBSTONE_ALLOWANCE_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// Writes wait until a file without counts is counted only if it is no larger than this. The node's sampler counts the others.
const AWAITED_FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct StoredUsage {
    pub(crate) value_bytes: u64,
    pub(crate) tombstone_bytes: u64,
}

impl StoredUsage {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            value_bytes: self.value_bytes + other.value_bytes,
            tombstone_bytes: self.tombstone_bytes + other.tombstone_bytes,
        }
    }

    /// The bytes that count against this quota. Tombstones do so only beyond their allowance, which bounds them.
    pub(crate) fn charged(self, quota: u64) -> u64 {
        self.value_bytes + self.tombstone_bytes.saturating_sub(quota.max(TOMBSTONE_ALLOWANCE_BYTES_MIN))
    }
}

impl Store {
    /// Blocking. A closed file is opened only if writes wait for it, or after a flush. Until a file has been counted, its size stands in.
    pub(crate) fn usage(&self, id: &ShardId) -> StoredUsage {
        let is_being_written = self.loaded_shard(id).is_some_and(|shard| shard.has_unwritten());
        // The saved counts include flushed values.
        let must_open = is_being_written || (self.has_flush_in_force(id) && self.has_file(id));
        let open = self.context.open_files.get(id).or_else(|| must_open.then(|| self.open(id).ok())?);
        let saved = || self.context.summaries.counts(id);
        let file_bytes = || files::bytes_on_disk(&*self.context.config.disk, &self.shard_path(id));
        let open = open.filter(|_| saved().is_some() || file_bytes() <= AWAITED_FILE_BYTES_MAX);
        match open.and_then(|open| open.counts().ok()).map(|counts| counts.current).or_else(saved) {
            Some(counts) => StoredUsage { value_bytes: counts.bytes(), tombstone_bytes: counts.tombstone_bytes() },
            None => StoredUsage { value_bytes: file_bytes(), tombstone_bytes: 0 },
        }
    }

    /// Blocking.
    pub(crate) fn usage_of_org(&self, org: &Org) -> Result<StoredUsage, Error> {
        Ok(self.shards_of(org)?.iter().map(|id| self.usage(id)).fold(StoredUsage::default(), StoredUsage::plus))
    }

    /// A counter that rises with each change in the org's shards, by at least what that adds to their usage.
    pub(crate) fn written_bytes(&self, org: &Org) -> u64 {
        self.context.written_bytes_of(org).map_or(0, |bytes| bytes.load(Ordering::SeqCst))
    }
}
