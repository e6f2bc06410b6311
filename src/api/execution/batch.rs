//! Batches: many operations on one shard, each with its own result.
//!
//! A batch of a few kilobytes can name a gigabyte of values. So values are counted as they are read, and the task yields after each time
//! slice.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;

use super::command::{Address, Batch, BatchOp, ClientGet, ReadConsistency, Write};
use super::executor::Executor;
use super::fallback::Fallback;
use super::service::Service;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{READ_STEPS, TimeSlice};
use crate::api::admission::pool::Reservation;
use crate::api::error::{ApiError, Written};
use crate::store::update::{Outcome, Row, Verdict};
use crate::types::{Key, Value};

/// The most operations of one batch under way at once.
const CONCURRENCY_MAX: usize = 64;
/// The most bytes that the reads of one batch may answer together.
pub(in crate::api) const BATCH_REPLY_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Whether the outcomes of writes include the values that they replaced, or only their versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Replaced {
    Values,
    Versions,
}

impl Service {
    /// Carries out a batch; one result per operation, in its order. A write's result is its outcome; a read's has the
    /// row as `after`.
    pub async fn batch(&self, batch: Batch) -> Vec<Result<Outcome, ApiError>> {
        match self.this.upgrade() {
            Some(this) => {
                this.batch_with_reservation(
                    batch.reads.into(),
                    batch,
                    &mut self.pools.large_responses.reservation(),
                    Replaced::Values,
                    None,
                )
                .await
            }
            None => {
                vec![Err(ApiError::NotSupported("a batch needs the service in its Arc".to_owned())); batch.ops.len()]
            }
        }
    }

    /// Carries out a batch. Operations on one key run in order, and different keys run concurrently. `reservation` is the request's memory
    /// reservation, which grows by the values that are read. `consistency` takes the place of `batch.reads`.
    pub(in crate::api) async fn batch_with_reservation(
        self: &Arc<Self>,
        consistency: ReadConsistency,
        mut batch: Batch,
        reservation: &mut Reservation,
        replaced: Replaced,
        router: Option<(&Arc<Executor>, &Caller)>,
    ) -> Vec<Result<Outcome, ApiError>> {
        if let Some(results) = Box::pin(self.read_batch_checked(consistency, &mut batch, reservation)).await {
            return results;
        }
        let mut results: Vec<Option<Result<Outcome, ApiError>>> = batch.ops.iter().map(|_| None).collect();
        let mut by_key: HashMap<Key, Vec<(usize, BatchOp)>> = HashMap::new();
        for (index, op) in std::mem::take(&mut batch.ops).into_iter().enumerate() {
            by_key.entry(op.key().clone()).or_default().push((index, op));
        }
        let run = &BatchRun {
            service: self,
            consistency,
            batch,
            replaced,
            router,
            reads: Mutex::new(BatchReads { bytes: 0, reservation, refusal: None }),
            assembling: tokio::sync::Mutex::new(()),
        };
        // Each key has one operation running at a time. Its future returns the operation's position, its result, and the key's remaining
        // operations.
        let next_of = |mut ops: std::vec::IntoIter<(usize, BatchOp)>| {
            ops.next().map(|(index, op)| async move { (index, run.execute_op(op).await, ops) })
        };
        let mut waiting = by_key.into_values();
        let mut next_key = || next_of(waiting.next()?.into_iter());
        let mut running: FuturesUnordered<_> = (0..CONCURRENCY_MAX).map_while(|_| next_key()).collect();
        let mut slice = TimeSlice::default();
        while let Some((index, result, rest)) = running.next().await {
            running.extend(next_of(rest).or_else(&mut next_key));
            let bytes = result.as_ref().map_or(0, |outcome| value_bytes(outcome.before.as_ref()));
            slice.spend_and_yield(READ_STEPS + bytes).await;
            if let Some(slot) = results.get_mut(index) {
                *slot = Some(result);
            }
        }
        let lost = || Err(ApiError::Internal { detail: "a result was lost".to_owned(), written: Written::Unknown });
        results.into_iter().map(|result| result.unwrap_or_else(lost)).collect()
    }

    /// The results of a batch that has only quorum reads, if one check confirms them all, and none needs pages.
    async fn read_batch_checked(
        &self,
        consistency: ReadConsistency,
        batch: &mut Batch,
        reservation: &mut Reservation,
    ) -> Option<Vec<Result<Outcome, ApiError>>> {
        if consistency != ReadConsistency::Quorum || !batch.ops.iter().all(|op| matches!(op, BatchOp::Get(_))) {
            return None;
        }
        let keys: Vec<_> = batch.ops.iter().map(|op| op.key().clone()).collect();
        let deadline = self.deadline(self.timeout(batch.timeout));
        let rows = self.read_checked(&batch.shard, &keys, &deadline).await;
        batch.timeout = batch.timeout.map(|_| deadline.replication_timeout());
        let rows = rows.filter(|rows| !rows.iter().flatten().any(|row| row.value.is_paged()))?;
        reservation.resize(rows.iter().map(|row| value_bytes(row.as_ref())).sum()).ok()?;
        Some(
            rows.into_iter()
                .map(|row| Ok(Outcome { verdict: Verdict::Unchanged, before: row.clone(), after: row }))
                .collect(),
        )
    }
}

/// What the operations of one batch share.
struct BatchRun<'a> {
    service: &'a Arc<Service>,
    consistency: ReadConsistency,
    batch: Batch,
    replaced: Replaced,
    router: Option<(&'a Arc<Executor>, &'a Caller)>,
    reads: Mutex<BatchReads<'a>>,
    /// Only one paged collection is assembled at a time, because its size is known only afterwards.
    assembling: tokio::sync::Mutex<()>,
}

impl BatchRun<'_> {
    /// Executes one operation of the batch.
    async fn execute_op(&self, op: BatchOp) -> Result<Outcome, ApiError> {
        let Batch { ref shard, writes, timeout, .. } = self.batch;
        let at = |key| Address { shard: shard.clone(), key };
        match op {
            BatchOp::Write(key, update) => {
                let write = Write { at: at(key), update, consistency: writes, timeout };
                let mut outcome = match self.router {
                    Some((executor, caller)) => executor.write_admitted(caller, write).await?,
                    None => self.service.write(write).await?,
                };
                if self.replaced == Replaced::Versions {
                    // If a condition failed, `after` is the old value too.
                    outcome.before.iter_mut().chain(&mut outcome.after).for_each(|row| row.value = Value::default());
                }
                Ok(outcome)
            }
            BatchOp::Get(key) => {
                self.reads.lock().check()?;
                let fallback = self.router.map_or(Fallback::IfNamed, |(_, caller)| caller.fallback().clone());
                let get = ClientGet { at: at(key), consistency: self.consistency, timeout, fallback };
                let mut row = self.service.get_for_client(get.clone()).await?;
                // A paged collection is assembled into one value, possibly from a later version than `head`. That is still a valid result,
                // because the batch's next operation on this key has not started.
                if let Some(head) = row.take_if(|row| row.value.is_paged()) {
                    let _guard = self.assembling.lock().await;
                    self.reads.lock().check()?;
                    row = Box::pin(self.service.assemble(get, head)).await?;
                }
                self.reads.lock().add(value_bytes(row.as_ref()))?;
                Ok(Outcome { verdict: Verdict::Unchanged, before: row.clone(), after: row })
            }
        }
    }
}

/// Accounts for the values that a batch has read. After one is refused, no more are read.
struct BatchReads<'a> {
    bytes: usize,
    reservation: &'a mut Reservation,
    refusal: Option<ApiError>,
}

impl BatchReads<'_> {
    fn check(&self) -> Result<(), ApiError> {
        self.refusal.clone().map_or(Ok(()), Err)
    }

    fn add(&mut self, bytes: usize) -> Result<(), ApiError> {
        self.check()?;
        self.bytes += bytes;
        self.refusal = check_reply_size(self.bytes).and_then(|()| self.reservation.resize(self.bytes)).err();
        self.check()
    }
}

/// Fails if `bytes` of values exceed what one reply may hold.
pub(in crate::api) fn check_reply_size(bytes: usize) -> Result<(), ApiError> {
    if bytes <= BATCH_REPLY_BYTES_MAX {
        return Ok(());
    }
    Err(ApiError::TooLarge(format!("the values read exceed {BATCH_REPLY_BYTES_MAX} bytes; read fewer keys at once")))
}

fn value_bytes(row: Option<&Row>) -> usize {
    row.map_or(0, |row| row.value.as_bytes().len())
}
