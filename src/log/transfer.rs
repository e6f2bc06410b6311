//! Both ends of the transfer of one shard's rows from a voter, in the order of their keys. They are read while they change, and the log
//! brings the rest. The receiver deletes what the sender lacks, because its own file may be an old one.

use std::io;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use outrigger_protocol::store::update::Op;
use outrigger_types::{Ballot, Key, ShardId};
use serde::{Deserialize, Serialize};

use crate::change::Row;
use crate::shards::Shards;
use crate::stream::{Writer, decode};

/// The receiver lets its file catch up after this many bytes, so that the rows leave room for those of the log.
const UNSYNCED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The next rows, and none at the end. An error says why the sender cannot go on.
type RowsPart = Result<(Extent, Vec<Row>), String>;

/// The part of the log that the rows so far show.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Extent {
    /// They include all writes up to this version.
    pub(crate) version: Ballot,
    /// They include none after the entry of this index.
    pub(crate) index: u64,
}

/// `progress` gives a version up to which the shards have all writes, and the last entry of which they may have any.
pub(crate) async fn send(
    shards: &dyn Shards,
    shard: &ShardId,
    progress: impl Fn() -> (Ballot, u64),
    writer: &mut Writer,
) -> io::Result<()> {
    let ((version, _), mut after) = (progress(), None);
    loop {
        let rows = rows_to_send(shards, shard, after).await.map_err(|error| error.to_string());
        after = rows.as_ref().ok().and_then(|rows| Some(rows.last()?.key.clone()));
        let part: RowsPart = rows.map(|rows| (Extent { version, index: progress().1 }, rows));
        writer.send(&part).await?;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// It fails rather than leave a row out, which would count as deleted.
pub(crate) async fn rows_to_send(shards: &dyn Shards, shard: &ShardId, after: Option<Key>) -> io::Result<Vec<Row>> {
    let rows = shards.rows_after(shard, after).await?;
    if shards.lacks_rows(shard) { Err(io::Error::other(format!("it has lost its file of {shard}"))) } else { Ok(rows) }
}

/// The rows are durable on return.
pub(crate) async fn receive(
    mut parts: BoxStream<'static, Bytes>,
    shards: &dyn Shards,
    shard: &ShardId,
) -> io::Result<Extent> {
    let (mut unsynced_bytes, mut after) = (0, None);
    loop {
        let part = parts.next().await.ok_or_else(|| io::Error::other("the voter has broken off its rows"))?;
        let (extent, rows) = decode::<RowsPart>(&part)?.map_err(io::Error::other)?;
        let (is_last, last) = (rows.is_empty(), rows.last().map(|row| &row.key));
        let range = (std::mem::replace(&mut after, last.cloned()), last);
        delete_missing(shards, shard, range, |key| has_key(&rows, key), extent.version).await?;
        shards.apply(shard, rows).await;
        unsynced_bytes += part.len();
        if is_last || unsynced_bytes >= UNSYNCED_BYTES_MAX {
            shards.sync_shard(shard).await?;
            unsynced_bytes = 0;
        }
        if is_last {
            return Ok(extent);
        }
    }
}

/// The `rows` are in the order of their keys.
pub(crate) fn has_key(rows: &[Row], key: &Key) -> bool {
    rows.binary_search_by_key(&key, |row| &row.key).is_ok()
}

/// Deletes the values up to this `version` whose keys the sender lacks, after the first key and up to the `last`.
pub(crate) async fn delete_missing(
    shards: &dyn Shards,
    shard: &ShardId,
    (mut after, last): (Option<Key>, Option<&Key>),
    sender_has: impl Fn(&Key) -> bool,
    version: Ballot,
) -> io::Result<()> {
    let is_in_range = |key: &Key| last.is_none_or(|last| key < last);
    let is_missing = |row: &Row| is_in_range(&row.key) && !sender_has(&row.key);
    loop {
        let own = shards.rows_after(shard, after).await?;
        after = own.last().map(|last| last.key.clone()).filter(is_in_range);
        let deleted = own.into_iter().filter(|row| row.op != Op::Del && row.version <= version && is_missing(row));
        // No write has an odd version.
        let tombstone = |row: Row| {
            // An expiry outranks no local write.
            let has_expired = row.op.value().is_some_and(|value| value.has_expired(version.nanos()));
            let backdated = has_expired.then(|| Ballot(row.upd().0 + 1));
            Row { key: row.key, op: Op::Del, version: Ballot(version.0 + 1), backdated }
        };
        shards.apply(shard, deleted.map(tombstone).collect()).await;
        if after.is_none() {
            return Ok(());
        }
    }
}
