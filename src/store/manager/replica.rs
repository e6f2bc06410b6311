//! The store's interface for the replication driver, the task that runs Paxos and must never wait: it looks up rows and delivers
//! committed frames. No file is opened on the caller's thread.
//!
//! A *local write* is one that this node has accepted without a quorum. Its clients see it before it is committed.

use std::sync::{Arc, Weak};

use super::Store;
use crate::blocking;
use crate::store::update::Op;
use crate::store::{BoundedRows, LargeValues, Stored};
use crate::store::{Error, Frame, Subscriber};
use crate::types::{Ballot, Key, ShardId};

impl Store {
    /// The key's committed row, which may be a tombstone, and the GC floor, the ballot up to which tombstones may have been removed.
    /// Returns `None` if a file would have to be opened for that.
    pub fn committed_row_without_opening(&self, id: &ShardId, key: &Key) -> Result<Option<Stored>, Error> {
        if self.context.is_closed() {
            return Ok(None);
        }
        let Some(shard) = self.loaded_shard(id) else {
            if self.has_file(id) {
                return Ok(None);
            }
            // A shard without a file has no rows, and a GC floor of zero.
            return Ok(Some(Stored::default()));
        };
        shard.check_not_poisoned()?;
        shard.touch();
        shard.committed_row_without_opening(key)
    }

    /// Whether the shard is neither loaded nor on disk, so that [`Store::committed_row_without_opening`] finds no row of any key.
    pub(crate) fn is_absent(&self, id: &ShardId) -> bool {
        !self.context.is_closed() && self.loaded_shard(id).is_none() && !self.has_file(id)
    }

    /// The size of the key's committed value, expired or not; 0 if it has none. `None` if finding out would mean opening the file, or
    /// reading it while the disk is slow.
    pub(crate) fn value_size(&self, id: &ShardId, key: &Key) -> Option<usize> {
        match self.loaded_shard(id) {
            Some(shard) => shard.value_bytes_without_waiting(key),
            None if self.has_file(id) => None,
            None => Some(0),
        }
    }

    /// Whether file reads are slow at the moment, and one of the keys would have to be read from the file.
    pub fn would_block(&self, id: &ShardId, keys: impl FnOnce() -> Vec<Key>) -> bool {
        self.context.read_latency.is_slow()
            && self
                .loaded_shard(id)
                .is_some_and(|shard| keys().iter().any(|key| shard.committed_in_memory(key).is_none()))
    }

    /// Remembers chosen rows of one shard of which this node has no copy. Returns those whose versions it did not know.
    pub(crate) fn remember_remote_rows(&self, mut frames: Vec<Frame>) -> Vec<Frame> {
        if let Some(shard) = frames.first().map(|first| self.shard(&first.shard)) {
            frames.retain(|frame| shard.remember_remote_row(frame));
        }
        frames
    }

    /// Enlarges the row cache for a while, for a transaction with very many keys.
    pub(crate) fn enlarge_row_cache(&self) {
        self.context.cache.enlarge(self.memory().cache_extra, self.context.clock.monotonic());
    }

    /// Opens the shard if need be, and reads into memory what its file holds of these keys, so that
    /// [`Store::committed_row_without_opening`] finds it there. That ends after 4 MiB of large values.
    pub async fn read_ahead(&self, id: &ShardId, keys: Vec<Key>) -> Result<(), Error> {
        self.read_ahead_for_each(id, vec![keys]).await
    }

    /// [`Store::read_ahead`] for several requests, each with its keys.
    pub(crate) async fn read_ahead_for_each(&self, id: &ShardId, requests: Vec<Vec<Key>>) -> Result<(), Error> {
        let shard = self.shard(id);
        let read = move || {
            // Open the file, so that the lookups can read it and fill the row cache.
            shard.file()?;
            for keys in requests {
                let mut rows = BoundedRows::new(LargeValues::IfFew);
                // Key by key, so that the driver does not wait long for a connection.
                for key in keys {
                    match shard.with_reads(|reads| reads.add_to(&mut rows, &key)).flatten() {
                        Err(_) if shard.is_closed() => return Ok(()),
                        added => added?,
                    }
                    rows.stored.clear();
                }
            }
            Ok(())
        };
        blocking::run(read).await.unwrap_or(Err(Error::Closed))
    }

    /// Marks a key whose last write before a restart may or may not have been acknowledged: local reads of it fail
    /// with [`Error::Unsettled`] until [`Store::mark_settled`]. Opens no file.
    pub fn mark_unsettled(&self, id: &ShardId, key: &Key) {
        self.shard(id).mark_unsettled([key.clone()]);
    }

    /// Allows local reads of the key again.
    pub fn mark_settled(&self, id: &ShardId, key: &Key) {
        if let Some(shard) = self.loaded_shard(id) {
            shard.mark_settled(key);
        }
    }

    /// Makes a local write with version `upd` visible to clients and watchers, until this or a higher
    /// version is committed. The file must not hold this version of the key, or a newer one. Opens no file.
    pub fn add_local_write(&self, id: &ShardId, key: &Key, op: &Op, upd: Ballot) {
        let shard = self.shard(id);
        shard.report_expiry(key, op, upd);
        let notify_watchers = || self.context.feed.push_local_write(id, key, op, upd);
        shard.state.overlay.add_local_write(key, op.clone(), upd, notify_watchers);
        self.context.count_written(&id.org, [(key, op)]);
    }

    /// Removes the key's local write of version `upd`. This is needed if it has lost to a write that no frame will bring, such as a
    /// deletion whose tombstone was garbage-collected. The key's watchers start over.
    pub fn remove_local_write(&self, id: &ShardId, key: &Key, upd: Ballot) {
        if let Some(shard) = self.loaded_shard(id) {
            shard.state.overlay.remove_local_write(key, upd, || self.context.feed.invalidate_key(id, key));
        }
    }

    /// From now on a frame replaces any row of a lower ballot, whatever their versions. A log's leader may take a local write that is
    /// older than a tombstone which it has dropped, and which this store still has.
    pub(crate) fn order_frames_by_ballot(&self) {
        self.context.is_on_log.store(true, std::sync::atomic::Ordering::Release);
    }

    /// A subscriber that passes frames to this store without keeping it alive.
    pub(crate) fn subscription(&self) -> Arc<dyn Subscriber> {
        Arc::new(StoreSubscriber(self.weak_self.clone()))
    }

    /// Invalidates the shard's cached rows, as if they had been evicted.
    #[cfg(test)]
    pub(crate) fn forget_cached(&self, id: &ShardId) {
        self.shard(id).state.overlay.invalidate_cached_rows();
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

    fn on_flush(&self, shard: &ShardId, version: Ballot) {
        self.set_flush_version(shard, version);
    }
}

/// See `Store::subscription`.
struct StoreSubscriber(Weak<Store>);

impl Subscriber for StoreSubscriber {
    fn on_commit(&self, frame: &Frame) {
        self.on_commit_together(std::slice::from_ref(frame));
    }

    fn on_commit_together(&self, frames: &[Frame]) {
        if let Some(store) = self.0.upgrade() {
            store.on_commit_together(frames);
        }
    }

    fn on_flush(&self, shard: &ShardId, version: Ballot) {
        if let Some(store) = self.0.upgrade() {
            store.on_flush(shard, version);
        }
    }
}
