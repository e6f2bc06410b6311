//! Monitors the free disk space (`room.rs`), and shrinks shard files.
//!
//! With plenty of space, only the pages that large deletions left free in open files are released. Otherwise every free
//! page and every log is.

use std::sync::atomic::Ordering;

use super::Store;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::directory::room::Room;
use crate::store::shard::Shard;
use crate::store::sqlite::writer::Shrunk;
use crate::types::ShardId;

/// A closed file that is smaller than this, log included, is not opened to shrink it.
const CLOSED_BYTES_MIN: u64 = 128 * 1024;
/// Shrink steps on one file before moving to the next.
const STEPS_MAX: usize = 32;

impl Store {
    /// Reserves a margin of the disk for deletions from now on. The caller must keep calling [`Store::look_at_room`].
    /// Blocking.
    pub(crate) fn keep_margin(&self, bytes_max: u64) {
        self.context.budget.begin(bytes_max);
    }

    /// Brings [`Store::room`] up to date. Blocking.
    pub(crate) fn look_at_room(&self) {
        if self.context.is_closed() {
            return;
        }
        // A failed write reports that itself, so with plenty of space the shards need not be checked.
        let shards = if self.room() == Room::Plenty { Vec::new() } else { self.residents() };
        let is_stuck = shards.iter().any(|shard| shard.lacks_room());
        let reusable = shards.iter().map(|shard| shard.state.reusable_bytes.load(Ordering::Relaxed)).max();
        self.context.budget.look(is_stuck, reusable.unwrap_or(0));
    }

    /// The state of the disk space at the last check.
    pub(crate) fn room(&self) -> Room {
        self.context.budget.room()
    }

    /// The free bytes at the last check.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.context.budget.free_bytes()
    }

    /// Records that the journal found the disk full.
    pub(crate) fn on_no_room(&self) {
        self.context.budget.on_no_room(true);
    }

    /// Makes [`Store::shrink`] check every file, recently written or not. Blocking.
    pub(crate) fn shrink_all_next(&self) -> Result<(), Error> {
        let shards = self.all_shards()?;
        self.context.shrinkable.lock().extend(shards);
        Ok(())
    }

    /// Shrinks the files that were written since the last call. Returns true if more can be freed right away. Blocking.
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
