//! Quorum reads and plain writes of one key, over HTTP or RESP. These are methods of `Shared`, the state that all connections share.
//!
//! Normally such a request runs a Paxos round of its own. But while its key is hot (several nodes write it), that round would always lose
//! to the back-to-back batches of the shard's home. So the request goes through the schedule as a transaction, and joins those batches.
//!
//! - The *schedule* is the executor's queue of commands by key.
//! - The *home* is the one node that runs commands on hot keys.

use std::sync::Arc;

use crate::api::access::caller::Caller;
use crate::api::admission::pool::Reservation;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{Address, Consistency, Get, Write};
use crate::api::resp::Shared;
use crate::replication::register::contention_error;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};

/// After this many barriers (see `get_hot`), a read falls back to rounds of its own.
const BARRIERS_MAX: usize = 4;

/// Whether an operation has lost to other writers and written nothing, so that another way may safely be tried.
fn is_contention(why: &ApiError) -> bool {
    *why == contention_error().into()
}

impl Shared {
    /// Reads a key, through the schedule if it is hot.
    pub(in crate::api) async fn get(self: &Arc<Self>, caller: &Caller, get: Get) -> Result<Option<Row>, ApiError> {
        if self.is_hot(caller, &get.at, caller.consistency_of(&get)) {
            return Box::pin(self.get_hot(caller, get)).await;
        }
        caller.get(get).await
    }

    /// Like `get`, but also reserves memory for the value until it is sent. See [`Caller::get_to_send`].
    pub(in crate::api) async fn get_to_send(
        self: &Arc<Self>,
        caller: &Caller,
        get: Get,
    ) -> Result<(Option<Row>, Reservation), ApiError> {
        if !self.is_hot(caller, &get.at, caller.consistency_of(&get)) {
            return caller.get_with_reservation(get).await;
        }
        Box::pin(caller.read_within_budget(&get, || self.get_hot(caller, get.clone()))).await
    }

    /// Writes a key, through the schedule if it is hot. In the outcome only the verdict and the versions are meaningful, and `before` only
    /// if the condition has failed.
    pub(in crate::api) async fn write(self: &Arc<Self>, caller: &Caller, write: Write) -> Result<Outcome, ApiError> {
        let Update { condition, change } = &write.update;
        // Whether a batch can evaluate the update as a transaction.
        let can_run_in_batch =
            matches!(condition, Condition::Always | Condition::Absent | Condition::Present | Condition::UpdIs(_))
                && matches!(change, Change::Put(_) | Change::PutKeepingExpiry(_) | Change::Del)
                && !change.carries_collection();
        if can_run_in_batch && self.is_hot(caller, &write.at, write.consistency) {
            return Box::pin(self.write_hot(caller, write)).await;
        }
        caller.write(write).await
    }

    /// Whether a request for this key should go through the schedule: it asks for a quorum, and the key is hot. It does not if a long
    /// command is computing in the shard, if this node has no copy of the shard, or if the key has a local write.
    pub(in crate::api::resp) fn is_hot(&self, caller: &Caller, at: &Address, consistency: Consistency) -> bool {
        let (executor, service) = (&self.executor, caller.service());
        consistency == Consistency::Quorum
            && !executor.hot_among(service, &at.shard, [&at.key]).is_empty()
            && !executor.long_commands.has_any_in(&at.shard)
            && service.replicator.has_copy(&at.shard)
            && !service.store().loaded_shard(&at.shard).is_some_and(|shard| shard.has_local_write(&at.key))
    }

    /// Reads a hot key. The read first tries a round of its own, so that readers alone do not keep a key hot. If that round loses, a
    /// *barrier* (a transaction that depends on the key and changes nothing) brings this node's copy up to date.
    async fn get_hot(self: &Arc<Self>, caller: &Caller, mut get: Get) -> Result<Option<Row>, ApiError> {
        caller.admit_get(&mut get)?;
        let (service, Address { shard, key }) = (caller.service(), &get.at);
        // The deadline, if the caller has named a timeout. All the steps below share it.
        let deadline = get.timeout.map(|timeout| service.deadline(timeout));
        match service.read_quorum_unless_contended(get.at.clone(), get.timeout).await {
            Err(why) if is_contention(&why) => {}
            result => return result,
        }
        let time_left = || deadline.as_ref().map(|deadline| deadline.left());
        for _ in 0..BARRIERS_MAX {
            let barrier = Transaction { when: vec![(key.clone(), Condition::Present)], ..Transaction::default() };
            match self.run_in_schedule(caller, shard, vec![key.clone()], barrier, time_left()).await {
                // The condition "is present" has failed, so the key has no value.
                Ok(TransactionOutcome { succeeded: false, .. }) => return Ok(None),
                Ok(_) => {}
                Err(why) if is_contention(&why) => break,
                // A barrier changes nothing, so the timeout can say for sure that nothing was written.
                Err(ApiError::Timeout(_)) => return Err(ApiError::Timeout(Written::No)),
                Err(why) => return Err(why),
            }
            // The barrier found a value, so read it locally. If it is missing by now, it may have expired only by this node's clock
            // (rule 15 of docs/protocol.md), so try again.
            if let Some(row) =
                service.get(Get { consistency: Consistency::Local, timeout: time_left(), ..get.clone() }).await?
            {
                return Ok(Some(row));
            }
        }
        service.get(Get { timeout: time_left(), ..get }).await
    }

    /// Writes a hot key as a transaction of one change. If the condition fails, the transaction reads the row instead.
    async fn write_hot(self: &Arc<Self>, caller: &Caller, write: Write) -> Result<Outcome, ApiError> {
        let (Address { shard, key }, Update { condition, change }) = (&write.at, write.update.clone());
        caller.admit_write(shard, key, &change).await?;
        let deadline = write.timeout.map(|timeout| caller.deadline(timeout));
        let mut transaction = Transaction { then: vec![(key.clone(), change)], ..Transaction::default() };
        if condition != Condition::Always {
            transaction.when = vec![(key.clone(), condition)];
            transaction.otherwise = vec![(key.clone(), Change::Read)];
        }
        match self.run_in_schedule(caller, shard, vec![key.clone()], transaction, write.timeout).await {
            Ok(TransactionOutcome { succeeded, mut outcomes }) => {
                // Either branch has exactly one outcome. After a failed condition it is the read, whose row is the unchanged one.
                let outcome = outcomes.pop().ok_or_else(super::command::missing_outcome_error)?;
                let failed_outcome = || Outcome {
                    verdict: Verdict::ConditionFailed,
                    before: outcome.after.clone(),
                    after: outcome.after.clone(),
                };
                Ok(if succeeded { outcome } else { failed_outcome() })
            }
            Err(why) if is_contention(&why) => {
                caller.service().write(Write { timeout: deadline.map(|deadline| deadline.left()), ..write }).await
            }
            Err(why) => Err(why),
        }
    }
}
