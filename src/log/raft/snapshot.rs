//! The rows of a snapshot on their way to another voter.
//!
//! They are read while they change. They are all committed, and the entries after the snapshot bring the rest. Each voter drops old tombstones
//! by itself, so a row from before the snapshot that the sender lacks has been deleted.

use std::collections::BTreeMap;
use std::io;

use outrigger_protocol::store::update::Op;
use outrigger_types::{Ballot, Key, ShardId};

use super::machine::{Machine, Shards};
use crate::change::Row;
use crate::stream::{Reader, Writer};

/// The next rows of a shard, in the order of their keys. `None` ends the snapshot.
type Part = Option<(ShardId, Vec<Row>)>;

pub(super) async fn send_rows(shards: &dyn Shards, writer: &mut Writer) -> io::Result<()> {
    for shard in shards.list().await? {
        let mut after = None;
        loop {
            let rows = shards.rows_after(&shard, after).await?;
            let Some(last) = rows.last() else { break };
            after = Some(last.key.clone());
            writer.send(&Part::Some((shard.clone(), rows))).await?;
        }
    }
    writer.send(&Part::None).await
}

/// `version` is that of the snapshot's last write.
pub(super) async fn receive_rows(machine: &Machine, version: Ballot, reader: &mut Reader) -> io::Result<()> {
    let shards = &*machine.shards;
    // The last key that has arrived of each shard that this voter had before.
    let mut compared: BTreeMap<_, _> = shards.list().await?.into_iter().map(|shard| (shard, None)).collect();
    while let Some((shard, mut rows)) = reader.next::<Part>().await? {
        if let Some((after, last)) = compared.get_mut(&shard).zip(rows.last()) {
            delete_missing(shards, &shard, after.replace(last.key.clone()), &rows, version).await?;
        }
        // This voter has applied the others, and may have dropped the tombstones that followed them.
        let applied = machine.version();
        rows.retain(|row| row.version > applied);
        shards.apply(&shard, rows).await;
    }
    for (shard, after) in compared {
        delete_missing(shards, &shard, after, &[], version).await?;
    }
    Ok(())
}

/// Deletes the old values that are not among the `sent` rows, from `after` up to the last of those. If there are none, it goes to the end.
async fn delete_missing(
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
