//! Opens and closes shard files, within the limit on open files. The least recently used (LRU) file is evicted first.
//!
//! - A *handle* is a `Shard` value. It starts without a file, and *holds* the file from its first use of it until it is dropped.
//! - Each open file has one *shared handle*, an `Arc<Shard>` in the table [`OpenFiles`]. Other handles get the file from that one.
//! - Each open file takes one *permit*, of which there are `open_shards_max`.
//!
//! Eviction closes only files that no caller holds, so no caller notices it. A held file is closed by [`Shard::close`], with the store, or
//! after it has failed. A shard's `open_close_lock` serializes the opening and closing of its file.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering, fence};

use metrics::Gauge;
use parking_lot::RwLock;

use super::Shard;
use super::file::{CloseMode, ShardFile};
use crate::store::sqlite::writer::FileFault;
use crate::store::{Error, Rejection};
use crate::types::{KeyMap, ShardId};
use crate::{blocking, telemetry};

/// How many times an opener flushes and closes another file to get its permit. A concurrent opener may take the permit first.
const OPEN_TRIES_MAX: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum OpenedBy {
    Client,
    /// A thread that writes committed frames into the file. It may exceed the limit, and may open files while the store closes.
    Applier,
}

#[derive(Debug)]
pub(in crate::store) struct OpenFiles {
    /// The shared handle of each open file. A file that only this table refers to does not count as held.
    shards: RwLock<KeyMap<ShardId, Arc<Shard>>>,
    /// The number of open files, plus the permits reserved for files that are being opened.
    count: AtomicUsize,
    count_max: usize,
    gauge: Gauge,
}

impl OpenFiles {
    pub(in crate::store) fn new(count_max: usize) -> Self {
        let gauge = metrics::gauge!(telemetry::OPEN_SHARDS);
        Self { shards: RwLock::default(), count: AtomicUsize::new(0), count_max, gauge }
    }

    pub(in crate::store) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// The shared handle of the shard's file, if that is open. Does not update the time of its last use.
    pub(in crate::store) fn get(&self, id: &ShardId) -> Option<Arc<Shard>> {
        self.shards.read().get(id).cloned()
    }

    pub(in crate::store) fn has(&self, id: &ShardId) -> bool {
        self.shards.read().contains_key(id)
    }

    /// Closes the files that appliers opened beyond the limit while all files were held.
    pub(in crate::store) fn trim(&self) {
        let is_within_limit = || self.count() <= self.count_max;
        if !is_within_limit() {
            self.close_lru_until(is_within_limit);
        }
    }

    /// Drops all handles, as the store is dropped.
    pub(in crate::store) fn clear(&self) {
        self.shards.write().clear();
    }

    /// Reserves a permit, if need be by evicting the least recently used file that is not held. Returns false if there is none.
    fn reserve(&self, opener: OpenedBy) -> bool {
        self.try_reserve(self.count_max)
            || self.close_lru_until(|| self.try_reserve(self.count_max))
            || opener == OpenedBy::Applier && self.try_reserve(usize::MAX)
    }

    fn try_reserve(&self, max: usize) -> bool {
        let one_more = |open: usize| (open < max).then_some(open + 1);
        let reserved = self.count.fetch_update(Ordering::AcqRel, Ordering::Acquire, one_more);
        self.update_gauge();
        reserved.is_ok()
    }

    fn release(&self) {
        self.count.fetch_sub(1, Ordering::AcqRel);
        self.update_gauge();
    }

    /// Updates the metric of open files.
    fn update_gauge(&self) {
        self.gauge.set(u32::try_from(self.count()).unwrap_or(u32::MAX));
    }

    /// The least recently used first.
    fn in_lru_order(&self) -> Vec<Shard> {
        let mut shards: Vec<_> = self.shards.read().values().map(|shard| shard.clone_without_file()).collect();
        // Ties are broken by ID, because the simulation needs a deterministic order.
        shards.sort_by_cached_key(|shard| (shard.last_used(), shard.id().clone()));
        shards
    }

    /// Closes files that are not held until `is_enough` returns true. Returns false if it never does.
    fn close_lru_until(&self, is_enough: impl Fn() -> bool) -> bool {
        self.in_lru_order().iter().any(|shard| {
            // Never wait here: this thread may hold another shard's lock.
            if let Some(_open_close_lock) = shard.state.open_close_lock.try_lock() {
                shard.close_if_idle(CloseMode::MayLeaveWal);
            }
            is_enough()
        })
    }

    /// Waits until some file that is not held has all its pending frames applied, so that it can be closed. Returns false if
    /// there is no such file. The caller must hold no lock, as the appliers need them.
    fn flush_lru(&self) -> bool {
        let is_unheld = |shard: &Shard| self.shards.read().get(shard.id()).is_some_and(|open| !open.is_held());
        let flush = |shard: &Shard| {
            if let Some(open) = shard.if_open() {
                open.apply_inline()?;
            }
            // Do not hold the file while waiting, or it could not be closed afterwards.
            shard.wait_for_applier()
        };
        self.in_lru_order().iter().any(|shard| is_unheld(shard) && flush(shard).is_ok())
    }
}

impl Shard {
    /// Its file, which stays open for as long as this handle lives. Blocking if it has to be opened.
    pub(in crate::store) fn file(&self) -> Result<&Arc<ShardFile>, Error> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        // A shared handle always has its file, so the call on it returns above.
        let shared_handle = self.open(OpenedBy::Client)?;
        let file = Arc::clone(shared_handle.file()?);
        drop(shared_handle);
        Ok(self.file.get_or_init(|| file))
    }

    /// The shared handle. If the file is closed, another thread opens it.
    pub(crate) async fn opened(&self) -> Result<Arc<Self>, Error> {
        if let Some(open) = self.if_open() {
            return Ok(open);
        }
        let shard = self.clone_without_file();
        blocking::run(move || shard.open(OpenedBy::Client)).await.unwrap_or(Err(Error::Closed))
    }

    /// The shared handle, if the file is open now.
    pub(crate) fn if_open(&self) -> Option<Arc<Self>> {
        self.context().open_files.get(self.id())
    }

    pub(in crate::store) fn is_open(&self) -> bool {
        self.context().open_files.has(self.id())
    }

    /// Whether the file that this handle holds has been closed anyway.
    pub(crate) fn is_closed(&self) -> bool {
        self.context().is_closed() || self.file.get().is_some_and(|file| file.check_open().is_err())
    }

    /// Called on the shared handle: whether any caller holds its file. While [`OpenFiles`] is write-locked, a false result stays valid.
    pub(in crate::store) fn is_held(self: &Arc<Self>) -> bool {
        let is_shared = Arc::strong_count(self) > 1;
        // Check the handle's count before the file's. `Shard::file` clones the file before it drops its clone of this handle, so in
        // this order at least one of the counts shows it.
        fence(Ordering::Acquire);
        is_shared || self.file.get().is_some_and(|file| Arc::strong_count(file) > 1)
    }

    /// The shared handle. Opens the file if need be. Blocking.
    pub(in crate::store) fn open(&self, opener: OpenedBy) -> Result<Arc<Self>, Error> {
        for _ in 0..OPEN_TRIES_MAX {
            if let Some(open) = self.try_open(opener)? {
                return Ok(open);
            }
            if !self.context().open_files.flush_lru() {
                break;
            }
        }
        let max = self.config().open_shards_max;
        Err(Rejection::Busy(format!("all {max} shards that may be open are in use; try again")).into())
    }

    /// `None` if no more files may be open and none of them can be closed.
    fn try_open(&self, opener: OpenedBy) -> Result<Option<Arc<Self>>, Error> {
        let context = self.context();
        if opener == OpenedBy::Client {
            context.check_open()?;
        }
        self.touch();
        if let Some(open) = self.if_open() {
            return Ok(Some(open));
        }
        let _open_close_lock = self.state.open_close_lock.lock();
        if let Some(open) = self.if_open() {
            return Ok(Some(open));
        }
        self.check_not_poisoned()?;
        if !context.open_files.reserve(opener) {
            return Ok(None);
        }
        let file = ShardFile::open(self).map_err(|error| {
            context.open_files.release();
            self.on_failed_open(error, opener)
        })?;
        let open = Arc::new(Self { file: Arc::new(file).into(), ..self.clone_without_file() });
        context.open_files.shards.write().insert(self.id().clone(), Arc::clone(&open));
        if opener == OpenedBy::Client && context.is_closed() {
            // The store closed meanwhile and may not have seen this one.
            self.force_close_file(CloseMode::Sync)?;
            return Err(Error::Closed);
        }
        Ok(Some(open))
    }

    fn on_failed_open(&self, error: Error, opener: OpenedBy) -> Error {
        match FileFault::of(&*self.config().disk, &error) {
            FileFault::Full if opener == OpenedBy::Client => {
                self.context().disk_budget.on_request_hit_full_disk();
                Rejection::DiskFull(error.to_string()).into()
            }
            // Poison the shard now, so that its file is replaced. Otherwise reads would fail until a round detects the failure.
            FileFault::Fatal if self.context().expected_files.has(self.id()) => {
                self.poison(&error);
                error
            }
            _ => error,
        }
    }

    /// Flushes the shard, removes it from the open files, and syncs and closes its file. The work runs on a blocking
    /// thread.
    pub async fn close(&self) -> Result<(), Error> {
        if self.is_closed() {
            return Ok(());
        }
        let shard = self.clone_with_file();
        let closed = blocking::run(move || {
            let flushed = shard.flush();
            let _open_close_lock = shard.state.open_close_lock.lock();
            flushed.and(shard.close_file(CloseMode::Sync, |_| !shard.is_closed()))
        });
        closed.await.unwrap_or(Err(Error::Closed))
    }

    /// Closes the file unless it is held or frames wait for it. The caller holds `open_close_lock`.
    pub(in crate::store) fn close_if_idle(&self, mode: CloseMode) {
        if let Err(error) = self.close_file(mode, |open| !open.is_held() && self.state.overlay.is_empty()) {
            tracing::error!(shard = %self.id(), %error, "closing an idle shard failed");
        }
    }

    /// Closes the file even if it is held. The caller holds `open_close_lock`.
    pub(in crate::store) fn force_close_file(&self, mode: CloseMode) -> Result<(), Error> {
        self.close_file(mode, |_| true)
    }

    /// Closes the file if `may_close` returns true for its shared handle. No handle can acquire the file during that check. The caller
    /// holds `open_close_lock`.
    pub(in crate::store) fn close_file(
        &self,
        mode: CloseMode,
        may_close: impl Fn(&Arc<Self>) -> bool,
    ) -> Result<(), Error> {
        let Some(file) = self.take_file(may_close) else { return Ok(()) };
        let closed = self.check_fatal(file.close(mode)).map(|log| *self.state.leftover_wal.lock() = log);
        self.state.overlay.key_filter.clear();
        self.context().open_files.release();
        closed
    }

    /// Closes a file that failed, without a write to it. The caller holds `open_close_lock`.
    pub(in crate::store) fn abandon_file(&self) {
        if let Some(file) = self.take_file(|_| true) {
            file.abandon();
            self.state.overlay.key_filter.clear();
            self.context().open_files.release();
        }
    }

    /// Removes the file from the open files, if `may_close` allows it.
    fn take_file(&self, may_close: impl Fn(&Arc<Self>) -> bool) -> Option<Arc<ShardFile>> {
        let mut open = self.context().open_files.shards.write();
        if !open.get(self.id()).is_some_and(may_close) {
            return None;
        }
        open.remove(self.id())?.file.get().cloned()
    }
}
