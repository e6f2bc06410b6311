//! What a command that waits has of its connection, and the reply that it hands back.

use std::sync::Arc;

use bytes::BytesMut;

use super::Shared;
use super::executor::DraftedTransaction;
use super::inline::LineWords;
use super::keyspace::Keyspace;
use super::reply::{Reply, Version};
use crate::api::access::caller::Guest;
use crate::api::admission::budget::{Budget, Deadline, Stop};
use crate::api::admission::pool::Share;
use crate::api::error::ApiError;
use crate::api::execution::command::Consistency;
use crate::store::update::Row;
use crate::traces::SpanParent;
use crate::types::Key;

/// What a job needs of its connection, as it was when the command was read.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) guest: Guest,
    pub(super) keyspace: Keyspace,
    pub(super) consistency: Consistency,
    /// Of its writes.
    pub(super) writes: Consistency,
    pub(super) version: Version,
    pub(super) shared: Arc<Shared>,
    /// For work that another task does for a command that is traced.
    pub(super) span: Option<SpanParent>,
    /// The command as it was sent, if it may have to be shipped to another node.
    pub(super) words: Option<Arc<LineWords>>,
}

/// A finished reply.
#[derive(Default)]
pub(super) struct Answered {
    pub(super) out: BytesMut,
    /// The label of the error that it is.
    pub(super) error: Option<&'static str>,
    /// Its part of the room for answers, where it may be large.
    pub(super) share: Option<Share>,
    /// The database in which a transaction leaves its connection.
    pub(super) selects: Option<u8>,
    /// It has waited for an element, so its time says nothing of this node.
    pub(super) has_blocked: bool,
    /// No later command of its connection is carried out.
    pub(super) is_last: bool,
    /// In place of `out`, for a transaction of another dialect.
    pub(super) transaction: Option<Box<DraftedTransaction>>,
}

impl Answered {
    pub(super) fn new(version: Version, write: impl FnOnce(&mut Reply<'_>)) -> Self {
        let mut out = BytesMut::new();
        let mut reply = Reply::new(&mut out, version);
        write(&mut reply);
        Self { error: reply.error_label(), out, ..Self::default() }
    }

    pub(super) fn unless_stopped(
        version: Version,
        write: impl FnOnce(&mut Reply<'_>) -> Result<(), Stop>,
    ) -> Result<Self, Stop> {
        let mut ended = Ok(());
        let answered = Self::new(version, |reply| ended = write(reply));
        ended.map(|()| answered)
    }
}

impl Context {
    /// For what comes from another node, or in another dialect.
    pub(super) fn without_connection(guest: Guest, shared: Arc<Shared>) -> Self {
        Self {
            guest,
            keyspace: Keyspace::before_login(),
            consistency: Consistency::Quorum,
            writes: Consistency::Quorum,
            version: Version::Resp2,
            shared,
            span: None,
            words: None,
        }
    }

    pub(super) fn answer(&self, write: impl FnOnce(&mut Reply<'_>)) -> Answered {
        Answered::new(self.version, write)
    }

    pub(super) async fn get(&self, key: Key) -> Result<Option<Row>, ApiError> {
        self.get_at(self.keyspace.address(key)?).await
    }

    /// Tries `work` on this task. Where it takes more than `steps_max`, it is begun anew beside the threads that serve.
    pub(super) async fn compute<T: Send + 'static>(
        &self,
        steps_max: usize,
        deadline: &Deadline,
        work: impl Fn(&Budget) -> Result<T, Stop> + Send + 'static,
    ) -> Result<T, Stop> {
        match work(&Budget::of_steps(steps_max)) {
            Err(Stop::Spent) => {}
            ended => return ended,
        }
        // Boxed, so that the futures of small commands stay small.
        Box::pin(self.guest.compute(&self.keyspace.shard.org, deadline, work)).await
    }

    /// Computes for a read. That holds up no key, so it has the longest time that a request may ask for.
    pub(super) async fn compute_read<T: Send + 'static>(
        &self,
        steps_max: usize,
        work: impl Fn(&Budget) -> Result<T, Stop> + Send + 'static,
    ) -> Result<T, ApiError> {
        let deadline = self.guest.deadline(self.guest.config().timeout_max);
        self.compute(steps_max, &deadline, work).await.map_err(|stop| stop.error("the command", deadline.within))
    }
}
