//! The table of *key watches*, with which blocked clients wait for single keys. Each holds a notifier to wake when its key
//! changes. Unlike a watcher, a key watch has no position among the events and reads none. No I/O and no locking.

use std::collections::{BTreeMap, HashMap};

use crate::types::{Key, Org, ShardId};

/// Identifies a key watch among those of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyWatchId(u64);

#[derive(Debug)]
pub(super) struct KeyWatches<Notifier> {
    by_shard: HashMap<ShardId, HashMap<Key, BTreeMap<KeyWatchId, Notifier>>>,
    /// The number of key watches of each org that has any.
    count_by_org: HashMap<Org, usize>,
    len: usize,
    last_id: u64,
}

impl<Notifier: Clone> KeyWatches<Notifier> {
    pub(super) fn new() -> Self {
        Self { by_shard: HashMap::new(), count_by_org: HashMap::new(), len: 0, last_id: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn len_of(&self, org: &Org) -> usize {
        self.count_by_org.get(org).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, shard: &ShardId, key: &Key, notifier: Notifier) -> KeyWatchId {
        (self.len, self.last_id) = (self.len + 1, self.last_id + 1);
        *self.count_by_org.entry(shard.org.clone()).or_default() += 1;
        let id = KeyWatchId(self.last_id);
        self.by_shard.entry(shard.clone()).or_default().entry(key.clone()).or_default().insert(id, notifier);
        id
    }

    pub(super) fn remove(&mut self, shard: &ShardId, key: &Key, id: KeyWatchId) {
        let Some(by_key) = self.by_shard.get_mut(shard) else { return };
        let Some(notifiers) = by_key.get_mut(key) else { return };
        if notifiers.remove(&id).is_some() {
            self.len -= 1;
            match self.count_by_org.get_mut(&shard.org) {
                Some(count @ 2..) => *count -= 1,
                _ => drop(self.count_by_org.remove(&shard.org)),
            }
        }
        if notifiers.is_empty() {
            by_key.remove(key);
        }
        if by_key.is_empty() {
            self.by_shard.remove(shard);
        }
    }

    pub(super) fn of_key(&self, shard: &ShardId, key: &Key) -> impl Iterator<Item = Notifier> {
        let notifiers = self.by_shard.get(shard).and_then(|by_key| by_key.get(key));
        notifiers.into_iter().flat_map(BTreeMap::values).cloned()
    }

    pub(super) fn of_shard(&self, shard: &ShardId) -> impl Iterator<Item = Notifier> {
        self.by_shard.get(shard).into_iter().flat_map(HashMap::values).flat_map(BTreeMap::values).cloned()
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = &ShardId> {
        self.by_shard.keys()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Notifier> {
        self.by_shard.keys().flat_map(|shard| self.of_shard(shard))
    }
}
