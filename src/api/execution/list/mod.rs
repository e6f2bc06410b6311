//! Lists keys: of one shard, or of all shards of an org merged in key order (`merge.rs`).
//!
//! - A *page* is one response of a list, not a page of a large collection. It reads one snapshot of each shard.
//! - A *full list* has no pages. That of one shard is streamed from a snapshot as it is read, however large it is. That of an org needs
//!   the rows of all shards before it knows its first key. So it is collected in memory, and its size is limited.
//!
//! An org's list includes shards that only other nodes store. If there may be such shards, a majority is asked for their names.

mod merge;

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::OwnedSemaphorePermit;

use self::merge::{KeyAtLimit, ListChunk, Merge, item_bytes};
use super::command::{List, ReadConsistency, Scope};
use super::fallback::Fallback;
use super::remote::lists::RemoteRows;
use super::service::Service;
use crate::api::admission::fair::FairPermit;
use crate::api::admission::work_memory::WorkMemory;
use crate::api::error::{ApiError, Written};
use crate::clock::Clock;
use crate::store::error::Error as StoreError;
use crate::store::{CROSS_NAMESPACE_KINDS, Item, LIST_WAIT_MAX, ListQuery, Page, PageQuery, Rows, Shard};
use crate::types::{Key, Namespace, Org, ShardId};

/// The most keys on one page.
pub const PAGE_KEYS_MAX: usize = 10_000;
/// The default number of keys on a page.
pub const PAGE_KEYS_DEFAULT: usize = 1_000;
/// A page ends once its keys and values reach this many bytes. Fewer under a small limit of memory.
pub const PAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The most bytes of keys and values that a whole list of an org may have.
pub const ORG_LIST_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The most shards of an org that catch up at once for its list.
const CATCH_UPS_MAX: usize = 16;
/// How long a snapshot waits for a permit.
const SNAPSHOT_PERMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A page, possibly of many shards.
#[derive(Debug, Default)]
pub struct Listing {
    /// The rows in key order, with the namespace each is from.
    pub items: Vec<(Namespace, Item)>,
    /// The key after which the next page starts, or `None` at the end.
    pub next: Option<Key>,
}

impl Listing {
    /// The total size of the page's keys and values.
    pub(in crate::api) fn bytes(&self) -> usize {
        self.items.iter().map(|(_, item)| item_bytes(item)).sum()
    }
}

/// The rows of a snapshot, read at the client's pace. Their shard stays open meanwhile.
pub(in crate::api) enum SnapshotRows {
    Local { rows: Rows, _shard: Arc<Shard>, _permit: FairPermit },
    Remote(Box<RemoteRows>),
}

impl SnapshotRows {
    /// See [`Service::open_snapshot`].
    pub(super) async fn open(
        shard: Arc<Shard>,
        query: ListQuery,
        _permit: FairPermit,
        on_snapshot: impl FnMut() + Send + 'static,
    ) -> Result<Self, ApiError> {
        let rows =
            shard.rows_as_of(query, on_snapshot).await.map_err(|error| ApiError::from_store(error, Written::No))?;
        Ok(Self::Local { rows, _shard: shard, _permit })
    }

    pub(in crate::api) async fn next(&mut self) -> Result<Option<Vec<Item>>, ApiError> {
        match self {
            Self::Local { rows, .. } => rows.next().await.map_err(|error| ApiError::from_store(error, Written::No)),
            Self::Remote(rows) => Box::pin(rows.next()).await,
        }
    }
}

impl std::fmt::Debug for SnapshotRows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotRows").finish_non_exhaustive()
    }
}

/// A full list, consumed chunk by chunk.
#[derive(Debug)]
pub(in crate::api) enum FullListing {
    /// The shard is not stored here.
    Nothing,
    Shard(SnapshotRows),
    /// An org's list, which is held in memory.
    Org {
        items: std::vec::IntoIter<Item>,
        /// The time, on the service's monotonic clock, at which the list is abandoned.
        abandon_at: Duration,
        clock: Arc<dyn Clock>,
        _permit: OwnedSemaphorePermit,
        _memory: WorkMemory,
    },
}

impl FullListing {
    /// The next rows in key order, at least one; none at the end.
    pub(in crate::api) async fn next(&mut self) -> Result<Option<Vec<Item>>, ApiError> {
        match self {
            Self::Nothing => Ok(None),
            Self::Shard(rows) => rows.next().await,
            Self::Org { abandon_at, clock, .. } if clock.monotonic() > *abandon_at => {
                Err(ApiError::from_store(StoreError::Stalled(LIST_WAIT_MAX), Written::No))
            }
            Self::Org { items, .. } => {
                let mut chunk = ListChunk::default();
                while !chunk.is_full()
                    && let Some(item) = items.next()
                {
                    chunk.push(item);
                }
                Ok(Some(chunk.items).filter(|rows| !rows.is_empty()))
            }
        }
    }
}

impl Service {
    /// [`Self::catch_up_for`] of each shard that an org's list with this `prefix` covers.
    pub(in crate::api) async fn catch_up_org_for(
        &self,
        org: &Org,
        prefix: &str,
        consistency: ReadConsistency,
        fallback: &Fallback,
        is_visible: &(impl Fn(&ShardId) -> bool + Sync),
    ) -> Result<(), ApiError> {
        check_spans_namespaces(prefix)?;
        let ask = || async { Ok(self.replicator.shards().await?) };
        let of_majority = if consistency == ReadConsistency::Fresh && self.replicator.holds_every_shard() {
            // The cluster's own shard is on all voters, so it stands for all of this node's copies.
            self.unless_majority_lost(&ShardId::system(), 1, None, fallback, ask).await?
        } else {
            Some(ask().await?)
        };
        let Some(mut shards) = of_majority else { return Ok(()) };
        // The majority does not name a shard whose keys have all been deleted.
        shards.extend(self.shards_of(org.clone()).await?);
        shards.retain(|shard| shard.org == *org && is_visible(shard));
        shards.sort();
        shards.dedup();
        let catch_up = |shard: ShardId| async move { self.catch_up_for(&shard, consistency, fallback).await };
        stream::iter(shards).map(catch_up).buffer_unordered(CATCH_UPS_MAX).try_collect().await
    }

    /// Opens a snapshot of the shard's rows. `None` if nothing is stored in the shard.
    ///
    /// A snapshot keeps its shard open, so it needs one of a limited number of permits, which the orgs share. Otherwise one org's slow
    /// readers could keep all open shards from being closed, and no other shard could be opened.
    /// `on_snapshot` is called at the moment of the snapshot, so that a watch can note its position in the change feed.
    pub(in crate::api) async fn open_snapshot(
        &self,
        shard: &ShardId,
        query: ListQuery,
        on_snapshot: impl FnMut() + Send + 'static,
    ) -> Result<Option<SnapshotRows>, ApiError> {
        self.fetch_copy(shard).await.map_err(|error| ApiError::from_store(error, Written::No))?;
        let permit = self.snapshot_permit(shard).await?;
        let Some(shard) = self.open_without_partial_transaction(shard).await? else { return Ok(None) };
        SnapshotRows::open(shard, query, permit, on_snapshot).await.map(Some)
    }

    pub(super) async fn snapshot_permit(&self, shard: &ShardId) -> Result<FairPermit, ApiError> {
        let permit = tokio::time::timeout(SNAPSHOT_PERMIT_TIMEOUT, self.permits.snapshots.take(Some(&shard.org))).await;
        permit.map_err(|_| {
            let max = self.store().open_shards_max().div_ceil(2);
            ApiError::Busy(format!(
                "too many whole lists and snapshots of watches are being read: an org has {max} at most; try again"
            ))
        })
    }

    /// Starts a full list. An org's list covers the shards that `is_visible` accepts. `rows_max` is the most rows that the client will
    /// take.
    pub(in crate::api) async fn full_list(
        &self,
        scope: Scope,
        query: ListQuery,
        rows_max: usize,
        is_visible: &(impl Fn(&ShardId) -> bool + Sync),
    ) -> Result<FullListing, ApiError> {
        match scope {
            Scope::Shard(shard) => {
                if self.is_listed_remotely(&shard).await? {
                    let (_, rows) = Box::pin(self.remote_rows(&shard, query, None)).await?;
                    return Ok(FullListing::Shard(SnapshotRows::Remote(Box::new(rows))));
                }
                Ok(self.open_snapshot(&shard, query, || ()).await?.map_or(FullListing::Nothing, FullListing::Shard))
            }
            Scope::Org(org) => {
                check_spans_namespaces(&query.prefix)?;
                let _permit = self.org_list_permit().await?;
                let shards = self.every_shard_of(org.clone()).await?.into_iter().filter(is_visible).collect();
                let memory = self.pools.work.new_reservation();
                // The list's size is not known yet. So reserve ample memory, and release the excess once it is collected.
                memory.wait_for(2 * self.org_list_memory_max(), &org, &self.deadline(self.timeout(None))).await?;
                let listing = self.collect_org_rows(shards, query, rows_max).await?;
                memory.shrink_to(listing.bytes());
                let items: Vec<_> = listing.items.into_iter().map(|(_, item)| item).collect();
                let clock = Arc::clone(&self.clock);
                let abandon_at = clock.monotonic() + LIST_WAIT_MAX;
                Ok(FullListing::Org { items: items.into_iter(), abandon_at, clock, _permit, _memory: memory })
            }
        }
    }

    /// Waits for a permit to hold an org's full list in memory.
    async fn org_list_permit(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        match tokio::time::timeout(self.config().timeout_default, Arc::clone(&self.permits.org_lists).acquire_owned())
            .await
        {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(ApiError::Busy("too many lists of orgs are under way; try again".to_owned())),
        }
    }

    /// The memory bound of an org's full list. `memory.rs` has one bound for such a list and for a transaction.
    fn org_list_memory_max(&self) -> usize {
        self.memory_bounds().transaction
    }

    /// The first `rows_max` rows of an org's shards, from one snapshot of each shard. There may be a few more, if several shards have the
    /// last key, so the reader has to stop at `rows_max` itself.
    async fn collect_org_rows(
        &self,
        shards: Vec<ShardId>,
        query: ListQuery,
        rows_max: usize,
    ) -> Result<Listing, ApiError> {
        let bytes_max = ORG_LIST_BYTES_MAX.min(self.org_list_memory_max());
        let mut merge = Merge::new(rows_max, bytes_max, KeyAtLimit::Kept);
        for id in shards {
            let query = query.clone();
            if self.is_listed_remotely(&id).await? {
                let (_, mut rows) = Box::pin(self.remote_rows(&id, query, None)).await?;
                while let Some(items) = Box::pin(rows.next()).await?
                    && items.first().is_some_and(|first| merge.may_keep(&first.key))
                {
                    merge.add(&id.namespace, Page { items, next: None });
                }
            } else if let Some(shard) = self.open_without_partial_transaction(&id).await? {
                merge = self
                    .blocking(Some(&id.org), move |wanted| merge.add_shard(&shard, &query, wanted).map(|()| merge))
                    .await?;
            }
            if merge.is_over_size() {
                return Err(ApiError::TooLarge(format!(
                    "the list has more than {bytes_max} bytes of keys and values: ask for pages, with limit and after"
                )));
            }
        }
        Ok(merge.finish())
    }

    /// One page. Of one shard it is a consistent snapshot of this node's copy; a shard that is not stored here has no
    /// keys.
    pub async fn list(&self, list: List) -> Result<Listing, ApiError> {
        self.list_filtered(list, &|_| true).await
    }

    /// One page. An org's page covers the shards that `is_visible` accepts.
    pub(in crate::api) async fn list_filtered(
        &self,
        list: List,
        is_visible: &(impl Fn(&ShardId) -> bool + Sync),
    ) -> Result<Listing, ApiError> {
        let query = PageQuery {
            prefix: list.prefix,
            after: list.after,
            limit: list.limit.clamp(1, PAGE_KEYS_MAX),
            keys_only: list.keys_only,
            bytes_max: self.memory_bounds().list_page,
        };
        match list.scope {
            Scope::Shard(shard) => {
                let page = self.page(&shard, query).await?;
                let items = page.items.into_iter().map(|item| (shard.namespace.clone(), item)).collect();
                Ok(Listing { items, next: page.next })
            }
            Scope::Org(org) => {
                check_spans_namespaces(&query.prefix)?;
                let mut merge = Merge::new(query.limit, query.bytes_max, KeyAtLimit::Dropped);
                let shards: Vec<_> = self.every_shard_of(org).await?.into_iter().filter(is_visible).collect();
                for shard in shards {
                    merge.add(&shard.namespace, self.page(&shard, query.clone()).await?);
                }
                Ok(merge.finish())
            }
        }
    }

    /// One page of one shard.
    pub(in crate::api) async fn page(&self, shard: &ShardId, query: PageQuery) -> Result<Page, ApiError> {
        if self.is_listed_remotely(shard).await? {
            return self.remote_page(shard, query).await;
        }
        let Some(open_shard) = self.open_without_partial_transaction(shard).await? else {
            return Ok(Page { items: Vec::new(), next: None });
        };
        self.blocking(Some(&shard.org), move |_| open_shard.page(&query)).await
    }
}

/// Refuses to list a whole org, unless `prefix` is one of the few that may be listed across namespaces, such as `ns/`.
fn check_spans_namespaces(prefix: &str) -> Result<(), ApiError> {
    if crate::store::is_cross_namespace_prefix(prefix) {
        return Ok(());
    }
    let kinds = CROSS_NAMESPACE_KINDS.map(|kind| format!("{kind}/")).join(", ");
    let why = format!(
        "the path names no namespace: want /v1/kv/{{org}}/{{namespace}}/{{key}}, or no key for a list. \
         prefix={prefix:?} does not span namespaces, as {kinds} do"
    );
    Err(ApiError::Invalid(why))
}
