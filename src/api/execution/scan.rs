//! The scans of one shard behind the Redis commands `KEYS`, `SCAN` and `RANDOMKEY`. Each reads this node's copy on a blocking thread.
//!
//! If this node is behind, each first tries to catch up on the shard. `KEYS` reads one snapshot, so it also waits while the copy holds only
//! part of a transaction.

use std::ops::ControlFlow;

use super::service::Service;
use crate::api::admission::budget::{Budget, CancelToken, Stop};
use crate::api::admission::work_memory::{MemoryUse, WorkMemory};
use crate::api::error::ApiError;
use crate::store::{KeyPage, ListQuery};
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
        let Some(open_shard) = self.open_without_partial_transaction(shard).await? else { return Ok(Vec::new()) };
        let query = ListQuery { prefix, after: None, keys_only: true };
        let timeout = self.config().timeout_max;
        let (deadline, memory) = (self.deadline(timeout), self.pools.work.new_reservation());
        let search = move |cancel_token: &CancelToken| {
            let budget = Budget::until(deadline, cancel_token);
            let mut matches = MatchingKeys::default();
            // Set if the search runs out of time or memory.
            let mut stop_reason = None;
            open_shard.walk(&query, |item| {
                stop_reason = match is_match(&item.key, &budget) {
                    Ok(true) => matches.push(item.key, &memory).err(),
                    Ok(false) => None,
                    Err(stop) => Some(stop),
                };
                if matches.bytes > bytes_max || stop_reason.is_some() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            })?;
            Ok((matches, stop_reason))
        };
        let (matches, stop_reason) = self.blocking(Some(&shard.org), search).await?;
        if let Some(stop) = stop_reason {
            return Err(stop.error("the search for keys", timeout));
        }
        if matches.bytes > bytes_max {
            return Err(ApiError::TooLarge(format!("the reply would exceed {bytes_max} bytes: ask for fewer keys")));
        }
        Ok(matches.keys)
    }

    /// The next keys from `cursor` on, and the cursor after them. A shard that is not stored here has no keys.
    pub(in crate::api) async fn scan_keys(
        &self,
        shard: &ShardId,
        only_type: Option<ValueType>,
        cursor: u64,
        limit: usize,
    ) -> Result<KeyPage, ApiError> {
        let Some(open_shard) = self.open_after_catch_up(shard).await? else { return Ok(KeyPage::default()) };
        self.blocking(Some(&shard.org), move |_| open_shard.scan_keys(only_type, cursor, limit)).await
    }

    /// A random key of a shard, chosen about uniformly.
    pub(in crate::api) async fn random_key(&self, shard: &ShardId) -> Result<Option<Key>, ApiError> {
        let Some(open_shard) = self.open_after_catch_up(shard).await? else { return Ok(None) };
        self.blocking(Some(&shard.org), move |_| open_shard.random_key(rand::random())).await
    }
}

/// The keys that a search has found so far.
#[derive(Default)]
struct MatchingKeys {
    keys: Vec<Key>,
    /// The total length of the keys.
    bytes: usize,
}

impl MatchingKeys {
    /// Adds a key, and reserves memory for all keys so far. The vector may have twice the capacity that it needs.
    fn push(&mut self, key: Key, memory: &WorkMemory) -> Result<(), Stop> {
        self.bytes += key.as_str().len();
        self.keys.push(key);
        memory.reserve(MemoryUse::Reply, self.bytes + 2 * self.keys.len() * size_of::<Key>())
    }
}
