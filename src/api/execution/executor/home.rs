//! The *home* is the node that runs a shard's commands on hot keys for all nodes. This is its side of forwarding: it accepts forwarded
//! batches from other nodes (the *origins*), and their requests to hold its latches for a while (*leases*). Each becomes one entry of the
//! schedule, alongside the commands of this node's own clients.
//!
//! Each request is one *call*, with a stream of answers (`HomeAnswer`). The commands' replies are not among those. The home writes them to
//! a *receipt*, an internal row that is committed together with the commands' effects (rule 18 of docs/protocol.md).
//!
//! The *schedule* is the executor's queue, and a *latch* its lock on one key. A call that ends without a final answer tells the origin
//! that this home has failed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::IgnoredAny;
use tokio::sync::{Notify, mpsc, oneshot};

use super::Executor;
use super::command::{CommandResult, CommandWork, QueuedCommand};
use super::dialect::DialectHooks;
use super::forwarded_batch::{ForwardedBatch, ForwardedWork, HomeAnswer, PeerRequest, SentReceipt, UnpackError};
use super::queue_entry::{EntrySource, ForwardError, LatchName, QueueEntry, ReceivedBatch};
use super::receipt::RecordedReply;
use crate::api::access::authorizer::Authorizer;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Address;
use crate::api::execution::service::Service;
use crate::api::listening::presence::ClientProbe;
use crate::messagepack;
use crate::replication::forwarding::Receipt;
use crate::replication::peer_protocol::PeerMessage;
use crate::timers::HOME_PATIENCE;
use crate::transport::Call;
use crate::types::{Key, NodeId, ShardId};

/// What serving a call needs. The `caller` has all rights, because the origin has checked those of its clients.
struct HomeContext {
    executor: Arc<Executor>,
    dialect: Arc<dyn DialectHooks>,
    caller: Caller,
}

/// The call is over without a final answer: the origin has ended it, or this node cannot serve it.
struct CallAborted;

/// Makes this node serve as a home for as long as the executor lives. Also subscribes it to commits, so that as an origin it sees its
/// receipts arrive.
pub(super) fn accept_forwarded_commands(executor: &Arc<Executor>) {
    let Some(peers) = executor.service.peers.get() else { return };
    executor.service.replicator.subscribe(Arc::clone(&executor.outbound.receipt_watches) as _);
    let (executor, authorizer) = (Arc::downgrade(executor), Authorizer::open());
    peers.handlers().commands.set(move |call| {
        let Some(executor) = executor.upgrade() else { return };
        let Some(dialect) = executor.dialect.upgrade() else { return };
        let caller = Caller::new(Arc::clone(&executor.service), Arc::clone(&authorizer), None, ClientProbe::InMemory);
        tokio::spawn(serve_call(HomeContext { executor, dialect, caller }, call));
    });
}

/// Serves one call of an origin.
async fn serve_call(context: HomeContext, Call { node, request, answers }: Call) -> Result<(), CallAborted> {
    // Requests other than a batch to run are handled in full here.
    let (receipt_to_send, forwarded_batch) = match messagepack::decode(&request).map_err(|_| CallAborted)? {
        PeerRequest::Run(batch) => (None, batch),
        PeerRequest::RunWithoutCopy(batch) => {
            (Some(Address { shard: batch.shard.clone(), key: batch.receipt_key.clone() }), batch)
        }
        PeerRequest::Lease(shard, keys, period) if can_be_home(context.caller.service(), &shard) => {
            return grant_lease(context, &node, shard, keys, period, &answers).await;
        }
        PeerRequest::Lease(..) => return send_answer(&answers, HomeAnswer::CannotBeHome).await,
        // The peer's writes of these keys are losing to this node's. It expects no answer.
        PeerRequest::Hot(shard, keys) => {
            context.executor.mark_hot(&shard, &keys);
            return Ok(());
        }
    };
    // Only an error of the first command is sent as an answer. The home can encode it only if that is a Redis command.
    let has_resp_reply =
        forwarded_batch.commands.first().is_some_and(|first| !matches!(first.work, ForwardedWork::Transaction(_)));
    let result_rx = match queue_forwarded(&context, &node, forwarded_batch) {
        Ok(result_rx) => result_rx,
        Err(refusal) => return send_answer(&answers, refusal).await,
    };
    let received = with_heartbeat(&context.executor, &answers, result_rx).await?;
    // The channel closes without a result if the batch's task was cancelled.
    let result = received.map_err(|_| CallAborted)?;
    if result.is_ok()
        && let Some(receipt) = receipt_to_send
    {
        let answer = answer_with_receipt(context.caller.service(), &receipt).await.ok_or(CallAborted)?;
        return answers.send(answer).await.map_err(|_| CallAborted);
    }
    // Send the commit at once, because the origin waits to see the receipt in its copy.
    context.caller.service().replicator.flush_to(&node);
    let answer = final_answer(&context, result, has_resp_reply).ok_or(CallAborted)?;
    send_answer(&answers, answer).await
}

/// `SeeReceipt` and a `SentReceipt`.
async fn answer_with_receipt(service: &Service, receipt: &Address) -> Option<Bytes> {
    let (row, copy) = (service.last_found(receipt).await?.row?.into_row()?, service.store().shard(&receipt.shard));
    let Receipt::<IgnoredAny> { mut keys, .. } = messagepack::decode(row.value.as_bytes()).ok()?;
    keys.retain(|key| copy.committed_in_memory(key).is_none_or(|stored| stored.last_write() >= row.upd));
    let (mut encoded, sent): (_, SentReceipt) = (rmp_serde::to_vec(&HomeAnswer::SeeReceipt).ok()?, (row, keys));
    rmp_serde::encode::write(&mut encoded, &sent).ok()?;
    Some(encoded.into())
}

/// Translates the result of a forwarded batch into the last answer of its call. `None` if it is unknown whether the batch was written.
/// Without an answer, the origin cancels the batch and turns to another home.
fn final_answer(context: &HomeContext, result: Result<(), ForwardError>, has_resp_reply: bool) -> Option<HomeAnswer> {
    Some(match result {
        Ok(()) => HomeAnswer::SeeReceipt,
        Err(ForwardError::ReceiptUnusable) => HomeAnswer::ReceiptUnusable,
        // The cause is local to this node, and may not apply at the origin.
        Err(ForwardError::RunAtOrigin | ForwardError::CommandFailed(ApiError::Busy(_))) => HomeAnswer::RunAtOrigin,
        Err(ForwardError::CommandFailed(_)) if !has_resp_reply => HomeAnswer::RunAtOrigin,
        Err(ForwardError::CommandFailed(why)) => {
            let response = context.dialect.error_reply(&why);
            let (out, error) = (Some(response.encoded_reply.freeze()), response.error.map(str::to_owned));
            HomeAnswer::Failed(RecordedReply { out, error, ..RecordedReply::default() })
        }
        Err(ForwardError::BatchFailed(why)) => {
            // No command is at fault, so the trouble lies with this node, and the origin should avoid it for a while.
            return HomeAnswer::after_failed_write(why.row().written != Written::No);
        }
    })
}

/// A lease's entry in the schedule. Once the entry has its latches, it holds them until this is dropped.
struct QueuedLease {
    result_rx: oneshot::Receiver<CommandResult>,
}

impl QueuedLease {
    /// Returns if the entry ends without having got its latches.
    async fn refused(&mut self) {
        let _ = (&mut self.result_rx).await;
    }
}

/// Holds the latches of these keys for at most `period`, while the origin runs a batch on them itself.
async fn grant_lease(
    context: HomeContext,
    origin: &NodeId,
    shard: ShardId,
    mut keys: Vec<Key>,
    period: Duration,
    answers: &mpsc::Sender<Bytes>,
) -> Result<(), CallAborted> {
    keys.sort_unstable();
    keys.dedup();
    let HomeContext { executor, caller, .. } = context;
    let service = &executor.service;
    let latches = keys.iter().map(|key| LatchName::of(&shard, key)).collect();
    // The lease is an entry of the schedule that runs nothing. `granted` fires once it has the latches.
    let granted = Arc::<Notify>::default();
    let (result_tx, result_rx) = oneshot::channel();
    let mut lease = QueuedLease { result_rx };
    let command =
        Arc::new(QueuedCommand::new(caller, shard, keys, CommandWork::Lease { granted: Arc::clone(&granted) }));
    let mut entry = QueueEntry::new(EntrySource::Client(command, result_tx), service.monotonic());
    // It shares no batch with commands, and is never forwarded.
    (entry.must_run_alone, entry.is_local_only) = (true, true);
    executor.enqueue(latches, entry);
    tokio::select! {
        biased;
        () = lease.refused() => return Err(CallAborted),
        waited = with_heartbeat(&executor, answers, granted.notified()) => waited?,
    }
    // Send the latest commits first, so that the origin runs its batch on current rows. Then hold the latches until the origin ends
    // the call, the period is over, or the origin falls silent.
    service.replicator.flush_to(origin);
    send_answer(answers, HomeAnswer::Granted).await?;
    tokio::select! {
        () = answers.closed() => {}
        () = tokio::time::sleep(service.timeout(Some(period))) => {}
        () = until_silent(service, origin) => {}
    }
    Ok(())
}

/// Returns once the origin fails to answer a ping, because it is dead or paused. The connection to it would take seconds to report that.
async fn until_silent(service: &Service, origin: &NodeId) {
    let Some(peers) = service.peers.get() else { return };
    loop {
        tokio::time::sleep(HOME_PATIENCE.heartbeat).await;
        let Ok(mut ping) = peers.liveness().call(origin, HOME_PATIENCE, &PeerMessage::Ping, &[]).await else { return };
        let Ok(_) = ping.next().await else { return };
    }
}

/// Sends an answer. Fails if the origin has ended the call.
async fn send_answer(answers: &mpsc::Sender<Bytes>, answer: HomeAnswer) -> Result<(), CallAborted> {
    let encoded = rmp_serde::to_vec(&answer).map_err(|_| CallAborted)?;
    answers.send(encoded.into()).await.map_err(|_| CallAborted)
}

/// Waits for `work`, and meanwhile sends heartbeats to the origin. Fails if the origin has ended the call. Also gives up if batches on
/// this node have waited unusually long for a majority, because the origin is then better off without this home.
async fn with_heartbeat<T>(
    executor: &Executor,
    answers: &mpsc::Sender<Bytes>,
    work: impl Future<Output = T>,
) -> Result<T, CallAborted> {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(HOME_PATIENCE.heartbeat, &mut work).await {
            Ok(output) => return Ok(output),
            Err(_) if executor.has_overdue_batches() => return Err(CallAborted),
            Err(_) => send_answer(answers, HomeAnswer::Working).await?,
        }
    }
}

/// Whether this node can serve as the shard's home now: it is a replica with a copy, and is neither stopping nor still fetching its data.
fn can_be_home(service: &Service, shard: &ShardId) -> bool {
    let is_replica = service.peers.get().is_some_and(|peers| peers.is_replica(shard));
    is_replica && !service.is_draining() && !service.is_restoring() && service.replicator.has_copy(shard)
}

/// Parses a forwarded batch, up to the first command that is refused, and queues it. Returns the channel for its result, or the answer with
/// which to turn it down.
fn queue_forwarded(
    context: &HomeContext,
    origin: &NodeId,
    ForwardedBatch { shard, receipt_key, sequence_number, hot_keys, quota_bytes_left, scripts, commands }: ForwardedBatch,
) -> Result<oneshot::Receiver<Result<(), ForwardError>>, HomeAnswer> {
    let (service, executor) = (context.caller.service(), &context.executor);
    if !can_be_home(service, &shard) {
        return Err(HomeAnswer::CannotBeHome);
    }
    if !scripts.into_iter().all(|text| context.dialect.load_script(&shard.org, text)) {
        return Err(HomeAnswer::RunAtOrigin);
    }
    let mut unpacked = Vec::with_capacity(commands.len());
    for command in commands {
        let command = match command.work {
            ForwardedWork::Transaction(transaction) => {
                let work = CommandWork::Transaction { transaction, permit: Arc::default() };
                Ok(QueuedCommand::new(context.caller.clone(), shard.clone(), command.keys, work))
            }
            _ => Arc::clone(&context.dialect).unpack(command, &shard, &context.caller),
        };
        match command {
            Ok(command) => unpacked.push(Arc::new(command)),
            Err(UnpackError::UnknownScript) => return Err(HomeAnswer::NeedsScripts),
            Err(UnpackError::Refused) => break,
        }
    }
    if unpacked.is_empty() {
        return Err(HomeAnswer::RunAtOrigin);
    }
    let now = service.monotonic();
    // Record which node uses the keys. They stay hot for as long as their commands come from different nodes.
    for key in &hot_keys {
        executor.hot_keys.lock().record_use(Address { shard: shard.clone(), key: key.clone() }, Some(origin), now);
    }
    let named_keys = unpacked.iter().flat_map(|command| &command.keys);
    let keys: BTreeSet<_> = named_keys.chain(&hot_keys).chain([&receipt_key]).collect();
    let latches = keys.into_iter().map(|key| LatchName::of(&shard, key)).collect();
    let arrived = ReceivedBatch { receipt_key, sequence_number, hot_keys, quota_bytes_left, commands: unpacked };
    let (result_tx, result_rx) = oneshot::channel();
    executor.enqueue(latches, QueueEntry::new(EntrySource::Forwarded(Box::new(arrived), result_tx), now));
    Ok(result_rx)
}
