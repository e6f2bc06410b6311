//! The home's side of *standing requests*: the blocked pops of another node, which wait here for an element (`standing.rs` is the origin's).
//!
//! A *parked* request holds no latch. Once one of its keys has an element, it becomes an entry of the schedule like any forwarded batch, with
//! one try for each waiter that may be served. The batch that adds the element takes that entry in, so one write does both. For an element
//! that arrives in another way, a task watches each key.
//!
//! The origin may have died unnoticed. So it is pinged during the write, and gets the receipt only if it answers. Otherwise the elements are
//! put back, by the receipt's next batch (rule 25 of docs/protocol.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use super::Executor;
use super::answer_sender::{CallAborted, HomeAnswerSender};
use super::command::{QueuedCommand, ValueLookup};
use super::forwarded_batch::{BatchAnswer, HomeAnswer, ReceiptNumber, StandingRequest, UnwrittenReplies};
use super::home_answers::{HomeContext, can_be_home, final_answer};
use super::queue_entry::{ForwardOutcome, HomeResult, ReceivedBatch};
use super::receipt::RecordedReply;
use crate::api::execution::command::Address;
use crate::api::execution::service::Service;
use crate::messagepack;
use crate::replication::forwarding::Receipt;
use crate::store::feed::KeyWatch;
use crate::timers::{STANDING_PATIENCE, WATCH_LINGER};
use crate::types::{Ballot, KeyMap, NodeId, ShardId};

/// The most waiters of one kind that a request stands for.
pub(super) const WAITERS_MAX: usize = 8;

#[derive(Default)]
pub(super) struct ParkedRequests {
    table: Mutex<ParkedTable>,
    /// Whether the table has a key. Every batch asks.
    has_keys: AtomicBool,
}

#[derive(Default)]
struct ParkedTable {
    /// A key is here exactly while a task watches it.
    by_key: KeyMap<Address, ParkedQueue>,
    by_id: BTreeMap<(NodeId, u64), Arc<ParkedRequest>>,
    last_arrival: u64,
}

struct ParkedQueue {
    /// By order of arrival.
    requests: BTreeMap<u64, Arc<ParkedRequest>>,
    /// Wakes the task that watches the key.
    notifier: Arc<Notify>,
    _key_watch: KeyWatch,
}

struct ParkedRequest {
    shard: ShardId,
    receipt: ReceiptNumber,
    quota_bytes_left: Option<u64>,
    /// Its origin, if that has a copy of the shard.
    origin_with_copy: Option<NodeId>,
    /// Each pop, and how many clients wait with it.
    pops: Vec<(Arc<QueuedCommand>, usize)>,
    /// `Some` while it is parked. Whoever takes this queues its entry, and sends the channel of that entry's result.
    waker: Mutex<Option<oneshot::Sender<oneshot::Receiver<HomeResult>>>>,
    withdrawn: CancellationToken,
}

/// What the tries of a request will do with the elements that they find.
#[derive(PartialEq, Eq)]
enum Woken {
    ToRead,
    ToTake,
}

impl ParkedRequest {
    /// Queues tries of those pops that seem to find an element, if the request is parked. `None` if it has queued none.
    fn wake(&self, executor: &Arc<Executor>, values: ValueLookup<'_>) -> Option<Woken> {
        let mut waker = self.waker.lock();
        waker.as_ref()?;
        let (mut tries, mut woken) = (ReceivedBatch::new(self.receipt.clone(), Vec::new()), Woken::ToRead);
        for (index, (pop, waiters)) in self.pops.iter().enumerate() {
            if let Some(command) = pop.try_if_ready(values) {
                tries.commands.extend(std::iter::repeat_n(Arc::new(command), *waiters));
                tries.waiting_pops.resize(tries.commands.len(), index);
                if !pop.is_quorum_read() {
                    woken = Woken::ToTake;
                }
            }
        }
        (tries.quota_bytes_left, tries.origin_with_copy) = (self.quota_bytes_left, self.origin_with_copy.clone());
        tries.is_answered_once_chosen = self.origin_with_copy.is_none();
        let _ = waker.take_if(|_| !tries.commands.is_empty())?.send(executor.enqueue_forwarded(&self.shard, tries));
        Some(woken)
    }
}

/// A request's entries in the table. Dropping it removes them.
struct ParkedEntries<'a> {
    executor: &'a Executor,
    id: (NodeId, u64),
    arrival: u64,
    keys: Vec<Address>,
}

impl Drop for ParkedEntries<'_> {
    fn drop(&mut self) {
        let table = &mut *self.executor.parked.table.lock();
        table.by_id.remove(&self.id);
        for address in &self.keys {
            if let Some(queue) = table.by_key.get_mut(address) {
                queue.requests.remove(&self.arrival);
                // It may have been woken for an element that it has left there.
                queue.notifier.notify_one();
            }
        }
    }
}

impl ParkedRequests {
    pub(super) fn has_any(&self) -> bool {
        self.has_keys.load(Ordering::Relaxed)
    }

    pub(super) fn is_awaited(&self, at: &Address) -> bool {
        self.has_any() && self.table.lock().by_key.get(at).is_some_and(|queue| !queue.requests.is_empty())
    }

    pub(super) fn withdraw(&self, origin: NodeId, id: u64) {
        self.table.lock().by_id.get(&(origin, id)).inspect(|parked| parked.withdrawn.cancel());
    }
}

impl Executor {
    /// Wakes the requests that wait for what the key has, in the order of their arrival, up to the first that takes it. False if there is none.
    pub(super) fn wake_parked(self: &Arc<Self>, at: &Address, values: ValueLookup<'_>) -> bool {
        let table = self.parked.table.lock();
        let requests: Vec<_> = table.by_key.get(at).iter().flat_map(|queue| queue.requests.values()).cloned().collect();
        drop(table);
        let mut has_woken = false;
        for woken in requests.iter().filter_map(|parked| parked.wake(self, values)) {
            has_woken = true;
            if woken == Woken::ToTake {
                break;
            }
        }
        has_woken
    }

    /// `None` if the feed has no room for the keys.
    fn park(self: &Arc<Self>, id: (NodeId, u64), parked: &Arc<ParkedRequest>) -> Option<ParkedEntries<'_>> {
        let mut keys: Vec<_> = parked.pops.iter().flat_map(|(pop, _)| &pop.keys).collect();
        keys.sort_unstable();
        keys.dedup();
        let keys = keys.into_iter().map(|key| Address { shard: parked.shard.clone(), key: key.clone() }).collect();
        let arrival = {
            let table = &mut *self.parked.table.lock();
            table.by_id.insert(id.clone(), Arc::clone(parked));
            table.last_arrival += 1;
            table.last_arrival
        };
        let registration = ParkedEntries { executor: self, id, arrival, keys };
        for address in &registration.keys {
            let by_key = &mut self.parked.table.lock().by_key;
            if !by_key.contains_key(address) {
                let notifier = Arc::<Notify>::default();
                let _key_watch =
                    self.service.feed().watch_key(&address.shard, &address.key, Arc::clone(&notifier)).ok()?;
                tokio::spawn(Arc::clone(self).watch_parked_key(address.clone(), Arc::clone(&notifier)));
                by_key.insert(address.clone(), ParkedQueue { requests: BTreeMap::new(), notifier, _key_watch });
                self.parked.has_keys.store(true, Ordering::Relaxed);
            }
            by_key.get_mut(address)?.requests.insert(arrival, Arc::clone(parked));
        }
        Some(registration)
    }

    /// Wakes a request after each change of the key that no batch of this node has served. Ends once nobody waits for the key.
    async fn watch_parked_key(self: Arc<Self>, at: Address, notifier: Arc<Notify>) {
        loop {
            if self.parked.is_awaited(&at) {
                notifier.notified().await;
            } else if tokio::time::timeout(WATCH_LINGER, notifier.notified()).await.is_err() {
                let by_key = &mut self.parked.table.lock().by_key;
                if by_key.get(&at).is_none_or(|queue| queue.requests.is_empty()) {
                    by_key.remove(&at);
                    return self.parked.has_keys.store(!by_key.is_empty(), Ordering::Relaxed);
                }
            }
            if self.parked.is_awaited(&at)
                && let row = self.service.peek_row_async(&at.shard, &at.key).await
                && self.wake_parked(&at, &|key| (*key == at.key).then(|| row.as_ref().map(|row| &row.value).cloned()))
                && let Some(row) = row
            {
                // The next push of that node comes here, and shares its write with the pop.
                self.announce_to_writer(&at, row.upd);
            }
        }
    }
}

/// Serves a standing request, until it has found something or is withdrawn.
pub(super) async fn serve_standing(
    context: &HomeContext,
    origin: &NodeId,
    StandingRequest { id, shard, receipt, quota_bytes_left, has_copy, pops, .. }: StandingRequest,
    answers: &HomeAnswerSender,
) -> Result<(), CallAborted> {
    let (executor, service) = (&context.executor, context.caller.service());
    let unpack = |(pop, waiters): (_, usize)| {
        let pop = Arc::clone(&context.dialect).unpack(pop, &shard, &context.caller).ok()?;
        Some((Arc::new(pop), waiters.min(WAITERS_MAX)))
    };
    let Some(pops) = pops.into_iter().map(unpack).collect() else { return answers.send(HomeAnswer::RunAtOrigin).await };
    let ((waker, withdrawn), origin_with_copy) = (Default::default(), has_copy.then(|| origin.clone()));
    let parked = Arc::new(ParkedRequest { shard, receipt, quota_bytes_left, origin_with_copy, pops, waker, withdrawn });
    let Some(registration) = executor.park((origin.clone(), id), &parked) else {
        return answers.send(HomeAnswer::RunAtOrigin).await;
    };
    // From now on the origin may withdraw it.
    answers.send(HomeAnswer::Working).await?;
    let mut tried_versions = Vec::new();
    let (result, is_origin_alive) = loop {
        let Some(result_rx) =
            wait_for_element(executor, &parked, &registration.keys, &mut tried_versions, answers).await
        else {
            let is_home = sees_all_pushes(service, &parked.shard);
            let answer = if is_home {
                BatchAnswer::Unwritten(UnwrittenReplies::default())
            } else {
                HomeAnswer::CannotBeHome.into()
            };
            return answers.send(answer).await;
        };
        // The outcome is awaited even if the origin has gone, since only then can its elements be put back.
        let outcome = async { tokio::join!(result_rx, is_alive(service, origin, answers)) };
        let (result, is_origin_alive) = tokio::select! {
            biased;
            outcome = outcome => outcome,
            never = answers.keep_alive(STANDING_PATIENCE) => match never {},
        };
        match result.map_err(|_| CallAborted)? {
            Ok(ForwardOutcome::Unwritten(unwritten)) if unwritten.replies.is_empty() => {}
            result => break (result, is_origin_alive),
        }
    };
    drop(registration);
    let Ok(ForwardOutcome::InReceipt(sent)) = result else {
        let has_resp_reply = false;
        return answers.send(final_answer(context, result, has_resp_reply).ok_or(CallAborted)?).await;
    };
    if is_origin_alive && !answers.is_closed() {
        service.replicator.flush_to(origin);
        return answers.send(BatchAnswer::Receipt(sent)).await;
    }
    let Receipt { replies, .. } = messagepack::decode(sent.0.value.as_bytes()).map_err(|_| CallAborted)?;
    if !put_back(context, &parked, replies).await {
        tracing::warn!(%origin, shard = %parked.shard, "elements that were popped for a silent node are not put back; it gets them if it is alive");
    }
    Err(CallAborted)
}

/// A home that may miss commits has to leave its requests to another, since no batch of theirs would show that.
fn sees_all_pushes(service: &Service, shard: &ShardId) -> bool {
    let reaches_majority = service.peers.get().is_some_and(|peers| peers.reaches_majority(shard));
    reaches_majority && can_be_home(service, shard) && service.has_all_rows(shard)
}

/// Whether the origin answers a ping before its call or its connection ends. A node that is merely slow keeps its elements, and their order.
async fn is_alive(service: &Service, origin: &NodeId, answers: &HomeAnswerSender) -> bool {
    let Some(peers) = service.peers.get() else { return false };
    tokio::select! {
        biased;
        is_alive = peers.liveness().answers_ping(origin, None) => is_alive,
        () = answers.closed() => false,
    }
}

/// Parks the request until it is woken, and returns the channel of its entry's result. `None` if it is over, and has run nothing.
///
/// It is woken at once if its `keys` have an element, unless they still have the `tried_versions`.
async fn wait_for_element(
    executor: &Arc<Executor>,
    parked: &ParkedRequest,
    keys: &[Address],
    tried_versions: &mut Vec<Option<Ballot>>,
    answers: &HomeAnswerSender,
) -> Option<oneshot::Receiver<HomeResult>> {
    let (service, (waker, mut woken)) = (&executor.service, oneshot::channel());
    let is_over = || parked.withdrawn.is_cancelled() || answers.is_closed() || !sees_all_pushes(service, &parked.shard);
    if is_over() {
        return None;
    }
    *parked.waker.lock() = Some(waker);
    let (mut values, mut versions) = (BTreeMap::new(), Vec::with_capacity(keys.len()));
    for Address { shard, key } in keys {
        let row = service.peek_row_async(shard, key).await;
        versions.push(row.as_ref().map(|row| row.upd));
        values.insert(key, row.map(|row| row.value));
    }
    if std::mem::replace(tried_versions, versions) != *tried_versions {
        parked.wake(executor, &|key| values.get(key).cloned());
    }
    drop(values);
    while !is_over() {
        tokio::select! {
            biased;
            result_rx = &mut woken => return result_rx.ok(),
            () = parked.withdrawn.cancelled() => {}
            () = answers.closed() => {}
            () = service.drain_begun() => {}
            () = tokio::time::sleep(STANDING_PATIENCE.heartbeat) => answers.send_heartbeat(),
        }
    }
    // It may have been woken meanwhile.
    parked.waker.lock().take();
    woken.await.ok()
}

/// Undoes the pops of a receipt's batch by its next batch, unless the origin cancels that first. The replies of moves and of stream reads,
/// whose elements are not gone, stay in the receipt. Returns false if elements are still popped.
async fn put_back(context: &HomeContext, parked: &ParkedRequest, mut replies: Vec<RecordedReply>) -> bool {
    let undo_of = |reply: &RecordedReply| parked.pops.get(reply.waiting_pop()?)?.0.undo(reply.out.as_ref()?);
    let mut undos = Vec::new();
    replies.retain(|reply| undo_of(reply).map(|undo| undos.push(undo)).is_none());
    undos.reverse();
    let Some(command) = context.executor.undo_together(&undos) else { return undos.is_empty() };
    let next =
        ReceiptNumber { key: parked.receipt.key.clone(), number: parked.receipt.number + 1, unwritten_since: None };
    let batch = ReceivedBatch { earlier_replies: replies, ..ReceivedBatch::new(next, vec![Arc::new(command)]) };
    matches!(context.executor.enqueue_forwarded(&parked.shard, batch).await, Ok(Ok(_)))
}
