//! The scans of one shard behind the Redis commands `KEYS`, `SCAN` and `RANDOMKEY`. Each reads this node's copy on a blocking thread.
//!
//! If this node is behind, each first tries to catch up on the shard. `KEYS` reads one snapshot, so it also waits while the copy holds only
//! part of a transaction.

use std::ops::ControlFlow;

use super::service::Service;
use crate::api::admission::budget::{Budget, CancelToken, Deadline, Stop};
use crate::api::admission::work_memory::{MemoryUse, WorkMemory};
use crate::api::error::ApiError;
use crate::store::{Item, KeyPage, ListQuery};
use crate::types::{Key, ShardId, ValueType};

impl Service {
    /// Every key with `prefix` that `is_match` accepts, from one snapshot. Fails if the keys have more than `bytes_max` bytes, or if the
    /// search takes longer than the maximum request timeout.
    pub(in crate::api) async fn keys_where(
        &self,
        shard: &ShardId,
        prefix: String,
        bytes_max: usize,
        is_match: impl Fn(&Key, &Budget) -> Result<bool, Stop> + Send + 'static,
    ) -> Result<Vec<Key>, ApiError> {
        let query = ListQuery { prefix, after: None, keys_only: true };
        self.search_keys(shard, query, bytes_max, Box::new(move |item, budget| is_match(&item.key, budget))).await
    }

    /// [`Self::keys_where`] among the rows of `query`.
    pub(super) async fn search_keys(
        &self,
        shard: &ShardId,
        query: ListQuery,
        bytes_max: usize,
        is_match: RowFilter,
    ) -> Result<Vec<Key>, ApiError> {
        let (timeout, memory) = (self.config().timeout_max, self.pools.work.new_reservation());
        let deadline = self.deadline(timeout);
        let matches = MatchingKeys { is_match, keys: Vec::new(), bytes: 0, bytes_max, memory, stop: None };
        let matches = self.walk_rows(shard, query, deadline, matches).await?;
        if let Some(stop) = matches.stop {
            return Err(stop.error("the search for keys", timeout));
        }
        if matches.bytes > bytes_max {
            return Err(ApiError::TooLarge(format!("the reply would exceed {bytes_max} bytes: ask for fewer keys")));
        }
        Ok(matches.keys)
    }

    /// Shows `matches` the rows, on another thread, until it has had enough.
    async fn walk_rows(
        &self,
        shard: &ShardId,
        query: ListQuery,
        deadline: Deadline,
        mut matches: MatchingKeys,
    ) -> Result<MatchingKeys, ApiError> {
        if self.is_listed_remotely(shard).await? {
            let (_, mut rows) = Box::pin(self.remote_rows(shard, query, None)).await?;
            while !matches.is_over()
                && let Some(items) = Box::pin(rows.next()).await?
            {
                let deadline = deadline.clone();
                let search = move |cancel_token: &CancelToken| {
                    let budget = Budget::until(deadline, cancel_token);
                    let _ = items.into_iter().try_for_each(|item| matches.visit(item, &budget));
                    Ok(matches)
                };
                matches = self.blocking(Some(&shard.org), search).await?;
            }
            return Ok(matches);
        }
        let Some(open_shard) = self.open_without_partial_transaction(shard).await? else { return Ok(matches) };
        let search = move |cancel_token: &CancelToken| {
            let budget = Budget::until(deadline, cancel_token);
            open_shard.walk(&query, |item| matches.visit(item, &budget))?;
            Ok(matches)
        };
        self.blocking(Some(&shard.org), search).await
    }

    /// The next keys from `cursor` on, and the cursor after them. A shard that is not stored here has no keys.
    pub(in crate::api) async fn scan_keys(
        &self,
        shard: &ShardId,
        only_type: Option<ValueType>,
        cursor: u64,
        limit: usize,
    ) -> Result<KeyPage, ApiError> {
        if self.is_listed_remotely(shard).await? {
            return self.remote_scan(shard, only_type, cursor, limit).await;
        }
        let Some(open_shard) = self.open_after_catch_up(shard).await? else { return Ok(KeyPage::default()) };
        let scan = move |cancel_token: &CancelToken| {
            open_shard.scan_keys(only_type, cursor, limit, || cancel_token.is_still_wanted())
        };
        self.blocking(Some(&shard.org), scan).await
    }

    /// A random key of a shard, chosen about uniformly.
    pub(in crate::api) async fn random_key(&self, shard: &ShardId) -> Result<Option<Key>, ApiError> {
        if self.is_listed_remotely(shard).await? {
            return self.remote_random_key(shard).await;
        }
        let Some(open_shard) = self.open_after_catch_up(shard).await? else { return Ok(None) };
        self.blocking(Some(&shard.org), move |_| open_shard.random_key(rand::random())).await
    }
}

type RowFilter = Box<dyn Fn(&Item, &Budget) -> Result<bool, Stop> + Send>;

/// The keys that a search has found so far.
struct MatchingKeys {
    is_match: RowFilter,
    keys: Vec<Key>,
    /// The total length of the keys.
    bytes: usize,
    bytes_max: usize,
    memory: WorkMemory,
    /// Set if the search runs out of time or memory.
    stop: Option<Stop>,
}

impl MatchingKeys {
    fn visit(&mut self, item: Item, budget: &Budget) -> ControlFlow<()> {
        self.stop = match (self.is_match)(&item, budget) {
            Ok(true) => self.push(item.key).err(),
            result => result.err(),
        };
        if self.is_over() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn is_over(&self) -> bool {
        self.bytes > self.bytes_max || self.stop.is_some()
    }

    /// Adds a key, and reserves memory for all keys so far. The vector may have twice the capacity that it needs.
    fn push(&mut self, key: Key) -> Result<(), Stop> {
        self.bytes += key.as_str().len();
        self.keys.push(key);
        self.memory.reserve(MemoryUse::Reply, self.bytes + 2 * self.keys.len() * size_of::<Key>())
    }
}
