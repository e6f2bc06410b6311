//! The ring's part in *remote* shards, which a node uses without a copy. A replica watches prefixes and single keys for such a node. That
//! node adds the events under the prefixes to its own ring, and only notes of a single key that it has changed.

use super::Ring;
use crate::store::feed::event::{ChangeSource, Event, EventDetails, KeyChange};
use crate::store::feed::prefix_index::WatcherId;
use crate::types::{Key, ShardId};

/// With more changed keys than this waiting, a tracking watcher starts over.
const CHANGED_KEYS_MAX: usize = 16_384;

/// A watcher that takes every event which happens to come, but needs only those under `needed_prefixes`.
#[derive(Debug, Default)]
pub(super) struct TrackingWatcher {
    needed_prefixes: Vec<String>,
    changed_keys: Vec<(Key, Option<KeyChange>)>,
    /// It may go on tracking a key after a change, and so says itself when a key need not be followed any more.
    keeps_keys: bool,
}

impl<Notifier: Clone> Ring<Notifier> {
    pub(in crate::store::feed) fn begin_remote(&mut self, shard: &ShardId) {
        self.remote_shards.insert(shard.clone());
        self.withheld_after.remove(shard);
    }

    pub(in crate::store::feed) fn is_remote(&self, shard: &ShardId) -> bool {
        self.remote_shards.contains(shard)
    }

    pub(in crate::store::feed) fn end_remote(&mut self, shard: &ShardId) -> Vec<Notifier> {
        if self.remote_shards.remove(shard) { self.reset_watchers(shard) } else { Vec::new() }
    }

    pub(in crate::store::feed) fn outlast_close(&mut self, id: WatcherId) {
        self.watchers.get_mut(&id).into_iter().for_each(|watcher| watcher.outlasts_close = true);
    }

    /// Makes the tracking watchers start over, and wakes the key watches.
    pub(in crate::store::feed) fn reset_key_readers(&mut self, shard: &ShardId) -> Vec<Notifier> {
        let tracking =
            self.watchers.iter().filter(|(_, watcher)| watcher.shard == *shard && watcher.tracking.is_some());
        let ids = tracking.map(|(id, _)| *id).collect();
        self.mark_missed_change(ids).into_iter().chain(self.key_watches.of_shard(shard)).collect()
    }

    pub(in crate::store::feed) fn change_keys(&mut self, id: WatcherId, added: &[Key], removed: &[Key]) {
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        let Some(channel) = self.channels.get_mut(&watcher.shard) else { return };
        for key in removed.iter().filter(|key| watcher.keys.remove(*key)) {
            channel.index.remove(key.as_str(), id);
        }
        for key in added.iter().filter(|key| watcher.keys.insert((*key).clone())) {
            channel.index.add(key.as_str(), id);
        }
    }

    pub(in crate::store::feed) fn set_needed_prefixes(&mut self, id: WatcherId, prefixes: Vec<String>) {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.tracking.get_or_insert_default().needed_prefixes = prefixes;
        }
    }

    pub(in crate::store::feed) fn set_keeps_keys(&mut self, id: WatcherId, keeps_keys: bool) {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.tracking.get_or_insert_default().keeps_keys = keeps_keys;
        }
    }

    pub(in crate::store::feed) fn keeps_keys(&self, shard: &ShardId) -> bool {
        let mut ids = self.channels.get(shard).into_iter().flat_map(|channel| channel.index.watchers_of(""));
        ids.any(|id| {
            self.watchers
                .get(&id)
                .and_then(|watcher| watcher.tracking.as_ref())
                .is_some_and(|tracking| tracking.keeps_keys)
        })
    }

    /// Sorted, and without those that another covers.
    pub(in crate::store::feed) fn needed_prefixes(&self, shard: &ShardId) -> Vec<String> {
        let watchers = self.watchers.values().filter(|watcher| watcher.shard == *shard);
        let mut prefixes: Vec<_> = watchers
            .flat_map(|watcher| {
                watcher.tracking.as_ref().map_or(&watcher.prefixes, |tracking| &tracking.needed_prefixes)
            })
            .cloned()
            .collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, kept| longer.starts_with(kept.as_str()));
        prefixes
    }

    pub(in crate::store::feed) fn has_key_watch(&self, shard: &ShardId, key: &Key) -> bool {
        self.key_watches.of_key(shard, key).next().is_some()
    }

    /// Adds a replica's event, unless an earlier one has shown that version or a later one.
    pub(in crate::store::feed) fn push_remote(
        &mut self,
        shard: &ShardId,
        event: Event,
        details: EventDetails,
    ) -> Vec<Notifier> {
        let (latest, upd) = (self.channels.get(shard).and_then(|channel| channel.latest.get(&event.key)), event.upd);
        if latest.is_some_and(|latest| latest.upd >= upd) || !self.remote_shards.contains(shard) {
            Vec::new()
        } else {
            self.append(shard, event, details, upd)
        }
    }

    /// Tells the key watches and tracking watchers.
    pub(in crate::store::feed) fn note_changed_key(
        &mut self,
        shard: &ShardId,
        key: &Key,
        change: Option<KeyChange>,
    ) -> Vec<Notifier> {
        let is_news = change.is_none_or(|change| change.source != ChangeSource::ReplicaAgain);
        let mut notifiers: Vec<_> = self.key_watches.of_key(shard, key).filter(|_| is_news).collect();
        for id in self.channels.get(shard).into_iter().flat_map(|channel| channel.index.watchers_of("")) {
            let Some(watcher) = self.watchers.get_mut(&id) else { continue };
            let Some(tracking) = &mut watcher.tracking else { continue };
            if tracking.changed_keys.len() < CHANGED_KEYS_MAX {
                tracking.changed_keys.push((key.clone(), change));
            } else {
                watcher.has_missed_change = true;
            }
            notifiers.push(watcher.notifier.clone());
        }
        notifiers
    }

    pub(in crate::store::feed) fn take_changed_keys(&mut self, id: WatcherId) -> Vec<(Key, Option<KeyChange>)> {
        let tracking = self.watchers.get_mut(&id).and_then(|watcher| watcher.tracking.as_mut());
        tracking.map(|tracking| std::mem::take(&mut tracking.changed_keys)).unwrap_or_default()
    }

    pub(in crate::store::feed) fn last_number(&self) -> u64 {
        self.last_number
    }
}
