//! A blocking pop that is tried at its shard's home, and waits there as part of this node's standing request (`executor/standing.rs`).

use std::pin::Pin;
use std::sync::Arc;

use super::waiters::BlockedAtHome;
use super::without_transient_error;
use crate::api::access::Permission;
use crate::api::execution::command::Address;
use crate::api::execution::executor::{CommandResult, StandingPop};
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::wait::BlockingPop;
use crate::types::ShardId;

pub(super) struct HomeWait<'a> {
    context: &'a Context,
    pop: &'a Arc<BlockingPop>,
    shard: ShardId,
    /// Set if other clients wait at the home with this very command. The pop's first try is then paid for, but put off.
    joining: Option<StandingPop>,
}

impl<'a> HomeWait<'a> {
    /// `None` unless the pop's keys are all in one shard, and it can wait at that one's home.
    pub(super) fn of(context: &'a Context, pop: &'a Arc<BlockingPop>, sources: &[Address]) -> Option<Self> {
        let (shard, executor) = (&sources.first()?.shard, &context.shared.executor);
        // A copy gets a new entry as soon as a reply of the home would come.
        let may_wait = (!pop.wait.awaited.is_read() || context.caller.service().reads_on_replicas(shard))
            && context.raw_args.is_some()
            && !context.shared.blocked_clients.are_pops_paused()
            && sources.iter().all(|source| source.shard == *shard)
            && executor.home_for_waiting(shard).is_some();
        let mut wait = may_wait.then(|| Self { context, pop, shard: shard.clone(), joining: None })?;
        if executor.has_standing_request(shard) {
            let joins =
                |pop: &StandingPop| executor.has_idle_group(pop) && context.caller.charge_request(&shard.org).is_ok();
            wait.joining = wait.standing_pop().filter(joins);
        }
        Some(wait)
    }

    fn standing_pop(&self) -> Option<StandingPop> {
        let raw_args = self.context.resolved_xread(self.pop).map(Arc::new).or_else(|| self.context.raw_args.clone());
        let context = Context { raw_args, ..self.context.clone() };
        let can_be_undone = self.pop.wait.give_back_command.is_some() || self.pop.wait.awaited.is_read();
        StandingPop::new(context.pop_from_any_command(self.shard.clone(), Arc::clone(self.pop)), can_be_undone)
    }

    /// Tries the pop, unless that is put off.
    pub(super) async fn try_first(&self) -> CommandResult {
        let is_prepaid = false;
        if self.joining.is_some() { Ok(None) } else { self.try_pop(is_prepaid).await }
    }

    /// It counts as a first try whenever it is made, so that no receipt is written for a pop that is likely to find nothing.
    fn try_pop(&self, is_prepaid: bool) -> impl Future<Output = CommandResult> + use<> {
        let command = self.context.clone().pop_from_any_command(self.shard.clone(), Arc::clone(self.pop));
        self.context.shared.executor.submit(if is_prepaid { command.prepaid() } else { command }, None)
    }

    /// `None` if the client has to wait on this node. An element that the home has taken meanwhile wins over the result of `wait_over`.
    pub(super) async fn wait(
        mut self,
        counted: Arc<BlockedAtHome>,
        wait_over: Pin<&mut impl Future<Output = CommandResult>>,
    ) -> Option<CommandResult> {
        let (Context { caller, shared, .. }, has_tried) = (self.context, self.joining.is_none());
        let standing = self.joining.take().or_else(|| self.standing_pop())?;
        let mut waiter = shared.executor.wait_at_home(standing, has_tried, Box::new(counted))?;
        let shard = &self.shard;
        let right = if self.pop.wait.awaited.is_read() { Permission::Read(shard) } else { Permission::Write(shard) };
        let (served, over) = tokio::select! {
            biased;
            served = waiter.served() => (Some(served), None),
            over = wait_over => (None, Some(over)),
            () = shared.blocked_clients.pops_paused() => (None, None),
            // The next try on this node says why.
            () = caller.denied(right) => (None, None),
        };
        waiter.leave();
        let served = match served {
            Some(served) => served,
            None => tokio::select! {
                biased;
                served = waiter.served() => served,
                // In an outage the outcome may take long, and nil could be wrong.
                () = shared.blocked_clients.all_waits_ended() => return Some(Ok(Some(CommandResponse::close_without_reply()))),
            },
        };
        let result = served.or(over);
        // The client has timed out, or has to wait on this node.
        if !has_tried && matches!(result, None | Some(Ok(None))) && !shared.blocked_clients.are_pops_paused() {
            let tried = without_transient_error(waiter.try_at_last(|| self.try_pop(!has_tried)).await);
            return Some(tried).filter(|tried| !matches!(tried, Ok(None))).or(result);
        }
        result
    }
}
