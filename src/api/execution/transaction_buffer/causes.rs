//! What the writes of a transaction buffer have done, as keyspace events. Pure.
//!
//! A value carries its events to all nodes. A deletion has no value, so the new key of a `RENAME` says it for the old one:
//! [`KeyspaceEvents::DELETIONS_ARE_RENAMES`]. That is possible only if the write deletes no key for another reason.

use super::{BufferedKey, TransactionBuffer};
use crate::types::{Key, KeyspaceEvents, Value};

/// What has written a key last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum WriteCause {
    /// A write whose event is among the key's events already, or none at all.
    #[default]
    Named,
    /// Any other command. If it has written a string, that is a `set`.
    Command,
    RenamedAway,
}

impl BufferedKey {
    /// The events that go with the key's new `value`.
    pub(super) fn events_of(&self, value: &Value, deletions_are_renames: bool) -> KeyspaceEvents {
        let mut events = self.keyspace_events;
        if !events.is_empty() && self.is_set_last(value) {
            events = self.events_that_hold_for(value);
            // A string without events stands for a plain `set`.
            if !events.is_empty() {
                events = events.with("set");
            }
        }
        if deletions_are_renames && events.contains("rename_to") {
            events = events.with(KeyspaceEvents::DELETIONS_ARE_RENAMES);
        }
        events
    }

    /// The earlier events that still describe the key once this `string` is set. They are reported after its `set`.
    fn events_that_hold_for(&self, string: &Value) -> KeyspaceEvents {
        let of_expiry = if string.expires().is_some() { "expire" } else { "persist" };
        let holds = |name: &&str| ["rename_to", "copy_to", of_expiry].contains(name);
        self.keyspace_events.names().filter(holds).fold(KeyspaceEvents::default(), KeyspaceEvents::with)
    }

    fn is_set_last(&self, value: &Value) -> bool {
        self.cause == WriteCause::Command && !value.is_collection()
    }

    fn is_deleted(&self) -> bool {
        self.is_written && self.current.is_none()
    }
}

impl TransactionBuffer {
    /// Like [`Self::put`], for a write that is reported as `event` even if the value is a string.
    pub(in crate::api) fn put_as(&mut self, key: &Key, value: Option<Value>, event: &str) {
        let entry = self.entry_to_use(key);
        if let Some(row) = entry.current.as_ref().filter(|row| entry.is_set_last(&row.value)) {
            entry.keyspace_events = entry.events_that_hold_for(&row.value).with("set");
        }
        self.put(key, value);
        self.add_keyspace_event(key, event);
        self.entry_to_use(key).cause = WriteCause::Named;
    }

    /// Moves the `value` of one key to another.
    pub(in crate::api) fn rename(&mut self, from: &Key, to: &Key, value: Value) {
        self.put(from, None);
        self.entry_to_use(from).cause = WriteCause::RenamedAway;
        self.put_as(to, Some(value), "rename_to");
        self.may_have_renamed = true;
    }

    /// Whether the write has the old key of a rename, and whether it deletes another key.
    fn kinds_of_deletion(&self) -> (bool, bool) {
        let deleted = self.entries.iter().filter(|(key, entry)| entry.is_deleted() && !key.is_internal());
        let mut is_rename = deleted.map(|(_, entry)| entry.cause == WriteCause::RenamedAway);
        (is_rename.clone().any(|is_rename| is_rename), is_rename.any(|is_rename| !is_rename))
    }

    pub(super) fn are_all_deletions_renames(&self) -> bool {
        self.may_have_renamed && self.kinds_of_deletion() == (true, false)
    }

    /// Whether the last command has deleted a key, and the write now has both renames and other deletions. All would be reported as
    /// `del`, so the command is better left to another write.
    pub(in crate::api) fn has_mixed_deletions(&self) -> bool {
        let has_deleted = |key| {
            self.entries.get(key).is_some_and(|entry| entry.is_deleted() && entry.written_by == self.undo.command)
        };
        self.may_have_renamed && self.used_keys().any(has_deleted) && self.kinds_of_deletion() == (true, true)
    }
}
