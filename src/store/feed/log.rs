//! What `ring/log.rs` offers, under the feed's lock.

use std::collections::BTreeSet;

use outrigger_log::{Committed, Prefix};

use super::{EventId, Feed, Watch, WatchEnd};
use crate::types::Ballot;

impl Feed {
    /// Watchers get all these changes at once.
    pub(crate) fn push_committed(&self, Committed { has_gap, changes, .. }: Committed) {
        let (mut ring, mut notifiers) = (self.ring.lock(), Vec::new());
        if has_gap {
            notifiers.extend(ring.recorded().iter().flat_map(|shard| ring.reset_watchers(shard)));
        }
        for (shard, changes) in changes {
            notifiers.extend(changes.into_iter().flat_map(|change| ring.push_change(&shard, change)));
        }
        drop(ring);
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

    /// Skips the changes that a snapshot of this version has. The feed must have them all.
    pub(crate) fn skip_to_version(&self, version: Ballot) -> Result<EventId, WatchEnd> {
        let number = self.feed.ring.lock().skip_to_version(self.id, version)?;
        Ok(self.feed.id(number))
    }
}
