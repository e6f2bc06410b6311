//! What happens as soon as a batch is chosen, a round trip before it is settled and visible (rule 26 of docs/protocol.md): its connection's
//! next batch begins, and nodes without a copy get their answers. Once this node has noted it, the next batch on its keys begins too (rule 29).
//!
//! The order holds, because every round and check on the keys of a chosen bundle finds it (rules 14 and 19 of docs/protocol.md). What does
//! not ask the replicas has to wait: a local read of those keys, a list, a message, and a reply to a node with a copy.
//!
//! If a chosen batch is not settled in time, the clients that still wait get `TIMEOUT` (but see `overdue.rs`).
//! It takes effect all the same, so the next one goes on, with its messages.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::batch_execution::{BatchExecution, EntryResult};
use super::large_write::is_large_write;
use super::queue_entry::{EntrySource, ForwardOutcome, LatchName};
use super::sequence::SequenceTag;
use super::state::RunningBatch;
use crate::api::error::{ApiError, Written};
use crate::api::execution::attempts::{Attempts, CommitResult, send_version};
use crate::api::execution::chosen_writes::ChosenWriteGuard;
use crate::replication::quorum::{OnOutcomeChosen, RoundOptions};
use crate::replication::register::Bundle;
use crate::types::{Ballot, Key};

/// What later batches wait for, until this one's write is visible and its messages are published.
#[derive(Default)]
pub(super) struct OverlapGuards {
    /// Held if the connection's next batch has begun.
    sequence: Option<OwnedMutexGuard<()>>,
    /// Held if the next batch on the same keys may have begun.
    keys: Option<ChosenWriteGuard>,
}

impl RunningBatch {
    /// Tries to commit an attempt, and returns once the batches before it have ended.
    pub(super) async fn commit(
        &mut self,
        attempts: &mut Attempts<'_>,
        execution: &BatchExecution,
    ) -> (Result<CommitResult, ApiError>, OverlapGuards) {
        let (buffer, mut guards) = (&execution.buffer, OverlapGuards::default());
        let earlier_writes = self.service.chosen_writes.of_keys(&self.shard, buffer.keys());
        let overdue = self.takes(execution).then(|| attempts.wait_for_outcome());
        let overlap = if buffer.rows() > 1 && buffer.has_writes() {
            let ((chosen_tx, chosen), (noted_tx, noted)) = (oneshot::channel(), oneshot::channel());
            attempts.round_options = Some(self.round_options(execution, send_version(chosen_tx), noted_tx));
            Some(Box::pin(self.overlap(execution, chosen, noted, &mut guards)))
        } else {
            // Only a bundle can build on a write that is not settled.
            if !earlier_writes.is_empty() {
                let began = self.service.monotonic();
                earlier_writes.ended().await;
                attempts.deadline.postpone(self.service.monotonic().saturating_sub(began));
            }
            None
        };
        attempts.priority = execution.priority;
        let mut committing = pin!(attempts.try_commit(buffer));
        let in_time = tokio::select! {
            biased;
            result = &mut committing => Some(result),
            Some(Ok(())) = OptionFuture::from(overdue) => None,
            never = OptionFuture::from(overlap).then(|_| pending::<Infallible>()) => match never {},
        };
        let is_chosen = guards.sequence.is_some() || guards.keys.is_some();
        let mut result = match in_time {
            Some(result) => result,
            None => {
                guards.keys = None;
                self.on_overdue(execution.entry_results.len());
                committing.await
            }
        };
        earlier_writes.ended().await;
        if guards.sequence.is_none() {
            self.wait_for_earlier_batches().await;
        }
        if is_chosen {
            result = result.map_err(|_| ApiError::Timeout(Written::Unknown));
        }
        (result, guards)
    }

    /// Does what need not wait until the write is settled, as the driver reports that it is `chosen`, and then `noted` here.
    async fn overlap(
        &mut self,
        execution: &BatchExecution,
        chosen: oneshot::Receiver<Option<Ballot>>,
        noted: oneshot::Receiver<Bundle>,
        guards: &mut OverlapGuards,
    ) {
        let Ok(version) = chosen.await else { return };
        self.expect_clients_back();
        // An origin's next command would find its home still busy with a large write, and take it for silent.
        if let Some(version) = version.filter(|_| !is_large_write(&execution.buffer)) {
            self.answer_origins(execution, version);
        }
        // An entry that has waited for undeclared keys may write them without their latches, where a local read would not wait for it.
        if let Some(sequence) = self.sole_sequence().filter(|_| self.entries().all(|entry| entry.requeues == 0)) {
            guards.sequence = Some(Arc::clone(&sequence.settling).lock_owned().await);
            self.release(execution, |latch| matches!(latch, LatchName::Key(at) if execution.buffer.is_used(&at.key)));
        }
        let Ok(bundle) = noted.await else { return };
        guards.keys = Some(self.service.chosen_writes.add(bundle));
        if self.latched.entries.len() == execution.entry_results.len() {
            self.await_clients().await;
        }
        self.anticipation = None;
        self.release(execution, |latch| !matches!(latch, LatchName::Key(_)));
    }

    /// Gives up the entries that have not run, and the latches that it need not keep.
    fn release(&mut self, execution: &BatchExecution, must_keep: impl Fn(&LatchName) -> bool) {
        let ready = self.executor.schedule.lock().release(&mut self.latched, execution.entry_results.len(), must_keep);
        self.executor.start_all(ready);
        // Later commands are under way, so none of these may run again, not even a local read.
        self.latched.entries.iter_mut().for_each(|queued| queued.entry.is_last_run = true);
    }

    /// Tells the driver who waits for the write.
    fn round_options(
        &self,
        execution: &BatchExecution,
        on_chosen: OnOutcomeChosen,
        noted_tx: oneshot::Sender<Bundle>,
    ) -> Box<RoundOptions> {
        let mut options =
            RoundOptions { on_chosen: Some(on_chosen), noted_tx: Some(noted_tx), ..RoundOptions::default() };
        for (entry, result) in self.entries().zip(&execution.entry_results) {
            if let EntrySource::Forwarded(forwarded, _) = &entry.source
                && let EntryResult::Forwarded(Ok(ForwardOutcome::InReceipt(_))) = result
            {
                options.is_forwarded = true;
                options.learners.extend(forwarded.origin_with_copy.clone());
            }
        }
        Box::new(options)
    }

    /// Answers the origins that need not wait until the write of this `version` is settled.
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
        let mut sequences = self.latched.entries.iter().filter_map(|queued| queued.entry.sequence.as_ref());
        if keys.iter().any(is_held)
            || sequences.any(|sequence| sequence.has_had_overdue_write())
            || !self.service.chosen_writes.of_keys(&self.shard, keys).is_empty()
        {
            self.wait_for_earlier_batches().await;
        }
    }
}
