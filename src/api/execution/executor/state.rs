//! A batch while it runs.

use std::sync::Arc;
use std::time::Duration;

use super::Executor;
use super::queue_entry::{LatchName, QueueEntry};
use super::schedule::LatchedBatch;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::service::Service;
use crate::types::ShardId;

/// A batch that is running. Entries are removed from it as they end.
pub(super) struct RunningBatch {
    pub(super) service: Arc<Service>,
    pub(super) executor: Arc<Executor>,
    pub(super) shard: ShardId,
    pub(super) latched: LatchedBatch<LatchName, QueueEntry>,
    /// `None` unless it has a hot key, whose latch it still holds.
    pub(super) anticipation: Option<Anticipation>,
    /// It only waits for the outcome of its write, and holds no key (`overdue.rs`).
    pub(super) is_overdue: bool,
}

/// What a batch expects to come back for its hot key: clients of this node, and at the home also the other nodes (`anticipation.rs`).
pub(super) struct Anticipation {
    pub(super) hot: Address,
    pub(super) entries: usize,
    /// How many entries were waiting for the key when the first of the batch's own could be answered.
    pub(super) waiters: Option<usize>,
    pub(super) batch_began: Duration,
}

impl RunningBatch {
    /// `None` if the batch has no command.
    pub(super) fn of(executor: &Arc<Executor>, latched: LatchedBatch<LatchName, QueueEntry>) -> Option<Self> {
        let shard = latched.entries.front()?.entry.commands().first()?.shard.clone();
        Some(Self {
            service: Arc::clone(&executor.service),
            executor: Arc::clone(executor),
            shard,
            latched,
            anticipation: None,
            is_overdue: false,
        })
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &QueueEntry> {
        self.latched.entries.iter().map(|queued| &queued.entry)
    }

    pub(super) fn entry(&self, index: usize) -> Option<&QueueEntry> {
        self.latched.entries.get(index).map(|queued| &queued.entry)
    }

    pub(super) fn entry_mut(&mut self, index: usize) -> Option<&mut QueueEntry> {
        self.latched.entries.get_mut(index).map(|queued| &mut queued.entry)
    }

    pub(super) fn take_first(&mut self) -> Option<QueueEntry> {
        self.latched.entries.pop_front().map(|queued| queued.entry)
    }

    /// Fails the entries for which `error_of` has an error, because their shared write has failed. An entry that needs no majority stays,
    /// and runs by itself in its turn, unless this was its last run.
    pub(super) fn fail_entries(&mut self, mut error_of: impl FnMut(&QueueEntry) -> Option<ApiError>) {
        for mut queued in std::mem::take(&mut self.latched.entries) {
            let entry = &mut queued.entry;
            match error_of(entry) {
                Some(why) if entry.needs_majority() || entry.is_last_run => {
                    queued.entry.fail(why);
                    continue;
                }
                Some(_) => (entry.must_run_alone, entry.is_local_only, entry.is_last_run) = (true, true, true),
                None => {}
            }
            self.latched.entries.push_back(queued);
        }
    }

    /// Adds the entries that have arrived in the meantime and wait only for this batch. Returns true if there were any.
    pub(super) fn absorb_waiting(&mut self) -> bool {
        let before = self.latched.entries.len();
        self.executor.schedule.lock().absorb_waiting(&mut self.latched);
        self.latched.entries.len() > before
    }
}
