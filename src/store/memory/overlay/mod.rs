//! The *overlay*, a shard's write buffer: committed frames that are not in the shard file yet. Every read checks it before the file.
//!
//! ```text
//!  on_commit --insert--> slots (by key, newest frame) --take, first come first served--> applier --COMMIT--> file
//!                          ^ reads                                                          |
//!                          +------------------- finish: removed unless replaced since ------+
//! ```
//!
//! - A *batch* is the frames that the applier takes at once. It is *in flight* until it is finished or put back.
//! - Every frame gets a *number* as it arrives. A key's slot remembers the number of its first frame that is not in the file yet. So
//!   "everything up to number n is in the file" is one comparison, however often keys are rewritten meanwhile.
//! - Frames that have been written move to the [`RowCache`], which reads check next (`cached_rows.rs`). A shard's entries there are tagged
//!   with a *cache generation*. Taking a new generation invalidates them all.
//! - A *local write* is one that this node accepted without a quorum. Its clients see it until its version or a higher one is committed.
//!   It is never applied to the file, and the protocol does not see it.

mod cached_rows;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::backlog::{ApplyBacklog, UrgentApply};
use super::cache::{CacheGeneration, RowCache};
use crate::store::Frame;
use crate::store::StoredRow;
use crate::store::digest::Sum;
use crate::store::update::Op;
use crate::types::{Ballot, Key, KeyMap};

/// What a frame costs in memory beside its key and value, roughly.
const FRAME_OVERHEAD_BYTES: u64 = 160;

/// One frame that waits for its file.
#[derive(Debug)]
pub(crate) struct PendingFrame {
    pub(crate) op: Op,
    pub(crate) upd: Ballot,
    pub(crate) ballot: Ballot,
    /// Set by the first read or write that compares this frame with the file's row and finds it newer, which saves later ones that
    /// comparison. It stays true for as long as the frame is in its slot.
    is_newer_than_file: AtomicBool,
}

impl PendingFrame {
    /// A frame that has not been compared with the file's row yet.
    pub(crate) fn new(op: Op, upd: Ballot, ballot: Ballot) -> Self {
        Self { op, upd, ballot, is_newer_than_file: AtomicBool::new(false) }
    }

    pub(crate) fn to_stored(&self) -> StoredRow {
        StoredRow { op: self.op.clone(), upd: self.upd, ballot: self.ballot }
    }

    /// Whether this frame replaces the stored row: it needs a higher ballot, and a version that is not lower. If no row
    /// is stored, everything up to the GC floor counts as deleted.
    pub(crate) fn supersedes(&self, stored: Option<&StoredRow>, gc_floor: Ballot) -> bool {
        match stored {
            Some(row) => self.ballot > row.ballot && self.upd >= row.upd,
            None => self.ballot > gc_floor,
        }
    }

    /// The frame's change to the shard's digest, the checksum that peers compare. `None` if it does not replace the stored row.
    pub(crate) fn digest_change(&self, key: &Key, stored: Option<&StoredRow>, gc_floor: Ballot) -> Option<Sum> {
        let sum = || Sum::above(gc_floor, key.as_str(), self.upd, self.op != Op::Del);
        self.supersedes(stored, gc_floor).then(|| sum().minus(Sum::of_stored(gc_floor, key.as_str(), stored)))
    }

    pub(crate) fn is_newer_than_file(&self) -> bool {
        self.is_newer_than_file.load(Ordering::Relaxed)
    }

    pub(crate) fn set_newer_than_file(&self, is_newer: bool) {
        self.is_newer_than_file.store(is_newer, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct KeySlot {
    pending: Arc<PendingFrame>,
    /// Number of the first frame of this key that is not in the file.
    since: u64,
    /// The frame is part of the batch that an applier is writing.
    in_flight: bool,
}

#[derive(Debug)]
struct Slots {
    by_key: KeyMap<Key, KeySlot>,
    /// The keys of `by_key`, for lists.
    in_order: BTreeSet<Key>,
    /// The slots that are not in flight, ordered by `since`. An entry whose number no longer matches its slot is stale.
    waiting: VecDeque<(u64, Key)>,
    /// The lowest `since` of the batch in flight.
    in_flight: Option<u64>,
    /// Number of the last batch taken.
    batch: u64,
    /// Number of the last frame that arrived here.
    last: u64,
    file_version: FileVersion,
    /// Uncommitted local writes. Each has a version above everything committed for its key.
    local_writes: BTreeMap<Key, Arc<PendingFrame>>,
}

/// Identifies the state of the file. It changes when a batch is finished, and when the rows may have changed in any other way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileVersion {
    /// The number of batches written to the file. While this is unchanged, no frame has left the overlay.
    batches_written: u64,
    cache_generation: CacheGeneration,
    /// The file held no rows, or there was none.
    is_empty: bool,
}

impl Slots {
    fn new(cache_generation: CacheGeneration, is_empty: bool) -> Self {
        Self {
            by_key: KeyMap::default(),
            in_order: BTreeSet::new(),
            waiting: VecDeque::new(),
            in_flight: None,
            batch: 0,
            last: 0,
            file_version: FileVersion { batches_written: 0, cache_generation, is_empty },
            local_writes: BTreeMap::new(),
        }
    }

    /// Invalidates what is cached of the file.
    fn invalidate_cache(&mut self, cache: &RowCache) {
        (self.file_version.cache_generation, self.file_version.is_empty) = (cache.new_generation(), false);
    }

    /// Drops the outdated entries at the front of `waiting`.
    fn drop_stale(&mut self) {
        while let Some((since, key)) = self.waiting.front() {
            if self.by_key.get(key).is_some_and(|slot| slot.since == *since && !slot.in_flight) {
                return;
            }
            self.waiting.pop_front();
        }
    }

    /// The lowest number of a frame that is not in the file; `u64::MAX` if there is none.
    fn oldest_unapplied(&mut self) -> u64 {
        self.drop_stale();
        let waiting = self.waiting.front().map_or(u64::MAX, |(since, _)| *since);
        waiting.min(self.in_flight.unwrap_or(u64::MAX))
    }
}

/// Frames taken for one transaction.
#[derive(Debug)]
pub(crate) struct FrameBatch {
    /// Rises from batch to batch of a shard, across restarts too.
    pub(crate) number: u64,
    pub(crate) frames: Vec<(Key, Arc<PendingFrame>)>,
    /// The `since` of each frame's slot, to restore if the batch fails.
    since: Vec<u64>,
    cache_generation: CacheGeneration,
}

/// Which rows a read can see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// A client's view, which includes uncommitted local writes.
    Client,
    /// The protocol's view: committed rows only.
    Protocol,
}

/// A copy of the frames in a range of keys, all taken at one moment.
#[derive(Debug)]
pub(crate) struct OverlayCopy {
    pub(crate) frames: Vec<(Key, Arc<PendingFrame>)>,
    /// False if the range continues after the last frame.
    pub(crate) complete: bool,
    /// The last batch taken so far. A snapshot of the file that holds no later batch is consistent with this copy.
    pub(crate) batch: u64,
}

/// The overlay of one shard.
#[derive(Debug)]
pub(crate) struct Overlay {
    slots: Mutex<Slots>,
    /// Notified by `wake`, as when a batch has reached the file. Threads wait on this, and tasks on `progress_async`.
    progress: Condvar,
    progress_async: Notify,
    backlog: Arc<ApplyBacklog>,
    cache: Arc<RowCache>,
}

fn memory_bytes(key: &Key, op: &Op) -> u64 {
    FRAME_OVERHEAD_BYTES + u64::try_from(key.as_str().len() + op.weight()).unwrap_or(u64::MAX / 2)
}

impl Overlay {
    /// The overlay of a file that `is_empty`, as far as is known.
    pub(crate) fn new(backlog: Arc<ApplyBacklog>, cache: Arc<RowCache>, is_empty: bool) -> Self {
        let slots = Mutex::new(Slots::new(cache.new_generation(), is_empty));
        Self { slots, progress: Condvar::new(), progress_async: Notify::new(), backlog, cache }
    }

    /// Atomically inserts frames that were committed together, except where the key's slot is at least as new. Calls `under_lock`
    /// under the lock for each inserted frame, with its index. Returns true if the applier has new work.
    pub(crate) fn insert(&self, frames: &[Frame], mut under_lock: impl FnMut(usize, &Frame)) -> bool {
        let mut slots = self.slots.lock();
        let mut has_inserted = false;
        for (index, frame) in frames.iter().enumerate() {
            if self.insert_one(&mut slots, frame) {
                under_lock(index, frame);
                has_inserted = true;
            }
        }
        has_inserted
    }

    /// Puts a frame into its key's slot, and ends a local write that it supersedes. Returns false if the slot has something as new.
    fn insert_one(&self, slots: &mut Slots, frame: &Frame) -> bool {
        let pending = |is_newer| PendingFrame {
            op: frame.op.clone(),
            upd: frame.upd,
            ballot: frame.ballot,
            is_newer_than_file: AtomicBool::new(is_newer),
        };
        let number = self.backlog.arrived.fetch_add(1, Ordering::SeqCst) + 1;
        if slots.local_writes.get(&frame.key).is_some_and(|local| local.upd <= frame.upd) {
            slots.local_writes.remove(&frame.key);
        }
        let slots_added = if let Some(slot) = slots.by_key.get_mut(&frame.key) {
            if frame.ballot <= slot.pending.ballot {
                return false;
            }
            if frame.upd < slot.pending.upd {
                tracing::warn!(shard = %frame.shard, "a later round carries an earlier version: left out");
                return false;
            }
            self.backlog.bytes.fetch_sub(memory_bytes(&frame.key, &slot.pending.op), Ordering::Relaxed);
            slot.pending = Arc::new(pending(slot.pending.is_newer_than_file()));
            // The batch in flight writes only the old frame, so the new one queues for a later batch.
            if slot.in_flight {
                slot.in_flight = false;
                slot.since = number;
                slots.waiting.push_back((number, frame.key.clone()));
            }
            0
        } else {
            let slot = KeySlot { pending: Arc::new(pending(false)), since: number, in_flight: false };
            slots.by_key.insert(frame.key.clone(), slot);
            slots.in_order.insert(frame.key.clone());
            slots.waiting.push_back((number, frame.key.clone()));
            1
        };
        slots.last = number;
        self.backlog.add(slots_added, memory_bytes(&frame.key, &frame.op));
        true
    }

    /// Makes a local write visible to clients, and calls `under_lock` under the lock. Its version must be above everything in the
    /// file. Returns false if the overlay has something as new.
    pub(crate) fn add_local_write(&self, key: &Key, op: Op, upd: Ballot, under_lock: impl FnOnce()) -> bool {
        let mut slots = self.slots.lock();
        let committed = slots.by_key.get(key).map(|slot| slot.pending.upd);
        if committed.max(slots.local_writes.get(key).map(|local| local.upd)).is_some_and(|newest| newest >= upd) {
            return false;
        }
        let pending = PendingFrame { op, upd, ballot: upd, is_newer_than_file: AtomicBool::new(true) };
        slots.local_writes.insert(key.clone(), Arc::new(pending));
        under_lock();
        true
    }

    /// Hides the key's local write if it still has version `upd`, and calls `under_lock` under the lock.
    pub(crate) fn remove_local_write(&self, key: &Key, upd: Ballot, under_lock: impl FnOnce()) {
        let mut slots = self.slots.lock();
        if slots.local_writes.get(key).is_some_and(|local| local.upd == upd) {
            slots.local_writes.remove(key);
            under_lock();
        }
    }

    /// The version of the key's visible local write, if there is one.
    pub(crate) fn local_write_version(&self, key: &Key) -> Option<Ballot> {
        self.slots.lock().local_writes.get(key).map(|local| local.upd)
    }

    /// Whether any local write is visible.
    pub(crate) fn has_local_writes(&self) -> bool {
        !self.slots.lock().local_writes.is_empty()
    }

    pub(crate) fn get(&self, visibility: Visibility, key: &Key) -> Option<Arc<PendingFrame>> {
        self.lookup(visibility, key).0
    }

    pub(crate) fn file_version(&self) -> FileVersion {
        self.slots.lock().file_version
    }

    /// The key's frame, and the file's version at the time of this lookup.
    pub(crate) fn lookup(&self, visibility: Visibility, key: &Key) -> (Option<Arc<PendingFrame>>, FileVersion) {
        let slots = self.slots.lock();
        let local = slots.local_writes.get(key).filter(|_| visibility == Visibility::Client);
        let visible = local.or_else(|| slots.by_key.get(key).map(|slot| &slot.pending));
        (visible.map(Arc::clone), slots.file_version)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.lock().by_key.is_empty()
    }

    /// Whether a batch is on its way into the file.
    pub(crate) fn is_being_written(&self) -> bool {
        self.slots.lock().in_flight.is_some()
    }

    /// Copies at most `limit` frames from `start` on and before `end`, in key order; calls `under_lock` under the same lock.
    pub(crate) fn copy_range(
        &self,
        visibility: Visibility,
        start: &str,
        end: Option<&str>,
        limit: usize,
        under_lock: impl FnOnce(),
    ) -> OverlayCopy {
        let slots = self.slots.lock();
        under_lock();
        if end.is_some_and(|end| end <= start) {
            return OverlayCopy { frames: Vec::new(), complete: true, batch: slots.batch };
        }
        let bounds = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
        let keys = slots.in_order.range::<str, _>(bounds);
        let mut committed = keys.filter_map(|key| Some((key, &slots.by_key.get(key)?.pending))).peekable();
        let visible_local = (visibility == Visibility::Client).then(|| slots.local_writes.range::<str, _>(bounds));
        let mut local = visible_local.into_iter().flatten().peekable();
        // Merges committed frames and local writes in key order. For the same key, the local write wins.
        let mut next = || match (committed.peek(), local.peek()) {
            (Some((key, _)), Some((local_key, _))) if key < local_key => committed.next(),
            (Some((key, _)), Some((local_key, _))) if key == local_key => committed.next().and(local.next()),
            (Some(_), None) => committed.next(),
            (_, _) => local.next(),
        };
        let mut frames = Vec::new();
        while frames.len() < limit
            && let Some((key, pending)) = next()
        {
            frames.push((key.clone(), Arc::clone(pending)));
        }
        OverlayCopy { frames, complete: next().is_none(), batch: slots.batch }
    }

    /// Copies all committed frames, without local writes.
    pub(crate) fn copy_all_committed(&self) -> OverlayCopy {
        self.copy_range(Visibility::Protocol, "", None, usize::MAX, || ())
    }

    /// Learns the number of the last batch in the file.
    pub(crate) fn resume_batches(&self, batch: u64) {
        let mut slots = self.slots.lock();
        slots.batch = slots.batch.max(batch);
    }

    /// Takes the oldest frames for one transaction; `None` if nothing waits. One batch is in flight at a time.
    pub(crate) fn take(&self, frames_max: usize, bytes_max: u64) -> Option<FrameBatch> {
        let mut slots = self.slots.lock();
        let slots = &mut *slots;
        debug_assert!(slots.in_flight.is_none(), "one batch at a time");
        let cache_generation = slots.file_version.cache_generation;
        let mut batch = FrameBatch { number: slots.batch + 1, frames: Vec::new(), since: Vec::new(), cache_generation };
        let mut bytes = 0;
        while batch.frames.len() < frames_max && bytes < bytes_max {
            slots.drop_stale();
            let Some((since, key)) = slots.waiting.pop_front() else { break };
            let Some(slot) = slots.by_key.get_mut(&key) else { continue };
            slot.in_flight = true;
            bytes += memory_bytes(&key, &slot.pending.op);
            batch.frames.push((key, Arc::clone(&slot.pending)));
            batch.since.push(since);
        }
        slots.in_flight = Some(*batch.since.first()?);
        slots.batch = batch.number;
        Some(batch)
    }

    /// The batch is in the file: its frames leave, except those replaced by a newer one meanwhile.
    pub(crate) fn finish(&self, batch: &FrameBatch) {
        // Changing `file_version` keeps readers from caching a row that they read before this batch (see `cache_row`). Until the frames are
        // removed below, they still take precedence over the cache.
        let mut slots = self.slots.lock();
        slots.file_version.batches_written += 1;
        slots.file_version.is_empty = false;
        let is_cache_valid = slots.file_version.cache_generation == batch.cache_generation;
        if !is_cache_valid {
            // The cache was invalidated after the batch was taken. Rows that were cached since then may be from before the batch.
            slots.file_version.cache_generation = self.cache.new_generation();
        }
        drop(slots);
        // Update the cache before the frames leave the overlay, so that no read finds an older row in between.
        for (key, pending) in batch.frames.iter().filter(|_| is_cache_valid) {
            if pending.is_newer_than_file() {
                self.cache.insert(batch.cache_generation, key, Some(pending.to_stored()));
            } else {
                self.cache.remove(batch.cache_generation, key);
            }
        }
        let mut slots = self.slots.lock();
        for (key, pending) in &batch.frames {
            if slots.by_key.get(key).is_some_and(|slot| slot.in_flight && slot.pending.ballot == pending.ballot) {
                slots.by_key.remove(key);
                slots.in_order.remove(key);
                self.backlog.frames.fetch_sub(1, Ordering::Relaxed);
                self.backlog.bytes.fetch_sub(memory_bytes(key, &pending.op), Ordering::Relaxed);
            }
        }
        slots.in_flight = None;
        if slots.by_key.is_empty() {
            slots.by_key.shrink_to_fit();
        }
        drop(slots);
        self.wake();
    }

    /// Requeues a failed batch ahead of all other frames. It may or may not have reached the file.
    pub(crate) fn put_back(&self, batch: &FrameBatch) {
        let mut slots = self.slots.lock();
        let slots = &mut *slots;
        slots.invalidate_cache(&self.cache);
        for ((key, _), since) in batch.frames.iter().zip(&batch.since).rev() {
            if let Some(slot) = slots.by_key.get_mut(key) {
                slot.in_flight = false;
                slot.since = *since;
                slots.waiting.push_front((*since, key.clone()));
            }
        }
        slots.in_flight = None;
    }

    /// Wakes waiting threads and tasks, so that they recheck the shard's state.
    pub(crate) fn wake(&self) {
        // Taking the lock ensures that no thread is between its check and its wait, where it would miss the notification.
        drop(self.slots.lock());
        self.progress.notify_all();
        self.progress_async.notify_waiters();
    }

    /// Number of the last frame that arrived here.
    pub(crate) fn last(&self) -> u64 {
        self.slots.lock().last
    }

    /// Whether every frame up to `number` is in the file.
    pub(crate) fn is_applied_up_to(&self, number: u64) -> bool {
        self.slots.lock().oldest_unapplied() > number
    }

    /// Blocks until every frame up to `number` is in the file, or `check_can_continue` returns an error.
    pub(crate) fn wait_until_applied<E>(
        &self,
        number: u64,
        check_can_continue: impl Fn() -> Result<(), E>,
    ) -> Result<(), E> {
        /// The longest time between two calls of `check_can_continue`.
        const RECHECK_PAUSE: Duration = Duration::from_secs(1);
        let _waiting = UrgentApply::new(&self.backlog);
        let mut slots = self.slots.lock();
        while slots.oldest_unapplied() <= number {
            check_can_continue()?;
            self.progress.wait_for(&mut slots, RECHECK_PAUSE);
        }
        Ok(())
    }

    /// [`Overlay::wait_until_applied`] without blocking a thread.
    pub(crate) async fn wait_until_applied_async<E>(
        &self,
        number: u64,
        check_can_continue: impl Fn() -> Result<(), E>,
    ) -> Result<(), E> {
        let _waiting = UrgentApply::new(&self.backlog);
        loop {
            let mut progress = std::pin::pin!(self.progress_async.notified());
            progress.as_mut().enable();
            if self.is_applied_up_to(number) {
                return Ok(());
            }
            check_can_continue()?;
            progress.await;
        }
    }
}
