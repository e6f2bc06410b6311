//! The log as the store's replicator. Every shard counts as remote, since only the leader knows that its rows are current.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrigger_log::{Command, Failure};
use serde::de::DeserializeOwned;

use super::messages::{KeyVersions, LeaderCommand, decode_reply, encode};
use super::queries::LeaderQuery;
use super::{Engine, not_on_log};
use crate::api::error::{ApiError, Written};
use crate::replication::{Decision, Proposal, Replicator};
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Outcome, Row, Update};
use crate::store::{Error, Rejection, Subscriber};
use crate::types::{Key, ShardId};

impl Engine {
    /// The keys' versions at one moment. A stale one can only make a transaction fail.
    pub(in crate::api) async fn versions(&self, shard: ShardId, keys: Vec<Key>) -> Result<KeyVersions, ApiError> {
        self.run(LeaderCommand::Versions(shard, keys)).await.map_err(|error| match error {
            Error::Timeout => ApiError::Timeout(Written::No),
            error => ApiError::from_store(error, Written::No),
        })
    }

    /// Deletes all keys of the shard at one moment, and returns their number.
    pub(in crate::api) async fn flush(&self, shard: ShardId) -> Result<u64, ApiError> {
        self.run(LeaderCommand::Flush(shard)).await.map_err(|error| ApiError::from_store(error, Written::Unknown))
    }

    pub(in crate::api) async fn collect(&self, shard: ShardId, keys: Vec<Key>) -> Result<usize, Error> {
        self.run(LeaderCommand::Collect(shard, keys)).await
    }

    pub(super) async fn read_at_leader(
        &self,
        shard: ShardId,
        key: Key,
        timeout: Duration,
    ) -> Result<Option<Row>, Error> {
        Ok(self.run_within::<Outcome>(LeaderCommand::Update(shard, key, Update::read()), Some(timeout)).await?.after)
    }

    /// Returns whether its conditions have held.
    pub(super) async fn write_if(&self, shard: ShardId, transaction: Transaction) -> Result<bool, Error> {
        Ok(self.run::<TransactionOutcome>(LeaderCommand::Transaction(shard, transaction)).await?.succeeded)
    }

    async fn run<T: DeserializeOwned>(&self, command: LeaderCommand) -> Result<T, Error> {
        self.run_within(command, None).await
    }

    async fn run_within<T: DeserializeOwned>(
        &self,
        command: LeaderCommand,
        timeout: Option<Duration>,
    ) -> Result<T, Error> {
        let is_quorum_read = false;
        match self.decide(command, is_quorum_read, timeout).await {
            Decision::Accept(outcome) => Ok(outcome),
            Decision::Reject(why) => Err(why.into()),
            Decision::Timeout => Err(Error::Timeout),
        }
    }

    async fn decide<T: DeserializeOwned>(
        &self,
        command: LeaderCommand,
        is_quorum_read: bool,
        timeout: Option<Duration>,
    ) -> Decision<T> {
        let packed = Command { body: encode(&command), is_quorum_read, ..Command::default() };
        let is_read = { command }.is_read();
        let reply =
            self.origin.submit(packed, None, timeout.unwrap_or(self.timeout_default)).reply(Duration::ZERO).await;
        let reply = reply.map_err(|failure| if is_read { self.failure_of_read(failure) } else { failure });
        match reply.map(|reply| decode_reply(&reply)) {
            Ok(Ok(Ok(outcome))) => Decision::Accept(outcome),
            Ok(Ok(Err(rejection))) => Decision::Reject(rejection),
            Err(why @ Failure::NoLeader) => Decision::Reject(Rejection::NoQuorum(why.to_string())),
            Err(why @ (Failure::Late | Failure::NoRoom)) => Decision::Reject(Rejection::Busy(why.to_string())),
            Err(Failure::Unknown) | Ok(Err(_)) => Decision::Timeout,
        }
    }
}

fn no_copy() -> Rejection {
    Rejection::Refused(not_on_log("a copy of a shard"))
}

#[async_trait]
impl Replicator for Engine {
    async fn propose(&self, Proposal { shard, key, update, timeout }: Proposal) -> Decision {
        let is_read = update.is_read();
        self.decide(LeaderCommand::Update(shard, key, update), is_read, timeout).await
    }

    async fn transact(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
    ) -> Decision<TransactionOutcome> {
        let is_read = transaction.is_read();
        self.decide(LeaderCommand::Transaction(shard.clone(), transaction), is_read, timeout).await
    }

    /// The store gets its frames from the log's state machine.
    fn subscribe(&self, _: Arc<dyn Subscriber>) {}

    fn is_durable(&self) -> bool {
        true
    }

    /// The leader waits for its own store instead.
    fn checks_overload(&self) -> bool {
        true
    }

    fn has_copy(&self, _: &ShardId) -> bool {
        false
    }

    fn is_remote(&self, _: &ShardId) -> bool {
        true
    }

    fn is_behind(&self) -> bool {
        true
    }

    fn holds_every_shard(&self) -> bool {
        false
    }

    async fn fetch_copy(&self, _: &ShardId) -> Result<(), Rejection> {
        Err(no_copy())
    }

    async fn catch_up(&self, _: &ShardId) -> Result<(), Rejection> {
        Err(no_copy())
    }

    async fn shards(&self) -> Result<Vec<ShardId>, Rejection> {
        Ok(self.ask(&LeaderQuery::Shards).await?.0)
    }

    async fn close(&self) {}
}
