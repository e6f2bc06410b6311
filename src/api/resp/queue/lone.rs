//! An edit that finds no queue for its key is tried once on its connection's task, which spares it the runner.
//!
//! It has the runner's place meanwhile, so later commands queue up behind it. Whatever one conditional write of a light row does not
//! settle is left to a runner, with this edit first in the queue.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};

use super::batch::answer_on;
use super::entries::{EditKind, QueuedEdit};
use super::runner::{COMMAND_STEPS_MAX, KeyRunner, spawn_unless_stopped};
use crate::api::attempts::is_refused;
use crate::api::budget::Budget;
use crate::api::command::{Address, Consistency, Write};
use crate::api::error::ApiError;
use crate::api::pages::PageSupply;
use crate::api::resp::context::{Answered, Context};
use crate::api::resp::operation::Single;
use crate::collections::Form;
use crate::store::update::{Row, Update};

/// The edit on its way. Another task takes it to its end if its connection is killed: the edits behind it are carried out too.
pub(super) struct LoneJob(Fuse<BoxFuture<'static, Result<Answered, ApiError>>>);

impl LoneJob {
    /// For an edit that has [opened](super::KeyQueues::open) its key's queue.
    pub(super) fn new(context: Context, at: Address, growth: usize, edit: Single) -> Self {
        Self(LoneEdit { context, at, pause: None }.carry_out(growth, edit).boxed().fuse())
    }

    pub(super) async fn answer(mut self) -> Result<Answered, ApiError> {
        (&mut self.0).await
    }
}

impl Drop for LoneJob {
    fn drop(&mut self) {
        if !self.0.is_terminated() && !std::thread::panicking() {
            spawn_unless_stopped(std::mem::replace(&mut self.0, Fuse::terminated()));
        }
    }
}

/// Holds the key's place in the table. Dropping it leaves that to a runner, if anything is left to do.
struct LoneEdit {
    context: Context,
    at: Address,
    /// Its round has ended a streak.
    pause: Option<Duration>,
}

impl LoneEdit {
    async fn carry_out(mut self, growth: usize, edit: Single) -> Result<Answered, ApiError> {
        self.context.let_edit_in(&self.at, growth).await?;
        if let Some(answered) = self.try_once(&edit).await? {
            return Ok(answered);
        }
        let (mut queued, answer) = QueuedEdit::new(self.context.clone(), growth, EditKind::Plain(edit));
        queued.is_let_in = true;
        self.context.shared.queues.push_first(&self.at, queued);
        drop(self);
        answer.of_plain_edit().await
    }

    /// None where nothing was written, and a runner has to go on.
    async fn try_once(&mut self, edit: &Single) -> Result<Option<Answered>, ApiError> {
        let (service, queues) = (self.context.guest.service(), &self.context.shared.queues);
        let began = service.monotonic();
        let is_row_known =
            || service.replicator.has_copy(&self.at.shard) && !queues.streaks.lock().of(&self.at, began).is_contended();
        // Edits of one pipeline go into one round.
        if !queues.is_empty(&self.at) || !is_row_known() {
            return Ok(None);
        }
        let Some(_turn) = service.turns.if_free(&self.at) else { return Ok(None) };
        let Some((update, found, answered)) = self.work_out(edit) else { return Ok(None) };
        let write = Write { at: self.at.clone(), update, consistency: Consistency::Quorum, timeout: None };
        let outcome = service.write_weighed(write, Some(found)).await?;
        let (ended, mut streaks) = (service.monotonic(), queues.streaks.lock());
        let streak = streaks.of(&self.at, began);
        if is_refused(&outcome) {
            streak.lost(began, ended);
            return Ok(None);
        }
        self.pause = streak.won(began, ended);
        Ok(Some(answered))
    }

    /// The write that the edit comes to on this node's row, the bytes of that row, and the answer.
    fn work_out(&self, edit: &Single) -> Option<(Update, usize, Answered)> {
        let (Address { shard, key }, guest) = (&self.at, &self.context.guest);
        let row = guest.service().row_at_hand(shard, key);
        let is_due = |row: &Row| {
            row.value.is_paged() && Form::without_pages(&row.value).is_ok_and(|form| form.is_due_for_flush())
        };
        // That takes a transaction, so the runner would work it out again.
        if row.as_ref().is_some_and(is_due) {
            return None;
        }
        let mut scratch = guest.scratch(row.iter().map(|row| (key, row)));
        let found = scratch.peek(key).len();
        let pages = Arc::new(PageSupply::new(Arc::clone(guest.service()), shard.clone()));
        let budget = Budget::of_steps(COMMAND_STEPS_MAX);
        let answered = answer_on(&self.context, &mut scratch, &pages, &budget, |work, reply| {
            edit.apply(key, work, reply).map(|()| true)
        });
        let answered = answered.ok()??;
        Some((scratch.sole_write()?, found, answered))
    }
}

impl Drop for LoneEdit {
    fn drop(&mut self) {
        if let Some(bell) = self.context.shared.queues.close_unless(&self.at, self.pause.is_some()) {
            KeyRunner::spawn_after(self.pause, &self.context, &self.at, bell);
        }
    }
}
