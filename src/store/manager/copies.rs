//! Discards this node's copy of a shard, and marks a copy as complete, which means that it has caught up with the replicas. Discarding
//! takes these steps:
//!
//! ```text
//!   nobody uses it ─► closed: its log is in the file ─► log unlinked, synced ─► file unlinked, synced ─► caches cleared
//! ```
//!
//! A crash leaves either the complete file or nothing, because the file is removed last and holds everything by then. A
//! leftover log would be applied to the next file of that name, and resurrect its rows.
//!
//! All of it happens under the shard's `open_close_lock`, which is also needed to open the file. A frame that is committed
//! meanwhile waits in memory as usual. The applier waits for the lock, and then creates a new, empty file.
//!
//! The "complete" mark is a row in the file, so it is removed with the file. Method names say *whole* for complete.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Store;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::shard::CloseMode;
use crate::store::sqlite::writer::Writer;
use crate::types::{ShardId, StorageId};

impl Store {
    /// Durably removes this node's copy of a shard, and everything cached about it. Returns true if there is no copy
    /// afterwards. Returns false and changes nothing if `may_discard` says no, or if the shard is in use: a caller holds it, it is
    /// watched, it has unapplied or unsettled data in memory, or a frame was committed after `may_discard` was asked. A frame that is
    /// committed later is not lost: it starts a new file, as its only content. Blocking.
    ///
    /// Fails as busy if another program is reading the file, so that its log cannot be checkpointed.
    pub fn discard(&self, id: &ShardId, may_discard: impl FnOnce() -> bool) -> Result<bool, Error> {
        self.context.check_open()?;
        let shard = self.shard(id);
        // Note the overlay's latest frame before asking `may_discard`. If that changes, a frame was committed in between.
        let last = shard.state.overlay.last();
        if !may_discard() {
            return Ok(false);
        }
        let _open_close_lock = shard.state.open_close_lock.lock();
        shard.check_not_poisoned()?;
        // Frames that arrived after `may_discard` was asked must not be discarded, even if they are in the file by now.
        let is_wanted =
            || shard.state.overlay.last() != last || shard.has_pending() || self.context.feed.is_watched(id);
        // `file_users` is shared with every open file of the shard. Two references are the state's own and that of exactly one file.
        let has_one_file = || Arc::strong_count(&shard.state.file_users) == 2;
        // Close the file if nothing else uses it.
        shard.close_file(CloseMode::Sync, |open| !open.is_held() && has_one_file() && !is_wanted())?;
        // A closed shard may still have readers, and SQLite does not tolerate a file being removed under them.
        let is_free = !self.context.open.has(id) && !shard.has_open_file();
        if !is_free || is_wanted() {
            return Ok(false);
        }
        // Take the shard off the list of expected files before removing its file, or that would count as a lost file.
        // `poison_if_fatal` marks the shard as failed if an error is fatal.
        if self.has_file(id) {
            shard.empty_log()?;
            self.context.expected_files.remove(id).inspect_err(|error| shard.poison_if_fatal(error))?;
            shard.state.discards.fetch_add(1, Ordering::SeqCst);
            shard.state.overlay.file_changed();
            files::remove(&*self.context.config.disk, shard.path())
                .inspect_err(|error| shard.poison_if_fatal(error))?;
            shard.file_gone();
        }
        // Drop what is cached about the shard: its summary, and when its values expire.
        self.context.summaries.forget(id);
        self.context.expiries.forget(id);
        // A watch that has started in the meantime, or that resumes later, has to start over.
        self.context.feed.reset_watchers(id);
        Ok(true)
    }

    /// Whether this node's copy of a shard was [marked](Store::mark_whole) as complete on this disk; false if there is no file.
    /// Blocking, and creates nothing.
    pub fn is_whole(&self, id: &ShardId, disk_id: StorageId) -> Result<bool, Error> {
        self.with_file_writer(id, |writer| writer.is_complete(disk_id)).map(|whole| whole.unwrap_or(false))
    }

    /// Durably marks this node's copy of a shard as complete, in its file, after everything committed before the call. Does
    /// nothing if there is no file. Blocking.
    ///
    /// The mark is valid for one disk ID only: a node that has to start over with a new ID may keep its files, yet have lost
    /// data in them.
    ///
    /// The caller must hold the shard from before it checked that the copy is complete. Otherwise it might mark a new file
    /// that was created after a [`Store::discard`].
    pub fn mark_whole(&self, id: &ShardId, disk_id: StorageId) -> Result<(), Error> {
        self.apply_inline();
        if let Some(shard) = self.loaded_shard(id) {
            shard.wait_for_applier()?;
        }
        self.with_file_writer(id, |writer| writer.mark_complete(disk_id)).map(drop)
    }

    /// Runs `work` with the shard's writer, which is opened just for that if the shard is closed. Returns `None` if
    /// there is no file.
    pub(super) fn with_file_writer<T>(
        &self,
        id: &ShardId,
        work: impl FnOnce(&mut Writer) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        self.context.check_open()?;
        let shard = self.shard(id);
        let _open_close_lock = shard.state.open_close_lock.lock();
        shard.check_not_poisoned()?;
        let done = match self.context.open.get(id) {
            Some(open) => open.with_writer(work)?,
            None if self.has_file(id) => shard.with_temporary_writer(work),
            None => return Ok(None),
        };
        done.map(Some).inspect_err(|error| shard.poison_if_fatal(error))
    }
}
