//! Log shipping for one *term* (one node's uninterrupted log of changes). Ten times a second, the changes from the change feed
//! (`change_feed.rs`) are *cut* into a slice. Every two seconds the slices are *shipped*: uploaded as one object, a segment.
//!
//! A shard's changes are held back while this node's copy is inconsistent or incomplete, so that no slice has only part of a transaction.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::change_feed::BackupFeed;
use super::dates::TermDates;
use super::lease::{BackupLease, RENEW_EVERY};
use super::parts::{FAILING_MAX, SchedulerParts, millis};
use crate::backup::error::BackupError;
use crate::backup::format::{BackupId, ChangeSlice, FORMAT, SegmentName, SegmentNumber};
use crate::backup::repository::Repository;
use crate::replication::Replicator as _;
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
    parts: &'a SchedulerParts,
    repository: &'a Repository,
    lease: &'a BackupLease,
    change_feed: &'a BackupFeed,
    /// The cluster's history in the repository, that is, all of its backups and segments.
    history: BackupId,
    dates: Mutex<TermDates>,
    queue: Mutex<SliceQueue>,
    /// The segment that the object store has not confirmed. It is sent again with the same slices. Locked while it is sent.
    unconfirmed: tokio::sync::Mutex<Option<(SegmentName, Arc<Vec<ChangeSlice>>)>>,
}

struct SliceQueue {
    slices: Vec<ChangeSlice>,
    bytes: usize,
    next: SegmentNumber,
    /// The dates of the last cut, and of the last cut that produced a slice.
    cut: i64,
    sliced: i64,
    /// The shards that are held back, and since when.
    held: Vec<(ShardId, i64)>,
    /// A restore has all that was committed here up to this date, once the term has a backup.
    shipped: i64,
    has_backup: bool,
}

impl<'a> Shipper<'a> {
    /// Begins a term.
    pub(super) fn new(
        parts: &'a SchedulerParts,
        repository: &'a Repository,
        lease: &'a BackupLease,
        change_feed: &'a BackupFeed,
        history: BackupId,
    ) -> Self {
        change_feed.open();
        let mut dates = TermDates::default();
        let now = dates.at(parts.date(), millis(parts.monotonic()));
        let term = BackupId::new(lease.running_time(0), rand::random());
        let next = SegmentNumber { term, number: 0 };
        let (slices, held) = Default::default();
        let queue = SliceQueue { slices, bytes: 0, next, cut: now, sliced: now, held, shipped: now, has_backup: false };
        Self {
            parts,
            repository,
            lease,
            change_feed,
            history,
            dates: dates.into(),
            queue: Mutex::new(queue),
            unconfirmed: None.into(),
        }
    }

    /// In Unix milliseconds, by the clocks as they were when the term began.
    pub(super) fn date(&self) -> i64 {
        self.dates.lock().at(self.parts.date(), millis(self.parts.monotonic()))
    }

    pub(super) fn were_clocks_set(&self) -> bool {
        self.dates.lock().were_clocks_set
    }

    /// The number of the next segment. Whatever is committed from now on will be in that segment or a later one.
    pub(super) fn next_segment(&self) -> SegmentNumber {
        self.queue.lock().next
    }

    /// Records that the term has a backup, which makes its segments restorable.
    pub(super) fn on_backup(&self) {
        self.queue.lock().has_backup = true;
        self.report();
    }

    /// Cuts and ships changes. Returns only when the object store has been failing for too long.
    pub(super) async fn run(&self) -> BackupError {
        let cutting = async {
            loop {
                tokio::time::sleep(CUT_EVERY).await;
                self.cut(false);
            }
        };
        tokio::select! {
            never = cutting => never,
            error = self.keep_shipping() => error,
        }
    }

    async fn keep_shipping(&self) -> BackupError {
        let (mut tried, mut succeeded) = (self.parts.monotonic(), self.parts.monotonic());
        loop {
            tokio::time::sleep(CUT_EVERY).await;
            // A full queue is shipped early, unless the last attempt failed.
            let is_full = self.queue.lock().bytes >= SLICES_BYTES_SOFT_MAX && succeeded >= tried;
            if !is_full && self.parts.since(tried) < SHIP_EVERY {
                continue;
            }
            tried = self.parts.monotonic();
            let Err(error) = self.ship().await else {
                succeeded = self.parts.monotonic();
                if self.lease.ledger.lock().shipping_failure.take().is_some() {
                    tracing::info!("changes are shipped again");
                }
                continue;
            };
            if self.lease.ledger.lock().shipping_failure.replace(error.to_string()).is_none() {
                tracing::warn!(%error, "changes could not be shipped; they wait in memory");
            }
            if self.parts.since(succeeded) >= FAILING_MAX {
                return error;
            }
        }
    }

    /// Ships what has been committed here, and returns whether nothing was held back. Needs no lease, as no other node writes to this term.
    pub(super) async fn flush(&self) -> Result<bool, BackupError> {
        self.cut(true);
        let is_all = self.change_feed.is_open() && self.queue.lock().held.is_empty();
        // Ship twice, as the first call may only resend an unconfirmed segment.
        self.ship().await?;
        self.ship().await.map(|()| is_all)
    }

    /// Moves the changes of all complete shards into a new slice. `is_last` is for a flush: it cuts even if the queue is full or idle.
    fn cut(&self, is_last: bool) {
        let SchedulerParts { store, replicator, .. } = self.parts;
        let mut queue = self.queue.lock();
        // If the backup lease was not renewed in time, this node may be partitioned. It would then see no changes, and must not record
        // that there were none.
        let is_in_doubt = self.lease.unconfirmed_for() > 2 * RENEW_EVERY;
        if (is_in_doubt || queue.bytes >= SLICES_BYTES_SOFT_MAX) && !is_last {
            return;
        }
        // `before` is the date of this cut. A shard is ready if this node has a complete and consistent copy of it.
        let (before, holds_all) = (self.date().max(queue.cut), replicator.holds_every_shard());
        let mut whole = HashSet::new();
        for shard in if holds_all { Vec::new() } else { self.change_feed.shards() } {
            replicator.want_copy(&shard);
            whole.extend(replicator.has_copy(&shard).then_some(shard));
        }
        let ready = |shard: &ShardId| (holds_all || whole.contains(shard)) && !store.is_inconsistent(shard);
        // `left` are the shards that have changes but are not ready. There is no result once the feed is closed.
        let Some((shards, bytes, mut left)) = self.change_feed.take(ready, store.clock_offset()) else { return };
        let unchanged_until = queue.held.iter().map(|(_, since)| *since).min().unwrap_or(queue.cut);
        let cut = queue.cut;
        // Shards that are still held back keep their date. Those that are newly held back get that of the previous cut.
        queue.held.retain(|(shard, _)| left.remove(shard));
        queue.held.extend(left.into_iter().map(|shard| (shard, cut)));
        queue.cut = before;
        if shards.is_empty() && (is_in_doubt || (!is_last && before - queue.sliced < IDLE_MILLIS)) {
            return;
        }
        // The date is read after the changes were taken, and rounded up: a restore must never include changes from after its target time.
        let millis = (self.date() + 1).max(queue.sliced + 1);
        let behind = queue.held.iter().filter(|(_, since)| millis - since > BEHIND_MILLIS);
        let behind = behind.map(|(shard, _)| shard.clone()).collect();
        queue.slices.push(ChangeSlice { unchanged_until, millis, shards, behind });
        (queue.sliced, queue.bytes) = (millis, queue.bytes + bytes);
    }

    /// Uploads one segment: the unconfirmed one if there is one, or else all queued slices.
    async fn ship(&self) -> Result<(), BackupError> {
        let mut unconfirmed = self.unconfirmed.lock().await;
        // The date up to which all changes are uploaded if this call succeeds. It stays `None` if an old segment is only sent again.
        let mut complete_until = None;
        if unconfirmed.is_none() {
            let (name, slices) = {
                let mut queue = self.queue.lock();
                complete_until = Some(queue.held.iter().map(|(_, since)| *since).min().unwrap_or(queue.cut));
                queue.bytes = 0;
                (SegmentName { place: queue.next, millis: queue.sliced }, std::mem::take(&mut queue.slices))
            };
            *unconfirmed = (!slices.is_empty()).then(|| (name, Arc::new(slices)));
        }
        if let Some((name, slices)) = unconfirmed.clone() {
            let format = slices.iter().map(ChangeSlice::format).fold(FORMAT, u8::max);
            self.repository.write(name.within(self.history), slices, format).await?;
            *unconfirmed = None;
            self.queue.lock().next = name.place.next();
        }
        if let Some(until) = complete_until {
            self.queue.lock().shipped = until;
            self.report();
        }
        Ok(())
    }

    /// Records up to which date changes can be restored. The ledger is the backup status that is stored with the lease; all nodes read it.
    fn report(&self) {
        let queue = self.queue.lock();
        if queue.has_backup {
            self.lease.ledger.lock().shipped = queue.shipped;
        }
    }
}

impl Drop for Shipper<'_> {
    fn drop(&mut self) {
        self.change_feed.close();
    }
}
