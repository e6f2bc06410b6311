//! Looks after the disk's room (`room.rs`), and has shard files give back what they do not need.
//!
//! With plenty of room that is what large deletions left free in open files. Otherwise it is every free page and every log.

use std::sync::atomic::Ordering;

use super::error::Error;
use super::files;
use super::manager::Manager;
use super::room::Room;
use super::state::ShardState;
use super::writer::Shrunk;
use crate::types::ShardId;

/// A closed file that is smaller, with its log, is not opened for what it may give back.
const CLOSED_BYTES_MIN: u64 = 128 * 1024;
/// Steps of one file before it is the next one's turn.
const STEPS_MAX: usize = 32;

impl Manager {
    /// From now on a margin of the disk is left to deletions; the caller keeps calling [`Manager::look_at_room`]. Blocking.
    pub(crate) fn keep_margin(&self, bytes_max: u64) {
        self.shared.budget.begin(bytes_max);
    }

    /// Brings [`Manager::room`] up to date. Blocking.
    pub(crate) fn look_at_room(&self) {
        if self.shared.is_closed() {
            return;
        }
        // A write that fails tells so itself, so with plenty of room nobody has to be asked.
        let states = if self.room() == Room::Plenty { Vec::new() } else { self.core.states() };
        let is_stuck = states.iter().any(|state| state.lacks_room());
        let reusable = states.iter().map(|state| state.reusable_bytes.load(Ordering::Relaxed)).max();
        self.shared.budget.look(is_stuck, reusable.unwrap_or(0));
    }

    /// As of the last look.
    pub(crate) fn room(&self) -> Room {
        self.shared.budget.room()
    }

    /// Likewise.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.shared.budget.free_bytes()
    }

    /// Learns that the journal found no room on this disk.
    pub(crate) fn on_no_room(&self) {
        self.shared.budget.on_no_room(true);
    }

    /// Has [`Manager::shrink`] look at every file, written lately or not. Blocking.
    pub(crate) fn shrink_all_next(&self) -> Result<(), Error> {
        let shards = self.all_shards()?;
        self.shared.shrinkable.lock().extend(shards);
        Ok(())
    }

    /// Has the files that were written since the last call give back some room; true where there is more at once. Blocking.
    pub(crate) fn shrink(&self) -> bool {
        let mut has_more = false;
        let shards = std::mem::take(&mut *self.shared.shrinkable.lock());
        for shard in shards.into_iter().filter(|shard| self.is_worth_a_look(shard)) {
            let state = self.core.state(&shard);
            let end = (0..STEPS_MAX).map(|_| self.shrink_once(&state)).find(|step| *step != Shrunk::Partly);
            has_more |= end.is_none();
            if matches!(end, None | Some(Shrunk::NotNow)) {
                self.shared.shrinkable.lock().insert(shard);
            }
        }
        has_more
    }

    fn is_worth_a_look(&self, shard: &ShardId) -> bool {
        let bytes = || files::bytes_on_disk(&*self.shared.config.disk, &self.shard_path(shard));
        self.core.is_open(shard) || (self.room() != Room::Plenty && bytes() >= CLOSED_BYTES_MIN)
    }

    fn shrink_once(&self, state: &ShardState) -> Shrunk {
        match self.core.at_file(&state.id, |writer| writer.shrink(&self.shared.budget)) {
            Ok(Some((shrunk, reusable_bytes))) => {
                state.reusable_bytes.store(reusable_bytes, Ordering::Relaxed);
                shrunk
            }
            Err(error) if self.is_passing(&error) => Shrunk::NotNow,
            Ok(None) | Err(_) => Shrunk::Fully,
        }
    }
}
