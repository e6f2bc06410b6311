//! Lets a command that [takes](super::QueuedCommand::takes) something wait for the outcome of its write. After `TIMEOUT` a job could be gone
//! that no worker has got.
//!
//! A write is *overdue* from the moment at which it would time out. Its batch then ends for all other purposes: the other clients get
//! `TIMEOUT`, and later batches get the keys. Only the connections of the commands that take go on waiting, for up to `OUTCOME_WAIT`.
//! So the limit on connections bounds what waits. No command of an overdue batch runs again.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use tokio::sync::oneshot;

use super::batch_execution::BatchExecution;
use super::queue_entry::{EntrySource, ForwardError, LatchName, QueueEntry};
use super::state::RunningBatch;
use crate::api::error::{ApiError, Written};
use crate::cluster::protocol::ProtocolLevel;
use crate::store::transaction::SMALL_KEYS_MAX;
use crate::types::Key;

impl QueueEntry {
    /// The origin of a forwarded command finds out its outcome by itself.
    fn takes(&self) -> bool {
        matches!(&self.source, EntrySource::Client(command, _) if command.takes)
    }

    /// Answers with `TIMEOUT`, and leaves the entry in its place. Any later result is dropped.
    fn time_out(&mut self) {
        let why = ApiError::Timeout(Written::Unknown);
        self.sequence.iter().for_each(|sequence| sequence.on_failure(&why));
        match &mut self.source {
            EntrySource::Client(_, result_tx) => {
                drop(std::mem::replace(result_tx, oneshot::channel().0).send(Err(why)));
            }
            EntrySource::Forwarded(_, result_tx) => {
                drop(std::mem::replace(result_tx, oneshot::channel().0).send(Err(ForwardError::BatchFailed(why))));
            }
        }
    }
}

impl RunningBatch {
    /// Whether the attempt's write may take something for a client of this node.
    pub(super) fn takes(&self, execution: &BatchExecution) -> bool {
        let mut executed = self.entries().take(execution.entry_results.len());
        (executed.any(QueueEntry::takes) || !execution.served_waiters.is_empty()) && execution.buffer.has_writes()
    }

    /// Adds a *witness* to a write that takes: an internal key that only this node uses, and only reads.
    ///
    /// A proposer learns the outcome from the lineages of its keys (rule 4 of docs/protocol.md). While it is cut off, other nodes soon
    /// push its try out of a queue's lineage, but not out of the witness's.
    pub(super) fn add_witness(&self, execution: &mut BatchExecution) {
        let Some(peers) = self.service.peers.get() else { return };
        let allows_internal_keys = self.service.replicator.protocol_level() >= ProtocolLevel::PAGED_VALUES;
        if self.takes(execution) && execution.buffer.rows() < SMALL_KEYS_MAX && allows_internal_keys {
            // The batch has that key to itself, and so the witness too.
            let first_key = execution.buffer.keys().find(|key| !key.is_internal());
            let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((&peers.identity().0, first_key));
            let witness = Key::internal(format_args!("w{hash:016x}"));
            execution.buffer.begin_command();
            execution.buffer.load(&witness, None);
            execution.buffer.get(&witness);
        }
    }

    /// The write of the first `count` entries is overdue.
    pub(super) fn on_overdue(&mut self, count: usize) {
        let takers = self.latched.entries.iter().take(count).filter(|queued| queued.entry.takes());
        let is_connection = |latch: &&LatchName| matches!(latch, LatchName::Connection(..));
        let waiting: Vec<_> = takers.flat_map(|queued| &queued.latches).filter(is_connection).cloned().collect();
        for queued in self.latched.entries.iter_mut().take(count) {
            queued.entry.is_last_run = true;
            if queued.entry.takes() || queued.latches.iter().any(|latch| waiting.contains(latch)) {
                queued.entry.sequence.iter().for_each(|sequence| sequence.on_overdue_write());
            } else {
                queued.entry.time_out();
            }
        }
        (self.is_overdue, self.anticipation) = (true, None);
        super::outage::record_wait(self);
        let ready = self.executor.schedule.lock().release(&mut self.latched, count, |latch| waiting.contains(latch));
        self.executor.start_all(ready);
    }
}

/// For the commands of an overdue batch whose write has turned out not to take effect.
pub(super) fn not_written_error() -> ApiError {
    ApiError::Busy("the replicas did not answer in time; nothing was written, try again".to_owned())
}
