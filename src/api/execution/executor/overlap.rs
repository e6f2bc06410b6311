//! What happens as soon as a batch is chosen, a round trip before it is settled and visible (rule 26 of docs/protocol.md): its connection's
//! next batch begins, and nodes without a copy get their answers.
//!
//! The order holds, because every round and check on the keys of a chosen bundle finds it (rules 14 and 19 of docs/protocol.md). What does
//! not ask the replicas has to wait: a local read of those keys, a list, a message, and a reply to a node with a copy.
//!
//! If a chosen batch is not settled in time, the clients that still wait get `TIMEOUT`. It takes effect all the same, so the next one goes on, with its messages.

use std::pin::pin;
use std::sync::Arc;

use tokio::sync::{OwnedMutexGuard, oneshot};

use super::batch_execution::{BatchExecution, EntryResult};
use super::large_write::is_large_write;
use super::queue_entry::{EntrySource, ForwardOutcome, LatchName, QueueEntry};
use super::sequence::SequenceTag;
use super::state::RunningBatch;
use crate::api::error::{ApiError, Written};
use crate::api::execution::attempts::{Attempts, CommitResult, send_version};
use crate::replication::quorum::{OnOutcomeChosen, RoundOptions};
use crate::types::{Ballot, Key};

impl RunningBatch {
    /// Tries to commit an attempt, and returns once the batches before it have ended. The next batch waits likewise for the guard.
    pub(super) async fn commit(
        &mut self,
        attempts: &mut Attempts<'_>,
        execution: &BatchExecution,
    ) -> (Result<CommitResult, ApiError>, Option<OwnedMutexGuard<()>>) {
        // An entry that has waited for undeclared keys may write them without their latches, where a local read would not wait for it.
        let may_overlap = execution.buffer.rows() > 1 && self.entries().all(|entry| entry.requeues == 0);
        let sequence = self.sole_sequence().filter(|_| may_overlap);
        let (chosen_tx, chosen) = oneshot::channel();
        // An origin's next command would find its home still busy with a large write, and take it for silent.
        let answers_early =
            !is_large_write(&execution.buffer) && self.entries().any(QueueEntry::is_answered_once_chosen);
        let on_chosen = (sequence.is_some() || answers_early).then(|| send_version(chosen_tx));
        attempts.round_options = self.round_options(execution, on_chosen);
        let mut committing = pin!(attempts.try_commit(&execution.buffer));
        let result = tokio::select! {
            biased;
            result = &mut committing => result,
            Some(settling) = async {
                if let Some(version) = chosen.await.ok()? {
                    self.answer_origins(execution, version);
                }
                Some(Arc::clone(&sequence?.settling).lock_owned().await)
            } => {
                let is_used = |latch: &LatchName| matches!(latch, LatchName::Key(at) if execution.buffer.is_used(&at.key));
                let ready = self.executor.schedule.lock().release(&mut self.latched, execution.entry_results.len(), is_used);
                self.executor.start_all(ready);
                // Later commands are under way, so none of these may run again, not even a local read.
                self.latched.entries.iter_mut().for_each(|queued| queued.entry.is_last_run = true);
                return (committing.await.map_err(|_| ApiError::Timeout(Written::Unknown)), Some(settling));
            }
        };
        self.wait_for_earlier_batches().await;
        (result, None)
    }

    /// Tells the driver who waits for the write. `None` if only this batch does.
    fn round_options(
        &self,
        execution: &BatchExecution,
        on_chosen: Option<OnOutcomeChosen>,
    ) -> Option<Box<RoundOptions>> {
        let mut options = RoundOptions { on_chosen, ..RoundOptions::default() };
        for (entry, result) in self.entries().zip(&execution.entry_results) {
            if let EntrySource::Forwarded(forwarded, _) = &entry.source
                && let EntryResult::Forwarded(Ok(ForwardOutcome::InReceipt(_))) = result
            {
                options.is_forwarded = true;
                options.learners.extend(forwarded.origin_with_copy.clone());
            }
        }
        (options.on_chosen.is_some() || options.is_forwarded).then(|| Box::new(options))
    }

    /// Answers the origins that need not wait until the write of this `version` is settled. Their entries keep their latches until then.
    fn answer_origins(&mut self, execution: &BatchExecution, version: Ballot) {
        for (queued, result) in self.latched.entries.iter_mut().zip(&execution.entry_results) {
            if queued.entry.is_answered_once_chosen()
                && let EntrySource::Forwarded(_, result_tx) = &mut queued.entry.source
                && let EntryResult::Forwarded(Ok(outcome)) = result
            {
                let (mut outcome, (unheard_tx, _)) = (outcome.clone(), oneshot::channel());
                outcome.set_version(version);
                drop(std::mem::replace(result_tx, unheard_tx).send(Ok(outcome)));
            }
        }
    }

    /// The sequence of all entries, if they are of one connection.
    fn sole_sequence(&self) -> Option<Arc<SequenceTag>> {
        let first = self.entry(0)?.sequence.as_ref()?;
        let is_sole =
            self.entries().all(|entry| entry.sequence.as_ref().is_some_and(|other| Arc::ptr_eq(first, other)));
        is_sole.then(|| Arc::clone(first))
    }

    pub(super) async fn wait_for_earlier_batches(&mut self) {
        let is_settling = |sequence: &&Arc<SequenceTag>| sequence.settling.try_lock().is_err();
        let settling: Vec<_> =
            self.entries().filter_map(|entry| entry.sequence.as_ref()).filter(is_settling).cloned().collect();
        for sequence in settling {
            drop(sequence.settling.lock().await);
        }
    }

    /// Waits until this node's copy has what earlier batches of the same connections have written to these keys.
    pub(super) async fn wait_for_earlier_writes(&mut self, keys: &[Key]) {
        let is_held =
            |key| self.executor.schedule.lock().is_held_by_other(&self.latched, &LatchName::of(&self.shard, key));
        if keys.iter().any(is_held) {
            self.wait_for_earlier_batches().await;
        }
    }
}
