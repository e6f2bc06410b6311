//! The appliers' work queue: the shards with committed frames that are not in their files yet, ordered by due time.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Shard;
use crate::clock::Clock;
use crate::store::memory::backlog::ApplyBacklog;

/// How long frames gather before they are applied. If a key is rewritten meanwhile, only its last frame reaches the file,
/// and a closed file is opened once for all frames. With one second instead of five, a write took a tenth more CPU time.
pub(super) const APPLY_DELAY: Duration = Duration::from_secs(5);

/// Shards with frames to apply, each at most once.
#[derive(Debug, Default)]
struct DueShards {
    /// Ordered by due time, then by arrival.
    by_due: BTreeMap<(Duration, u64), Shard>,
    /// Counts arrivals, to break ties.
    arrivals: u64,
    /// The store was dropped, and no shard is queued any more: a queued handle would keep the shard and this queue alive.
    is_cleared: bool,
}

#[derive(Debug, Default)]
pub(in crate::store) struct ApplyQueue {
    waiting: Mutex<DueShards>,
    changed: Notify,
    /// Cancelled to make the appliers serve all queued shards at once, and then end.
    pub(super) stopping: CancellationToken,
}

impl ApplyQueue {
    /// Adds a shard, unless it is queued already or being served. No frame is missed in the latter case, because an applier checks for new
    /// frames before it releases a shard.
    pub(in crate::store) fn push(&self, shard: &Shard, due: impl FnOnce() -> Duration) {
        if !shard.state.is_queued.swap(true, Ordering::AcqRel) {
            self.push_again(shard.clone_without_file(), due());
        }
    }

    /// Queues a shard whose `is_queued` flag is set already.
    pub(super) fn push_again(&self, shard: Shard, due: Duration) {
        let mut waiting = self.waiting.lock();
        if waiting.is_cleared {
            return;
        }
        waiting.arrivals += 1;
        let sort_key = (due, waiting.arrivals);
        waiting.by_due.insert(sort_key, shard);
        drop(waiting);
        self.changed.notify_one();
    }

    /// Waits until a shard is due, and returns it. Due times are ignored while the store is stopping or `backlog` is urgent (a caller waits
    /// for the frames, or there are many). `None` once the store is stopping and the queue is empty.
    pub(super) async fn pop(&self, clock: &dyn Clock, backlog: &ApplyBacklog) -> Option<Shard> {
        loop {
            // Subscribe before checking, so that no later notification is missed.
            let (changed, became_urgent) = (self.changed.notified(), backlog.became_urgent.notified());
            let at_once = self.stopping.is_cancelled() || backlog.is_urgent();
            let due = match self.take_due(clock.monotonic(), at_once) {
                Ok(shard) => return Some(shard),
                Err(due) => due,
            };
            if due.is_none() && self.stopping.is_cancelled() {
                return None;
            }
            tokio::select! {
                () = changed => {}
                () = became_urgent => {}
                () = self.stopping.cancelled() => {}
                () = tokio::time::sleep(due.unwrap_or_default()), if due.is_some() => {}
            }
        }
    }

    /// Takes the first shard if it is due, or with `at_once`. Otherwise the error is the time until it is due, or `None` if the queue is
    /// empty.
    fn take_due(&self, now: Duration, at_once: bool) -> Result<Shard, Option<Duration>> {
        let mut waiting = self.waiting.lock();
        let first = waiting.by_due.first_entry().ok_or(None)?;
        let due = first.key().0;
        if due > now && !at_once {
            return Err(Some(due.saturating_sub(now)));
        }
        let shard = first.remove();
        if !waiting.by_due.is_empty() {
            // One notification may stand for several shards.
            self.changed.notify_one();
        }
        Ok(shard)
    }

    /// Lets the appliers finish what they have and end.
    pub(in crate::store) fn stop(&self) {
        self.stopping.cancel();
    }

    /// Drops all handles, as the store is dropped.
    pub(in crate::store) fn clear(&self) {
        *self.waiting.lock() = DueShards { is_cleared: true, ..DueShards::default() };
    }

    /// Waits before a worker's next try; cut short by [`ApplyQueue::stop`].
    pub(in crate::store) async fn sleep_unless_stopped(&self, pause: Duration) {
        if pause.is_zero() {
            return;
        }
        // Either the timeout or the stop ends the wait.
        let _ = tokio::time::timeout(pause, self.stopping.cancelled()).await;
    }
}
