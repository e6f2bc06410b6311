//! The rows on which the leader grants leases.

use std::sync::Arc;

use outrigger_log::Row as LoggedRow;

use super::causes::Causes;
use super::rows::LeaderRows;
use crate::store::Store;
use crate::store::update::Op;
use crate::types::{Ballot, Key, ShardId};

/// See [`outrigger_log::RowReader`]. A large collection is not leased, since nearly all of its reads need pages.
pub(super) async fn row_to_lease(store: Arc<Store>, shard: ShardId, key: Key) -> Option<LoggedRow> {
    let (nothing_in_flight, unused) = (Arc::default(), Arc::new(Causes::new(Ballot::ZERO, 0)));
    let rows = LeaderRows::open(&store, shard, &nothing_in_flight, &unused).await.ok()?;
    let (op, version) =
        rows.last_write_async(&key).await.ok()?.map_or((Op::Del, Ballot::ZERO), |row| (row.op, row.upd));
    op.value().is_none_or(|value| !value.is_paged()).then_some(LoggedRow { key, op, version })
}
