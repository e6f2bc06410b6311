//! Values that only some voters have, although they are below a GC floor that all have. Pure.
//!
//! Releases before 0.5.0 could lose such a value, or bring a deleted one back. No version tells which, so the voters are counted.

use std::collections::BTreeMap;

use outrigger_protocol::store::update::Op;
use outrigger_types::{Ballot, ShardId};
use serde::{Deserialize, Serialize};

use crate::change::Row;

/// A value that either the sender or the receiver of a merge has.
#[derive(Serialize, Deserialize)]
pub(super) struct Dispute {
    pub(super) shard: ShardId,
    pub(super) row: Row,
    pub(super) is_senders: bool,
}

/// The `disputes` are those of so many `voters` with one of them. The rows get this `version`, which is above the floor. A tie keeps the value.
pub(super) fn settle(disputes: Vec<Dispute>, voters: usize, version: Ballot) -> Vec<(ShardId, Row)> {
    let mut counted = BTreeMap::new();
    for dispute in disputes {
        counted.entry((dispute.shard.clone(), dispute.row.key.clone())).or_insert((dispute, 0)).1 += 1;
    }
    let settled = |(Dispute { shard, row, is_senders }, receivers): (Dispute, usize)| {
        let holders = if is_senders { voters - receivers } else { receivers };
        let (op, upd) =
            if 2 * holders >= voters { (row.op.clone(), row.upd()) } else { (Op::Del, Ballot(row.upd().0 + 1)) };
        (shard, Row { key: row.key, op, version, backdated: Some(upd) })
    };
    counted.into_values().map(settled).collect()
}
