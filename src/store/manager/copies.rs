//! A copy of a shard that this node gives up, and the mark of one that is whole.
//!
//! ```text
//!   nobody uses it ─► closed: its log is in the file ─► the log's name goes, synced ─► the file's goes, synced ─► forgotten
//! ```
//!
//! What a crash leaves is the whole file, or nothing: the file goes last, and holds everything by then. A log that stayed
//! behind would be taken for that of the next file of its name, and bring back its rows.
//!
//! All of it happens under the shard's `changing` lock, without which nobody opens a file. A frame that is committed
//! meanwhile waits in memory as ever, and the applier for the lock; what it opens then is a file that begins empty.
//!
//! The mark is a row of the file, so that it goes with it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Store;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::sqlite::writer::Writer;
use crate::types::{ShardId, StorageId};

impl Store {
    /// Gives up this node's copy of a shard: its file goes, durably on return, and with it all that was known of it. True
    /// where there is no copy any more, or was none; false, and nothing changed, where `may` says no, or it is in use: held by
    /// a caller, watched, or with something in memory that is not in the file or not settled, or committed since `may` was
    /// asked. A frame that is committed later is not lost: it begins a new file, of which it is all. Blocking.
    ///
    /// Busy where another program reads the file, so that its log cannot be brought into it.
    pub fn discard(&self, id: &ShardId, may: impl FnOnce() -> bool) -> Result<bool, Error> {
        self.context.check_open()?;
        let shard = self.shard(id);
        let last = shard.state.overlay.last();
        if !may() {
            return Ok(false);
        }
        let _changing = shard.state.changing.lock();
        shard.poisoned()?;
        // Whatever has come since `may` was asked is not given up, though it be in the file by now.
        let is_wanted =
            || shard.state.overlay.last() != last || shard.has_pending() || self.context.feed.is_watched(id);
        let has_one_file = || Arc::strong_count(&shard.state.handles) == 2;
        shard.close_file(false, |open| !open.is_held() && has_one_file() && !is_wanted())?;
        // A closed shard may have readers still, and SQLite minds if a file goes from under them.
        let is_free = !self.context.open.has(id) && !shard.has_open_file();
        if !is_free || is_wanted() {
            return Ok(false);
        }
        if self.has_file(id) {
            shard.empty_log()?;
            self.context.roster.remove(id).inspect_err(|error| shard.spoil(error))?;
            shard.state.discards.fetch_add(1, Ordering::SeqCst);
            shard.state.overlay.file_changed();
            files::remove(&*self.context.config.disk, shard.path()).inspect_err(|error| shard.spoil(error))?;
            shard.file_gone();
        }
        self.context.summaries.forget(id);
        self.context.expiries.forget(id);
        // A watch that has begun meanwhile, or goes on where it left off, begins again.
        self.context.feed.lose_shard(id);
        Ok(true)
    }

    /// Whether this node's copy of a shard was [marked](Store::mark_whole) as whole on this disk; false where there is no file.
    /// Blocking, and creates nothing.
    pub fn is_whole(&self, id: &ShardId, on: StorageId) -> Result<bool, Error> {
        self.at_file(id, |writer| writer.is_whole(on)).map(|whole| whole.unwrap_or(false))
    }

    /// Marks this node's copy of a shard as whole, in its file: durably on return, and after everything committed before the
    /// call. Nothing happens where there is no file. Blocking.
    ///
    /// It is so on one disk: a node that has to start over as another one may keep its files, and have lost what was in them.
    ///
    /// The caller holds the shard from before it looked whether it is whole: so that what is marked is no file begun anew
    /// after a [`Store::discard`], which has no mark.
    pub fn mark_whole(&self, id: &ShardId, on: StorageId) -> Result<(), Error> {
        self.apply_inline();
        if let Some(shard) = self.resident(id) {
            shard.wait_for_applier()?;
        }
        self.at_file(id, |writer| writer.mark_whole(on)).map(drop)
    }

    /// Does `work` with the writer of an open shard, or else with one opened for that; none where there is no file.
    pub(super) fn at_file<T>(
        &self,
        id: &ShardId,
        work: impl FnOnce(&mut Writer) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        self.context.check_open()?;
        let shard = self.shard(id);
        let _changing = shard.state.changing.lock();
        shard.poisoned()?;
        let done = match self.context.open.get(id) {
            Some(open) => open.with_writer(work)?,
            None if self.has_file(id) => shard.at_closed(work),
            None => return Ok(None),
        };
        done.map(Some).inspect_err(|error| shard.spoil(error))
    }
}
