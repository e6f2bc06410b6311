//! A shard's in-memory state, which is kept whether or not its file is open: its overlay, GC floor, unsettled keys and failures.
//!
//! A healthy shard is in none of these states:
//!
//! | state | meaning | it ends when |
//! | --- | --- | --- |
//! | *stuck* | Committed frames cannot be written to the file for now. | a retry works |
//! | *poisoned* | The file has had a fatal error, which every later use returns. | the file has been replaced |
//! | *being replaced* | The poisoned file is being set aside, and new frames are dropped. | the file has been replaced |
//! | *restoring* | The other replicas are sending back the rows of a lost file. | all rows are back |
//! | *inconsistent* | This node's copy may hold only part of a transaction. | repair has fetched the rest |
//!
//! A stuck shard either *waits for space* on a full disk, or is *stalled* by something else, such as another program's lock.
//!
//! A key is *unsettled* while local reads of it are refused, because its row may be outdated. The driver marks a key whose last write
//! before a restart is undecided, and removes the mark once it knows the outcome. While a shard is restoring or has a
//! [`ReadBarrier`], all its keys are unsettled.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use outrigger_protocol::store::old_rows::ShardFileId;
use parking_lot::Mutex;

use super::Shard;
use super::context::StoreContext;
use super::flag::WaitableFlag;
use super::pages::PageState;
use super::portable_scan::FileTag;
use super::recent_changes::RecentChanges;
use super::transfer::TransferState;
use crate::store::memory::cache::CacheGeneration;
use crate::store::memory::overlay::{Overlay, PendingFrame, Visibility};
use crate::store::sqlite::queries::KeyRange;
use crate::store::sqlite::writer::{FileFault, LeftoverWal};
use crate::store::{Error, Rejection};
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, Key, ShardId};

/// How many times a reader tries to find the copy consistent, and how long each try waits.
const CONSISTENT_TRIES_MAX: usize = 20;
const CONSISTENT_WAIT_MAX: Duration = Duration::from_millis(50);

pub(in crate::store) struct ShardState {
    pub(super) id: ShardId,
    pub(super) path: PathBuf,
    pub(in crate::store) context: Arc<StoreContext>,
    pub(in crate::store) overlay: Overlay,
    pub(super) recent: Mutex<RecentChanges>,
    pub(super) transfer: TransferState,
    /// A snapshot has dropped that index from the file. Changed under the writer, or as the file is opened.
    pub(super) lacks_expiry_index: AtomicBool,
    /// The GC floor: a missing row counts as deleted at this ballot. It is raised before the rows that it covers leave the file.
    /// Zero if the file has never been opened.
    gc_floor: AtomicI64,
    /// Clients' values up to this version count as deleted (`flushed.rs`). Zero without a flush.
    pub(super) flush_version: AtomicI64,
    /// The cache generation of the rows that are remembered without a copy, and the highest GC floor that a replica has reported.
    pub(super) remote_generation: CacheGeneration,
    pub(super) remote_gc_floor: AtomicI64,
    pub(super) last_remote_write: AtomicI64,
    /// The highest version among the frames since it was loaded. Changed under the overlay's lock.
    pub(super) last_frame_version: AtomicI64,
    unsettled: Mutex<Unsettled>,
    /// The number of entries in `unsettled`, so that reads can skip its lock while there are none.
    unsettled_count: AtomicUsize,
    /// Set while the copy may hold only part of a transaction. See `inconsistency.rs`.
    pub(in crate::store) inconsistent: WaitableFlag,
    /// What is tracked about the pages of the shard's large collections (`pages.rs`).
    pub(super) pages: PageState,
    /// A random tag that tells this file's row numbers from those of other files (`portable_scan.rs`).
    pub(super) file_tag: FileTag,
    /// When a value with a time to live was last committed, by the monotonic clock.
    pub(super) last_ttl_commit: Mutex<Option<Duration>>,
    /// Only its reference count matters. The open file holds a reference, and so does each closed one that is still being read.
    pub(in crate::store) file_users: Arc<()>,
    /// See [`Shard::file_id`].
    file_id: AtomicU64,
    /// New frames are dropped: the file has failed, and its rows are fetched from other replicas once there is a new
    /// one.
    pub(in crate::store) is_being_replaced: AtomicBool,
    /// SQLite's write-ahead log, if it was left beside the file when it was closed. Changed only under `open_close_lock`.
    pub(in crate::store) leftover_wal: Mutex<LeftoverWal>,
    /// Serializes opening, closing and discarding the file.
    pub(in crate::store) open_close_lock: Mutex<()>,
    /// The shard is in the apply queue, or an applier is serving it.
    pub(in crate::store) is_queued: AtomicBool,
    /// When an applier last considered letting frames gather, and how many entries had been added to the overlay by then.
    pub(super) last_gathering_check: Mutex<(Duration, u64)>,
    /// The size of the free SQLite pages that stay in the file and that writes can reuse, as last measured.
    pub(in crate::store) reusable_bytes: AtomicU64,
    /// In nanoseconds on the monotonic clock.
    last_used: AtomicU64,
    is_poisoned: AtomicBool,
    /// The error that poisoned the shard.
    poison: Mutex<Option<Error>>,
    /// Set while the shard is stuck.
    stuck: Mutex<Option<Stuck>>,
}

/// What local reads have to wait for.
#[derive(Debug, Default)]
struct Unsettled {
    keys: BTreeSet<Key>,
    /// The shard is restoring, so reads of all keys have to wait. See `lost_files.rs`.
    is_restoring: bool,
    /// How many [`ReadBarrier`]s there are.
    barriers: usize,
}

impl Unsettled {
    fn covers_all_keys(&self) -> bool {
        self.is_restoring || self.barriers > 0
    }
}

/// Local reads of its shard are [`Error::Unsettled`] for as long as it lives.
#[derive(Debug)]
pub(crate) struct ReadBarrier(Shard);

impl ReadBarrier {
    pub(in crate::store) fn new(shard: Shard) -> Self {
        shard.change_unsettled(|unsettled| unsettled.barriers += 1);
        Self(shard)
    }
}

impl Drop for ReadBarrier {
    fn drop(&mut self) {
        self.0.change_unsettled(|unsettled| unsettled.barriers -= 1);
    }
}

/// Why a shard's frames wait.
#[derive(Debug, Clone)]
pub(in crate::store) struct Stuck {
    pub(in crate::store) is_disk_full: bool,
    pub(in crate::store) why: String,
}

impl From<Stuck> for Error {
    fn from(Stuck { is_disk_full: is_full, why }: Stuck) -> Self {
        Self::Rejected(if is_full { Rejection::DiskFull(why) } else { Rejection::Busy(why) })
    }
}

impl ShardState {
    pub(in crate::store) fn new(id: ShardId, context: Arc<StoreContext>, has_file: bool) -> Self {
        Self {
            path: context.shard_path(&id),
            flush_version: AtomicI64::new(context.flush_version(&id).0),
            id,
            gc_floor: AtomicI64::default(),
            remote_generation: context.cache.new_generation(),
            remote_gc_floor: AtomicI64::default(),
            last_remote_write: AtomicI64::default(),
            last_frame_version: AtomicI64::default(),
            overlay: Overlay::new(Arc::clone(&context.backlog), Arc::clone(&context.cache), !has_file),
            context,
            recent: Mutex::default(),
            transfer: TransferState::default(),
            lacks_expiry_index: AtomicBool::new(false),
            unsettled: Mutex::default(),
            unsettled_count: AtomicUsize::new(0),
            inconsistent: WaitableFlag::default(),
            pages: PageState::default(),
            file_tag: FileTag::new(),
            last_ttl_commit: Mutex::default(),
            file_users: Arc::default(),
            file_id: AtomicU64::new(rand::random()),
            leftover_wal: Mutex::default(),
            open_close_lock: Mutex::default(),
            is_queued: AtomicBool::new(false),
            last_gathering_check: Mutex::default(),
            reusable_bytes: AtomicU64::new(0),
            last_used: AtomicU64::new(0),
            is_poisoned: AtomicBool::new(false),
            poison: Mutex::default(),
            is_being_replaced: AtomicBool::new(false),
            stuck: Mutex::default(),
        }
    }
}

impl Shard {
    /// Retries `read` until it runs while the copy is consistent. `read` returns `None` if the copy was not. Blocking.
    pub(super) fn retry_until_consistent<T>(
        &self,
        mut read: impl FnMut() -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        for _ in 0..CONSISTENT_TRIES_MAX {
            // Wait for the flag to clear, except in a simulation, whose only thread must not block.
            if !crate::blocking::is_inline() {
                self.state.inconsistent.wait_until_clear(CONSISTENT_WAIT_MAX);
            }
            if !self.state.inconsistent.is_set()
                && let Some(found) = read()?
            {
                return Ok(found);
            }
        }
        Err(Rejection::inconsistent(&self.state.id).into())
    }

    /// How many openings of the file may still have connections: the current one, and each closed one that is still being read.
    pub(in crate::store) fn connected_file_count(&self) -> usize {
        // One reference is the state's own.
        Arc::strong_count(&self.state.file_users) - 1
    }

    /// Whether any connection to the file may be open.
    pub(in crate::store) fn has_open_file(&self) -> bool {
        self.connected_file_count() > 0
    }

    /// Records that the shard is used now, which delays its eviction.
    pub(in crate::store) fn touch(&self) {
        let now = self.context().clock.monotonic();
        self.state.last_used.fetch_max(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(in crate::store) fn last_used(&self) -> Duration {
        Duration::from_nanos(self.state.last_used.load(Ordering::Relaxed))
    }

    /// The GC floor: a missing row counts as deleted at this ballot, and tombstones up to it may be gone.
    #[must_use]
    pub fn gc_floor(&self) -> Ballot {
        Ballot(self.state.gc_floor.load(Ordering::SeqCst))
    }

    /// Raises the GC floor that readers see.
    pub(super) fn publish_gc_floor(&self, floor: Ballot) {
        self.state.gc_floor.fetch_max(floor.0, Ordering::SeqCst);
    }

    /// Sets the GC floor that readers see to that of the file, even if that is lower.
    pub(super) fn reset_gc_floor(&self, floor: Ballot) {
        self.state.gc_floor.store(floor.0, Ordering::SeqCst);
    }

    /// Adopts the GC floor of a file that has just been opened, and notes whether the file is empty.
    pub(super) fn file_opened(&self, gc_floor: Ballot, is_empty: bool) {
        self.reset_gc_floor(gc_floor);
        self.state.overlay.file_opened(is_empty);
        self.state.recent.lock().base = None;
    }

    /// A random number that changes when the file is discarded or replaced, and when the shard is loaded anew.
    pub(crate) fn file_id(&self) -> ShardFileId {
        ShardFileId(self.state.file_id.load(Ordering::SeqCst))
    }

    /// Call this before the file's rows go.
    pub(in crate::store) fn renew_file_id(&self) {
        self.state.file_id.fetch_add(1, Ordering::SeqCst);
        self.state.recent.lock().old_rows.on_file_gone();
    }

    /// Resets the state after the file was discarded, so that the next file starts fresh.
    pub(in crate::store) fn file_gone(&self) {
        self.state.gc_floor.store(0, Ordering::SeqCst);
        *self.state.leftover_wal.lock() = LeftoverWal::None;
        self.state.reusable_bytes.store(0, Ordering::Relaxed);
        self.state.pages.reset();
        self.state.file_tag.renew();
        self.state.overlay.file_gone();
        self.state.recent.lock().forget();
    }

    /// The key's committed row and the GC floor, if the overlay or the row cache has the row. `None` if the file would have to be read.
    pub(crate) fn committed_in_memory(&self, key: &Key) -> Option<Stored> {
        // Where a normal read would query the file, this one fails with `CacheMiss`.
        struct CacheMiss;
        // `pending` is the key's frame in the overlay, if any. `file_version` is not a row's version: it identifies the state of the file
        // at this lookup, which a cached row has to match.
        let (pending, file_version) = self.state.overlay.lookup(Visibility::Committed, key);
        let file_row = || self.state.overlay.cached_row(file_version, key).or_read(|| Err(CacheMiss));
        let row = match pending {
            Some(pending) => self.newest_of(&pending, file_row),
            None => file_row(),
        };
        // Read the row first: if it was garbage-collected, the floor that removed it is visible by then.
        row.ok().map(|row| Stored { row, floor: self.gc_floor() })
    }

    /// The newer of a pending frame and the file's row, which `file_row` returns.
    pub(super) fn newest_of<E>(
        &self,
        pending: &PendingFrame,
        file_row: impl FnOnce() -> Result<Option<StoredRow>, E>,
    ) -> Result<Option<StoredRow>, E> {
        // The frame remembers that it was found newer than the file's row, which saves reading that again.
        if pending.is_newer_than_file() {
            return Ok(Some(pending.to_stored()));
        }
        let file_row = file_row()?;
        if pending.supersedes(file_row.as_ref(), self.gc_floor()) {
            pending.set_newer_than_file(true);
            return Ok(Some(pending.to_stored()));
        }
        Ok(file_row)
    }

    /// Marks the shard as poisoned. Keeps the first error, and wakes the callers that wait for the shard.
    pub(in crate::store) fn poison(&self, error: &Error) {
        let mut poison = self.state.poison.lock();
        if poison.is_none() {
            tracing::error!(shard = %self.state.id, %error, "the shard failed and is given up");
            *poison = Some(error.clone());
            self.state.is_poisoned.store(true, Ordering::Release);
        }
        drop(poison);
        self.state.overlay.wake();
    }

    /// Poisons the shard if the error leaves the contents of the disk unknown.
    pub(in crate::store) fn poison_if_fatal(&self, error: &Error) {
        if FileFault::of(&*self.config().disk, error) == FileFault::Fatal {
            self.poison(error);
        }
    }

    /// Passes on the result of an operation on the file. A fatal error poisons the shard, so that the file is not used
    /// again.
    pub(super) fn check_fatal<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(error @ (Error::Sqlite { .. } | Error::Io { .. })) = &result {
            self.poison_if_fatal(error);
        }
        result
    }

    /// Clears all failure flags, because a new file takes the place of the one that failed. The caller holds `open_close_lock`.
    pub(in crate::store) fn clear_failure(&self) {
        *self.state.poison.lock() = None;
        self.state.is_poisoned.store(false, Ordering::Release);
        self.set_stuck(None);
        self.state.is_being_replaced.store(false, Ordering::Release);
    }

    /// Fails with the first error that poisoned this shard, if any.
    pub(in crate::store) fn check_not_poisoned(&self) -> Result<(), Error> {
        if !self.is_poisoned() {
            return Ok(());
        }
        self.state.poison.lock().clone().map_or(Ok(()), Err)
    }

    pub(in crate::store) fn is_poisoned(&self) -> bool {
        self.state.is_poisoned.load(Ordering::Acquire)
    }

    pub(super) fn set_stuck(&self, stuck: Option<Stuck>) {
        let is_stuck = stuck.is_some();
        *self.state.stuck.lock() = stuck;
        if is_stuck {
            self.state.overlay.wake();
        }
    }

    pub(in crate::store) fn stuck_reason(&self) -> Option<Stuck> {
        self.state.stuck.lock().clone()
    }

    /// Fails if the shard's frames cannot reach the file now, so that callers do not wait for that.
    pub(in crate::store) fn check_can_apply_frames(&self) -> Result<(), Error> {
        self.check_not_poisoned()?;
        self.stuck_reason().map_or(Ok(()), |stuck| Err(stuck.into()))
    }

    /// Whether the shard's frames are stuck for another reason than a full disk. See `health.rs`.
    pub(in crate::store) fn is_stalled(&self) -> bool {
        self.state.stuck.lock().as_ref().is_some_and(|stuck| !stuck.is_disk_full)
    }

    /// Whether the shard's rows are being refetched from other replicas after its file failed.
    pub(in crate::store) fn is_restoring(&self) -> bool {
        self.state.unsettled.lock().is_restoring
    }

    /// Whether the shard's frames wait for disk space.
    pub(in crate::store) fn waits_for_space(&self) -> bool {
        self.state.stuck.lock().as_ref().is_some_and(|stuck| stuck.is_disk_full) && !self.is_poisoned()
    }

    pub(in crate::store) fn has_unsettled_keys(&self) -> bool {
        !self.state.unsettled.lock().keys.is_empty()
    }

    /// Whether the copy may lack a write that this node has acknowledged before its restart. That of a remote shard does not count.
    pub(in crate::store) fn may_lack_own_write(&self) -> bool {
        let has_barrier = || self.state.unsettled.lock().barriers > 0;
        self.has_unsettled_keys() || (has_barrier() && !self.context().feed.is_remote(self.id()))
    }

    /// From now on a local read of these keys, or of a range with one of them, is [`Error::Unsettled`].
    pub fn mark_unsettled(&self, keys: impl IntoIterator<Item = Key>) {
        self.change_unsettled(|unsettled| unsettled.keys.extend(keys));
    }

    pub(in crate::store) fn set_restoring(&self, is_restoring: bool) {
        self.change_unsettled(|unsettled| unsettled.is_restoring = is_restoring);
    }

    fn change_unsettled(&self, change: impl FnOnce(&mut Unsettled)) {
        let mut unsettled = self.state.unsettled.lock();
        change(&mut unsettled);
        let count = unsettled.keys.len() + usize::from(unsettled.covers_all_keys());
        self.state.unsettled_count.store(count, Ordering::Release);
    }

    /// Allows local reads of the key again.
    pub fn mark_settled(&self, key: &Key) {
        if self.state.unsettled_count.load(Ordering::Acquire) == 0 {
            return;
        }
        self.change_unsettled(|unsettled| {
            unsettled.keys.remove(key);
        });
    }

    pub(super) fn is_settled(&self, key: &Key) -> bool {
        self.state.unsettled_count.load(Ordering::Acquire) == 0 || {
            let unsettled = self.state.unsettled.lock();
            !unsettled.covers_all_keys() && !unsettled.keys.contains(key)
        }
    }

    /// Whether no key of `range`, up to `last` if that is given, is unsettled.
    pub(super) fn is_range_settled(&self, range: &KeyRange, last: Option<&Key>) -> bool {
        if self.state.unsettled_count.load(Ordering::Acquire) == 0 {
            return true;
        }
        let unsettled = self.state.unsettled.lock();
        if unsettled.covers_all_keys() {
            return false;
        }
        let from_start = (Bound::Included(range.start.as_str()), Bound::Unbounded);
        let Some(first_unsettled) = unsettled.keys.range::<str, _>(from_start).next() else { return true };
        let is_past_range = range.end.as_ref().is_some_and(|end| first_unsettled.as_str() >= end.as_str());
        is_past_range || last.is_some_and(|last| first_unsettled > last)
    }

    /// Whether memory holds rows that the file does not: committed frames, or local writes.
    pub(in crate::store) fn has_unwritten(&self) -> bool {
        !self.state.overlay.is_empty() || self.state.overlay.has_local_writes()
    }

    /// Whether the shard has unwritten rows or unsettled keys. A [`ReadBarrier`] does not count, since it waits for no write.
    pub(in crate::store) fn has_pending(&self) -> bool {
        let may_be_unsettled = self.state.unsettled_count.load(Ordering::Acquire) > 0;
        self.has_unwritten() || (may_be_unsettled && (self.has_unsettled_keys() || self.is_restoring()))
    }

    /// Whether the in-memory state of a closed shard can be dropped without losing anything.
    pub(in crate::store) fn can_unload(&self) -> bool {
        !self.has_pending()
            && !self.is_poisoned()
            && *self.state.leftover_wal.lock() == LeftoverWal::None
            && !self.state.is_queued.load(Ordering::Acquire)
    }
}
