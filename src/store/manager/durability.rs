//! Syncs all shard files: before the journal drops their frames, and when the store closes.
//!
//! The journal is the only durable copy of a committed write (a *frame*) until its shard file is synced. A closed file may have left its
//! SQLite write-ahead log (*WAL*) unsynced, so closed files are covered too.
//!
//! A shard whose file has had a fatal error is *poisoned*. Its file is then *being replaced* with an empty one, and it is *restoring* until
//! the other replicas have sent back its rows (`lost_files.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Store;
use crate::blocking;
use crate::store::Error;
use crate::store::FreeSpace;
use crate::store::directory::files;
use crate::store::shard::{CloseMode, Shard};
use crate::store::sqlite::writer::LeftoverWal;
use crate::types::ShardId;

/// The journal's compaction does not hurry a shard with more waiting frames than this. Writing them early would take an extra pass over
/// the file's indexes.
const HURRIED_FRAMES_MAX: u64 = 16_384;
/// It waits until this many times the bytes that may gather have arrived, which bounds the journal. One pass takes about two.
const AWAITED_BACKLOGS_MAX: u64 = 3;

type ShardFilter<'a> = &'a dyn Fn(&ShardId) -> bool;

impl Store {
    /// Blocks until every frame committed before the call is in its shard file, and synced. After that a journal may
    /// drop them. After an error it must not: the disk is full, or a shard was poisoned by a failed write or sync.
    pub fn sync_all(&self) -> Result<(), Error> {
        self.sync_up_to(self.context.backlog.arrived.load(Ordering::SeqCst), &BTreeSet::new(), &|_| true)
    }

    /// Like [`Store::sync_all`], but does not wait for the frames of the shards that the journal has `carried` over
    /// into its new segment, and leaves shards with many frames their usual pace.
    pub(crate) fn sync_all_but(&self, carried: &BTreeSet<ShardId>) -> Result<(), Error> {
        self.sync_at_usual_pace(carried, &|_| true)
    }

    /// The same for some shards, none of which is carried over. The state of the others does not matter.
    pub(crate) fn sync_only(&self, is_included: ShardFilter<'_>) -> Result<(), Error> {
        self.sync_at_usual_pace(&BTreeSet::new(), is_included)
    }

    fn loaded_among(&self, is_included: ShardFilter<'_>) -> Vec<Shard> {
        self.loaded_shards().into_iter().filter(|shard| is_included(shard.id())).collect()
    }

    fn sync_at_usual_pace(&self, carried: &BTreeSet<ShardId>, is_included: ShardFilter<'_>) -> Result<(), Error> {
        self.context.check_open()?;
        let backlog = &self.context.backlog;
        let (last_frame, arrived_bytes) =
            (backlog.arrived.load(Ordering::SeqCst), || backlog.arrived_bytes.load(Ordering::Relaxed));
        let arrived_bytes_max = arrived_bytes() + AWAITED_BACKLOGS_MAX * backlog.gathered_bytes_max();
        let has_many =
            |shard: &&Shard| !carried.contains(shard.id()) && shard.state.overlay.entry_counts().0 > HURRIED_FRAMES_MAX;
        self.apply_inline();
        for shard in self.loaded_among(is_included).iter().filter(has_many) {
            let check_can_wait = || {
                let has_room = arrived_bytes() < arrived_bytes_max && self.free_space() == FreeSpace::Plenty;
                (has_room && !self.context.is_closed() && shard.check_can_apply_frames().is_ok())
                    .then_some(())
                    .ok_or(())
            };
            // Whatever is left is hurried below.
            let _ = shard.state.overlay.wait_without_urging(last_frame, check_can_wait);
        }
        self.sync_up_to(last_frame, carried, is_included)
    }

    /// Frames are numbered as they arrive. Waits until all up to this number are in their files, and syncs those.
    fn sync_up_to(
        &self,
        last_frame: u64,
        carried: &BTreeSet<ShardId>,
        is_included: ShardFilter<'_>,
    ) -> Result<(), Error> {
        self.context.check_open()?;
        self.apply_inline();
        // A shard whose file is being replaced gets its rows from other replicas, so its frames do not matter.
        let must_wait_for =
            |shard: &&Shard| !shard.state.is_being_replaced.load(Ordering::Acquire) && !carried.contains(shard.id());
        for shard in self.loaded_among(is_included).iter().filter(must_wait_for) {
            let check_can_continue = || shard.check_can_apply_frames().and_then(|()| self.context.check_open());
            shard.state.overlay.wait_until_applied(last_frame, check_can_continue)?;
        }
        self.sync_files(carried, is_included)
    }

    /// Syncs all files as they are, open or closed, then their directories, then the list of expected files. Blocking.
    fn sync_files(&self, carried: &BTreeSet<ShardId>, is_included: ShardFilter<'_>) -> Result<(), Error> {
        let _syncing = self.syncing.lock();
        // A poisoned file cannot be synced. That is no error if the journal keeps the shard's frames and the other replicas restore its
        // rows, unless the error concerns the whole disk.
        let may_skip = |shard: &Shard| {
            carried.contains(shard.id())
                && shard.is_restoring()
                && shard.check_not_poisoned().is_err_and(|error| !error.affects_whole_disk())
        };
        let mut synced_wals = Vec::new();
        let synced = self
            .loaded_among(is_included)
            .iter()
            .filter(|shard| !may_skip(shard))
            .try_for_each(|shard| self.sync_file(shard, &mut synced_wals));
        let synced = synced
            .and_then(|()| self.sync_directories(&synced_wals))
            .and_then(|()| self.context.expected_files.sync(|_| true));
        if synced.is_ok() {
            synced_wals.iter().for_each(Shard::record_sync_of_leftover_wal);
        } else {
            // The directory entries of these WALs may not be durable, so the next call has to sync them again.
            synced_wals.iter().for_each(mark_wal_unsynced);
        }
        synced
    }

    /// Syncs one shard's file. If it is closed and its WAL gets synced, the shard is added to `synced_wals`, because the
    /// WAL's directory entry still has to be synced.
    fn sync_file(&self, shard: &Shard, synced_wals: &mut Vec<Shard>) -> Result<(), Error> {
        // A shard that is being closed either syncs or leaves its WAL, so wait for that to finish.
        let open_close_lock = shard.state.open_close_lock.lock();
        if shard.state.is_being_replaced.load(Ordering::Acquire) {
            return Ok(());
        }
        let open = shard.if_open();
        let wal = *shard.state.leftover_wal.lock();
        if let (None, LeftoverWal::Unsynced(end)) = (&open, wal) {
            match files::sync_wal(&*self.context.config.disk, shard.path()) {
                // Another program has moved the WAL into the file and removed it, so sync the file itself.
                Err(error) if error.is_not_found() => shard.sync_without_wal()?,
                synced => {
                    synced.inspect_err(|error| shard.poison_if_fatal(error))?;
                    *shard.state.leftover_wal.lock() = LeftoverWal::Synced(end);
                    synced_wals.push(shard.clone_without_file());
                }
            }
        }
        drop(open_close_lock);
        // The file cannot be closed while it is held here.
        open.map_or(Ok(()), |open| open.sync())?;
        shard.check_not_poisoned()
    }

    /// Syncs the directory entries of these shards' files.
    fn sync_directories(&self, shards: &[Shard]) -> Result<(), Error> {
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
        let Some(store) = self.weak_self.upgrade().filter(|_| self.context.set_closed()) else { return Ok(()) };
        blocking::run(move || store.close_all()).await.unwrap_or(Err(Error::Closed))
    }

    /// Closes every shard, even after an error, and returns the first error.
    fn close_all(&self) -> Result<(), Error> {
        self.context.apply_queue.stop();
        // An applier ends once it has nothing left to apply.
        self.workers.lock().clear();
        self.apply_inline();
        let mut result = Ok(());
        for shard in self.loaded_shards() {
            let _open_close_lock = shard.state.open_close_lock.lock();
            let closed = shard.force_close_file(CloseMode::Sync).and_then(|()| shard.check_not_poisoned());
            // Frames that could not be written, as on a full disk, are an error too.
            let stuck = shard.stuck_reason().filter(|_| !shard.state.overlay.is_empty());
            let unapplied = stuck.map_or(Ok(()), |stuck| Err(stuck.into()));
            result = result.and(closed).and(unapplied);
        }
        result.and(self.sync_files(&BTreeSet::new(), &|_| true))
    }
}

fn mark_wal_unsynced(shard: &Shard) {
    let _open_close_lock = shard.state.open_close_lock.lock();
    let mut wal = shard.state.leftover_wal.lock();
    if let LeftoverWal::Synced(end) = *wal {
        *wal = LeftoverWal::Unsynced(end);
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
        self.context.apply_queue.clear();
        self.context.open_files.clear();
    }
}
