//! A copy that may hold a part of a transaction is *torn*. Its replicator says when: before the frame that tears it, and after the one
//! that mends it. Meanwhile no list or copy of it is taken, and its watchers wait. Single keys are read and written as ever.

use std::sync::Arc;
use std::time::Duration;

use super::Store;
use crate::store::Rejection;
use crate::store::feed::Feed;
use crate::store::shard::Shard;
use crate::types::ShardId;

/// The replicator's way to say so of one shard. What it said is remembered for as long as this lives.
#[derive(Debug)]
pub(crate) struct Tear {
    shard: Shard,
    feed: Arc<Feed>,
}

impl Tear {
    pub(crate) fn set(&self, is_torn: bool) {
        if self.shard.state.torn.set(is_torn) {
            self.feed.hold(self.shard.id(), is_torn);
        }
    }

    pub(crate) fn is_waited_for(&self) -> bool {
        self.shard.state.torn.is_waited_for() || self.feed.is_watched(self.shard.id())
    }
}

impl Store {
    pub(crate) fn tear(&self, id: &ShardId) -> Tear {
        Tear { shard: self.shard(id), feed: Arc::clone(self.feed()) }
    }

    pub(crate) fn is_torn(&self, id: &ShardId) -> bool {
        self.resident(id).is_some_and(|shard| shard.state.torn.is_set())
    }

    /// Waits while the copy is torn, for so long at most.
    pub(crate) async fn mended(&self, id: &ShardId, within: Duration) -> Result<(), Rejection> {
        let Some(shard) = self.resident(id) else { return Ok(()) };
        tokio::time::timeout(within, shard.state.torn.fallen()).await.map_err(|_| Rejection::torn(id))
    }
}
