//! The store's interface for the replication driver, the task that runs Paxos and must never wait: it looks up rows and receives
//! committed frames. No file is opened on the caller's thread.

use std::sync::{Arc, Weak};

use super::Store;
use crate::blocking;
use crate::store::Stored;
use crate::store::update::Op;
use crate::store::{Error, Frame, Subscriber};
use crate::types::{Ballot, Key, ShardId};

impl Store {
    /// The key's committed row, which may be a tombstone, and the GC floor, the ballot up to which tombstones may have been removed.
    /// Returns `None` if a file would have to be opened for that.
    pub fn known(&self, id: &ShardId, key: &Key) -> Result<Option<Stored>, Error> {
        if self.context.is_closed() {
            return Ok(None);
        }
        let Some(shard) = self.loaded_shard(id) else {
            // If in doubt, the file exists: opening it then reports the problem.
            return Ok((!self.has_file(id)).then(Stored::default));
        };
        shard.check_not_poisoned()?;
        shard.touch();
        shard.known_without_opening(key)
    }

    /// The bytes of the committed value, expired or not; 0 without one. `None` if only a closed or a slow file can tell.
    pub(crate) fn value_bytes(&self, id: &ShardId, key: &Key) -> Option<usize> {
        self.loaded_shard(id)
            .map_or_else(|| (!self.has_file(id)).then_some(0), |shard| shard.value_bytes_without_waiting(key))
    }

    /// Whether file reads are slow at the moment, and one of the keys would have to be read from the file.
    pub fn has_to_wait(&self, id: &ShardId, keys: impl FnOnce() -> Vec<Key>) -> bool {
        self.context.read_latency.is_slow()
            && self
                .loaded_shard(id)
                .is_some_and(|shard| keys().iter().any(|key| shard.committed_in_memory(key).is_none()))
    }

    /// Enlarges the row cache for a while, for a transaction with very many keys.
    pub(crate) fn expect_many_rows(&self) {
        self.context.cache.enlarge(self.memory().cache_extra, self.context.clock.monotonic());
    }

    /// Opens the shard if need be, and reads into memory what its file holds of these keys, so that [`Store::known`] finds it there.
    pub async fn read_ahead(&self, id: &ShardId, keys: Vec<Key>) -> Result<(), Error> {
        let shard = self.shard(id);
        let read = move || {
            shard.file()?;
            keys.iter().try_for_each(|key| shard.known_without_opening(key).map(drop))
        };
        blocking::spawn(read).await.unwrap_or(Err(Error::Closed))
    }

    /// Marks a key whose last write before a restart may or may not have been acknowledged: local reads of it fail
    /// with [`Error::Unsettled`] until [`Store::settle`]. Opens no file.
    pub fn unsettle(&self, id: &ShardId, key: &Key) {
        self.shard(id).unsettle([key.clone()]);
    }

    /// Lets local reads of a key through again.
    pub fn settle(&self, id: &ShardId, key: &Key) {
        if let Some(shard) = self.loaded_shard(id) {
            shard.settle(key);
        }
    }

    /// Makes a local write (one accepted without a quorum) with version `upd` visible to clients and watchers, until this or a higher
    /// version is committed. The file must hold nothing as new. Opens no file.
    pub fn show(&self, id: &ShardId, key: &Key, op: &Op, upd: Ballot) {
        let shard = self.shard(id);
        shard
            .state
            .overlay
            .add_local_write(key, op.clone(), upd, || self.context.feed.push_local_write(id, key, op, upd));
    }

    /// Hides a local write that was superseded by something for which this node has no row.
    pub fn hide(&self, id: &ShardId, key: &Key, upd: Ballot) {
        if let Some(shard) = self.loaded_shard(id) {
            shard.state.overlay.remove_local_write(key, upd, || self.context.feed.invalidate_key(id, key));
        }
    }

    /// A subscriber that passes frames to this store without keeping it alive.
    pub(crate) fn subscription(&self) -> Arc<dyn Subscriber> {
        Arc::new(Subscription(self.weak_self.clone()))
    }

    /// Invalidates the shard's cached rows, as if they had been evicted.
    #[cfg(test)]
    pub(crate) fn forget_cached(&self, id: &ShardId) {
        self.shard(id).state.overlay.file_changed();
    }

    /// Makes files count as slow until enough quick reads show otherwise.
    #[cfg(test)]
    pub(crate) fn slow_down(&self) {
        self.context.read_latency.slow_down();
    }
}

impl Subscriber for Store {
    fn on_commit(&self, frame: &Frame) {
        self.on_commit_together(std::slice::from_ref(frame));
    }

    fn on_commit_together(&self, frames: &[Frame]) {
        if let Some(first) = frames.first() {
            self.shard(&first.shard).commit(frames);
        }
    }
}

struct Subscription(Weak<Store>);

impl Subscriber for Subscription {
    fn on_commit(&self, frame: &Frame) {
        self.on_commit_together(std::slice::from_ref(frame));
    }

    fn on_commit_together(&self, frames: &[Frame]) {
        if let Some(store) = self.0.upgrade() {
            store.on_commit_together(frames);
        }
    }
}
