//! What the ring knows of an event beyond its frame.

use std::sync::LazyLock;

use super::Ring;
use crate::store::Frame;
use crate::store::feed::causes::DeletionCause;
use crate::store::feed::event::{Event, EventDetails};
use crate::store::feed::prefix_index::WatcherId;
use crate::store::update::Op;
use crate::types::{Expiry, KeyspaceEvents};

/// A string that was simply set carries no keyspace events. If it has got a new time to live with that, it is given those of `SET … EX`.
pub(crate) fn with_derived_events(op: &Op, previous_expiry: Option<Expiry>) -> Op {
    static OF_SET_EX: LazyLock<KeyspaceEvents> = LazyLock::new(|| KeyspaceEvents::default().with("expire").with("set"));
    match op {
        Op::Put(value)
            if !value.is_collection()
                && value.keyspace_events().is_empty()
                && value.expires().is_some_and(|expires| Some(expires) != previous_expiry) =>
        {
            Op::Put(value.clone().with_keyspace_events(*OF_SET_EX))
        }
        _ => op.clone(),
    }
}

impl<Notifier: Clone> Ring<Notifier> {
    /// Notes the cause of the frame that was pushed last, if it has become an event.
    pub(in crate::store::feed) fn explain_deletion(&mut self, frame: &Frame, cause: DeletionCause) {
        if let Some(channel) = self.channels.get_mut(&frame.shard)
            && channel.events.back().is_some_and(|event| event.key == frame.key && event.upd == frame.upd)
            && let Some(details) = channel.details.back_mut()
        {
            details.deletion_cause = Some(cause);
        }
    }

    /// The details of each of the events that a watcher has just taken.
    pub(in crate::store::feed) fn details_of(&self, id: WatcherId, events: &[Event]) -> Vec<EventDetails> {
        let channel = self.watchers.get(&id).and_then(|watcher| self.channels.get(&watcher.shard));
        let find = |event: &Event| {
            let index = channel?.events.binary_search_by_key(&event.number, |kept| kept.number).ok()?;
            channel?.details.get(index).copied()
        };
        events.iter().map(|event| find(event).unwrap_or_default()).collect()
    }
}
