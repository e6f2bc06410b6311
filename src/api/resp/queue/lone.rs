//! An edit that finds no queue for its key is tried once on its connection's task, which spares it the runner.
//!
//! It has the runner's place meanwhile, so later commands queue up behind it. Whatever one conditional write of a light row does not
//! settle is left to a runner, with this edit first in the queue.

use std::sync::Arc;
use std::time::Duration;

use super::batch::answer_on;
use super::entries::{EditKind, QueuedEdit};
use super::runner::{COMMAND_STEPS_MAX, KeyRunner};
use crate::api::attempts::is_refused;
use crate::api::budget::Budget;
use crate::api::command::{Address, Consistency, Write};
use crate::api::error::ApiError;
use crate::api::load::is_heavy;
use crate::api::pages::PageSupply;
use crate::api::resp::context::{Answered, Context};
use crate::api::resp::operation::Single;
use crate::store::update::Update;

/// Holds the key's place in the table. Dropping it leaves that to a runner, if anything is left to do.
pub(super) struct LoneEdit {
    context: Context,
    at: Address,
    /// Its round has ended a streak.
    pause: Option<Duration>,
}

impl LoneEdit {
    /// Takes the key's place for an edit that leaves a value of about `bytes`. Hands the context back where the edit has to queue.
    pub(super) fn claim(context: Context, at: &Address, bytes: Option<usize>) -> Result<Self, Context> {
        let is_simple = context.span.is_none() && !bytes.is_none_or(is_heavy);
        if is_simple && context.shared.queues.open(at) {
            Ok(Self { context, at: at.clone(), pause: None })
        } else {
            Err(context)
        }
    }

    pub(super) async fn carry_out(mut self, growth: usize, edit: Single) -> Result<Answered, ApiError> {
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
        // Edits of one pipeline go into one round.
        if !queues.is_empty(&self.at) || queues.streaks.of(&self.at).is_contended() {
            return Ok(None);
        }
        let Some(_turn) = service.turns.if_free(&self.at) else { return Ok(None) };
        let Some((update, found, answered)) = self.work_out(edit) else { return Ok(None) };
        let write = Write { at: self.at.clone(), update, consistency: Consistency::Quorum, timeout: None };
        let began = service.monotonic();
        let outcome = service.write_weighed(write, Some(found)).await?;
        let (ended, mut streak) = (service.monotonic(), queues.streaks.of(&self.at));
        if is_refused(&outcome) {
            streak.lost(ended);
            return Ok(None);
        }
        self.pause = streak.won(began, ended);
        Ok(Some(answered))
    }

    /// The write that the edit comes to on this node's row, the bytes of that row, and the answer.
    fn work_out(&self, edit: &Single) -> Option<(Update, usize, Answered)> {
        let (Address { shard, key }, guest) = (&self.at, &self.context.guest);
        let row = guest.service().row_at_hand(shard, key);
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
