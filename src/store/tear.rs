//! A copy that may hold a part of a transaction is *torn*. Its replicator says when: before the frame that tears it, and after the one
//! that mends it. Meanwhile no list or copy of it is taken, and its watchers wait. Single keys are read and written as ever.

use std::sync::Arc;
use std::time::Duration;

use super::feed::Feed;
use super::manager::Manager;
use super::replicator::Rejection;
use super::state::ShardState;
use crate::types::ShardId;

/// The replicator's way to say so of one shard. What it said is remembered for as long as this lives.
#[derive(Debug)]
pub(crate) struct Tear {
    state: Arc<ShardState>,
    feed: Arc<Feed>,
}

impl Tear {
    pub(crate) fn set(&self, is_torn: bool) {
        if self.state.torn.set(is_torn) {
            self.feed.hold(&self.state.id, is_torn);
        }
    }

    pub(crate) fn is_waited_for(&self) -> bool {
        self.state.torn.is_waited_for() || self.feed.is_watched(&self.state.id)
    }
}

impl Manager {
    pub(crate) fn tear(&self, shard: &ShardId) -> Tear {
        Tear { state: self.core.state(shard), feed: Arc::clone(self.feed()) }
    }

    pub(crate) fn is_torn(&self, shard: &ShardId) -> bool {
        self.core.known(shard).is_some_and(|state| state.torn.is_set())
    }

    /// Waits while the copy is torn, for so long at most.
    pub(crate) async fn mended(&self, shard: &ShardId, within: Duration) -> Result<(), Rejection> {
        let Some(state) = self.core.known(shard) else { return Ok(()) };
        tokio::time::timeout(within, state.torn.fallen()).await.map_err(|_| Rejection::torn(shard))
    }
}
