//! Both ends of the transfer of one shard's rows from the leader. They are read while they change, and the log brings the rest.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use outrigger_types::{Ballot, Key, ShardId};

use crate::change::Row;
use crate::missing::delete_missing;
use crate::origin::Origin;
use crate::shards::Shards;
use crate::stream::{Opening, decode, encode};

/// The receiver lets its file catch up after this many bytes, so that the rows leave room for those of the log.
const UNSYNCED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The next rows in the order of their keys, and none at the end. They include all writes up to the version.
type RowsPart = Result<(Ballot, Vec<Row>), String>;

/// The shards have every write up to the `version`.
pub(crate) fn send_rows(shards: Arc<dyn Shards>, shard: ShardId, version: Ballot) -> BoxStream<'static, Bytes> {
    let next = move |after: Option<Option<Key>>| {
        let (shards, shard) = (Arc::clone(&shards), shard.clone());
        async move {
            let Some(after) = after else { return Ok(None) };
            let rows = shards.rows_after(&shard, after).await?;
            let last = rows.last().map(|last| Some(last.key.clone()));
            Ok::<_, io::Error>(Some(((version, rows), last)))
        }
    };
    let parts = stream::try_unfold(Some(None), next).map_err(|error| error.to_string());
    parts.map(|part: RowsPart| encode(&part).unwrap_or_default()).boxed()
}

/// Returns the version up to which the shard now has the writes. They are durable.
pub(super) async fn receive_rows(
    origin: &Origin,
    shards: &dyn Shards,
    shard: &ShardId,
    timeout: Duration,
) -> io::Result<Ballot> {
    let mut parts = origin.ask(Opening::Rows(shard.clone()), timeout).await.map_err(io::Error::other)?;
    let (mut after, mut unsynced_bytes) = (None, 0);
    loop {
        let part = parts.next().await.ok_or_else(|| io::Error::other("the leader has broken off its rows"))?;
        let (version, rows) = decode::<RowsPart>(&part)?.map_err(io::Error::other)?;
        if !shards.is_healthy() {
            return Err(io::Error::other("a file of this node takes no rows, or its disk is full"));
        }
        delete_missing(shards, shard, after, &rows, version).await?;
        after = rows.last().map(|last| last.key.clone());
        shards.apply(shard, rows).await;
        unsynced_bytes += part.len();
        if after.is_none() || unsynced_bytes >= UNSYNCED_BYTES_MAX {
            shards.sync_shard(shard).await?;
            unsynced_bytes = 0;
        }
        if after.is_none() {
            return Ok(version);
        }
    }
}
