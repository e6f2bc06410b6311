//! The write path of committed changes (*frames*): `commit` puts them into the overlay, the shard's write buffer in memory, and an
//! applier thread later moves them to the shard file in batches, with `apply` and `write`.
//!
//! The functions at the end wait until the frames have reached the file.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Shard;
use super::state::Stuck;
use crate::blocking;
use crate::store::directory::disk_budget::FreeSpace;
use crate::store::feed::Previous;
use crate::store::memory::overlay::FrameBatch;
use crate::store::sqlite::writer::{FileFault, Writer};
use crate::store::{Error, Frame};
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, Key, Value};

/// The most frames that are written together.
pub const APPLY_BATCH_FRAMES_MAX: usize = 32_768;

/// A batch takes no further frames once it has this many bytes.
pub const APPLY_BATCH_BYTES_SOFT_MAX: u64 = 16 * 1024 * 1024;

/// The default timeout for a write to reach its shard file, if the replicator has no journal. Unit tests all write that
/// way, and must outlast a stalled disk.
const DURABLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 5 });

/// How long an applier waits for another program's lock, the first time. Other shards wait for the applier.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);

/// What is to become of a shard after a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterBatch {
    /// The batch is written. Further frames may accumulate before the next one.
    More,
    /// It has more frames than fit into one batch.
    MoreAtOnce,
    /// It has more, but the batch failed and is retried later.
    Later,
    /// It has no more frames, or it has failed.
    Nothing,
}

impl Shard {
    /// Takes frames that were committed together into memory, and leaves them to the applier. Opens no file.
    pub(crate) fn commit(&self, frames: &[Frame]) {
        let (context, state) = (self.context(), &self.state);
        // The file has failed. Its rows are fetched from other replicas once there is a new file, so these frames can be dropped.
        if state.is_given_up.load(Ordering::Acquire) {
            return;
        }
        // Watchers need each key's previous version. Those versions are invalid if the file is discarded before the insert below, which a
        // change of `discards` shows.
        let discards = state.discards.load(Ordering::SeqCst);
        let previous = self.previous_versions(frames);
        // Save the pages of large collections that these frames replace, for reads in progress.
        self.before_pages_change(frames);
        // The overlay calls `notify_watchers` under its lock, so that reads and watchers see the frames in the same order.
        let mut feed = context.feed.push();
        let notify_watchers = move |index, frame: &Frame| {
            let is_same_file = state.discards.load(Ordering::SeqCst) == discards;
            let found = previous.binary_search_by_key(&index, |(of, _)| *of).ok().filter(|_| is_same_file);
            let found = found.and_then(|place| previous.get(place));
            feed(frame, found.map_or(Previous::Unknown, |(_, version)| *version));
        };
        if state.overlay.insert(frames, notify_watchers) {
            // Queue the shard for an applier. `gathered_at` is when its frames are due to be written.
            context.queue.push(self, || context.gathered_at());
        }
        // Note expiries only after the insert: a concurrent scan for expired values clears the note, and must then find
        // these frames.
        for expires in frames.iter().filter_map(|frame| frame.op.value()?.expires()) {
            context.expiries.note(self.id(), expires);
            *state.got_expiring.lock() = Some(context.clock.monotonic());
        }
        // Schedule a search for pages whose collection these frames may have removed, and update the backlog metrics.
        self.may_have_orphans();
        context.report_backlog();
    }

    /// The previous versions that the feed needs, by frame index. They are read first, because the overlay is locked
    /// afterwards.
    fn previous_versions(&self, frames: &[Frame]) -> Vec<(usize, Previous)> {
        let watched = frames
            .iter()
            .enumerate()
            .filter(|(_, frame)| !frame.key.is_internal() && self.context().feed.needs_previous(frame));
        watched.map(|(index, frame)| (index, self.shown_version(&frame.key))).collect()
    }

    /// The version that clients see of a key: the newer of its committed row and a local write that is not yet agreed on. A missing row
    /// counts as deleted at the GC floor. `Unknown` if neither is known without waiting.
    fn shown_version(&self, key: &Key) -> Previous {
        let expires = |row: &StoredRow| row.op.value().and_then(Value::expires);
        let committed = self.known_at_once(key).ok().flatten().map(|Stored { row, floor }| {
            row.map_or((floor, Ballot::ZERO, None), |row| (row.ballot, row.upd, expires(&row)))
        });
        match (committed, self.state.overlay.own_version(key)) {
            (None, None) => Previous::Unknown,
            (committed, own) => {
                let (ballot, upd, expires) = committed.unwrap_or_default();
                Previous::Shown { ballot, upd: upd.max(own.unwrap_or_default()), expires }
            }
        }
    }

    /// Takes the next batch of frames from the overlay, and calls `write` to put it into the shard's file.
    pub(super) fn apply(&self, write: impl FnOnce(&FrameBatch) -> Result<(), Error>) -> AfterBatch {
        // Nothing is written to a file that has failed.
        if self.poisoned().is_err() {
            return self.dequeue();
        }
        // Take all frames if space is short, as deletions that free it may be queued behind any number of values. Also without a
        // journal, where a batch must not end within a transaction.
        let (frames_max, bytes_max) = if self.lacks_space() || self.context().files_carry_durability() {
            (usize::MAX, u64::MAX)
        } else {
            (APPLY_BATCH_FRAMES_MAX, APPLY_BATCH_BYTES_SOFT_MAX)
        };
        let Some(batch) = self.state.overlay.take(frames_max, bytes_max) else {
            return self.dequeue();
        };
        let Err(error) = write(&batch) else {
            self.set_stuck(None);
            self.state.overlay.finish(&batch);
            return if batch.frames.len() < APPLY_BATCH_FRAMES_MAX { AfterBatch::More } else { AfterBatch::MoreAtOnce };
        };
        // The write failed, so the frames stay in memory. A fatal error fails the shard. Any other marks it as stuck until a retry works.
        self.state.overlay.put_back(&batch);
        let fault = FileFault::of(&*self.config().disk, &error);
        if fault == FileFault::Fatal {
            self.poison(&error);
            return self.dequeue();
        }
        let is_full = fault == FileFault::Full;
        if is_full {
            // `false`: no client or peer is waiting for this write.
            self.context().budget.on_disk_full(false);
        }
        let why = error.without_path();
        let why = if is_full { format!("disk full: {why}") } else { why };
        if self.stuck().is_none() {
            tracing::warn!(shard = %self.id(), %error, is_full, "committed frames wait in memory for their shard file");
        }
        self.set_stuck(Some(Stuck { is_full, why }));
        // There is no retry during shutdown. What is in the journal is applied after the next start.
        if self.context().queue.stopping.is_cancelled() { AfterBatch::Nothing } else { AfterBatch::Later }
    }

    /// Takes the shard out of the apply queue, as there is nothing to write now.
    fn dequeue(&self) -> AfterBatch {
        self.state.is_queued.store(false, Ordering::Release);
        // Check again: a frame or a new file that came just before the flag was cleared did not queue the shard.
        if !self.state.overlay.is_empty() && self.poisoned().is_ok() {
            self.context().queue.push(self, || self.context().gathered_at());
        }
        AfterBatch::Nothing
    }

    /// Writes a batch of committed frames into the file that this handle holds. `None` if it was closed meanwhile.
    pub(in crate::store) fn write(&self, batch: &FrameBatch) -> Option<Result<(), Error>> {
        let durable = self.context().files_carry_durability();
        let mut writer = self.file.get()?.writer().ok()?;
        // `filed` gives a key's current row in the file if memory knows it, which saves a query.
        let (filed, budget) = (self.state.overlay.in_file_before(batch), &self.context().budget);
        // If the last try failed too, do not wait for another program's lock again.
        let time_limit = if self.is_stalled() { Duration::ZERO } else { LOCK_WAIT_MAX };
        let apply = |writer: &mut Writer| match budget.free_space() {
            FreeSpace::Plenty => writer.apply(batch, filed, durable),
            _ => writer.apply_sparingly(batch, filed, budget, self.id().is_system()),
        };
        // SQLite would keep writing to a file that has been unlinked.
        let is_there = self.context().roster.check(self.id(), self.path());
        let written = is_there.and_then(|()| writer.within(time_limit, apply));
        self.context().may_shrink(self.id());
        self.context().summaries.set(self.id(), writer.summary());
        Some(written)
    }

    /// Blocks until everything committed before the call is in the file. Unlike `wait_for_applier`, it also works in a simulation.
    pub(in crate::store) fn flush(&self) -> Result<(), Error> {
        self.apply_inline()?;
        self.wait_for_applier()
    }

    /// Waits until an applier has written everything committed before the call. Holds no file open for that.
    pub(in crate::store) fn wait_for_applier(&self) -> Result<(), Error> {
        self.state.overlay.wait_past(self.state.overlay.last(), || self.check_applies())
    }

    /// In a simulation, which has no applier threads, applies the waiting frames on the caller's thread.
    pub(in crate::store) fn apply_inline(&self) -> Result<(), Error> {
        if blocking::is_inline() {
            self.check()?;
            self.file()?;
            let write = |batch: &FrameBatch| self.write(batch).unwrap_or(Err(Error::Closed));
            while matches!(self.apply(write), AfterBatch::More | AfterBatch::MoreAtOnce) {}
        }
        Ok(())
    }

    /// The async form of `wait_for_applier`, with a timeout. Without a journal, the frames are also synced when it returns.
    pub(crate) async fn applied(&self, timeout: Option<Duration>) -> Result<(), Error> {
        let applied = self.state.overlay.wait_past_async(self.state.overlay.last(), || self.poisoned());
        tokio::time::timeout(timeout.unwrap_or(DURABLE_TIMEOUT_DEFAULT), applied).await.unwrap_or(Err(Error::Timeout))
    }
}
