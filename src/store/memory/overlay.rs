//! The *overlay*, a shard's write buffer: committed frames that are not in the shard file yet. Every read checks it before
//! the file.
//!
//! ```text
//!  on_commit --insert--> slots (by key, newest frame) --take, first come first served--> applier --COMMIT--> file
//!                          ^ reads                                                          |
//!                          +------------------- finish: removed unless replaced since ------+
//! ```
//!
//! Every frame gets a number as it arrives. A slot remembers the number of its *first* frame that is not in the file
//! yet, so that "everything committed up to number n is in the file" is one comparison, however often keys are
//! rewritten meanwhile.
//!
//! Frames that have been written move to the [`RowCache`], which reads check next.
//!
//! The overlay also holds *own* mutations: local writes that this node accepted without a quorum. Its clients see them
//! until their version or a higher one is committed. They are never applied to the file, and the protocol does not see
//! them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::cache::{CacheGeneration, InFile, RowCache};
use crate::store::Frame;
use crate::store::StoredRow;
use crate::store::digest::Sum;
use crate::store::update::Op;
use crate::types::{Ballot, Key, KeyMap};

/// What a frame costs in memory beside its key and value, roughly.
const FRAME_OVERHEAD_BYTES: u64 = 160;

/// With this many waiting frames, or this many bytes, frames are applied without further delay.
pub const GATHERED_FRAMES_MAX: u64 = 32_768;
const GATHERED_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// The totals of all overlays of a store.
#[derive(Debug, Default)]
pub(crate) struct ApplyBacklog {
    /// Replaces [`GATHERED_BYTES_MAX`] if memory is limited.
    gathered_bytes_max: Option<u64>,
    /// Frames that ever arrived; the number of the latest.
    pub(crate) arrived: AtomicU64,
    /// Frames waiting for their file.
    pub(crate) frames: AtomicU64,
    /// Their size in memory, in bytes.
    pub(crate) bytes: AtomicU64,
    /// The number of callers that are waiting for frames to be applied.
    pub(crate) waited_for: AtomicUsize,
    /// Notified when frames are to be applied at once.
    pub(crate) hurried: Notify,
}

impl ApplyBacklog {
    /// A backlog for overlays that may hold this many bytes. Writers are slowed once the overlays hold a quarter of that,
    /// so applying becomes urgent at an eighth at the latest.
    pub(crate) fn within(bytes_max: u64) -> Self {
        Self { gathered_bytes_max: Some(GATHERED_BYTES_MAX.min(bytes_max / 8)), ..Self::default() }
    }

    fn gathered_bytes_max(&self) -> u64 {
        self.gathered_bytes_max.unwrap_or(GATHERED_BYTES_MAX)
    }

    /// Whether frames are to be applied at once: a caller waits for that, or there are many.
    pub(crate) fn is_urgent(&self) -> bool {
        self.waited_for.load(Ordering::SeqCst) > 0
            || self.frames.load(Ordering::Relaxed) >= GATHERED_FRAMES_MAX
            || self.bytes.load(Ordering::Relaxed) >= self.gathered_bytes_max()
    }

    /// Counts new frames, and wakes the appliers if that makes a total reach its threshold.
    fn add(&self, frames: u64, bytes: u64) {
        let reaches = |max, count: &AtomicU64, more| {
            let before = count.fetch_add(more, Ordering::Relaxed);
            before < max && before + more >= max
        };
        let are_many = reaches(GATHERED_FRAMES_MAX, &self.frames, frames);
        if reaches(self.gathered_bytes_max(), &self.bytes, bytes) || are_many {
            self.hurried.notify_waiters();
        }
    }
}

/// A guard that makes the appliers write frames without delay.
struct UrgentApply<'a>(&'a ApplyBacklog);

impl<'a> UrgentApply<'a> {
    fn new(backlog: &'a ApplyBacklog) -> Self {
        backlog.waited_for.fetch_add(1, Ordering::SeqCst);
        backlog.hurried.notify_waiters();
        Self(backlog)
    }
}

impl Drop for UrgentApply<'_> {
    fn drop(&mut self) {
        self.0.waited_for.fetch_sub(1, Ordering::SeqCst);
    }
}

/// One frame that waits for its file.
#[derive(Debug)]
pub(crate) struct PendingFrame {
    pub(crate) op: Op,
    pub(crate) upd: Ballot,
    pub(crate) ballot: Ballot,
    /// Set once the file is known to hold nothing newer. That stays true for as long as this frame is in its slot.
    pub(crate) tops_file: AtomicBool,
}

impl PendingFrame {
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

    pub(crate) fn is_above_file(&self) -> bool {
        self.tops_file.load(Ordering::Relaxed)
    }

    pub(crate) fn set_above_file(&self, is_above: bool) {
        self.tops_file.store(is_above, Ordering::Relaxed);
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
    /// The slots that are not in flight, ordered by `since`. An entry whose number no longer matches its slot is void.
    waiting: VecDeque<(u64, Key)>,
    /// The lowest `since` of the batch in flight.
    in_flight: Option<u64>,
    /// Number of the last batch taken.
    batch: u64,
    /// Number of the last frame that arrived here.
    last: u64,
    moment: Moment,
    /// Uncommitted local writes. Each has a version above everything committed for its key.
    own: BTreeMap<Key, Arc<PendingFrame>>,
}

/// Identifies the state of the file at the time of an overlay lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Moment {
    /// The number of batches written to the file. While this is unchanged, no frame has left the overlay.
    departed: u64,
    generation: CacheGeneration,
    /// The file held no rows, or there was none.
    is_empty: bool,
}

impl Slots {
    fn new(generation: CacheGeneration, is_empty: bool) -> Self {
        Self {
            by_key: KeyMap::default(),
            in_order: BTreeSet::new(),
            waiting: VecDeque::new(),
            in_flight: None,
            batch: 0,
            last: 0,
            moment: Moment { departed: 0, generation, is_empty },
            own: BTreeMap::new(),
        }
    }

    /// Invalidates what is cached of the file.
    fn forget_file(&mut self, cache: &RowCache) {
        (self.moment.generation, self.moment.is_empty) = (cache.new_generation(), false);
    }

    /// Drops the outdated entries at the front of `waiting`.
    fn skip_void(&mut self) {
        while let Some((since, key)) = self.waiting.front() {
            if self.by_key.get(key).is_some_and(|slot| slot.since == *since && !slot.in_flight) {
                return;
            }
            self.waiting.pop_front();
        }
    }

    /// The lowest number of a frame that is not in the file; `u64::MAX` if there is none. Unrelated to the GC floor.
    fn floor(&mut self) -> u64 {
        self.skip_void();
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
    generation: CacheGeneration,
}

/// Which rows a read can see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// A client's view, which includes uncommitted local writes.
    Client,
    /// The protocol's view: committed rows only.
    Protocol,
}

/// Part of an overlay as it was at one moment.
#[derive(Debug)]
pub(crate) struct Excerpt {
    pub(crate) frames: Vec<(Key, Arc<PendingFrame>)>,
    /// False if the range continues after the last frame.
    pub(crate) complete: bool,
    /// The last batch taken so far. A snapshot of the file that holds no later batch is consistent with this excerpt.
    pub(crate) batch: u64,
}

/// The overlay of one shard.
#[derive(Debug)]
pub(crate) struct Overlay {
    slots: Mutex<Slots>,
    /// Notified by `wake`, as when a batch has reached the file. Threads wait on this, and tasks on `moved_async`.
    moved: Condvar,
    moved_async: Notify,
    backlog: Arc<ApplyBacklog>,
    cache: Arc<RowCache>,
}

fn weight(key: &Key, op: &Op) -> u64 {
    FRAME_OVERHEAD_BYTES + u64::try_from(key.as_str().len() + op.weight()).unwrap_or(u64::MAX / 2)
}

impl Overlay {
    /// The overlay of a file that `is_empty`, as far as is known.
    pub(crate) fn new(backlog: Arc<ApplyBacklog>, cache: Arc<RowCache>, is_empty: bool) -> Self {
        let slots = Mutex::new(Slots::new(cache.new_generation(), is_empty));
        Self { slots, moved: Condvar::new(), moved_async: Notify::new(), backlog, cache }
    }

    /// Atomically inserts frames that were committed together, except where the key's slot is at least as new. Calls `also`
    /// under the lock for each inserted frame, with its index. Returns true if the applier has new work.
    pub(crate) fn insert(&self, frames: &[Frame], mut also: impl FnMut(usize, &Frame)) -> bool {
        let mut slots = self.slots.lock();
        let mut has_taken = false;
        for (place, frame) in frames.iter().enumerate() {
            if self.insert_one(&mut slots, frame) {
                also(place, frame);
                has_taken = true;
            }
        }
        has_taken
    }

    /// Puts a frame into its key's slot, and ends a local write that it supersedes. Returns false if the slot has something as new.
    fn insert_one(&self, slots: &mut Slots, frame: &Frame) -> bool {
        let pending = |above| PendingFrame {
            op: frame.op.clone(),
            upd: frame.upd,
            ballot: frame.ballot,
            tops_file: AtomicBool::new(above),
        };
        let number = self.backlog.arrived.fetch_add(1, Ordering::SeqCst) + 1;
        if slots.own.get(&frame.key).is_some_and(|own| own.upd <= frame.upd) {
            slots.own.remove(&frame.key);
        }
        // The number of slots added: none if the frame replaces another.
        let frames = if let Some(slot) = slots.by_key.get_mut(&frame.key) {
            if frame.ballot <= slot.pending.ballot {
                return false;
            }
            if frame.upd < slot.pending.upd {
                tracing::warn!(shard = %frame.shard, "a later round carries an earlier version: left out");
                return false;
            }
            self.backlog.bytes.fetch_sub(weight(&frame.key, &slot.pending.op), Ordering::Relaxed);
            slot.pending = Arc::new(pending(slot.pending.is_above_file()));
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
        self.backlog.add(frames, weight(&frame.key, &frame.op));
        true
    }

    /// Makes a local write visible to clients, and calls `also` under the lock. Its version must be above everything in the
    /// file. Returns false if the overlay has something as new.
    pub(crate) fn show(&self, key: &Key, op: Op, upd: Ballot, also: impl FnOnce()) -> bool {
        let mut slots = self.slots.lock();
        let committed = slots.by_key.get(key).map(|slot| slot.pending.upd);
        if committed.max(slots.own.get(key).map(|own| own.upd)).is_some_and(|newest| newest >= upd) {
            return false;
        }
        let pending = PendingFrame { op, upd, ballot: upd, tops_file: AtomicBool::new(true) };
        slots.own.insert(key.clone(), Arc::new(pending));
        also();
        true
    }

    /// Hides the key's local write if it still has version `upd`, and calls `also` under the lock.
    pub(crate) fn hide(&self, key: &Key, upd: Ballot, also: impl FnOnce()) {
        let mut slots = self.slots.lock();
        if slots.own.get(key).is_some_and(|own| own.upd == upd) {
            slots.own.remove(key);
            also();
        }
    }

    /// The version of the key's visible local write, if there is one.
    pub(crate) fn own_version(&self, key: &Key) -> Option<Ballot> {
        self.slots.lock().own.get(key).map(|own| own.upd)
    }

    /// Whether any local write is visible.
    pub(crate) fn has_own(&self) -> bool {
        !self.slots.lock().own.is_empty()
    }

    pub(crate) fn get(&self, visibility: Visibility, key: &Key) -> Option<Arc<PendingFrame>> {
        self.look(visibility, key).0
    }

    pub(crate) fn moment(&self) -> Moment {
        self.slots.lock().moment
    }

    /// The key's frame, and the file's state at the time of this lookup.
    pub(crate) fn look(&self, visibility: Visibility, key: &Key) -> (Option<Arc<PendingFrame>>, Moment) {
        let slots = self.slots.lock();
        let own = slots.own.get(key).filter(|_| visibility == Visibility::Client);
        let shown = own.or_else(|| slots.by_key.get(key).map(|slot| &slot.pending));
        (shown.map(Arc::clone), slots.moment)
    }

    /// The cached row of the key, as the file held it at this moment or later. Does not need the overlay's lock.
    pub(crate) fn in_file(&self, moment: Moment, key: &Key) -> InFile {
        if moment.is_empty { InFile::Absent } else { self.cache.get(moment.generation, key) }
    }

    /// A lookup in the cache of the file's rows as they are before `batch`. The caller applies that batch, and holds the *writer*: the
    /// lock on the connection that writes the file.
    pub(crate) fn in_file_before(&self, batch: &FrameBatch) -> impl Fn(&Key) -> InFile {
        let moment = self.slots.lock().moment;
        let is_same_file = moment.generation == batch.generation;
        move |key| if is_same_file { self.in_file(moment, key) } else { InFile::Unknown }
    }

    /// A lookup of the file's current rows in the cache. The caller holds the writer. While a batch is in flight, it may already be in
    /// the file, so every row is unknown.
    pub(crate) fn in_file_under_writer(&self) -> impl Fn(&Key) -> InFile {
        let slots = self.slots.lock();
        let moment = slots.in_flight.is_none().then_some(slots.moment);
        move |key| moment.map_or(InFile::Unknown, |moment| self.in_file(moment, key))
    }

    /// Caches a row that was read from the file after this moment.
    pub(crate) fn remember(&self, moment: Moment, key: &Key, row: &Option<StoredRow>) {
        let slots = self.slots.lock();
        // A batch that was written since then may have changed the row.
        if slots.moment == moment {
            self.cache.insert(moment.generation, key, row.clone());
        }
    }

    /// Learns that rows of the file were changed, or may have been, other than by a batch.
    pub(crate) fn file_changed(&self) {
        self.slots.lock().forget_file(&self.cache);
    }

    /// Learns whether the file has any rows, as it is opened.
    pub(crate) fn file_opened(&self, is_empty: bool) {
        self.slots.lock().moment.is_empty = is_empty;
    }

    /// Learns that there is no file any more.
    pub(crate) fn file_gone(&self) {
        let mut slots = self.slots.lock();
        slots.forget_file(&self.cache);
        slots.moment.is_empty = true;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.lock().by_key.is_empty()
    }

    /// Whether a batch is on its way into the file.
    pub(crate) fn is_being_written(&self) -> bool {
        self.slots.lock().in_flight.is_some()
    }

    /// At most `limit` frames from `start` on and before `end`, in key order; calls `also` under the same lock.
    pub(crate) fn excerpt(
        &self,
        visibility: Visibility,
        start: &str,
        end: Option<&str>,
        limit: usize,
        also: impl FnOnce(),
    ) -> Excerpt {
        let slots = self.slots.lock();
        also();
        let nothing = end.is_some_and(|end| end <= start);
        let bounds = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
        let range = (!nothing).then(|| slots.in_order.range::<str, _>(bounds)).into_iter().flatten();
        let range = range.filter_map(|key| Some((key, &slots.by_key.get(key)?.pending)));
        let own = (!nothing && visibility == Visibility::Client)
            .then(|| slots.own.range::<str, _>(bounds))
            .into_iter()
            .flatten();
        let (mut range, mut own) = (range.peekable(), own.peekable());
        // Merges committed frames and local writes in key order. For the same key, the local write wins.
        let mut next = || match (range.peek(), own.peek()) {
            (Some((key, _)), Some((above, _))) if key < above => range.next(),
            (Some((key, _)), Some((above, _))) if key == above => range.next().and(own.next()),
            (Some(_), None) => range.next(),
            (_, _) => own.next(),
        };
        let mut frames = Vec::new();
        while frames.len() < limit
            && let Some((key, pending)) = next()
        {
            frames.push((key.clone(), Arc::clone(pending)));
        }
        Excerpt { frames, complete: next().is_none(), batch: slots.batch }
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
        let generation = slots.moment.generation;
        let mut batch = FrameBatch { number: slots.batch + 1, frames: Vec::new(), since: Vec::new(), generation };
        let mut bytes = 0;
        while batch.frames.len() < frames_max && bytes < bytes_max {
            slots.skip_void();
            let Some((since, key)) = slots.waiting.pop_front() else { break };
            let Some(slot) = slots.by_key.get_mut(&key) else { continue };
            slot.in_flight = true;
            bytes += weight(&key, &slot.pending.op);
            batch.frames.push((key, Arc::clone(&slot.pending)));
            batch.since.push(since);
        }
        slots.in_flight = Some(*batch.since.first()?);
        slots.batch = batch.number;
        Some(batch)
    }

    /// The batch is in the file: its frames leave, except those replaced by a newer one meanwhile.
    pub(crate) fn finish(&self, batch: &FrameBatch) {
        // Changing `moment` keeps readers from caching a row that they read before this batch (see `remember`). Until the frames are
        // removed below, they still take precedence over the cache.
        let mut slots = self.slots.lock();
        slots.moment.departed += 1;
        slots.moment.is_empty = false;
        let is_same_file = slots.moment.generation == batch.generation;
        if !is_same_file {
            // The file may have been reopened for this batch. Rows that were cached since then may be from before the
            // batch.
            slots.moment.generation = self.cache.new_generation();
        }
        drop(slots);
        // Update the cache before the frames leave the overlay, so that no read finds an older row in between.
        for (key, pending) in batch.frames.iter().filter(|_| is_same_file) {
            if pending.is_above_file() {
                self.cache.insert(batch.generation, key, Some(pending.to_stored()));
            } else {
                self.cache.remove(batch.generation, key);
            }
        }
        let mut slots = self.slots.lock();
        for (key, pending) in &batch.frames {
            if slots.by_key.get(key).is_some_and(|slot| slot.in_flight && slot.pending.ballot == pending.ballot) {
                slots.by_key.remove(key);
                slots.in_order.remove(key);
                self.backlog.frames.fetch_sub(1, Ordering::Relaxed);
                self.backlog.bytes.fetch_sub(weight(key, &pending.op), Ordering::Relaxed);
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
        slots.forget_file(&self.cache);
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
        self.moved.notify_all();
        self.moved_async.notify_waiters();
    }

    /// Number of the last frame that arrived here.
    pub(crate) fn last(&self) -> u64 {
        self.slots.lock().last
    }

    /// Whether every frame up to `number` is in the file.
    pub(crate) fn is_past(&self, number: u64) -> bool {
        self.slots.lock().floor() > number
    }

    /// Blocks until every frame up to `number` is in the file, or `give_up` says why not to wait.
    pub(crate) fn wait_past<E>(&self, number: u64, give_up: impl Fn() -> Result<(), E>) -> Result<(), E> {
        /// How often to ask `give_up` when nobody wakes us.
        const RECHECK_PAUSE: Duration = Duration::from_secs(1);
        let _waiting = UrgentApply::new(&self.backlog);
        let mut slots = self.slots.lock();
        while slots.floor() <= number {
            give_up()?;
            self.moved.wait_for(&mut slots, RECHECK_PAUSE);
        }
        Ok(())
    }

    /// [`Overlay::wait_past`] without blocking a thread.
    pub(crate) async fn wait_past_async<E>(&self, number: u64, give_up: impl Fn() -> Result<(), E>) -> Result<(), E> {
        let _waiting = UrgentApply::new(&self.backlog);
        loop {
            let mut moved = std::pin::pin!(self.moved_async.notified());
            moved.as_mut().enable();
            if self.is_past(number) {
                return Ok(());
            }
            give_up()?;
            moved.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::{ShardId, Value};

    fn overlay() -> Overlay {
        Overlay::new(Arc::default(), Arc::new(RowCache::new(1 << 20, 1 << 10)), false)
    }

    /// A put of key `name`, with `ballot` as its ballot, version and value.
    fn frame(name: &str, ballot: i64) -> Frame {
        let (shard, key) = (ShardId::parse("", "a").unwrap(), Key::parse(name).unwrap());
        let op = Op::Put(Value::from(ballot.to_string().into_bytes()));
        Frame { shard, seq: 0, key, op, upd: Ballot(ballot), ballot: Ballot(ballot) }
    }

    fn ballot(overlay: &Overlay, name: &str) -> Option<i64> {
        overlay.get(Visibility::Protocol, &Key::parse(name).unwrap()).map(|pending| pending.ballot.0)
    }

    #[test]
    fn a_frame_that_replaced_one_in_flight_stays() {
        let overlay = overlay();
        // `take(9, 999)` takes up to 9 frames or 999 bytes, which is all there are. `is_past(n)`: the first n frames are in the file.
        assert!(overlay.insert(&[frame("k", 1)], |_, _| ()));
        let batch = overlay.take(9, 999).unwrap();
        assert!(overlay.insert(&[frame("k", 2)], |_, _| ()));
        overlay.finish(&batch);
        assert_eq!(ballot(&overlay, "k"), Some(2));
        assert!(overlay.is_past(1) && !overlay.is_past(2));
        let batch = overlay.take(9, 999).unwrap();
        assert_eq!(batch.frames[0].1.ballot, Ballot(2));
        overlay.finish(&batch);
        assert!(overlay.is_empty() && overlay.is_past(2) && overlay.take(9, 999).is_none());
        assert_eq!(overlay.backlog.frames.load(Ordering::Relaxed), 0);
        assert_eq!(overlay.backlog.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_failed_batch_is_not_past_though_its_frames_were_replaced() {
        let overlay = overlay();
        overlay.insert(&[frame("k", 1)], |_, _| ());
        overlay.insert(&[frame("l", 2)], |_, _| ());
        let batch = overlay.take(1, 999).unwrap();
        overlay.insert(&[frame("k", 3)], |_, _| ());
        overlay.put_back(&batch);
        assert!(!overlay.is_past(1), "frame 1 is in no file, nor is the one that replaced it");
        let batch = overlay.take(1, 999).unwrap();
        assert_eq!(batch.frames[0].1.ballot, Ballot(3));
        overlay.finish(&batch);
        assert!(overlay.is_past(1) && !overlay.is_past(2));
        overlay.finish(&overlay.take(9, 999).unwrap());
        assert!(overlay.is_empty() && overlay.is_past(3));
    }

    #[test]
    fn older_frames_are_not_taken() {
        let overlay = overlay();
        overlay.insert(&[frame("k", 5)], |_, _| ());
        assert!(!overlay.insert(&[frame("k", 5)], |_, _| ()) && !overlay.insert(&[frame("k", 4)], |_, _| ()));
        // A higher ballot with a lower version is skipped too.
        let late = Frame { ballot: Ballot(9), ..frame("k", 4) };
        assert!(!overlay.insert(&[late], |_, _| ()), "a version never sinks, whatever the round");
        assert_eq!(ballot(&overlay, "k"), Some(5));
    }

    #[test]
    fn a_row_read_before_a_batch_is_not_cached_after_it() {
        let (overlay, key) = (overlay(), Key::parse("k").unwrap());
        // What the cache knows of `k`: `None` if nothing, `Some(None)` if the row is absent, and otherwise its ballot.
        let filed = || overlay.in_file(overlay.moment(), &key).known().map(|row| row.map(|row| row.ballot.0));
        let before = overlay.moment();
        overlay.remember(before, &key, &None);
        assert_eq!(filed(), Some(None), "absence is remembered, too");
        overlay.insert(&[frame("k", 1)], |_, _| ());
        let batch = overlay.take(9, 999).unwrap();
        batch.frames[0].1.set_above_file(true);
        overlay.finish(&batch);
        // A slow reader reports what it saw before the batch. That must not replace the batch's row.
        overlay.remember(before, &key, &None);
        assert_eq!(filed(), Some(Some(1)));
        overlay.file_changed();
        assert_eq!(filed(), None);

        // Regression: a discarded shard's file was reopened for a batch. A read between the open and the write found no row, and
        // that cached answer outlived the batch.
        overlay.insert(&[frame("k", 2)], |_, _| ());
        let batch = overlay.take(9, 999).unwrap();
        overlay.file_changed();
        overlay.remember(overlay.moment(), &key, &None);
        batch.frames[0].1.set_above_file(true);
        overlay.finish(&batch);
        assert_eq!(filed(), None);

        // A batch that failed may be in the file all the same, so it invalidates the cache.
        overlay.remember(overlay.moment(), &key, &None);
        overlay.insert(&[frame("k", 3)], |_, _| ());
        assert_eq!(filed(), Some(None));
        overlay.put_back(&overlay.take(9, 999).unwrap());
        assert_eq!(filed(), None);
    }

    proptest! {
        /// Applies frames to a map that stands for the file, with batches that fail. Exactly the frames in the file are
        /// reported as "past", and file and overlay together always hold the newest rows.
        #[test]
        fn past_means_in_the_file(steps in prop::collection::vec((0..6_u8, 0..5_usize), 1..120)) {
            let overlay = overlay();
            let names = ["a", "b", "c", "d", "e"];
            let mut file: BTreeMap<Key, i64> = BTreeMap::new();
            let mut arrived: Vec<(Key, i64)> = Vec::new();
            let mut flying: Option<FrameBatch> = None;
            // Steps 0 to 2 commit a frame of key `n`, 3 takes a batch, 4 fails it, and 5 writes it.
            for (step, n) in steps {
                match (step, flying.take()) {
                    (0..=2, batch) => {
                        let frame = frame(names[n], i64::try_from(arrived.len()).unwrap() + 1);
                        overlay.insert(std::slice::from_ref(&frame), |_, _| ());
                        arrived.push((frame.key, frame.ballot.0));
                        flying = batch;
                    }
                    (3, None) => flying = overlay.take(n + 1, u64::MAX),
                    (4, Some(batch)) => overlay.put_back(&batch),
                    (5, Some(batch)) => {
                        file.extend(batch.frames.iter().map(|(key, pending)| (key.clone(), pending.ballot.0)));
                        overlay.finish(&batch);
                    }
                    (_, batch) => flying = batch,
                }
                for (number, (key, ballot)) in arrived.iter().enumerate() {
                    let stored = file.get(key).copied().unwrap_or(0);
                    prop_assert!(!overlay.is_past(u64::try_from(number).unwrap() + 1)
                        || arrived[..=number].iter().all(|(key, ballot)| file.get(key).is_some_and(|at| at >= ballot)));
                    let seen = overlay.get(Visibility::Protocol, key).map_or(0, |pending| pending.ballot.0).max(stored);
                    prop_assert!(seen >= *ballot);
                }
            }
            if let Some(batch) = flying {
                overlay.put_back(&batch);
            }
            while let Some(batch) = overlay.take(2, u64::MAX) {
                overlay.finish(&batch);
            }
            prop_assert!(overlay.is_empty() && overlay.is_past(u64::MAX - 1));
            prop_assert_eq!(overlay.backlog.bytes.load(Ordering::Relaxed), 0);
        }
    }
}
