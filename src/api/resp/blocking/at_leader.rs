//! A blocking pop on the Raft log. It is one request, which waits in the leader's memory until a write serves it.

use std::pin::pin;
use std::sync::Arc;

use super::waiters::is_transient;
use crate::api::access::Permission;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::engine::{Engine, not_on_log};
use crate::api::execution::executor::CommandResult;
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::wait::BlockingPop;

impl Context {
    /// An element that the leader has taken meanwhile wins over the result of `wait_over`.
    pub(super) async fn wait_at_leader(
        &self,
        engine: &Engine,
        pop: &Arc<BlockingPop>,
        sources: &[Address],
        wait_over: impl Future<Output = CommandResult>,
    ) -> Result<CommandResponse, ApiError> {
        let shard =
            sources.first().map(|first| &first.shard).filter(|shard| sources.iter().all(|at| at.shard == **shard));
        let shard = shard.ok_or_else(|| ApiError::NotSupported(not_on_log("a wait for keys of several namespaces")))?;
        let raw_args = self.resolved_xread(pop).map(Arc::new).or_else(|| self.raw_args.clone());
        let command = Self { raw_args, ..self.clone() }.pop_from_any_command(shard.clone(), Arc::clone(pop));
        match command.admit_to_forward().await {
            Err(ApiError::SlowClient(_)) => return Ok(CommandResponse::close_without_reply()),
            // Workers exit on an error.
            Err(why) if !is_transient(&why) => return Err(why),
            _ => {}
        }
        let right = if pop.wait.awaited.is_read() { Permission::Read(shard) } else { Permission::Write(shard) };
        let (blocked_clients, mut wait_over, mut over) = (&self.shared.blocked_clients, pin!(wait_over), None);
        while over.is_none() && !blocked_clients.are_pops_paused() {
            self.caller.check(right)?;
            let leaves = async {
                tokio::select! {
                    biased;
                    result = &mut wait_over => over = Some(result),
                    () = blocked_clients.pops_paused() => {}
                    () = self.caller.denied(right) => {}
                }
            };
            let served = tokio::select! {
                biased;
                served = engine.wait(&command, leaves) => served?,
                // In an outage the outcome may take long, and nil could be wrong.
                () = blocked_clients.all_waits_ended() => Some(CommandResponse::close_without_reply()),
            };
            if let Some(response) = served {
                return Ok(response);
            }
        }
        Ok(self.response_after_wait(match over {
            Some(result) => result,
            None => wait_over.await,
        }))
    }
}
