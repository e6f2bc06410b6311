//! Puts back the elements that a blocking pop has taken, if its client has left in the meantime. This happens because clients time out
//! while their node waits for a majority.

use std::sync::Arc;

use super::undo::undo_command;
use crate::api::error::ApiError;
use crate::api::execution::executor::CommandKind;
use crate::api::resp::context::Context;
use crate::api::resp::queued::RedisWork;
use crate::api::resp::reparse::parse_request;
use crate::api::resp::request::Request;

impl Context {
    /// Puts back the elements in `reply`, the pop's encoded reply. Does nothing if it has none. `command` is the name and the options of
    /// the command that adds them where they were taken from, such as `LPUSH` or `ZADD NX`.
    pub(super) async fn give_back(&self, command: &str, reply: &[u8]) -> Result<(), ApiError> {
        let Some(words) = undo_command(command, reply) else { return Ok(()) };
        let Ok(Request::OnKey(key, single_key_op)) = parse_request(&words, &self.caller) else { return Ok(()) };
        // `for_undoing` gives a caller that may act although its client has left, and that is not charged for it.
        let context = Context { caller: self.caller.for_undoing(), raw_args: Some(Arc::new(words)), ..self.clone() };
        // The elements only take the space that the pop has freed, so no quota may refuse them.
        let (kind, work) = (CommandKind::Edit { growth: None }, RedisWork::OnKey(single_key_op));
        let address = self.keyspace.address(key)?;
        // The command need not wait for its connection's other commands.
        let sequence = None;
        let response = self
            .shared
            .executor
            .submit(context.command(address.shard, vec![address.key], kind, work), sequence)
            .await?;
        match response.and_then(|response| response.error) {
            Some(_) => Err(ApiError::Invalid("the key has another type now".to_owned())),
            None => Ok(()),
        }
    }
}
