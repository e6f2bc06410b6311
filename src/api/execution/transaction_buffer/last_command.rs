//! Tracks the last command that ran on a transaction buffer: to undo it if it fails, and to charge it to its org's limits. Pure.

use super::{Cell, TransactionBuffer, bytes_of};
use crate::api::execution::pages::WrittenPages;
use crate::types::Key;

/// What one command has done, as far as it counts against its org's limits.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct CommandEffect {
    /// How many keys it has read or written.
    pub(in crate::api) keys: usize,
    pub(in crate::api) writes: bool,
    /// The bytes of the rows that it stores. `None` if it only removes data, or moves data to existing keys.
    pub(in crate::api) growth: Option<u64>,
    /// The only growth is a new key to which it moved data, or [overhead](TransactionBuffer::add_overhead).
    pub(in crate::api) only_moves: bool,
}

/// The state needed to undo the last command.
#[derive(Debug, Clone, Default)]
pub(super) struct UndoLog {
    /// The number of the current command. Commands count from 1, and nothing is logged before the first.
    pub(super) command: u32,
    /// The cells that the command has used, as they were before it.
    pub(super) cells: Vec<(Key, Cell)>,
    /// The buffer's written pages as they were before the command.
    pages: WrittenPages,
    pub(super) wrote_frozen_key: bool,
}

/// What decides how the last command counts against a quota.
#[derive(Debug, Clone, Default)]
pub(super) struct CommandUsage {
    /// The command's current writes only remove or move data, as those of `LPOP` or `RENAME` do.
    pub(super) is_freeing: bool,
    /// The command has stored a value while `is_freeing` was false.
    pub(super) has_added: bool,
    /// See `add_overhead`.
    overhead_bytes: usize,
}

impl TransactionBuffer {
    pub(in crate::api) fn begin_command(&mut self) {
        self.undo.command += 1;
        self.undo.cells.clear();
        self.undo.wrote_frozen_key = false;
        self.undo.pages = self.pages.clone();
        self.usage = CommandUsage::default();
        self.messages.clear();
        self.message_bytes = 0;
        self.undeclared_count = 0;
    }

    /// Undoes everything since [`TransactionBuffer::begin_command`], and begins a new command. Rows that were loaded stay in the buffer.
    pub(in crate::api) fn undo_command(&mut self) {
        for (key, before) in self.undo.cells.drain(..) {
            self.held_bytes += bytes_of(before.current.as_ref());
            let undone_row = self.cells.insert(key, before).and_then(|cell| cell.current);
            self.held_bytes -= bytes_of(undone_row.as_ref());
        }
        self.pages = std::mem::take(&mut self.undo.pages);
        self.begin_command();
    }

    /// Sets whether the following writes only remove or move existing data.
    pub(in crate::api) fn set_only_removes_or_moves(&mut self, is_freeing: bool) {
        self.usage.is_freeing = is_freeing;
    }

    /// Records bytes of bookkeeping that a consuming command adds, such as the pending entries of `XREADGROUP`. They count like a move to a
    /// new key, so that an org at its quota can still drain its streams.
    pub(in crate::api) fn add_overhead(&mut self, bytes: usize) {
        self.usage.overhead_bytes += bytes;
    }

    /// Forbids later commands of the batch to write the key. An HTTP transaction needs this: its response has the version of each row that
    /// it wrote, so exactly that row must be stored.
    pub(in crate::api) fn freeze(&mut self, key: &Key) {
        self.cell_to_change(key).is_frozen = true;
    }

    /// Whether the last command has written a key after it was frozen. If so, the command has to be undone.
    pub(in crate::api) fn wrote_frozen_key(&self) -> bool {
        self.undo.wrote_frozen_key
    }

    /// The keys that the last command has read or written.
    pub(in crate::api) fn used_keys(&self) -> impl ExactSizeIterator<Item = &Key> {
        self.undo.cells.iter().map(|(key, _)| key)
    }

    /// What the last command has done, for charging it to its org.
    pub(in crate::api) fn effect(&self) -> CommandEffect {
        let only_moves = !self.usage.has_added;
        let growth = (self.usage.overhead_bytes > 0).then_some(self.usage.overhead_bytes as u64);
        let mut effect = CommandEffect { keys: self.undo.cells.len(), writes: false, growth, only_moves };
        for (key, before) in &self.undo.cells {
            let Some(cell) = self.cells.get(key).filter(|cell| cell.written_by == self.undo.command) else { continue };
            effect.writes = true;
            // A stored row counts in full, unless the command only moved data into a key that existed already.
            let is_move_to_existing_key = only_moves && before.current.is_some();
            if cell.current.is_some() && !is_move_to_existing_key {
                *effect.growth.get_or_insert(0) += (key.as_str().len() + bytes_of(cell.current.as_ref())) as u64;
            }
        }
        let added_page_bytes = self.pages.bytes().saturating_sub(self.undo.pages.bytes()) as u64;
        CommandEffect { growth: effect.growth.map(|growth| growth + added_page_bytes), ..effect }
    }
}
