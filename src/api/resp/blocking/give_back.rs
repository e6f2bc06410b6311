//! Puts back the elements that a blocking pop has taken, if its client has left in the meantime. This happens because clients time out
//! while their node waits for a majority.

use std::sync::Arc;

use super::undo::undo_command;
use crate::api::error::{ApiError, Written};
use crate::api::execution::executor::QueuedCommand;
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
        let context = Context { caller, raw_args: Some(args), ..self.clone() };
        Some(context.command_on_key(self.keyspace.address(key).ok()?, single_key_op))
    }

    /// Returns the pop's `response` if its client is still there.
    pub(super) async fn reply_or_give_back(
        &self,
        pop: &BlockingPop,
        response: CommandResponse,
    ) -> Result<CommandResponse, ApiError> {
        let is_unwanted = pop.wait.give_back_command.is_some()
            && response.error.is_none()
            && self.caller.client_probe().is_disconnected();
        if !is_unwanted {
            return Ok(response);
        }
        if let Some(putting_back) =
            self.undo_of(pop, &response.encoded_reply).map(|undo| self.shared.executor.put_back(undo))
            && let Err(why) = putting_back.await
        {
            // If it is certainly not back, reply with it: a TCP client that has only closed its sending side would still receive it.
            let is_still_popped = why.row().written == Written::No;
            return if is_still_popped { Ok(response) } else { Err(why) };
        }
        Ok(CommandResponse::close_without_reply())
    }
}
