//! A queue for each key that is being edited or waited for on this node.
//!
//! ```text
//!   edits ───────────┐                       ┌─► all of them on one scratch ─► one record ─► answers
//!                    ├─► table ─► runner ─► batch
//!   blocked clients ─┘     ▲
//!                          └─ the feed: the key has changed, through whichever node
//! ```
//!
//! The first edit of a key goes ahead by itself (`lone.rs`). Commands behind it get a *runner*, a task that ends when the queue is empty.
//! What arrives during one round goes into the next, so a hot key takes a round for many commands.
//!
//! A blocking pop first tries its keys in order, as an edit of each. Then it waits in all of their queues, and holds nothing else. A
//! runner serves as many waiters as there are elements, in the record of the push if that came through this node.

mod batch;
mod deference;
mod entries;
mod lone;
mod runner;
mod streak;
mod table;

use std::sync::Arc;

use futures_util::future::Either;

use self::entries::{EditKind, PendingAnswer, QueuedEdit};
use self::lone::LoneJob;
use self::runner::KeyRunner;
pub(super) use self::table::KeyQueues;
use super::context::{Answered, Context};
use super::operation::{BlockingPop, Single};
use crate::api::access::Want;
use crate::api::command::Address;
use crate::api::error::ApiError;
use crate::api::load::is_heavy;
use crate::api::presence::client_hung_up;

/// The most keys that one command waits for. Each takes a round to try, and an alarm of the feed.
const WAITED_KEYS_MAX: usize = 128;

impl Context {
    /// Queues an `edit` that makes the value longer by `growth` bytes at most. It has its place on return, before the future is polled.
    /// With `found`, the size of the key's value, it may go alone: the future then holds the key, and has to be polled at once.
    pub(super) fn edit(
        self,
        at: &Address,
        found: Option<usize>,
        growth: usize,
        edit: Single,
    ) -> impl Future<Output = Result<Answered, ApiError>> + use<> {
        let is_simple = self.span.is_none() && found.is_some_and(|found| !is_heavy(found.max(growth)));
        let placed = self.check_edit(at).map(|()| match is_simple && self.shared.queues.open(at) {
            true => Either::Left(LoneJob::new(self, at.clone(), growth, edit).answer()),
            false => Either::Right(self.enqueue(at, growth, EditKind::Plain(edit)).of_plain_edit()),
        });
        async move { placed?.await }
    }

    fn check_edit(&self, at: &Address) -> Result<(), ApiError> {
        self.check_quorum_writes()?;
        self.guest.check(Want::Write(&at.shard))
    }

    /// Each edit counts as one write of its growth, however large the value is.
    async fn let_edit_in(&self, Address { shard, key }: &Address, growth: usize) -> Result<(), ApiError> {
        let more = (growth > 0).then(|| key.as_str().len().saturating_add(growth) as u64);
        self.guest.let_through(Want::Write(shard), shard, 1, more).await.map(drop)
    }

    fn enqueue(self, at: &Address, growth: usize, kind: EditKind) -> PendingAnswer {
        let (edit, answer) = QueuedEdit::new(self, growth, kind);
        let command = Arc::clone(&edit.command);
        command.context.shared.queues.push(at, edit, |bell| KeyRunner::spawn(&command.context, at, bell));
        answer
    }

    /// Carries out a blocking pop of the connection numbered `client`.
    pub(super) async fn pop(self, pop: Arc<BlockingPop>, client: i64) -> Result<Answered, ApiError> {
        let (began, begun) =
            (self.guest.monotonic(), self.shared.queues.begin_pop(client, self.keyspace.shard.clone()));
        let sources = self.sources(&pop).await?;
        for at in &sources {
            self.check_edit(at)?;
            if let Some(answered) = self.clone().enqueue(at, 0, EditKind::FirstTry(Arc::clone(&pop))).received().await?
            {
                return Ok(answered);
            }
        }
        let start = |at: &Address, bell| KeyRunner::spawn(&self, at, bell);
        let (place, answer) = self.shared.queues.block(&self, &pop, sources, begun.ticket, start)?;
        let time_over = async {
            match pop.wait.timeout {
                Some(timeout) => {
                    tokio::time::sleep(timeout.saturating_sub(self.guest.monotonic().saturating_sub(began))).await;
                }
                None => std::future::pending().await,
            }
        };
        let give_up = async {
            let ended = tokio::select! {
                () = time_over => Ok(None),
                () = self.guest.presence().hung_up() => Err(client_hung_up()),
                answered = begun.unblocker.unblocked(&self) => Ok(answered),
            };
            place.waiter.withdraw(ended).await;
        };
        let mut answer = std::pin::pin!(answer.received());
        let ended = tokio::select! {
            ended = &mut answer => ended,
            () = give_up => answer.await,
        };
        // A pop that was sent behind this one would take an element.
        let is_last = matches!(&ended, Err(why) if *why == client_hung_up());
        let answered = match ended {
            Ok(Some(answered)) => answered,
            Ok(None) => self.answer(|reply| reply.nil_array()),
            Err(why) => self.answer(|reply| reply.failure(&why)),
        };
        Ok(Answered { has_blocked: true, is_last, ..answered })
    }

    /// Where a pop looks for elements, each key once.
    async fn sources(&self, pop: &BlockingPop) -> Result<Vec<Address>, ApiError> {
        let keys = &pop.wait.keys;
        if keys.len() > WAITED_KEYS_MAX {
            let why = format!("a command waits for at most {WAITED_KEYS_MAX} keys; this one names {}", keys.len());
            return Err(ApiError::TooLarge(why));
        }
        if let Some(target) = &pop.wait.target {
            // Refuses a target in another shard.
            self.gather(keys.iter().chain([target]).collect(), false).await?;
        }
        let firsts =
            keys.iter().enumerate().filter(|(place, key)| !keys.iter().take(*place).any(|before| before == *key));
        firsts.map(|(_, key)| self.keyspace.address(key.clone())).collect()
    }
}
