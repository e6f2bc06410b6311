//! The *overlay*, a shard's write buffer: committed changes (*frames*) that are not in the shard file yet. Every read checks it before the
//! file. It has one *entry* for each key, with the key's newest frame.
//!
//! 1. `insert` puts a frame into its key's entry.
//! 2. The applier calls `take_batch` for the next entries in key order. That *batch* is now *in flight*.
//! 3. Once the batch is in the file, `finish_batch` moves its rows to the [`RowCache`] (see `cached_rows.rs`). If the write has failed,
//!    `requeue_batch` makes its entries wait again.
//!
//! Every frame gets a *sequence number* (`seq`) as it arrives. An entry remembers that of its key's first frame that is not in the file
//! yet. So "everything up to number n is in the file" is one comparison, however often keys are rewritten meanwhile.
//!
//! The overlay also holds *local writes*, which this node has accepted without a quorum. Its clients see one until its version or a higher
//! one is committed. It is never applied to the file, and the protocol does not see it.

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
use super::key_filter::KeyFilter;
use crate::store::Frame;
use crate::store::StoredRow;
use crate::store::digest::Sum;
use crate::store::update::Op;
use crate::types::{Ballot, Key, KeyMap};

/// What a frame costs in memory beside its key and value, roughly.
const FRAME_OVERHEAD_BYTES: u64 = 160;

/// An entry is overdue once this many times as many have been queued after it as the overlay holds. Random keys reach a factor of two.
const OVERDUE_FACTOR: usize = 4;

/// What a frame needs to replace a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameOrder {
    /// A higher ballot.
    ByBallot,
    /// Also a version that is not lower.
    ByBallotAndVersion,
}

/// A frame in the overlay. `upd` is its version.
#[derive(Debug)]
pub(crate) struct PendingFrame {
    pub(crate) op: Op,
    pub(crate) upd: Ballot,
    pub(crate) ballot: Ballot,
    order: FrameOrder,
    /// Set by the first read or write that compares this frame with the file's row and finds it newer, which saves later ones that
    /// comparison. It stays true for as long as the frame is in the overlay.
    is_newer_than_file: AtomicBool,
}

impl PendingFrame {
    /// A frame that has not been compared with the file's row yet.
    pub(crate) fn new(op: Op, upd: Ballot, ballot: Ballot) -> Self {
        Self { op, upd, ballot, order: FrameOrder::ByBallotAndVersion, is_newer_than_file: AtomicBool::new(false) }
    }

    pub(crate) fn to_stored(&self) -> StoredRow {
        StoredRow { op: self.op.clone(), upd: self.upd, ballot: self.ballot }
    }

    /// Whether this frame replaces the stored row, by its [`FrameOrder`]. If no row
    /// is stored, everything up to the GC floor counts as deleted.
    pub(crate) fn supersedes(&self, stored: Option<&StoredRow>, gc_floor: Ballot) -> bool {
        match stored {
            Some(row) => self.ballot > row.ballot && (self.upd >= row.upd || self.order == FrameOrder::ByBallot),
            None => self.ballot > gc_floor,
        }
    }

    /// The frame's change to the shard's digest, the checksum that peers compare: the new row's checksum less the old row's. `None` if
    /// the frame does not replace the stored row. A tombstone up to the GC floor has a checksum of zero.
    pub(crate) fn digest_change(&self, key: &Key, stored: Option<&StoredRow>, gc_floor: Ballot) -> Option<Sum> {
        if !self.supersedes(stored, gc_floor) {
            return None;
        }
        let is_live = self.op != Op::Del;
        let new_checksum = Sum::above(gc_floor, key.as_str(), self.upd, is_live);
        let old_checksum = Sum::of_stored(gc_floor, key.as_str(), stored);
        Some(new_checksum.minus(old_checksum))
    }

    pub(crate) fn is_newer_than_file(&self) -> bool {
        self.is_newer_than_file.load(Ordering::Relaxed)
    }

    pub(crate) fn set_newer_than_file(&self, is_newer: bool) {
        self.is_newer_than_file.store(is_newer, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct KeyEntry {
    pending: Arc<PendingFrame>,
    /// The sequence number of this key's first frame that is not in the file.
    first_unapplied_seq: u64,
    /// The frame is part of the batch that an applier is writing.
    is_in_flight: bool,
}

#[derive(Debug)]
struct OverlayState {
    by_key: KeyMap<Key, KeyEntry>,
    /// The keys of `by_key`, for lists.
    sorted_keys: BTreeSet<Key>,
    /// The keys whose entries are not in flight, each with its `first_unapplied_seq`, oldest first. An element that no longer matches its
    /// entry is *stale*, and is skipped.
    waiting: VecDeque<(u64, Key)>,
    /// The last key of the last batch that was written.
    written_up_to: Option<Key>,
    /// How many entries were ever added.
    entries_added: u64,
    /// The lowest sequence number in the batch in flight, if there is one.
    in_flight_seq: Option<u64>,
    /// The number of the last batch taken.
    last_batch_number: u64,
    last_frame_seq: u64,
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

impl OverlayState {
    fn new(cache_generation: CacheGeneration, is_empty: bool) -> Self {
        Self {
            by_key: KeyMap::default(),
            sorted_keys: BTreeSet::new(),
            waiting: VecDeque::new(),
            written_up_to: None,
            entries_added: 0,
            in_flight_seq: None,
            last_batch_number: 0,
            last_frame_seq: 0,
            file_version: FileVersion { batches_written: 0, cache_generation, is_empty },
            local_writes: BTreeMap::new(),
        }
    }

    /// Invalidates what is cached of the file.
    fn invalidate_cache(&mut self, cache: &RowCache) {
        self.file_version.cache_generation = cache.new_generation();
        self.file_version.is_empty = false;
    }

    /// Drops the stale elements at the front of `waiting`.
    fn drop_stale(&mut self) {
        while let Some((first_unapplied_seq, key)) = self.waiting.front() {
            if self
                .by_key
                .get(key)
                .is_some_and(|entry| entry.first_unapplied_seq == *first_unapplied_seq && !entry.is_in_flight)
            {
                return;
            }
            self.waiting.pop_front();
        }
    }

    /// The lowest sequence number of a frame that is not in the file; `u64::MAX` if there is none.
    fn oldest_unapplied(&mut self) -> u64 {
        self.drop_stale();
        let waiting = self.waiting.front().map_or(u64::MAX, |(first_unapplied_seq, _)| *first_unapplied_seq);
        waiting.min(self.in_flight_seq.unwrap_or(u64::MAX))
    }
}

/// Frames taken for one transaction.
#[derive(Debug)]
pub(crate) struct FrameBatch {
    /// Rises from batch to batch of a shard, across restarts too.
    pub(crate) number: u64,
    pub(crate) frames: Vec<(Key, Arc<PendingFrame>)>,
    /// It has left frames waiting.
    pub(crate) is_partial: bool,
    /// The `first_unapplied_seq` of each frame's entry, to restore if the batch fails.
    first_unapplied_seq: Vec<u64>,
    cache_generation: CacheGeneration,
}

/// Which rows a read can see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// A client's view, which includes uncommitted local writes.
    Client,
    /// The protocol's view: committed rows only.
    Committed,
}

/// A copy of the frames in a range of keys, all taken at one moment.
#[derive(Debug)]
pub(crate) struct OverlayCopy {
    pub(crate) frames: Vec<(Key, Arc<PendingFrame>)>,
    /// False if the range continues after the last frame.
    pub(crate) complete: bool,
    /// The last batch that had been taken when the copy was made. If the file has a later one, it may hold rows newer than the copy.
    pub(crate) last_batch_number: u64,
}

/// The overlay of one shard.
#[derive(Debug)]
pub(crate) struct Overlay {
    state: Mutex<OverlayState>,
    /// Notified by `wake`, as when a batch has reached the file. Threads wait on this, and tasks on `progress_async`.
    progress: Condvar,
    progress_async: Notify,
    /// The totals of all overlays of the store.
    backlog: Arc<ApplyBacklog>,
    cache: Arc<RowCache>,
    pub(crate) key_filter: KeyFilter,
}

fn memory_bytes(key: &Key, op: &Op) -> u64 {
    FRAME_OVERHEAD_BYTES + u64::try_from(key.as_str().len() + op.value_bytes()).unwrap_or(u64::MAX / 2)
}

impl Overlay {
    /// An empty overlay. `is_file_empty` is true only if the shard is known to have no rows on disk.
    pub(crate) fn new(backlog: Arc<ApplyBacklog>, cache: Arc<RowCache>, is_file_empty: bool) -> Self {
        let state = Mutex::new(OverlayState::new(cache.new_generation(), is_file_empty));
        Self {
            state,
            progress: Condvar::new(),
            progress_async: Notify::new(),
            backlog,
            cache,
            key_filter: KeyFilter::default(),
        }
    }

    /// Atomically inserts frames that were committed together, and skips those that are not newer than their key's entry.
    /// Calls `under_lock` for each inserted frame, with its index, while the overlay is locked. Returns true if any frame was inserted.
    pub(crate) fn insert(
        &self,
        frames: &[Frame],
        order: FrameOrder,
        mut under_lock: impl FnMut(usize, &Frame),
    ) -> bool {
        let mut state = self.state.lock();
        let mut has_inserted = false;
        for (index, frame) in frames.iter().enumerate() {
            if self.insert_one(&mut state, frame, order) {
                under_lock(index, frame);
                has_inserted = true;
            }
        }
        has_inserted
    }

    /// Puts a frame into its key's entry, and removes a local write that it supersedes. Returns false if the frame is not newer than
    /// the entry.
    fn insert_one(&self, state: &mut OverlayState, frame: &Frame, order: FrameOrder) -> bool {
        let new_pending = |is_newer| PendingFrame {
            op: frame.op.clone(),
            upd: frame.upd,
            ballot: frame.ballot,
            order,
            is_newer_than_file: AtomicBool::new(is_newer),
        };
        let seq = self.backlog.arrived.fetch_add(1, Ordering::SeqCst) + 1;
        if state.local_writes.get(&frame.key).is_some_and(|local| local.upd <= frame.upd) {
            state.local_writes.remove(&frame.key);
        }
        let entries_added = if let Some(entry) = state.by_key.get_mut(&frame.key) {
            if frame.ballot <= entry.pending.ballot {
                return false;
            }
            if frame.upd < entry.pending.upd && order == FrameOrder::ByBallotAndVersion {
                tracing::warn!(shard = %frame.shard, "a later round carries an earlier version: left out");
                return false;
            }
            self.backlog.bytes.fetch_sub(memory_bytes(&frame.key, &entry.pending.op), Ordering::Relaxed);
            entry.pending = Arc::new(new_pending(entry.pending.is_newer_than_file()));
            // The batch in flight writes only the old frame, so the new one queues for a later batch.
            if entry.is_in_flight {
                entry.is_in_flight = false;
                entry.first_unapplied_seq = seq;
                state.waiting.push_back((seq, frame.key.clone()));
            }
            0
        } else {
            let entry =
                KeyEntry { pending: Arc::new(new_pending(false)), first_unapplied_seq: seq, is_in_flight: false };
            state.by_key.insert(frame.key.clone(), entry);
            state.sorted_keys.insert(frame.key.clone());
            state.waiting.push_back((seq, frame.key.clone()));
            1
        };
        state.last_frame_seq = seq;
        state.entries_added += entries_added;
        self.backlog.add(entries_added, memory_bytes(&frame.key, &frame.op));
        true
    }

    /// Makes a local write visible to clients, and calls `under_lock` under the lock. Its version must be above everything in the
    /// file. Returns false if the overlay has this version of the key, or a newer one.
    pub(crate) fn add_local_write(&self, key: &Key, op: Op, upd: Ballot, under_lock: impl FnOnce()) -> bool {
        let mut state = self.state.lock();
        let committed = state.by_key.get(key).map(|entry| entry.pending.upd);
        if committed.max(state.local_writes.get(key).map(|local| local.upd)).is_some_and(|newest| newest >= upd) {
            return false;
        }
        let pending = PendingFrame { is_newer_than_file: AtomicBool::new(true), ..PendingFrame::new(op, upd, upd) };
        state.local_writes.insert(key.clone(), Arc::new(pending));
        under_lock();
        true
    }

    /// Removes the key's local write if it still has version `upd`, and calls `under_lock` under the lock.
    pub(crate) fn remove_local_write(&self, key: &Key, upd: Ballot, under_lock: impl FnOnce()) {
        let mut state = self.state.lock();
        if state.local_writes.get(key).is_some_and(|local| local.upd == upd) {
            state.local_writes.remove(key);
            under_lock();
        }
    }

    /// The version of the key's visible local write, if there is one.
    pub(crate) fn local_write_version(&self, key: &Key) -> Option<Ballot> {
        self.state.lock().local_writes.get(key).map(|local| local.upd)
    }

    pub(crate) fn local_write(&self, key: &Key) -> Option<StoredRow> {
        self.state.lock().local_writes.get(key).map(|local| local.to_stored())
    }

    pub(crate) fn local_write_versions(&self) -> Vec<(Key, Ballot)> {
        self.state.lock().local_writes.iter().map(|(key, local)| (key.clone(), local.upd)).collect()
    }

    /// Whether any local write is visible.
    pub(crate) fn has_local_writes(&self) -> bool {
        !self.state.lock().local_writes.is_empty()
    }

    pub(crate) fn get(&self, visibility: Visibility, key: &Key) -> Option<Arc<PendingFrame>> {
        self.lookup(visibility, key).0
    }

    pub(crate) fn file_version(&self) -> FileVersion {
        self.state.lock().file_version
    }

    /// The key's frame, and the file's version at the time of this lookup.
    pub(crate) fn lookup(&self, visibility: Visibility, key: &Key) -> (Option<Arc<PendingFrame>>, FileVersion) {
        let state = self.state.lock();
        let local = state.local_writes.get(key).filter(|_| visibility == Visibility::Client);
        let visible = local.or_else(|| state.by_key.get(key).map(|entry| &entry.pending));
        (visible.map(Arc::clone), state.file_version)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().by_key.is_empty()
    }

    /// The number of entries, and how many were ever added.
    pub(crate) fn entry_counts(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.by_key.len() as u64, state.entries_added)
    }

    /// Whether a batch is on its way into the file.
    pub(crate) fn is_being_written(&self) -> bool {
        self.state.lock().in_flight_seq.is_some()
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
        let state = self.state.lock();
        under_lock();
        if end.is_some_and(|end| end <= start) {
            return OverlayCopy { frames: Vec::new(), complete: true, last_batch_number: state.last_batch_number };
        }
        let bounds = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
        let keys = state.sorted_keys.range::<str, _>(bounds);
        let mut committed = keys.filter_map(|key| Some((key, &state.by_key.get(key)?.pending))).peekable();
        let visible_local = (visibility == Visibility::Client).then(|| state.local_writes.range::<str, _>(bounds));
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
        OverlayCopy { frames, complete: next().is_none(), last_batch_number: state.last_batch_number }
    }

    /// Copies all frames that a read with this visibility can see.
    pub(crate) fn copy_all(&self, visibility: Visibility) -> OverlayCopy {
        self.copy_range(visibility, "", None, usize::MAX, || ())
    }

    /// Copies all committed frames, without local writes.
    pub(crate) fn copy_all_committed(&self) -> OverlayCopy {
        self.copy_all(Visibility::Committed)
    }

    /// The same frames, but of no single moment, so that commits and reads never wait long for the lock.
    pub(crate) fn copy_committed_in_steps(&self) -> Vec<(Key, Arc<PendingFrame>)> {
        const STEP_FRAMES_MAX: usize = 1_024;
        let mut frames: Vec<(Key, _)> = Vec::new();
        loop {
            let start = frames.last().map_or_else(String::new, |(last, _)| format!("{}\0", last.as_str()));
            let step = self.copy_range(Visibility::Committed, &start, None, STEP_FRAMES_MAX, || ());
            frames.extend(step.frames);
            if step.complete {
                return frames;
            }
        }
    }

    /// Makes batch numbers continue after that of the last batch in the file.
    pub(crate) fn resume_batch_numbers(&self, last_in_file: u64) {
        let mut state = self.state.lock();
        state.last_batch_number = state.last_batch_number.max(last_in_file);
    }

    /// Takes the next frames for the file; `None` if nothing waits. One batch is in flight at a time.
    ///
    /// Batches go round the keys like an elevator, so that each rewrites only a part of the file's indexes. New keys can keep it from
    /// coming round, so overdue entries are taken by age.
    pub(crate) fn take_batch(&self, frames_max: usize, bytes_max: u64) -> Option<FrameBatch> {
        let mut state = self.state.lock();
        let state = &mut *state;
        debug_assert!(state.in_flight_seq.is_none(), "one batch at a time");
        let cache_generation = state.file_version.cache_generation;
        let mut batch = FrameBatch {
            number: state.last_batch_number + 1,
            frames: Vec::new(),
            is_partial: false,
            first_unapplied_seq: Vec::new(),
            cache_generation,
        };
        state.drop_stale();
        let OverlayState { by_key, sorted_keys, waiting, written_up_to, .. } = &mut *state;
        let is_overdue = waiting.len() > OVERDUE_FACTOR * by_key.len();
        let by_age = waiting.iter().take_while(|_| is_overdue).map(|(seq, key)| (Some(*seq), key));
        let after = Bound::Excluded(written_up_to.as_ref().map_or("", Key::as_str));
        let in_key_order = sorted_keys.range::<str, _>((after, Bound::Unbounded)).chain(&*sorted_keys);
        let mut bytes = 0;
        for (seq, key) in by_age.chain(in_key_order.map(|key| (None, key))) {
            if batch.frames.len() >= frames_max.min(by_key.len()) || bytes >= bytes_max {
                break;
            }
            let Some(entry) = by_key.get_mut(key) else { continue };
            if entry.is_in_flight || seq.is_some_and(|seq| seq != entry.first_unapplied_seq) {
                continue;
            }
            entry.is_in_flight = true;
            bytes += memory_bytes(key, &entry.pending.op);
            batch.frames.push((key.clone(), Arc::clone(&entry.pending)));
            batch.first_unapplied_seq.push(entry.first_unapplied_seq);
        }
        batch.is_partial = batch.frames.len() < by_key.len();
        state.drop_stale();
        state.in_flight_seq = Some(*batch.first_unapplied_seq.iter().min()?);
        state.last_batch_number = batch.number;
        Some(batch)
    }

    /// Call it once the batch is in the file. Moves its rows from the overlay to the row cache.
    pub(crate) fn finish_batch(&self, batch: &FrameBatch) {
        // The cache is updated without the overlay's lock, but before the frames are removed. Until then they take precedence over the
        // cache, so no read finds an older row in between.
        let is_cache_valid = self.advance_file_version(batch);
        if is_cache_valid {
            self.cache_written_rows(batch);
        }
        self.remove_written_frames(batch);
        self.wake();
    }

    /// Changes the file's version, which keeps readers from caching a row that they read before this batch (see `cache_row`). Returns
    /// false if the cache was invalidated after the batch was taken.
    fn advance_file_version(&self, batch: &FrameBatch) -> bool {
        let mut state = self.state.lock();
        state.file_version.batches_written += 1;
        state.file_version.is_empty = false;
        let is_cache_valid = state.file_version.cache_generation == batch.cache_generation;
        if !is_cache_valid {
            // Rows that were cached since that invalidation may be from before the batch, so invalidate those too.
            state.file_version.cache_generation = self.cache.new_generation();
        }
        is_cache_valid
    }

    fn cache_written_rows(&self, batch: &FrameBatch) {
        for (key, pending) in &batch.frames {
            if pending.is_newer_than_file() {
                self.cache.insert(batch.cache_generation, key, Some(pending.to_stored()));
            } else {
                // The frame is not known to be the file's row now, so leave it to the next read to find out.
                self.cache.remove(batch.cache_generation, key);
            }
        }
    }

    /// Removes the batch's entries, except those whose frame was replaced by a newer one meanwhile.
    fn remove_written_frames(&self, batch: &FrameBatch) {
        let mut state = self.state.lock();
        for (key, pending) in &batch.frames {
            if state.by_key.get(key).is_some_and(|entry| entry.is_in_flight && entry.pending.ballot == pending.ballot) {
                state.by_key.remove(key);
                state.sorted_keys.remove(key);
                self.backlog.frames.fetch_sub(1, Ordering::Relaxed);
                self.backlog.bytes.fetch_sub(memory_bytes(key, &pending.op), Ordering::Relaxed);
            }
        }
        state.in_flight_seq = None;
        state.written_up_to = batch.frames.last().map(|(key, _)| key.clone());
        if state.by_key.is_empty() {
            state.waiting = VecDeque::new();
            state.by_key.shrink_to_fit();
        }
    }

    /// Requeues a failed batch. It may or may not have reached the file.
    pub(crate) fn requeue_batch(&self, batch: &FrameBatch) {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.invalidate_cache(&self.cache);
        for ((key, _), first_unapplied_seq) in batch.frames.iter().zip(&batch.first_unapplied_seq) {
            if let Some(entry) = state.by_key.get_mut(key) {
                entry.is_in_flight = false;
                entry.first_unapplied_seq = *first_unapplied_seq;
                state.waiting.push_back((*first_unapplied_seq, key.clone()));
            }
        }
        let mut waiting = Vec::from(std::mem::take(&mut state.waiting));
        waiting.sort_by_key(|(seq, _)| *seq);
        waiting.dedup_by_key(|(seq, _)| *seq);
        state.waiting = waiting.into();
        state.in_flight_seq = None;
    }

    /// Wakes waiting threads and tasks, so that they recheck the shard's state.
    pub(crate) fn wake(&self) {
        // Taking the lock ensures that no thread is between its check and its wait, where it would miss the notification.
        drop(self.state.lock());
        self.progress.notify_all();
        self.progress_async.notify_waiters();
    }

    /// The sequence number of the last frame that was inserted.
    pub(crate) fn last_frame_seq(&self) -> u64 {
        self.state.lock().last_frame_seq
    }

    /// Whether every frame up to `seq` is in the file.
    pub(crate) fn is_applied_up_to(&self, seq: u64) -> bool {
        self.state.lock().oldest_unapplied() > seq
    }

    /// Blocks until every frame up to `seq` is in the file, or `check_can_continue` returns an error.
    pub(crate) fn wait_until_applied<E>(
        &self,
        seq: u64,
        check_can_continue: impl Fn() -> Result<(), E>,
    ) -> Result<(), E> {
        // While this guard lives, the appliers write without their usual delay.
        let _waiting = UrgentApply::new(&self.backlog);
        self.wait_without_urging(seq, check_can_continue)
    }

    /// The same, while the appliers keep their usual pace.
    pub(crate) fn wait_without_urging<E>(
        &self,
        seq: u64,
        check_can_continue: impl Fn() -> Result<(), E>,
    ) -> Result<(), E> {
        /// The longest time between two calls of `check_can_continue`.
        const RECHECK_PAUSE: Duration = Duration::from_secs(1);
        let mut state = self.state.lock();
        while state.oldest_unapplied() <= seq {
            check_can_continue()?;
            self.progress.wait_for(&mut state, RECHECK_PAUSE);
        }
        Ok(())
    }

    /// [`Overlay::wait_until_applied`] without blocking a thread.
    pub(crate) async fn wait_until_applied_async<E>(
        &self,
        seq: u64,
        check_can_continue: impl Fn() -> Result<(), E>,
    ) -> Result<(), E> {
        // While this guard lives, the appliers write without their usual delay.
        let _waiting = UrgentApply::new(&self.backlog);
        loop {
            let mut progress = std::pin::pin!(self.progress_async.notified());
            progress.as_mut().enable();
            if self.is_applied_up_to(seq) {
                return Ok(());
            }
            check_can_continue()?;
            progress.await;
        }
    }
}
