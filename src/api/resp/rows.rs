//! A command's reads and plain writes of one row. In a shard with *workers* (job queue consumers, which would exit on an
//! error), they are retried during an *outage*, a time in which this node reaches no majority.

use std::time::Duration;

use super::context::Context;
use crate::api::access::Permission;
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::command::{Address, ClientGet, ReadConsistency, Write};
use crate::api::execution::executor::retry_in_outage;
use crate::api::execution::fallback::Fallback;
use crate::replication::register::Contended;
use crate::store::update::{Outcome, Row, Update};
use crate::types::ShardId;

impl Context {
    pub(super) async fn get_at(&self, address: Address) -> Result<Option<Row>, ApiError> {
        let (wait, consistency) = self.wait_and_consistency(&address.shard);
        self.with_retry(wait, address, |address, timeout| {
            self.shared.executor.get(&self.caller, ClientGet::new(address, consistency, timeout))
        })
        .await
    }

    /// Like `get_at`, and also reserves the memory for a reply that contains the value.
    pub(super) async fn get_with_reservation(&self, address: Address) -> Result<(Option<Row>, Reservation), ApiError> {
        let (wait, consistency) = self.wait_and_consistency(&address.shard);
        self.with_retry(wait, address, |address, timeout| {
            self.shared.executor.get_to_send(&self.caller, ClientGet::new(address, consistency, timeout))
        })
        .await
    }

    /// Called before listing keys. Unless reads are local, this node's copy first catches up with every write that any node has
    /// acknowledged.
    pub(super) async fn catch_up_to_list(&mut self, shard: &ShardId) -> Result<(), ApiError> {
        let (wait, consistency) = self.wait_and_consistency(shard);
        if consistency == ReadConsistency::Local {
            return Ok(());
        }
        self.caller.check(Permission::Read(shard))?;
        // Charge the org's rate limit for one operation now. The listing that follows is not charged again.
        self.caller.prepay(shard, 1)?;
        self.with_retry(wait, (), |(), _| self.caller.service().catch_up_for(shard, consistency, &Fallback::IfNamed))
            .await
    }

    /// How long a read of the shard waits out an outage, and its consistency.
    fn wait_and_consistency(&self, shard: &ShardId) -> (Option<Duration>, ReadConsistency) {
        (self.outage_wait(shard), self.read_consistency_of(shard))
    }

    /// Gives an update a round of its own. `stored_bytes` is the size of the key's value, if it is known.
    pub(super) async fn update_alone(
        &self,
        address: &Address,
        update: &Update,
        stored_bytes: Option<usize>,
    ) -> Result<Result<Outcome, Contended>, ApiError> {
        let _charge = self.caller.admit_write(&address.shard, &address.key, &update.change).await?;
        let write = |(), timeout| {
            let write =
                Write { at: address.clone(), update: update.clone(), consistency: self.write_consistency, timeout };
            self.shared.executor.write_alone(write, stored_bytes)
        };
        self.with_retry(self.outage_wait(&address.shard), (), write).await
    }

    /// Applies an update by whichever way suits its key. Only the outcome's verdict is meaningful, unless the write is local.
    pub(super) async fn update(&self, address: Address, update: Update) -> Result<Outcome, ApiError> {
        let (wait, consistency) = (self.outage_wait(&address.shard), self.write_consistency);
        let write = |(at, update), timeout| {
            self.shared.executor.write(&self.caller, Write { at, update, consistency, timeout })
        };
        self.with_retry(wait, (address, update), write).await
    }

    /// Retries `attempt` during an outage, for up to `wait`. `attempt` gets the request, and a timeout if the usual one does not apply.
    pub(super) async fn with_retry<R: Clone, T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        wait: Option<Duration>,
        request: R,
        attempt: impl Fn(R, Option<Duration>) -> F,
    ) -> Result<T, ApiError> {
        let Some(wait) = wait else { return attempt(request, None).await };
        let retry = |timeout| attempt(request.clone(), Some(timeout));
        // Boxed, so that the futures of commands that never retry stay small.
        Box::pin(retry_in_outage(self.caller.service(), self.caller.client_probe(), wait, retry)).await
    }

    pub(super) fn outage_wait(&self, shard: &ShardId) -> Option<Duration> {
        self.shared.executor.outage_wait(shard)
    }
}
