//! What `ring/log.rs` offers, under the feed's lock.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;

use outrigger_log::{Change, Committed, GroupId, Prefix};

use super::ring::log::event_of;
use super::{Event, EventBatch, Feed, Watch, WatchEnd};
use crate::store::update::Op;
use crate::types::{Ballot, Key, ShardId};

/// Some events in the order of the log.
#[derive(Default)]
pub(crate) struct LogEvents {
    /// Each with the version of its command, or with none if it is a local write.
    pub(crate) events: VecDeque<(Event, Option<Ballot>)>,
    /// No change up to this version follows them.
    pub(crate) upto: Ballot,
}

impl LogEvents {
    pub(crate) fn of_changes(changes: Vec<Change>, upto: Ballot) -> Self {
        let event = |change: Change| {
            let command = change.command_version();
            (event_of(change), Some(command))
        };
        Self { events: changes.into_iter().map(event).collect(), upto }
    }
}

impl Feed {
    /// Watchers get all these changes at once.
    pub(crate) fn push_committed(&self, group: GroupId, Committed { version, has_gap, changes, .. }: Committed) {
        let (mut ring, mut notifiers) = (self.ring.lock(), Vec::new());
        if has_gap {
            notifiers.extend(
                ring.recorded().iter().filter(|shard| group.has(shard)).flat_map(|shard| ring.reset_watchers(shard)),
            );
        }
        for (shard, changes) in changes {
            notifiers.extend(changes.into_iter().flat_map(|change| ring.push_change(&shard, change)));
        }
        self.log_versions[group].fetch_max(version.0, Ordering::Release);
        drop(ring);
        notifiers.iter().for_each(|notifier| notifier.notify_one());
    }

    /// For a local write that has just become visible.
    pub(crate) fn push_unlogged(&self, shard: &ShardId, key: &Key, op: &Op, upd: Ballot) {
        let event = Event { number: 0, key: key.clone(), op: op.clone(), upd, has_expired: false };
        let notifiers = self.ring.lock().push_unlogged(shard, event);
        notifiers.iter().for_each(|notifier| notifier.notify_one());
    }

    pub(crate) fn prefixes_needed(&self) -> BTreeSet<Prefix> {
        self.ring.lock().prefixes_needed_by_all().collect()
    }
}

impl Watch {
    /// Makes it one that reads only keys and the names of their events, and goes on after a flush.
    pub(crate) fn set_subscriber(&self) {
        self.feed.ring.lock().set_subscriber(self.id);
    }

    pub(crate) fn prefixes_needed(&self) -> Vec<Prefix> {
        self.feed.ring.lock().prefixes_needed_by(self.id)
    }

    /// [`Self::take`], and whether more may be ready. The group is that of its shard.
    pub(crate) fn take_of_log(
        &self,
        group: GroupId,
        events_max: usize,
        bytes_max: usize,
    ) -> Result<(LogEvents, bool), WatchEnd> {
        // Read first, so that the ring has all that it covers.
        let version = Ballot(self.feed.log_versions[group].load(Ordering::Acquire));
        let (EventBatch { events, more, .. }, details) = self.take_with_details(events_max, bytes_max)?;
        let events = events.into_iter().zip(details.iter().map(|details| details.command)).collect();
        Ok((LogEvents { events, upto: if more { Ballot::ZERO } else { version } }, more))
    }
}
