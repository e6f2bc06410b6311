//! The forwarder: a task that sends this node's commands to the shard's *home*, the node that runs them for all nodes. It
//! merges the batches that wait into one *request*, sends that, and finds out its outcome (rule 18 of `docs/protocol.md`).
//!
//! If the commands write, their replies arrive in the *receipt*, a row that the home writes together with their effects. It is read from
//! this node's own copy of the shard, if there is one, so a client that has its reply can read its own write. `ReceiptHandle` decides what has run, and when a request
//! has to be cancelled. This file does the sending, waiting and writing for it.
//!
//! A command that has not run stays in its batch. After `ForwardResult::try_again` that batch may forward it again, and after
//! `ForwardResult::run_locally` it runs the first such command on this node.
//!
//! The *origin* is the node that forwards, so here it is this node. An *outage* is a time in which it reaches no majority.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::TryFutureExt;
use futures_util::future::{OptionFuture, try_join_all};
use metrics::counter;
use serde::de::IgnoredAny;
use tokio::sync::Notify;

use super::Executor;
use super::command::{CommandResult, QueuedCommand, missing_outcome_error};
use super::forwarded_batch::{
    BatchAnswer, BatchRequest, FORWARDED_BYTES_MAX, HomeAnswer, PeerRequest, ReceiptNumber, UnwrittenReplies,
};
use super::outbound::{ForwardResult, OutboundBatch};
use super::receipt::{RECORDED_BYTES_MAX, RecordedReply};
use super::response::CommandResponse;
use super::workers::retry_in_outage;
use crate::api::error::{ApiError, Written, known_label};
use crate::api::execution::command::{Address, Consistency, Get};
use crate::api::execution::parts::PartialAnswer;
use crate::api::execution::service::Service;
use crate::api::listening::presence::ClientProbe;
use crate::cluster::protocol::ProtocolLevel;
use crate::replication::forwarding::{AfterCall, CancelStep, EndedBatch, Receipt, ReceiptHandle};
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::{NoAnswer, WatchedCall};
use crate::store::update::Row;
use crate::timers::{HOME_PATIENCE, LARGE_PATIENCE, OUTAGE_BACK_OFF, OUTCOME_WAIT, Patience};
use crate::types::{Ballot, Key, NodeId, ShardId};
use crate::{messagepack, telemetry};

/// A reply that needs no receipt takes at most the memory for large replies, divided by this.
const UNWRITTEN_MEMORY_DIVISOR: usize = 4;

pub(super) struct Forwarder {
    pub(super) service: Arc<Service>,
    pub(super) executor: Arc<Executor>,
    pub(super) shard: ShardId,
    /// Set for a request that may take something, whose outcome is sought beyond the timeout. It is notified when that has passed.
    pub(super) overdue: Option<Arc<Notify>>,
}

/// Reports the forwarder as lost if its task is dropped before it has finished.
struct ForwarderTask {
    forwarder: Forwarder,
    is_finished: bool,
}

impl ForwarderTask {
    fn finish(&mut self) {
        self.is_finished = true;
    }
}

impl Drop for ForwarderTask {
    fn drop(&mut self) {
        if !self.is_finished {
            self.forwarder.executor.outbound.on_forwarder_lost(&self.forwarder.shard);
        }
    }
}

/// A call of which the home's answers are [`BatchAnswer`]s.
pub(super) struct HomeCall {
    call: WatchedCall,
    partial: PartialAnswer,
}

impl HomeCall {
    pub(super) async fn open(
        service: &Service,
        home: &NodeId,
        patience: Patience,
        request: &PeerRequest,
    ) -> Result<Self, NoAnswer> {
        let call = service.call_watched(&PeerMessage::Commands, home, patience, request).await?;
        Ok(Self { call, partial: PartialAnswer::default() })
    }

    /// `None` for anything but the last answer, or for a part of that. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<BatchAnswer>, NoAnswer> {
        let part = self.call.next().await?;
        let Some(encoded) = self.partial.add(&part)? else { return Ok(None) };
        match messagepack::decode(&encoded).map_err(|_| NoAnswer::Ended)? {
            BatchAnswer::Home(HomeAnswer::Working) => Ok(None),
            BatchAnswer::LargeWrite => {
                self.call.set_patience(LARGE_PATIENCE);
                Ok(None)
            }
            last => Ok(Some(last)),
        }
    }
}

/// The last answer of a call. It is the receipt if this node's copy has got that first, and `Working` if a client has left while its pop
/// is still at the home.
type CallEnd = Result<BatchAnswer, NoAnswer>;

impl Executor {
    pub(super) fn forwarder(self: &Arc<Self>, shard: &ShardId) -> Forwarder {
        Forwarder {
            service: Arc::clone(&self.service),
            executor: Arc::clone(self),
            shard: shard.clone(),
            overdue: None,
        }
    }
}

impl Forwarder {
    /// The node to which the shard's commands are forwarded. `None` if they have to run on this node.
    pub(super) fn home(&self) -> Option<NodeId> {
        let Self { service, executor, shard, .. } = self;
        // The receipt is read from this node's copy, or sent to a node that will have none.
        let gets_receipt = service.replicator.has_copy(shard) || service.replicator.is_remote(shard);
        // A home would not see this node's local writes, which are not agreed on yet.
        let has_local_writes = || service.store().loaded_shard(shard).is_some_and(|shard| shard.has_local_writes());
        // A receipt is an internal row, which a member that keeps the protocol level this low could not read.
        let allows_receipts = service.replicator.protocol_level() >= ProtocolLevel::PAGED_VALUES;
        if !gets_receipt || has_local_writes() || service.is_draining() || !allows_receipts {
            return None;
        }
        executor.home(shard)
    }

    /// The task to spawn when [`Outbound::push`](super::outbound::Outbound::push) asks for one.
    pub(super) fn start(self) -> impl Future<Output = ()> {
        let mut task = ForwarderTask { forwarder: self, is_finished: false };
        async move {
            task.forwarder.run().await;
            task.finish();
        }
    }

    /// Forwards the shard's queued batches until none is left. Batches that wait together are sent as one request.
    async fn run(&self) {
        let outbound = &self.executor.outbound;
        loop {
            let batches = outbound.take_batches(&self.shard, FORWARDED_BYTES_MAX);
            if batches.is_empty() {
                return;
            }
            let takes = batches.iter().flat_map(|batch| &batch.commands).any(|command| command.takes);
            let to_notify: Vec<_> = batches.iter().map(|batch| Arc::clone(&batch.overdue)).collect();
            let overdue = Arc::<Notify>::default();
            let forwarder =
                Self { overdue: takes.then(|| Arc::clone(&overdue)), ..self.executor.forwarder(&self.shard) };
            let mut request = Box::pin(forwarder.forward_batches(batches));
            tokio::select! {
                biased;
                () = &mut request => {}
                // Later batches do not wait for its outcome.
                () = overdue.notified() => {
                    to_notify.iter().for_each(|batch| batch.notify_one());
                    tokio::spawn(request);
                }
            }
        }
    }

    /// Forwards the batches as one request, and sends each its result.
    async fn forward_batches(self, batches: Vec<OutboundBatch>) {
        let outbound = &self.executor.outbound;
        let commands: Vec<_> = batches.iter().flat_map(|batch| &batch.commands).collect();
        let hot = batches.iter().flat_map(|batch| &batch.hot_keys).cloned().collect();
        let mut receipt = outbound.take_receipt(&self.shard, self.service.monotonic());
        let forwarded = self.forward(&commands, hot, &mut receipt).await;
        outbound.return_receipt(&self.shard, receipt);
        let ForwardResult { results, mut next_runs_locally } = match forwarded {
            Ok(forwarded) => forwarded,
            Err(why) => return batches.into_iter().for_each(|batch| drop(batch.result_tx.send(Err(why.clone())))),
        };
        // The results cover a prefix of all the commands. Deal them out to the batches. `next_runs_locally` is about the first
        // command without a result, so only that command's batch gets it.
        let mut results = results.into_iter();
        for OutboundBatch { commands, result_tx: done, .. } in batches {
            let results: Vec<_> = results.by_ref().take(commands.len()).collect();
            let next_runs_locally = results.len() < commands.len() && std::mem::take(&mut next_runs_locally);
            let _ = done.send(Ok(ForwardResult { results, next_runs_locally }));
        }
    }

    /// Sends the commands to the home as one request. An error applies to all the commands.
    async fn forward(
        &self,
        commands: &[&Arc<QueuedCommand>],
        hot_keys: Vec<Key>,
        receipt: &mut ReceiptHandle,
    ) -> Result<ForwardResult, ApiError> {
        // Count as a request in flight, or fail if the node is stopping.
        let _in_flight = self.service.track_request_unless_draining()?;
        // A command cannot be packed if its arguments were not kept.
        let (Some(first), Some(packed)) = (commands.first(), commands.iter().map(|command| command.pack()).collect())
        else {
            return Ok(ForwardResult::run_locally());
        };
        // What is left of the quota. The home hands back a command that would exceed it.
        let quota_bytes_left = first.caller.bytes_left(&self.shard).await?;
        // Meanwhile the home may have gone.
        let (Some(home), Some(peers)) = (self.home(), self.service.peers.get()) else {
            return Ok(ForwardResult::try_again());
        };
        let mut request = BatchRequest {
            shard: self.shard.clone(),
            receipt: ReceiptNumber::next(receipt, self.service.store().time()),
            hot_keys,
            quota_bytes_left,
            scripts: script_texts(commands),
            commands: packed,
            has_copy: !self.service.replicator.is_remote(&self.shard),
            reply_bytes_max: Some(
                RECORDED_BYTES_MAX.max(self.service.pools.large_responses.max() / UNWRITTEN_MEMORY_DIVISOR),
            ),
            wants_versions: commands.iter().any(|command| command.wants_versions),
            silent: peers.liveness().silent_peers(),
        };
        if !peers.knows_write_priorities(&home) {
            request.commands.iter_mut().for_each(|command| command.is_beside_worker = false);
        }
        request.scripts.retain(|text| self.executor.outbound.is_new_script(&home, &self.shard.org, text));
        let mut end = self.call(&home, &request, commands, receipt).await;
        // Scripts are named by their digests. A text is sent again only if the home asks for it.
        if matches!(&end, Ok(BatchAnswer::Home(answer)) if answer.allows_resend()) {
            request.scripts = script_texts(commands);
            end = self.call(&home, &request, commands, receipt).await;
        }
        self.judge_home(&home, &end);
        self.find_results(commands, end, request.has_copy, receipt).await
    }

    /// Has the home avoided for a while if it has broken the call off, or cannot serve.
    pub(super) fn judge_home(&self, home: &NodeId, end: &CallEnd) {
        if let Err(NoAnswer::Ended) | Ok(BatchAnswer::Home(HomeAnswer::CannotBeHome | HomeAnswer::ReceiptUnusable)) =
            end
            && let Some(peers) = self.service.peers.get()
        {
            peers.liveness().on_unfit(home);
        }
    }

    /// Finds out what has run.
    async fn find_results(
        &self,
        commands: &[&Arc<QueuedCommand>],
        end: CallEnd,
        has_copy: bool,
        receipt: &mut ReceiptHandle,
    ) -> Result<ForwardResult, ApiError> {
        let last = match end {
            Ok(BatchAnswer::Unwritten(UnwrittenReplies { replies, keys, named_versions, still_hot })) => {
                receipt.on_nothing_written();
                let is_visible = self.catch_up_with_reads(keys).await;
                let mut forwarded = self.results(commands, replies, &still_hot, Ballot::ZERO, is_visible).await;
                for ((command, result), versions) in commands.iter().zip(&mut forwarded.results).zip(named_versions) {
                    if let Ok(Some(response)) = result {
                        response.read_versions = command.keys.iter().cloned().zip(versions).collect();
                    }
                }
                return Ok(forwarded);
            }
            Ok(BatchAnswer::Receipt((row, written))) => {
                let ended = receipt.end_in(&row).ok_or_else(missing_outcome_error)?;
                let (Receipt { replies, keys, still_hot, .. }, version) =
                    receipt.finish(ended, self.service.monotonic());
                let is_visible = self.make_visible(if has_copy { keys } else { written }, version).await;
                return Ok(self.results(commands, replies, &still_hot, version, is_visible).await);
            }
            Ok(BatchAnswer::Home(last)) => Some(last),
            Ok(BatchAnswer::LargeWrite) | Err(_) => None,
        };
        match (receipt.on_call_end(last), commands.first()) {
            (AfterCall::Cancel, _) => {
                counter!(telemetry::SHIPMENTS_TAKEN_BACK).increment(1);
                let cancelled = self.find_out(|| self.cancel(&*receipt)).await;
                let ended = cancelled.ok().flatten().ok_or(ApiError::Timeout(Written::Unknown))?;
                let (Receipt { replies, keys, still_hot, .. }, version) =
                    receipt.finish(ended, self.service.monotonic());
                let is_visible = self.make_visible(keys, version).await;
                Ok(self.results(commands, replies, &still_hot, version, is_visible).await)
            }
            (AfterCall::FailFirst(reply), Some(first)) => {
                let is_visible = true;
                let mut result = self.result_of_reply(first, reply, is_visible).await;
                result.iter_mut().flatten().for_each(|response| response.is_own_error = true);
                Ok(ForwardResult::of(vec![result]))
            }
            (AfterCall::RunLocally, _) => Ok(ForwardResult::run_locally()),
            (AfterCall::TryAgain | AfterCall::FailFirst(_), _) => Ok(ForwardResult::try_again()),
        }
    }

    /// How long commands may wait for a majority to return. `None` unless job queue workers use the shard.
    fn outage_wait(&self) -> Option<Duration> {
        self.executor.outage_wait(&self.shard)
    }

    /// Runs an idempotent step that finds out the outcome of commands. If they may have taken something, it goes on after a failure.
    async fn find_out<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, ApiError> {
        let Some(overdue) = &self.overdue else { return self.with_outage_retry(attempt).await };
        let deadline = self.service.deadline(OUTCOME_WAIT);
        let mut result = self.with_outage_retry(&attempt).await;
        while result.is_err() && !self.service.is_draining() && !deadline.left().is_zero() {
            overdue.notify_one();
            tokio::time::sleep(OUTAGE_BACK_OFF).await;
            result = attempt().await;
        }
        result
    }

    /// Retries `attempt` during an outage, if the shard has workers.
    async fn with_outage_retry<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, ApiError> {
        let Some(wait) = self.outage_wait() else { return attempt().await };
        // `BUSY` too: the write intent of a home that has died blocks its receipt until a majority has settled it.
        let retry = |_| {
            attempt().map_err(|why| match why {
                ApiError::Busy(why) => ApiError::NoQuorum(why),
                why => why.timeout_as_no_quorum(),
            })
        };
        // An in-memory client never counts as having left, so the retries go on whatever the commands' clients do.
        Box::pin(retry_in_outage(&self.service, &ClientProbe::InMemory, wait, retry)).await
    }

    /// Sends the request, and waits for its number to show in the receipt, for a final answer, or until the home falls silent.
    async fn call(
        &self,
        home: &NodeId,
        request: &BatchRequest,
        commands: &[&Arc<QueuedCommand>],
        receipt: &ReceiptHandle,
    ) -> CallEnd {
        let peers = self.service.peers.get().ok_or(NoAnswer::Ended)?;
        let watched = request.has_copy.then_some(receipt);
        let receipt_watch = watched.map(|receipt| self.executor.outbound.receipt_watches.listen(receipt.key()));
        let request = PeerRequest::Execute(request.clone());
        let mut call = match HomeCall::open(&self.service, home, HOME_PATIENCE, &request).await {
            Err(NoAnswer::Refused) => return Ok(HomeAnswer::RunAtOrigin.into()),
            opened => opened?,
        };
        // The home keeps sending heartbeats for as long as it has the request, so the wait needs a deadline of its own.
        let deadline = self.service.deadline(3 * self.service.config().timeout_max);
        // Set once the home has reported that the request is over, and only its receipt is still awaited.
        let mut is_receipt_due = false;
        let mut receipt_overdue = pin!(peers.liveness().outwait(home, HOME_PATIENCE));
        while !deadline.left().is_zero() {
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(receipt_watch.as_ref().map(|watch| watch.notifier.notified())) => {
                    if let Some(receipt) = watched
                        && let Some(row) = self.local_row(receipt.key()).await
                        && receipt.end_in::<IgnoredAny>(&row).is_some()
                    {
                        return Ok(BatchAnswer::Receipt((row, Vec::new())));
                    }
                }
                answer = call.next(), if !is_receipt_due => match answer? {
                    // Keep waiting, unless the client of a blocking pop has left.
                    None if commands.iter().all(|command| command.check_pop_client().is_ok()) => {}
                    None => return Ok(HomeAnswer::Working.into()),
                    // The receipt is on its way to this node's copy.
                    Some(BatchAnswer::Home(HomeAnswer::SeeReceipt)) => is_receipt_due = true,
                    Some(last) => return Ok(last),
                },
                () = &mut receipt_overdue, if is_receipt_due => break,
            }
        }
        if is_receipt_due { Ok(HomeAnswer::SeeReceipt.into()) } else { Err(NoAnswer::Ended) }
    }

    /// Cancels a request, unless the home has already ended it. The resulting receipt lists exactly what took effect. `None` if the row
    /// does not tell.
    pub(super) async fn cancel(&self, receipt: &ReceiptHandle) -> Result<Option<EndedBatch<RecordedReply>>, ApiError> {
        let local_row = self.local_row(receipt.key()).await;
        let mut step = receipt.cancel(local_row.as_ref(), self.service.store().time());
        loop {
            let update = match step {
                CancelStep::Propose(update) => update,
                CancelStep::Ended(ended) => return Ok(Some(ended)),
                CancelStep::Unknown => return Ok(None),
            };
            let outcome = self.service.write_internal_row(self.address(receipt.key()), update).await?;
            step = receipt.on_cancel_outcome(&outcome, self.service.store().time());
        }
    }

    /// Makes this node's reads show a write of the home that has this `version`, and has used these keys. False if it cannot.
    pub(super) async fn make_visible(&self, keys: Vec<Key>, version: Ballot) -> bool {
        let Self { service, shard, .. } = self;
        // Without a copy, reads ask a majority. Only leases, caches and later messages need to know of the write.
        if service.replicator.is_remote(shard) {
            service.store().shard(shard).note_remote_write(version);
            keys.into_iter().for_each(|key| service.on_forwarded_write(shard, key, version));
            return true;
        }
        let copy = service.store().loaded_shard(shard);
        let is_behind = |key: &Key| {
            copy.as_ref().and_then(|copy| copy.committed_in_memory(key)).is_none_or(|row| row.ballot() < version)
        };
        self.read_by_quorum(keys.into_iter().filter(is_behind).collect()).await
    }

    /// Makes this node's copy show at least the versions that the home has read. False if it cannot.
    async fn catch_up_with_reads(&self, read: Vec<(Key, Ballot)>) -> bool {
        let mut behind = Vec::new();
        for (key, version) in read {
            if self.service.last_found(&self.address(&key)).await.is_none_or(|stored| stored.last_write() < version) {
                behind.push(key);
            }
        }
        self.read_by_quorum(behind).await
    }

    /// A quorum read brings this node's copy of a key up to date.
    async fn read_by_quorum(&self, keys: Vec<Key>) -> bool {
        let read =
            |key| self.service.get(Get { at: self.address(key), consistency: Consistency::Quorum, timeout: None });
        keys.is_empty() || self.find_out(|| try_join_all(keys.iter().map(read).collect::<Vec<_>>())).await.is_ok()
    }

    /// The results of the first commands. `version` is that of their write.
    async fn results(
        &self,
        commands: &[&Arc<QueuedCommand>],
        replies: Vec<RecordedReply>,
        still_hot: &[Key],
        version: Ballot,
        is_visible: bool,
    ) -> ForwardResult {
        // Keys that the home still sees other nodes use stay hot here.
        self.executor.mark_hot(&self.shard, still_hot);
        let mut results = Vec::with_capacity(replies.len());
        for (command, mut reply) in commands.iter().zip(replies) {
            reply.set_version(version);
            let sole_writes = reply.sole_writes().to_vec();
            let result = self.result_of_reply(command, reply, is_visible).await;
            results
                .push(result.map(|found| found.map(|response| CommandResponse { sole_writes, version, ..response })));
        }
        ForwardResult::of(results)
    }

    /// Turns a reply of the home into the command's result, and publishes the command's messages. It is too late to refuse the command,
    /// so the org's limits only record its usage.
    pub(super) async fn result_of_reply(
        &self,
        command: &QueuedCommand,
        reply: RecordedReply,
        is_visible: bool,
    ) -> CommandResult {
        let (caller, org) = (&command.caller, &self.shard.org);
        counter!(telemetry::SHIPPED_COMMANDS).increment(1);
        caller.charge_forwarded_usage(&self.shard, reply.operations, reply.growth);
        // If the local copy cannot be brought up to date, a client could miss its own write. So the outcome is reported as unknown.
        if !is_visible {
            return Err(ApiError::Timeout(Written::Unknown));
        }
        let mut published_after = None;
        if !reply.messages.is_empty() {
            published_after = Some(caller.messages().publish_all(reply.messages, caller.timeout(None)).await);
        }
        // Only a pop that has found nothing has no reply.
        let Some(encoded_reply) = reply.out else { return Ok(None) };
        let mut reply_memory = caller.reply_reservation(org);
        let _ = reply_memory.resize(encoded_reply.len());
        Ok(Some(CommandResponse {
            encoded_reply: BytesMut::from(encoded_reply),
            error: reply.error.as_deref().and_then(known_label),
            reservation: Some(reply_memory),
            transaction: reply.transaction,
            published_after,
            ..CommandResponse::default()
        }))
    }

    async fn local_row(&self, key: &Key) -> Option<Row> {
        self.service.peek_row_async(&self.shard, key).await
    }

    fn address(&self, key: &Key) -> Address {
        Address { shard: self.shard.clone(), key: key.clone() }
    }
}

/// The texts of the commands' scripts, without duplicates.
fn script_texts(commands: &[&Arc<QueuedCommand>]) -> Vec<Bytes> {
    let mut texts: Vec<_> = commands.iter().flat_map(|command| command.scripts()).collect();
    texts.sort_unstable();
    texts.dedup();
    texts.into_iter().cloned().collect()
}
