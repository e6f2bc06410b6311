//! Syncs all shard files: before the journal drops their frames, and when the store closes.
//!
//! The journal is the only durable copy of a committed write (a *frame*) until its shard file is synced. A closed file may have left its
//! SQLite write-ahead log (its *log*) unsynced, so closed files are covered too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Store;
use crate::blocking;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::shard::Shard;
use crate::store::sqlite::writer::LeftLog;
use crate::types::ShardId;

impl Store {
    /// Blocks until every frame committed before the call is in its shard file, and synced. After that a journal may
    /// drop them. After an error it must not: the disk is full, or a shard was poisoned by a failed write or sync.
    pub fn sync_all(&self) -> Result<(), Error> {
        self.sync_all_but(&BTreeSet::new())
    }

    /// Like [`Store::sync_all`], but does not wait for the frames of the shards that the journal has `carried` over
    /// into its new segment.
    pub(crate) fn sync_all_but(&self, carried: &BTreeSet<ShardId>) -> Result<(), Error> {
        self.context.check_open()?;
        self.apply_inline();
        // Frames are numbered as they arrive. Wait until all up to the current number are in their files.
        let number = self.context.backlog.arrived.load(Ordering::SeqCst);
        // A shard that `is_given_up` is not waited for: its file has failed, and its rows are fetched from other replicas instead.
        let is_kept =
            |shard: &&Shard| !shard.state.is_given_up.load(Ordering::Acquire) && !carried.contains(shard.id());
        for shard in self.residents().iter().filter(is_kept) {
            // The closure ends the wait with an error if the frames cannot reach the file, or the store closes.
            shard.state.overlay.wait_past(number, || shard.check_applies().and_then(|()| self.context.check_open()))?;
        }
        self.sync_files(carried)
    }

    /// Syncs all files as they are, open or closed, then their directories, then the roster, which lists the files that must exist. It
    /// skips a `carried` shard whose file has failed and is to be restored from other replicas. Blocking.
    fn sync_files(&self, carried: &BTreeSet<ShardId>) -> Result<(), Error> {
        let _syncing = self.syncing.lock();
        // The closed shards whose logs this call has synced.
        let mut left = Vec::new();
        // `is_lacking`: its rows are being fetched again. A poisoned shard keeps the error of its failed write or sync. If that error
        // concerns the whole disk, the shard is not skipped.
        let is_lost = |shard: &Shard| {
            carried.contains(shard.id())
                && shard.is_lacking()
                && shard.poisoned().is_err_and(|error| !error.is_of_disk())
        };
        let synced = self
            .residents()
            .iter()
            .filter(|shard| !is_lost(shard))
            .try_for_each(|shard| self.sync_file(shard, &mut left));
        synced.and_then(|()| self.sync_entries(&left)).and_then(|()| self.context.roster.sync()).inspect_err(|_| {
            // Their directory entries may not be durable, so the next call has to sync these logs again.
            for shard in left {
                let _changing = shard.state.changing.lock();
                let mut log = shard.state.log.lock();
                if let LeftLog::Synced(batch) = *log {
                    *log = LeftLog::Unsynced(batch);
                }
            }
        })
    }

    /// Syncs one shard's file. A closed file with a log is added to `left`, because the log's directory entry still has
    /// to be synced.
    fn sync_file(&self, shard: &Shard, left: &mut Vec<Shard>) -> Result<(), Error> {
        // A shard that is being closed either syncs or leaves its log, so wait for that to finish.
        let changing = shard.state.changing.lock();
        if shard.state.is_given_up.load(Ordering::Acquire) {
            return Ok(());
        }
        let open = shard.if_open();
        let log = *shard.state.log.lock();
        if let (None, LeftLog::Unsynced(batch)) = (&open, log) {
            match files::sync_wal(&*self.context.config.disk, shard.path()) {
                // Another program has moved the log into the file and removed it, so sync the file itself.
                Err(error) if error.is_not_found() => shard.sync_without_log()?,
                synced => {
                    synced.inspect_err(|error| shard.poison_if_fatal(error))?;
                    *shard.state.log.lock() = LeftLog::Synced(batch);
                    left.push(shard.handle());
                }
            }
        }
        drop(changing);
        // The file cannot be closed while it is held here.
        open.map_or(Ok(()), |open| open.sync())?;
        shard.poisoned()
    }

    /// Syncs the directory entries of these shards' files.
    fn sync_entries(&self, shards: &[Shard]) -> Result<(), Error> {
        // Each file's parent and grandparent: the org's directory, and the root.
        let directories: BTreeSet<_> =
            shards.iter().flat_map(|shard| shard.path().ancestors().skip(1).take(2)).collect();
        directories.iter().try_for_each(|directory| files::sync_directory(&*self.context.config.disk, directory))
    }

    /// Calls [`Shard::close`].
    pub async fn close_shard(&self, shard: &Arc<Shard>) -> Result<(), Error> {
        shard.close().await
    }

    /// Applies what waits, syncs and closes every shard. Safe to call twice; everything else returns
    /// [`Error::Closed`] from then on.
    pub async fn close(&self) -> Result<(), Error> {
        let _closing = self.closing.lock().await;
        let Some(store) = self.itself.upgrade().filter(|_| self.context.set_closed()) else { return Ok(()) };
        blocking::spawn(move || store.close_all()).await.unwrap_or(Err(Error::Closed))
    }

    /// Closes every shard, even after an error, and returns the first error.
    fn close_all(&self) -> Result<(), Error> {
        self.context.queue.stop();
        // An applier ends once it has nothing left to apply.
        self.workers.lock().clear();
        self.apply_inline();
        let mut first = Ok(());
        for shard in self.residents() {
            let _changing = shard.state.changing.lock();
            // `false`: sync the file instead of leaving its log. The closure allows the close unconditionally.
            let closed = shard.close_file(false, |_| true).and_then(|()| shard.poisoned());
            // Frames that could not be written, as on a full disk, are an error too.
            let stuck = shard.stuck().filter(|_| !shard.state.overlay.is_empty());
            let unapplied = stuck.map_or(Ok(()), |stuck| Err(stuck.into()));
            first = first.and(closed).and(unapplied);
        }
        first.and(self.sync_files(&BTreeSet::new()))
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        if self.context.set_closed()
            && let Err(error) = self.close_all()
        {
            tracing::warn!(%error, "a store that was dropped without being closed did not write everything out");
        }
        // A shard left in the queue or among the open files would form a reference cycle with the context.
        self.context.queue.clear();
        self.context.open.clear();
    }
}
