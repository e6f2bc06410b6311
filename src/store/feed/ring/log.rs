//! The ring's part in a feed whose events come from the Raft log. They arrive in the order of their versions, and only under the prefixes
//! that the node has subscribed to.

use outrigger_log::{Cause, Change, Prefix, Row};

use super::{Ring, Watcher};
use crate::store::feed::causes::DeletionCause;
use crate::store::feed::event::{Event, EventDetails};
use crate::store::feed::prefix_index::WatcherId;
use crate::types::ShardId;

/// A longer prefix is cut to this for its subscription, which then brings more than is needed.
const PREFIX_BYTES_MAX: usize = 256;

impl<Notifier> Watcher<Notifier> {
    fn needed_prefixes(&self) -> impl Iterator<Item = Prefix> {
        self.prefixes.iter().map(|text| Prefix {
            shard: self.shard.clone(),
            text: text.split_at(text.floor_char_boundary(PREFIX_BYTES_MAX)).0.to_owned(),
            with_values: self.needs_values(),
        })
    }
}

pub(in crate::store::feed) fn event_of(Change { row, cause, .. }: Change) -> Event {
    let (upd, Row { key, op, .. }) = (row.upd(), row);
    Event { number: 0, key, op, upd, has_expired: cause == Cause::Expired }
}

impl<Notifier: Clone> Ring<Notifier> {
    pub(in crate::store::feed) fn push_change(&mut self, shard: &ShardId, change: Change) -> Vec<Notifier> {
        let deletion_cause = match change.cause {
            Cause::Flush => return self.on_flush(shard),
            Cause::Renamed => Some(DeletionCause::Renamed),
            Cause::Evicted => Some(DeletionCause::Evicted),
            Cause::Client | Cause::Expired | Cause::Internal => None,
        };
        let (version, command) = (change.row.version, Some(change.command_version()));
        let details = EventDetails {
            deletion_cause,
            replaced: None,
            is_hollow: change.lacks_value(),
            command,
            is_unlogged: false,
        };
        self.append(shard, event_of(change), details, version)
    }

    pub(in crate::store::feed) fn push_unlogged(&mut self, shard: &ShardId, event: Event) -> Vec<Notifier> {
        let version = event.upd;
        self.append(shard, event, EventDetails { is_unlogged: true, ..EventDetails::default() }, version)
    }

    /// As in Redis, a flush has no keyspace event. All other watchers start over.
    fn on_flush(&mut self, shard: &ShardId) -> Vec<Notifier> {
        let outdated = self.watchers.iter().filter(|(_, watcher)| watcher.shard == *shard && !watcher.is_subscriber);
        let ids = outdated.map(|(id, _)| *id).collect();
        self.mark_missed_change(ids).into_iter().chain(self.key_watches.of_shard(shard)).collect()
    }

    /// The shards whose events are kept.
    pub(in crate::store::feed) fn recorded(&self) -> Vec<ShardId> {
        self.channels.keys().cloned().collect()
    }

    pub(in crate::store::feed) fn set_subscriber(&mut self, id: WatcherId) {
        self.watchers.get_mut(&id).into_iter().for_each(|watcher| watcher.is_subscriber = true);
    }

    pub(in crate::store::feed) fn prefixes_needed_by(&self, id: WatcherId) -> Vec<Prefix> {
        self.watchers.get(&id).into_iter().flat_map(Watcher::needed_prefixes).collect()
    }

    pub(in crate::store::feed) fn prefixes_needed_by_all(&self) -> impl Iterator<Item = Prefix> {
        let of_key_watches = self.key_watches.shards().cloned().map(Prefix::all_keys);
        self.watchers.values().flat_map(Watcher::needed_prefixes).chain(of_key_watches)
    }
}
