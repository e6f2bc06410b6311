//! Transactions over keys of one shard, for both dialects.
//!
//! `Caller::authorize_transaction` checks the client's rights, rate limit and quota. `Service::transact` then validates the transaction,
//! has it *admitted*, reserves its memory, and proposes it. A large one gets a longer timeout.
//!
//! To be admitted is to get a `LoadPermit`, which bounds the bytes that are being replicated at once (`admission/load.rs`).

use std::time::Duration;

use super::command::Consistency;
use super::service::Service;
use crate::api::access::Permission;
use crate::api::access::caller::{Caller, QuotaCharge};
use crate::api::access::limits::growth;
use crate::api::admission::budget::Stop;
use crate::api::admission::load::{Demand, LoadPermit, MULTI_KEY_ROW_FACTOR};
use crate::api::admission::work_memory::{MemoryUse, WorkMemory, replication_bytes};
use crate::api::error::{ApiError, Written};
use crate::replication::quorum::{RoundOptions, Undecided};
use crate::replication::register::{Contended, OnChosen, OnConflict};
use crate::replication::{Decision, writes};
use crate::store::transaction::{
    InvalidTransaction, TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX, TRANSACTION_PARTS_MAX, Transaction,
    TransactionOutcome,
};
use crate::store::update::Change;
use crate::timers::REPLICATOR_TIMEOUT_MARGIN;
use crate::types::{Key, ShardId};

/// A large transaction gets one more second for this many keys, and for this many bytes.
pub(super) const KEYS_PER_SECOND: usize = 512;
const BYTES_PER_SECOND: usize = 4 * 1024 * 1024;

pub(super) fn too_many_keys(keys_max: usize) -> ApiError {
    let or_more_memory = if keys_max < TRANSACTION_KEYS_MAX { ", or raise [node] memory_max on all nodes" } else { "" };
    ApiError::Invalid(format!(
        "a script or transaction touches at most {keys_max} keys, given or not. Nothing was written: touch fewer in each call{or_more_memory}"
    ))
}

impl Service {
    /// The default timeout of a transaction of this size.
    pub(super) fn default_transaction_timeout(&self, keys: usize, bytes: usize) -> Duration {
        let extra_time = Duration::from_secs((keys / KEYS_PER_SECOND + bytes / BYTES_PER_SECOND) as u64);
        let config = self.config();
        config.timeout_default.saturating_add(extra_time).min(config.timeout_max)
    }

    /// What admission has left of the timeout that the client has `named`, or else the default for the request's size.
    pub(super) fn timeout_after_admission(
        &self,
        named: Option<Duration>,
        keys: usize,
        permit: &LoadPermit,
    ) -> Duration {
        if named.is_some() { permit.timeout } else { self.default_transaction_timeout(keys, permit.bytes()) }
    }

    /// Proposes a transaction over keys of `shard`. A failed condition is an outcome, not an error.
    pub async fn transact(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        mut timeout: Option<Duration>,
    ) -> Result<TransactionOutcome, ApiError> {
        if transaction.is_read() {
            check(&transaction)?;
            let deadline = self.deadline(self.timeout(timeout));
            if let Some(outcome) = Box::pin(self.evaluate_checked(shard, &transaction, &deadline)).await {
                return Ok(outcome);
            }
            timeout = timeout.map(|_| deadline.replication_timeout());
        }
        Ok(self.try_transact(shard, transaction, timeout, OnConflict::Retry).await??)
    }

    /// Like `transact`, but always by a round. `on_conflict` says whether to retry or to return if the round keeps losing to other nodes.
    pub(in crate::api) async fn try_transact(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        on_conflict: OnConflict,
    ) -> Result<Result<TransactionOutcome, Contended>, ApiError> {
        Ok(self.try_transact_with(shard, transaction, timeout, on_conflict, None).await?.map_err(|_| Contended))
    }

    pub(super) async fn try_transact_with(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        on_conflict: OnConflict,
        options: Option<Box<RoundOptions>>,
    ) -> Result<Result<TransactionOutcome, Undecided>, ApiError> {
        check(&transaction)?;
        let keys: Vec<_> = transaction.keys().into_iter().cloned().collect();
        // The reservation is held until the transaction has ended.
        let reservation = self.pools.work.new_reservation();
        let mut load_permit = self.admit_and_reserve(demand(shard, &keys, &transaction, timeout), &reservation).await?;
        let timeout = self.timeout_after_admission(timeout, keys.len(), &load_permit);
        self.transact_admitted(&mut load_permit, shard, transaction, timeout, on_conflict, options).await
    }

    /// Waits for the admission of a transaction by its size, and raises `reservation` to the memory that it needs.
    async fn admit_and_reserve(&self, demand: Demand<'_>, reservation: &WorkMemory) -> Result<LoadPermit, ApiError> {
        let deadline = self.deadline(demand.timeout.unwrap_or(self.config().timeout_max));
        let mut load_permit = self.load.admit(demand).await?;
        match reserve_memory(reservation, demand.keys.len(), load_permit.payload_bytes()) {
            Ok(()) => Ok(load_permit),
            // Wait for the memory, and then for admission again.
            Err(Stop::NeedsMemory) => {
                // Release the permit first: a command that holds memory may be waiting for admission.
                load_permit.release();
                Box::pin(reservation.wait(&demand.shard.org, &deadline)).await?;
                // A client's own timeout is shortened by the wait so far.
                let timeout = demand.timeout.map(|_| deadline.replication_timeout());
                self.load.admit(Demand { timeout, ..demand }).await
            }
            Err(stop) => Err(stop.error("the transaction", deadline.timeout)),
        }
    }

    /// A transaction on behalf of a command that is already admitted for the size of these keys.
    pub(super) async fn transact_admitted(
        &self,
        load_permit: &mut LoadPermit,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Duration,
        on_conflict: OnConflict,
        options: Option<Box<RoundOptions>>,
    ) -> Result<Result<TransactionOutcome, Undecided>, ApiError> {
        let max = self.memory_bounds().transaction;
        // Under a small memory limit, this node allows less than the protocol does.
        if max < TRANSACTION_BYTES_MAX && transaction.weight() > max {
            return Err(ApiError::TooLarge(format!(
                "a transaction has at most {max} bytes on this node ([node] memory_max); nothing was written: split it"
            )));
        }
        let keys_max = self.memory_bounds().transaction_keys();
        if keys_max < TRANSACTION_KEYS_MAX && transaction.has_more_keys_than(keys_max) {
            return Err(too_many_keys(keys_max));
        }
        let changes = transaction.then.iter().chain(&transaction.otherwise);
        self.require_protocol_for(changes.map(key_and_change), Some(&transaction)).await?;
        // The real size is known now, and may be far larger than the permit was given for. No keys are passed, so the stored rows are not
        // looked up again, and only the transaction's own bytes count.
        self.load.readmit_if_larger(load_permit, demand(shard, &[], &transaction, None)).await?;
        // A node that is shutting down refuses new writes, and waits for those in flight. Reads go on, as those of one key do.
        let is_read = transaction.is_read();
        let _in_flight = if is_read { None } else { Some(self.track_request_unless_draining()?) };
        let written_on_failure = if is_read { Written::No } else { Written::Unknown };
        let priority = options.as_ref().map(|options| options.priority).unwrap_or_default();
        let decide = |transaction| self.decide_transaction(shard, transaction, Some(timeout), on_conflict, options);
        let loaded = self.store().shard(shard);
        let proposing = writes::transact(&*self.replicator, &loaded, transaction, Some(timeout), priority, decide);
        match tokio::time::timeout(timeout + REPLICATOR_TIMEOUT_MARGIN, proposing).await {
            Ok(result) => {
                result.map_err(|error| ApiError::from_proposal(error, written_on_failure, self.replicator.is_durable()))
            }
            Err(_) => Err(ApiError::Timeout(written_on_failure)),
        }
    }

    async fn decide_transaction(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        on_conflict: OnConflict,
        options: Option<Box<RoundOptions>>,
    ) -> Result<Decision<TransactionOutcome>, Undecided> {
        if let Some(peers) = self.peers.get().filter(|_| options.is_some()) {
            return peers.driver().try_transact_with(shard, transaction, timeout, on_conflict, options).await;
        }
        if on_conflict == OnConflict::Retry {
            return Ok(self.replicator.transact(shard, transaction, timeout).await);
        }
        // Any other replicator knows only a notice without the outcome.
        let on_chosen =
            options.and_then(|options| options.on_chosen).map(|notify| Box::new(|| notify(None)) as OnChosen);
        self.replicator.try_transact(shard, transaction, timeout, on_chosen).await.map_err(|_| Undecided::Contended)
    }
}

fn key_and_change((key, change): &(Key, Change)) -> (&Key, &Change) {
    (key, change)
}

impl Caller {
    /// Checks rights, rate and quota for the transaction, then returns the service. Each key counts as one operation.
    pub(in crate::api) async fn authorize_transaction(
        &self,
        shard: &ShardId,
        transaction: &Transaction,
    ) -> Result<(&Service, QuotaCharge), ApiError> {
        // Validate first, so that an invalid transaction is not charged to the org.
        check(transaction)?;
        let permission = if transaction.is_read() { Permission::Read(shard) } else { Permission::Write(shard) };
        let keys = transaction.keys();
        let key_count = keys.iter().filter(|key| !key.is_internal()).count();
        self.touch(shard, keys);
        let added_bytes = max_growth(transaction);
        // A transaction that adds bytes is delayed while the shard's writers are throttled.
        if added_bytes.is_some() && self.may(permission) {
            self.service().wait_while_throttled(shard).await;
        }
        Ok((self.service(), self.admit_operations(permission, shard, key_count, added_bytes, None).await?))
    }
}

/// Reserves the memory for a transaction: for the copies that replication makes, and for the rows. `estimated_bytes` is the size of the
/// keys and values for which it was admitted.
fn reserve_memory(reservation: &WorkMemory, rows: usize, estimated_bytes: usize) -> Result<(), Stop> {
    // Both are requested even if the first fails, so that one wait for memory covers both.
    let for_replication = reservation.reserve(MemoryUse::Replication, replication_bytes(rows, estimated_bytes));
    // Admission multiplies the size of stored rows by this factor, because they are sent several times. Dividing undoes that.
    reservation.reserve(MemoryUse::Rows, estimated_bytes / MULTI_KEY_ROW_FACTOR)?;
    for_replication
}

/// Describes a transaction to admission control.
fn demand<'a>(shard: &'a ShardId, keys: &'a [Key], transaction: &Transaction, timeout: Option<Duration>) -> Demand<'a> {
    let (bytes, writes) = (transaction.weight(), transaction.may_write());
    Demand { shard, keys, bytes, writes, consistency: Consistency::Quorum, timeout }
}

/// Refuses a transaction that no node would accept.
pub(in crate::api) fn check(transaction: &Transaction) -> Result<(), ApiError> {
    let Transaction { when, then, otherwise } = transaction;
    let parts = when.len().max(then.len()).max(otherwise.len());
    if parts > TRANSACTION_PARTS_MAX {
        let why =
            format!("a transaction has at most {TRANSACTION_PARTS_MAX} conditions or operations; this one has {parts}");
        return Err(ApiError::Invalid(why));
    }
    Ok(transaction.check()?)
}

impl From<InvalidTransaction> for ApiError {
    fn from(why: InvalidTransaction) -> Self {
        match why {
            InvalidTransaction::TooLarge(_) => Self::TooLarge(why.to_string()),
            _ => Self::Invalid(why.to_string()),
        }
    }
}

/// The bytes that the transaction may add to storage, whichever branch is taken. `None` if it adds nothing, so no quota refuses it.
fn max_growth(transaction: &Transaction) -> Option<u64> {
    let branches = [&transaction.then, &transaction.otherwise];
    let by_branch = branches.map(|branch| {
        let growths = branch.iter().filter_map(|(key, change)| growth(key, change));
        growths.reduce(u64::saturating_add)
    });
    by_branch.into_iter().flatten().max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::update::Change;
    use crate::types::{Key, Value};

    fn key(name: &str) -> Key {
        Key::parse(name).unwrap()
    }

    #[test]
    fn the_branch_that_adds_more_counts_against_the_quota() {
        let put = |name, bytes: usize| (key(name), Change::Put(Value::from(vec![0; bytes])));
        let transaction = |then, otherwise| Transaction { when: Vec::new(), then, otherwise };
        // Keys count as well as values: the larger branch adds 11 + 7 bytes, and the smaller one 4.
        let (larger, smaller) = (vec![put("a", 10), put("bc", 5)], vec![put("a", 3)]);
        assert_eq!(max_growth(&transaction(larger.clone(), smaller.clone())), Some(18));
        assert_eq!(max_growth(&transaction(smaller, larger)), Some(18));
        assert_eq!(max_growth(&transaction(vec![(key("a"), Change::Del)], vec![(key("a"), Change::Read)])), None);
    }

    #[test]
    fn invalid_transactions_get_400_and_oversized_ones_413() {
        let large = Change::Put(Value::from(vec![0; TRANSACTION_BYTES_MAX]));
        let reads = vec![(key("a"), Change::Read); TRANSACTION_PARTS_MAX + 1];
        for (then, status) in [(Vec::new(), 400), (reads, 400), (vec![(key("a"), large)], 413)] {
            let refused = check(&Transaction { then, ..Transaction::default() }).unwrap_err();
            assert_eq!(refused.row().status.as_u16(), status, "{refused}");
        }
        assert_eq!(check(&Transaction::read([key("a")])), Ok(()));
    }
}
