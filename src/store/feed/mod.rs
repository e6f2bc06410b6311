//! The change feed behind watches: an in-memory ring buffer of the latest changes to the watched shards, and each watcher's
//! position in it. Each watcher has a *notifier* that wakes it.
//!
//! ```text
//!   on_commit ─► overlay (reads see it) ─► recorder ───► Ring ─► notifiers of the key's watchers
//!                                                          ▲
//!   Watch::take, at the watcher's own pace ────────────────┘
//! ```
//!
//! A frame enters the ring under the lock of its shard's overlay, and so does the mark at which a snapshot is taken
//! ([`Watch::skip_to_latest`]): each change is in the snapshot or comes after it, never in both, never in neither.
//!
//! The ring is bounded. A watcher that falls too far behind gets an error and starts over with a snapshot; no events are
//! kept for it. A shard is recorded from its first watcher on until [`KEPT_FOR`] after its last: a node that nobody watches
//! pays nothing.
//!
//! Changes from before a restart are deliberately not kept. Event numbers start at a random value, so that an [`EventId`] of
//! an earlier process is never taken for a current one.

mod causes;
mod event;
mod key_watches;
mod log;
mod prefix_index;
mod remote;
mod ring;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, counter, gauge};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use self::causes::NamedCauses;
pub(crate) use self::causes::{DeletionCause, eviction_marker, is_eviction_marker};
pub(in crate::store) use self::event::Previous;
pub(crate) use self::event::{ChangeSource, EventDetails, KeyChange};
pub use self::event::{Event, EventBatch, WatchEnd};
use self::key_watches::KeyWatchId;
pub(crate) use self::log::LogEvents;
use self::prefix_index::WatcherId;
pub(crate) use self::ring::with_derived_events;
use self::ring::{Bounds, ExceededLimit, Ring};
use super::error::Error;
use super::update::Op;
use super::{Frame, Rejection};
use crate::clock::Clock;
use crate::telemetry;
use crate::types::{Ballot, Key, ShardId, StorageId};

/// The most changes kept, of all shards together.
pub const FEED_EVENTS_MAX: usize = 65_536;
/// The most memory that the kept changes take, in bytes.
pub const FEED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The most watchers at once. By default the socket allows as many connections.
pub const WATCHERS_MAX: usize = 10_000;
/// The most [key watches](Feed::watch_key) at once.
const KEY_WATCHES_MAX: usize = 65_536;
/// The most prefixes that all watchers watch together.
pub const WATCHED_PREFIXES_MAX: usize = 16_384;
/// The most shards whose changes are kept.
pub const RECORDED_SHARDS_MAX: usize = 4_096;
/// How long a shard's changes are kept once nobody watches it.
pub const KEPT_FOR: Duration = Duration::from_secs(10 * 60);

const BOUNDS: Bounds = Bounds {
    events_max: FEED_EVENTS_MAX,
    bytes_max: FEED_BYTES_MAX,
    shards_max: RECORDED_SHARDS_MAX,
    watchers_max: WATCHERS_MAX,
    key_watches_max: KEY_WATCHES_MAX,
    prefixes_max: WATCHED_PREFIXES_MAX,
    kept_for: KEPT_FOR,
};

/// A position in a node's feed: `<storage id>.<number>`. Only that node can resume from it, and only until it restarts.
///
/// On the Raft log, the two halves name a position in the log instead, from which any node can resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventId {
    /// The ID of the node's disk.
    pub storage_id: StorageId,
    /// Everything up to this event was seen.
    pub number: u64,
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.storage_id, self.number)
    }
}

/// The text is not a valid [`EventId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("want an id as events have it, such as 00f3a1b2c4d5e6f7.4611686018427387904")]
pub struct InvalidEventId;

impl FromStr for EventId {
    type Err = InvalidEventId;

    fn from_str(text: &str) -> Result<Self, InvalidEventId> {
        let (storage_id, number) = text.split_once('.').ok_or(InvalidEventId)?;
        let is_all_digits =
            |text: &str, digit: fn(&u8) -> bool| !text.is_empty() && text.bytes().all(|byte| digit(&byte));
        if storage_id.len() != 16
            || !is_all_digits(storage_id, u8::is_ascii_hexdigit)
            || !is_all_digits(number, u8::is_ascii_digit)
        {
            return Err(InvalidEventId);
        }
        let storage_id = StorageId::try_from(storage_id.to_owned()).map_err(|_| InvalidEventId)?;
        Ok(Self { storage_id, number: number.parse().map_err(|_| InvalidEventId)? })
    }
}

/// The changes of one node's shards.
pub struct Feed {
    ring: Mutex<Ring<Arc<Notify>>>,
    /// Whether any shard's events are kept. If not, commits skip the ring's lock.
    is_recording: AtomicBool,
    storage_id: AtomicU64,
    /// The changes of each Raft log have come up to this version.
    log_versions: outrigger_log::PerGroup<AtomicI64>,
    clock: Arc<dyn Clock>,
    watchers: Gauge,
    events: Counter,
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("watchers", &self.ring.lock().watchers()).finish_non_exhaustive()
    }
}

impl Feed {
    pub(crate) fn new(clock: Arc<dyn Clock>, bytes_max: usize) -> Arc<Self> {
        // Start in the lower half, so that the counter cannot overflow.
        let first = rand::random::<u64>() >> 1;
        Arc::new(Self {
            ring: Mutex::new(Ring::new(Bounds { bytes_max, ..BOUNDS }, first)),
            is_recording: AtomicBool::new(false),
            storage_id: AtomicU64::new(rand::random()),
            log_versions: outrigger_log::PerGroup::default(),
            clock,
            watchers: gauge!(telemetry::WATCHERS),
            events: counter!(telemetry::WATCH_EVENTS),
        })
    }

    /// Sets the disk ID with which event IDs begin. It is random until this is called.
    pub fn set_storage_id(&self, id: StorageId) {
        self.storage_id.store(id.0, Ordering::Relaxed);
    }

    /// Ends every watch: each learns that the node stops.
    pub fn close(&self) {
        let notifiers = self.ring.lock().close();
        notifiers.iter().for_each(|notifier| notifier.notify_one());
    }

    /// The id of the position after event `number`.
    #[must_use]
    pub fn id(&self, number: u64) -> EventId {
        EventId { storage_id: StorageId(self.storage_id.load(Ordering::Relaxed)), number }
    }

    /// Adds a watcher of the keys of `shard` under any of `prefixes`. It resumes after `since` if all later events are
    /// still here, and otherwise starts now. `notifier` is notified whenever there are new events.
    ///
    /// [`Rejection::Busy`] if there are too many watchers.
    pub fn watch(
        self: &Arc<Self>,
        shard: &ShardId,
        prefixes: Vec<String>,
        since: Option<EventId>,
        notifier: Arc<Notify>,
    ) -> Result<Watch, Error> {
        // An ID from another node's feed cannot be resumed from.
        let ours = since.filter(|since| *since == self.id(since.number)).map(|since| since.number);
        let mut ring = self.ring.lock();
        let (id, resumed) = ring.watch(shard, prefixes, ours, Arc::clone(&notifier)).map_err(busy)?;
        self.is_recording.store(true, Ordering::Release);
        drop(ring);
        self.watchers.increment(1.0);
        Ok(Watch { feed: Arc::clone(self), id, resumed, notifier })
    }

    /// Adds a watch on one key: notifies `notifier` whenever the key may have changed, and when the node stops. The shard
    /// counts as watched meanwhile.
    ///
    /// [`Rejection::Busy`] if there are too many key watches. They do not count toward the limit on watchers.
    pub(crate) fn watch_key(
        self: &Arc<Self>,
        shard: &ShardId,
        key: &Key,
        notifier: Arc<Notify>,
    ) -> Result<KeyWatch, Error> {
        let mut ring = self.ring.lock();
        let id = ring.add_key_watch(shard, key, notifier).map_err(busy)?;
        self.is_recording.store(true, Ordering::Release);
        Ok(KeyWatch { feed: Arc::clone(self), shard: shard.clone(), key: key.clone(), id })
    }

    /// Whether [`Feed::recorder`] needs the key's previous version for this frame.
    pub(super) fn needs_previous(&self, frame: &Frame) -> bool {
        self.is_recording.load(Ordering::Acquire) && self.ring.lock().needs_previous(frame)
    }

    /// Returns a function that records these `frames`, which were committed together. Call it under the lock of their shard's overlay.
    /// No watcher gets any of them until the function is dropped.
    pub(super) fn recorder(&self, frames: &[Frame]) -> impl FnMut(&Frame, Previous) {
        let has_causes = frames.len() > 1 && self.is_recording.load(Ordering::Acquire);
        let causes = if has_causes { NamedCauses::of(frames) } else { NamedCauses::default() };
        let (mut recording, mut causes) = (None, Some(causes));
        move |frame, before| {
            if self.is_recording.load(Ordering::Acquire) && !frame.key.is_internal() {
                let begin = || Recording {
                    ring: self.ring.lock(),
                    causes: causes.take().unwrap_or_default(),
                    after_renames: Vec::new(),
                };
                recording.get_or_insert_with(begin).record(frame, before);
            }
        }
    }

    /// Call it before a value of version `upd` becomes visible. If the key's present value expired before anything replaced it, records
    /// the deletion that no frame has brought, with a version just below `upd`. `stored` looks that value up.
    ///
    /// This node may have missed a write that extended the value's life. So `successor_of` is asked which ballot came after the value's,
    /// and nothing is recorded if it cannot tell.
    pub(super) fn push_expiry(
        &self,
        (shard, key): (&ShardId, &Key),
        upd: Ballot,
        stored: impl FnOnce() -> Previous,
        successor_of: impl FnOnce(Ballot) -> Option<Ballot>,
    ) {
        if !self.is_recording.load(Ordering::Acquire) || key.is_internal() {
            return;
        }
        let Some(latest) = self.ring.lock().latest(shard, key) else { return };
        let (previous, deleted) = (if latest == Previous::Unknown { stored() } else { latest }, upd.overwritten());
        if let Previous::Known { ballot, upd: seen, expires: Some(expires), .. } = previous
            && seen < deleted
            && successor_of(ballot).is_some_and(|next| expires.is_past(next.min(deleted).nanos()))
        {
            let notifiers =
                self.ring.lock().add_event(shard, key, &Op::Del, (ballot, deleted), Some(expires), Some(seen));
            notifiers.iter().for_each(|notifier| notifier.notify_one());
        }
    }

    /// Withholds the shard's events from its watchers from now on if `is_withheld`, and releases them otherwise.
    pub(super) fn set_withheld(&self, shard: &ShardId, is_withheld: bool) {
        let notifiers = self.ring.lock().set_withheld(shard, is_withheld);
        notifiers.iter().for_each(|notifier| notifier.notify_one());
    }

    /// Records a local write that has just become visible. Call it under the lock of its shard's overlay.
    pub(super) fn push_local_write(&self, shard: &ShardId, key: &Key, op: &Op, upd: Ballot) {
        if self.is_recording.load(Ordering::Acquire) {
            let notifiers = self.ring.lock().push_local_write(shard, key, op, upd);
            notifiers.iter().for_each(|notifier| notifier.notify_one());
        }
    }

    /// Makes the key's watchers start over, because the key has changed to an unknown value. Call it under the lock of
    /// the shard's overlay.
    pub(crate) fn invalidate_key(&self, shard: &ShardId, key: &Key) {
        if self.is_recording.load(Ordering::Acquire) {
            let notifiers = self.ring.lock().invalidate_key(shard, key);
            notifiers.iter().for_each(|notifier| notifier.notify_one());
        }
    }

    /// Whether the shard has a watcher.
    #[must_use]
    pub fn is_watched(&self, shard: &ShardId) -> bool {
        self.ring.lock().is_watched(shard)
    }

    /// Whether it has one that reads the events of a prefix. A blocked pop does not.
    pub(crate) fn has_event_readers(&self, shard: &ShardId) -> bool {
        self.ring.lock().has_event_readers(shard)
    }

    /// The shards that have a watcher.
    #[must_use]
    pub fn watched(&self) -> Vec<ShardId> {
        self.ring.lock().watched()
    }

    /// Makes the shard's watchers start over, because rows have changed without events.
    pub(crate) fn reset_watchers(&self, shard: &ShardId) {
        let notifiers = self.ring.lock().reset_watchers(shard);
        notifiers.iter().for_each(|notifier| notifier.notify_one());
    }

    /// Drops the events of shards that have not been watched for a long time. Returns whether those of any are still kept.
    pub(crate) fn expire(&self) -> bool {
        let mut ring = self.ring.lock();
        ring.expire(self.clock.monotonic());
        self.is_recording.store(ring.is_recording(), Ordering::Release);
        ring.is_recording()
    }
}

/// Holds the ring while the frames of one commit enter it.
struct Recording<'a> {
    ring: MutexGuard<'a, Ring<Arc<Notify>>>,
    causes: NamedCauses,
    /// These enter last, because subscribers expect `rename_from` before `rename_to`.
    after_renames: Vec<(Frame, Previous)>,
}

impl Recording<'_> {
    fn record(&mut self, frame: &Frame, before: Previous) {
        if self.causes.follows_rename(frame) {
            self.after_renames.push((frame.clone(), before));
        } else {
            self.push(frame, before);
        }
    }

    fn push(&mut self, frame: &Frame, before: Previous) {
        self.ring.push(frame, before).iter().for_each(|notifier| notifier.notify_one());
        if let Some(cause) = self.causes.of_deletion(frame) {
            self.ring.explain_deletion(frame, cause);
        }
    }
}

impl Drop for Recording<'_> {
    fn drop(&mut self) {
        for (frame, before) in std::mem::take(&mut self.after_renames) {
            self.push(&frame, before);
        }
    }
}

fn busy(full: ExceededLimit) -> Error {
    let ExceededLimit { what, max } = full;
    Rejection::Busy(format!("this node has all of the {max} {what} that it may have; try again later")).into()
}

/// See [`Feed::watch_key`]. Dropping it ends the key watch.
#[derive(Debug)]
pub(crate) struct KeyWatch {
    feed: Arc<Feed>,
    shard: ShardId,
    key: Key,
    id: KeyWatchId,
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        let now = self.feed.clock.monotonic();
        self.feed.ring.lock().remove_key_watch(&self.shard, &self.key, self.id, now);
    }
}

/// One watcher's position in the feed. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watch {
    feed: Arc<Feed>,
    id: WatcherId,
    resumed: bool,
    notifier: Arc<Notify>,
}

impl Watch {
    /// Whether the watch resumed at the requested position. Otherwise it started now, and needs a snapshot first.
    #[must_use]
    pub fn is_resumed(&self) -> bool {
        self.resumed
    }

    /// Restarts the watch at this moment, skipping all earlier events. Call it at the moment at which a snapshot is
    /// taken.
    pub fn skip_to_latest(&self) -> EventId {
        let number = self.feed.ring.lock().skip_to_latest(self.id);
        self.feed.id(number)
    }

    /// For a watcher that has no snapshot to start over from. If it has missed a change, it goes on with those after. Returns whether it had.
    pub(crate) fn skip_gap(&self) -> bool {
        self.feed.ring.lock().skip_gap(self.id)
    }

    /// Watches other prefixes from now on.
    pub fn set_prefixes(&self, prefixes: Vec<String>) -> Result<(), Error> {
        self.feed.ring.lock().set_prefixes(self.id, prefixes).map_err(busy)
    }

    /// Waits until there is something to take.
    pub async fn changed(&self) {
        // A notification that came before this wait is not lost.
        while !self.feed.ring.lock().is_pending(self.id) {
            self.notifier.notified().await;
        }
    }

    /// Fails if the node is ending all watches. Takes no events.
    pub fn check_open(&self) -> Result<(), WatchEnd> {
        if self.feed.ring.lock().is_closed() { Err(WatchEnd::Stopping) } else { Ok(()) }
    }

    /// The next events: at most `events_max`, and none further once they have `bytes_max` bytes together. After an error
    /// there are no more.
    pub fn take(&self, events_max: usize, bytes_max: usize) -> Result<EventBatch, WatchEnd> {
        let taken = self.feed.ring.lock().take(self.id, events_max, bytes_max);
        self.count(taken)
    }

    /// [`Self::take`], and the details of each event.
    pub(crate) fn take_with_details(
        &self,
        events_max: usize,
        bytes_max: usize,
    ) -> Result<(EventBatch, Vec<EventDetails>), WatchEnd> {
        let mut ring = self.feed.ring.lock();
        let taken = self.count(ring.take(self.id, events_max, bytes_max))?;
        let details = ring.details_of(self.id, &taken.events);
        Ok((taken, details))
    }

    fn count(&self, taken: Result<EventBatch, WatchEnd>) -> Result<EventBatch, WatchEnd> {
        match &taken {
            Ok(taken) => self.feed.events.increment(taken.events.len() as u64),
            Err(cut) => counter!(telemetry::WATCHES_CUT, "reason" => reason(*cut)).increment(1),
        }
        taken
    }

    /// The id of the position after event `number`.
    #[must_use]
    pub fn event_id(&self, number: u64) -> EventId {
        self.feed.id(number)
    }
}

fn reason(cut: WatchEnd) -> &'static str {
    match cut {
        WatchEnd::Overrun => "overrun",
        WatchEnd::Lost => "lost",
        WatchEnd::Stopping => "stopping",
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let now = self.feed.clock.monotonic();
        self.feed.ring.lock().remove_watcher(self.id, now);
        self.feed.watchers.decrement(1.0);
    }
}
