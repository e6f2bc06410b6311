//! What `ring/remote.rs` offers, under the feed's lock.

use super::event::{Event, EventDetails, KeyChange};
use super::{EventId, Feed, Watch};
use crate::types::{Key, ShardId};

impl Feed {
    /// From now on the shard's events come from [`Self::push_remote`], and not from its frames.
    pub(crate) fn begin_remote(&self, shard: &ShardId) {
        self.ring.lock().begin_remote(shard);
    }

    /// Ends that, if it has begun. Watchers then start over.
    pub(crate) fn end_remote(&self, shard: &ShardId) {
        let notifiers = self.ring.lock().end_remote(shard);
        notifiers.iter().for_each(|notifier| notifier.notify_one());
    }

    pub(crate) fn is_remote(&self, shard: &ShardId) -> bool {
        self.ring.lock().is_remote(shard)
    }

    /// The position after the latest event.
    pub(crate) fn position(&self) -> EventId {
        self.id(self.ring.lock().last_number())
    }

    /// The prefixes whose events the shard's watchers need.
    pub(crate) fn needed_prefixes(&self, shard: &ShardId) -> Vec<String> {
        self.ring.lock().needed_prefixes(shard)
    }

    pub(crate) fn has_key_watch(&self, shard: &ShardId, key: &Key) -> bool {
        self.ring.lock().has_key_watch(shard, key)
    }

    /// See [`Watch::set_keeps_keys`].
    pub(crate) fn keeps_keys(&self, shard: &ShardId) -> bool {
        self.ring.lock().keeps_keys(shard)
    }

    /// Records events of a replica's feed, which watchers then get all at once. `on_recorded` gets each one's number there and here.
    pub(crate) fn push_remote(
        &self,
        shard: &ShardId,
        events: Vec<(Event, EventDetails)>,
        mut on_recorded: impl FnMut(u64, u64),
    ) {
        let mut ring = self.ring.lock();
        for (event, details) in events {
            let number_there = event.number;
            ring.push_remote(shard, event, details).iter().for_each(|notifier| notifier.notify_one());
            on_recorded(number_there, ring.last_number());
        }
    }

    /// Tells those that wait for a key of a remote shard, or track it, that it may have changed.
    pub(crate) fn note_changed_key(&self, shard: &ShardId, key: &Key, change: Option<KeyChange>) {
        let notifiers = self.ring.lock().note_changed_key(shard, key, change);
        notifiers.iter().for_each(|notifier| notifier.notify_one());
    }

    /// Tells those that wait for keys of a remote shard, or track them, that any may have changed.
    pub(crate) fn reset_key_readers(&self, shard: &ShardId) {
        let notifiers = self.ring.lock().reset_key_readers(shard);
        notifiers.iter().for_each(|notifier| notifier.notify_one());
    }
}

impl Watch {
    /// Lets this watch go on after [`Feed::close`].
    pub(crate) fn outlast_close(&self) {
        self.feed.ring.lock().outlast_close(self.id);
    }

    /// Changes which single keys are watched beside the prefixes.
    pub(crate) fn change_keys(&self, added: &[Key], removed: &[Key]) {
        self.feed.ring.lock().change_keys(self.id, added, removed);
    }

    /// Makes this watch on all keys one that asks a replica only for these prefixes, and gets [changed keys](Self::take_changed_keys).
    pub(crate) fn set_needed_prefixes(&self, prefixes: Vec<String>) {
        self.feed.ring.lock().set_needed_prefixes(self.id, prefixes);
    }

    /// Says whether this watch may go on tracking a key after a change. It then needs every change that the replica reports.
    pub(crate) fn set_keeps_keys(&self, keeps_keys: bool) {
        self.feed.ring.lock().set_keeps_keys(self.id, keeps_keys);
    }

    pub(crate) fn take_changed_keys(&self) -> Vec<(Key, Option<KeyChange>)> {
        self.feed.ring.lock().take_changed_keys(self.id)
    }
}
