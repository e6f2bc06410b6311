//! The leader's end of a query. It reads its files while commands go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use outrigger_log::{GroupId, HistoryQuery};
use serde::Serialize;

use super::messages::encode;
use super::queries::LeaderQuery;
use crate::api::error::ApiError;
use crate::api::execution::list::SnapshotRows;
use crate::api::execution::remote::messages::SentRow;
use crate::api::execution::service::Service;
use crate::store::{Item, KeyCounts, ListQuery, Page, PageQuery, Rejection, Shard};
use crate::types::{Ballot, ShardId};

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
            LeaderQuery::History(query) => self.read_history(query).await?,
            LeaderQuery::KeyCounts(shard) => part(&match self.find_whole(&shard).await? {
                Some(found) => self.blocking(Some(&shard.org), move |_| found.key_counts()).await?,
                None => KeyCounts::default(),
            }),
            LeaderQuery::Usage { shard, is_of_org } => part(&self.usage_here(&shard, is_of_org).await?),
            LeaderQuery::CopyBytes(shard) => {
                let (store, org) = (Arc::clone(self.store()), shard.org.clone());
                part(&self.blocking(Some(&org), move |_| store.copy_bytes(&shard)).await?)
            }
            LeaderQuery::Shards(group) => {
                let mut shards = self.non_empty_shards(None, move |shard| group.has(shard)).await?;
                shards.extend(self.store().shards_missing_rows().into_iter().filter(|shard| group.has(shard)));
                part(&shards)
            }
            LeaderQuery::AppliedVersion(group) => part(&self.applied_version(group)),
        };
        Ok(stream::iter([Ok(answer)]).boxed())
    }

    fn applied_version(&self, group: GroupId) -> Ballot {
        let replica = self.engine.get().and_then(|engine| engine.groups[group].replica());
        replica.map_or(Ballot::ZERO, |replica| replica.applied_version())
    }

    async fn read_history(&self, query: HistoryQuery) -> Result<Bytes, ApiError> {
        let replica = self.engine.get().and_then(|engine| engine.group(&query.shard).replica());
        let org = query.shard.org.clone();
        let replica = replica.ok_or_else(|| ApiError::Busy("it is shutting down".to_owned()))?;
        let _permit = self.permits.history_reads.take(Some(&org)).await;
        let read = move |_: &_| Ok(part(&replica.history(&query).ok_or_else(|| replica.applied_version())));
        self.blocking(Some(&org), read).await
    }

    /// `None` if the shard has never been written.
    async fn find_whole(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        let found = self.find_here(shard).await?;
        if self.store().is_missing_rows(shard) {
            return Err(ApiError::Busy(format!("it has lost its file of {shard}")));
        }
        Ok(found.map(|found| Arc::new(found.without_local_writes())))
    }

    async fn stream_snapshot(&self, shard: &ShardId, query: ListQuery) -> Result<PartStream, ApiError> {
        let version = Arc::new(AtomicI64::new(self.applied_version(GroupId::of(shard)).0));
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
