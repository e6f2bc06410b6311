//! What stands in a key's queue: edits, and clients that are blocked.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Notify, OwnedMutexGuard, oneshot};

use crate::api::error::{ApiError, Written};
use crate::api::resp::context::{Answered, Context};
use crate::api::resp::operation::{BlockingPop, Single};
use crate::traces::TraceSpan;
use crate::types::{Key, ShardId};

/// How a queued command has ended. None where a pop has found nothing.
pub(super) type QueueResult = Result<Option<Answered>, ApiError>;

type AnswerSender = oneshot::Sender<QueueResult>;

pub(super) struct PendingAnswer(oneshot::Receiver<QueueResult>);

impl PendingAnswer {
    pub(super) async fn received(self) -> QueueResult {
        let lost =
            |_| ApiError::Internal { detail: "the key's queue ended early".to_owned(), written: Written::Unknown };
        self.0.await.map_err(lost)?
    }

    /// Only a pop can find nothing to answer.
    pub(super) async fn of_plain_edit(self) -> Result<Answered, ApiError> {
        Ok(self.received().await?.unwrap_or_default())
    }
}

pub(super) enum EditKind {
    Plain(Single),
    /// Of a blocking pop, on one of its keys.
    FirstTry(Arc<BlockingPop>),
}

/// The part of an edit that is worked out, maybe on another thread.
pub(super) struct EditCommand {
    pub(super) context: Context,
    pub(super) kind: EditKind,
}

pub(super) struct QueuedEdit {
    pub(super) command: Arc<EditCommand>,
    pub(super) growth: usize,
    /// Its org's limits have counted it.
    pub(super) is_let_in: bool,
    /// By the monotonic clock.
    pub(super) since: Duration,
    /// Until a round takes it up.
    pub(super) waiting: Option<TraceSpan>,
    answer: AnswerSender,
}

impl QueuedEdit {
    pub(super) fn new(context: Context, growth: usize, kind: EditKind) -> (Self, PendingAnswer) {
        let ((answer, pending), since) = (oneshot::channel(), context.guest.monotonic());
        let waiting = context.span.as_ref().map(|span| span.child("wait for key"));
        let command = Arc::new(EditCommand { context, kind });
        (Self { command, growth, is_let_in: false, since, waiting, answer }, PendingAnswer(pending))
    }

    /// The key that it moves an element to.
    pub(super) fn target(&self) -> Option<&Key> {
        match &self.command.kind {
            EditKind::Plain(_) => None,
            EditKind::FirstTry(pop) => pop.wait.target.as_ref(),
        }
    }

    pub(super) fn end(self, result: QueueResult) {
        // A client that has gone needs no answer.
        let _ = self.answer.send(result);
    }
}

/// A blocked client. It stands in the queues of all its keys, and one of them serves it.
pub(super) struct Waiter {
    pub(super) context: Context,
    pub(super) pop: Arc<BlockingPop>,
    /// Locked while a round may be taking an element for it. None once it is answered.
    answer: Arc<Mutex<Option<AnswerSender>>>,
    /// Of its keys' runners.
    bells: Vec<Arc<Notify>>,
}

impl Waiter {
    pub(super) fn new(context: Context, pop: Arc<BlockingPop>, bells: Vec<Arc<Notify>>) -> (Arc<Self>, PendingAnswer) {
        let (answer, pending) = oneshot::channel();
        let answer = Arc::new(Mutex::new(Some(answer)));
        (Arc::new(Self { context, pop, answer, bells }), PendingAnswer(pending))
    }

    /// Reserves it for one round. None where it has its answer, or the runner of another key has reserved it.
    pub(super) fn reserve(self: &Arc<Self>) -> Option<ReservedWaiter> {
        let answer = Arc::clone(&self.answer).try_lock_owned().ok()?;
        let is_waiting = answer.as_ref().is_some_and(|answer| !answer.is_closed());
        is_waiting.then(|| ReservedWaiter { answer: Some(answer), waiter: Arc::clone(self) })
    }

    /// Ends it with `result`, unless a round that is under way serves it: an element that was taken must not be dropped.
    pub(super) async fn withdraw(&self, result: QueueResult) {
        if let Some(answer) = self.answer.lock().await.take() {
            let _ = answer.send(result);
        }
    }
}

/// What `CLIENT UNBLOCK` ends a pop with. It is kept for a pop that is still trying its keys.
pub(super) struct Unblocker {
    pub(super) shard: ShardId,
    time_out: Notify,
    fail: Notify,
}

impl Unblocker {
    pub(super) fn new(shard: ShardId) -> Self {
        Self { shard, time_out: Notify::new(), fail: Notify::new() }
    }

    pub(super) fn unblock(&self, is_error: bool) {
        if is_error { &self.fail } else { &self.time_out }.notify_one();
    }

    /// Waits for [`Unblocker::unblock`], and returns the error to answer, if one was asked for.
    pub(super) async fn unblocked(&self, context: &Context) -> Option<Answered> {
        tokio::select! {
            () = self.time_out.notified() => None,
            () = self.fail.notified() => Some(context.answer(|reply| reply.error("UNBLOCKED client unblocked via CLIENT UNBLOCK"))),
        }
    }
}

/// The sole right to answer a waiter. Dropping it lets the waiter wait on.
pub(super) struct ReservedWaiter {
    answer: Option<OwnedMutexGuard<Option<AnswerSender>>>,
    waiter: Arc<Waiter>,
}

impl ReservedWaiter {
    pub(super) fn end(mut self, result: QueueResult) {
        if let Some(answer) = self.answer.take().and_then(|mut answer| answer.take()) {
            let _ = answer.send(result);
        }
    }
}

impl Drop for ReservedWaiter {
    fn drop(&mut self) {
        // Unlocked first. The runners of its other keys may have passed it over meanwhile.
        if self.answer.take().is_some() {
            self.waiter.bells.iter().for_each(|bell| bell.notify_one());
        }
    }
}
