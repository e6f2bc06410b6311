//! The way of committed frames: into memory, and from there into their shard file.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::error::Error;
use super::feed::Before;
use super::overlay::Batch;
use super::replicator::Frame;
use super::rows::{Stored, StoredRow};
use super::shared::Shared;
use super::state::{ShardState, Stuck};
use super::writer::Fault;
use crate::types::{Ballot, Key, Value};

/// The most frames that are written together.
pub const APPLY_BATCH_FRAMES_MAX: usize = 32_768;
/// No further frame joins so many bytes.
pub const APPLY_BATCH_BYTES_SOFT_MAX: u64 = 16 * 1024 * 1024;

/// What is to become of a shard after a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// It may have more frames, which may gather.
    More,
    /// It has more than went into one transaction.
    MoreAtOnce,
    /// It has more, and needs time.
    Later,
    /// It has no more, or is given up.
    Nothing,
}

impl Shared {
    /// Takes frames that were committed together, all of one shard, into memory and leaves them to the applier. Never waits for a
    /// file: `known` tells what was committed of a key before, where none has to be opened for it.
    pub(super) fn commit(&self, state: &Arc<ShardState>, frames: &[Frame], known: impl Fn(&Key) -> Option<Stored>) {
        if state.is_given_up.load(Ordering::Acquire) {
            return;
        }
        let discards = state.discards.load(Ordering::SeqCst);
        let is_told = |(_, frame): &(usize, &Frame)| self.feed.has_to_be_told(frame);
        let told = frames.iter().enumerate().filter(is_told);
        let told: Vec<_> = told.map(|(place, frame)| (place, shown(state, &frame.key, known(&frame.key)))).collect();
        let mut feed = self.feed.push();
        let push = move |place, frame: &Frame| {
            // What was shown by a file that is gone by now is shown no more.
            let is_shown = state.discards.load(Ordering::SeqCst) == discards;
            let before = told.iter().find(|(of, _)| *of == place && is_shown).map(|(_, before)| *before);
            feed(frame, before.unwrap_or(Before::Unknown));
        };
        if state.overlay.insert(frames, push) {
            self.queue.push(state, self.gathered_at());
        }
        // Only now: a look for expired values forgets what was noted, and has to find these frames then.
        for expires in frames.iter().filter_map(|frame| frame.op.value()?.expires()) {
            self.expiries.note(&state.id, expires);
        }
        self.show_backlog();
    }

    /// Has `write` bring the next batch of the shard's frames into its file.
    pub(super) fn apply(&self, state: &Arc<ShardState>, write: impl FnOnce(&Batch) -> Result<(), Error>) -> Next {
        if state.poisoned().is_err() {
            return self.leave(state);
        }
        // Deletions that make room may wait behind any number of values.
        let (frames_max, bytes_max) = if state.lacks_room() {
            (usize::MAX, u64::MAX)
        } else {
            (APPLY_BATCH_FRAMES_MAX, APPLY_BATCH_BYTES_SOFT_MAX)
        };
        let Some(batch) = state.overlay.take(frames_max, bytes_max) else {
            return self.leave(state);
        };
        let Err(error) = write(&batch) else {
            state.set_stuck(None);
            state.overlay.finish(&batch);
            return if batch.frames.len() < APPLY_BATCH_FRAMES_MAX { Next::More } else { Next::MoreAtOnce };
        };
        state.overlay.put_back(&batch);
        let fault = Fault::of(&*self.config.disk, &error);
        if fault == Fault::Fatal {
            state.poison(&error);
            return self.leave(state);
        }
        let is_full = fault == Fault::Full;
        if is_full {
            self.budget.on_no_room(false);
        }
        let why = error.without_path();
        let why = if is_full { format!("disk full: {why}") } else { why };
        if state.stuck().is_none() {
            tracing::warn!(shard = %state.id, %error, is_full, "committed frames wait in memory for their shard file");
        }
        state.set_stuck(Some(Stuck { is_full, why }));
        // Where it stops nobody will try again; what is in the journal is applied after the next start.
        if self.queue.stopping.is_cancelled() { Next::Nothing } else { Next::Later }
    }

    /// There is nothing to write for this shard now.
    fn leave(&self, state: &Arc<ShardState>) -> Next {
        state.is_queued.store(false, Ordering::Release);
        // A frame that came between the look and the flag found the flag still up, and so did a new file.
        if !state.overlay.is_empty() && state.poisoned().is_ok() {
            self.queue.push(state, self.gathered_at());
        }
        Next::Nothing
    }
}

/// The version that a key shows at this moment, where this is `known` to be committed: a look into its file, as whoever agreed on
/// the frame has just had.
fn shown(state: &ShardState, key: &Key, known: Option<Stored>) -> Before {
    let expires = |row: &StoredRow| row.op.value().and_then(Value::expires);
    let committed = known.map(|Stored { row, floor }| {
        row.map_or((floor, Ballot::ZERO, None), |row| (row.ballot, row.upd, expires(&row)))
    });
    match (committed, state.overlay.own_version(key)) {
        (None, None) => Before::Unknown,
        (committed, own) => {
            let (ballot, upd, expires) = committed.unwrap_or_default();
            Before::Shown { ballot, upd: upd.max(own.unwrap_or_default()), expires }
        }
    }
}
