//! The change feed for backups. On the node that makes the backups (the *lease holder*) the feed is open: it buffers the changes committed
//! on this node until they are uploaded to the repository. Each commit, of one key or of a whole transaction, gets the next *position*: a
//! counter that starts again when the feed is opened.
//!
//! On every node, open or not, the feed also tracks *flush requests*. A stopping node writes such a request, as a key of the system shard.
//! The lease holder then uploads its changes at once, and *answers* by recording the request's version in the lease.
//!
//! The watchers' feed (`store/feed/`) is not suitable: it covers only shards that are named in advance, and does not mark where a
//! transaction ends.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::lease::FLUSH_KEY;
use crate::backup::format::SavedRow;
use crate::clock::ClockOffset;
use crate::memory::MemoryBounds;
use crate::store::{Frame, Store, Subscriber, flushed_up_to, is_flushed};
use crate::types::{Ballot, Key, ShardId, Value};

/// The approximate memory that a change takes in addition to its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 160;

/// The changes of one shard, each with its position.
pub(super) type ShardChanges = (ShardId, Vec<(u64, SavedRow)>);

pub(super) struct BackupFeed {
    /// The buffer's limit. Beyond it the feed closes, and a new backup has to make up for the lost changes.
    bytes_max: usize,
    store: Weak<Store>,
    is_open: AtomicBool,
    collected: Mutex<CollectedChanges>,
    requests: Mutex<FlushRequests>,
}

/// The versions of the flush requests and changes that were committed here since the node started.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FlushRequests {
    /// The latest request.
    pub(super) latest: Option<Ballot>,
    /// The first request after the last change. Once the holder has answered it, all changes are uploaded.
    pub(super) first_after_last_change: Option<Ballot>,
    /// The highest version of a change.
    pub(super) last_change: Option<Ballot>,
}

impl FlushRequests {
    fn observe_change(&mut self, version: Ballot) {
        self.last_change = self.last_change.max(Some(version));
        self.first_after_last_change = None;
    }

    fn observe(&mut self, frame: &Frame) {
        let version = Some(frame.upd);
        if !frame.shard.is_system() {
            self.observe_change(frame.upd);
        } else if frame.key.as_str() == FLUSH_KEY {
            self.latest = self.latest.max(version);
            // Commits can arrive out of order. A request that is older than the last change may have been answered before that change.
            if self.first_after_last_change.is_none() && version > self.last_change {
                self.first_after_last_change = version;
            }
        }
    }
}

/// What [`BackupFeed::take`] has removed from the feed.
pub(super) struct TakenChanges {
    pub(super) shards: Vec<ShardChanges>,
    /// Those of them that were flushed before these changes, each with the position of that.
    pub(super) flushes: Vec<(ShardId, u64)>,
    pub(super) bytes: usize,
    /// The shards whose changes stay in the feed, because they are not ready.
    pub(super) unready_shards: HashSet<ShardId>,
}

#[derive(Default)]
struct CollectedChanges {
    /// The position of the latest change.
    position: u64,
    bytes: usize,
    /// Only the latest change of each key: its position, and the new value or `None` for a deletion.
    shards: HashMap<ShardId, HashMap<Key, (u64, Option<Value>)>>,
    /// The position of each flush that has not been taken. Its shard has an entry in `shards`.
    flushes: HashMap<ShardId, u64>,
    /// The highest version of each shard's changes since the feed was opened.
    highest_versions: HashMap<ShardId, Ballot>,
}

fn memory_bytes(key: &Key, value: Option<&Value>) -> usize {
    CHANGE_OVERHEAD_BYTES + key.as_str().len() + value.map_or(0, |value| value.as_bytes().len())
}

impl Default for BackupFeed {
    fn default() -> Self {
        let (store, is_open, collected, requests) = Default::default();
        Self { bytes_max: MemoryBounds::UNLIMITED.backup_changes, store, is_open, collected, requests }
    }
}

impl BackupFeed {
    pub(super) fn of(store: &Arc<Store>) -> Self {
        Self { store: Arc::downgrade(store), bytes_max: store.memory().backup_changes, ..Self::default() }
    }

    /// Whether the store has a newer record of the key, or a later flush. A row that repair fetched from a peer may be committed after those.
    fn is_superseded(&self, Frame { shard, key, upd, ballot, .. }: &Frame) -> bool {
        let Some(store) = self.store.upgrade() else { return false };
        let stored = store.committed_row_without_opening(shard, key).ok().flatten();
        stored.is_some_and(|stored| stored.ballot() > *ballot)
            || is_flushed(*upd, flushed_up_to(key, store.flush_version(shard)))
    }

    pub(super) fn open(&self) {
        *self.collected.lock() = CollectedChanges::default();
        self.is_open.store(true, Ordering::SeqCst);
    }

    /// Discards the buffered changes, and accepts no more.
    pub(super) fn close(&self) {
        let mut collected = self.collected.lock();
        self.is_open.store(false, Ordering::SeqCst);
        collected.shards = HashMap::new();
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::SeqCst)
    }

    /// The position of the latest change. The store has every change up to it, because the store is notified first.
    pub(super) fn position(&self) -> u64 {
        self.collected.lock().position
    }

    pub(super) fn flush_requests(&self) -> FlushRequests {
        *self.requests.lock()
    }

    pub(super) fn shards(&self) -> Vec<ShardId> {
        self.collected.lock().shards.keys().cloned().collect()
    }

    /// Takes the changes of the shards for which `is_ready` holds. It is called under the lock, so no change arrives meanwhile. Returns
    /// `None` if the feed is closed. `clock_offset` converts expiry times to dates.
    pub(super) fn take(&self, is_ready: impl Fn(&ShardId) -> bool, clock_offset: ClockOffset) -> Option<TakenChanges> {
        let mut collected = self.collected.lock();
        if !self.is_open() {
            return None;
        }
        let taken: Vec<_> = collected.shards.extract_if(|shard, _| is_ready(shard)).collect();
        let flushes = taken.iter().filter_map(|(shard, _)| collected.flushes.remove_entry(shard)).collect();
        let unready_shards = collected.shards.keys().cloned().collect();
        // Unlock, so that the driver does not wait for the conversion below.
        drop(collected);
        let (mut bytes, mut shards) = (0, Vec::new());
        for (shard, changes) in taken {
            bytes += changes.iter().map(|(key, (_, value))| memory_bytes(key, value.as_ref())).sum::<usize>();
            let rows =
                changes.into_iter().map(|(key, (position, value))| (position, SavedRow::new(key, value, clock_offset)));
            shards.push((shard, rows.collect()));
        }
        self.collected.lock().bytes -= bytes;
        Some(TakenChanges { shards, flushes, bytes, unready_shards })
    }
}

impl Subscriber for BackupFeed {
    fn on_commit(&self, frame: &Frame) {
        self.on_commit_together(std::slice::from_ref(frame));
    }

    fn on_commit_together(&self, frames: &[Frame]) {
        frames.iter().for_each(|frame| self.requests.lock().observe(frame));
        let Some(first) = frames.first().filter(|first| self.is_open() && !first.shard.is_system()) else { return };
        let frames: Vec<_> = frames.iter().filter(|frame| !self.is_superseded(frame)).collect();
        if frames.is_empty() {
            return;
        }
        let mut collected = self.collected.lock();
        let CollectedChanges { position, bytes, shards, highest_versions, .. } = &mut *collected;
        *position += 1;
        let highest = highest_versions.entry(first.shard.clone()).or_default();
        *highest = frames.iter().map(|frame| frame.upd).fold(*highest, Ballot::max);
        let changes = shards.entry(first.shard.clone()).or_default();
        for Frame { key, op, .. } in frames {
            *bytes += memory_bytes(key, op.value());
            if let Some((_, replaced)) = changes.insert(key.clone(), (*position, op.value().cloned())) {
                *bytes -= memory_bytes(key, replaced.as_ref());
            }
        }
        if *bytes > self.bytes_max {
            self.is_open.store(false, Ordering::SeqCst);
        }
    }

    fn on_flush(&self, shard: &ShardId, version: Ballot) {
        self.requests.lock().observe_change(version);
        if !self.is_open() {
            return;
        }
        let mut collected = self.collected.lock();
        let CollectedChanges { position, bytes, shards, flushes, highest_versions } = &mut *collected;
        // A later write has reached this node first. A restore would delete it, so a new backup has to make up for the flush.
        if highest_versions.get(shard).is_some_and(|highest| *highest > version) {
            return self.is_open.store(false, Ordering::SeqCst);
        }
        *position += 1;
        flushes.insert(shard.clone(), *position);
        let changes = shards.entry(shard.clone()).or_default();
        let flushed = changes.extract_if(|key, _| !key.is_internal());
        *bytes -= flushed.map(|(key, (_, value))| memory_bytes(&key, value.as_ref())).sum::<usize>();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::update::Op;

    fn frame(namespace: &str, key: &str, op: Op) -> Frame {
        let (shard, key) = (ShardId::parse("acme", namespace).unwrap(), Key::parse(key).unwrap());
        Frame { shard, seq: 0, key, op, upd: Ballot(1), ballot: Ballot(1) }
    }

    #[test]
    fn an_unready_shard_keeps_its_changes_and_only_the_latest_per_key() {
        let change_feed = BackupFeed::default();
        change_feed.open();
        change_feed.on_commit_together(&[
            frame("unready", "a", Op::Put("1".into())),
            frame("unready", "b", Op::Put("1".into())),
        ]);
        change_feed.on_commit(&frame("ready", "a", Op::Del));
        let taken = change_feed.take(|shard| shard.namespace.as_str() == "ready", ClockOffset::NONE).unwrap();
        assert_eq!((taken.shards.len(), taken.unready_shards.len()), (1, 1));
        change_feed.on_commit(&frame("unready", "a", Op::Del));
        let taken = change_feed.take(|_| true, ClockOffset::NONE).unwrap();
        let (_, changes) = &taken.shards[0];
        let mut rows: Vec<_> =
            changes.iter().map(|(position, row)| (*position, row.key().as_str(), row.value().is_some())).collect();
        rows.sort_unstable();
        // Each row is (position, key, has a value). The deletion of `a`, the third commit, has replaced its put.
        assert_eq!(rows, [(1, "b", true), (3, "a", false)]);
        assert_eq!(change_feed.collected.lock().bytes, 0);
    }

    /// If the older value were shipped last, a restore would lose the newer write.
    #[tokio::test]
    async fn a_frame_that_comes_after_a_newer_one_is_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path()).unwrap();
        let change_feed = BackupFeed::of(&store);
        change_feed.open();
        let rows_after = |version: i64| {
            let ballot = Ballot(version << 12);
            let frame = Frame { upd: ballot, ballot, ..frame("a", "k", Op::Put("v".into())) };
            store.on_commit(&frame);
            change_feed.on_commit(&frame);
            change_feed
                .take(|_| true, ClockOffset::NONE)
                .unwrap()
                .shards
                .iter()
                .map(|(_, rows)| rows.len())
                .sum::<usize>()
        };
        // Version 1 arrives after version 2, and yields no row.
        assert_eq!([2, 1, 3].map(rows_after), [1, 0, 1]);
        store.close().await.unwrap();
    }

    #[test]
    fn a_flush_replaces_earlier_changes_and_closes_the_feed_if_a_later_one_came_first() {
        let (change_feed, old) = (BackupFeed::default(), frame("a", "old", Op::Put("v".into())));
        change_feed.open();
        change_feed.on_commit(&old);
        change_feed.on_flush(&old.shard, Ballot(2));
        change_feed.on_commit(&Frame { upd: Ballot(6), ..frame("a", "new", Op::Put("v".into())) });
        let taken = change_feed.take(|_| true, ClockOffset::NONE).unwrap();
        let rows: Vec<_> = taken.shards[0].1.iter().map(|(position, row)| (*position, row.key().as_str())).collect();
        assert_eq!((&taken.flushes[..], &rows[..]), (&[(old.shard.clone(), 2)][..], &[(3, "new")][..]));
        assert_eq!(change_feed.collected.lock().bytes, 0);
        change_feed.on_flush(&old.shard, Ballot(4));
        assert!(!change_feed.is_open());
    }

    #[test]
    fn a_feed_that_overflows_closes() {
        let (change_feed, value) =
            (BackupFeed::default(), Value::from(vec![0; MemoryBounds::UNLIMITED.backup_changes / 4]));
        change_feed.open();
        // Each value is a quarter of the limit. Rewrites of one key count once, but four keys with their overhead exceed the limit.
        (0..9).for_each(|_| change_feed.on_commit(&frame("a", "hot", Op::Put(value.clone()))));
        assert!(change_feed.is_open());
        (0..3).for_each(|n| change_feed.on_commit(&frame("a", &format!("k{n}"), Op::Put(value.clone()))));
        assert!(change_feed.take(|_| true, ClockOffset::NONE).is_none());
    }
}
