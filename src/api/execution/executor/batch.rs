//! Runs a batch on this node. A *batch* is a list of *entries* (a local client's command, or commands that another node has forwarded)
//! that wait for the same keys and share one write.
//!
//! Each *attempt* executes the commands on a private copy of the rows, and proposes their net effect on the condition that the rows they
//! have read are unchanged. If the condition fails, nothing is written, so the batch can safely be executed again. Replies are sent only
//! after the write is agreed on.
//!
//! - A key on which attempts lose to other nodes becomes *hot* (`contention.rs`).
//! - A batch on hot keys is better forwarded to the shard's *home*, the one node that runs such batches for all nodes.
//! - If it cannot be forwarded, it asks the home for a *lease*: the home then keeps its own batches off those keys for a while.
//! - A *waiter* is a client that is blocked in a command such as `BLPOP`. A batch also pops elements for waiters.
//! - `Attempts` is what the attempts of a batch share: the rows read so far, the deadline and the memory.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::batch_execution::{BatchEvaluator, BatchExecution, EntryResult};
use super::batched_transaction::EvaluatedTransaction;
use super::command::{CommandResult, CommandWork, QueuedCommand, missing_outcome_error};
use super::lease::HomeLease;
use super::queue_entry::{EntrySource, ForwardError, QueueEntry};
use super::response::CommandResponse;
use super::state::RunningBatch;
use super::workers::retry_in_outage;
use super::{contention, origin, outage, overdue};
use crate::api::admission::budget::Stop;
use crate::api::error::ApiError;
use crate::api::execution::attempts::{Attempts, CommitResult};
use crate::api::execution::command::{Address, Consistency, Write};
use crate::api::execution::service::Service;
use crate::api::execution::transaction_buffer::RowVersion;
use crate::blocking::polled_in_place_if;
use crate::store::WritePriority;
use crate::types::{Ballot, Key};

/// After this many refused attempts, the entries on the conflicting keys run alone, and what fits the Paxos proposer is left to that.
const SPLIT_AFTER_REFUSALS: usize = 2;

/// Each pass over so many rows takes milliseconds, in which a home's other tasks have to go on sending heartbeats.
const WIDE_ROWS_MIN: usize = 4_096;

/// A write that only removes data waits this long for disk space, at most `SPACE_WAITS_MAX` times.
const SPACE_WAIT: Duration = Duration::from_millis(100);
const SPACE_WAITS_MAX: usize = 10;

pub(super) enum BatchEnd {
    /// The run has ended. Entries that are still in the batch are left to a later one.
    Finished,
    /// Nothing was written. The batch has to be forwarded to the home. Other nodes also use these keys.
    ForHome(Vec<Key>),
    /// Nothing was written. The first command has to be evaluated by the proposer.
    ForProposer,
}

/// How the proposal of one attempt has ended.
enum ProposalEnd {
    /// There is no further attempt: the entries have their replies or errors, or are left to a later batch.
    Finished,
    /// Nothing was written, because of a conflict on these keys. The batch has to be executed again.
    Conflict(Vec<Key>),
    /// Nothing was written, for lack of the space that the journal and SQLite's log are about to give back.
    NeedsSpace,
}

/// Executes the batch and proposes its write, again and again, until that is agreed on, fails, or is better forwarded.
pub(super) async fn run(batch: &mut RunningBatch) -> BatchEnd {
    let Some(first) = batch.entries().next().and_then(|entry| entry.commands().first()).cloned() else {
        return BatchEnd::Finished;
    };
    let service = Arc::clone(&batch.service);
    // The size of the first command's value, if known. It goes into the estimate of the batch's memory and time.
    let stored_bytes = batch.entry_mut(0).and_then(|entry| entry.stored_bytes.take());
    // Commands that may add data wait while the shard throttles writes. They do so here, before the batch's timeout starts.
    if batch.entries().flat_map(QueueEntry::commands).any(|command| command.growth().is_some() || command.is_atomic()) {
        service.wait_while_throttled(&first.shard).await;
    }
    let growth = usize::try_from(first.growth().unwrap_or(0)).unwrap_or(usize::MAX);
    let mut attempts = match service.attempts(&first.shard, first.latched_keys(), growth, stored_bytes).await {
        Ok(attempts) => attempts,
        Err(why) => return fail_first(batch, why),
    };
    // In a shard with job queue workers, a batch waits for a lost majority to return instead of failing (`outage.rs`).
    attempts.outage_grace = outage::timeout_extension(batch);
    attempt_until_done(batch, &service, &mut attempts, &first).await
}

/// The loop of `run`. `first` is the first command of the batch.
async fn attempt_until_done(
    batch: &mut RunningBatch,
    service: &Service,
    attempts: &mut Attempts<'_>,
    first: &QueuedCommand,
) -> BatchEnd {
    let mut lease: Option<HomeLease> = None;
    loop {
        let attempt_started_at = service.monotonic();
        // Step 1: execute. If the first command stops for something it lacks (such as pages, memory or time), provide that and restart.
        let may_be_wide = attempts.local_copy().has_long_timeout || first.keys.len() >= WIDE_ROWS_MIN;
        let evaluated = polled_in_place_if(may_be_wide, pin!(BatchEvaluator::new(batch, attempts).evaluate())).await;
        if evaluated.is_err() {
            batch.wait_for_earlier_batches().await;
        }
        let mut execution = match evaluated {
            Ok(execution) => execution,
            Err(Stop::NeedsProposer) => return BatchEnd::ForProposer,
            Err(Stop::NeedsPages(_) | Stop::NeedsCatchUp)
                if service.replicator.is_remote(&batch.shard) && origin::may_forward(batch) =>
            {
                return BatchEnd::ForHome(Vec::new());
            }
            Err(stop) => match Box::pin(attempts.resolve_stop(first.name(), stop)).await {
                Ok(()) => continue,
                Err(why) if outage::should_hold(batch, &why) => {
                    outage::pause_and_keep_queued(batch, &why).await;
                    return BatchEnd::Finished;
                }
                Err(why) => return fail_first(batch, why),
            },
        };
        // Step 2: forward instead, if the commands have turned out to use hot keys, or to be quicker at the home.
        let hot = batch.executor.hot_among(&batch.shard, execution.buffer.keys());
        if should_forward(batch, &hot) || (origin::is_sooner_at_home(batch, &execution) && origin::may_forward(batch)) {
            return BatchEnd::ForHome(hot);
        }
        contention::record_local_use(batch, &execution);
        // Step 3: propose and reply.
        batch.add_witness(&mut execution);
        let is_wide = execution.buffer.rows() >= WIDE_ROWS_MIN;
        let end = polled_in_place_if(is_wide, pin!(propose(batch, attempts, execution, first))).await;
        if attempts.outage_grace.as_ref().is_some_and(|timeout_extension| timeout_extension.is_used) {
            outage::record_wait(batch);
        }
        let conflicts = match end {
            ProposalEnd::Finished => return BatchEnd::Finished,
            ProposalEnd::Conflict(conflicts) => conflicts,
            ProposalEnd::NeedsSpace => {
                tokio::time::sleep(SPACE_WAIT).await;
                continue;
            }
        };
        // Step 4: after a conflict, choose where to try again: at the home, in the Paxos proposer, or here.
        add_new_arrivals(batch, attempts);
        let hot_after_conflict = batch.executor.hot_among(&batch.shard, conflicts.iter().chain(&hot));
        if should_forward(batch, &hot_after_conflict) {
            return BatchEnd::ForHome(hot_after_conflict);
        }
        if attempts.proposals() >= SPLIT_AFTER_REFUSALS
            && first.fits_proposer()
            && first.keys.iter().any(|key| conflicts.contains(key))
            && matches!(batch.entry(0).map(|entry| &entry.source), Some(EntrySource::Client(..)))
        {
            return BatchEnd::ForProposer;
        }
        if !hot_after_conflict.is_empty() && lease.as_ref().is_none_or(HomeLease::has_ended) {
            // The batch cannot be forwarded, so ask the home to keep its own batches off the hot keys for a while.
            let attempt_duration = service.monotonic() - attempt_started_at;
            let request = Box::pin(HomeLease::request(batch, hot_after_conflict, attempt_duration));
            lease = tokio::time::timeout(attempts.deadline.left(), request).await.ok().flatten();
        }
    }
}

/// Has the proposer evaluate the first command within its round, and retry until the timeout. That gets through beside writers that know
/// of no home.
pub(super) async fn run_first_in_proposer(batch: &mut RunningBatch) {
    let Some(entry) = batch.take_first() else { return };
    match entry.source {
        EntrySource::Forwarded(_, result_tx) => drop(result_tx.send(Err(ForwardError::RunAtOrigin))),
        EntrySource::Client(ref command, _) => {
            let result = match entry.refusal(&batch.executor) {
                Some(why) => Err(why),
                None => propose_command(batch, command).await,
            };
            entry.finish(result);
        }
    }
}

async fn propose_command(batch: &RunningBatch, queued: &QueuedCommand) -> CommandResult {
    let service = &batch.service;
    queued.admit().await?;
    match &queued.work {
        CommandWork::Transaction { transaction, .. } => {
            let evaluated = EvaluatedTransaction::of(service.transact(&queued.shard, transaction.clone(), None).await?);
            Ok(Some(CommandResponse { transaction: Some(Box::new(evaluated)), ..CommandResponse::default() }))
        }
        CommandWork::Dialect(_, command) => {
            let (key, update) = queued.keys.first().zip(command.as_update()).ok_or_else(missing_outcome_error)?;
            let at = Address { shard: queued.shard.clone(), key: key.clone() };
            let consistency = Consistency::Quorum;
            let write = |timeout| service.write(Write { at: at.clone(), update: update.clone(), consistency, timeout });
            let outcome = match batch.executor.outage_wait(&queued.shard) {
                Some(wait) => {
                    Box::pin(retry_in_outage(service, queued.caller.client_probe(), wait, |left| write(Some(left))))
                        .await
                }
                None => write(None).await,
            };
            Ok(Some(command.reply_to_update(&outcome?)))
        }
        CommandWork::Lease { .. } => Err(missing_outcome_error()),
    }
}

/// Whether the batch should go to the home: it uses hot keys or this node has no copy, and it can be forwarded.
pub(super) fn should_forward(batch: &RunningBatch, hot_keys: &[Key]) -> bool {
    (!hot_keys.is_empty() || origin::lacks_copy(batch)) && origin::may_forward(batch)
}

/// Lets newly queued commands join the batch, but only after its first refusal, and if half of its time is left.
fn add_new_arrivals(batch: &mut RunningBatch, attempts: &mut Attempts<'_>) {
    let has_time = || attempts.deadline.left() > attempts.deadline.timeout / 2;
    if attempts.proposals() == 1 && has_time() && batch.absorb_waiting() {
        // The refusal has brought rows from a majority. Those were read before the new commands arrived, and may be stale for them. So the
        // next attempt has to ask the replicas again.
        attempts.require_quorum_check();
    }
}

/// Proposes the changes of one attempt as one conditional write, and replies if it takes effect.
async fn propose(
    batch: &mut RunningBatch,
    attempts: &mut Attempts<'_>,
    execution: BatchExecution,
    first: &QueuedCommand,
) -> ProposalEnd {
    let (committed, _guards) = batch.commit(attempts, &execution).await;
    let version = match committed {
        // The write took effect. It may have blindly overwritten keys that other nodes had changed meanwhile, which also shows contention.
        Ok(CommitResult::Done { version, changed_by_others: overwritten_keys }) => {
            let conflict_count = 1;
            contention::record_conflicts(batch, &overwritten_keys, conflict_count);
            version
        }
        not_done if batch.is_overdue => {
            fail_executed(batch, execution, &not_done.err().unwrap_or_else(overdue::not_written_error));
            return ProposalEnd::Finished;
        }
        // Rows that the batch has read have changed.
        Ok(CommitResult::Refused { changed_by_others: changed_keys }) => {
            if attempts.proposals() >= SPLIT_AFTER_REFUSALS && !changed_keys.is_empty() {
                isolate_conflicting_entries(batch, &changed_keys);
            }
            // Every proposal of this batch so far has met a conflict.
            let conflict_count = attempts.proposals();
            contention::record_conflicts(batch, &changed_keys, conflict_count);
            return ProposalEnd::Conflict(changed_keys.into_iter().map(|(key, _)| key).collect());
        }
        // The round lost to the higher ballots of other nodes.
        Ok(CommitResult::LostRound) => {
            let keys: Vec<_> = execution.buffer.keys().filter(|key| !key.is_internal()).cloned().collect();
            Box::pin(batch.executor.record_preempted(&batch.shard, &keys)).await;
            Box::pin(contention::let_winner_finish(batch)).await;
            return ProposalEnd::Conflict(keys);
        }
        // Nothing was written, for lack of a majority or of capacity. The entries stay queued, and run again after a pause.
        Err(why) if outage::should_hold_write(batch, attempts, &why) => {
            drop(execution);
            outage::pause_and_keep_queued(batch, &why).await;
            return ProposalEnd::Finished;
        }
        // Pops rewrite pages, so workers can drain a full disk faster than it is compacted. They exit on an error.
        // A forwarded pop does not wait: its receipt may never fit, and at its origin it needs none.
        Err(ApiError::DiskFull(_))
            if execution.priority == WritePriority::Removal
                && batch.entries().all(|entry| matches!(entry.source, EntrySource::Client(..)))
                && attempts.proposals() <= SPACE_WAITS_MAX
                && attempts.deadline.left() > 2 * SPACE_WAIT =>
        {
            return ProposalEnd::NeedsSpace;
        }
        Err(why) => {
            fail_attempt(batch, execution, &why);
            return ProposalEnd::Finished;
        }
    };
    // The write is agreed on. Publish its messages, reply to the blocked clients that it has popped elements for, and then to its entries.
    let BatchExecution { mut entry_results, served_waiters: served, messages, .. } = execution;
    if !messages.is_empty() {
        let after = Box::pin(first.caller.messages().publish_all(messages, first.caller.timeout(None))).await;
        // What an outage has dropped while the write waited is none of these messages.
        for result in &mut entry_results {
            if let EntryResult::Client(Ok(Some(response))) = result {
                response.published_after = response.published_after.and(Some(after));
            }
        }
    }
    for (waiter, result) in served {
        waiter.finish(result);
    }
    reply_to_entries(batch, entry_results, version);
    ProposalEnd::Finished
}

/// Removes the entries that have run from the batch, and sends each its result. `version` is that of the batch's write.
fn reply_to_entries(batch: &mut RunningBatch, entry_results: Vec<EntryResult>, version: Ballot) {
    for entry_result in entry_results {
        // A client that has disconnected needs no reply.
        match (batch.take_first().map(|entry| entry.source), entry_result) {
            (Some(EntrySource::Client(_, result_tx)), EntryResult::Client(mut result)) => {
                // An HTTP transaction reports the version that it wrote, which is known only now.
                if let Ok(Some(response)) = &mut result {
                    response.version = version;
                    response.transaction.iter_mut().for_each(|evaluated| evaluated.set_version(version));
                }
                drop(result_tx.send(result));
            }
            (Some(EntrySource::Forwarded(_, result_tx)), EntryResult::Forwarded(mut result)) => {
                result.iter_mut().for_each(|outcome| outcome.set_version(version));
                drop(result_tx.send(result));
            }
            _ => {}
        }
    }
}

/// Makes the entries that name one of these keys run alone, if they are at most half of the batch. Then a writer that keeps changing
/// those keys does not delay all the other entries.
fn isolate_conflicting_entries(batch: &mut RunningBatch, changed_keys: &[(Key, RowVersion)]) {
    let changed_keys: BTreeSet<_> = changed_keys.iter().map(|(key, _)| key).collect();
    let names_changed_key = |entry: &QueueEntry| {
        entry.commands().iter().flat_map(|command| &command.keys).any(|key| changed_keys.contains(key))
    };
    if 2 * batch.entries().filter(|entry| names_changed_key(entry)).count() <= batch.latched.entries.len() {
        batch
            .latched
            .entries
            .iter_mut()
            .for_each(|queued| queued.entry.must_run_alone |= names_changed_key(&queued.entry));
    }
}

/// Fails only the first entry. The others are left to a later batch.
fn fail_first(batch: &mut RunningBatch, why: ApiError) -> BatchEnd {
    match batch.take_first().map(|entry| entry.source) {
        Some(EntrySource::Client(_, result_tx)) => drop(result_tx.send(Err(why))),
        Some(EntrySource::Forwarded(_, result_tx))
            if may_be_caused_by_one_command(&why) || matches!(why, ApiError::Busy(_)) =>
        {
            drop(result_tx.send(Err(ForwardError::CommandFailed(why))));
        }
        Some(EntrySource::Forwarded(_, result_tx)) => drop(result_tx.send(Err(ForwardError::BatchFailed(why)))),
        None => {}
    }
    BatchEnd::Finished
}

/// Whether nothing was written, for a reason that may apply to one command of the batch and not to the next.
fn may_be_caused_by_one_command(why: &ApiError) -> bool {
    matches!(why, ApiError::Rejected(_) | ApiError::TooLarge(_) | ApiError::Invalid(_) | ApiError::DiskFull(_))
}

/// Handles an attempt whose write has failed.
fn fail_attempt(batch: &mut RunningBatch, execution: BatchExecution, why: &ApiError) {
    let BatchExecution { entry_results, served_waiters: served, .. } = &execution;
    if may_be_caused_by_one_command(why) && entry_results.len() + served.len() > 1 {
        // One command may be to blame, so each entry runs again by itself. The waiters are retried by the tasks that watch their keys.
        let entries = batch.latched.entries.iter_mut().take(entry_results.len());
        return entries.for_each(|queued| queued.entry.must_run_alone = true);
    }
    fail_executed(batch, execution, why);
}

/// Fails the entries and waiters that the attempt has run.
fn fail_executed(
    batch: &mut RunningBatch,
    BatchExecution { entry_results, served_waiters: served, .. }: BatchExecution,
    why: &ApiError,
) {
    for (waiter, result) in served {
        waiter.finish(result.and(Err(why.clone())));
    }
    let mut errors = entry_results.into_iter().map(|entry_result| match entry_result {
        EntryResult::Client(Err(own_error)) => own_error,
        _ => why.clone(),
    });
    batch.fail_entries(|_| errors.next());
}
