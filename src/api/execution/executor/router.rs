//! Chooses the way of a request that could have a round of its own: an update of one key, or a transaction with explicit conditions.
//!
//! It has that round unless it [must queue](Executor::must_queue). If the round loses to other nodes, its keys become hot, and it queues
//! after all. Both dialects take this way.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::Executor;
use super::command::{CommandWork, QueuedCommand, StartPermit, missing_outcome_error, queue_timeout_error};
use super::queue_entry::LatchName;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::Deadline;
use crate::api::admission::pool::Reservation;
use crate::api::error::{ApiError, Written};
use crate::api::execution::checked::{FoundRows, rows_of};
use crate::api::execution::command::{Address, ClientGet, Consistency, ReadConsistency, Write};
use crate::replication::register::{Contended, OnConflict};
use crate::store::WritePriority;
use crate::store::transaction::{SMALL_KEYS_MAX, Transaction, TransactionOutcome};
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::timers::REPLICATOR_TIMEOUT_MARGIN;
use crate::traces;
use crate::types::{Key, ShardId};

impl Executor {
    /// Whether a round of its own on this key would collide with batches: those of this node, or those of the home.
    pub(in crate::api) fn must_queue(&self, at: &Address) -> bool {
        let is_latched = self.schedule.lock().is_in_use(&LatchName::Key(at.clone()));
        (is_latched || self.is_hot(at)) && self.may_queue(&at.shard)
    }

    /// What can have a round of its own does not wait behind a long command, which may never end.
    pub(in crate::api) fn may_queue(&self, shard: &ShardId) -> bool {
        !self.long_commands.has_any_in(shard)
    }

    fn on_conflict(&self, shard: &ShardId) -> OnConflict {
        if self.may_queue(shard) { OnConflict::ReturnToCaller } else { OnConflict::Retry }
    }

    /// Gives an admitted write a round of its own. If that is `Contended`, the caller has to queue the write.
    pub(in crate::api) async fn write_alone(
        &self,
        write: Write,
        stored_bytes: Option<usize>,
    ) -> Result<Result<Outcome, Contended>, ApiError> {
        let at = write.at.clone();
        let priority = WritePriority::of_update(&write.update, self.workers.has_any_in(&at.shard));
        let outcome = self.service.try_write(write, stored_bytes, self.on_conflict(&at.shard), priority).await?;
        if outcome.is_err() {
            Box::pin(self.record_lost_round(at)).await;
        }
        Ok(outcome)
    }

    /// Writes a key. In the outcome only the verdict and the version of `after` are meaningful, unless the condition has failed.
    pub(in crate::api) async fn write(self: &Arc<Self>, caller: &Caller, write: Write) -> Result<Outcome, ApiError> {
        let _charge = caller.admit_write(&write.at.shard, &write.at.key, &write.update.change).await?;
        self.write_admitted(caller, write).await
    }

    /// [`Self::write`], once rights and limits are checked.
    pub(in crate::api) async fn write_admitted(
        self: &Arc<Self>,
        caller: &Caller,
        write: Write,
    ) -> Result<Outcome, ApiError> {
        let deadline = self.deadline(write.timeout);
        if (write.consistency == Consistency::Local || !self.must_queue(&write.at))
            && let Ok(outcome) = self.write_alone(write.clone(), None).await?
        {
            return Ok(outcome);
        }
        Box::pin(self.queue_update(caller, write.at, write.update, deadline)).await
    }

    pub(in crate::api) async fn get(
        self: &Arc<Self>,
        caller: &Caller,
        mut get: ClientGet,
    ) -> Result<Option<Row>, ApiError> {
        caller.admit_get(&mut get)?;
        self.get_admitted(caller, get).await
    }

    /// Like `get`, but also reserves memory for the value until it is sent.
    pub(in crate::api) async fn get_to_send(
        self: &Arc<Self>,
        caller: &Caller,
        mut get: ClientGet,
    ) -> Result<(Option<Row>, Reservation), ApiError> {
        caller.admit_get(&mut get)?;
        caller.read_within_budget(&get, || self.get_admitted(caller, get.clone())).await
    }

    async fn get_admitted(self: &Arc<Self>, caller: &Caller, get: ClientGet) -> Result<Option<Row>, ApiError> {
        let (ClientGet { at, timeout, .. }, deadline) = (&get, self.deadline(get.timeout));
        let read_contended = || async {
            let left = self.deadline(deadline.as_ref().map(Deadline::replication_timeout));
            let read = self.read_contended(caller, &at.shard, std::slice::from_ref(&at.key), left);
            Ok(Box::pin(read).await?.pop().flatten())
        };
        match get.consistency {
            _ if self.service.engine.get().is_some() => self.service.get_for_client(get).await,
            // It first tries a round of its own, so that readers alone do not keep the key hot.
            ReadConsistency::Quorum if self.is_hot(at) && self.may_queue(&at.shard) => {
                match Box::pin(self.service.read_quorum_unless_contended(at.clone(), *timeout)).await? {
                    Ok(row) => Ok(row),
                    Err(Contended) => read_contended().await,
                }
            }
            ReadConsistency::Fresh if self.may_queue(&at.shard) => {
                Box::pin(self.service.get_fresh(&get, read_contended)).await
            }
            _ => self.service.get_for_client(get).await,
        }
    }

    /// The rows of keys whose read has lost to writers. The home reads them between two of their batches.
    pub(in crate::api) async fn read_contended(
        self: &Arc<Self>,
        caller: &Caller,
        shard: &ShardId,
        keys: &[Key],
        deadline: Option<Deadline>,
    ) -> Result<FoundRows, ApiError> {
        let distinct: BTreeSet<_> = keys.iter().collect();
        self.mark_hot(shard, distinct.iter().copied().take(SMALL_KEYS_MAX));
        let transaction = Transaction::read(distinct.iter().copied().cloned());
        match self.queue_transaction(caller, shard.clone(), transaction, deadline).await {
            Err(ApiError::Timeout(_)) => Err(ApiError::Timeout(Written::No)),
            read => Ok(rows_of(keys, distinct, read?)),
        }
    }

    /// Runs a transaction. In each outcome only `after` is meaningful, and for a write not the value's bytes.
    pub(in crate::api) async fn transact(
        self: &Arc<Self>,
        caller: &Caller,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
    ) -> Result<TransactionOutcome, ApiError> {
        let (service, _charge) = caller.authorize_transaction(shard, &transaction).await?;
        // A large transaction claims its keys, and one that only reads disturbs no batch.
        if transaction.is_read() || transaction.is_large() {
            return service.transact(shard, transaction, timeout).await;
        }
        let (deadline, keys): (_, Vec<_>) = (self.deadline(timeout), transaction.keys().into_iter().cloned().collect());
        let is_for_home = self.has_faster_home(shard) && self.may_queue(shard);
        if !is_for_home && !keys.iter().any(|key| self.must_queue(&Address { shard: shard.clone(), key: key.clone() }))
        {
            match service.try_transact(shard, transaction.clone(), timeout, self.on_conflict(shard)).await? {
                Ok(outcome) => return Ok(outcome),
                Err(Contended) => self.record_preempted(shard, &keys).await,
            }
        }
        self.queue_transaction(caller, shard.clone(), transaction, deadline).await
    }

    /// The deadline that all steps of a request share, if its caller has named a timeout.
    fn deadline(&self, timeout: Option<Duration>) -> Option<Deadline> {
        timeout.map(|_| self.service.deadline(self.service.timeout(timeout)))
    }

    /// Queues an update as a transaction of one change. If the condition fails, the transaction reads the row instead.
    async fn queue_update(
        self: &Arc<Self>,
        caller: &Caller,
        Address { shard, key }: Address,
        Update { condition, change }: Update,
        deadline: Option<Deadline>,
    ) -> Result<Outcome, ApiError> {
        let mut transaction = Transaction { then: vec![(key.clone(), change)], ..Transaction::default() };
        if condition != Condition::Always {
            transaction.when = vec![(key.clone(), condition)];
            transaction.otherwise = vec![(key, Change::Read)];
        }
        let TransactionOutcome { succeeded, mut outcomes } =
            self.queue_transaction(caller, shard, transaction, deadline).await?;
        let outcome = outcomes.pop().ok_or_else(missing_outcome_error)?;
        if succeeded {
            return Ok(outcome);
        }
        Ok(Outcome { verdict: Verdict::ConditionFailed, before: outcome.after.clone(), after: outcome.after })
    }

    async fn queue_transaction(
        self: &Arc<Self>,
        caller: &Caller,
        shard: ShardId,
        transaction: Transaction,
        deadline: Option<Deadline>,
    ) -> Result<TransactionOutcome, ApiError> {
        let keys = transaction.keys().into_iter().cloned().collect();
        // The permit decides the race between the transaction's first run and the timeout. `revoke` returns true if it has never run.
        let permit = Arc::<StartPermit>::default();
        let work = CommandWork::Transaction { transaction, permit: Arc::clone(&permit) };
        let mut command = QueuedCommand::new(caller.clone(), shard, keys, work);
        command.span = traces::current();
        let mut result = pin!(self.submit(command, None));
        let timeout = deadline.as_ref().map(Deadline::left);
        let response = match tokio::time::timeout(self.service.timeout(timeout), &mut result).await {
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
