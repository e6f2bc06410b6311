//! Lists keys, page by page or in full: of one shard, or of all shards of an org merged in key order.
//!
//! An org's list includes shards that only other nodes store. If there may be such shards, a majority is asked for their names.
//!
//! A page reads one snapshot of each shard, and so does a full list. The full list of one shard is streamed as it is read, however large it
//! is. The full list of an org needs the rows of all shards before it knows its first key. So it is collected in memory, shard by shard,
//! and its size is limited.
//!
//! The scans behind the Redis commands `KEYS`, `SCAN` and `RANDOMKEY` are here too.
//!
//! A shard is looked up in one of two ways. `find_current` first tries to catch up if the node is behind. `find_consistent` also waits
//! while the copy holds only part of a transaction. A *page* here is one response of a list, not a page of a large collection.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use super::command::{List, Scope};
use super::service::Service;
use crate::api::admission::budget::{Budget, Stop, Wanted};
use crate::api::admission::fair::FairPermit;
use crate::api::admission::work_memory::{MemoryUse, WorkMemory};
use crate::api::error::{ApiError, Written};
use crate::clock::Clock;
use crate::store::error::Error as StoreError;
use crate::store::{CROSS_NAMESPACE_KINDS, Item, LIST_WAIT_MAX, ListQuery, Page, PageQuery, Rows, Shard, Walked};
use crate::types::{Key, Namespace, ShardId, ValueType};

/// The most keys on one page.
pub const PAGE_KEYS_MAX: usize = 10_000;
/// The default number of keys on a page.
pub const PAGE_KEYS_DEFAULT: usize = 1_000;
/// A page ends once its keys and values reach this many bytes. Fewer under a small limit of memory.
pub const PAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The most bytes of keys and values that a whole list of an org may have.
pub const ORG_LIST_BYTES_MAX: usize = 64 * 1024 * 1024;
/// How long a snapshot waits for a permit.
const SNAPSHOT_PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How many rows of an org's shard are merged at once.
const MERGE_ROWS: usize = 1_024;
/// A chunk of rows ends once its keys and values reach this many bytes.
const MERGE_BYTES_SOFT_MAX: usize = 256 * 1024;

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
        self.items.iter().map(|(_, item)| weight(item)).sum()
    }
}

/// The rows of a snapshot, read at the client's pace. Their shard stays open meanwhile.
pub(in crate::api) struct HeldRows {
    rows: Rows,
    shard: Arc<Shard>,
    _permit: FairPermit,
}

impl HeldRows {
    pub(in crate::api) async fn next(&mut self) -> Result<Option<Vec<Item>>, ApiError> {
        self.rows.next().await.map_err(|error| ApiError::from_store(error, Written::No))
    }
}

impl std::fmt::Debug for HeldRows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.shard.fmt(f)
    }
}

/// A full list, consumed chunk by chunk.
#[derive(Debug)]
pub(in crate::api) enum FullListing {
    /// The shard is not stored here.
    Nothing,
    Shard(HeldRows),
    /// An org's list, which is held in memory.
    Org {
        /// All in memory.
        items: std::vec::IntoIter<Item>,
        /// The time, on the service's monotonic clock, at which the list is abandoned.
        until: Duration,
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
            Self::Org { until, clock, .. } if clock.monotonic() > *until => {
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
    /// Opens a snapshot of the shard's rows ([`Shard::rows_as_of`]). `None` if nothing is stored in the shard.
    ///
    /// A snapshot keeps its shard open, so it needs one of a limited number of permits, which the orgs share. Otherwise one org's slow
    /// readers could keep all open shards from being closed, and no other shard could be opened.
    /// `mark` is called at the moment of the snapshot, so that a watch can note its position in the change feed.
    pub(in crate::api) async fn hold(
        &self,
        shard: &ShardId,
        query: ListQuery,
        mark: impl FnMut() + Send + 'static,
    ) -> Result<Option<HeldRows>, ApiError> {
        self.fetch_copy(shard).await.map_err(|error| ApiError::from_store(error, Written::No))?;
        let permit = tokio::time::timeout(SNAPSHOT_PERMIT_TIMEOUT, self.snapshots.take(Some(&shard.org))).await;
        let _permit = permit.map_err(|_| {
            let max = self.store().open_shards_max().div_ceil(2);
            ApiError::Busy(format!(
                "too many whole lists and snapshots of watches are being read: an org has {max} at most; try again"
            ))
        })?;
        let Some(shard) = self.find_consistent(shard).await? else { return Ok(None) };
        let rows = shard.rows_as_of(query, mark).await.map_err(|error| ApiError::from_store(error, Written::No))?;
        Ok(Some(HeldRows { rows, shard, _permit }))
    }

    /// Starts a full list. An org's list covers the shards that `shows` accepts. `rows_max` is the most rows that the client will take.
    pub(in crate::api) async fn whole(
        &self,
        scope: Scope,
        query: ListQuery,
        rows_max: usize,
        shows: &(impl Fn(&ShardId) -> bool + Sync),
    ) -> Result<FullListing, ApiError> {
        match scope {
            Scope::Shard(shard) => {
                Ok(self.hold(&shard, query, || ()).await?.map_or(FullListing::Nothing, FullListing::Shard))
            }
            Scope::Org(org) => {
                check_spans_namespaces(&query.prefix)?;
                let _permit = self.org_list_permit().await?;
                let shards = self.every_shard_of(org.clone()).await?.into_iter().filter(shows).collect();
                let memory = self.pools.work.memory();
                // The list's size is not known yet. Reserve twice its limit, and release the excess once it is collected.
                memory.wait_for(2 * self.memory().transaction, &org, &self.deadline(self.timeout(None))).await?;
                let listing = self.gather(shards, query, rows_max).await?;
                memory.shrink_to(listing.bytes());
                let items: Vec<_> = listing.items.into_iter().map(|(_, item)| item).collect();
                let clock = Arc::clone(&self.clock);
                let until = clock.monotonic() + LIST_WAIT_MAX;
                Ok(FullListing::Org { items: items.into_iter(), until, clock, _permit, _memory: memory })
            }
        }
    }

    /// The first `rows_max` rows of an org's shards, from one snapshot of each shard.
    async fn gather(&self, shards: Vec<ShardId>, query: ListQuery, rows_max: usize) -> Result<Listing, ApiError> {
        let bytes_max = ORG_LIST_BYTES_MAX.min(self.memory().transaction);
        let mut merge = Merge::new(rows_max, bytes_max);
        for id in shards {
            let Some(shard) = self.find_consistent(&id).await? else { continue };
            let query = query.clone();
            merge = self
                .blocking(Some(&id.org), move |wanted| merge.add_shard(&shard, &query, wanted).map(|()| merge))
                .await?;
            if merge.is_over_size() {
                return Err(ApiError::TooLarge(format!(
                    "the list has more than {bytes_max} bytes of keys and values: ask for pages, with limit and after"
                )));
            }
        }
        Ok(merge.finish())
    }

    /// Every key of one shard that `is_wanted`, from one snapshot, up to `bytes_max` bytes. It may run for the maximum request timeout.
    pub(in crate::api) async fn keys_where(
        &self,
        shard: &ShardId,
        prefix: String,
        bytes_max: usize,
        is_wanted: impl Fn(&Key, &Budget) -> Result<bool, Stop> + Send + 'static,
    ) -> Result<Vec<Key>, ApiError> {
        let Some(found) = self.find_consistent(shard).await? else { return Ok(Vec::new()) };
        let query = ListQuery { prefix, after: None, keys_only: true };
        let within = self.config().timeout_max;
        let (deadline, memory) = (self.deadline(within), self.pools.work.memory());
        let walk = move |wanted: &Wanted| {
            let budget = Budget::until(deadline, wanted);
            // `last` is the verdict on the latest key. An error in it (out of time or memory) ends the scan and is returned.
            let (mut keys, mut bytes, mut last) = (Vec::new(), 0, Ok(false));
            found.walk(&query, |item| {
                last = is_wanted(&item.key, &budget);
                if last == Ok(true) {
                    bytes += item.key.as_str().len();
                    keys.push(item.key);
                    last = memory.hold(MemoryUse::Reply, bytes + 2 * keys.len() * size_of::<Key>()).map(|()| true);
                }
                if bytes > bytes_max || last.is_err() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            Ok(last.map(|_| (keys, bytes)))
        };
        let (keys, bytes) =
            self.blocking(Some(&shard.org), walk).await?.map_err(|stop| stop.error("the search for keys", within))?;
        if bytes > bytes_max {
            return Err(ApiError::TooLarge(format!("the reply would exceed {bytes_max} bytes: ask for fewer keys")));
        }
        Ok(keys)
    }

    /// Some keys of a shard from a cursor on, for a walk through all of them: see [`Shard::scan_keys`].
    /// A shard that is not stored here has none.
    pub(in crate::api) async fn walk_keys(
        &self,
        shard: &ShardId,
        only: Option<ValueType>,
        cursor: u64,
        limit: usize,
    ) -> Result<Walked, ApiError> {
        let Some(found) = self.find_current(shard).await? else { return Ok(Walked::default()) };
        self.blocking(Some(&shard.org), move |_| found.scan_keys(only, cursor, limit)).await
    }

    /// A random key of a shard, chosen about uniformly.
    pub(in crate::api) async fn any_key(&self, shard: &ShardId) -> Result<Option<Key>, ApiError> {
        let Some(found) = self.find_current(shard).await? else { return Ok(None) };
        self.blocking(Some(&shard.org), move |_| found.any_key(rand::random())).await
    }

    /// One page. Of one shard it is a consistent snapshot of this node's copy; a shard that is not stored here has no
    /// keys.
    pub async fn list(&self, list: List) -> Result<Listing, ApiError> {
        self.list_of(list, &|_| true).await
    }

    /// One page. An org's page covers the shards that `shows` accepts.
    pub(in crate::api) async fn list_of(
        &self,
        list: List,
        shows: &(impl Fn(&ShardId) -> bool + Sync),
    ) -> Result<Listing, ApiError> {
        let query = PageQuery {
            prefix: list.prefix,
            after: list.after,
            limit: list.limit.clamp(1, PAGE_KEYS_MAX),
            keys_only: list.keys_only,
            bytes_max: self.memory().list_page,
        };
        match list.scope {
            Scope::Shard(shard) => {
                let page = self.page(&shard, query).await?;
                let items = page.items.into_iter().map(|item| (shard.namespace.clone(), item)).collect();
                Ok(Listing { items, next: page.next })
            }
            Scope::Org(org) => {
                check_spans_namespaces(&query.prefix)?;
                let mut merge = Merge::new(query.limit, query.bytes_max);
                let shards: Vec<_> = self.every_shard_of(org).await?.into_iter().filter(shows).collect();
                for shard in shards {
                    merge.add(&shard.namespace, self.page(&shard, query.clone()).await?);
                }
                Ok(merge.finish())
            }
        }
    }

    /// One page of one shard.
    pub(in crate::api) async fn page(&self, shard: &ShardId, query: PageQuery) -> Result<Page, ApiError> {
        let Some(found) = self.find_consistent(shard).await? else { return Ok(Page { items: Vec::new(), next: None }) };
        self.blocking(Some(&shard.org), move |_| found.page(&query)).await
    }
}

/// Refuses to list a whole org, unless `prefix` selects a kind of key that spans namespaces.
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

/// A chunk of an org's list: rows that are merged or returned together.
#[derive(Default)]
struct ListChunk {
    items: Vec<Item>,
    bytes: usize,
}

impl ListChunk {
    fn push(&mut self, item: Item) {
        self.bytes += weight(&item);
        self.items.push(item);
    }

    fn is_full(&self) -> bool {
        self.items.len() >= MERGE_ROWS || self.bytes >= MERGE_BYTES_SOFT_MAX
    }
}

/// Merges pages of many shards, keeping the lowest keys. Holds no more than one page's worth and the page being added.
struct Merge {
    limit: usize,
    bytes_max: usize,
    bytes: usize,
    rows: BTreeMap<(Key, Namespace), Item>,
    /// No key above this one may be shown on this page: some shard has more keys from here on.
    /// `None` while no row has been left out.
    horizon: Option<Key>,
}

impl Merge {
    fn new(limit: usize, bytes_max: usize) -> Self {
        Self { limit, bytes_max, bytes: 0, rows: BTreeMap::new(), horizon: None }
    }

    /// Adds one shard's page, then drops the highest keys until the rows fit into `limit` and `bytes_max`.
    fn add(&mut self, namespace: &Namespace, page: Page) {
        for item in page.items {
            self.bytes += weight(&item);
            self.rows.insert((item.key.clone(), namespace.clone()), item);
        }
        if let Some(next) = page.next {
            self.lower_horizon(next);
        }
        self.drop_beyond_horizon();
        while self.rows.len() > self.limit || self.bytes > self.bytes_max {
            // Drop the last key with all of its rows, so that the next page can begin between two keys.
            let mut keys = self.rows.keys().rev().map(|(key, _)| key);
            let Some(last) = keys.next().cloned() else { break };
            let Some(before) = keys.find(|key| **key != last).cloned() else { break };
            self.lower_horizon(before);
            self.drop_beyond_horizon();
        }
    }

    /// Adds one shard's rows, which come in key order. Stops at the horizon, or once the client no longer waits (`wanted`).
    fn add_shard(&mut self, shard: &Shard, query: &ListQuery, wanted: &Wanted) -> Result<(), StoreError> {
        let mut chunk = ListChunk::default();
        shard.walk(query, |item| {
            if !wanted.still() || self.horizon.as_ref().is_some_and(|horizon| item.key > *horizon) {
                return ControlFlow::Break(());
            }
            chunk.push(item);
            if chunk.is_full() {
                self.add(shard.namespace(), Page { items: std::mem::take(&mut chunk).items, next: None });
            }
            ControlFlow::Continue(())
        })?;
        self.add(shard.namespace(), Page { items: chunk.items, next: None });
        Ok(())
    }

    /// True if rows had to be dropped for their size, although fewer than `limit` remain.
    fn is_over_size(&self) -> bool {
        self.horizon.is_some() && self.rows.len() < self.limit
    }

    fn lower_horizon(&mut self, key: Key) {
        self.horizon = self.horizon.take().into_iter().chain([key]).min();
    }

    fn drop_beyond_horizon(&mut self) {
        let Some(horizon) = &self.horizon else { return };
        while let Some(entry) = self.rows.last_entry() {
            if entry.key().0 <= *horizon {
                break;
            }
            self.bytes = self.bytes.saturating_sub(weight(&entry.remove()));
        }
    }

    fn finish(self) -> Listing {
        let items = self.rows.into_iter().map(|((_, namespace), item)| (namespace, item)).collect();
        Listing { items, next: self.horizon }
    }
}

/// The bytes of a row's key and value.
fn weight(item: &Item) -> usize {
    item.key.as_str().len() + item.value.as_ref().map_or(0, |value| value.as_bytes().len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Ballot;

    fn item(key: &str) -> Item {
        Item { key: Key::parse(key).unwrap(), value: None, upd: Ballot(1) }
    }

    /// Pages through shards given as their keys, as a client would, in pages of `limit`.
    fn all_pages(shards: &[(&str, &[&str])], limit: usize) -> Vec<(String, String)> {
        let (mut after, mut seen) = (None::<Key>, Vec::new());
        for _ in 0..100 {
            let mut merge = Merge::new(limit, usize::MAX);
            for (name, keys) in shards {
                let mut rest = keys.iter().filter(|key| after.as_ref().is_none_or(|after| **key > after.as_str()));
                let items: Vec<_> = rest.by_ref().take(limit).map(|key| item(key)).collect();
                let next = rest.next().and(items.last()).map(|item| item.key.clone());
                merge.add(&Namespace::parse(name).unwrap(), Page { items, next });
            }
            let listing = merge.finish();
            seen.extend(listing.items.iter().map(|(name, item)| (item.key.to_string(), name.to_string())));
            after = listing.next;
            if after.is_none() {
                return seen;
            }
        }
        panic!("the pages never end");
    }

    #[test]
    fn pages_of_many_shards_show_every_row_once_in_key_order() {
        let shards: [(&str, &[&str]); 4] =
            [("b", &["ns/b", "ns/d", "ns/e", "ns/same"]), ("a", &["ns/a"]), ("c", &["ns/c", "ns/same"]), ("d", &[])];
        let expected = ["a", "b", "c", "d", "e", "same", "same"];
        for limit in 1..9 {
            let seen = all_pages(&shards, limit);
            let keys: Vec<_> = seen.iter().map(|(key, _)| key.trim_start_matches("ns/")).collect();
            assert_eq!(keys, expected, "pages of {limit}");
            // The key that two shards have is listed twice, in the order of their namespaces.
            assert_eq!(seen[5].1, "b");
            assert_eq!(seen[6].1, "c");
        }
    }
}
