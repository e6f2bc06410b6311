//! Asks the leader for lists and counts. It sends each answer on a stream of its own.
//!
//! Each part of an answer is a `Result<T, Rejection>`. The asking node has checked its client's rights and limits.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use outrigger_log::{GroupId, HistoryQuery, Origin};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Engine;
use super::messages::encode;
use crate::store::Rejection;
use crate::types::{Key, ShardId};

/// Each says what answers it.
#[derive(Serialize, Deserialize)]
pub(in crate::api::execution) enum LeaderQuery {
    /// The rows, and the key after which the next page begins.
    Page { shard: ShardId, prefix: String, after: Option<Key>, keys_only: bool, limit: usize, bytes_max: usize },
    /// The version up to which a snapshot has the writes, then its rows in chunks, then a chunk without rows.
    Rows { shard: ShardId, prefix: String, after: Option<Key>, keys_only: bool },
    /// The `History`, or else the version that a snapshot needs in its place.
    History(HistoryQuery),
    /// `KeyCounts`.
    KeyCounts(ShardId),
    /// `StoredUsage`, of the shard or of its org.
    Usage { shard: ShardId, is_of_org: bool },
    /// About the bytes that a copy of the shard takes.
    CopyBytes(ShardId),
    /// The group's shards that have a key.
    Shards(GroupId),
    /// The version up to which the group's shards have the writes.
    AppliedVersion(GroupId),
}

impl LeaderQuery {
    /// The one whose leader answers it.
    fn group(&self) -> GroupId {
        match self {
            Self::Page { shard, .. }
            | Self::Rows { shard, .. }
            | Self::History(HistoryQuery { shard, .. })
            | Self::KeyCounts(shard)
            | Self::Usage { shard, .. }
            | Self::CopyBytes(shard) => GroupId::of(shard),
            Self::Shards(group) | Self::AppliedVersion(group) => *group,
        }
    }
}

/// The rest of an answer. The mutex makes it `Sync`, and is never locked.
pub(in crate::api) struct LeaderAnswer(Mutex<BoxStream<'static, Bytes>>);

impl LeaderAnswer {
    pub(in crate::api::execution) async fn next<T: DeserializeOwned>(&mut self) -> Result<T, Rejection> {
        let part = self.0.get_mut().next().await.and_then(|part| rmp_serde::from_slice(&part).ok());
        part.unwrap_or_else(|| Err(Rejection::Busy("the leader has broken off the list; try again".to_owned())))
    }
}

/// Returns the first part of the answer.
pub(super) async fn ask<T: DeserializeOwned>(
    origin: &Origin,
    query: &LeaderQuery,
    timeout: Duration,
) -> Result<(T, LeaderAnswer), Rejection> {
    let parts = origin.query(encode(query), timeout).await;
    let mut parts = LeaderAnswer(Mutex::new(parts.map_err(|why| Rejection::NoQuorum(why.to_string()))?));
    Ok((parts.next().await?, parts))
}

impl Engine {
    /// See [`ask`].
    pub(in crate::api::execution) async fn ask<T: DeserializeOwned>(
        &self,
        query: &LeaderQuery,
    ) -> Result<(T, LeaderAnswer), Rejection> {
        ask(&self.groups[query.group()].origin, query, self.timeout_default).await
    }

    /// Waits until this voter has every write of the shard that was acknowledged before the call. `None` if it cannot tell.
    pub(in crate::api) async fn catch_up_with_leader(&self, shard: &ShardId) -> Option<()> {
        let (version, _) = self.ask(&LeaderQuery::AppliedVersion(GroupId::of(shard))).await.ok()?;
        self.group(shard).replica()?.wait_until_applied(version).await.then_some(())
    }
}
