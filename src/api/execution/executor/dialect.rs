//! What the executor needs of the dialect whose commands it runs, beyond the commands themselves.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::command::{CommandResult, QueuedCommand};
use super::forwarded_batch::{ForwardedCommand, ForwardedWork, UnpackError};
use super::response::CommandResponse;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::remote::messages::{ReadAnswer, ReadRequest};
use crate::types::{Org, ShardId, ValueType};

pub(in crate::api) trait DialectHooks: Send + Sync {
    /// Rebuilds a command that another node has forwarded.
    fn unpack(
        self: Arc<Self>,
        command: ForwardedCommand,
        shard: &ShardId,
        caller: &Caller,
    ) -> Result<QueuedCommand, UnpackError>;

    /// What puts back the elements in a pop's encoded `reply`. `None` if it is no pop, or has removed none.
    fn undoing(&self, pop: &ForwardedWork, reply: &[u8]) -> Option<ForwardedWork>;

    /// Runs the reads of a node without a copy.
    fn read_for_peer(
        self: Arc<Self>,
        caller: Caller,
        shard: ShardId,
        request: ReadRequest,
    ) -> BoxFuture<'static, ReadAnswer>;

    /// Keeps the text of a script that forwarded commands name. False if it is refused.
    fn load_script(&self, org: &Org, text: Bytes) -> bool;

    fn error_reply(&self, why: &ApiError) -> CommandResponse;

    fn has_blocked_clients(&self) -> bool;

    /// Reserves the client that has waited longest for one of these keys, whose values have the given types. Returns its pop too.
    fn reserve_blocked(&self, ready: &[(Address, ValueType)]) -> Option<(Box<dyn BlockedPop>, QueuedCommand)>;
}

/// The exclusive right to reply to a blocked client. If it is dropped unused, the client keeps waiting.
pub(in crate::api) trait BlockedPop: Send + Sync {
    fn finish(self: Box<Self>, result: CommandResult);
}
