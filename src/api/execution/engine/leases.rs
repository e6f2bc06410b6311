//! Both ends of reads under leases: what a node answers by itself, and the rows that the leader grants.

use std::sync::Arc;

use outrigger_log::Row as LoggedRow;

use super::Engine;
use super::causes::Causes;
use super::rows::LeaderRows;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{ClientGet, Consistency, ReadConsistency};
use crate::api::execution::service::Service;
use crate::api::execution::writes::demand;
use crate::store::Store;
use crate::store::update::{Op, Row, Update};
use crate::types::{Ballot, Key, ShardId};

impl Engine {
    /// See [`outrigger_log::Origin::read_leased`].
    pub(in crate::api) fn read_leased(&self, shard: &ShardId, keys: &[Key]) -> Option<Vec<Option<Row>>> {
        // A client that tracks its keys must hear of the next write. Until the subscription holds, only a read behind it ensures that.
        if self.is_subscribing() { None } else { self.origin.read_leased(shard, keys) }
    }

    /// A read of one key that needs no quorum. Without a lease, it takes one round trip to the leader.
    pub(in crate::api) async fn get(&self, service: &Service, get: &ClientGet) -> Result<Option<Row>, ApiError> {
        let (ClientGet { at, timeout, .. }, counters) = (get, &service.metrics.fresh_reads);
        let counted = u64::from(get.consistency == ReadConsistency::Fresh);
        if let Some(mut rows) = self.read_leased(&at.shard, std::slice::from_ref(&at.key)) {
            counters.by_lease.increment(counted);
            return Ok(rows.pop().flatten());
        }
        let permit = service.load.admit(demand(at, &Update::read(), Consistency::Quorum, *timeout)).await?;
        let read = self.read_at_leader(at.shard.clone(), at.key.clone(), permit.timeout).await;
        let row = read.map_err(|error| ApiError::from_proposal(error, Written::No, true))?;
        counters.by_majority.increment(counted);
        Ok(row)
    }
}

/// See [`outrigger_log::RowReader`]. A large collection is not leased, since nearly all of its reads need pages.
pub(super) async fn row_to_lease(store: Arc<Store>, shard: ShardId, key: Key) -> Option<LoggedRow> {
    let (nothing_in_flight, unused) = (Arc::default(), Arc::new(Causes::new(Ballot::ZERO, 0)));
    let rows = LeaderRows::open(&store, shard, &nothing_in_flight, &unused).await.ok()?;
    let (op, version) =
        rows.last_write_async(&key).await.ok()?.map_or((Op::Del, Ballot::ZERO), |row| (row.op, row.upd));
    op.value().is_none_or(|value| !value.is_paged()).then_some(LoggedRow { key, op, version })
}
