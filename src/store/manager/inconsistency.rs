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
        let flag = &self.shard.state.inconsistent;
        if flag.is_set() != is_inconsistent {
            // The feed comes first, so that whoever is woken by the flag finds the events.
            self.feed.set_withheld(self.shard.id(), is_inconsistent);
            flag.set(is_inconsistent);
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

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::OnceLock;
    use std::task::{Context, Wake};

    use super::*;
    use crate::store::feed::Watch;
    use crate::store::tests::store_with_manual_clock;
    use crate::store::update::Op;
    use crate::types::{Ballot, Key};

    /// Takes the watch's events at the very moment at which it is woken, as another thread might.
    struct EagerWatcher(Watch, OnceLock<usize>);

    impl Wake for EagerWatcher {
        fn wake(self: Arc<Self>) {
            self.1.get_or_init(|| self.0.take(usize::MAX, usize::MAX).unwrap().events.len());
        }
    }

    /// A replica that waited for the repair could end a subscription before its last events were released.
    #[tokio::test]
    async fn events_are_released_before_anybody_hears_of_the_repair() {
        let ((_dir, _clock, store), id) = (store_with_manual_clock(), ShardId::parse("acme", "a").unwrap());
        let watch = store.feed().watch(&id, vec![String::new()], None, Arc::default()).unwrap();
        let (watcher, flag) = (Arc::new(EagerWatcher(watch, OnceLock::new())), store.inconsistency_flag(&id));
        flag.set(true);
        store.feed().push_local_write(&id, &Key::parse("k").unwrap(), &Op::Put("v".into()), Ballot(1));
        let (repaired, waker) = (pin!(store.wait_for_repair(&id, Duration::MAX)), Arc::clone(&watcher).into());
        assert!(repaired.poll(&mut Context::from_waker(&waker)).is_pending());
        flag.set(false);
        assert_eq!(watcher.1.get(), Some(&1));
    }
}
