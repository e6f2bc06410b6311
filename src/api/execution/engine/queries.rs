//! Lists and counts. The leader reads its files for them while commands go on, and sends the answer on a stream of its own.
//!
//! Each part of an answer is a `Result<T, Rejection>`. The asking node has checked its client's rights and limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Engine;
use super::messages::encode;
use crate::api::error::ApiError;
use crate::api::execution::list::SnapshotRows;
use crate::api::execution::remote::messages::SentRow;
use crate::api::execution::service::Service;
use crate::store::{Item, KeyCounts, ListQuery, Page, PageQuery, Rejection, Shard};
use crate::types::{Ballot, Key, ShardId};

/// Each says what answers it.
#[derive(Serialize, Deserialize)]
pub(in crate::api::execution) enum LeaderQuery {
    /// The rows, and the key after which the next page begins.
    Page { shard: ShardId, prefix: String, after: Option<Key>, keys_only: bool, limit: usize, bytes_max: usize },
    /// The version up to which a snapshot has the writes, then its rows in chunks, then a chunk without rows.
    Rows { shard: ShardId, prefix: String, after: Option<Key>, keys_only: bool },
    /// `KeyCounts`.
    KeyCounts(ShardId),
    /// `StoredUsage`, of the shard or of its org.
    Usage { shard: ShardId, is_of_org: bool },
    /// The shards that have a key.
    Shards,
    /// The version up to which the shards have the writes.
    AppliedVersion,
}

/// The rest of an answer. The mutex makes it `Sync`, and is never locked.
pub(in crate::api) struct AnswerParts(Mutex<BoxStream<'static, Bytes>>);

impl AnswerParts {
    pub(in crate::api::execution) async fn next<T: DeserializeOwned>(&mut self) -> Result<T, Rejection> {
        let part = self.0.get_mut().next().await.and_then(|part| rmp_serde::from_slice(&part).ok());
        part.unwrap_or_else(|| Err(Rejection::Busy("the leader has broken off the list; try again".to_owned())))
    }
}

impl Engine {
    /// Returns the first part of the answer.
    pub(in crate::api::execution) async fn ask<T: DeserializeOwned>(
        &self,
        query: &LeaderQuery,
    ) -> Result<(T, AnswerParts), Rejection> {
        let parts = self.origin.query(encode(query), self.timeout_default).await;
        let mut parts = AnswerParts(Mutex::new(parts.map_err(|why| Rejection::NoQuorum(why.to_string()))?));
        Ok((parts.next().await?, parts))
    }

    /// Waits until this voter has every write that was acknowledged before the call. `None` if it cannot tell.
    pub(in crate::api) async fn catch_up_with_leader(&self) -> Option<()> {
        let (version, _) = self.ask(&LeaderQuery::AppliedVersion).await.ok()?;
        self.replica.upgrade()?.wait_until_applied(version).await.then_some(())
    }
}

type PartStream = BoxStream<'static, Result<Bytes, ApiError>>;

pub(super) fn answer(service: Arc<Service>, query: Bytes) -> BoxStream<'static, Bytes> {
    let parts = async move {
        let query = rmp_serde::from_slice(&query).map_err(|error| ApiError::Invalid(error.to_string()))?;
        service.answer_query(query).await
    };
    let refusal = |why| encode(&Err::<(), _>(Rejection::Busy(format!("the leader says: {why}"))));
    parts.into_stream().try_flatten().map(move |part| part.unwrap_or_else(refusal)).boxed()
}

fn part(answer: &impl Serialize) -> Bytes {
    encode(&Ok::<_, Rejection>(answer))
}

fn sent(items: Vec<Item>) -> Vec<SentRow> {
    items.into_iter().map(SentRow::from).collect()
}

impl Service {
    async fn answer_query(&self, query: LeaderQuery) -> Result<PartStream, ApiError> {
        let answer = match query {
            LeaderQuery::Page { shard, prefix, after, keys_only, limit, bytes_max } => {
                let bytes_max = bytes_max.min(self.memory_bounds().list_page);
                let query = PageQuery { prefix, after, limit, keys_only, bytes_max };
                let page = match self.find_whole(&shard).await? {
                    Some(found) => self.blocking(Some(&shard.org), move |_| found.page(&query)).await?,
                    None => Page::default(),
                };
                // It counts until the stream has taken it.
                let (answer, mut memory) =
                    (part(&(sent(page.items), page.next)), self.pools.large_responses.reservation_for(&shard.org));
                memory.resize(answer.len())?;
                return Ok(stream::iter([Ok(answer)]).inspect(move |_| _ = &memory).boxed());
            }
            LeaderQuery::Rows { shard, prefix, after, keys_only } => {
                return self.stream_snapshot(&shard, ListQuery { prefix, after, keys_only }).await;
            }
            LeaderQuery::KeyCounts(shard) => part(&match self.find_whole(&shard).await? {
                Some(found) => self.blocking(Some(&shard.org), move |_| found.key_counts()).await?,
                None => KeyCounts::default(),
            }),
            LeaderQuery::Usage { shard, is_of_org } => part(&self.usage_here(&shard, is_of_org).await?),
            LeaderQuery::Shards => {
                part(&[self.non_empty_shards(None).await?, self.store().shards_missing_rows()].concat())
            }
            LeaderQuery::AppliedVersion => part(&self.applied_version()),
        };
        Ok(stream::iter([Ok(answer)]).boxed())
    }

    fn applied_version(&self) -> Ballot {
        let replica = self.engine.get().and_then(|engine| engine.replica.upgrade());
        replica.map_or(Ballot::ZERO, |replica| replica.applied_version())
    }

    /// `None` if the shard has never been written.
    async fn find_whole(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        let found = self.find_here(shard).await?;
        if self.store().is_missing_rows(shard) {
            return Err(ApiError::Busy(format!("it has lost its file of {shard}")));
        }
        Ok(found)
    }

    async fn stream_snapshot(&self, shard: &ShardId, query: ListQuery) -> Result<PartStream, ApiError> {
        let version = Arc::new(AtomicI64::new(self.applied_version().0));
        let mut rows = None;
        if let Some(found) = self.find_whole(shard).await? {
            let (version, marked) = (Arc::clone(&version), Arc::clone(&found));
            let on_snapshot = move || _ = version.fetch_max(marked.last_frame_version().0, Ordering::SeqCst);
            rows = Some(SnapshotRows::open(found, query, self.snapshot_permit(shard).await?, on_snapshot).await?);
        }
        let next = async |mut rows: Option<SnapshotRows>| {
            let Some(open) = &mut rows else { return Ok(None) };
            Ok::<_, ApiError>(open.next().await?.map(|items| (part(&sent(items)), rows)))
        };
        // The snapshot has been taken by the time that its first rows come.
        let (first, rows) = next(rows).await?.unzip();
        let start = [part(&Ballot(version.load(Ordering::SeqCst)))].into_iter().chain(first).map(Ok);
        let end = stream::iter([Ok(part(&sent(Vec::new())))]);
        Ok(stream::iter(start).chain(stream::try_unfold(rows.flatten(), next)).chain(end).boxed())
    }
}
