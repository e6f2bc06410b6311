//! The write path of committed changes (*frames*).
//!
//! 1. `commit` puts them into the overlay, the shard's write buffer in memory, and queues the shard for an applier thread.
//! 2. The applier calls `apply`, which takes a batch of frames from the overlay, and `write`, which puts them into the file.
//!
//! A failed write leaves the shard *poisoned* if the error is fatal, and *stuck* if a retry may work. A stuck shard either waits for disk
//! space or is *stalled* by something else, such as another program's lock. The functions at the end wait until the frames have reached
//! the file.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Shard;
use super::state::Stuck;
use crate::blocking;
use crate::store::Stored;
use crate::store::counts::Counts;
use crate::store::directory::disk_budget::FreeSpace;
use crate::store::feed::Previous;
use crate::store::memory::key_filter::WrittenFile;
use crate::store::memory::overlay::FrameBatch;
use crate::store::sqlite::writer::{FileFault, Writer};
use crate::store::{Error, Frame, is_flushed};
use crate::types::{Ballot, FieldTimes, Key, Value};

/// The most frames that are written together.
pub const APPLY_BATCH_FRAMES_MAX: usize = 32_768;

/// A batch takes no further frames once it has this many bytes.
pub const APPLY_BATCH_BYTES_SOFT_MAX: u64 = 16 * 1024 * 1024;

/// The default timeout for a write to reach its shard file, if the replicator has no journal. Unit tests all write that
/// way, and must outlast a stalled disk.
const DURABLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 5 });

/// How long an applier waits for another program's lock on its first try. It is short, because other shards wait meanwhile.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);

/// What the applier does with a shard after a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterBatch {
    /// The batch is written. Further frames may accumulate before the next one.
    More,
    /// The batch is written, and could not take all frames. The next one is due at once.
    MoreAtOnce,
    /// The batch failed, and is retried later.
    Failed,
    /// There is nothing to do: no frames wait, the shard is poisoned, or a batch failed during shutdown.
    Done,
}

impl Shard {
    /// Takes frames that were committed together into memory, and leaves them to the applier. Opens no file.
    pub(crate) fn commit(&self, frames: &[Frame]) {
        let (context, state) = (self.context(), &self.state);
        // The file has failed. Its rows are fetched from other replicas once there is a new file, so these frames can be dropped.
        if state.is_being_replaced.load(Ordering::Acquire) {
            return;
        }
        // Watchers need each key's previous version. Those versions are invalid if the file is discarded before the insert below, which a
        // change of its id shows.
        let file_before = self.file_id();
        let previous = self.previous_versions(frames);
        // A large collection is stored in pages. A read of one that is in progress still needs the pages that these frames replace.
        self.count_deletions(frames);
        self.save_pages_for_long_reads(frames);
        // The overlay calls `notify_watchers` under its lock, so that reads and watchers see the frames in the same order.
        let mut record_event = context.feed.recorder(frames);
        let notify_watchers = move |index, frame: &Frame| {
            state.last_frame_version.fetch_max(frame.ballot.0, Ordering::Relaxed);
            let is_same_file = self.file_id() == file_before;
            // A record from before a flush may arrive after it, and changes nothing that clients see.
            if !is_flushed(frame.upd, self.flush_version()) {
                record_event(
                    frame,
                    if is_same_file { previous_version_of(&previous, index) } else { Previous::Unknown },
                );
            }
        };
        let order = context.frame_order();
        let has_inserted = self.log_changes(frames, || state.overlay.insert(frames, order, notify_watchers));
        if has_inserted {
            context.count_written(&self.id().org, frames.iter().map(|frame| (&frame.key, &frame.op)));
            context.apply_queue.push(self, || context.next_apply_at());
        }
        // Record expiries only after the insert: a concurrent scan for expired values clears that record, and must then find
        // these frames.
        for expires in frames.iter().filter_map(|frame| frame.op.value()?.expires()) {
            context.expiries.record(self.id(), expires);
            *state.last_ttl_commit.lock() = Some(context.clock.monotonic());
        }
        for expires in frames.iter().filter_map(|frame| FieldTimes::of(frame.op.value()?)?.first_expiry()) {
            context.expiries.record(self.id(), expires);
        }
        // The frames may have replaced a large collection, whose pages then have to be garbage-collected.
        self.schedule_orphan_sweep();
        self.count_new_anchors(frames);
        context.report_backlog();
    }

    /// At the moment of a snapshot: no later frame has this ballot or a lower one, if frames come in the order of their ballots.
    pub(crate) fn last_frame_version(&self) -> Ballot {
        Ballot(self.state.last_frame_version.load(Ordering::Relaxed))
    }

    /// The previous versions that the feed needs, by frame index. They are read first, because the overlay is locked
    /// afterwards.
    fn previous_versions(&self, frames: &[Frame]) -> Vec<(usize, Previous)> {
        let watched = frames
            .iter()
            .enumerate()
            .filter(|(_, frame)| !frame.key.is_internal() && self.context().feed.needs_previous(frame));
        watched.map(|(index, frame)| (index, self.visible_version(&frame.key))).collect()
    }

    /// The version that clients see of a key: the newer of its committed row and a local write that is not yet agreed on. A missing row
    /// counts as deleted at the GC floor. `Unknown` if neither is known without waiting.
    pub(in crate::store) fn visible_version(&self, key: &Key) -> Previous {
        let committed =
            self.committed_row_without_opening(key).ok().flatten().map(|stored| self.after_flush(key, stored));
        let local_version = self.state.overlay.local_write_version(key);
        let has_value = committed.iter().flat_map(|stored| &stored.row).any(|row| row.op.value().is_some());
        let (ballot, upd, expires) = match committed {
            Some(Stored { row: Some(row), .. }) => (row.ballot, row.upd, row.op.value().and_then(Value::expires)),
            Some(Stored { row: None, floor }) => (floor, Ballot::ZERO, None),
            None if local_version.is_some() => (Ballot::ZERO, Ballot::ZERO, None),
            None => return Previous::Unknown,
        };
        // A local write may be either. It is taken for a value, whose version no other write can have built on.
        let has_value = has_value || local_version.is_some();
        Previous::Known { ballot, upd: upd.max(local_version.unwrap_or_default()), has_value, expires }
    }

    /// Takes the next batch of frames from the overlay, and calls `write` to put it into the shard's file.
    pub(super) fn apply(&self, write: impl FnOnce(&FrameBatch) -> Result<(), Error>) -> AfterBatch {
        if self.is_poisoned() {
            return self.dequeue();
        }
        // Take all frames if space is short, as deletions that free it may be queued behind any number of values. Also without a
        // journal, where a batch must not end within a transaction.
        let (frames_max, bytes_max) = if self.waits_for_space() || self.context().has_no_journal() {
            (usize::MAX, u64::MAX)
        } else {
            (APPLY_BATCH_FRAMES_MAX, APPLY_BATCH_BYTES_SOFT_MAX)
        };
        let Some(batch) = self.state.overlay.take_batch(frames_max, bytes_max) else {
            return self.dequeue();
        };
        if let Err(error) = write(&batch) {
            self.state.overlay.requeue_batch(&batch);
            return self.on_failed_batch(&error);
        }
        self.set_stuck(None);
        // A snapshot's rows would push all others out of the row cache.
        if self.is_loading() {
            self.state.overlay.invalidate_cached_rows();
        }
        self.state.overlay.finish_batch(&batch);
        if batch.is_partial { AfterBatch::MoreAtOnce } else { AfterBatch::More }
    }

    /// Poisons the shard after a fatal error. After any other, marks it as stuck until a retry works.
    fn on_failed_batch(&self, error: &Error) -> AfterBatch {
        let fault = FileFault::of(&*self.config().disk, error);
        if fault == FileFault::Fatal {
            self.poison(error);
            return self.dequeue();
        }
        let is_full = fault == FileFault::Full;
        if is_full {
            self.context().disk_budget.on_disk_full();
        }
        let why = error.without_path();
        let why = if is_full { format!("disk full: {why}") } else { why };
        if self.stuck_reason().is_none() {
            tracing::warn!(shard = %self.id(), %error, is_full, "committed frames wait in memory for their shard file");
        }
        self.set_stuck(Some(Stuck { is_disk_full: is_full, why }));
        // There is no retry during shutdown. What is in the journal is applied after the next start.
        if self.context().apply_queue.stopping.is_cancelled() { AfterBatch::Done } else { AfterBatch::Failed }
    }

    /// Takes the shard out of the apply queue, as there is nothing to write now.
    fn dequeue(&self) -> AfterBatch {
        self.state.is_queued.store(false, Ordering::Release);
        // Check again: a frame or a new file that came just before the flag was cleared did not queue the shard.
        if !self.state.overlay.is_empty() && !self.is_poisoned() {
            self.context().apply_queue.push(self, || self.context().next_apply_at());
        }
        AfterBatch::Done
    }

    /// Writes a batch of committed frames into the file that this handle holds. `None` if it was closed meanwhile.
    pub(in crate::store) fn write(&self, batch: &FrameBatch) -> Option<Result<(), Error>> {
        // Without a journal, only the file makes the frames durable.
        let must_sync = self.context().has_no_journal();
        let mut writer = self.file.get()?.writer().ok()?;
        let lookup_cached_row = self.state.overlay.cache_lookup_for_applier(batch);
        let budget = &self.context().disk_budget;
        // If the last try failed too, do not wait for another program's lock again.
        let lock_timeout = if self.is_stalled() { Duration::ZERO } else { LOCK_WAIT_MAX };
        let apply = |writer: &mut Writer| match budget.free_space() {
            FreeSpace::Plenty if self.is_loading() => writer.apply_in_bulk(batch),
            FreeSpace::Plenty => writer.apply(batch, lookup_cached_row, must_sync),
            _ => writer.apply_in_small_steps(batch, lookup_cached_row, budget, self.id().is_system()),
        };
        // SQLite would keep writing to a file that has been unlinked.
        let file_exists = self.context().expected_files.check_exists(self.id(), self.path());
        writer.begin_unflushed(self.flush_version());
        let counts_before = writer.counts();
        let written = file_exists.and_then(|()| writer.with_busy_timeout(lock_timeout, apply));
        self.update_key_filter(&writer, batch, counts_before);
        self.context().schedule_shrink(self.id());
        self.publish_totals(&writer);
        Some(written)
    }

    fn update_key_filter(&self, writer: &Writer, batch: &FrameBatch, counts_before: Counts) {
        let overlay = &self.state.overlay;
        // Each batch of a snapshot begins a new cache generation.
        let Some(counts) = writer.known_counts().filter(|_| !self.is_loading()) else {
            return overlay.key_filter.clear();
        };
        let [rows, rows_before] = [counts, counts_before].map(|counts| usize::try_from(counts.rows()).unwrap_or(0));
        let file =
            WrittenFile { generation: overlay.cache_generation(), rows, new_rows: rows.saturating_sub(rows_before) };
        let (keys, memory) = (batch.frames.iter().map(|(key, _)| key), &self.context().key_filter_memory);
        // A damaged page is left to the scrub, or to a read that needs it.
        if let Err(error) = overlay
            .key_filter
            .add_batch(&file, keys, memory, |from, limit, visit| writer.visit_keys(from, limit, visit))
        {
            tracing::debug!(shard = %self.id(), %error, "the shard has no key filter for now");
        }
    }

    /// Blocks until everything committed before the call is in the file. Unlike `wait_for_applier`, it also works in a simulation.
    pub(crate) fn flush(&self) -> Result<(), Error> {
        self.apply_inline()?;
        self.wait_for_applier()
    }

    /// Waits until an applier has written everything committed before the call. Holds no file open for that.
    pub(in crate::store) fn wait_for_applier(&self) -> Result<(), Error> {
        self.state.overlay.wait_until_applied(self.state.overlay.last_frame_seq(), || self.check_can_apply_frames())
    }

    /// In a simulation, which has no applier threads, applies the waiting frames on the caller's thread.
    pub(in crate::store) fn apply_inline(&self) -> Result<(), Error> {
        if blocking::is_inline() {
            self.check_usable()?;
            self.file()?;
            let write = |batch: &FrameBatch| self.write(batch).unwrap_or(Err(Error::Closed));
            while matches!(self.apply(write), AfterBatch::More | AfterBatch::MoreAtOnce) {}
        }
        Ok(())
    }

    /// The async form of `wait_for_applier`, with a timeout. Without a journal, the frames are also synced when it returns.
    pub(crate) async fn wait_for_applier_async(&self, timeout: Option<Duration>) -> Result<(), Error> {
        let applied = self
            .state
            .overlay
            .wait_until_applied_async(self.state.overlay.last_frame_seq(), || self.check_not_poisoned());
        tokio::time::timeout(timeout.unwrap_or(DURABLE_TIMEOUT_DEFAULT), applied).await.unwrap_or(Err(Error::Timeout))
    }
}

/// Looks up the frame with this index in the result of `previous_versions`.
fn previous_version_of(versions: &[(usize, Previous)], frame_index: usize) -> Previous {
    let position = versions.binary_search_by_key(&frame_index, |(index, _)| *index).ok();
    position.and_then(|position| versions.get(position)).map_or(Previous::Unknown, |(_, version)| *version)
}
