//! The origin's side of *standing requests*: its blocked pops wait at their shard's home, where the pushes run (`parked.rs`).
//!
//! Clients that have sent the same command are alike, and form a *group* (`waiter_group.rs`). One request for each shard names the groups,
//! and for how many of each it stands: a few, however many wait. It ends when the home has served some, and the next is sent. So idle
//! workers cost one open call, and write nothing.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::command::{CommandResult, QueuedCommand};
use super::forwarded_batch::{
    BatchAnswer, FORWARDED_BYTES_MAX, HomeAnswer, PeerRequest, ReceiptNumber, StandingRequest, UnwrittenReplies,
};
use super::forwarder::{Forwarder, HomeCall};
use super::parked::WAITERS_MAX;
use super::receipt::RecordedReply;
use super::waiter_group::{SharedTries, WaiterGroup};
use super::{CONDITIONAL_REPLICAS_MAX, Executor};
use crate::api::error::{ApiError, Written};
use crate::replication::forwarding::claim::{Finished, PopClaim};
use crate::replication::forwarding::{AfterCall, Receipt, ReceiptHandle};
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::NoAnswer;
use crate::timers::{HOME_PATIENCE, OUTAGE_BACK_OFF, OUTCOME_WAIT, STANDING_PATIENCE};
use crate::types::{Ballot, Key, NodeId, ShardId};

/// The most shards with a standing request. Each keeps a call open, and a peer takes 32.
const SHARDS_MAX: usize = 8;
/// The most groups of one shard.
const GROUPS_MAX: usize = 256;
/// A request is withdrawn after this long, well before its receipt expires. The next one leaves out the groups that have no clients left.
const RENEWED_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct StandingPops(Mutex<HashMap<ShardId, ShardWaiters>>);

/// A shard is in the table exactly while a task sends its requests.
#[derive(Default)]
struct ShardWaiters {
    /// By their command, as it is sent.
    groups: BTreeMap<Arc<[u8]>, StandingGroup>,
    /// The size of the groups' commands.
    bytes: usize,
    last_arrival: u64,
    /// Notified if the request has to be withdrawn. Each request gets a new one.
    outdated: Arc<Notify>,
}

struct StandingGroup {
    pop: Arc<QueuedCommand>,
    bytes: usize,
    can_be_undone: bool,
    clients: WaiterGroup<WaiterEntry>,
}

/// A blocking pop on all its keys, and the name of its group.
pub(in crate::api) struct StandingPop {
    name: Arc<[u8]>,
    bytes: usize,
    command: QueuedCommand,
    /// What it takes can be put back, or it takes nothing.
    can_be_undone: bool,
}

impl StandingPop {
    /// `None` if it cannot be forwarded.
    pub(in crate::api) fn new(command: QueuedCommand, can_be_undone: bool) -> Option<Self> {
        Some(Self {
            name: rmp_serde::to_vec(&command.pack()?).ok()?.into(),
            bytes: command.forwarded_bytes()?,
            command,
            can_be_undone,
        })
    }
}

struct WaiterEntry {
    /// Dropped first, so that a client that has its result no longer counts as blocked.
    guard: Box<dyn Send>,
    result_tx: oneshot::Sender<CommandResult>,
}

/// What one request stands for: each group's name and pop, and a number of waiters.
type OfferedPops = Vec<(Arc<[u8]>, Arc<QueuedCommand>, usize)>;

/// A client's place among the waiters. Dropping it leaves.
pub(in crate::api) struct StandingWaiter {
    executor: Arc<Executor>,
    shard: ShardId,
    group: Arc<[u8]>,
    arrival: u64,
    /// `None` for a read, which never puts a try off.
    tries: Option<Arc<SharedTries>>,
    result_rx: oneshot::Receiver<CommandResult>,
}

impl StandingWaiter {
    /// `None` if nothing was popped for it: it has left, or has to wait on this node. Cancel-safe.
    pub(in crate::api) async fn served(&mut self) -> Option<CommandResult> {
        (&mut self.result_rx).await.ok()
    }

    /// Makes [`Self::served`] end soon.
    pub(in crate::api) fn leave(&self) {
        let mut by_shard = self.executor.standing.0.lock();
        let Some(ShardWaiters { groups, outdated, .. }) = by_shard.get_mut(&self.shard) else { return };
        if groups.get_mut(&self.group).is_some_and(|group| group.clients.leave(self.arrival)) {
            outdated.notify_one();
        }
    }

    /// The result of the try that this client has put off. `own_try` is made only if no other client's has found nothing meanwhile.
    pub(in crate::api) async fn try_at_last<F: Future<Output = CommandResult>>(
        &self,
        own_try: impl FnOnce() -> F,
    ) -> CommandResult {
        let Some(tries) = &self.tries else { return own_try().await };
        let Some(last_arrival) = tries.begin(self.arrival) else { return Ok(None) };
        let result = own_try().await;
        if matches!(result, Ok(None)) {
            tries.on_found_empty(last_arrival);
        }
        result
    }
}

impl Drop for StandingWaiter {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Executor {
    /// The home at which the shard's pops can wait. A replica serves its own waiters. So does a node with a copy if the replicas are
    /// many, because its pushes then do not go to the home either.
    pub(in crate::api) fn home_for_waiting(self: &Arc<Self>, shard: &ShardId) -> Option<NodeId> {
        let peers = self.service.peers.get().filter(|peers| !peers.is_replica(shard))?;
        let pushes_at_home =
            self.service.replicator.is_remote(shard) || peers.other_replicas(shard).len() <= CONDITIONAL_REPLICAS_MAX;
        self.forwarder(shard).home().filter(|home| pushes_at_home && peers.is_connected(home))
    }

    /// Whether any client waits at the shard's home.
    pub(in crate::api) fn has_standing_request(&self, shard: &ShardId) -> bool {
        self.standing.0.lock().contains_key(shard)
    }

    /// Whether other clients wait at the home with this pop, and its keys seem to be empty.
    pub(in crate::api) fn has_idle_group(&self, pop: &StandingPop) -> bool {
        let by_shard = self.standing.0.lock();
        let group = by_shard.get(&pop.command.shard).and_then(|waiters| waiters.groups.get(&pop.name));
        group.is_some_and(|group| group.clients.is_idle())
    }

    /// Has a blocked client wait at the home. `None` if there is no room for it.
    /// The `guard` is kept for as long as the home may take an element for the client, even if that has left.
    pub(in crate::api) fn wait_at_home(
        self: &Arc<Self>,
        StandingPop { name, bytes, command: pop, can_be_undone }: StandingPop,
        has_tried: bool,
        guard: Box<dyn Send>,
    ) -> Option<StandingWaiter> {
        let (shard, mut by_shard) = (pop.shard.clone(), self.standing.0.lock());
        if !by_shard.contains_key(&shard) {
            if by_shard.len() >= SHARDS_MAX {
                return None;
            }
            tokio::spawn(Forwarder { overdue: Some(Arc::default()), ..self.forwarder(&shard) }.keep_standing());
        }
        let waiters = by_shard.entry(shard.clone()).or_default();
        if !waiters.groups.contains_key(&name) {
            if waiters.groups.len() >= GROUPS_MAX || waiters.bytes + bytes > FORWARDED_BYTES_MAX {
                if waiters.groups.values().any(|group| group.clients.is_empty()) {
                    waiters.outdated.notify_one();
                }
                return None;
            }
            waiters.bytes += bytes;
            // This node's own pushes go to the home too.
            self.hot_keys.lock().pin(&shard, &pop.keys);
            let clients = if pop.is_quorum_read() { WaiterGroup::of_readers() } else { WaiterGroup::of_takers() };
            waiters
                .groups
                .insert(Arc::clone(&name), StandingGroup { pop: Arc::new(pop), bytes, can_be_undone, clients });
        }
        let (group, (result_tx, result_rx)) = (waiters.groups.get_mut(&name)?, oneshot::channel());
        waiters.last_arrival += 1;
        group.clients.join(waiters.last_arrival, WaiterEntry { guard, result_tx }, has_tried);
        // Otherwise an element ends the request anyway, and the next one stands for this client too.
        if !group.clients.is_offered() {
            waiters.outdated.notify_one();
        }
        Some(StandingWaiter {
            executor: Arc::clone(self),
            shard,
            group: name,
            arrival: waiters.last_arrival,
            tries: group.clients.tries(),
            result_rx,
        })
    }
}

/// What a request has brought.
#[derive(Default)]
struct PoppedReplies {
    replies: Vec<RecordedReply>,
    /// The keys that the pops have used, and the version of their write.
    written: Vec<Key>,
    version: Ballot,
}

impl PoppedReplies {
    fn of((Receipt { replies, keys, .. }, version): Finished<RecordedReply>) -> Self {
        Self { replies, written: keys, version }
    }
}

impl Forwarder {
    /// Sends one standing request after the other, until no client waits.
    async fn keep_standing(self) {
        while let Some((offer, outdated)) = self.next_offer() {
            let Some(home) = self.executor.home_for_waiting(&self.shard) else {
                self.hand_back();
                continue;
            };
            let mut receipt = self.executor.outbound.take_receipt(&self.shard, self.service.monotonic());
            let number = ReceiptNumber::next(&mut receipt, self.service.store().time());
            let answer = self.stand(&home, &offer, number, &outdated).await;
            // A node that stops waits until the elements are delivered.
            let _in_flight = self.service.track_request();
            let found = self.find_outcome(&home, answer, &mut receipt).await;
            self.executor.outbound.return_receipt(&self.shard, receipt);
            self.deliver(&offer, found).await;
        }
    }

    /// Begins the next request. `None` if nobody waits, and the task has to end.
    fn next_offer(&self) -> Option<(OfferedPops, Arc<Notify>)> {
        let mut by_shard = self.executor.standing.0.lock();
        let waiters = by_shard.get_mut(&self.shard)?;
        for (_, group) in waiters.groups.extract_if(.., |_, group| group.clients.is_empty()) {
            waiters.bytes -= group.bytes;
            self.executor.hot_keys.lock().unpin(&self.shard, &group.pop.keys);
        }
        if waiters.groups.is_empty() {
            by_shard.remove(&self.shard);
            return None;
        }
        waiters.outdated = Arc::default();
        let offer = waiters
            .groups
            .iter_mut()
            .map(|(name, group)| (Arc::clone(name), Arc::clone(&group.pop), group.clients.begin_offer(WAITERS_MAX)));
        Some((offer.collect(), Arc::clone(&waiters.outdated)))
    }

    fn for_each_group(&self, change: impl FnMut(&mut StandingGroup)) {
        let mut by_shard = self.executor.standing.0.lock();
        let groups = by_shard.get_mut(&self.shard).into_iter().flat_map(|waiters| waiters.groups.values_mut());
        groups.for_each(change);
    }

    /// Makes all clients wait on this node.
    fn hand_back(&self) {
        self.for_each_group(|group| group.clients.hand_back());
    }

    /// Sends a request, and waits for its last answer. Withdraws it once it is `outdated`.
    async fn stand(
        &self,
        home: &NodeId,
        offer: &OfferedPops,
        receipt: ReceiptNumber,
        outdated: &Notify,
    ) -> Result<BatchAnswer, NoAnswer> {
        let id = rand::random();
        let pops = offer.iter().map(|(_, pop, waiters)| Some((pop.pack()?, *waiters))).collect::<Option<_>>();
        let quota = offer.first().ok_or(NoAnswer::Ended)?.1.caller.bytes_left(&self.shard).await;
        let (Some(pops), Ok(quota_bytes_left)) = (pops, quota) else { return Ok(HomeAnswer::RunAtOrigin.into()) };
        let silent = self.service.peers.get().ok_or(NoAnswer::Ended)?.liveness().silent_peers();
        let (shard, has_copy) = (self.shard.clone(), !self.service.replicator.is_remote(&self.shard));
        let request = StandingRequest { id, shard, receipt, quota_bytes_left, has_copy, pops, silent };
        let mut call = HomeCall::open(&self.service, home, STANDING_PATIENCE, &PeerRequest::Stand(request)).await?;
        // The first heartbeat says that the home knows the request, so that a withdrawal cannot overtake it.
        if let Some(last) = call.next().await? {
            return Ok(last);
        }
        let last_answer = async {
            loop {
                if let Some(last) = call.next().await? {
                    return Ok(last);
                }
            }
        };
        let withdrawal = async {
            tokio::select! {
                () = outdated.notified() => {}
                () = tokio::time::sleep(RENEWED_AFTER) => {}
            }
            self.service
                .call_watched(&PeerMessage::Commands, home, HOME_PATIENCE, &PeerRequest::Withdraw(id))
                .await?
                .next()
                .await?;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            last = last_answer => last,
            ended = withdrawal => ended,
        }
    }

    async fn find_outcome(
        &self,
        home: &NodeId,
        answer: Result<BatchAnswer, NoAnswer>,
        receipt: &mut ReceiptHandle,
    ) -> PoppedReplies {
        self.judge_home(home, &answer);
        let last = match answer {
            Ok(BatchAnswer::Unwritten(UnwrittenReplies { replies, .. })) => {
                receipt.on_nothing_written();
                return PoppedReplies { replies, ..PoppedReplies::default() };
            }
            Ok(BatchAnswer::Receipt((row, _))) => match receipt.end_in(&row) {
                Some(ended) => return PoppedReplies::of(receipt.finish(ended, self.service.monotonic())),
                None => None,
            },
            Ok(BatchAnswer::Home(last)) => Some(last),
            Ok(BatchAnswer::LargeWrite) | Err(_) => None,
        };
        match receipt.on_call_end(last) {
            AfterCall::Cancel => return self.claim(receipt).await,
            AfterCall::RunLocally | AfterCall::FailFirst(_) => self.hand_back(),
            AfterCall::TryAgain => {}
        }
        PoppedReplies::default()
    }

    /// Finds out what was popped by a request without an answer. The home may put that back by the receipt's next batch, so that is
    /// cancelled too (rule 25 of docs/protocol.md).
    async fn claim(&self, receipt: &mut ReceiptHandle) -> PoppedReplies {
        let Ok(popped) = self.cancel_standing(receipt).await else { return self.report_unknown() };
        let Some(claim) = PopClaim::after_first_cancel(popped) else { return PoppedReplies::default() };
        receipt.begin(self.service.store().time());
        let finished = claim.after_second_cancel(self.cancel_standing(receipt).await.ok().flatten());
        finished.map_or_else(|| self.report_unknown(), PoppedReplies::of)
    }

    /// Answers `TIMEOUT` to the clients for which the request still stands, since nil would tell them that nothing was taken.
    fn report_unknown(&self) -> PoppedReplies {
        tracing::warn!(shard = %self.shard, "it is unknown whether a silent home has popped elements for this node");
        let mut waiters = Vec::new();
        self.for_each_group(|StandingGroup { pop, clients, .. }| {
            while clients.is_offered() && !pop.is_quorum_read() {
                waiters.extend(clients.take());
            }
        });
        for WaiterEntry { guard, result_tx } in waiters {
            drop(guard);
            drop(result_tx.send(Err(ApiError::Timeout(Written::Unknown))));
        }
        PoppedReplies::default()
    }

    /// Cancels the receipt's batch, and waits out an outage for that. `None` if the row has gone on to a later number, or has expired.
    async fn cancel_standing(&self, receipt: &mut ReceiptHandle) -> Result<Option<Finished<RecordedReply>>, ApiError> {
        let deadline = self.service.deadline(OUTCOME_WAIT);
        loop {
            match self.cancel(receipt).await {
                Ok(ended) => return Ok(ended.map(|ended| receipt.finish(ended, self.service.monotonic()))),
                Err(why) if self.service.is_draining() || deadline.left().is_zero() => return Err(why),
                // The clients of a pop may time out meanwhile: an element that turns up goes to another, or is put back. Those of a
                // move or of a stream's group have to wait.
                Err(_) => self.for_each_group(|group| {
                    if group.can_be_undone {
                        group.clients.end_offer();
                    }
                }),
            }
            tokio::time::sleep(OUTAGE_BACK_OFF).await;
        }
    }

    /// Gives each reply to the client of its group that has waited longest, and puts back what no client takes.
    async fn deliver(&self, offer: &OfferedPops, PoppedReplies { replies, written, version }: PoppedReplies) {
        let with_group = |reply: RecordedReply| Some((offer.get(reply.waiting_pop()?)?, reply));
        let replies: Vec<_> = replies.into_iter().filter_map(with_group).collect();
        let is_visible = replies.is_empty() || self.make_visible(written, version).await;
        let (mut unwanted, mut guards) = (Vec::new(), Vec::new());
        for ((name, pop, _), reply) in replies {
            if pop.is_quorum_read() {
                self.deliver_to_all(name, pop, reply).await;
                continue;
            }
            let out = reply.out.clone().unwrap_or_default();
            let mut result = Some(self.result_of_reply(pop, reply, is_visible).await);
            while let Some(WaiterEntry { guard, result_tx }) = result.as_ref().and_then(|_| self.take_waiter(name)) {
                // That of a client that has left is kept until its element is back.
                guards.extend(Some(guard).filter(|_| result_tx.is_closed()));
                result = result.and_then(|result| result_tx.send(result).err());
            }
            unwanted.extend(result.and_then(|_| pop.undo(&out)));
        }
        self.for_each_group(|group| group.clients.end_offer());
        join_all(unwanted.into_iter().rev().map(|undo| self.executor.put_back(undo))).await;
    }

    /// Gives the reply of a read to its group. A client for whose copy of it there is no memory has to wait on this node.
    async fn deliver_to_all(&self, group: &[u8], read: &QueuedCommand, reply: RecordedReply) {
        let bytes = reply.out.as_ref().map_or(0, |out| out.len());
        while let Some(WaiterEntry { guard, result_tx }) = self.take_waiter(group) {
            drop(guard);
            if read.caller.reply_reservation(&self.shard.org).resize(bytes).is_ok() {
                let is_visible = true;
                drop(result_tx.send(self.result_of_reply(read, reply.clone(), is_visible).await));
            }
        }
    }

    fn take_waiter(&self, group: &[u8]) -> Option<WaiterEntry> {
        self.executor.standing.0.lock().get_mut(&self.shard)?.groups.get_mut(group)?.clients.take()
    }
}
