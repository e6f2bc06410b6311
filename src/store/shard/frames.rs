//! The way of committed frames: into memory, and from there into their shard file.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Shard;
use super::state::Stuck;
use crate::blocking;
use crate::store::directory::room::Room;
use crate::store::feed::Previous;
use crate::store::memory::overlay::FrameBatch;
use crate::store::sqlite::writer::{FileFault, Writer};
use crate::store::{Error, Frame};
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, Key, Value};

/// The most frames that are written together.
pub const APPLY_BATCH_FRAMES_MAX: usize = 32_768;

/// No further frame joins so many bytes.
pub const APPLY_BATCH_BYTES_SOFT_MAX: u64 = 16 * 1024 * 1024;

/// How long a write waits for its shard file where the replicator leaves durability to it and the caller names no limit.
/// Unit tests write like that throughout, and must outlast a disk that stands still.
const DURABLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 5 });

/// How long an applier waits for another program's lock, the first time. Other shards wait for the applier.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);

/// What is to become of a shard after a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterBatch {
    /// It may have more frames, which may gather.
    More,
    /// It has more than went into one transaction.
    MoreAtOnce,
    /// It has more, and needs time.
    Later,
    /// It has no more, or is given up.
    Nothing,
}

impl Shard {
    /// Takes frames that were committed together into memory, and leaves them to the applier. Opens no file.
    pub(crate) fn commit(&self, frames: &[Frame]) {
        let (context, state) = (self.context(), &self.state);
        if state.is_given_up.load(Ordering::Acquire) {
            return;
        }
        let discards = state.discards.load(Ordering::SeqCst);
        let previous = self.previous_versions(frames);
        self.before_pages_change(frames);
        let mut feed = context.feed.push();
        let tell_watchers = move |index, frame: &Frame| {
            let is_same_file = state.discards.load(Ordering::SeqCst) == discards;
            let found = previous.binary_search_by_key(&index, |(of, _)| *of).ok().filter(|_| is_same_file);
            let found = found.and_then(|place| previous.get(place));
            feed(frame, found.map_or(Previous::Unknown, |(_, version)| *version));
        };
        if state.overlay.insert(frames, tell_watchers) {
            context.queue.push(self, || context.gathered_at());
        }
        // Only now: a look for expired values forgets what was noted, and has to find these frames then.
        for expires in frames.iter().filter_map(|frame| frame.op.value()?.expires()) {
            context.expiries.note(self.id(), expires);
            *state.got_expiring.lock() = Some(context.clock.monotonic());
        }
        self.may_have_orphans();
        context.show_backlog();
    }

    /// What the frames replace, by their index, where the feed needs to know. Read first, as the overlay is locked afterwards.
    fn previous_versions(&self, frames: &[Frame]) -> Vec<(usize, Previous)> {
        let watched = frames
            .iter()
            .enumerate()
            .filter(|(_, frame)| !frame.key.is_internal() && self.context().feed.has_to_be_told(frame));
        watched.map(|(index, frame)| (index, self.shown_version(&frame.key))).collect()
    }

    /// The version that clients see of a key at this moment.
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

    /// Has `write` bring the next batch of the shard's frames into its file.
    pub(super) fn apply(&self, write: impl FnOnce(&FrameBatch) -> Result<(), Error>) -> AfterBatch {
        if self.poisoned().is_err() {
            return self.leave();
        }
        // Deletions that make room may wait behind any number of values. Without a journal, no batch may end within a transaction.
        let (frames_max, bytes_max) = if self.lacks_room() || self.context().files_carry_durability() {
            (usize::MAX, u64::MAX)
        } else {
            (APPLY_BATCH_FRAMES_MAX, APPLY_BATCH_BYTES_SOFT_MAX)
        };
        let Some(batch) = self.state.overlay.take(frames_max, bytes_max) else {
            return self.leave();
        };
        let Err(error) = write(&batch) else {
            self.set_stuck(None);
            self.state.overlay.finish(&batch);
            return if batch.frames.len() < APPLY_BATCH_FRAMES_MAX { AfterBatch::More } else { AfterBatch::MoreAtOnce };
        };
        self.state.overlay.put_back(&batch);
        let fault = FileFault::of(&*self.config().disk, &error);
        if fault == FileFault::Fatal {
            self.poison(&error);
            return self.leave();
        }
        let is_full = fault == FileFault::Full;
        if is_full {
            self.context().budget.on_no_room(false);
        }
        let why = error.without_path();
        let why = if is_full { format!("disk full: {why}") } else { why };
        if self.stuck().is_none() {
            tracing::warn!(shard = %self.id(), %error, is_full, "committed frames wait in memory for their shard file");
        }
        self.set_stuck(Some(Stuck { is_full, why }));
        // Where it stops nobody will try again; what is in the journal is applied after the next start.
        if self.context().queue.stopping.is_cancelled() { AfterBatch::Nothing } else { AfterBatch::Later }
    }

    /// There is nothing to write for this shard now.
    fn leave(&self) -> AfterBatch {
        self.state.is_queued.store(false, Ordering::Release);
        // A frame that came between the look and the flag found the flag still up, and so did a new file.
        if !self.state.overlay.is_empty() && self.poisoned().is_ok() {
            self.context().queue.push(self, || self.context().gathered_at());
        }
        AfterBatch::Nothing
    }

    /// Writes a batch of committed frames into the file that this handle holds. None where it was closed meanwhile.
    pub(in crate::store) fn write(&self, batch: &FrameBatch) -> Option<Result<(), Error>> {
        let durable = self.context().files_carry_durability();
        let mut writer = self.file.get()?.writer().ok()?;
        let (filed, budget) = (self.state.overlay.in_file_before(batch), &self.context().budget);
        let patience = if self.is_stalled() { Duration::ZERO } else { LOCK_WAIT_MAX };
        let apply = |writer: &mut Writer| match budget.room() {
            Room::Plenty => writer.apply(batch, filed, durable),
            _ => writer.apply_sparingly(batch, filed, budget, self.id().is_system()),
        };
        // SQLite goes on writing to a file that has lost its name.
        let is_there = self.context().roster.check(self.id(), self.path());
        let written = is_there.and_then(|()| writer.within(patience, apply));
        self.context().may_shrink(self.id());
        self.context().summaries.set(self.id(), writer.summary());
        Some(written)
    }

    /// Waits until everything committed before the call is in the file.
    pub(in crate::store) fn flush(&self) -> Result<(), Error> {
        self.apply_inline()?;
        self.wait_for_applier()
    }

    /// Waits until an applier has written everything committed before the call. Holds no file open for that.
    pub(in crate::store) fn wait_for_applier(&self) -> Result<(), Error> {
        self.state.overlay.wait_past(self.state.overlay.last(), || self.check_applies())
    }

    /// Where there are no threads and thus no applier to wait for, applies what waits here.
    pub(in crate::store) fn apply_inline(&self) -> Result<(), Error> {
        if blocking::is_inline() {
            self.check()?;
            self.file()?;
            let write = |batch: &FrameBatch| self.write(batch).unwrap_or(Err(Error::Closed));
            while matches!(self.apply(write), AfterBatch::More | AfterBatch::MoreAtOnce) {}
        }
        Ok(())
    }

    /// Waits until everything committed before the call is in the file, and durable there where nothing else is.
    pub(crate) async fn applied(&self, timeout: Option<Duration>) -> Result<(), Error> {
        let applied = self.state.overlay.wait_past_async(self.state.overlay.last(), || self.poisoned());
        tokio::time::timeout(timeout.unwrap_or(DURABLE_TIMEOUT_DEFAULT), applied).await.unwrap_or(Err(Error::Timeout))
    }
}
