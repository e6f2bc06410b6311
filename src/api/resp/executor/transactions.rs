//! Routes a transaction of `/v1/txn`: either straight to the Paxos proposer, or through the executor's *schedule*, where commands on the
//! same keys queue and share one write as a *batch*.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::command::{CommandWork, QueuedCommand, StartPermit, missing_outcome_error, queue_timeout_error};
use super::runner::submit;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::Deadline;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Address;
use crate::api::execution::service::REPLICATOR_TIMEOUT_MARGIN;
use crate::api::resp::Shared;
use crate::api::resp::context::Context;
use crate::replication::register::{OnConflict, contention_error};
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::traces;
use crate::types::{Key, ShardId};

impl Shared {
    /// Runs a transaction for this caller. In each outcome only `after` is meaningful, and for a write not the value's bytes.
    ///
    /// The proposer can evaluate a transaction inside the round, where no other write of this node can intervene. So, like a plain
    /// write, a transaction queues only if batches are using its keys, or after it has lost to other nodes.
    pub(in crate::api) async fn transact(
        self: &Arc<Self>,
        caller: &Caller,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
    ) -> Result<TransactionOutcome, ApiError> {
        let service = caller.authorize_transaction(shard, &transaction).await?;
        if !service.replicator.has_copy(shard) || transaction.is_read() || transaction.is_large() {
            return service.transact(shard, transaction, timeout).await;
        }
        let keys: Vec<_> = transaction.keys().into_iter().cloned().collect();
        // The deadline, if the caller has named a timeout. All the steps below share it.
        let deadline = timeout.map(|_| service.deadline(service.timeout(timeout)));
        let left = || deadline.as_ref().map(Deadline::left);
        // The transaction has lost to other writers without writing anything, and there is time to try another way.
        let has_lost_race = |result: &Result<_, _>| {
            *result == Err(contention_error().into()) && left().is_none_or(|left| !left.is_zero())
        };
        let at = |key: &Key| Address { shard: shard.clone(), key: key.clone() };
        // First way: no batch uses the keys, so propose directly. If that loses to other nodes, mark the keys as hot (contended).
        if !keys.iter().any(|key| self.executor.must_queue_write(&at(key), service)) {
            let result = service
                .transact_with_conflict_policy(shard, transaction.clone(), timeout, OnConflict::ReturnToCaller)
                .await;
            if !has_lost_race(&result) {
                return result;
            }
            self.executor.mark_hot(service, shard, &keys);
        }
        // Second way: join a batch, unless a long-running command in the shard could hold the queue up.
        if !self.executor.long_commands.has_any_in(shard) {
            let result = self.run_in_schedule(caller, shard, keys, transaction.clone(), left()).await;
            if !has_lost_race(&result) {
                return result;
            }
        }
        // Last way: propose directly, and keep retrying until the timeout.
        service.transact(shard, transaction, left()).await
    }

    /// Runs an admitted transaction as an entry of the schedule. `keys` are all its keys, sorted.
    pub(super) async fn run_in_schedule(
        self: &Arc<Self>,
        caller: &Caller,
        shard: &ShardId,
        keys: Vec<Key>,
        transaction: Transaction,
        timeout: Option<Duration>,
    ) -> Result<TransactionOutcome, ApiError> {
        let context =
            Context { span: traces::current(), ..Context::without_connection(caller.clone(), Arc::clone(self)) };
        // The permit decides the race between the transaction's first run and the timeout. `revoke` returns true if it has never run.
        let permit = Arc::<StartPermit>::default();
        let work = CommandWork::Transaction { transaction, permit: Arc::clone(&permit) };
        let mut result = pin!(submit(&QueuedCommand::new(context, shard.clone(), keys, work), None));
        let response = match tokio::time::timeout(caller.service().timeout(timeout), &mut result).await {
            Ok(response) => response,
            // The time is over and the transaction has never run. Now it never will, so nothing was written.
            Err(_) if permit.revoke() => Err(queue_timeout_error()),
            // The caller named no timeout, so the batch's own applies, which depends on its keys.
            Err(_) if timeout.is_none() => result.await,
            // It has run, and its write may be under way. Wait a little longer for the outcome.
            Err(_) => tokio::time::timeout(REPLICATOR_TIMEOUT_MARGIN, result)
                .await
                .unwrap_or(Err(ApiError::Timeout(Written::Unknown))),
        };
        response?
            .and_then(|response| response.transaction)
            .map(|evaluated| evaluated.transacted)
            .ok_or_else(missing_outcome_error)
    }
}
