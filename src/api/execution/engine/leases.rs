//! The rows on which the leader grants leases.

use std::sync::Arc;

use outrigger_log::Row as LoggedRow;

use super::causes::Causes;
use super::rows::LeaderRows;
use crate::replication::log::logged_row;
use crate::store::update::Op;
use crate::store::{Store, StoredRow};
use crate::types::{Ballot, Key, ShardId};

/// See [`outrigger_log::RowReader`]. A large collection is not leased, since nearly all of its reads need pages.
pub(super) async fn row_to_lease(store: Arc<Store>, shard: ShardId, key: Key) -> Option<LoggedRow> {
    let (nothing_in_flight, unused) = (Arc::default(), Arc::new(Causes::new(Ballot::ZERO, 0)));
    let rows = LeaderRows::open(&store, shard, &nothing_in_flight, &unused).await.ok()?;
    let never_written = StoredRow { op: Op::Del, upd: Ballot::ZERO, ballot: Ballot::ZERO };
    let row = rows.last_write_async(&key).await.ok()?.unwrap_or(never_written);
    row.op.value().is_none_or(|value| !value.is_paged()).then(|| logged_row(key, row))
}
