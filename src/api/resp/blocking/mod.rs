//! Blocking pops, such as `BLPOP`. A pop first tries its keys in order. If all are empty, it waits in the queue of each key as a
//! *waiter*, and holds nothing else.
//!
//! On a node that is no replica, it waits at the shard's home instead, where the pushes run (`at_home.rs`). The rest of this
//! module serves the waiters of replicas, `XREAD`s that have a copy to read, and those that no home takes.
//!
//! On the Raft log, all wait at the leader (`at_leader.rs`).
//!
//! If a batch on this node leaves an element in a key, it serves the key's waiters in the same write. For elements that arrive in any
//! other way, a task watches each key, and queues one *try* (a non-blocking attempt of the pop) for each element that it sees. Blocked
//! readers of streams wait in the same queues, and are served by that task.
//!
//! A waiter is *reserved* while one of its tries is in progress, so that no two tries take an element for the same client.
//!
//! `blocked_clients` holds all waiters of this node (`waiters.rs`). A stopping node first pauses all pops, and later ends all
//! waits.

mod at_home;
mod at_leader;
mod give_back;
mod readiness;
mod undo;
mod waiters;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, OptionFuture, join_all};
use tokio::sync::Notify;

use self::at_home::HomeWait;
use self::readiness::Readiness;
pub(super) use self::readiness::is_ready;
pub(super) use self::undo::{is_plain_pop, undo_of_pop};
pub(super) use self::waiters::BlockedClients;
use self::waiters::{PopRegistration, Waiter, is_transient};
use crate::api::access::Permission;
use crate::api::error::ApiError;
use crate::api::execution::command::{Address, ClientGet, Consistency, Get, ReadConsistency};
use crate::api::execution::executor::{CommandResult, is_outage, missing_outcome_error, spawn_unless_stopped};
use crate::api::execution::remote::messages::SentRead;
use crate::api::listening::presence::client_hung_up;
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::inline::OwnedArgs;
use crate::api::resp::operation::WAITED_KEYS_MAX;
use crate::api::resp::wait::{Awaited, BlockingPop, ReadStart};
use crate::collections::stream::{Stream, StreamId};
use crate::collections::{Collection as _, RawCollection};
use crate::replication::register::OnConflict;
use crate::store::transaction::{SMALL_KEYS_MAX, Transaction};
use crate::types::{ShardId, Value};

/// Up to this many keys are tried one by one. If there are more, the keys that seem empty are first read together.
const TRIED_KEYS_MAX: usize = 4;
/// How long to wait before the next try, after this node has failed to serve the waiters.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// This many consecutive checks whose tries have found nothing count as a failure.
const FRUITLESS_CHECKS_MAX: u32 = 8;

impl Context {
    /// Carries out a blocking pop of the connection numbered `client`. It tries the keys once. If all are empty, it waits until the client
    /// is served, times out, hangs up or is unblocked, or the node stops. A client that has left counts as blocked until its element is back.
    pub(in crate::api::resp) async fn pop(
        mut self,
        pop: Arc<BlockingPop>,
        client: i64,
    ) -> Result<CommandResponse, ApiError> {
        if pop.wait.give_back_command.is_some() {
            let probe = self.caller.client_probe().clone();
            self.is_unwanted = Some(Arc::new(move || probe.is_disconnected()));
        }
        if let Some(engine) = self.caller.service().engine.get().cloned()
            && self.keyspace.common_shard(&pop.wait.keys.iter().collect::<Vec<_>>()).is_ok()
        {
            return self.pop_at_leader(engine, pop, client).await;
        }
        let blocked_clients = &self.shared.blocked_clients;
        let started_at = self.caller.monotonic();
        // Gives the pop its arrival number, which orders the queues, and the handle by which `CLIENT UNBLOCK` can end it.
        let registration = blocked_clients.begin_pop(client, self.keyspace.shard.clone());
        let sources = self.prepare_pop(&pop).await?;
        let at_home = HomeWait::of(&self, &pop, &sources);
        let tried = match &at_home {
            Some(at_home) if !pop.wait.awaited.is_read() => at_home.try_first().await,
            _ => self.try_in_order(&pop, &sources).await,
        };
        match without_transient_error(tried) {
            Ok(None) => {}
            Err(ApiError::SlowClient(_)) => return Ok(CommandResponse::close_without_reply()),
            Ok(Some(response)) => return self.reply_or_give_back(&pop, response).await,
            Err(why) => return Err(why),
        }
        let mut wait_over = pin!(self.end_of_wait(&pop, &registration, started_at));
        if let Some(at_home) = at_home {
            let counted = Arc::new(registration.count_as_blocked_at_home(&pop, &sources));
            if let Some(result) = at_home.wait(Arc::clone(&counted), wait_over.as_mut()).await {
                return self.reply_or_give_back(&pop, self.response_after_wait(result)).await;
            }
        }
        // Join the queue of each key on this node. Dropping the guard that `block` returns leaves the queues.
        let watch =
            |address: &Address, notifier| spawn_unless_stopped(self.clone().watch_key(address.clone(), notifier));
        let (guard, mut result_rx) = blocked_clients.block(&self, &pop, sources, registration.arrival_number, watch)?;
        // Giving up also goes through the `result_rx` channel, and only once no try is in progress. So exactly one result arrives, and an
        // element that a try has taken is never dropped.
        let give_up = async { guard.waiter.end_wait(wait_over.await).await };
        let result = tokio::select! {
            result = &mut result_rx => result,
            () = give_up => result_rx.await,
        };
        let result = result.unwrap_or_else(|_| Err(missing_outcome_error()));
        self.reply_or_give_back(&pop, self.response_after_wait(result)).await
    }

    /// Checks the client's rights, and returns the pop's [`Self::sources`]. `XREAD` only reads; every other blocking command writes.
    async fn prepare_pop(&self, pop: &BlockingPop) -> Result<Vec<Address>, ApiError> {
        let sources = self.sources(pop)?;
        if pop.wait.awaited.is_read() {
            sources.iter().try_for_each(|address| self.caller.check(Permission::Read(&address.shard)))?;
            Box::pin(self.prepare_xread(pop)).await?;
        } else {
            sources.iter().try_for_each(|address| self.check_edit(&address.shard))?;
        }
        // Where the pop waits depends on whether this node has a copy.
        if let Some(address) = sources.first() {
            self.caller.service().begin_first_copy(&address.shard).await;
        }
        Ok(sources)
    }

    /// Returns once the client has to stop waiting, with the result that it then gets. `started_at` is by the monotonic clock.
    async fn end_of_wait(
        &self,
        pop: &BlockingPop,
        registration: &PopRegistration<'_>,
        started_at: Duration,
    ) -> CommandResult {
        let elapsed = self.caller.monotonic().saturating_sub(started_at);
        let timed_out = pop.wait.timeout.map(|timeout| tokio::time::sleep(timeout.saturating_sub(elapsed)));
        tokio::select! {
            Some(()) = OptionFuture::from(timed_out) => Ok(None),
            () = self.caller.client_probe().hung_up() => Err(client_hung_up()),
            () = self.shared.blocked_clients.all_waits_ended() => Ok(Some(CommandResponse::close_without_reply())),
            response = registration.unblocker.unblocked(self) => {
                Ok(Some(response.unwrap_or_else(|| self.answer(|reply| reply.nil_array()))))
            }
        }
    }

    /// The reply of a client that has been blocked. A `result` of `None` means that the wait has timed out.
    fn response_after_wait(&self, result: CommandResult) -> CommandResponse {
        let response = match result {
            Ok(Some(response)) => response,
            Ok(None) => self.answer(|reply| reply.nil_array()),
            // The client has hung up. If its connection went on, a pop pipelined after this one would take an element.
            Err(ApiError::SlowClient(_)) => CommandResponse::close_without_reply(),
            Err(why) => self.answer(|reply| reply.failure(&why)),
        };
        CommandResponse { has_blocked: true, ..response }
    }

    /// Reads the streams of an `XREAD` at its connection's consistency, and resolves each `$` to the stream's current last id. The read
    /// brings this node's copy up to date, so later tries read only that copy. They need no majority, and so none of them outlasts the
    /// command's timeout.
    async fn prepare_xread(&self, pop: &BlockingPop) -> Result<(), ApiError> {
        let Awaited::EntryAfter(ids) = &pop.wait.awaited else { return Ok(()) };
        let mut is_in_outage = false;
        for (key, ReadStart { after: id, includes_last }) in pop.wait.keys.iter().zip(&**ids) {
            let address = self.keyspace.address(key.clone())?;
            let consistency = self.read_consistency_of(&address.shard);
            // An id that is not set yet stands for `$` or `+`. With an explicit id and local reads, there is nothing to do. Nor is there
            // for a leader.
            if id.get().is_some()
                && (consistency == ReadConsistency::Local || self.caller.service().engine.get().is_some())
            {
                continue;
            }
            let get = ClientGet::new(address.clone(), consistency, None);
            let read = if is_in_outage { None } else { Some(self.shared.executor.get(&self.caller, get).await) };
            let value = match read.filter(|read| !read.as_ref().is_err_and(is_outage)) {
                Some(row) => row?.map(|row| row.value),
                // The client may wait without a majority. But it gets no entry without one, because that may have been deleted.
                None => {
                    is_in_outage = true;
                    let has_entries = |value: &Option<Value>| {
                        let start = id.get().copied().unwrap_or_else(|| start_in_stream(value.clone(), *includes_last));
                        start < start_in_stream(value.clone(), false)
                    };
                    match self.local_value(&address).await {
                        Ok(value) if !has_entries(&value) => value,
                        Err(why) if is_outage(&why) && id.get().is_some() => continue,
                        _ => self.get_at(address).await?.map(|row| row.value),
                    }
                }
            };
            id.get_or_init(|| start_in_stream(value, *includes_last));
        }
        Ok(())
    }

    /// Tries the pop once. A try that may write is queued in the executor before this function returns. `has_blocked` is false for
    /// the first tries, before the client waits.
    fn try_pop(
        &self,
        source: Address,
        pop: &Arc<BlockingPop>,
        has_blocked: bool,
    ) -> impl Future<Output = CommandResult> + use<> {
        if pop.wait.awaited.is_read() {
            return Either::Left(Box::pin(
                Self { read_consistency: ReadConsistency::Local, ..self.clone() }.try_to_read(Arc::clone(pop)),
            ));
        }
        Either::Right(self.shared.executor.submit(self.clone().pop_command(source, Arc::clone(pop), has_blocked), None))
    }

    /// Tries a blocking read of streams, which writes nothing and so needs no latch. `None` if there is no new entry.
    async fn try_to_read(self, pop: Arc<BlockingPop>) -> CommandResult {
        let nothing = self.answer(|reply| reply.nil_array()).encoded_reply;
        let shard = self.keyspace.common_shard(&pop.wait.keys.iter().collect::<Vec<_>>())?.into_owned();
        let response = match self.resolved_xread(&pop).filter(|_| self.caller.service().replicator.is_remote(&shard)) {
            Some(args) => {
                self.caller.check(Permission::Read(&shard))?;
                let context = Self { read_consistency: ReadConsistency::Fresh, caller: self.caller.prepaid(), ..self };
                context.read_remotely(shard, SentRead::Command(Arc::new(args))).await?
            }
            None => {
                let keys = pop.wait.keys.clone();
                self.query(keys, Box::new(move |workspace, reply| (pop.program)(workspace, reply).map(drop))).await?
            }
        };
        Ok((response.encoded_reply != nothing).then_some(response))
    }

    /// The arguments of this `XREAD`, with the id that each `$` stands for.
    fn resolved_xread(&self, pop: &BlockingPop) -> Option<OwnedArgs> {
        let (Awaited::EntryAfter(ids), args) = (&pop.wait.awaited, self.raw_args.as_ref()?.args()) else { return None };
        let mut resolved = OwnedArgs::default();
        args.from(0).take(args.len() - ids.len()).for_each(|word| resolved.push(word));
        for id in &**ids {
            resolved.push(id.after.get()?.to_string().as_bytes());
        }
        Some(resolved)
    }

    /// Tries each key once, until one has an element.
    async fn try_in_order(&self, pop: &Arc<BlockingPop>, sources: &[Address]) -> CommandResult {
        // A single try covers all the streams.
        let sources = if pop.wait.awaited.is_stream_wait() { sources.get(..1).unwrap_or_default() } else { sources };
        let has_many_keys = sources.len() > TRIED_KEYS_MAX;
        let mut remaining = sources;
        while let Some(first) = remaining.first()
            && !self.shared.blocked_clients.are_pops_paused()
        {
            // Take the next key, or all the next keys that seem empty. One quorum read can rule those out together.
            let empty_count = if has_many_keys { self.count_leading_empty(&first.shard, remaining) } else { 0 };
            let (keys, rest) = remaining.split_at(empty_count.max(1));
            remaining = rest;
            if empty_count > 1 && self.has_no_values(&first.shard, keys).await? {
                continue;
            }
            for address in keys {
                let has_blocked = false;
                if let Some(response) = self.try_pop(address.clone(), pop, has_blocked).await? {
                    return Ok(Some(response));
                }
            }
        }
        Ok(None)
    }

    /// How many of the first `keys` are in `shard`, empty in the local copy, and not used by any batch. At most as many as one small
    /// transaction can read.
    fn count_leading_empty(&self, shard: &ShardId, keys: &[Address]) -> usize {
        let seems_empty = |address: &Address| {
            self.caller.value_bytes(address) == Some(0) && !self.shared.executor.must_queue(address)
        };
        keys.iter().take(SMALL_KEYS_MAX).take_while(|address| address.shard == *shard && seems_empty(address)).count()
    }

    /// Whether all these keys are absent. Asks a majority about all of them in one round.
    async fn has_no_values(&self, shard: &ShardId, keys: &[Address]) -> Result<bool, ApiError> {
        let read = Transaction::read(keys.iter().map(|address| address.key.clone()));
        let (service, _) = self.caller.authorize_transaction(shard, &read).await?;
        // If the round loses to that of another node, it is not retried.
        match Box::pin(service.try_transact(shard, read, None, OnConflict::ReturnToCaller)).await {
            Ok(Ok(found)) => Ok(found.outcomes.iter().all(|outcome| outcome.before.is_none())),
            Err(why) if is_outage(&why) => Err(why),
            // Other nodes are writing the keys, or their values are large.
            Ok(Err(_)) | Err(_) => Ok(false),
        }
    }

    /// The keys from which a pop may take elements, without duplicates.
    fn sources(&self, pop: &BlockingPop) -> Result<Vec<Address>, ApiError> {
        let keys = &pop.wait.keys;
        if keys.len() > WAITED_KEYS_MAX {
            let why = format!("a command waits for at most {WAITED_KEYS_MAX} keys; this one names {}", keys.len());
            return Err(ApiError::TooLarge(why));
        }
        if pop.wait.destination.is_some() || pop.wait.awaited.is_stream_wait() {
            self.check_same_shard(keys.iter().chain(&pop.wait.destination).collect())?;
        }
        let mut seen = BTreeSet::new();
        keys.iter().filter(|key| seen.insert(*key)).map(|key| self.keyspace.address(key.clone())).collect()
    }

    /// Serves a key's waiters for as long as there are any. This context only gives access to the service: each try runs with the
    /// rights of its own waiter.
    async fn watch_key(self, address: Address, notifier: Arc<Notify>) {
        let mut fruitless_checks = 0;
        // The last call removes the key's empty queue, which ends this task.
        while let Some(waiters) = self.shared.blocked_clients.waiters_or_remove_queue(&address) {
            if self.caller.is_draining() {
                self.shared.blocked_clients.end_all_waits();
            }
            if let Some(followed) =
                self.caller.service().follow_keys(&address.shard, std::slice::from_ref(&address.key))
            {
                followed.await;
            }
            match self.serve(&address, &waiters).await {
                KeyCheck::Idle => {
                    fruitless_checks = 0;
                    drop(waiters);
                    notifier.notified().await;
                }
                KeyCheck::Served => fruitless_checks = 0,
                KeyCheck::Fruitless if fruitless_checks < FRUITLESS_CHECKS_MAX => fruitless_checks += 1,
                KeyCheck::Fruitless | KeyCheck::Failed => tokio::time::sleep(RETRY_AFTER).await,
            }
        }
    }

    /// Queues a try for each waiter that the key's local value seems able to serve, and waits for the results.
    async fn serve(&self, address: &Address, waiters: &[Arc<Waiter>]) -> KeyCheck {
        let Ok(value) = self.local_value(address).await else { return KeyCheck::Failed };
        let waits = waiters.iter().map(|waiter| &waiter.pop.wait);
        // Counts what the key has to offer, so that no more tries are queued than are likely to succeed.
        let mut readiness = Readiness::new(self.caller.service(), address, value.as_ref(), waits);
        let (blocked_clients, mut tries) = (&self.shared.blocked_clients, Vec::new());
        for waiter in waiters {
            if !readiness.can_serve(&waiter.pop.wait, &address.key) || !blocked_clients.can_reserve(waiter) {
                continue;
            }
            let source = self.first_source(waiter, address).await;
            let has_blocked = true;
            let queued =
                blocked_clients.reserve_and_queue(waiter, || waiter.context.try_pop(source, &waiter.pop, has_blocked));
            let Some((reserved, result)) = queued else { continue };
            readiness.deduct(&waiter.pop.wait);
            tries.push(async move {
                let result = result.await;
                let has_failed = result.is_err();
                let has_replied = reserved.finish_try(result);
                match (has_replied, has_failed) {
                    (true, _) => KeyCheck::Served,
                    // The waiter stays blocked after a transient error.
                    (false, true) => KeyCheck::Failed,
                    (false, false) => KeyCheck::Fruitless,
                }
            });
        }
        match join_all(tries).await {
            outcomes if outcomes.is_empty() => KeyCheck::Idle,
            outcomes if outcomes.contains(&KeyCheck::Failed) => KeyCheck::Failed,
            outcomes if outcomes.contains(&KeyCheck::Served) => KeyCheck::Served,
            _ => KeyCheck::Fruitless,
        }
    }

    /// The first of the waiter's keys that has an element in the local copy. `ready` is known to have one.
    async fn first_source(&self, waiter: &Waiter, ready: &Address) -> Address {
        let Awaited::Element(kind) = waiter.pop.wait.awaited else { return ready.clone() };
        for address in waiter.sources.iter().take_while(|address| *address != ready) {
            if matches!(self.local_value(address).await, Ok(Some(value)) if value.value_type() == kind) {
                return address.clone();
            }
        }
        ready.clone()
    }

    async fn local_value(&self, address: &Address) -> Result<Option<Value>, ApiError> {
        // Without a copy, this takes a round trip or two.
        let timeout = (!self.caller.service().replicator.is_remote(&address.shard)).then_some(RETRY_AFTER);
        let get = Get { at: address.clone(), consistency: Consistency::Local, timeout };
        Ok(self.caller.service().get(get).await?.map(|row| row.value))
    }
}

/// After a transient error a client blocks as if its keys were empty, and is served by a later try.
fn without_transient_error(result: CommandResult) -> CommandResult {
    result.or_else(|why| if is_transient(&why) { Ok(None) } else { Err(why) })
}

/// The last id of the stream in `value`, or the one before if a read `includes_last`. Anything else counts as an empty stream.
fn start_in_stream(value: Option<Value>, includes_last: bool) -> StreamId {
    // The id is in the key's own row, so no page of a large stream has to be read.
    let decoded = value.filter(Value::is_stream).and_then(|value| RawCollection::without_pages(&value).ok());
    let last_id = Stream::of(decoded.unwrap_or_default()).header().last_id;
    last_id.previous().filter(|_| includes_last).unwrap_or(last_id)
}

/// The outcome of one check of a key, or of one of its tries.
#[derive(PartialEq, Eq)]
enum KeyCheck {
    /// The key has no element that a waiter could take.
    Idle,
    /// At least one waiter got its reply.
    Served,
    /// This node's copy showed an element, but the replicas had none.
    Fruitless,
    /// The key could not be read, or a try met a transient error.
    Failed,
}
