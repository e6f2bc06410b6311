//! Log shipping. Ten times a second, the changes from the change feed (`change_feed.rs`) are *cut* into a slice. Every two seconds the
//! slices are *shipped*: uploaded as one object, a segment. One shipper writes one uninterrupted log, which is called a *term*.
//!
//! A shard is *ready* if this node's copy of it is complete and consistent. The changes of other shards are *held back* in the feed, so
//! that no slice has only part of a transaction.
//!
//! A *date* is a timestamp in Unix milliseconds.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::change_feed::{BackupFeed, TakenChanges};
use super::context::{RETRY_TIME_MAX, SchedulerContext, millis};
use super::dates::TermDates;
use super::lease::{BackupLease, RENEW_EVERY};
use crate::backup::error::BackupError;
use crate::backup::format::{BackupId, ChangeSlice, FORMAT, SegmentId, SegmentName};
use crate::backup::repository::Repository;
use crate::types::ShardId;

/// The length of a slice, and so the precision of a point-in-time restore.
const CUT_EVERY: Duration = Duration::from_millis(100);
/// How often a segment is uploaded. Each is a request that the object store charges for.
const SHIP_EVERY: Duration = Duration::from_secs(2);
/// How often an empty segment records that nothing has changed, in milliseconds.
const IDLE_MILLIS: i64 = 30_000;
/// With this many bytes of slices queued, changes stay in the change feed, where a key's new change replaces its previous one.
const SLICES_BYTES_SOFT_MAX: usize = 8 * 1024 * 1024;
/// A shard that is held back for longer than this many milliseconds is listed as behind in the slices.
const BEHIND_MILLIS: i64 = 2_000;

pub(super) struct Shipper<'a> {
    context: &'a SchedulerContext,
    repository: &'a Repository,
    lease: &'a BackupLease,
    change_feed: &'a BackupFeed,
    /// The id under which the repository keeps this cluster's backups and segments.
    history: BackupId,
    dates: Mutex<TermDates>,
    queue: Mutex<SliceQueue>,
    /// The segment that the object store has not confirmed. It is sent again with the same slices. Locked while it is sent.
    unconfirmed: tokio::sync::Mutex<Option<(SegmentName, Arc<Vec<ChangeSlice>>)>>,
}

struct SliceQueue {
    slices: Vec<ChangeSlice>,
    bytes: usize,
    next_segment: SegmentId,
    /// The date of the last cut.
    last_cut_at: i64,
    /// The date of the last cut that produced a slice.
    last_slice_at: i64,
    /// The shards that are held back, and since when.
    held_back: Vec<(ShardId, i64)>,
    /// A restore has all that was committed here up to this date, once the term has a backup.
    shipped_until: i64,
    has_backup: bool,
}

impl SliceQueue {
    /// The date up to which every change has been cut into a slice. A shard that is held back keeps this date from advancing.
    fn complete_until(&self) -> i64 {
        self.held_back.iter().map(|(_, since)| *since).min().unwrap_or(self.last_cut_at)
    }

    /// Records a cut at `date`, which has left the changes of `unready_shards` in the feed.
    fn record_cut(&mut self, date: i64, mut unready_shards: HashSet<ShardId>) {
        // Shards that are still held back keep their date. Those that are newly held back get that of the previous cut.
        let previous_cut_at = self.last_cut_at;
        self.held_back.retain(|(shard, _)| unready_shards.remove(shard));
        self.held_back.extend(unready_shards.into_iter().map(|shard| (shard, previous_cut_at)));
        self.last_cut_at = date;
    }

    /// The shards that, at `date`, have been held back for so long that a restore should report them.
    fn shards_behind(&self, date: i64) -> Vec<ShardId> {
        self.held_back
            .iter()
            .filter(|(_, since)| date - since > BEHIND_MILLIS)
            .map(|(shard, _)| shard.clone())
            .collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CutReason {
    Timer,
    /// Cuts even if the queue is full or nothing has changed.
    Flush,
}

impl<'a> Shipper<'a> {
    /// Begins a term.
    pub(super) fn new(
        context: &'a SchedulerContext,
        repository: &'a Repository,
        lease: &'a BackupLease,
        change_feed: &'a BackupFeed,
        history: BackupId,
    ) -> Self {
        change_feed.open();
        let mut dates = TermDates::default();
        let now = dates.date_at(context.date(), millis(context.monotonic()));
        let term = BackupId::new(lease.update_running_time(), rand::random());
        let queue = SliceQueue {
            slices: Vec::new(),
            bytes: 0,
            next_segment: SegmentId { log_id: term, number: 0 },
            last_cut_at: now,
            last_slice_at: now,
            held_back: Vec::new(),
            shipped_until: now,
            has_backup: false,
        };
        Self {
            context,
            repository,
            lease,
            change_feed,
            history,
            dates: dates.into(),
            queue: Mutex::new(queue),
            unconfirmed: None.into(),
        }
    }

    /// The current date. If the system clocks are set during the term, this date does not jump with them.
    pub(super) fn date(&self) -> i64 {
        self.dates.lock().date_at(self.context.date(), millis(self.context.monotonic()))
    }

    pub(super) fn were_clocks_set(&self) -> bool {
        self.dates.lock().were_clocks_set
    }

    /// The number of the next segment. Whatever is committed from now on will be in that segment or a later one.
    pub(super) fn next_segment(&self) -> SegmentId {
        self.queue.lock().next_segment
    }

    /// Records that the term has a backup, which makes its segments restorable.
    pub(super) fn on_backup(&self) {
        self.queue.lock().has_backup = true;
        self.report_progress();
    }

    /// Cuts and ships changes. Returns only when the object store has been failing for too long.
    pub(super) async fn run(&self) -> BackupError {
        let cutting = async {
            loop {
                tokio::time::sleep(CUT_EVERY).await;
                self.cut_slice(CutReason::Timer);
            }
        };
        tokio::select! {
            never = cutting => never,
            error = self.keep_shipping() => error,
        }
    }

    async fn keep_shipping(&self) -> BackupError {
        let (mut tried_at, mut succeeded_at) = (self.context.monotonic(), self.context.monotonic());
        loop {
            tokio::time::sleep(CUT_EVERY).await;
            // A full queue is shipped early, unless the last attempt failed.
            let is_full = self.queue.lock().bytes >= SLICES_BYTES_SOFT_MAX && succeeded_at >= tried_at;
            if !is_full && self.context.since(tried_at) < SHIP_EVERY {
                continue;
            }
            tried_at = self.context.monotonic();
            let Err(error) = self.ship().await else {
                succeeded_at = self.context.monotonic();
                if self.lease.record.lock().shipping_failure.take().is_some() {
                    tracing::info!("changes are shipped again");
                }
                continue;
            };
            if self.lease.record.lock().shipping_failure.replace(error.to_string()).is_none() {
                tracing::warn!(%error, "changes could not be shipped; they wait in memory");
            }
            if self.context.since(succeeded_at) >= RETRY_TIME_MAX {
                return error;
            }
        }
    }

    /// Ships what has been committed here, and returns whether nothing was held back. Needs no lease, as no other node writes to this term.
    pub(super) async fn flush(&self) -> Result<bool, BackupError> {
        self.cut_slice(CutReason::Flush);
        let is_nothing_held_back = self.change_feed.is_open() && self.queue.lock().held_back.is_empty();
        // Ship twice, as the first call may only resend an unconfirmed segment.
        self.ship().await?;
        self.ship().await.map(|()| is_nothing_held_back)
    }

    /// Moves the changes of all ready shards into a new slice.
    fn cut_slice(&self, reason: CutReason) {
        let mut queue = self.queue.lock();
        // If the backup lease was not renewed in time, this node may be partitioned. It would then see no changes, and must not record
        // that there were none.
        let may_be_partitioned = self.lease.unconfirmed_for() > 2 * RENEW_EVERY;
        if reason == CutReason::Timer && (may_be_partitioned || queue.bytes >= SLICES_BYTES_SOFT_MAX) {
            return;
        }
        let cut_at = self.date().max(queue.last_cut_at);
        let Some(TakenChanges { shards, flushes, bytes, unready_shards }) = self.take_ready_changes() else { return };
        let slice_start = queue.complete_until();
        queue.record_cut(cut_at, unready_shards);
        let is_empty_slice_due = reason == CutReason::Flush || cut_at - queue.last_slice_at >= IDLE_MILLIS;
        if shards.is_empty() && (may_be_partitioned || !is_empty_slice_due) {
            return;
        }
        // The date is read after the changes were taken, and rounded up: a restore must never include changes from after its target time.
        let slice_end = (self.date() + 1).max(queue.last_slice_at + 1);
        let behind = queue.shards_behind(slice_end);
        queue.slices.push(ChangeSlice {
            after_ms: slice_start,
            until_ms: slice_end,
            shards,
            lagging_shards: behind,
            flushes,
        });
        queue.last_slice_at = slice_end;
        queue.bytes += bytes;
    }

    /// Takes the changes of the ready shards from the feed, and asks for copies of those that this node lacks. `None` if the feed is
    /// closed.
    fn take_ready_changes(&self) -> Option<TakenChanges> {
        let SchedulerContext { store, replicator, .. } = self.context;
        let holds_every_shard = replicator.holds_every_shard();
        let mut complete_copies = HashSet::new();
        if !holds_every_shard {
            for shard in self.change_feed.shards() {
                replicator.want_copy(&shard);
                if replicator.has_copy(&shard) {
                    complete_copies.insert(shard);
                }
            }
        }
        let is_ready =
            |shard: &ShardId| (holds_every_shard || complete_copies.contains(shard)) && !store.is_inconsistent(shard);
        self.change_feed.take(is_ready, store.clock_offset())
    }

    /// Uploads one segment: the unconfirmed one if there is one, or else all queued slices.
    async fn ship(&self) -> Result<(), BackupError> {
        let mut unconfirmed = self.unconfirmed.lock().await;
        // The date up to which all changes are uploaded if this call succeeds. It stays `None` if an old segment is only sent again.
        let mut complete_until = None;
        if unconfirmed.is_none() {
            let (name, slices) = {
                let mut queue = self.queue.lock();
                complete_until = Some(queue.complete_until());
                queue.bytes = 0;
                (
                    SegmentName { id: queue.next_segment, date_ms: queue.last_slice_at },
                    std::mem::take(&mut queue.slices),
                )
            };
            *unconfirmed = (!slices.is_empty()).then(|| (name, Arc::new(slices)));
        }
        if let Some((name, slices)) = unconfirmed.clone() {
            let format = slices.iter().map(ChangeSlice::format).fold(FORMAT, u8::max);
            self.repository.write(name.object_name(self.history), slices, format).await?;
            *unconfirmed = None;
            self.queue.lock().next_segment = name.id.next();
        }
        if let Some(until) = complete_until {
            self.queue.lock().shipped_until = until;
            self.report_progress();
        }
        Ok(())
    }

    /// Writes into the lease record, which all nodes read, up to which date changes can be restored.
    fn report_progress(&self) {
        let queue = self.queue.lock();
        if queue.has_backup {
            self.lease.record.lock().shipped_until_date = queue.shipped_until;
        }
    }
}

impl Drop for Shipper<'_> {
    fn drop(&mut self) {
        self.change_feed.close();
    }
}
