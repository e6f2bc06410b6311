//! Lists, scans and counts of a remote shard, which a replica serves.

use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::call::{ReplicaCall, without_copy_error};
use super::messages::{ReplicaQuery, SentRow};
use crate::api::admission::fair::FairPermit;
use crate::api::error::{ApiError, Written};
use crate::api::execution::engine::queries::{LeaderAnswer, LeaderQuery};
use crate::api::execution::service::Service;
use crate::store::{Item, KeyCounts, KeyPage, ListQuery, Page, PageQuery, StoredUsage};
use crate::types::{Ballot, Key, NodeId, ShardId, ValueType};

/// How long a list waits for its turn.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a list looks whether the local writes before it have been chosen.
const OUTBOX_CHECK_EVERY: Duration = Duration::from_millis(5);
/// How often a list turns to another replica without getting a row.
const FAILOVERS_MAX: usize = 3;

/// The rows of another node's snapshot. If that node fails, the rest comes from a later snapshot of another.
pub(in crate::api) struct RemoteRows {
    service: Arc<Service>,
    shard: ShardId,
    /// What is left to list.
    query: ListQuery,
    /// `None` at the end.
    source: Option<ListSource>,
    /// A watch's changes go on from this very snapshot.
    is_of_watch: bool,
    _permit: FairPermit,
}

enum ListSource {
    Replica(ReplicaCall),
    Leader(LeaderAnswer),
}

impl RemoteRows {
    pub(in crate::api::execution) fn of_watch(self) -> Self {
        Self { is_of_watch: true, ..self }
    }

    pub(in crate::api) async fn next(&mut self) -> Result<Option<Vec<Item>>, ApiError> {
        for _ in 0..FAILOVERS_MAX {
            let rows: Result<Vec<SentRow>, ApiError> = match &mut self.source {
                None => return Ok(None),
                Some(ListSource::Replica(call)) => call.next().await.map_err(Into::into),
                Some(ListSource::Leader(parts)) => parts.next().await.map_err(Into::into),
            };
            match rows {
                Ok(rows) => {
                    let items: Vec<Item> = rows.into_iter().map(Item::from).collect();
                    self.query.after = items.last().map(|last| last.key.clone());
                    self.source.take_if(|_| items.is_empty());
                    return Ok(self.source.is_some().then_some(items));
                }
                Err(why) if self.is_of_watch => return Err(why),
                Err(_) => {}
            }
            self.source = Some(self.service.open_rows(&self.shard, &self.query, None).await?.1);
        }
        Err(without_copy_error(&self.shard, "its replicas keep breaking off the list"))
    }
}

impl Service {
    /// Whether the shard is remote. If not, waits until this node has its copy.
    pub(in crate::api) async fn is_listed_remotely(&self, shard: &ShardId) -> Result<bool, ApiError> {
        match self.fetch_copy(shard).await {
            Ok(()) => Ok(false),
            Err(_) if self.replicator.is_remote(shard) => Ok(true),
            Err(error) => Err(ApiError::from_store(error, Written::No)),
        }
    }

    /// Opens a snapshot on `replica`, or on any. Also returns the number of that replica's last event before it.
    /// On the log, that is the version up to which the leader's snapshot has the writes.
    pub(in crate::api) async fn remote_rows(
        &self,
        shard: &ShardId,
        query: ListQuery,
        replica: Option<&NodeId>,
    ) -> Result<(u64, RemoteRows), ApiError> {
        let _permit = self.begin_remote_list(shard).await?;
        let (last_event, source) = self.open_rows(shard, &query, replica).await?;
        let service = self.this.upgrade().ok_or_else(|| ApiError::Busy("this node is shutting down".to_owned()))?;
        let (shard, is_of_watch) = (shard.clone(), replica.is_some());
        Ok((last_event, RemoteRows { service, shard, query, source: Some(source), is_of_watch, _permit }))
    }

    async fn open_rows(
        &self,
        shard: &ShardId,
        query: &ListQuery,
        replica: Option<&NodeId>,
    ) -> Result<(u64, ListSource), ApiError> {
        let ListQuery { prefix, after, keys_only } = query.clone();
        if let Some(engine) = self.engine.get() {
            let query = LeaderQuery::Rows { shard: shard.clone(), prefix, after, keys_only };
            let (version, parts): (Ballot, _) = engine.ask(&query).await?;
            return Ok((version.0.cast_unsigned(), ListSource::Leader(parts)));
        }
        let query = ReplicaQuery::Rows { prefix, after, keys_only };
        let (last_event, call) = match replica {
            Some(replica) => self.call_replica(replica, shard, &query).await?,
            None => self.call_any_replica(shard, &query).await?,
        };
        Ok((last_event, ListSource::Replica(call)))
    }

    pub(in crate::api) async fn remote_page(&self, shard: &ShardId, query: PageQuery) -> Result<Page, ApiError> {
        let PageQuery { prefix, after, limit, keys_only, bytes_max } = query;
        let (rows, next): (Vec<SentRow>, _) = if let Some(engine) = self.engine.get() {
            let _permit = self.begin_remote_list(shard).await?;
            engine.ask(&LeaderQuery::Page { shard: shard.clone(), prefix, after, keys_only, limit, bytes_max }).await?.0
        } else {
            self.list_remotely(shard, ReplicaQuery::Page { prefix, after, keys_only, limit, bytes_max }).await?
        };
        Ok(Page { items: rows.into_iter().map(Item::from).collect(), next })
    }

    pub(in crate::api) async fn remote_scan(
        &self,
        shard: &ShardId,
        only_type: Option<ValueType>,
        cursor: u64,
        limit: usize,
    ) -> Result<KeyPage, ApiError> {
        let (keys, cursor) = self.list_remotely(shard, ReplicaQuery::Scan { only_type, cursor, limit }).await?;
        Ok(KeyPage { keys, cursor })
    }

    pub(in crate::api) async fn remote_random_key(&self, shard: &ShardId) -> Result<Option<Key>, ApiError> {
        self.list_remotely(shard, ReplicaQuery::RandomKey).await
    }

    /// Unless it `is_exact`, the count may miss the latest writes.
    pub(in crate::api) async fn remote_key_counts(
        &self,
        shard: &ShardId,
        is_exact: bool,
    ) -> Result<KeyCounts, ApiError> {
        if let Some(engine) = self.engine.get() {
            let _permit = self.begin_remote_list(shard).await?;
            return Ok(engine.ask(&LeaderQuery::KeyCounts(shard.clone())).await?.0);
        }
        self.list_remotely(shard, ReplicaQuery::KeyCounts { is_exact }).await
    }

    /// Writes wait for this, so it does not queue behind lists.
    pub(in crate::api) async fn remote_usage(&self, shard: &ShardId, is_of_org: bool) -> Result<StoredUsage, ApiError> {
        if let Some(engine) = self.engine.get() {
            return Ok(Box::pin(engine.ask(&LeaderQuery::Usage { shard: shard.clone(), is_of_org })).await?.0);
        }
        Ok(Box::pin(self.call_any_replica(shard, &ReplicaQuery::Usage { is_of_org })).await?.0)
    }

    pub(super) async fn list_remotely<T: DeserializeOwned>(
        &self,
        shard: &ShardId,
        query: ReplicaQuery,
    ) -> Result<T, ApiError> {
        let _permit = self.begin_remote_list(shard).await?;
        Ok(Box::pin(self.call_any_replica(shard, &query)).await?.0)
    }

    /// Waits until the replicas have this node's local writes.
    pub(in crate::api) async fn local_writes_passed_on(&self, id: &ShardId) -> Result<(), ApiError> {
        let (shard, deadline) = (self.store().shard(id), self.deadline(self.timeout(None)));
        for (key, version) in shard.local_write_versions() {
            while shard.local_write_version(&key) == Some(version) {
                if deadline.left().is_zero() {
                    return Err(without_copy_error(id, "its local writes have not reached the replicas yet"));
                }
                tokio::time::sleep(OUTBOX_CHECK_EVERY).await;
            }
        }
        Ok(())
    }

    /// Waits for that, and for a permit.
    async fn begin_remote_list(&self, id: &ShardId) -> Result<FairPermit, ApiError> {
        self.local_writes_passed_on(id).await?;
        let permit = tokio::time::timeout(PERMIT_TIMEOUT, self.permits.remote_lists.take(Some(&id.org))).await;
        permit.map_err(|_| ApiError::Busy("too many lists are being read from replicas; try again".to_owned()))
    }
}
