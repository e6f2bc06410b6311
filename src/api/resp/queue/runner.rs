//! The task that empties one key's queue, round by round.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::{MappedMutexGuard, MutexGuard};
use tokio::sync::Notify;

use super::batch::{EditBatch, WorkedBatch};
use super::deference::Deference;
use super::entries::{QueuedEdit, ReservedWaiter, Waiter};
use super::streak::Streak;
use crate::api::access::Want;
use crate::api::attempts::{Attempts, Settled};
use crate::api::budget::{ITEM_STEPS, SLICE_STEPS, SMALL_STEPS_MAX, Stop};
use crate::api::command::{Address, Consistency, Get};
use crate::api::error::{ApiError, Written};
use crate::api::guest::Guest;
use crate::api::resp::context::Context;
use crate::traces::{self, SpanParent};
use crate::types::{Key, Kind};

/// The most edits of one round.
const BATCH_EDITS_MAX: usize = 1_024;
/// The most work for each command that is done on this task. Many runners work side by side.
pub(super) const COMMAND_STEPS_MAX: usize = SMALL_STEPS_MAX + ITEM_STEPS;
/// How long waiters are left alone after this node could not serve them.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How soon to look again whether the first waiter is still to be served from another key.
const EARLIER_KEY_PAUSE: Duration = Duration::from_millis(10);
/// So many fruitless rounds without a rest count as a failure.
const FRUITLESS_ROUNDS_MAX: u32 = 8;

pub(super) struct KeyRunner {
    /// Of the command that started it: the way to the service. Rights are those of each command.
    context: Context,
    at: Address,
    bell: Arc<Notify>,
    /// Those that the gate has let through.
    edits: VecDeque<QueuedEdit>,
    waiters: Vec<Arc<Waiter>>,
    /// Its last round has answered several edits, whose clients are likely to be back at once.
    is_hot: bool,
    deference: Deference,
    /// For how long the element that was just seen is left to other nodes, or to other keys.
    deferred_for: Option<Duration>,
    /// Rounds in a row that have answered no command, as the look at this node's copy had seen something else.
    fruitless: u32,
    /// When to look after the waiters again, where that has failed.
    retry_at: Option<Duration>,
}

/// The command that a round is begun for. Others join it.
struct RoundOpener {
    guest: Guest,
    target: Option<Key>,
    is_waiter: bool,
}

impl KeyRunner {
    pub(super) fn spawn(context: &Context, at: &Address, bell: Arc<Notify>) {
        Self::spawn_after(None, context, at, bell);
    }

    /// It leaves the key to other nodes for a `pause` first.
    pub(super) fn spawn_after(pause: Option<Duration>, context: &Context, at: &Address, bell: Arc<Notify>) {
        let mut runner = Self {
            context: context.clone(),
            at: at.clone(),
            bell,
            edits: VecDeque::new(),
            waiters: Vec::new(),
            is_hot: false,
            deference: Deference::default(),
            deferred_for: None,
            fruitless: 0,
            retry_at: None,
        };
        spawn_unless_stopped(async move {
            stand_back(pause).await;
            // A bug in one command must not leave its key without a runner.
            while AssertUnwindSafe(runner.run()).catch_unwind().await.is_err() {
                runner.edits.clear();
                runner.retry_later();
            }
        });
    }

    fn now(&self) -> Duration {
        self.context.guest.monotonic()
    }

    fn streak(&self, now: Duration) -> MappedMutexGuard<'_, Streak> {
        MutexGuard::map(self.context.shared.queues.streaks.lock(), |streaks| streaks.of(&self.at, now))
    }

    async fn run(&mut self) {
        loop {
            self.take_in().await;
            if let Some(opener) = self.opener().await {
                stand_back(Box::pin(self.round(opener)).await).await;
                tokio::task::consume_budget().await;
            } else if self.waiters.is_empty() {
                if std::mem::take(&mut self.is_hot) {
                    let pause = self.streak(self.now()).pause();
                    let _ = tokio::time::timeout(pause, self.bell.notified()).await;
                } else if self.context.shared.queues.close_unless(&self.at, false).is_none() {
                    return;
                }
            } else if let Some(pause) = self.deferred_for.take().or(self.retry_at.map(|_| RETRY_AFTER)) {
                let _ = tokio::time::timeout(pause, self.bell.notified()).await;
            } else {
                self.fruitless = 0;
                self.bell.notified().await;
            }
        }
    }

    /// Takes over what has come.
    async fn take_in(&mut self) {
        let (edits, waiters) = self.context.shared.queues.take(&self.at);
        self.waiters = waiters;
        for edit in edits {
            let context = &edit.command.context;
            match if edit.is_let_in { Ok(()) } else { context.let_edit_in(&self.at, edit.growth).await } {
                Ok(()) => self.edits.push_back(edit),
                Err(why) => edit.end(Err(why)),
            }
        }
    }

    async fn opener(&mut self) -> Option<RoundOpener> {
        if !self.waiters.is_empty()
            && let Some(opener) = Box::pin(self.ready_waiter()).await
        {
            return Some(opener);
        }
        self.refuse_overdue(self.context.guest.config().timeout_max);
        let first = self.edits.front()?;
        let (guest, target) = (first.command.context.guest.clone(), first.target().cloned());
        Some(RoundOpener { guest, target, is_waiter: false })
    }

    /// The first waiter for which this node's copy has an element.
    async fn ready_waiter(&mut self) -> Option<RoundOpener> {
        let (service, now) = (self.context.guest.service(), self.now());
        if let Err(why) = service.check_not_draining() {
            self.waiters.iter().filter_map(Waiter::reserve).for_each(|waiter| waiter.end(Err(why.clone())));
            return None;
        }
        self.retry_at.take_if(|at| *at <= now);
        if self.retry_at.is_some() {
            return None;
        }
        let found = service.get(local_get(self.at.clone())).await;
        let Some(row) = found.inspect_err(|_| self.retry_later()).ok()? else {
            self.deference.saw_no_element();
            return None;
        };
        // Edits come after the waiters, and are not held up for them.
        if self.edits.is_empty() {
            self.deferred_for = match self.has_earlier_key(row.value.kind()).await {
                true => Some(EARLIER_KEY_PAUSE),
                false => self.deference.saw_element(now, rand::random()),
            };
            if self.deferred_for.is_some() {
                return None;
            }
        }
        for waiter in self.waiters.iter().filter(|waiter| waiter.pop.wait.kind == row.value.kind()) {
            let (Some(reserved), guest) = (waiter.reserve(), &waiter.context.guest) else { continue };
            match guest.check(Want::Write(&self.at.shard)) {
                Ok(()) => {
                    let (guest, target) = (guest.clone(), waiter.pop.wait.target.clone());
                    return Some(RoundOpener { guest, target, is_waiter: true });
                }
                Err(why) => reserved.end(Err(why)),
            }
        }
        None
    }

    /// Whether the first waiter for this `kind` names a key before this one that has an element too.
    ///
    /// Runners cannot wait for each other in a circle: the oldest waiter is the first at all of its keys.
    async fn has_earlier_key(&self, kind: Kind) -> bool {
        let Some(first) = self.waiters.iter().find(|waiter| waiter.pop.wait.kind == kind) else { return false };
        for key in first.pop.wait.keys.iter().take_while(|key| **key != self.at.key) {
            let Ok(at) = first.context.keyspace.address(key.clone()) else { continue };
            let found = self.context.guest.service().get(local_get(at)).await;
            if matches!(found, Ok(Some(row)) if row.value.kind() == kind) {
                return true;
            }
        }
        false
    }

    /// Answers some commands. Returns the pause to make before the next round.
    async fn round(&mut self, opener: RoundOpener) -> Option<Duration> {
        let (target, opened, mut has_lost) = (opener.target.as_ref(), self.now(), false);
        let mut attempts = match self.begin(&opener).await {
            Ok(attempts) => attempts,
            Err(why) => return self.fail(self.joining(target).count(), Vec::new(), &why),
        };
        // How many edits had come when the replicas were last asked.
        let mut asked_for = usize::MAX;
        loop {
            self.take_in().await;
            let (began, span) = (self.now(), self.span_of_round(target));
            let WorkedBatch { scratch, mut results, served } = match self.work_out(&opener, &attempts).await {
                Ok(worked) => worked,
                Err(stop) => {
                    // Only the first edit asks for time.
                    let concerned = if stop == Stop::NeedsTime { 1 } else { usize::MAX };
                    match Box::pin(attempts.provide("the command", stop)).await {
                        Ok(true) => asked_for = self.edits.len(),
                        Ok(false) => {}
                        Err(why) => return self.fail(self.joining(target).take(concerned).count(), Vec::new(), &why),
                    }
                    continue;
                }
            };
            if !scratch.writes() {
                // They are answered from what the replicas told. That may be older than a write which ended before a later edit came.
                results.truncate(asked_for);
            }
            asked_for = self.edits.len();
            let settled = traces::within(span, pin!(attempts.settle(&scratch))).await;
            match settled {
                Ok(Settled::Done) => {}
                Ok(Settled::Again | Settled::Overtaken) => {
                    self.streak(began).lost(began, self.now());
                    has_lost = true;
                    continue;
                }
                Err(why) => {
                    if opener.is_waiter {
                        self.deference.lost(self.now().saturating_sub(opened));
                    }
                    return self.fail(results.len(), served.into_iter().map(|(waiter, _)| waiter).collect(), &why);
                }
            }
            if !served.is_empty() {
                self.deference.won();
            } else if opener.is_waiter && has_lost {
                self.deference.lost(self.now().saturating_sub(opened));
            }
            self.fruitless = if results.is_empty() && served.is_empty() { self.fruitless + 1 } else { 0 };
            if self.fruitless >= FRUITLESS_ROUNDS_MAX {
                self.retry_later();
            }
            self.is_hot = results.len() > 1;
            served.into_iter().for_each(|(waiter, result)| waiter.end(result));
            self.edits.drain(..results.len()).zip(results).for_each(|(edit, result)| edit.end(result));
            return if scratch.is_written(&self.at.key) { self.streak(began).won(began, self.now()) } else { None };
        }
    }

    async fn begin<'a>(&self, opener: &'a RoundOpener) -> Result<Attempts<'a>, ApiError> {
        let Some(target) = &opener.target else {
            let growth = self.joining(None).map(|edit| edit.growth).fold(0, usize::saturating_add);
            return opener.guest.attempts_to_edit(self.at.clone(), growth).await;
        };
        let keys = BTreeSet::from([self.at.key.clone(), target.clone()]).into_iter().collect();
        opener.guest.attempts(self.at.shard.clone(), keys, BTreeMap::new()).await
    }

    /// The edits of a round that moves elements to `target`, or nowhere.
    fn joining(&self, target: Option<&Key>) -> impl Iterator<Item = &QueuedEdit> {
        self.edits.iter().take(BATCH_EDITS_MAX).take_while(move |edit| edit.target() == target)
    }

    /// Ends the waits of the joining edits that are traced. The round appears in the trace of each.
    fn span_of_round(&mut self, target: Option<&Key>) -> Option<SpanParent> {
        self.context.guest.tracer()?;
        let joining = self.joining(target).count();
        self.edits.iter_mut().take(joining).for_each(|edit| edit.waiting = None);
        SpanParent::of_all(self.joining(target).filter_map(|edit| edit.command.context.span.as_ref()))
    }

    async fn work_out(&self, opener: &RoundOpener, attempts: &Attempts<'_>) -> Result<WorkedBatch, Stop> {
        let batch = EditBatch {
            at: self.at.clone(),
            target: opener.target.clone(),
            rows: attempts.scratch(),
            pages: attempts.pages(),
            edits: self.joining(opener.target.as_ref()).map(|edit| Arc::clone(&edit.command)).collect(),
            // Edits do not wait behind waiters that cannot be served just now.
            waiters: if self.retry_at.is_none() { self.waiters.clone() } else { Vec::new() },
            guest: opener.guest.clone(),
        };
        let steps_max = ((batch.edits.len() + batch.waiters.len()) * COMMAND_STEPS_MAX).min(SLICE_STEPS);
        self.context.compute(steps_max, &attempts.deadline, move |budget| batch.work_out(budget)).await
    }

    /// Ends the first `count` edits, and the waiters that the round would have served. No pause follows.
    fn fail(&mut self, count: usize, served: Vec<ReservedWaiter>, why: &ApiError) -> Option<Duration> {
        self.edits.drain(..count).for_each(|edit| edit.end(Err(why.clone())));
        if !is_passing(why) {
            served.into_iter().for_each(|waiter| waiter.end(Err(why.clone())));
        }
        self.refuse_overdue(self.context.guest.timeout(None));
        self.retry_later();
        None
    }

    fn retry_later(&mut self) {
        self.retry_at = (!self.waiters.is_empty()).then(|| self.now() + RETRY_AFTER);
    }

    fn refuse_overdue(&mut self, patience: Duration) {
        let now = self.now();
        while let Some(edit) = self.edits.pop_front_if(|edit| now >= edit.since + patience) {
            edit.end(Err(Stop::Waited.error("the command", patience)));
        }
    }
}

/// May be called from a `Drop` while the runtime shuts down. `tokio::spawn` would then drop the task with the thread's context borrowed.
pub(super) fn spawn_unless_stopped(task: impl Future<Output: Send> + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(task);
    }
}

async fn stand_back(pause: Option<Duration>) {
    if let Some(pause) = pause {
        // At random, so that nodes do not fall into a rhythm that leaves one out.
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.5))).await;
    }
}

fn local_get(at: Address) -> Get {
    Get { at, consistency: Consistency::Local, timeout: Some(RETRY_AFTER) }
}

/// Whether nothing was taken, and the next round may succeed. Blocked clients wait on then: many workers end at an error.
fn is_passing(why: &ApiError) -> bool {
    matches!(why, ApiError::Busy(_) | ApiError::RateLimited(_) | ApiError::NoQuorum(_) | ApiError::Timeout(Written::No))
}
