//! Runs a batch on this node. A *batch* is a list of *entries* (a local client's command, or commands that another node has forwarded)
//! that wait for the same keys and share one write.
//!
//! Each *attempt* executes the commands on a private copy of the rows, and proposes their net effect on the condition that the rows they
//! have read are unchanged. If the condition fails, nothing is written, so the batch can safely be executed again. Replies are sent only
//! after the write is agreed on.
//!
//! The file also detects contention. A key on which attempts lose to other nodes is marked as *hot*. A batch on hot keys is then
//! better forwarded to the shard's *home*, the one node that runs such batches for all nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::batch_execution::{BatchEvaluator, BatchExecution, EntryEnd};
use super::command::{CommandWork, EntrySource, ForwardError, QueueEntry, QueuedCommand};
use super::lease::HomeLease;
use super::state::RunningBatch;
use super::{origin, outage};
use crate::api::error::ApiError;
use crate::api::execution::attempts::{Attempts, Settled};
use crate::api::execution::command::Address;
use crate::api::execution::transaction_buffer::RowVersion;
use crate::api::resp::context::Answered;
use crate::replication::register::crowded_out;
use crate::types::Key;

/// After this many refused attempts, the entries on the conflicting keys run alone, and an HTTP transaction is left to the Paxos
/// proposer (see step 4 of `run`).
const SPLIT_AFTER_REFUSALS: usize = 2;

pub(super) enum BatchEnd {
    /// The run has ended. Entries that are still in the batch are left to a later one.
    Over,
    /// Nothing was written. Other nodes also use these keys, and the batch can be forwarded to the home.
    Contended(Vec<Key>),
}

/// Executes the batch and proposes its write, again and again, until that is agreed on, fails, or is better forwarded.
pub(super) async fn run(batch: &mut RunningBatch) -> BatchEnd {
    let Some(first) = batch.entries().next().and_then(|entry| entry.commands().first()).cloned() else {
        return BatchEnd::Over;
    };
    // `found` is the size of the first command's value, if known. It goes into the estimate of the batch's memory and time.
    let (service, found) = (Arc::clone(&batch.service), batch.entry_mut(0).and_then(|entry| entry.found.take()));
    // Commands that may add data wait while the shard throttles writes. They do so here, before the batch's timeout starts.
    if first.growth().is_some() || first.is_charged_by_effect() {
        service.wait_for_credit(&first.shard).await;
    }
    let mut attempts = match service.attempts(&first.shard, &first.keys, first.growth().unwrap_or(0), found).await {
        Ok(attempts) => attempts,
        Err(why) => return fail_first(batch, why),
    };
    // In a shard with job queue workers, a batch waits for a lost majority to return instead of failing (`outage.rs`).
    attempts.timeout_extension = outage::timeout_extension(batch);
    let mut lease: Option<HomeLease> = None;
    loop {
        let began = service.monotonic();
        // Step 1: execute. If the first command stops for something it lacks (such as pages, memory or time), provide that and restart.
        let execution = match BatchEvaluator::new(batch, &attempts).evaluate().await {
            Ok(execution) => execution,
            Err(stop) => match Box::pin(attempts.provide(first.name(), stop)).await {
                Ok(()) => continue,
                Err(why) if outage::should_hold(batch, &why) => {
                    outage::hold(batch, &why).await;
                    return BatchEnd::Over;
                }
                Err(why) => return fail_first(batch, why),
            },
        };
        // Step 2: forward instead, if the commands have turned out to use hot keys. A script may use keys that it has not named.
        let hot = batch.executor().hot_among(&service, &batch.shard, execution.buffer.keys());
        if !hot.is_empty() && origin::may_forward(batch) {
            return BatchEnd::Contended(hot);
        }
        note_origins(batch, &execution);
        // Step 3: propose and reply. `lost` is `None` if this run is over, and otherwise has the keys on which the attempt conflicted.
        let lost = agree(batch, &mut attempts, execution, &first).await;
        if attempts.timeout_extension.as_ref().is_some_and(|timeout_extension| timeout_extension.is_used) {
            outage::note_wait(batch);
        }
        let Some(lost) = lost else { return BatchEnd::Over };
        // Step 4: prepare the next attempt. After the first refusal, newly queued commands may join if half of the deadline is left.
        // The refusal has brought rows from a majority. Those were read before the new commands arrived, and may be stale for them. So
        // `forget_proof` makes the next attempt ask the replicas again.
        if attempts.refusals() == 1 && attempts.deadline.left() > attempts.deadline.within / 2 && batch.fill() {
            attempts.forget_proof();
        }
        let hot = batch.executor().hot_among(&service, &batch.shard, lost.iter().chain(&hot));
        if !hot.is_empty() && origin::may_forward(batch) {
            return BatchEnd::Contended(hot);
        }
        // The error `crowded_out` makes the caller hand the transaction to the Paxos proposer. That evaluates it inside a round, on
        // the current rows, so no other write can come between its read and its write.
        if attempts.refusals() >= SPLIT_AFTER_REFUSALS && matches!(first.work, CommandWork::Transaction { .. }) {
            return fail_first(batch, crowded_out().into());
        }
        // The keys are hot, but the batch cannot be forwarded. Ask the home to keep its own batches off them for a while.
        if !hot.is_empty() && lease.as_ref().is_none_or(HomeLease::is_over) {
            let taken = Box::pin(HomeLease::take(batch, hot, service.monotonic() - began));
            lease = tokio::time::timeout(attempts.deadline.left(), taken).await.ok().flatten();
        }
    }
}

/// Proposes the write of one attempt, and replies. If the batch has to be executed again, returns the keys on which it conflicted.
async fn agree(
    batch: &mut RunningBatch,
    attempts: &mut Attempts<'_>,
    execution: BatchExecution,
    first: &QueuedCommand,
) -> Option<Vec<Key>> {
    // `settle` proposes the buffer's changes as one conditional write.
    let version = match attempts.settle(&execution.buffer).await {
        Ok(Settled::Done { version, overtaken }) => {
            // The write took effect. `overtaken` has keys that it overwrote without reading, and that had changed: a sign of contention.
            note_losses(batch, &overtaken, 1);
            version
        }
        // A row that the batch has read has changed. `overtaken` lists such keys with their current versions.
        Ok(Settled::Refused { overtaken }) => {
            if attempts.refusals() >= SPLIT_AFTER_REFUSALS && !overtaken.is_empty() {
                split_off(batch, &overtaken);
            }
            note_losses(batch, &overtaken, attempts.refusals());
            return Some(overtaken.into_iter().map(|(key, _)| key).collect());
        }
        // The round lost to the higher ballots of other nodes.
        Ok(Settled::Outbid) => {
            let keys: Vec<_> = execution.buffer.keys().filter(|key| !key.is_internal()).cloned().collect();
            Box::pin(note_outbid(batch, &keys)).await;
            return Some(keys);
        }
        // Nothing was written, for lack of a majority or of capacity. The entries stay queued, and run again after a pause.
        Err(why) if outage::should_hold_write(batch, attempts, &why) => {
            drop(execution);
            outage::hold(batch, &why).await;
            return None;
        }
        Err(why) => {
            fail(batch, execution, &why);
            return None;
        }
    };
    // The write is agreed on. Publish its messages, reply to the blocked clients that it has `served`, and then to its entries.
    let BatchExecution { ends, served, messages, .. } = execution;
    if !messages.is_empty() {
        Box::pin(first.context.caller.messages().publish_all(messages)).await;
    }
    for (waiter, result) in served {
        waiter.end_try(result);
    }
    for end in ends {
        // A client that has disconnected needs no reply.
        match (batch.take_first().map(|entry| entry.source), end) {
            (Some(EntrySource::Client(_, answer)), EntryEnd::Client(mut result)) => {
                // An HTTP transaction reports the version that it wrote, which is known only now.
                if let Ok(Some(Answered { transaction: Some(evaluated), .. })) = &mut result {
                    evaluated.set_version(version);
                }
                drop(answer.send(result));
            }
            (Some(EntrySource::Origin(_, answer)), EntryEnd::Origin(result)) => drop(answer.send(result)),
            _ => {}
        }
    }
    None
}

/// Makes the entries that name one of these keys run alone, if they are at most half of the batch. Then a writer that keeps changing
/// those keys does not delay all the other entries.
fn split_off(batch: &mut RunningBatch, overtaken: &[(Key, RowVersion)]) {
    let overtaken: BTreeSet<_> = overtaken.iter().map(|(key, _)| key).collect();
    let names_one =
        |entry: &QueueEntry| entry.commands().iter().flat_map(|one| &one.keys).any(|key| overtaken.contains(key));
    if 2 * batch.entries().filter(|entry| names_one(entry)).count() <= batch.latched.entries.len() {
        batch.latched.entries.iter_mut().for_each(|ticketed| ticketed.entry.is_alone |= names_one(&ticketed.entry));
    }
}

/// Fails only the first entry. The others are left to a later batch.
fn fail_first(batch: &mut RunningBatch, why: ApiError) -> BatchEnd {
    match batch.take_first().map(|entry| entry.source) {
        Some(EntrySource::Client(_, answer)) => drop(answer.send(Err(why))),
        Some(EntrySource::Origin(_, answer)) if may_blame_command(&why) => {
            drop(answer.send(Err(ForwardError::Failed(why))));
        }
        // Contention is not the fault of this node, the home. If it were reported as a failed batch, the origin would avoid this home.
        // `Returned` makes the origin run the command itself.
        Some(EntrySource::Origin(_, answer)) if why == crowded_out().into() => {
            drop(answer.send(Err(ForwardError::Returned)));
        }
        Some(EntrySource::Origin(_, answer)) => drop(answer.send(Err(ForwardError::Batch(why)))),
        None => {}
    }
    BatchEnd::Over
}

/// Whether nothing was written, for a reason that may apply to one command of the batch and not to the next.
fn may_blame_command(why: &ApiError) -> bool {
    matches!(why, ApiError::Rejected(_) | ApiError::TooLarge(_) | ApiError::Invalid(_) | ApiError::DiskFull(_))
}

/// Handles an attempt whose write has failed.
fn fail(batch: &mut RunningBatch, BatchExecution { ends, served, .. }: BatchExecution, why: &ApiError) {
    if may_blame_command(why) && ends.len() + served.len() > 1 {
        // One command may be to blame, so each entry runs again by itself. The waiters are retried by the tasks that watch their keys.
        let entries = batch.latched.entries.iter_mut().take(ends.len());
        return entries.for_each(|ticketed| ticketed.entry.is_alone = true);
    }
    for (waiter, result) in served {
        waiter.end_try(result.and(Err(why.clone())));
    }
    for end in ends {
        let Some(entry) = batch.take_first() else { return };
        entry.fail(if let EntryEnd::Client(Err(own)) = end { own } else { why.clone() });
    }
}

/// Records in the hot key table that this node's own clients use these keys. Forwarded batches were recorded when they arrived.
fn note_origins(batch: &RunningBatch, execution: &BatchExecution) {
    let mut hot = batch.executor().hot.lock();
    if !hot.is_empty() && execution.ends.iter().any(|end| matches!(end, EntryEnd::Client(_))) {
        let now = batch.service.monotonic();
        for key in execution.buffer.keys() {
            hot.on_run(Address { shard: batch.shard.clone(), key: key.clone() }, None, now);
        }
    }
}

/// Handles a round that other nodes' rounds have outbid on some of these keys. Marks the keys as hot, and announces that to the
/// replicas and to the nodes that wrote the keys last.
async fn note_outbid(batch: &mut RunningBatch, keys: &[Key]) {
    let RunningBatch { service, shard, shared, .. } = &*batch;
    let (Some(peers), mut hot) = (service.peers.get(), Vec::new()) else { return };
    let replicas = peers.other_replicas(shard);
    shared.executor.mark_hot(service, shard, keys);
    for key in keys {
        // A row's version is the ballot that wrote it, and a ballot identifies its node.
        let version = service.row_at_hand_elsewhere(shard, key).await.map(|row| row.upd);
        let writer = version.filter(|version| !peers.is_own(*version)).and_then(|version| peers.writer_of(version));
        let writer = writer.filter(|writer| !replicas.contains(writer));
        hot.extend(replicas.iter().cloned().chain(writer).map(|node| (node, key.clone())));
    }
    origin::announce(batch, hot);
}

/// Records that these keys had other versions than the batch expected, and that the batch has been refused `refusals` times. A node
/// that keeps winning would never notice the contention, so keys that become hot are announced to it.
fn note_losses(batch: &RunningBatch, overtaken: &[(Key, RowVersion)], refusals: usize) {
    let RunningBatch { service, shard, .. } = batch;
    let Some(peers) = service.peers.get().filter(|_| !overtaken.is_empty()) else { return };
    // Without a local copy, the first attempt only serves to fetch the rows, so its refusal is no conflict.
    let losses = refusals.saturating_sub(usize::from(!service.replicator.has_copy(shard)));
    let (now, mut hot) = (service.monotonic(), Vec::new());
    for (key, version) in overtaken.iter().filter(|(key, _)| losses > 0 && !key.is_internal()) {
        // A missing row may have expired, so it is no sign of another writer.
        let Some(version) = version.filter(|version| !peers.is_own(*version)) else { continue };
        if batch.executor().hot.lock().on_lost(Address { shard: shard.clone(), key: key.clone() }, losses, now) {
            hot.extend(peers.writer_of(version).map(|writer| (writer, key.clone())));
        }
    }
    origin::announce(batch, hot);
}
