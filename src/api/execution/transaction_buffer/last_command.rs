//! Tracks the last command that ran on a transaction buffer: to undo it if it fails, and to charge it to its org's limits. Pure.
//!
//! An *entry* is the state of one key in the buffer.
//!
//! A quota treats two kinds of commands differently. One that *adds data*, such as `SET`, is charged for every row that it stores. One that
//! only removes or moves data, such as `LPOP` or `RENAME`, is charged only for new keys, and may exceed the quota by a margin.

use serde::{Deserialize, Serialize};

use super::{BufferedKey, TransactionBuffer, bytes_of};
use crate::api::access::limits::INTEGER_BYTES_MAX;
use crate::api::execution::pages::WrittenPages;
use crate::types::{Ballot, Key, Value, ValueType};

/// What one command has done, as far as it counts against its org's limits.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct CommandEffect {
    /// How many keys it has read or written.
    pub(in crate::api) keys: usize,
    pub(in crate::api) writes: bool,
    /// The bytes of the rows that it stores. `None` if it only removes data, or moves data to existing keys.
    pub(in crate::api) growth: Option<u64>,
    /// The command has added no data. If it has any `growth`, that is a new key to which it moved data, or
    /// [overhead](TransactionBuffer::add_overhead).
    pub(in crate::api) adds_no_data: bool,
    /// It could be what a queue's worker writes about a job: it takes from a list or a sorted set, or else adds no list element and no
    /// lasting string but a counter.
    pub(in crate::api) is_bookkeeping: bool,
    pub(in crate::api) adds_to_stream: bool,
}

/// A write of a key that no other command of its batch writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::api) struct SoleWrite {
    /// The key's position among those that the command names.
    pub(in crate::api) position: usize,
    /// The version of the value that it builds on, or zero if there was none. `None` if it replaces whatever there is.
    pub(in crate::api) base: Option<Ballot>,
}

/// The state needed to undo the last command.
#[derive(Debug, Clone, Default)]
pub(super) struct UndoLog {
    /// The number of the current command. Commands count from 1, and nothing is logged before the first.
    pub(super) command: u32,
    /// The entries that the command has used, as they were before it.
    pub(super) entries: Vec<(Key, BufferedKey)>,
    /// The buffer's written pages as they were before the command.
    pages: WrittenPages,
    pub(super) wrote_frozen_key: bool,
}

/// What decides how the last command counts against a quota.
#[derive(Debug, Clone, Default)]
pub(super) struct CommandUsage {
    /// The command's current writes only remove or move data, as those of `LPOP` or `RENAME` do.
    is_removing_or_moving: bool,
    /// How many values the command has stored while `is_removing_or_moving` was false.
    additions: usize,
    /// One of them was a list, or a string that neither expires nor is a counter.
    has_added_new_data: bool,
    has_added_to_stream: bool,
    /// It has taken from a list or a sorted set.
    has_taken: bool,
    /// See `add_overhead`.
    overhead_bytes: usize,
}

impl CommandUsage {
    /// Records that the command replaces a value of the type `before`. That adds data, unless the command is only removing or moving some.
    pub(super) fn record_write(&mut self, before: Option<ValueType>, after: Option<&Value>) {
        if self.is_removing_or_moving {
            self.has_taken |= matches!(before, Some(ValueType::List | ValueType::SortedSet));
        } else if let Some(value) = after {
            let is_counter = || {
                let bytes = value.as_bytes();
                (1..=INTEGER_BYTES_MAX).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_digit)
            };
            let is_lasting_string = !value.is_collection() && value.expires().is_none() && !is_counter();
            self.additions += 1;
            self.has_added_new_data |= is_lasting_string || value.value_type() == ValueType::List;
            self.has_added_to_stream |= value.value_type() == ValueType::Stream;
        }
    }
}

impl TransactionBuffer {
    /// Resets everything that is tracked for each command.
    pub(in crate::api) fn begin_command(&mut self) {
        self.earlier_rows = self.key_rows();
        self.undo.command += 1;
        self.undo.entries.clear();
        self.undo.wrote_frozen_key = false;
        self.undo.pages = self.pages.clone();
        self.usage = CommandUsage::default();
        self.messages.clear();
        self.message_bytes = 0;
        self.undeclared_count = 0;
    }

    /// Undoes everything since [`TransactionBuffer::begin_command`], and begins a new command. Rows that were loaded stay in the buffer.
    pub(in crate::api) fn undo_command(&mut self) {
        for (key, before) in self.undo.entries.drain(..) {
            self.held_bytes += bytes_of(before.current.as_ref());
            let undone_row = self.entries.insert(key, before).and_then(|entry| entry.current);
            self.held_bytes -= bytes_of(undone_row.as_ref());
        }
        self.pages = std::mem::take(&mut self.undo.pages);
        self.begin_command();
    }

    /// Sets whether the following writes only remove or move existing data.
    pub(in crate::api) fn set_removing_or_moving(&mut self, is_removing_or_moving: bool) {
        self.usage.is_removing_or_moving = is_removing_or_moving;
    }

    /// How many of the last command's writes have added data.
    pub(in crate::api) fn additions(&self) -> usize {
        self.usage.additions
    }

    /// Records bytes of bookkeeping that a consuming command adds, such as the pending entries of `XREADGROUP`. They count like a move to a
    /// new key, so that an org at its quota can still drain its streams.
    pub(in crate::api) fn add_overhead(&mut self, bytes: usize) {
        self.usage.overhead_bytes += bytes;
    }

    /// Forbids later commands of the batch to write the key. An HTTP transaction needs this: its response has the version of each row that
    /// it wrote, so exactly that row must be stored.
    pub(in crate::api) fn freeze(&mut self, key: &Key, is_blind_put: bool) {
        let entry = self.entry_to_use(key);
        entry.is_frozen = true;
        entry.is_blind_put |= is_blind_put;
    }

    /// Those of the last command's sorted `keys` that it is the first to write. They are frozen, so that it stays the only one.
    pub(in crate::api) fn claim_sole_writes(&mut self, keys: &[Key]) -> Vec<SoleWrite> {
        let unwritten_before = self.undo.entries.iter().filter(|(_, before)| !before.is_written);
        let claim = |(key, _): &(Key, BufferedKey)| {
            let position = keys.binary_search(key).ok()?;
            let entry = self.entries.get_mut(key).filter(|entry| entry.is_written)?;
            entry.is_frozen = true;
            Some(SoleWrite { position, base: entry.is_read.then(|| entry.loaded_version().unwrap_or_default()) })
        };
        unwritten_before.filter_map(claim).collect()
    }

    pub(in crate::api) fn is_frozen_by_blind_put(&self, key: &Key) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.is_blind_put)
    }

    /// Whether the last command has written a key after it was frozen. If so, the command has to be undone.
    pub(in crate::api) fn wrote_frozen_key(&self) -> bool {
        self.undo.wrote_frozen_key
    }

    /// The keys that the last command has read or written.
    pub(in crate::api) fn used_keys(&self) -> impl ExactSizeIterator<Item = &Key> {
        self.undo.entries.iter().map(|(key, _)| key)
    }

    /// What the last command has done, for charging it to its org.
    pub(in crate::api) fn effect(&self) -> CommandEffect {
        let adds_no_data = self.usage.additions == 0;
        let (mut writes, mut row_bytes, mut stores_charged_row) = (false, 0, false);
        for (key, before) in &self.undo.entries {
            let Some(entry) = self.entries.get(key) else { continue };
            if entry.written_by != self.undo.command {
                continue;
            }
            writes = true;
            // A stored row counts in full, unless the command only moved data into a key that existed already.
            let is_move_to_existing_key = adds_no_data && before.current.is_some();
            if entry.current.is_some() && !is_move_to_existing_key {
                stores_charged_row = true;
                row_bytes += key.as_str().len() + bytes_of(entry.current.as_ref());
            }
        }
        // Pages alone are no growth: removing elements from a large collection rewrites pages too.
        let grows = stores_charged_row || self.usage.overhead_bytes > 0;
        let page_bytes = self.pages.bytes().saturating_sub(self.undo.pages.bytes());
        let growth = grows.then_some((self.usage.overhead_bytes + row_bytes + page_bytes) as u64);
        let is_bookkeeping = self.usage.has_taken || !self.usage.has_added_new_data;
        let adds_to_stream = self.usage.has_added_to_stream;
        CommandEffect { keys: self.undo.entries.len(), writes, growth, adds_no_data, is_bookkeeping, adds_to_stream }
    }
}
