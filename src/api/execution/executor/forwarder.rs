//! The forwarder: a task that sends this node's commands on hot keys to the shard's *home*, the node that runs them for all nodes. It
//! merges the batches that wait into one *request*, sends that, and finds out its outcome (rule 18 of `docs/protocol.md`).
//!
//! The replies arrive in the *receipt*, a row that the home writes together with the commands' effects. It is read from this node's own
//! copy of the shard, so a client that has its reply can read its own write. `ReceiptHandle` decides what has run, and when a request
//! has to be cancelled. This file does the sending, waiting and writing for it.
//!
//! A command that has not run stays in its batch. After `ForwardResult::try_again` that batch may forward it again, and after
//! `ForwardResult::run_locally` it runs the first such command on this node.
//!
//! The *origin* is the node that forwards, so here it is this node. An *outage* is a time in which it reaches no majority.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::TryFutureExt;
use futures_util::future::try_join_all;
use metrics::counter;

use super::Executor;
use super::command::{CommandResult, QueuedCommand};
use super::forwarded_batch::{FORWARDED_BYTES_MAX, ForwardedBatch, HomeAnswer, PeerRequest, SentReceipt};
use super::outbound::{ForwardResult, OutboundBatch};
use super::receipt::RecordedReply;
use super::response::CommandResponse;
use super::workers::{is_outage, retry_in_outage};
use crate::api::error::{ApiError, LABELS, Written};
use crate::api::execution::command::{Address, Consistency, Get};
use crate::api::execution::service::Service;
use crate::api::listening::presence::ClientProbe;
use crate::cluster::protocol::ProtocolLevel;
use crate::replication::forwarding::{AfterCall, CancelStep, EndedBatch, Receipt, ReceiptHandle};
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::NoAnswer;
use crate::store::update::Row;
use crate::timers::HOME_PATIENCE;
use crate::types::{Ballot, Key, NodeId, ShardId};
use crate::{messagepack, telemetry};

pub(super) struct Forwarder {
    pub(super) service: Arc<Service>,
    pub(super) executor: Arc<Executor>,
    pub(super) shard: ShardId,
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

/// How a call to the home has ended.
enum CallEnd {
    /// This node's copy has the request's receipt.
    Received(EndedBatch<RecordedReply>),
    /// The home has sent the receipt, and named the keys that were written.
    Sent(EndedBatch<RecordedReply>, Vec<Key>),
    /// The home's last answer. It is `Working` if a client has left while its pop still waits at the home.
    Answered(HomeAnswer),
    Unanswered(NoAnswer),
}

impl Forwarder {
    /// The node to which the shard's commands on hot keys are forwarded. `None` if they have to run on this node.
    pub(super) fn home(&self) -> Option<NodeId> {
        let Self { service, executor, shard } = self;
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
        let (outbound, mut receipt) = (&self.executor.outbound, None);
        loop {
            let batches =
                outbound.take_batches(&self.shard, &mut receipt, FORWARDED_BYTES_MAX, self.service.monotonic());
            if batches.is_empty() {
                return;
            }
            let commands: Vec<_> = batches.iter().flat_map(|batch| &batch.commands).collect();
            let hot = batches.iter().flat_map(|batch| &batch.hot_keys).cloned().collect();
            let ForwardResult { results, mut next_runs_locally } =
                match self.forward(&commands, hot, &mut receipt).await {
                    Ok(forwarded) => forwarded,
                    Err(why) => {
                        batches.into_iter().for_each(|batch| drop(batch.result_tx.send(Err(why.clone()))));
                        continue;
                    }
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
    }

    /// Sends the commands to the home as one request. Creates a receipt if there is none. An error applies to all the commands.
    async fn forward(
        &self,
        commands: &[&Arc<QueuedCommand>],
        hot: Vec<Key>,
        receipt_handle: &mut Option<ReceiptHandle>,
    ) -> Result<ForwardResult, ApiError> {
        // Count as a request in flight, or fail if the node is stopping.
        let _in_flight = self.service.track_request_unless_draining()?;
        // Step 1: get a receipt.
        if receipt_handle.is_none() {
            *receipt_handle = match self.create_receipt().await {
                // A full disk may refuse the receipt and still accept the commands.
                Err(ApiError::DiskFull(_) | ApiError::Rejected(_)) => return Ok(ForwardResult::run_locally()),
                // The commands wait for a majority on this node.
                Err(why) if is_outage(&why) && self.outage_wait().is_some() => return Ok(ForwardResult::run_locally()),
                created => Some(created?),
            };
        }
        // Meanwhile the home may have gone.
        let (Some(home), Some(receipt), Some(first)) = (self.home(), receipt_handle.as_mut(), commands.first()) else {
            return Ok(ForwardResult::try_again());
        };
        // A command cannot be packed if its arguments were not kept.
        let Some(forwarded) = commands.iter().map(|command| command.pack()).collect() else {
            return Ok(ForwardResult::run_locally());
        };

        // Step 2: send the commands under the receipt's next number.
        let batch = ForwardedBatch {
            // What is left of the quota. The home hands back a command that would exceed it.
            quota_bytes_left: first.caller.bytes_left(&self.shard).await?,
            shard: self.shard.clone(),
            receipt_key: receipt.key().clone(),
            sequence_number: receipt.begin(),
            hot_keys: hot,
            scripts: Vec::new(),
            commands: forwarded,
        };
        let end = self.call_with_scripts_if_asked(&home, batch, commands, receipt).await;
        let now = self.service.monotonic();
        if let CallEnd::Unanswered(NoAnswer::Ended)
        | CallEnd::Answered(HomeAnswer::CannotBeHome | HomeAnswer::ReceiptUnusable) = end
            && let Some(peers) = self.service.peers.get()
        {
            peers.liveness().on_unfit(&home);
        }

        // Step 3: find out what has run.
        let mut written = None;
        let received = match end {
            CallEnd::Sent(ended, keys) => {
                written = Some(keys);
                Ok(ended)
            }
            CallEnd::Received(ended) => Ok(ended),
            CallEnd::Answered(answer) => Err(receipt.on_call_end(Some(answer))),
            CallEnd::Unanswered(_) => Err(receipt.on_call_end(None)),
        };
        let ended = match received {
            Ok(ended) => ended,
            Err(AfterCall::Cancel) => {
                counter!(telemetry::SHIPMENTS_TAKEN_BACK).increment(1);
                let receipt = &*receipt;
                self.with_outage_retry(|| self.cancel(receipt))
                    .await
                    .map_err(|_| ApiError::Timeout(Written::Unknown))?
            }
            Err(AfterCall::FailFirst(reply)) => {
                return Ok(ForwardResult::of(vec![self.result_of_reply(first, reply).await]));
            }
            Err(AfterCall::RunLocally) => return Ok(ForwardResult::run_locally()),
            Err(AfterCall::TryAgain) => return Ok(ForwardResult::try_again()),
        };
        let (mut content, version) = receipt.finish(ended, now);
        // Without a copy, reads ask a majority. Only clients' caches and later messages need to know of the writes.
        if let Some(written) = written.filter(|_| self.service.replicator.is_remote(&self.shard)) {
            content.keys.clear();
            self.service.store().shard(&self.shard).note_remote_write(version);
            for key in written.into_iter().filter(|key| !key.is_internal()) {
                self.service.on_own_remote_write(&self.shard, &key, version);
                self.service.messages.note_commit(&self.shard, key, version);
            }
        }
        Ok(self.results_from_receipt(commands, content, version).await)
    }

    /// Sends the request. Scripts are named by their digests, and their texts are sent only if the home asks for them.
    async fn call_with_scripts_if_asked(
        &self,
        home: &NodeId,
        batch: ForwardedBatch,
        commands: &[&Arc<QueuedCommand>],
        receipt: &ReceiptHandle,
    ) -> CallEnd {
        let is_remote = self.service.replicator.is_remote(&self.shard);
        let mut request = if is_remote { PeerRequest::RunWithoutCopy(batch) } else { PeerRequest::Run(batch) };
        let end = self.call_once(home, &request, commands, receipt).await;
        if let (CallEnd::Answered(answer), PeerRequest::Run(batch) | PeerRequest::RunWithoutCopy(batch)) =
            (&end, &mut request)
            && answer.allows_resend()
        {
            batch.scripts = script_texts(commands);
            return self.call_once(home, &request, commands, receipt).await;
        }
        end
    }

    /// How long commands may wait for a majority to return. `None` unless job queue workers use the shard.
    fn outage_wait(&self) -> Option<Duration> {
        self.executor.outage_wait(&self.shard)
    }

    /// Retries `attempt` during an outage, if the shard has workers. Only for idempotent steps that find out the outcome of commands.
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

    /// Creates a receipt's row.
    async fn create_receipt(&self) -> Result<ReceiptHandle, ApiError> {
        let (receipt, update) =
            ReceiptHandle::create(rand::random(), self.service.monotonic(), self.service.store().time());
        match self.service.write_internal_row(self.address(receipt.key()), update).await {
            Ok(_) => Ok(receipt),
            // None of the commands has left this node.
            Err(ApiError::Timeout(_)) => Err(ApiError::Timeout(Written::No)),
            Err(why) => Err(why),
        }
    }

    /// Sends the request, and waits for its number to show in the receipt, for a final answer, or until the home falls silent.
    async fn call_once(
        &self,
        home: &NodeId,
        request: &PeerRequest,
        commands: &[&Arc<QueuedCommand>],
        receipt: &ReceiptHandle,
    ) -> CallEnd {
        let receipt_watch = self.executor.outbound.receipt_watches.listen(receipt.key());
        let Some(peers) = self.service.peers.get() else { return CallEnd::Unanswered(NoAnswer::Ended) };
        let mut call = match peers.call_watched(&PeerMessage::Commands, home, HOME_PATIENCE, request).await {
            Ok(call) => call,
            Err(why) => return CallEnd::Unanswered(why),
        };
        // The home keeps sending heartbeats for as long as it has the request, so the wait needs a deadline of its own.
        let deadline = self.service.deadline(3 * self.service.config().timeout_max);
        // Set once the home has reported that the request is over, and only its receipt is still awaited.
        let mut is_receipt_due = false;
        while !deadline.left().is_zero() {
            tokio::select! {
                biased;
                () = receipt_watch.notifier.notified() => {
                    if let Some(row) = self.local_row(receipt.key()).await
                        && let Some(ended) = receipt.end_in(&row)
                    {
                        return CallEnd::Received(ended);
                    }
                }
                answer = call.next(), if !is_receipt_due => {
                    let answer = match answer {
                        Ok(answer) => answer,
                        Err(why) => return CallEnd::Unanswered(why),
                    };
                    if let Some((row, written)) = messagepack::decode_second::<SentReceipt>(&answer)
                        && let Some(ended) = receipt.end_in(&row)
                    {
                        return CallEnd::Sent(ended, written);
                    }
                    match messagepack::decode(&answer).ok() {
                        // A heartbeat. Keep waiting, unless the client of a blocking pop has left.
                        Some(HomeAnswer::Working) if commands.iter().all(|command| command.check_pop_client().is_ok()) => {}
                        // The receipt is on its way to this node's copy.
                        Some(HomeAnswer::SeeReceipt) => is_receipt_due = true,
                        Some(answer) => return CallEnd::Answered(answer),
                        None => break,
                    }
                }
                () = peers.liveness().outwait(home, HOME_PATIENCE), if is_receipt_due => break,
            }
        }
        if is_receipt_due { CallEnd::Answered(HomeAnswer::SeeReceipt) } else { CallEnd::Unanswered(NoAnswer::Ended) }
    }

    /// Cancels a request, unless the home has already ended it. The resulting receipt lists exactly what took effect.
    async fn cancel(&self, receipt: &ReceiptHandle) -> Result<EndedBatch<RecordedReply>, ApiError> {
        let local_row = self.local_row(receipt.key()).await;
        let mut step = receipt.cancel(local_row.as_ref(), self.service.store().time());
        loop {
            let update = match step {
                CancelStep::Propose(update) => update,
                CancelStep::Ended(ended) => return Ok(ended),
                CancelStep::Unknown => return Err(ApiError::Timeout(Written::Unknown)),
            };
            let outcome = self.service.write_internal_row(self.address(receipt.key()), update).await?;
            step = receipt.on_cancel_outcome(&outcome, self.service.store().time());
        }
    }

    /// Builds the replies from a receipt of this `version`, once this node's copy has everything that the commands have read and
    /// written.
    async fn results_from_receipt(
        &self,
        commands: &[&Arc<QueuedCommand>],
        Receipt { replies, keys, still_hot, .. }: Receipt<RecordedReply>,
        version: Ballot,
    ) -> ForwardResult {
        let copy = self.service.store().loaded_shard(&self.shard);
        // The receipt's version is that of the commands' write. A key whose local row is older, or not in memory, gets a quorum read,
        // which brings the local copy up to date.
        let is_behind = |key: &&Key| {
            copy.as_ref().and_then(|copy| copy.committed_in_memory(key)).is_none_or(|row| row.ballot() < version)
        };
        let read =
            |key| self.service.get(Get { at: self.address(key), consistency: Consistency::Quorum, timeout: None });
        let reads = || try_join_all(keys.iter().filter(is_behind).map(read).collect::<Vec<_>>());
        // If the local copy cannot be brought up to date, a client could miss its own write. So the outcome is reported as unknown.
        let is_visible = self.with_outage_retry(reads).await.is_ok();
        // Keys that the home still sees other nodes use stay hot here.
        self.executor.mark_hot(&self.shard, &still_hot);
        counter!(telemetry::SHIPPED_COMMANDS).increment(replies.len() as u64);
        let mut results = Vec::with_capacity(replies.len());
        for (command, mut reply) in commands.iter().zip(replies) {
            reply.transaction.iter_mut().for_each(|evaluated| evaluated.set_version(version));
            let result = self.result_of_reply(command, reply).await;
            results.push(if is_visible { result } else { Err(ApiError::Timeout(Written::Unknown)) });
        }
        ForwardResult::of(results)
    }

    /// Turns a reply of the home into the command's result, and publishes the command's messages. It is too late to refuse the command,
    /// so the org's limits only record its usage.
    async fn result_of_reply(&self, command: &QueuedCommand, reply: RecordedReply) -> CommandResult {
        let (caller, org) = (&command.caller, &self.shard.org);
        caller.charge_forwarded_usage(&self.shard, reply.operations, reply.growth);
        if !reply.messages.is_empty() {
            caller.messages().publish_all(reply.messages).await;
        }
        // Only a pop that has found nothing has no reply.
        let Some(encoded_reply) = reply.out else { return Ok(None) };
        let mut reply_memory = caller.reply_reservation(org);
        let _ = reply_memory.resize(encoded_reply.len());
        // The error's label for metrics has arrived as text. Find the same label among the static ones.
        let error = reply.error.and_then(|label| LABELS.iter().copied().find(|known| *known == label));
        Ok(Some(CommandResponse {
            encoded_reply: BytesMut::from(encoded_reply),
            error,
            reservation: Some(reply_memory),
            transaction: reply.transaction,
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
