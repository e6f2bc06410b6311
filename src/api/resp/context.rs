//! The part of a connection's state that an asynchronous command takes along, and the reply that the command returns.

use std::sync::Arc;

use bytes::BytesMut;
use outrigger_log::IsUnwanted;

use super::Shared;
use super::inline::OwnedArgs;
use super::keyspace::Keyspace;
use super::reply::{Reply, Version};
use super::tracking::OwnWrites;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{Budget, Deadline, Stop};
use crate::api::error::ApiError;
use crate::api::execution::command::{Consistency, ReadConsistency};
pub(super) use crate::api::execution::executor::CommandResponse;
use crate::store::update::Row;
use crate::traces::SpanParent;
use crate::types::{Key, ShardId};

/// A snapshot of the connection's state, taken when the command was read.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) caller: Caller,
    pub(super) keyspace: Keyspace,
    /// The consistency of the connection's reads.
    pub(super) read_consistency: ReadConsistency,
    /// The consistency of the connection's writes.
    pub(super) write_consistency: Consistency,
    /// RESP2 or RESP3.
    pub(super) version: Version,
    /// The state that all connections share.
    pub(super) shared: Arc<Shared>,
    /// The id of the connection, or 0 if it is on another node.
    pub(super) client_id: i64,
    /// The parent span for work that another task does for a traced command.
    pub(super) span: Option<SpanParent>,
    /// The command as the client sent it, if it may have to be forwarded to another node.
    pub(super) raw_args: Option<Arc<OwnedArgs>>,
    /// The tracked keys of a script or transaction that has not waited for a replica to follow them.
    pub(super) unfollowed_keys: Option<Arc<[Key]>>,
    /// Set if the connection tracks keys with `NOLOOP`.
    pub(super) own_writes: Option<Arc<OwnWrites>>,
    /// See `taking.rs`.
    pub(super) takes: bool,
    /// Set for a pop that is undone if its client has gone.
    pub(super) is_unwanted: Option<IsUnwanted>,
}

impl CommandResponse {
    pub(super) fn new(version: Version, write: impl FnOnce(&mut Reply<'_>)) -> Self {
        let mut out = BytesMut::new();
        let mut reply = Reply::new(&mut out, version);
        write(&mut reply);
        Self { error: reply.error_label(), is_own_error: reply.has_own_error(), encoded_reply: out, ..Self::default() }
    }

    /// Ends a blocked client's connection as Redis does. Workers reconnect or end quietly after that, whereas they would raise an error.
    pub(super) fn close_without_reply() -> Self {
        Self { has_blocked: true, closes_connection: true, ..Self::default() }
    }

    /// Like `new`, for a computation that may stop. Its partial reply is then dropped.
    pub(super) fn try_new(
        version: Version,
        write: impl FnOnce(&mut Reply<'_>) -> Result<(), Stop>,
    ) -> Result<Self, Stop> {
        let mut ended = Ok(());
        let response = Self::new(version, |reply| ended = write(reply));
        ended.map(|()| response)
    }
}

impl Context {
    /// A context for commands that come from another node.
    pub(super) fn without_connection(caller: Caller, shared: Arc<Shared>) -> Self {
        Self {
            caller,
            keyspace: Keyspace::before_login(),
            read_consistency: ReadConsistency::Quorum,
            write_consistency: Consistency::Quorum,
            version: Version::Resp2,
            shared,
            client_id: 0,
            span: None,
            raw_args: None,
            unfollowed_keys: None,
            own_writes: None,
            takes: false,
            is_unwanted: None,
        }
    }

    pub(super) fn read_consistency_of(&self, shard: &ShardId) -> ReadConsistency {
        self.caller.read_consistency(shard, self.read_consistency)
    }

    pub(super) fn answer(&self, write: impl FnOnce(&mut Reply<'_>)) -> CommandResponse {
        CommandResponse::new(self.version, write)
    }

    pub(super) async fn get(&self, key: Key) -> Result<Option<Row>, ApiError> {
        self.get_at(self.keyspace.address(key)?).await
    }

    /// Tries `work` on this task. If it takes more than `steps_max` steps, each about a nanosecond of CPU time, it is started again outside
    /// the async worker threads.
    pub(super) async fn compute<T: Send + 'static>(
        &self,
        steps_max: usize,
        deadline: &Deadline,
        work: impl Fn(&Budget) -> Result<T, Stop> + Send + 'static,
    ) -> Result<T, Stop> {
        match work(&Budget::of_steps(steps_max)) {
            Err(Stop::BudgetExhausted) => {}
            ended => return ended,
        }
        // Boxed, so that the futures of small commands stay small.
        Box::pin(self.caller.compute(&self.keyspace.shard.org, deadline, work)).await
    }

    /// Runs the computation of a read. A read blocks no key, so it gets the longest timeout that a request may ask for.
    pub(super) async fn compute_read<T: Send + 'static>(
        &self,
        steps_max: usize,
        work: impl Fn(&Budget) -> Result<T, Stop> + Send + 'static,
    ) -> Result<T, ApiError> {
        let deadline = self.caller.deadline(self.caller.config().timeout_max);
        self.compute(steps_max, &deadline, work).await.map_err(|stop| stop.error("the command", deadline.timeout))
    }
}
