//! Discards this node's copy of a shard, and marks a copy as *complete*, which means that it has caught up with the replicas. The mark is
//! a row in the shard's file, so it is removed with the file.
//!
//! Discarding takes these steps, all under the shard's `open_close_lock`, which is also needed to open the file:
//!
//! 1. Close the file, unless it is in use.
//! 2. Checkpoint SQLite's write-ahead log (WAL), so that the file holds everything.
//! 3. Durably remove the WAL, and then the file.
//! 4. Drop what is cached about the shard.
//!
//! So a crash leaves either a file with all rows or nothing. In the other order it could leave a WAL, which SQLite would apply to the next
//! file of that name, and so resurrect its rows.
//!
//! A frame that is committed meanwhile waits in memory as usual. The applier waits for the lock, and then creates a new, empty file.

use super::Store;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::shard::{CloseMode, ReadBarrier, Shard};
use crate::store::sqlite::writer::Writer;
use crate::types::{ShardId, StorageId};

impl Store {
    /// Durably removes this node's copy of a shard, and everything cached about it. Returns true if there is no copy afterwards. Blocking.
    ///
    /// Returns false and removes nothing if:
    ///
    /// - `may_discard` returns false, or a frame is committed after it was called;
    /// - a caller is using the shard's file, or the shard is watched;
    /// - memory holds rows that are not in the file, or keys whose last write is undecided.
    ///
    /// A frame that is committed after these checks is not lost: it starts a new file, as its only content.
    ///
    /// Fails as busy if another program is reading the file, so that its WAL cannot be checkpointed.
    pub fn discard(&self, id: &ShardId, may_discard: impl FnOnce() -> bool) -> Result<bool, Error> {
        let is_gone = self.discard_file(id, may_discard, |shard| {
            !shard.state.overlay.is_empty() || shard.has_local_writes() || self.context.feed.is_watched(id)
        })?;
        if is_gone {
            // A watch that has started in the meantime, or that resumes later, has to start over.
            self.context.feed.reset_watchers(id);
        }
        Ok(is_gone)
    }

    /// [`Store::discard`] without regard to watchers and local writes, unless `has_users`. Those of a remote shard do not depend on its file.
    /// Frames that wait for space go into a new file, since only the removal may free any.
    pub(crate) fn discard_file(
        &self,
        id: &ShardId,
        may_discard: impl FnOnce() -> bool,
        has_users: impl Fn(&Shard) -> bool,
    ) -> Result<bool, Error> {
        self.context.check_open()?;
        let shard = self.shard(id);
        // Note the overlay's latest frame before asking `may_discard`. If that changes, a frame was committed in between.
        let last_frame_before = shard.state.overlay.last_frame_seq();
        if !may_discard() {
            return Ok(false);
        }
        let _open_close_lock = shard.state.open_close_lock.lock();
        shard.check_not_poisoned()?;
        // Frames that arrived after `may_discard` was asked must not be discarded, even if they are in the file by now.
        let has_new_frames = || shard.state.overlay.last_frame_seq() != last_frame_before;
        let is_needed = || {
            has_new_frames()
                || !(shard.state.overlay.is_empty() || shard.waits_for_space())
                || shard.has_unsettled_keys()
                || shard.is_restoring()
                || has_users(&shard)
        };
        // Closing a file does not interrupt a reader, so its connection may outlive the close, and even the next opening. Such a file
        // still counts in `connected_file_count`. SQLite does not tolerate a file being removed under a connection.
        let has_no_earlier_readers = || shard.connected_file_count() == 1;
        shard.close_file(CloseMode::Sync, |open| !open.is_held() && has_no_earlier_readers() && !is_needed())?;
        let is_fully_closed = !self.context.open_files.has(id) && shard.connected_file_count() == 0;
        if !is_fully_closed || is_needed() {
            return Ok(false);
        }
        if self.has_file(id) {
            self.remove_closed_file(&shard)?;
        }
        // Drop what is cached about the shard: its summary, and when its values expire.
        self.context.summaries.forget(id);
        self.context.expiries.forget(id);
        Ok(true)
    }

    /// Removes the shard's file and its WAL. The caller holds `open_close_lock`.
    fn remove_closed_file(&self, shard: &Shard) -> Result<(), Error> {
        let poison_if_fatal = |error: &Error| shard.poison_if_fatal(error);
        shard.checkpoint_and_empty_wal().inspect_err(poison_if_fatal)?;
        // Take the shard off the list of expected files first, or the removed file would count as lost.
        self.context.expected_files.remove(shard.id()).inspect_err(poison_if_fatal)?;
        // From here on the rows may be gone. So a concurrent commit must not trust what it read from them, nor a read the row cache.
        shard.renew_file_id();
        shard.state.overlay.invalidate_cached_rows();
        files::remove(&*self.context.config.disk, shard.path()).inspect_err(poison_if_fatal)?;
        shard.file_gone();
        Ok(())
    }

    /// Whether this node's copy of a shard was [marked](Store::mark_complete) as complete on this disk; false if there is no file.
    /// Blocking, and creates nothing.
    pub fn is_complete(&self, id: &ShardId, disk_id: StorageId) -> Result<bool, Error> {
        self.with_file_writer(id, |writer| writer.is_complete(disk_id)).map(|is_complete| is_complete.unwrap_or(false))
    }

    /// Durably marks this node's copy of a shard as complete, in its file, after everything committed before the call. Does
    /// nothing if there is no file. Blocking.
    ///
    /// The mark is valid for one disk ID only: a node that has to start over with a new ID may keep its files, yet have lost
    /// data in them.
    ///
    /// The caller must hold the shard from before it checked that the copy is complete. Otherwise it might mark a new file
    /// that was created after a [`Store::discard`].
    pub fn mark_complete(&self, id: &ShardId, disk_id: StorageId) -> Result<(), Error> {
        self.mark_complete_if(id, disk_id, || true)
    }

    /// [`Store::mark_complete`], if `may_mark` agrees. No [`Store::unmark_complete`] can come between its answer and the mark.
    pub(crate) fn mark_complete_if(
        &self,
        id: &ShardId,
        disk_id: StorageId,
        may_mark: impl FnOnce() -> bool,
    ) -> Result<(), Error> {
        // A simulation has no applier threads to wait for.
        self.apply_inline();
        if let Some(shard) = self.loaded_shard(id) {
            shard.wait_for_applier()?;
        }
        self.with_file_writer(id, |writer| if may_mark() { writer.mark_complete(disk_id) } else { Ok(()) }).map(drop)
    }

    /// Durably removes the mark of a complete copy. Does nothing if there is no file. Blocking.
    pub(crate) fn unmark_complete(&self, id: &ShardId) -> Result<(), Error> {
        self.with_file_writer(id, Writer::unmark_complete).map(drop)
    }

    /// Whether local reads of some of the shard's keys wait, because their last write before the restart is undecided.
    pub(crate) fn has_unsettled_keys(&self, id: &ShardId) -> bool {
        self.loaded_shard(id).is_some_and(|shard| shard.has_unsettled_keys())
    }

    /// Refuses local reads of the shard until the result is dropped. Opens no file.
    pub(crate) fn bar_reads(&self, id: &ShardId) -> ReadBarrier {
        ReadBarrier::new(self.shard(id))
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
        let result = match self.context.open_files.get(id) {
            Some(open) => open.with_writer(work)?,
            None if self.has_file(id) => shard.with_temporary_writer(work),
            None => return Ok(None),
        };
        result.map(Some).inspect_err(|error| shard.poison_if_fatal(error))
    }
}
