//! Looks after the disk's room (`room.rs`), and has shard files give back what they do not need.
//!
//! With plenty of room that is what large deletions left free in open files. Otherwise it is every free page and every log.

use std::sync::atomic::Ordering;

use super::Store;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::directory::room::Room;
use crate::store::shard::Shard;
use crate::store::sqlite::writer::Shrunk;
use crate::types::ShardId;

/// A closed file that is smaller, with its log, is not opened for what it may give back.
const CLOSED_BYTES_MIN: u64 = 128 * 1024;
/// Steps of one file before it is the next one's turn.
const STEPS_MAX: usize = 32;

impl Store {
    /// From now on a margin of the disk is left to deletions; the caller keeps calling [`Store::look_at_room`]. Blocking.
    pub(crate) fn keep_margin(&self, bytes_max: u64) {
        self.context.budget.begin(bytes_max);
    }

    /// Brings [`Store::room`] up to date. Blocking.
    pub(crate) fn look_at_room(&self) {
        if self.context.is_closed() {
            return;
        }
        // A write that fails tells so itself, so with plenty of room nobody has to be asked.
        let shards = if self.room() == Room::Plenty { Vec::new() } else { self.residents() };
        let is_stuck = shards.iter().any(|shard| shard.lacks_room());
        let reusable = shards.iter().map(|shard| shard.state.reusable_bytes.load(Ordering::Relaxed)).max();
        self.context.budget.look(is_stuck, reusable.unwrap_or(0));
    }

    /// As of the last look.
    pub(crate) fn room(&self) -> Room {
        self.context.budget.room()
    }

    /// As of the last look.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.context.budget.free_bytes()
    }

    /// Learns that the journal found no room on this disk.
    pub(crate) fn on_no_room(&self) {
        self.context.budget.on_no_room(true);
    }

    /// Has [`Store::shrink`] look at every file, written lately or not. Blocking.
    pub(crate) fn shrink_all_next(&self) -> Result<(), Error> {
        let shards = self.all_shards()?;
        self.context.shrinkable.lock().extend(shards);
        Ok(())
    }

    /// Has the files that were written since the last call give back some room; true where there is more at once. Blocking.
    pub(crate) fn shrink(&self) -> bool {
        let mut has_more = false;
        let shards = std::mem::take(&mut *self.context.shrinkable.lock());
        for id in shards.into_iter().filter(|id| self.is_worth_a_look(id)) {
            let shard = self.shard(&id);
            let end = (0..STEPS_MAX).map(|_| self.shrink_once(&shard)).find(|step| *step != Shrunk::Partly);
            has_more |= end.is_none();
            if matches!(end, None | Some(Shrunk::NotNow)) {
                self.context.shrinkable.lock().insert(id);
            }
        }
        has_more
    }

    fn is_worth_a_look(&self, id: &ShardId) -> bool {
        let bytes = || files::bytes_on_disk(&*self.context.config.disk, &self.shard_path(id));
        self.context.open.has(id) || (self.room() != Room::Plenty && bytes() >= CLOSED_BYTES_MIN)
    }

    fn shrink_once(&self, shard: &Shard) -> Shrunk {
        match self.at_file(shard.id(), |writer| writer.shrink(&self.context.budget)) {
            Ok(Some((shrunk, reusable_bytes))) => {
                shard.state.reusable_bytes.store(reusable_bytes, Ordering::Relaxed);
                shrunk
            }
            Err(error) if self.is_passing(&error) => Shrunk::NotNow,
            Ok(None) | Err(_) => Shrunk::Fully,
        }
    }
}
