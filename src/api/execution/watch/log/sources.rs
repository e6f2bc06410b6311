//! Where a watch gets its snapshot, and the changes that the node's feed may lack.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use futures_util::future::OptionFuture;
use outrigger_log::{History, HistoryQuery, Prefix, WatchPosition};

use crate::api::error::ApiError;
use crate::api::execution::engine::Engine;
use crate::api::execution::engine::queries::LeaderQuery;
use crate::api::execution::list::SnapshotRows;
use crate::api::execution::service::Service;
use crate::store::feed::Watch;
use crate::store::{Item, ListQuery, Rejection};
use crate::timers::HISTORY_RETRY;
use crate::types::{Ballot, Key, ShardId};

/// The keys that a watch follows, and the node on which it does.
pub(in crate::api::execution::watch) struct WatchedKeys {
    pub(in crate::api::execution::watch) service: Arc<Service>,
    pub(in crate::api::execution::watch) engine: Arc<Engine>,
    pub(in crate::api::execution::watch) shard: ShardId,
    pub(in crate::api::execution::watch) prefix: String,
}

/// The keys at one moment.
pub(super) struct WatchSnapshot {
    /// It has the log's writes up to this one.
    pub(super) version: Ballot,
    pub(super) local_writes: Vec<(Key, Ballot)>,
    pub(super) first_rows: Vec<Item>,
    /// `None` if nothing is stored in the shard.
    pub(super) other_rows: Option<SnapshotRows>,
}

/// The next changes, or else the version that a new snapshot must have at least.
pub(super) type HistoryAnswer = Result<History, Ballot>;

impl WatchedKeys {
    /// It is of this node's copy if that has reached `version_min`, and otherwise the leader's. `fed` skips what it has.
    pub(super) async fn snapshot(&self, version_min: Ballot, fed: &Arc<Watch>) -> Result<WatchSnapshot, ApiError> {
        let Self { service, engine, shard, prefix } = self;
        let is_remote = service.is_listed_remotely(shard).await?;
        let copied = engine.group(shard).copy_version(shard).filter(|version| !is_remote && *version >= version_min);
        let (version, query) = (Arc::new(AtomicI64::default()), ListQuery::prefix(prefix));
        fed.skip_to_latest();
        let local_writes = || {
            let mut all = copied.map(|_| service.store().shard(shard).local_write_versions()).unwrap_or_default();
            all.retain(|(key, _)| key.as_str().starts_with(prefix));
            all
        };
        let earlier_writes = local_writes();
        let mut rows = if let Some(copied) = copied {
            version.store(copied.0, Ordering::SeqCst);
            let (copy, version, fed) = (service.store().shard(shard), Arc::clone(&version), Arc::clone(fed));
            let on_snapshot = move || {
                version.fetch_max(copy.last_frame_version().0, Ordering::SeqCst);
                fed.skip_to_latest();
            };
            service.open_snapshot(shard, query, on_snapshot).await?
        } else {
            let (of_leader, rows) = service.remote_rows(shard, query, None).await?;
            version.store(of_leader.cast_signed(), Ordering::SeqCst);
            self.bring_copy_to(Ballot(of_leader.cast_signed())).await?;
            Some(SnapshotRows::Remote(Box::new(rows.of_watch())))
        };
        // The snapshot has been taken by the time that its first rows come.
        let first_rows = OptionFuture::from(rows.as_mut().map(SnapshotRows::next)).await.transpose()?.flatten();
        let (version, other_rows) = (Ballot(version.load(Ordering::SeqCst)), rows.filter(|_| first_rows.is_some()));
        // Those from before and after its moment. The feed tells of the ones that it lacks.
        let local_writes = [earlier_writes, local_writes()].concat();
        Ok(WatchSnapshot { version, local_writes, first_rows: first_rows.unwrap_or_default(), other_rows })
    }

    /// Returns whether the feed gets every change under the prefixes that a leader applies from now on, or is told of a gap.
    pub(super) async fn subscribe(&self, prefixes: Vec<Prefix>) -> bool {
        OptionFuture::from(self.engine.subscribe(prefixes)).await != Some(None)
    }

    /// Waits until a leader answers. It subscribes first, so that the feed gets all changes that follow a complete answer.
    pub(super) async fn history(
        self: Arc<Self>,
        prefixes: Vec<Prefix>,
        after: WatchPosition,
        is_from_client: bool,
    ) -> HistoryAnswer {
        let (shard, prefix) = (self.shard.clone(), self.prefix.clone());
        let query = LeaderQuery::History(HistoryQuery { shard, prefix, after, is_from_client });
        loop {
            if self.subscribe(prefixes.clone()).await {
                let _permit = self.service.permits.history_queries.take(Some(&self.shard.org)).await;
                if let Ok(answer) = self.ask(&query).await {
                    return answer;
                }
            }
            tokio::time::sleep(HISTORY_RETRY).await;
        }
    }

    async fn ask(&self, query: &LeaderQuery) -> Result<HistoryAnswer, Rejection> {
        let (answer, _): (HistoryAnswer, _) = self.engine.ask(query).await?;
        if let Some(last) = answer.as_ref().ok().and_then(|history| history.changes.last()) {
            self.bring_copy_to(last.row.version).await?;
        }
        Ok(answer)
    }

    /// A local read must not be older than what the leader has told a watcher.
    async fn bring_copy_to(&self, version: Ballot) -> Result<(), Rejection> {
        let group = self.engine.group(&self.shard);
        let is_behind = group.copy_version(&self.shard).is_some_and(|copied| copied < version);
        if is_behind { group.catch_up_copies().await } else { Ok(()) }
    }
}
