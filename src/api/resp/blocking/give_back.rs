//! Puts back the elements that a pop has taken, if its client has left in the meantime. This happens because clients time out
//! while their node waits for a majority.

use std::sync::Arc;

use super::undo::{undo_command, undo_of_pop};
use crate::api::error::{ApiError, Written};
use crate::api::execution::executor::QueuedCommand;
use crate::api::listening::presence::client_disconnected;
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::inline::OwnedArgs;
use crate::api::resp::reparse::parse_request;
use crate::api::resp::request::Request;
use crate::api::resp::wait::BlockingPop;

impl Context {
    /// The command that puts back the elements in the pop's encoded `reply`. `None` if the pop has removed none.
    pub(in crate::api::resp) fn undo_of(&self, pop: &BlockingPop, reply: &[u8]) -> Option<QueuedCommand> {
        self.undoing_command(Arc::new(undo_command(pop.wait.give_back_command?, reply)?))
    }

    /// The same from its arguments. Its caller may act although the client has left, and is neither charged nor refused by a quota.
    pub(in crate::api::resp) fn undoing_command(&self, args: Arc<OwnedArgs>) -> Option<QueuedCommand> {
        let caller = self.caller.for_undoing();
        let Ok(Request::OnKey(key, single_key_op)) = parse_request(&args, &caller) else { return None };
        let context = Context { caller, raw_args: Some(args), takes: true, is_unwanted: None, ..self.clone() };
        Some(context.command_on_key(self.keyspace.address(key).ok()?, single_key_op))
    }

    /// Whether this node has to undo the pop. On the log, the leader has done so.
    fn must_give_back(&self) -> bool {
        self.caller.service().engine.get().is_none()
            && self.is_unwanted.as_ref().is_some_and(|is_unwanted| is_unwanted())
    }

    /// Returns the pop's `response` if its client is still there.
    pub(super) async fn reply_or_give_back(
        &self,
        pop: &BlockingPop,
        response: CommandResponse,
    ) -> Result<CommandResponse, ApiError> {
        if response.error.is_some() || !self.must_give_back() {
            return Ok(response);
        }
        let still_popped = match self.undo_of(pop, &response.encoded_reply) {
            Some(undo) => self.give_back(undo, response).await?,
            None => None,
        };
        Ok(still_popped.unwrap_or_else(CommandResponse::close_without_reply))
    }

    /// Awaits a non-blocking pop, and undoes it if it is unwanted by then.
    pub(in crate::api::resp) async fn give_back_if_late(
        self,
        pop: impl Future<Output = Result<CommandResponse, ApiError>>,
    ) -> Result<CommandResponse, ApiError> {
        let response = pop.await?;
        let args = self.raw_args.as_ref().filter(|_| self.must_give_back());
        let undo =
            args.and_then(|args| self.undoing_command(Arc::new(undo_of_pop(args.args(), &response.encoded_reply)?)));
        let Some(undo) = undo else { return Ok(response) };
        Box::pin(self.give_back(undo, response)).await?.ok_or_else(client_disconnected)
    }

    /// Returns the pop's `response` if its elements are certainly not back: a TCP client that has only closed its sending side would
    /// still receive it.
    async fn give_back(
        &self,
        undo: QueuedCommand,
        response: CommandResponse,
    ) -> Result<Option<CommandResponse>, ApiError> {
        match self.shared.executor.put_back(undo).await {
            Ok(()) => Ok(None),
            Err(why) if why.row().written == Written::No => Ok(Some(response)),
            Err(why) => Err(why),
        }
    }
}
