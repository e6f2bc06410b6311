//! Counts the keys and bytes in the shard files, for metrics. Writes maintain no count, so a file is recounted when its
//! digest has changed.

use std::collections::{BTreeMap, HashMap};

use super::Store;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::shard::CloseMode;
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

/// Each shard's last count of keys, with the fingerprint that its rows had then.
#[derive(Debug, Default)]
pub(crate) struct KeyCounter(HashMap<ShardId, (Option<RowsFingerprint>, u64)>);

impl KeyCounter {
    /// What each org holds. A file that cannot be read keeps its last count. Blocking.
    pub(crate) fn count(&mut self, store: &Store) -> Result<BTreeMap<Org, StoredTotals>, Error> {
        let (mut counts, mut orgs) = (HashMap::new(), BTreeMap::<Org, StoredTotals>::new());
        for id in store.all_shards()?.into_iter().filter(|id| !id.is_system()) {
            store.context.check_open()?;
            let bytes = files::bytes_on_disk(&*store.context.config.disk, &store.shard_path(&id));
            let (last_fingerprint, last_keys) = self.0.get(&id).copied().unwrap_or_default();
            // Take the fingerprint before counting, so that a change during the count is seen the next time.
            let fingerprint =
                store.live_sum(&id).or((!store.context.open.has(&id)).then_some(RowsFingerprint::FileBytes(bytes)));
            let (fingerprint, keys) = if bytes == 0 {
                (None, 0)
            } else if fingerprint.is_some() && fingerprint == last_fingerprint {
                (fingerprint, last_keys)
            } else {
                store.count_keys_in_file(&id).map_or((None, last_keys), |(sum, keys)| (sum.or(fingerprint), keys))
            };
            let org = orgs.entry(id.org.clone()).or_default();
            *org = StoredTotals { keys: org.keys + keys, bytes: org.bytes + bytes };
            counts.insert(id, (fingerprint, keys));
        }
        self.0 = counts;
        Ok(orgs)
    }
}

impl Store {
    /// The shard's fingerprint, if its digest is known.
    fn live_sum(&self, id: &ShardId) -> Option<RowsFingerprint> {
        self.context.summaries.get(id).map(|summary| RowsFingerprint::LiveSum(summary.sum.live))
    }

    /// Counts the keys in a shard's file. This does not count as a use of an open file, and a closed file is closed
    /// again.
    fn count_keys_in_file(&self, id: &ShardId) -> Result<(Option<RowsFingerprint>, u64), Error> {
        if let Some(open) = self.context.open.get(id) {
            return Ok((self.live_sum(id), open.key_count_in_file()?));
        }
        let counted = self.open(id).and_then(|open| Ok((self.live_sum(id), open.key_count_in_file()?)));
        let shard = self.shard(id);
        let _open_close_lock = shard.state.open_close_lock.lock();
        shard.close_if_idle(CloseMode::MayLeaveWal);
        counted
    }
}
