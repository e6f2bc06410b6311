//! Gives a node all rows that another has in its files, and its GC floors (rules 8 and 24 of docs/protocol.md).
//!
//! Shards with equal checksums are skipped. Of the others, only the buckets travel that differ.

use std::collections::BTreeMap;
use std::io;

use outrigger_protocol::store::digest::{Buckets, Digest, Summary};
use outrigger_protocol::store::update::Op;
use outrigger_types::{Ballot, Key, ShardId};

use super::OldDisk;
use super::disputes::Dispute;
use crate::change::Row;
use crate::shards::Shards;
use crate::stream::{Reader, Writer};
use crate::transfer::{delete_missing, has_key, rows_to_send};

/// The last key that was looked at, which is `None` at the end, and the rows up to it.
type MergedPart = (Option<Key>, Vec<Row>);

pub(super) async fn send(
    (disk, shards): (&dyn OldDisk, &dyn Shards),
    (writer, reader): (&mut Writer, &mut Reader),
) -> io::Result<()> {
    let summaries = disk.summaries().await?;
    if let Some(shard) = shards.failed().first() {
        return Err(io::Error::other(format!("the file of {shard} has failed")));
    }
    writer.send_in_parts(&summaries).await?;
    while let Some((shard, theirs)) = reader.next::<Option<(ShardId, Digest)>>().await? {
        let own = disk.digest(&shard).await?;
        // Checksums leave the tombstones out if the floors differ.
        let buckets = if own.floor() == theirs.floor() { own.differing(&theirs) } else { Buckets::all() };
        writer.send(&(own.floor(), &buckets)).await?;
        let mut after = None;
        while !buckets.is_empty() {
            let mut rows = rows_to_send(shards, &shard, after).await?;
            after = rows.last().map(|last| last.key.clone());
            if after.is_none() {
                break;
            }
            rows.retain(|row| buckets.contains_key(&row.key));
            writer.send(&(&after, rows)).await?;
        }
        if disk.digest(&shard).await?.floor() != own.floor() {
            return Err(io::Error::other(format!("tombstones of {shard} were dropped while its rows were sent")));
        }
        writer.send(&MergedPart::default()).await?;
    }
    Ok(())
}

/// The rows are not synced. To collect `disputes` takes a scan of this node's files. `report` gets a sentence on the progress.
pub(super) async fn receive(
    (disk, shards): (&dyn OldDisk, &dyn Shards),
    (writer, reader): (&mut Writer, &mut Reader),
    mut disputes: Option<&mut Vec<Dispute>>,
    report: impl Fn(String),
) -> io::Result<()> {
    let mut theirs: BTreeMap<ShardId, Summary> = reader.next_in_parts().await?;
    let own = disk.summaries().await?;
    theirs.retain(|shard, summary| *summary != own.get(shard).copied().unwrap_or_default());
    for (number, shard) in (1..).zip(theirs.keys()) {
        let digest = disk.digest(shard).await?;
        writer.send(&Some((shard, &digest))).await?;
        let (floor, buckets): (Ballot, Buckets) = reader.next().await?;
        let (mut after, mut count) = (None, 0);
        loop {
            report(format!(
                "{shard}, which is shard {number} of the {} that differ: {count} rows so far",
                theirs.len()
            ));
            let (last, rows): MergedPart = reader.next().await?;
            let sender_has = |key: &Key| !buckets.contains_key(key) || has_key(&rows, key);
            if floor > digest.floor() {
                delete_missing(shards, shard, (after, last.as_ref()), sender_has, Ballot(floor.0 - 1)).await?;
            } else if let Some(disputes) = &mut disputes
                && floor == digest.floor()
                && floor > Ballot::ZERO
                && !buckets.is_empty()
            {
                disputes
                    .extend(find_disputes(shards, shard, (after, last.as_ref()), (&rows, sender_has), floor).await?);
            }
            count += rows.len();
            shards.apply(shard, rows).await;
            after = last;
            if after.is_none() {
                break;
            }
        }
        disk.raise_floor(shard, floor).await?;
    }
    writer.send(&None::<(ShardId, Digest)>).await
}

/// Among the keys after the first and up to the `last`.
async fn find_disputes(
    shards: &dyn Shards,
    shard: &ShardId,
    (mut after, last): (Option<Key>, Option<&Key>),
    (sent, sender_has): (&[Row], impl Fn(&Key) -> bool),
    floor: Ballot,
) -> io::Result<Vec<Dispute>> {
    let is_old_value = |row: &Row| row.op != Op::Del && row.version <= floor;
    let is_in_range = |key: &Key| last.is_none_or(|last| key <= last);
    let mut lacking: BTreeMap<_, _> = sent.iter().filter(|row| is_old_value(row)).map(|row| (&row.key, row)).collect();
    let mut disputes = Vec::new();
    loop {
        let own = shards.rows_after(shard, after).await?;
        after = own.last().map(|last| last.key.clone()).filter(is_in_range);
        for row in own.into_iter().filter(|row| is_in_range(&row.key)) {
            lacking.remove(&row.key);
            if is_old_value(&row) && !sender_has(&row.key) {
                disputes.push(Dispute { shard: shard.clone(), row, is_senders: false });
            }
        }
        if after.is_none() {
            let of_sender = |row: &Row| Dispute { shard: shard.clone(), row: row.clone(), is_senders: true };
            return Ok(disputes.into_iter().chain(lacking.into_values().map(of_sender)).collect());
        }
    }
}
