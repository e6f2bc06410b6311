//! Finds the deletions that a node has missed, while it gets another's rows in the order of their keys. The sender may have dropped their tombstones.

use std::io;

use outrigger_protocol::store::update::Op;
use outrigger_types::{Ballot, Key, ShardId};

use crate::change::Row;
use crate::shards::Shards;

/// Deletes the values up to this `version` that are not among the `sent` rows, from `after` up to the last of those.
/// If there are none, it goes to the end.
pub(crate) async fn delete_missing(
    shards: &dyn Shards,
    shard: &ShardId,
    mut after: Option<Key>,
    sent: &[Row],
    version: Ballot,
) -> io::Result<()> {
    let is_in_range = |key: &Key| sent.last().is_none_or(|last| *key < last.key);
    let is_missing =
        |row: &Row| is_in_range(&row.key) && sent.binary_search_by_key(&&row.key, |sent| &sent.key).is_err();
    loop {
        let own = shards.rows_after(shard, after).await?;
        after = own.last().map(|last| last.key.clone()).filter(is_in_range);
        let deleted = own.into_iter().filter(|row| row.op != Op::Del && row.version <= version && is_missing(row));
        // No write has an odd version.
        let tombstone = |row| Row { op: Op::Del, version: Ballot(version.0 + 1), ..row };
        shards.apply(shard, deleted.map(tombstone).collect()).await;
        if after.is_none() {
            return Ok(());
        }
    }
}
