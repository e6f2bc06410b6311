//! Blocking pops, such as `BLPOP`. A pop first tries its keys in order. If all are empty, it waits in the queue of each key as a
//! *waiter*, and holds nothing else.
//!
//! If a batch on this node leaves an element in a key, it serves the key's waiters in the same write. For elements that arrive in any
//! other way, a task watches each key, and queues one *try* (a non-blocking attempt of the pop) for each element that it sees. Blocked
//! readers of streams wait in the same queues, and are served by that task.
//!
//! `executor.blocked`, here often `table`, holds all waiters of this node (`waiters.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{Either, join_all};
use tokio::sync::Notify;

use super::command::{CommandResult, QueuedCommand, ended_early};
use super::readiness::Readiness;
use super::runner::{spawn_unless_stopped, submit};
use super::waiters::{Waiter, is_transient};
use crate::api::access::Want;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{Address, Consistency, Get};
use crate::api::listening::presence::client_hung_up;
use crate::api::resp::context::{Answered, Context};
use crate::api::resp::operation::{Awaited, BlockingPop, Program, WAITED_KEYS_MAX};
use crate::api::resp::workers::is_outage;
use crate::collections::stream::Stream;
use crate::collections::{Collection as _, Form};
use crate::replication::register::OnLoss;
use crate::store::transaction::{SMALL_KEYS_MAX, Transaction};
use crate::types::{ShardId, Value};

/// Up to this many keys are tried one by one. If there are more, the keys that seem empty are first read together.
const TRIED_KEYS_MAX: usize = 4;
/// How long to wait before the next try, after this node has failed to serve the waiters.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// This many consecutive checks whose tries have found nothing count as a failure.
const FRUITLESS_CHECKS_MAX: u32 = 8;

impl Context {
    /// Carries out a blocking pop of the connection numbered `client`.
    pub(in crate::api::resp) async fn pop(self, pop: Arc<BlockingPop>, client: i64) -> Result<Answered, ApiError> {
        // If the client has left by the time an element is taken, the command `put_back` returns the element to its key.
        let put_back = pop.wait.put_back;
        let answered = self.take_or_wait(pop, client).await?;
        let Some(command) = put_back.filter(|_| answered.error.is_none() && self.caller.presence().has_left()) else {
            return Ok(answered);
        };
        if let Err(why) = Box::pin(self.give_back(command, &answered.out)).await {
            tracing::warn!(%why, "an element that was popped for a client that has left could not be put back");
            // Reply with the element: a TCP client that has only closed its sending side would still receive it.
            return if why.row().written == Written::No { Ok(answered) } else { Err(why) };
        }
        Ok(Answered { has_blocked: true, is_last: true, ..self.answer(|reply| reply.failure(&client_hung_up())) })
    }

    /// Tries the keys once. If all are empty, waits until the client is served, times out, hangs up or is unblocked, or the node stops.
    async fn take_or_wait(&self, pop: Arc<BlockingPop>, client: i64) -> Result<Answered, ApiError> {
        let table = &self.shared.executor.blocked;
        // `begun` registers the pop: it has its ticket for the queues, and the handle by which the client can be unblocked.
        let (began, begun) = (self.caller.monotonic(), table.begin_pop(client, self.keyspace.shard.clone()));
        // Step 1: check rights. `XREAD` only reads; every other blocking command writes.
        let sources = self.sources(&pop)?;
        if pop.wait.awaited.is_read() {
            sources.iter().try_for_each(|at| self.caller.check(Want::Read(&at.shard)))?;
            Box::pin(self.begin_read(&pop)).await?;
        } else {
            sources.iter().try_for_each(|at| self.check_edit(at))?;
        }
        // Step 2: try without blocking. After a transient error the client blocks too, and is served by a later try.
        match self.try_in_order(&pop, &sources).await {
            Ok(Some(answered)) => return Ok(answered),
            Err(why) if !is_transient(&why) => return Err(why),
            _ => {}
        }
        // Step 3: join the queue of each key. Dropping the guard that `block` returns leaves the queues.
        let watch = |at: &Address, notifier| spawn_unless_stopped(self.clone().watch_key(at.clone(), notifier));
        let (guard, mut answer) = table.block(self, &pop, sources, begun.ticket, watch)?;
        let time_over = async {
            match pop.wait.timeout {
                Some(timeout) => {
                    tokio::time::sleep(timeout.saturating_sub(self.caller.monotonic().saturating_sub(began))).await;
                }
                None => std::future::pending().await,
            }
        };
        // Step 4: wait. Giving up also goes through the `answer` channel, and only once no try is in progress. So exactly one result
        // arrives, and an element that a try has taken is never dropped.
        let give_up = async {
            let ended = tokio::select! {
                () = time_over => Ok(None),
                () = self.caller.presence().hung_up() => Err(client_hung_up()),
                () = table.dismissed() => Ok(Some(no_answer())),
                answered = begun.unblocker.unblocked(self) => Ok(answered),
            };
            guard.waiter.withdraw(ended).await;
        };
        let ended = tokio::select! {
            ended = &mut answer => ended,
            () = give_up => answer.await,
        };
        let ended = ended.unwrap_or_else(|_| Err(ended_early()));
        // If the client has hung up, end the connection (`is_last`). Otherwise a pop pipelined after this one would take an element.
        let is_last = matches!(&ended, Err(why) if *why == client_hung_up());
        let answered = match ended {
            Ok(Some(answered)) => answered,
            Ok(None) => self.answer(|reply| reply.nil_array()),
            Err(why) => self.answer(|reply| reply.failure(&why)),
        };
        Ok(Answered { has_blocked: true, is_last: is_last || answered.is_last, ..answered })
    }

    /// Reads the streams of an `XREAD` at its connection's consistency, and resolves each `$` to the stream's current last id. The read
    /// brings this node's copy up to date, so later tries read only that copy. They need no majority, and so none of them outlasts the
    /// command's timeout.
    async fn begin_read(&self, pop: &BlockingPop) -> Result<(), ApiError> {
        let Awaited::EntryAfter(ids) = &pop.wait.awaited else { return Ok(()) };
        let mut consistency = self.consistency;
        for (key, id) in pop.wait.keys.iter().zip(&**ids) {
            let at = self.keyspace.address(key.clone())?;
            // An id that is not set yet stands for `$`. With an explicit id and local reads, there is nothing to do.
            if id.get().is_some() && consistency == Consistency::Local {
                continue;
            }
            let value = match self.shared.get(&self.caller, Get { at: at.clone(), consistency, timeout: None }).await {
                Err(why) if is_outage(&why) => {
                    consistency = Consistency::Local;
                    self.local_value(&at).await?
                }
                row => row?.map(|row| row.value),
            };
            let form = value.filter(Value::is_stream).and_then(|value| Form::without_pages(&value).ok());
            id.get_or_init(|| Stream::of(form.unwrap_or_default()).header().last_id);
        }
        Ok(())
    }

    /// Tries the pop once. A try that may write is queued in the executor before this function returns. `has_blocked` is false for
    /// the first tries, before the client waits.
    fn try_at(
        &self,
        source: Address,
        pop: &Arc<BlockingPop>,
        has_blocked: bool,
    ) -> impl Future<Output = CommandResult> + use<> {
        if pop.wait.awaited.is_read() {
            return Either::Left(Box::pin(
                Self { consistency: Consistency::Local, ..self.clone() }.try_to_read(Arc::clone(pop)),
            ));
        }
        Either::Right(submit(&QueuedCommand::pop(self.clone(), source, Arc::clone(pop), has_blocked), None))
    }

    /// Tries a blocking read of streams, which writes nothing and so needs no latch. `None` if there is no new entry.
    async fn try_to_read(self, pop: Arc<BlockingPop>) -> CommandResult {
        let (keys, has_found) = (pop.wait.keys.clone(), Arc::new(AtomicBool::new(false)));
        let noted = Arc::clone(&has_found);
        let program: Program =
            Box::new(move |work, reply| (pop.program)(work, reply).map(|found| noted.store(found, Ordering::Relaxed)));
        let answered = self.query(keys, program).await?;
        Ok(has_found.load(Ordering::Relaxed).then_some(answered))
    }

    /// Tries each key once, until one has an element.
    async fn try_in_order(&self, pop: &Arc<BlockingPop>, sources: &[Address]) -> CommandResult {
        let (executor, service) = (&self.shared.executor, self.caller.service());
        // The key is empty in the local copy, and no batch is using it.
        let is_quiet = |at: &Address| self.caller.value_bytes(at) == Some(0) && !executor.is_in_use(at, service);
        // A single try covers all the streams.
        let sources = if pop.wait.awaited.is_of_streams() { sources.get(..1).unwrap_or_default() } else { sources };
        let mut rest = sources;
        // Pops are withheld, and take nothing, once the node is about to stop.
        while let Some(first) = rest.first().filter(|_| !executor.blocked.is_withheld()) {
            // `quiet` counts the next keys that are empty in the local copy and not in use. One quorum read can rule them all out.
            let many = rest.iter().take(if sources.len() > TRIED_KEYS_MAX { SMALL_KEYS_MAX } else { 0 });
            let quiet = many.take_while(|at| at.shard == first.shard && is_quiet(at)).count();
            let (run, behind) = rest.split_at(quiet.max(1));
            rest = behind;
            if quiet > 1 && self.has_no_values(&first.shard, run).await? {
                continue;
            }
            for at in run {
                if let Some(answered) = self.try_at(at.clone(), pop, false).await? {
                    return Ok(Some(answered));
                }
            }
        }
        Ok(None)
    }

    /// Whether all these keys are absent. Asks a majority about all of them in one round.
    async fn has_no_values(&self, shard: &ShardId, keys: &[Address]) -> Result<bool, ApiError> {
        let read = Transaction::read(keys.iter().map(|at| at.key.clone()));
        let service = self.caller.admit_transaction(shard, &read).await?;
        match Box::pin(service.transact_on_loss(shard, read, None, OnLoss::Return)).await {
            Ok(found) => Ok(found.outcomes.iter().all(|outcome| outcome.before.is_none())),
            Err(why) if is_outage(&why) => Err(why),
            // Other nodes are writing the keys, or their values are large.
            Err(_) => Ok(false),
        }
    }

    /// The keys from which a pop may take elements, without duplicates.
    fn sources(&self, pop: &BlockingPop) -> Result<Vec<Address>, ApiError> {
        let keys = &pop.wait.keys;
        if keys.len() > WAITED_KEYS_MAX {
            let why = format!("a command waits for at most {WAITED_KEYS_MAX} keys; this one names {}", keys.len());
            return Err(ApiError::TooLarge(why));
        }
        if pop.wait.target.is_some() || pop.wait.awaited.is_of_streams() {
            // Refuses keys of several shards.
            self.gather(keys.iter().chain(&pop.wait.target).collect(), false)?;
        }
        let mut seen = BTreeSet::new();
        keys.iter().filter(|key| seen.insert(*key)).map(|key| self.keyspace.address(key.clone())).collect()
    }

    /// Serves a key's waiters for as long as there are any. This context only gives access to the service: each try runs with the
    /// rights of its own waiter.
    async fn watch_key(self, at: Address, notifier: Arc<Notify>) {
        let mut fruitless = 0;
        while let Some(waiters) = self.shared.executor.blocked.waiters_or_close(&at) {
            if self.caller.is_draining() {
                self.shared.executor.blocked.dismiss();
            }
            match self.serve(&at, &waiters).await {
                KeyCheck::Idle => {
                    fruitless = 0;
                    drop(waiters);
                    notifier.notified().await;
                }
                KeyCheck::Served => fruitless = 0,
                KeyCheck::Fruitless if fruitless < FRUITLESS_CHECKS_MAX => fruitless += 1,
                KeyCheck::Fruitless | KeyCheck::Failed => tokio::time::sleep(RETRY_AFTER).await,
            }
        }
    }

    /// Queues a try for each waiter that the key's local value seems able to serve, and waits for the results.
    async fn serve(&self, at: &Address, waiters: &[Arc<Waiter>]) -> KeyCheck {
        let Ok(value) = self.local_value(at).await else { return KeyCheck::Failed };
        let waits = waiters.iter().map(|waiter| &waiter.pop.wait);
        // Counts what the key has to offer, so that no more tries are queued than are likely to succeed.
        let mut ready = Readiness::new(self.caller.service(), at, value.as_ref(), waits);
        let (table, mut tries) = (&self.shared.executor.blocked, Vec::new());
        for waiter in waiters {
            if !ready.serves(&waiter.pop.wait, &at.key) || !table.is_free(waiter) {
                continue;
            }
            let source = self.first_source(waiter, at).await;
            let queued = table.reserve_and(waiter, || waiter.context.try_at(source, &waiter.pop, true));
            let Some((reserved, result)) = queued else { continue };
            ready.take(&waiter.pop.wait);
            tries.push(async move {
                let result = result.await;
                (result.is_err(), reserved.end_try(result))
            });
        }
        // Each try yields whether it has failed, and whether its waiter got a reply.
        match join_all(tries).await {
            ended if ended.is_empty() => KeyCheck::Idle,
            // A try has failed and left its waiter blocked: a transient error.
            ended if ended.contains(&(true, false)) => KeyCheck::Failed,
            ended if ended.iter().any(|(_, is_answered)| *is_answered) => KeyCheck::Served,
            _ => KeyCheck::Fruitless,
        }
    }

    /// The first of the waiter's keys that has an element in the local copy. `ready` is known to have one.
    async fn first_source(&self, waiter: &Waiter, ready: &Address) -> Address {
        let Awaited::Element(kind) = waiter.pop.wait.awaited else { return ready.clone() };
        for at in waiter.sources.iter().take_while(|at| *at != ready) {
            if matches!(self.local_value(at).await, Ok(Some(value)) if value.value_type() == kind) {
                return at.clone();
            }
        }
        ready.clone()
    }

    async fn local_value(&self, at: &Address) -> Result<Option<Value>, ApiError> {
        let get = Get { at: at.clone(), consistency: Consistency::Local, timeout: Some(RETRY_AFTER) };
        Ok(self.caller.service().get(get).await?.map(|row| row.value))
    }
}

/// Closes the connection without a reply, as Redis does when it stops. Workers reconnect after that, whereas an error would end them.
fn no_answer() -> Answered {
    Answered { is_last: true, ..Answered::default() }
}

/// The outcome of one check of a key.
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
