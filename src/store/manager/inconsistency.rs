//! The flag for an *inconsistent* copy of a shard: one that may hold only part of a transaction, as when it catches up key by key. The
//! replicator sets the flag before it commits part of a transaction, and clears it once the rest is in. While it is set, the shard
//! is not listed or backed up, and its watchers wait. Single keys are read and written as usual.

use std::sync::Arc;
use std::time::Duration;

use super::Store;
use crate::store::Rejection;
use crate::store::feed::Feed;
use crate::store::shard::Shard;
use crate::types::ShardId;

/// The replicator's handle on one shard's flag. The flag is kept for as long as this handle lives.
#[derive(Debug)]
pub(crate) struct InconsistencyFlag {
    shard: Shard,
    feed: Arc<Feed>,
}

impl InconsistencyFlag {
    /// Sets or clears the flag. If that changes it, the change feed begins to withhold the shard's events, or releases them.
    pub(crate) fn set(&self, is_inconsistent: bool) {
        if self.shard.state.inconsistent.set(is_inconsistent) {
            self.feed.set_withheld(self.shard.id(), is_inconsistent);
        }
    }

    /// Whether a request or a watcher is held up while the flag is set.
    pub(crate) fn is_waited_for(&self) -> bool {
        self.shard.state.inconsistent.is_waited_for() || self.feed.is_watched(self.shard.id())
    }
}

impl Store {
    pub(crate) fn inconsistency_flag(&self, id: &ShardId) -> InconsistencyFlag {
        InconsistencyFlag { shard: self.shard(id), feed: Arc::clone(self.feed()) }
    }

    pub(crate) fn is_inconsistent(&self, id: &ShardId) -> bool {
        self.loaded_shard(id).is_some_and(|shard| shard.state.inconsistent.is_set())
    }

    /// Waits until the copy is consistent, at most for the given time.
    pub(crate) async fn wait_for_repair(&self, id: &ShardId, within: Duration) -> Result<(), Rejection> {
        let Some(shard) = self.loaded_shard(id) else { return Ok(()) };
        tokio::time::timeout(within, shard.state.inconsistent.cleared()).await.map_err(|_| Rejection::inconsistent(id))
    }
}
