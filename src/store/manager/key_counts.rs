//! Adds up the keys and bytes in the shard files, for metrics.

use std::collections::BTreeMap;

use super::Store;
use crate::store::Error;
use crate::store::counts::Counts;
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

impl Store {
    /// What each org holds. A file that could never be read has no keys. Blocking.
    pub(crate) fn totals_by_org(&self) -> Result<BTreeMap<Org, StoredTotals>, Error> {
        let mut orgs = BTreeMap::<Org, StoredTotals>::new();
        for id in self.all_shards()?.into_iter().filter(|id| !id.is_system()) {
            self.context.check_open()?;
            let bytes = files::bytes_on_disk(&*self.context.config.disk, &self.shard_path(&id));
            let totals = orgs.entry(id.org.clone()).or_default();
            totals.bytes += bytes;
            if bytes > 0 {
                totals.keys += self.counts_in_file(&id).map_or(0, |counts| counts.keys());
            }
        }
        Ok(orgs)
    }

    /// Opens the file only if it has not been open since the start, and then closes it again.
    fn counts_in_file(&self, id: &ShardId) -> Result<Counts, Error> {
        if let Some(counts) = self.context.summaries.counts(id) {
            return Ok(counts);
        }
        if let Some(open) = self.context.open_files.get(id) {
            return open.counts_in_file();
        }
        let counts = self.open(id).and_then(|open| open.counts_in_file());
        let shard = self.shard(id);
        let _open_close_lock = shard.state.open_close_lock.lock();
        shard.close_if_idle(CloseMode::MayLeaveWal);
        counts
    }
}
