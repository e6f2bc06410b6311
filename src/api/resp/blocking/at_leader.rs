//! A blocking pop on the Raft log. It is one request, which waits in the leader's memory until a write serves it.
//! One on keys of several namespaces waits on its own node instead, and tries again when they change.

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, OptionFuture};
use tokio_util::sync::CancellationToken;

use super::waiters::is_transient;
use crate::api::access::Permission;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::engine::Engine;
use crate::api::execution::executor::{CommandResult, missing_outcome_error, spawn_unless_stopped};
use crate::api::listening::presence::client_disconnected;
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::wait::BlockingPop;

/// A pop that has not ended.
struct SpawnedOnDrop(Option<BoxFuture<'static, Result<CommandResponse, ApiError>>>);

impl Drop for SpawnedOnDrop {
    fn drop(&mut self) {
        if let Some(popping) = self.0.take().filter(|_| !std::thread::panicking()) {
            spawn_unless_stopped(popping);
        }
    }
}

impl Context {
    /// Like [`Self::pop`]. It outlasts a connection that is killed, because the leader may still serve it. Until then it runs on
    /// that connection's task, so that nothing comes between the last look at the client and the reply.
    pub(super) async fn pop_at_leader(
        mut self,
        engine: Arc<Engine>,
        pop: Arc<BlockingPop>,
        client: i64,
    ) -> Result<CommandResponse, ApiError> {
        let killed = CancellationToken::new();
        let kills_on_drop = killed.clone().drop_guard();
        if let Some(has_left) = self.is_unwanted.take() {
            let killed = killed.clone();
            self.is_unwanted = Some(Arc::new(move || killed.is_cancelled() || has_left()));
        }
        let popping = async move {
            let started_at = self.caller.monotonic();
            let registration = self.shared.blocked_clients.begin_pop(client, self.keyspace.shard.clone());
            let sources = self.prepare_pop(&pop).await?;
            let _counted = registration.count_as_blocked_at_home(&pop, &sources);
            let wait_over = killed.run_until_cancelled(self.end_of_wait(&pop, &registration, started_at));
            let wait_over = wait_over.map(|result| result.unwrap_or_else(|| Err(client_disconnected())));
            self.wait_at_leader(&engine, &pop, &sources, wait_over).await
        };
        let mut popping = SpawnedOnDrop(Some(popping.boxed()));
        // It is dropped first, so the pop is unwanted before another task polls it.
        let _kills_on_drop = kills_on_drop;
        let response = OptionFuture::from(popping.0.as_mut()).await;
        popping.0 = None;
        response.unwrap_or_else(|| Err(missing_outcome_error()))
    }

    /// An element that the leader has taken meanwhile wins over the result of `wait_over`.
    async fn wait_at_leader(
        &self,
        engine: &Engine,
        pop: &Arc<BlockingPop>,
        sources: &[Address],
        wait_over: impl Future<Output = CommandResult>,
    ) -> Result<CommandResponse, ApiError> {
        let shard = &sources.first().ok_or_else(missing_outcome_error)?.shard;
        let raw_args = self.resolved_xread(pop).map(Arc::new).or_else(|| self.raw_args.clone());
        let mut command = Self { raw_args, ..self.clone() }.pop_from_any_command(shard.clone(), Arc::clone(pop));
        command.is_beside_worker = self.outage_wait(shard).is_some();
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
