//! A caller's reads and writes of single keys, and of batches. Each is checked, and then passed on to the `Service`.
//!
//! `Permission` is the permission that a request needs. To *admit* a request is to check that permission, and to charge the org's rate limit
//! and, for a write, its storage quota.

use std::sync::Arc;

use super::Caller;
use super::quota::{QuotaCharge, QuotaLimit};
use crate::api::access::limits::{growth, replaced_key};
use crate::api::access::rules::Permission;
use crate::api::admission::pool::Reservation;
use crate::api::error::{ApiError, Written};
use crate::api::execution::batch::Replaced;
use crate::api::execution::command::{Address, Batch, BatchOp, ClientGet, Consistency, ReadConsistency};
use crate::api::execution::executor::Executor;
use crate::store::update::{Change, Outcome, Row};
use crate::store::{KeyPage, ROW_OVERHEAD_BYTES, Shard};
use crate::types::{Key, Org, ShardId};

impl Caller {
    /// The consistency of a Redis connection's reads of `shard`. The settings may change its default, or require more than it asked for.
    pub(crate) fn read_consistency(&self, shard: &ShardId, requested: ReadConsistency) -> ReadConsistency {
        let is_alone = || self.service.replicator.fresh_reads().is_none();
        let is_local = requested == ReadConsistency::Fresh && (self.authorizer.has_local_reads(shard) || is_alone());
        self.authorizer.read_consistency(shard, if is_local { ReadConsistency::Local } else { requested })
    }

    /// Checks rights and rate for a read, and raises its consistency if the settings require that.
    pub(crate) fn admit_get(&self, get: &mut ClientGet) -> Result<(), ApiError> {
        get.consistency = self.authorizer.read_consistency(&get.at.shard, get.consistency);
        self.touch(&get.at.shard, [&get.at.key]);
        self.admit(Permission::Read(&get.at.shard), &get.at.shard.org)
    }

    /// Reads a key with `read`, and reserves memory for the value until it is sent. If none is free, drops the value, waits, and reads again.
    pub(crate) async fn read_within_budget<F: Future<Output = Result<Option<Row>, ApiError>>>(
        &self,
        get: &ClientGet,
        read: impl Fn() -> F,
    ) -> Result<(Option<Row>, Reservation), ApiError> {
        let (mut reservation, mut deadline) = (self.reply_reservation(&get.at.shard.org), None);
        loop {
            let row = read().await?;
            let bytes = row.as_ref().map_or(0, |row| row.value.as_bytes().len());
            if reservation.resize(bytes).is_ok() {
                return Ok((row, reservation));
            }
            drop(row);
            // The timeout starts at the first wait.
            let deadline = deadline.get_or_insert_with(|| self.deadline(self.timeout(get.timeout)));
            reservation.resize_with_deadline(bytes, deadline).await?;
        }
    }

    /// The shard, if it can be read without waiting for its file or a quorum. Each read of it must be [charged](Self::charge_request).
    pub(crate) fn shard_if_readable_now(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        self.check(Permission::Read(shard))?;
        Ok(self.service.shard_if_open(shard).filter(|_| !self.service.replicator.is_behind_in(shard)))
    }

    /// The size of a key's value, if that takes no waiting. Nothing is looked up for a caller that may not read the shard.
    pub(crate) fn value_bytes(&self, at: &Address) -> Option<usize> {
        if !self.can_read(&at.shard) {
            return Some(0);
        }
        // On the log only the leader knows it.
        self.service.engine.get().is_none().then(|| self.service.store().value_size(&at.shard, &at.key))?
    }

    /// Whether large commands of `org` are waiting for admission.
    pub(crate) fn is_congested(&self, org: &Org) -> bool {
        self.service.load.is_congested(org)
    }

    /// Checks rights, rate and quota for a request that is a single write.
    pub(crate) async fn admit_write(
        &self,
        shard: &ShardId,
        key: &Key,
        change: &Change,
    ) -> Result<QuotaCharge, ApiError> {
        let mut has_waited = false;
        self.admit_one_write(shard, key, change, &mut has_waited).await
    }

    /// Checks rights, rate and quota for one write. If the shard's writers are throttled, only the first write of a request waits,
    /// and sets `has_waited`.
    async fn admit_one_write(
        &self,
        shard: &ShardId,
        key: &Key,
        change: &Change,
        has_waited: &mut bool,
    ) -> Result<QuotaCharge, ApiError> {
        self.admit(Permission::Write(shard), &shard.org)?;
        self.service.touch(shard, [key]);
        let Some(added_bytes) = growth(key, change) else { return Ok(QuotaCharge::default()) };
        if !*has_waited {
            *has_waited = true;
            self.service.wait_while_throttled(shard).await;
        }
        self.reserve_bytes_within(shard, added_bytes, replaced_key(key, change), QuotaLimit::Exact).await
    }

    /// Checks rights, rate and quota for `operations` on `shard` that together add `added_bytes`, if any. `replaces` is the key of
    /// a single write that replaces the whole value.
    pub(crate) async fn admit_operations(
        &self,
        want: Permission<'_>,
        shard: &ShardId,
        operations: usize,
        added_bytes: Option<u64>,
        replaces: Option<&Key>,
    ) -> Result<QuotaCharge, ApiError> {
        self.check(want)?;
        self.charge_requests(&shard.org, operations)?;
        let Some(added_bytes) = added_bytes else { return Ok(QuotaCharge::default()) };
        self.reserve_bytes_within(shard, added_bytes, replaces, QuotaLimit::Exact).await
    }

    /// Runs a batch. Each operation is checked separately: a refused one has the error as its result, and the others are executed. The
    /// outcomes of writes have versions but no values. `reservation` grows by the values that are read. With an `executor`, writes of
    /// contended keys queue there, and their outcomes lack `before`. `consistency` takes the place of `batch.reads`.
    pub(crate) async fn batch(
        &self,
        executor: Option<&Arc<Executor>>,
        consistency: ReadConsistency,
        batch: Batch,
        reservation: &mut Reservation,
    ) -> Vec<Result<Outcome, ApiError>> {
        let consistency = self.authorizer.read_consistency(&batch.shard, consistency);
        let can_be_refused =
            !self.authorizer.is_unrestricted() || self.service.quotas.has_any() || self.service.loading().is_some();
        // The fast path: no operation needs a check of its own, and only the shard's throttle applies.
        if !can_be_refused {
            if let Some(added_bytes) = growth_of_batch(&batch) {
                self.service.wait_while_throttled(&batch.shard).await;
                self.service.store().throttles().spend(&batch.shard, added_bytes);
            }
            return self
                .service
                .batch_with_reservation(consistency, batch, reservation, Replaced::Versions, executor.zip(Some(self)))
                .await;
        }
        let Batch { shard, ops, reads, writes, timeout } = batch;
        // `refusals` gets one entry for each operation: its error, or `None` if it is admitted.
        let (mut admitted, mut refusals) = (Vec::with_capacity(ops.len()), Vec::with_capacity(ops.len()));
        let (mut has_waited, mut charges) = (false, Vec::new());
        for op in ops {
            let admission = match &op {
                BatchOp::Get(key) => {
                    self.admit(Permission::Read(&shard), &shard.org).map(|()| self.service.touch(&shard, [key]))
                }
                BatchOp::Write(key, update) => self
                    .admit_one_write(&shard, key, &update.change, &mut has_waited)
                    .await
                    .map(|charge| charges.push(charge)),
            };
            if admission.is_ok() {
                admitted.push(op);
            }
            refusals.push(admission.err());
        }
        let admitted = Batch { shard, ops: admitted, reads, writes, timeout };
        let mut results = self
            .service
            .batch_with_reservation(consistency, admitted, reservation, Replaced::Versions, executor.zip(Some(self)))
            .await
            .into_iter();
        drop(charges);
        let lost = || Err(ApiError::Internal { detail: "a result was lost".to_owned(), written: Written::Unknown });
        let refusal_or_next_result = |refusal| match refusal {
            Some(error) => Err(error),
            None => results.next().unwrap_or_else(lost),
        };
        refusals.into_iter().map(refusal_or_next_result).collect()
    }
}

/// The bytes that the writes of a batch add to storage. `None` if they add nothing.
fn growth_of_batch(batch: &Batch) -> Option<u64> {
    let growths = batch.ops.iter().filter_map(|op| match op {
        BatchOp::Write(key, update) => growth(key, &update.change),
        BatchOp::Get(_) => None,
    });
    growths.reduce(|sum, bytes| sum + bytes + ROW_OVERHEAD_BYTES)
}

/// The steps of deleting all keys of a shard (`execution/clear.rs`). They need the right to write, and are not charged to the rate limit.
impl Caller {
    pub(crate) async fn catch_up(&self, shard: &ShardId, writes: Consistency) -> Result<(), ApiError> {
        self.check(Permission::Write(shard))?;
        self.service.catch_up(shard, writes).await
    }

    /// Checks the right to flush the shard, which counts as one request.
    pub(crate) fn admit_flush(&self, shard: &ShardId) -> Result<(), ApiError> {
        self.admit(Permission::Write(shard), &shard.org)
    }

    pub(crate) async fn page_to_clear(&self, shard: &ShardId, cursor: u64, limit: usize) -> Result<KeyPage, ApiError> {
        self.check(Permission::Write(shard))?;
        self.service.scan_keys(shard, None, cursor, limit).await
    }
}
