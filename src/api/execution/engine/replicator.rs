//! The log as the store's replicator.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use outrigger_log::{Command, Failure, GroupId};
use serde::de::DeserializeOwned;

use super::messages::{KeyVersions, LeaderCommand, decode_reply, encode};
use super::queries::LeaderQuery;
use super::{Engine, LogGroup};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Address;
use crate::replication::register::FreshReads;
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
        let earlier = self.outbox.earlier_writes(&shard, None::<&[Key]>, self.timeout_default);
        self.wait_for_local_writes(&shard, earlier)
            .await
            .map_err(|why| ApiError::from_store(why.into(), Written::No))?;
        self.run(LeaderCommand::Flush(shard)).await.map_err(|error| ApiError::from_store(error, Written::Unknown))
    }

    pub(in crate::api) async fn collect(&self, shard: ShardId, keys: Vec<Key>) -> Result<usize, Error> {
        self.run(LeaderCommand::Collect(shard, keys)).await
    }

    pub(super) async fn read_at_leader(
        &self,
        Address { shard, key }: Address,
        is_fresh_read: bool,
        timeout: Duration,
    ) -> Result<Option<Row>, Error> {
        let (command, options) =
            (LeaderCommand::Update(shard, key, Update::read()), Command { is_fresh_read, ..Command::default() });
        Ok(self.run_within::<Outcome>(command, options, Some(timeout)).await?.after)
    }

    /// Returns whether its conditions have held.
    pub(super) async fn write_if(&self, shard: ShardId, transaction: Transaction) -> Result<bool, Error> {
        Ok(self.run::<TransactionOutcome>(LeaderCommand::Transaction(shard, transaction)).await?.succeeded)
    }

    pub(super) async fn run<T: DeserializeOwned>(&self, command: LeaderCommand) -> Result<T, Error> {
        self.run_within(command, Command::default(), None).await
    }

    async fn run_within<T: DeserializeOwned>(
        &self,
        command: LeaderCommand,
        options: Command,
        timeout: Option<Duration>,
    ) -> Result<T, Error> {
        match self.decide(command, options, timeout).await {
            Decision::Accept(outcome) => Ok(outcome),
            Decision::Reject(why) => Err(why.into()),
            Decision::Timeout => Err(Error::Timeout),
        }
    }

    async fn decide<T: DeserializeOwned>(
        &self,
        command: LeaderCommand,
        options: Command,
        timeout: Option<Duration>,
    ) -> Decision<T> {
        let (group, packed) = (self.group(command.shard()), Command { body: encode(&command), ..options });
        let is_read = { command }.is_read();
        let count = self.decisions.begin(is_read);
        let reply =
            group.origin.submit(packed, None, timeout.unwrap_or(self.timeout_default)).reply(Duration::ZERO).await;
        count(&reply);
        let reply = reply.map_err(|failure| if is_read { group.failure_of_read(failure) } else { failure });
        match reply.map(|reply| decode_reply(&reply)) {
            Ok(Ok(Ok(outcome))) => Decision::Accept(outcome),
            Ok(Ok(Err(rejection))) => Decision::Reject(rejection),
            Err(why @ Failure::NoLeader) => Decision::Reject(Rejection::NoQuorum(why.to_string())),
            Err(why @ (Failure::Late | Failure::NoRoom)) => Decision::Reject(Rejection::Busy(why.to_string())),
            Err(Failure::Unknown) | Ok(Err(_)) => Decision::Timeout,
        }
    }
}

#[async_trait]
impl Replicator for Engine {
    async fn propose(&self, Proposal { shard, key, update, timeout }: Proposal) -> Decision {
        self.want_copy(&shard);
        let earlier = || self.outbox.earlier_writes(&shard, Some([&key]), timeout.unwrap_or(self.timeout_default));
        if !update.is_read()
            && let Err(why) = self.wait_for_local_writes(&shard, earlier()).await
        {
            return Decision::Reject(why);
        }
        let options = Command { is_quorum_read: update.is_read(), ..Command::default() };
        self.decide(LeaderCommand::Update(shard, key, update), options, timeout).await
    }

    async fn transact(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
    ) -> Decision<TransactionOutcome> {
        self.want_copy(shard);
        let earlier =
            || self.outbox.earlier_writes(shard, Some(transaction.keys()), timeout.unwrap_or(self.timeout_default));
        if !transaction.is_read()
            && let Err(why) = self.wait_for_local_writes(shard, earlier()).await
        {
            return Decision::Reject(why);
        }
        let options = Command { is_quorum_read: transaction.is_read(), ..Command::default() };
        self.decide(LeaderCommand::Transaction(shard.clone(), transaction), options, timeout).await
    }

    async fn accept(&self, proposal: Proposal) -> Decision {
        self.want_copy(&proposal.shard);
        let last_version = self.group(&proposal.shard).origin.last_version();
        self.outbox.accept(proposal, last_version).await
    }

    fn has_outbox(&self) -> bool {
        true
    }

    fn fresh_reads(&self) -> Option<&dyn FreshReads> {
        Some(self)
    }

    /// It gets the frames of this node's copies.
    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.shards.subscribe(subscriber);
    }

    fn is_durable(&self) -> bool {
        true
    }

    /// The leader waits for its own store instead.
    fn checks_overload(&self) -> bool {
        true
    }

    fn has_copy(&self, shard: &ShardId) -> bool {
        self.group(shard).copies.has_copy(shard)
    }

    fn has_or_is_fetching_copy(&self, shard: &ShardId) -> bool {
        self.group(shard).copies.is_held(shard)
    }

    fn is_remote(&self, shard: &ShardId) -> bool {
        self.group(shard).copies.is_remote(shard)
    }

    fn remote_shards(&self) -> Vec<ShardId> {
        let mut shards: Vec<_> = self.groups.values().flat_map(|group| group.copies.remote_shards()).collect();
        shards.sort_unstable();
        shards
    }

    fn is_behind_in(&self, shard: &ShardId) -> bool {
        self.groups_for(shard).any(LogGroup::is_copy_behind)
    }

    /// Its callers ask the leader meanwhile, which is what brings the copies up to date.
    async fn caught_up_in(&self, shard: &ShardId) {
        for group in self.groups_for(shard).filter(|group| group.is_copy_behind()).collect::<Vec<_>>() {
            group.origin.cut_off().await;
        }
    }

    fn holds_every_shard(&self) -> bool {
        self.groups.values().all(|group| group.copies.has_every_shard())
    }

    async fn fetch_copy(&self, shard: &ShardId) -> Result<(), Rejection> {
        self.group(shard).wait_for_copy(shard).await
    }

    fn want_copy(&self, shard: &ShardId) {
        self.group(shard).copies.note_use(shard);
    }

    async fn catch_up(&self, shard: &ShardId) -> Result<(), Rejection> {
        let group = self.group(shard);
        group.wait_for_copy(shard).await?;
        group.catch_up_copies().await?;
        group.wait_for_copy(shard).await
    }

    async fn shards(&self) -> Result<Vec<ShardId>, Rejection> {
        let of_group = async |group| Ok::<Vec<_>, _>(self.ask(&LeaderQuery::Shards(group)).await?.0);
        try_join_all(GroupId::all().map(of_group)).await.map(|shards| shards.concat())
    }

    async fn close(&self) {}
}
