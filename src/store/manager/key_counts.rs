//! Counts the keys and bytes in the shard files, for metrics. Writes maintain no count, so a file is recounted when its
//! *digest*, the checksum of its keys and versions, has changed.

use std::collections::{BTreeMap, HashMap};

use super::Store;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::shard::{CloseMode, Shard};
use crate::types::{Org, ShardId};

/// What some shard files hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StoredTotals {
    pub(crate) keys: u64,
    /// The size of the files and their write-ahead logs.
    pub(crate) bytes: u64,
}

/// A value that changes whenever a file's rows do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RowsFingerprint {
    /// The digest's checksum of the rows that have a value.
    LiveSum(u64),
    /// The size of a closed file whose digest is not known, as after a crash.
    FileBytes(u64),
}

/// The result of counting one shard's keys.
#[derive(Debug, Clone, Copy, Default)]
struct ShardKeyCount {
    keys: u64,
    /// The fingerprint that the rows had then. With `None`, the keys are counted again the next time.
    fingerprint: Option<RowsFingerprint>,
}

/// Remembers each shard's last count, so that unchanged files are not read again.
#[derive(Debug, Default)]
pub(crate) struct KeyCounter(HashMap<ShardId, ShardKeyCount>);

impl KeyCounter {
    /// What each org holds. A file that cannot be read keeps its last count. Blocking.
    pub(crate) fn count(&mut self, store: &Store) -> Result<BTreeMap<Org, StoredTotals>, Error> {
        let (mut counts, mut orgs) = (HashMap::new(), BTreeMap::<Org, StoredTotals>::new());
        for id in store.all_shards()?.into_iter().filter(|id| !id.is_system()) {
            store.context.check_open()?;
            let bytes = files::bytes_on_disk(&*store.context.config.disk, &store.shard_path(&id));
            let last_count = self.0.get(&id).copied().unwrap_or_default();
            let count = store.recount_if_changed(&id, bytes, last_count);
            let totals = orgs.entry(id.org.clone()).or_default();
            totals.keys += count.keys;
            totals.bytes += bytes;
            counts.insert(id, count);
        }
        self.0 = counts;
        Ok(orgs)
    }
}

impl Store {
    /// The shard's current count: `last_count` if its rows have not changed since, and otherwise a new one.
    fn recount_if_changed(&self, id: &ShardId, file_bytes: u64, last_count: ShardKeyCount) -> ShardKeyCount {
        // Take the fingerprint before counting, so that a change during the count is seen the next time.
        let fingerprint = self.rows_fingerprint(id, file_bytes);
        if file_bytes == 0 {
            return ShardKeyCount::default();
        }
        if fingerprint.is_some() && fingerprint == last_count.fingerprint {
            return last_count;
        }
        match self.count_keys_in_file(id) {
            Ok(count) => ShardKeyCount { keys: count.keys, fingerprint: count.fingerprint.or(fingerprint) },
            Err(_) => ShardKeyCount { keys: last_count.keys, fingerprint: None },
        }
    }

    /// `None` for an open file whose digest is not known, because its rows may change while its size stays the same.
    fn rows_fingerprint(&self, id: &ShardId, file_bytes: u64) -> Option<RowsFingerprint> {
        let from_digest = self.digest_fingerprint(id);
        let is_closed = !self.context.open_files.has(id);
        from_digest.or(is_closed.then_some(RowsFingerprint::FileBytes(file_bytes)))
    }

    /// The shard's fingerprint, if its digest is known.
    fn digest_fingerprint(&self, id: &ShardId) -> Option<RowsFingerprint> {
        self.context.summaries.get(id).map(|summary| RowsFingerprint::LiveSum(summary.sum.live))
    }

    /// Counts the keys in a shard's file. This does not delay the eviction of an open file, and a closed file is closed again.
    fn count_keys_in_file(&self, id: &ShardId) -> Result<ShardKeyCount, Error> {
        let count_in = |open_shard: &Shard| -> Result<ShardKeyCount, Error> {
            // Opening the file loads its saved digest, so there may be a fingerprint now where there was none before.
            let fingerprint = self.digest_fingerprint(id);
            Ok(ShardKeyCount { keys: open_shard.key_count_in_file()?, fingerprint })
        };
        if let Some(open_shard) = self.context.open_files.get(id) {
            return count_in(&open_shard);
        }
        let count = self.open(id).and_then(|open_shard| count_in(&open_shard));
        let shard = self.shard(id);
        let _open_close_lock = shard.state.open_close_lock.lock();
        shard.close_if_idle(CloseMode::MayLeaveWal);
        count
    }
}
