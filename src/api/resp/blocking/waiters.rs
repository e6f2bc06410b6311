//! The table of blocked clients (*waiters*), indexed by the keys that they wait for. A connection has at most one waiter.
//!
//! A waiter is served by a *try*, a non-blocking run of its pop. The batch or task that runs a try first *reserves* the waiter, so that no
//! two tries take an element for the same client.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard, oneshot};
use tokio_util::sync::CancellationToken;

use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Address;
use crate::api::execution::executor::{BlockedPop, CommandResult, QueuedCommand};
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::wait::{Awaited, BlockingPop};
use crate::store::feed::KeyWatch;
use crate::types::{KeyMap, ShardId, ValueType};

type AnswerSender = oneshot::Sender<CommandResult>;

#[derive(Default)]
pub(in crate::api::resp) struct BlockedClients {
    /// A key is here exactly while a task watches it.
    by_key: Mutex<KeyMap<Address, WaiterQueue>>,
    /// The unblocker of each pop in progress, by the number of its connection.
    unblockers: Mutex<HashMap<i64, Arc<Unblocker>>>,
    /// The pops that wait at a home, by arrival number.
    at_homes: Arc<Mutex<BTreeMap<u64, PopAtHome>>>,
    /// How many clients are waiting on this node.
    count: AtomicUsize,
    /// Numbers the pops in order of arrival.
    next_arrival_number: AtomicU64,
    /// Pops take nothing any more: the node is about to stop, and a worker could not finish another job.
    pops_paused: CancellationToken,
    /// Cancelled to end all waits, when the node stops.
    all_waits_ended: CancellationToken,
}

impl fmt::Debug for BlockedClients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockedClients").field("count", &self.count).finish_non_exhaustive()
    }
}

struct WaiterQueue {
    /// By arrival number.
    waiters: BTreeMap<u64, Arc<Waiter>>,
    /// Wakes the task that watches the key.
    notifier: Arc<Notify>,
    _key_watch: KeyWatch,
}

/// A blocked client. It waits in the queues of all its keys, and is served from one of them.
pub(super) struct Waiter {
    pub(super) context: Context,
    pub(super) pop: Arc<BlockingPop>,
    /// The keys that the client waits for, in the order in which it named them.
    pub(super) sources: Vec<Address>,
    /// Locked while a try may be taking an element for the client. `None` once the client has its reply.
    answer: Arc<tokio::sync::Mutex<Option<AnswerSender>>>,
    /// Wake the tasks that watch its keys.
    notifiers: Vec<Arc<Notify>>,
    /// The waiter is reserved for a try that is queued in the schedule. No batch serves a later waiter before that try has run.
    has_queued_try: AtomicBool,
}

impl Waiter {
    /// Whether the waiter has no reply yet and is not reserved. Call this with `by_key` locked: it briefly locks `answer`, which would make
    /// a concurrent reservation fail.
    fn is_free(&self) -> bool {
        self.answer.try_lock().is_ok_and(|answer| answer.is_some())
    }

    /// `None` if the waiter has its reply, or is already reserved.
    fn reserve(self: &Arc<Self>) -> Option<ReservedWaiter> {
        let answer = Arc::clone(&self.answer).try_lock_owned().ok()?;
        let is_waiting = answer.as_ref().is_some_and(|answer| !answer.is_closed());
        is_waiting.then(|| ReservedWaiter { answer: Some(answer), waiter: Arc::clone(self) })
    }

    /// Ends the wait with `result`, unless a try in progress serves the waiter: an element that was taken must not be dropped.
    pub(super) async fn end_wait(&self, result: CommandResult) {
        if let Some(answer) = self.answer.lock().await.take() {
            let _ = answer.send(result);
        }
    }
}

/// The exclusive right to reply to a waiter. If it is dropped unused, the waiter keeps waiting.
pub(in crate::api::resp) struct ReservedWaiter {
    answer: Option<OwnedMutexGuard<Option<AnswerSender>>>,
    waiter: Arc<Waiter>,
}

impl ReservedWaiter {
    /// The command for a try on the key `source`.
    pub(in crate::api::resp) fn pop_command(&self, source: Address) -> QueuedCommand {
        self.waiter.context.clone().pop_command(source, Arc::clone(&self.waiter.pop), true)
    }

    /// Replies to the waiter, unless its try has taken nothing and the next try may succeed. Transient errors are not passed on,
    /// because many workers exit on an error. Returns true if it has replied.
    pub(super) fn finish_try(mut self, result: CommandResult) -> bool {
        if result.as_ref().map_or_else(is_transient, Option::is_none) {
            return false;
        }
        if let Some(answer) = self.answer.take().and_then(|mut answer| answer.take()) {
            let _ = answer.send(result);
        }
        true
    }
}

impl BlockedPop for ReservedWaiter {
    fn finish(self: Box<Self>, result: CommandResult) {
        self.finish_try(result);
    }
}

/// Whether a try that failed with this error has taken nothing, and the next try may succeed.
pub(super) fn is_transient(why: &ApiError) -> bool {
    use ApiError::{Busy, NoQuorum, RateLimited, Timeout};
    matches!(why, Busy(_) | RateLimited(_) | NoQuorum(_) | Timeout(Written::No))
}

impl Drop for ReservedWaiter {
    fn drop(&mut self) {
        self.waiter.has_queued_try.store(false, Ordering::Relaxed);
        // Unlock first, then notify: the waiter may have been skipped while it was reserved.
        if self.answer.take().is_some() {
            self.waiter.notifiers.iter().for_each(|notifier| notifier.notify_one());
        }
    }
}

/// The signals with which `CLIENT UNBLOCK` ends a pop. A signal is stored if the pop is still trying its keys.
pub(super) struct Unblocker {
    shard: ShardId,
    time_out: Notify,
    fail: Notify,
}

impl Unblocker {
    /// Waits for `CLIENT UNBLOCK`, and returns the error to answer, if one was asked for.
    pub(super) async fn unblocked(&self, context: &Context) -> Option<CommandResponse> {
        tokio::select! {
            () = self.time_out.notified() => None,
            () = self.fail.notified() => Some(context.answer(|reply| reply.error("UNBLOCKED client unblocked via CLIENT UNBLOCK"))),
        }
    }
}

/// Methods that connections call.
impl BlockedClients {
    /// Registers a pop of the connection `client` for `CLIENT UNBLOCK`, and gives it its ticket.
    pub(super) fn begin_pop(&self, client: i64, shard: ShardId) -> PopRegistration<'_> {
        let unblocker = Arc::new(Unblocker { shard, time_out: Notify::new(), fail: Notify::new() });
        self.unblockers.lock().insert(client, Arc::clone(&unblocker));
        PopRegistration {
            table: self,
            client,
            arrival_number: self.next_arrival_number.fetch_add(1, Ordering::Relaxed),
            unblocker,
        }
    }

    /// Adds a pop to the queues of its `sources`. For each key that has no watching task yet, `watch` starts one, and is given the
    /// notification that wakes it.
    pub(super) fn block(
        &self,
        context: &Context,
        pop: &Arc<BlockingPop>,
        sources: Vec<Address>,
        arrival_number: u64,
        watch: impl Fn(&Address, Arc<Notify>),
    ) -> Result<(WaiterGuard<'_>, oneshot::Receiver<CommandResult>), ApiError> {
        let mut by_key = self.by_key.lock();
        // Create the missing queues first. Registering a key watch can fail, and the table is then left unchanged.
        let queue = |address: &Address| {
            let notifier = Arc::default();
            Ok((
                address.clone(),
                WaiterQueue {
                    waiters: BTreeMap::new(),
                    _key_watch: context.caller.watch_key(address, &notifier)?,
                    notifier,
                },
            ))
        };
        let new: Vec<_> = sources
            .iter()
            .filter(|address| !by_key.contains_key(*address))
            .map(queue)
            .collect::<Result<_, ApiError>>()?;
        let unwatched: Vec<_> =
            new.iter().map(|(address, queue)| (address.clone(), Arc::clone(&queue.notifier))).collect();
        by_key.extend(new);
        let notifiers = sources.iter().filter_map(|address| Some(Arc::clone(&by_key.get(address)?.notifier))).collect();
        let (answer, pending) = oneshot::channel();
        let answer = Arc::new(tokio::sync::Mutex::new(Some(answer)));
        let waiter = Arc::new(Waiter {
            context: context.clone(),
            pop: Arc::clone(pop),
            sources,
            answer,
            notifiers,
            has_queued_try: AtomicBool::new(false),
        });
        for address in &waiter.sources {
            by_key.get_mut(address).and_then(|queue| queue.waiters.insert(arrival_number, Arc::clone(&waiter)));
        }
        self.count.fetch_add(1, Ordering::Relaxed);
        drop(by_key);
        // Start the new watching tasks, and wake all of them: an element may have arrived since the pop tried its keys.
        unwatched.into_iter().for_each(|(address, notifier)| watch(&address, notifier));
        waiter.notifiers.iter().for_each(|notifier| notifier.notify_one());
        Ok((WaiterGuard { table: self, arrival_number, waiter }, pending))
    }

    pub(in crate::api::resp) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed) + self.at_homes.lock().len()
    }

    /// Whether a client waits on this node.
    pub(in crate::api::resp) fn has_waiters(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// How many keys are waited for, and how many of these by a consumer of a stream's group (`XREADGROUP`).
    pub(in crate::api::resp) fn keys(&self) -> (usize, usize) {
        let mut has_consumer = KeyMap::<Address, bool>::default();
        for (address, queue) in self.by_key.lock().iter().filter(|(_, queue)| !queue.waiters.is_empty()) {
            has_consumer.insert(address.clone(), queue.waiters.values().any(|waiter| is_consumer(&waiter.pop)));
        }
        for PopAtHome { sources, is_consumer, .. } in self.at_homes.lock().values() {
            sources.iter().for_each(|address| *has_consumer.entry(address.clone()).or_default() |= is_consumer);
        }
        (has_consumer.len(), has_consumer.values().filter(|has| **has).count())
    }

    /// Keeps pops from taking elements from now on. Their clients stay blocked.
    pub(in crate::api::resp) fn pause_pops(&self) {
        self.pops_paused.cancel();
    }

    pub(super) fn are_pops_paused(&self) -> bool {
        self.pops_paused.is_cancelled()
    }

    pub(super) async fn pops_paused(&self) {
        self.pops_paused.cancelled().await;
    }

    /// Ends all waits, because the node is stopping. Their connections close without a reply.
    pub(in crate::api::resp) fn end_all_waits(&self) {
        self.pause_pops();
        self.all_waits_ended.cancel();
    }

    pub(in crate::api::resp) async fn all_waits_ended(&self) {
        self.all_waits_ended.cancelled().await;
    }

    /// Whether that connection has a blocking pop under way.
    pub(in crate::api::resp) fn is_blocked(&self, client: i64) -> bool {
        self.unblockers.lock().contains_key(&client)
    }

    /// For each of these connections whose pop waits at a home, a token that is cancelled once that is over.
    pub(in crate::api::resp) fn pops_at_homes(&self, clients: &BTreeSet<i64>) -> Vec<CancellationToken> {
        self.at_homes.lock().values().filter(|pop| clients.contains(&pop.client)).map(|pop| pop.gone.clone()).collect()
    }

    /// `CLIENT UNBLOCK`. Returns false if that connection has no pop in progress in a shard that `caller` may write.
    pub(in crate::api::resp) fn unblock(&self, client: i64, is_error: bool, caller: &Caller) -> bool {
        let found = self.unblockers.lock().get(&client).cloned();
        let found = found.filter(|unblocker| caller.may(Permission::Write(&unblocker.shard)));
        found.inspect(|found| if is_error { &found.fail } else { &found.time_out }.notify_one()).is_some()
    }
}

/// Methods for the batches and tasks that serve waiters.
impl BlockedClients {
    /// Reserves the client that has waited longest for one of these keys, whose values have the given types. Also returns the first of
    /// that client's keys that is ready.
    pub(in crate::api::resp) fn reserve_first(
        &self,
        ready: &[(Address, ValueType)],
    ) -> Option<(ReservedWaiter, Address)> {
        let by_key = self.by_key.lock();
        // A key's oldest waiter that wants this type and is not reserved. The search stops at a waiter whose try is already queued,
        // because later waiters must not overtake it.
        let first_at = |(address, kind): &(Address, ValueType)| {
            let wanting =
                by_key.get(address)?.waiters.iter().filter(|(_, waiter)| waiter.pop.wait.awaited.is_element_of(*kind));
            wanting
                .take_while(|(_, waiter)| !waiter.has_queued_try.load(Ordering::Relaxed))
                .find(|(_, waiter)| waiter.is_free())
        };
        let first = ready.iter().filter_map(first_at).min_by_key(|(arrival_number, _)| **arrival_number);
        let (_, waiter) = first.filter(|_| !self.are_pops_paused())?;
        let is_ready = |source: &&Address| {
            ready.iter().any(|(address, kind)| address == *source && waiter.pop.wait.awaited.is_element_of(*kind))
        };
        Some((waiter.reserve()?, waiter.sources.iter().find(is_ready)?.clone()))
    }

    /// Whether the waiter may be served, and is not reserved.
    pub(super) fn can_reserve(&self, waiter: &Waiter) -> bool {
        let _table = self.by_key.lock();
        waiter.is_free() && !self.are_pops_paused()
    }

    /// Reserves a waiter and queues its try, as one atomic step. Otherwise the tasks that watch its keys could reorder the tries.
    pub(super) fn reserve_and_queue<T>(
        &self,
        waiter: &Arc<Waiter>,
        queue: impl FnOnce() -> T,
    ) -> Option<(ReservedWaiter, T)> {
        let _table = self.by_key.lock();
        let reserved = waiter.reserve()?;
        waiter.has_queued_try.store(true, Ordering::Relaxed);
        let queued = queue();
        Some((reserved, queued))
    }

    /// The waiters of a key, oldest first. If there are none, removes the key and returns `None`: the task that watches it has to end.
    pub(super) fn waiters_or_remove_queue(&self, address: &Address) -> Option<Vec<Arc<Waiter>>> {
        let mut by_key = self.by_key.lock();
        let waiters: Vec<_> = by_key.get(address)?.waiters.values().cloned().collect();
        if waiters.is_empty() {
            by_key.remove(address);
            return None;
        }
        Some(waiters)
    }
}

/// Registers a blocking pop in progress, from before it first tries its keys.
pub(super) struct PopRegistration<'a> {
    table: &'a BlockedClients,
    client: i64,
    /// Waiters are served in the order of their tickets.
    pub(super) arrival_number: u64,
    pub(super) unblocker: Arc<Unblocker>,
}

impl PopRegistration<'_> {
    /// Counts the client as blocked until the guard is dropped.
    pub(super) fn count_as_blocked_at_home(&self, pop: &BlockingPop, sources: &[Address]) -> BlockedAtHome {
        let (client, sources, is_consumer) = (self.client, sources.to_vec(), is_consumer(pop));
        let at_home = PopAtHome { client, sources, is_consumer, gone: CancellationToken::new() };
        self.table.at_homes.lock().insert(self.arrival_number, at_home);
        BlockedAtHome(Arc::clone(&self.table.at_homes), self.arrival_number)
    }
}

struct PopAtHome {
    client: i64,
    sources: Vec<Address>,
    is_consumer: bool,
    /// Cancelled once the home can take nothing for it any more.
    gone: CancellationToken,
}

pub(super) struct BlockedAtHome(Arc<Mutex<BTreeMap<u64, PopAtHome>>>, u64);

impl Drop for BlockedAtHome {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1).inspect(|pop| pop.gone.cancel());
    }
}

fn is_consumer(pop: &BlockingPop) -> bool {
    matches!(pop.wait.awaited, Awaited::Undelivered { .. })
}

impl Drop for PopRegistration<'_> {
    fn drop(&mut self) {
        self.table.unblockers.lock().remove(&self.client);
    }
}

/// A waiter's entries in the queues of its keys. Dropping it removes them.
pub(super) struct WaiterGuard<'a> {
    table: &'a BlockedClients,
    arrival_number: u64,
    pub(super) waiter: Arc<Waiter>,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.table.count.fetch_sub(1, Ordering::Relaxed);
        let mut by_key = self.table.by_key.lock();
        for address in &self.waiter.sources {
            let Some(queue) = by_key.get_mut(address) else { continue };
            queue.waiters.remove(&self.arrival_number);
            // Wake the task that watches the key, so that it removes the empty queue and ends.
            if queue.waiters.is_empty() {
                queue.notifier.notify_one();
            }
        }
    }
}
