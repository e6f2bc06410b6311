//! The *home* is the node that runs a shard's commands on hot keys for all nodes. This is its side of forwarding: it accepts forwarded
//! batches from other nodes (the *origins*), and their requests to hold its latches for a while (*leases*). Each becomes one entry of the
//! schedule, alongside the commands of this node's own clients.
//!
//! Each request is one *call*, with a stream of answers (`BatchAnswer`). If the commands write, the home also writes their replies to
//! a *receipt*, an internal row that is committed together with the commands' effects (rule 18 of docs/protocol.md).
//!
//! The *schedule* is the executor's queue, and a *latch* its lock on one key. A call that ends without a final answer tells the origin
//! that this home has failed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};

use super::answer_sender::{CallAborted, HomeAnswerSender};
use super::command::{CommandResult, CommandWork, QueuedCommand};
use super::forwarded_batch::{
    BatchAnswer, BatchRequest, ForwardedWork, HomeAnswer, PeerRequest, StandingRequest, UnpackError,
};
use super::forwarded_execution::recorded_bytes;
use super::home_answers::{HomeContext, can_be_home, final_answer};
use super::large_write::LargeWriteNotice;
use super::queue_entry::{EntrySource, ForwardError, ForwardOutcome, HomeResult, LatchName, QueueEntry, ReceivedBatch};
use super::receipt::{RECORDED_BYTES_MAX, long_receipt_bytes_max};
use super::{Executor, parked};
use crate::api::access::authorizer::Authorizer;
use crate::api::access::caller::Caller;
use crate::api::execution::command::Address;
use crate::api::execution::service::Service;
use crate::api::listening::presence::ClientProbe;
use crate::blocking::in_place_if_long;
use crate::messagepack;
use crate::timers::HOME_PATIENCE;
use crate::transport::Call;
use crate::types::{Key, NodeId, ShardId};

/// Makes this node serve as a home, and run the reads of nodes without a copy, for as long as the executor lives. Also subscribes it to
/// commits, so that as an origin it sees its receipts arrive.
pub(super) fn accept_forwarded_commands(executor: &Arc<Executor>) {
    let Some(peers) = executor.service.peers.get() else { return };
    executor.service.replicator.subscribe(Arc::clone(&executor.outbound.receipt_watches) as _);
    let (weak, authorizer) = (Arc::downgrade(executor), Authorizer::open());
    let context = move || {
        let executor = weak.upgrade()?;
        let caller = Caller::new(Arc::clone(&executor.service), Arc::clone(&authorizer), None, ClientProbe::InMemory);
        Some(HomeContext { dialect: executor.dialect.upgrade()?, executor, caller })
    };
    let for_reads = context.clone();
    executor.service.serve_reads(Box::new(move |shard, request| {
        for_reads().map(|HomeContext { dialect, caller, .. }| dialect.read_for_peer(caller, shard, request))
    }));
    peers.handlers().commands.set(move |call| {
        if let Some(context) = context() {
            tokio::spawn(serve_call(context, call));
        }
    });
}

/// Serves one call of an origin.
async fn serve_call(context: HomeContext, Call { node, request, answers }: Call) -> Result<(), CallAborted> {
    let request_bytes = request.len();
    let request = in_place_if_long(request_bytes, || messagepack::decode(&request)).map_err(|_| CallAborted)?;
    if let PeerRequest::Execute(BatchRequest { silent, .. }) | PeerRequest::Stand(StandingRequest { silent, .. }) =
        &request
        && let Some(peers) = context.executor.service.peers.get()
    {
        silent.iter().for_each(|replica| peers.liveness().on_silent(replica));
    }
    let is_in_parts = matches!(request, PeerRequest::Execute(_) | PeerRequest::Stand(_));
    let answers = HomeAnswerSender { sender: answers, is_in_parts };
    let batch = match request {
        PeerRequest::Execute(batch) => batch,
        PeerRequest::Stand(request) => {
            return Box::pin(parked::serve_standing(&context, &node, request, &answers)).await;
        }
        PeerRequest::Withdraw(id) => {
            context.executor.parked.withdraw(node, id);
            return answers.sender.send(Bytes::new()).await.map_err(|_| CallAborted);
        }
        PeerRequest::Lease(shard, keys, period) if can_be_home(context.caller.service(), &shard) => {
            return grant_lease(context, &node, shard, keys, period, &answers).await;
        }
        PeerRequest::Lease(..) => return answers.send(HomeAnswer::CannotBeHome).await,
        // The peer's writes of these keys are losing to this node's. It expects no answer.
        PeerRequest::Hot(shard, keys) => {
            context.executor.mark_hot(&shard, &keys);
            return Ok(());
        }
    };
    serve_batch(&context, &node, batch, request_bytes, &answers).await
}

async fn serve_batch(
    context: &HomeContext,
    origin: &NodeId,
    batch: BatchRequest,
    request_bytes: usize,
    answers: &HomeAnswerSender,
) -> Result<(), CallAborted> {
    let (service, shard, has_copy) = (context.caller.service(), batch.shard.clone(), batch.has_copy);
    // Only an error of the first command is sent as an answer. The home can encode it only if that is a Redis command.
    let has_resp_reply =
        batch.commands.first().is_some_and(|first| !matches!(first.work, ForwardedWork::Transaction(_)));
    let result_rx = match in_place_if_long(request_bytes, || queue_forwarded(context, origin, batch, answers)) {
        Ok(result_rx) => result_rx,
        Err(refusal) => return answers.send(*refusal).await,
    };
    // The channel closes without a result if the batch's task was cancelled.
    let mut result = match with_heartbeat(&context.executor, answers, result_rx).await?.map_err(|_| CallAborted)? {
        Ok(ForwardOutcome::InReceipt(sent)) if !has_copy => return answers.send(BatchAnswer::Receipt(sent)).await,
        result => result,
    };
    let mut memory = context.caller.reply_reservation(&shard.org);
    if let Ok(ForwardOutcome::Unwritten(unwritten)) = &mut result {
        if !has_copy {
            unwritten.keys = Vec::new();
        }
        for (key, version) in &mut unwritten.keys {
            let stored = service.last_found(&Address { shard: shard.clone(), key: key.clone() }).await;
            *version = stored.ok_or(CallAborted)?.last_write();
        }
        let bytes = unwritten.replies.iter().map(recorded_bytes).sum();
        if let Err(why) = memory.resize(bytes) {
            result = Err(ForwardError::CommandFailed(why));
        }
    }
    if has_copy {
        // Send the commits at once, because the origin waits to see them in its copy.
        service.replicator.flush_to(origin);
    }
    answers.send(final_answer(context, result, has_resp_reply).ok_or(CallAborted)?).await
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
    answers: &HomeAnswerSender,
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
    answers.send(HomeAnswer::Granted).await?;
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
        if !peers.liveness().answers_ping(origin, Some(HOME_PATIENCE)).await {
            return;
        }
    }
}

/// Waits for `work`, and meanwhile sends heartbeats to the origin. Fails if the origin has ended the call. Also gives up if batches on
/// this node have waited unusually long for a majority, because the origin is then better off without this home.
async fn with_heartbeat<T>(
    executor: &Executor,
    answers: &HomeAnswerSender,
    work: impl Future<Output = T>,
) -> Result<T, CallAborted> {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(HOME_PATIENCE.heartbeat, &mut work).await {
            Ok(output) => return Ok(output),
            Err(_) if executor.has_overdue_batches() => return Err(CallAborted),
            Err(_) => answers.send(HomeAnswer::Working).await?,
        }
    }
}

/// Parses a forwarded batch, up to the first command that is refused, and queues it. Returns the channel for its result, or the answer with
/// which to turn it down.
fn queue_forwarded(
    context: &HomeContext,
    origin: &NodeId,
    request: BatchRequest,
    answers: &HomeAnswerSender,
) -> Result<oneshot::Receiver<HomeResult>, Box<HomeAnswer>> {
    let BatchRequest { shard, receipt, hot_keys, quota_bytes_left, scripts, commands, reply_bytes_max, .. } = request;
    let (service, executor) = (context.caller.service(), &context.executor);
    if !can_be_home(service, &shard) {
        return Err(HomeAnswer::CannotBeHome.into());
    }
    if !scripts.into_iter().all(|text| context.dialect.load_script(&shard.org, text)) {
        return Err(HomeAnswer::RunAtOrigin.into());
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
            Ok(mut command) => {
                command.is_forwarded = true;
                unpacked.push(Arc::new(command));
            }
            Err(UnpackError::UnknownScript) => return Err(HomeAnswer::NeedsScripts.into()),
            Err(UnpackError::Refused) => break,
        }
    }
    if unpacked.is_empty() {
        return Err(HomeAnswer::RunAtOrigin.into());
    }
    let now = service.monotonic();
    // Record which node uses the keys. They stay hot for as long as their commands come from different nodes.
    for key in &hot_keys {
        executor.hot_keys.lock().record_use(Address { shard: shard.clone(), key: key.clone() }, Some(origin), now);
    }
    let receipt_bytes_max = match reply_bytes_max {
        Some(bytes_max) if !request.has_copy => bytes_max.min(long_receipt_bytes_max(service.memory_bounds())),
        _ => RECORDED_BYTES_MAX,
    };
    let arrived = ReceivedBatch {
        hot_keys,
        quota_bytes_left,
        reply_bytes_max,
        receipt_bytes_max,
        wants_versions: request.wants_versions,
        is_answered_once_chosen: !request.has_copy,
        origin_with_copy: request.has_copy.then(|| origin.clone()),
        large_write: Some(LargeWriteNotice {
            origin: origin.clone(),
            answers: answers.sender.downgrade(),
            is_sent: false.into(),
        }),
        ..ReceivedBatch::new(receipt, unpacked)
    };
    Ok(executor.enqueue_forwarded(&shard, arrived))
}

impl Executor {
    /// Returns the channel for the batch's result.
    pub(super) fn enqueue_forwarded(
        self: &Arc<Self>,
        shard: &ShardId,
        batch: ReceivedBatch,
    ) -> oneshot::Receiver<HomeResult> {
        let named_keys = batch.commands.iter().flat_map(|command| &command.keys);
        let keys: BTreeSet<_> = named_keys.chain(&batch.hot_keys).chain([&batch.receipt.key]).collect();
        let latches = keys.into_iter().map(|key| LatchName::of(shard, key)).collect();
        let (result_tx, result_rx) = oneshot::channel();
        self.enqueue(
            latches,
            QueueEntry::new(EntrySource::Forwarded(Arc::new(batch), result_tx), self.service.monotonic()),
        );
        result_rx
    }
}
