//! The commands of one round, worked out one after the other on one scratch.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::entries::{EditCommand, EditKind, QueueResult, ReservedWaiter, Waiter};
use crate::api::access::Want;
use crate::api::budget::{Budget, ITEM_STEPS, Stop};
use crate::api::command::Address;
use crate::api::guest::Guest;
use crate::api::pages::PageSupply;
use crate::api::presence::{client_hung_up, client_left};
use crate::api::resp::context::{Answered, Context};
use crate::api::resp::operation::{BlockingPop, Workspace};
use crate::api::resp::reply::Reply;
use crate::api::scratch::Scratch;
use crate::types::Key;

/// No further command joins a round after so much work, so that a long queue does not use up the time of its first command.
const WORK_MAX: Duration = Duration::from_millis(20);

pub(super) struct EditBatch {
    pub(super) at: Address,
    /// Where all commands of this round move elements to. Others wait for a round of their own, and so never share this key's fate.
    pub(super) target: Option<Key>,
    pub(super) rows: Scratch,
    pub(super) pages: Arc<PageSupply>,
    pub(super) edits: Vec<Arc<EditCommand>>,
    pub(super) waiters: Vec<Arc<Waiter>>,
    /// For the time.
    pub(super) guest: Guest,
}

/// What a batch comes to, once its scratch has taken effect.
pub(super) struct WorkedBatch {
    pub(super) scratch: Scratch,
    /// Of the first so many edits.
    pub(super) results: Vec<QueueResult>,
    pub(super) served: Vec<(ReservedWaiter, QueueResult)>,
}

impl EditBatch {
    pub(super) fn work_out(&self, budget: &Budget) -> Result<WorkedBatch, Stop> {
        let mut worked = WorkedBatch { scratch: self.rows.clone(), results: Vec::new(), served: Vec::new() };
        let (mut waiters, mut edits) = (self.waiters.iter().collect::<VecDeque<_>>(), self.edits.iter());
        let until = self.guest.monotonic() + WORK_MAX;
        loop {
            let (kind, scratch) = (worked.scratch.peek_kind(&self.at.key), &mut worked.scratch);
            // Waiters came before the edits that are left.
            let first = kind.and_then(|kind| waiters.iter().position(|waiter| waiter.pop.wait.kind == kind));
            if let Some(waiter) = first.and_then(|first| waiters.remove(first)) {
                let Some(reserved) = waiter.reserve() else { continue };
                if waiter.pop.wait.target != self.target {
                    break;
                }
                let result = match waiter.context.guest.presence().has_hung_up() {
                    true => Err(client_hung_up()),
                    false => self.pop(&waiter.context, &waiter.pop, scratch, budget)?,
                };
                worked.served.push((reserved, result));
            } else if let Some(edit) = edits.next() {
                let result = match &edit.kind {
                    EditKind::FirstTry(_) if edit.context.guest.presence().has_left() => Ok(Err(client_left())),
                    EditKind::FirstTry(pop) => self.pop(&edit.context, pop, scratch, budget),
                    EditKind::Plain(single) => run(&edit.context, scratch, &self.pages, budget, |work, reply| {
                        single.apply(&self.at.key, work, reply).map(|()| true)
                    }),
                };
                match result {
                    // It may have to wait for a place. Those before it need not.
                    Err(Stop::NeedsTime) if !worked.results.is_empty() || !worked.served.is_empty() => break,
                    result => worked.results.push(result?),
                }
            } else {
                break;
            }
            if self.guest.monotonic() >= until {
                break;
            }
        }
        Ok(worked)
    }

    /// Runs a pop as if its other keys were empty.
    fn pop(
        &self,
        context: &Context,
        pop: &BlockingPop,
        scratch: &mut Scratch,
        budget: &Budget,
    ) -> Result<QueueResult, Stop> {
        // A token may have been taken back meanwhile.
        if let Err(why) = context.guest.check(Want::Write(&self.at.shard)) {
            return Ok(Err(why));
        }
        let result = run(context, scratch, &self.pages, budget, &pop.program)?;
        scratch.retain(|key| *key == self.at.key || Some(key) == self.target.as_ref());
        Ok(result)
    }
}

/// Runs one command, which tells whether it has an answer. One that fails leaves the scratch as it was.
fn run(
    context: &Context,
    scratch: &mut Scratch,
    pages: &Arc<PageSupply>,
    budget: &Budget,
    program: impl FnOnce(&mut Workspace<'_>, &mut Reply<'_>) -> Result<bool, Stop>,
) -> Result<QueueResult, Stop> {
    let before = scratch.clone();
    answer_on(context, scratch, pages, budget, program).map(Ok).or_else(|stop| {
        *scratch = before;
        if let Stop::Failed(why) = stop { Ok(Err(why)) } else { Err(stop) }
    })
}

/// Runs one command. The scratch is of no more use where it stops.
pub(super) fn answer_on(
    context: &Context,
    scratch: &mut Scratch,
    pages: &Arc<PageSupply>,
    budget: &Budget,
    program: impl FnOnce(&mut Workspace<'_>, &mut Reply<'_>) -> Result<bool, Stop>,
) -> Result<Option<Answered>, Stop> {
    budget.pay(ITEM_STEPS)?;
    let (mut share, mut has_answer) = (context.guest.answer_share(&context.keyspace.shard.org), false);
    let answered = Answered::unless_stopped(context.version, |reply| {
        has_answer =
            Workspace::new(scratch, budget, &context.keyspace, pages, None).command(|work| program(work, reply))?;
        // Before anything is written.
        Ok(share.resize(reply.bytes())?)
    })?;
    Ok(has_answer.then_some(Answered { share: Some(share), ..answered }))
}
