//! Lets a connection's next batch begin as soon as the one before is chosen, a round trip before that is settled and visible.
//!
//! The order holds, because every round and check on the keys of a chosen bundle finds it (rules 14 and 19 of docs/protocol.md). What does
//! not ask the replicas has to wait: a local read of those keys, a list, a message and a reply.
//!
//! If a chosen batch is not settled in time, its clients get `TIMEOUT`. It takes effect all the same, so the next one goes on, with its messages.

use std::pin::pin;
use std::sync::Arc;

use tokio::sync::{OwnedMutexGuard, oneshot};

use super::batch_execution::BatchExecution;
use super::queue_entry::LatchName;
use super::sequence::SequenceTag;
use super::state::RunningBatch;
use crate::api::error::{ApiError, Written};
use crate::api::execution::attempts::{Attempts, CommitResult};
use crate::types::Key;

impl RunningBatch {
    /// Tries to commit an attempt, and returns once the batches before it have ended. The next batch waits likewise for the guard.
    pub(super) async fn commit(
        &mut self,
        attempts: &mut Attempts<'_>,
        execution: &BatchExecution,
    ) -> (Result<CommitResult, ApiError>, Option<OwnedMutexGuard<()>>) {
        // An entry that has waited for undeclared keys may write them without their latches, where a local read would not wait for it.
        let may_overlap = execution.buffer.rows() > 1 && self.entries().all(|entry| entry.requeues == 0);
        let chosen = self.sole_sequence().filter(|_| may_overlap).map(|sequence| {
            let (chosen_tx, chosen) = oneshot::channel();
            attempts.on_chosen = Some(Box::new(move || chosen_tx.send(()).unwrap_or_default()));
            async move { Some(chosen.await.ok().map(|()| Arc::clone(&sequence.settling))?.lock_owned().await) }
        });
        let mut committing = pin!(attempts.try_commit(&execution.buffer));
        let result = tokio::select! {
            biased;
            result = &mut committing => result,
            Some(settling) = async { chosen?.await } => {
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
