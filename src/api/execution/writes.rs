//! Writes of one key. Each is handed to the replicator as a proposal.
//!
//! A write first waits for *admission*, the limit on the bytes that are being replicated (`admission/load.rs`), and then holds a
//! `LoadPermit`. `write` is a client's write, and takes that permit itself. `write_admitted` is for a command that has one already.

use std::time::Duration;

use super::command::{Address, Consistency, Write};
use super::service::{Service, local_write_needs_quorum_error};
use crate::api::admission::load::{Demand, LoadPermit};
use crate::api::error::{ApiError, Written};
use crate::replication::Proposal;
use crate::replication::register::{Contended, OnConflict};
use crate::replication::writes::{self, AckBy};
use crate::store::WritePriority;
use crate::store::update::{Outcome, Update};
use crate::timers::REPLICATOR_TIMEOUT_MARGIN;
use crate::types::{ShardId, ValueType};

impl Service {
    /// Executes one update. A failed condition is an outcome, not an error.
    pub async fn write(&self, write: Write) -> Result<Outcome, ApiError> {
        let priority = WritePriority::of_update(&write.update, false);
        Ok(self.try_write(write, None, OnConflict::Retry, priority).await??)
    }

    /// [`Service::write`] for a caller that may know how many bytes the key holds, and may handle contention itself.
    pub(in crate::api) async fn try_write(
        &self,
        write: Write,
        current_bytes: Option<usize>,
        on_conflict: OnConflict,
        priority: WritePriority,
    ) -> Result<Result<Outcome, Contended>, ApiError> {
        let Write { at, update, consistency, timeout } = write;
        // A local write must be blind: independent of the key's current value.
        if consistency == Consistency::Local && update.blind().is_none() {
            return Err(local_write_needs_quorum_error());
        }
        self.check_not_draining()?;
        if consistency == Consistency::Local && update.change.carries_collection() {
            let is_stream = update.change.value().is_some_and(|value| value.value_type() == ValueType::Stream);
            let what = if is_stream { "a stream" } else { "a hash, list, set or sorted set" };
            return Err(ApiError::Invalid(format!("{what} needs a quorum: local writes take strings alone")));
        }
        let load_permit =
            self.load.admit_with_known_size(demand(&at, &update, consistency, timeout), current_bytes).await?;
        // The write counts as in flight only after the wait, so that a node that shuts down refuses the writes that still wait.
        let _token = self.track_request_unless_draining()?;
        let ack_by = if consistency == Consistency::Local { AckBy::ThisNode } else { AckBy::Quorum(on_conflict) };
        let timeout = self.timeout_after_admission(timeout, 1, &load_permit);
        self.propose_update(at, update, ack_by, priority, timeout, Written::Unknown).await
    }

    /// A quorum write on behalf of a command that is already admitted.
    pub(super) async fn write_admitted(
        &self,
        load_permit: &mut LoadPermit,
        at: Address,
        update: Update,
        timeout: Duration,
        on_conflict: OnConflict,
        priority: WritePriority,
    ) -> Result<Result<Outcome, Contended>, ApiError> {
        self.load.readmit_if_larger(load_permit, demand(&at, &update, Consistency::Quorum, None)).await?;
        let _token = self.track_request_unless_draining()?;
        self.propose_update(at, update, AckBy::Quorum(on_conflict), priority, timeout, Written::Unknown).await
    }

    /// A quorum write of one of the node's internal rows, for a request in flight. It is allowed while the node drains.
    pub(in crate::api) async fn write_internal_row(&self, at: Address, update: Update) -> Result<Outcome, ApiError> {
        // Cancelling a forwarded pop must work wherever the pop does.
        Ok(self
            .propose_update(
                at,
                update,
                AckBy::Quorum(OnConflict::Retry),
                WritePriority::Removal,
                self.timeout(None),
                Written::Unknown,
            )
            .await??)
    }

    /// Proposes an update that is already admitted. `ack_by` says which nodes must have it before the answer. `on_failure` is what an error
    /// reports about whether it was written.
    pub(super) async fn propose_update(
        &self,
        at: Address,
        update: Update,
        ack_by: AckBy,
        priority: WritePriority,
        timeout: Duration,
        on_failure: Written,
    ) -> Result<Result<Outcome, Contended>, ApiError> {
        self.require_protocol_for([(&at.key, &update.change)], None).await?;
        let shard = self.store().shard(&at.shard);
        let proposal = Proposal { shard: at.shard, key: at.key, update, timeout: Some(timeout) };
        let driver = self.peers.get().map(|peers| peers.driver());
        let proposing = writes::update(&*self.replicator, &shard, proposal, ack_by, priority, driver);
        match tokio::time::timeout(timeout + REPLICATOR_TIMEOUT_MARGIN, proposing).await {
            Ok(result) => {
                result.map_err(|error| ApiError::from_proposal(error, on_failure, self.replicator.is_durable()))
            }
            Err(_) => Err(ApiError::Timeout(on_failure)),
        }
    }

    /// Delays a write while its shard's [throttle](crate::store::Throttle) has no credit. The wait is bounded, and the write is never
    /// refused.
    pub(in crate::api) async fn wait_while_throttled(&self, shard: &ShardId) {
        let throttles = self.store().throttles();
        if throttles.is_exhausted(shard) {
            metrics::counter!(crate::telemetry::THROTTLED_WRITES).increment(1);
            let _ = Box::pin(tokio::time::timeout(2 * self.timeout(None), throttles.wait_for_credit(shard))).await;
        }
    }
}

/// Describes a single-key update to admission control.
pub(super) fn demand<'a>(
    at: &'a Address,
    update: &Update,
    consistency: Consistency,
    timeout: Option<Duration>,
) -> Demand<'a> {
    let (bytes, writes) = (update.change.value_bytes(), update.change.may_write());
    Demand { shard: &at.shard, keys: std::slice::from_ref(&at.key), bytes, writes, consistency, timeout }
}
