//! The lists of keys for a command that a node runs itself although it has no copy of the shard. Each list that the command stops for is
//! fetched from a replica, and the command runs again.
//!
//! That is the slow way, which is taken only if no replica can run the command. docs/known-limits.md says when.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::service::Service;
use crate::api::admission::budget::{Budget, Stop};
use crate::api::error::ApiError;
use crate::store::{Item, KeyPage, ListQuery};
use crate::types::{Key, ShardId, Value, ValueType};

/// A prefix, and the type of the keys if only one is wanted.
pub(super) type KeySelection = (String, Option<ValueType>);

#[derive(Default)]
pub(in crate::api) struct FetchedLists(Mutex<ListsSoFar>);

#[derive(Default)]
struct ListsSoFar {
    /// Each in the order of the keys' hashes.
    lists: HashMap<KeySelection, Arc<Vec<Key>>>,
    bytes: usize,
    /// What the last attempt has stopped for.
    wanted: Option<KeySelection>,
}

impl FetchedLists {
    /// The keys, or a `Stop` if they have to be fetched first.
    pub(super) fn get(&self, selection: KeySelection) -> Result<Arc<Vec<Key>>, Stop> {
        let mut fetched = self.0.lock();
        if let Some(keys) = fetched.lists.get(&selection) {
            return Ok(Arc::clone(keys));
        }
        fetched.wanted = Some(selection);
        Err(Stop::NeedsCatchUp)
    }

    /// Fetches the keys that the last attempt has stopped for.
    pub(super) async fn fetch_wanted(&self, service: &Service, shard: &ShardId) -> Result<(), ApiError> {
        let Some((prefix, only_type)) = self.0.lock().wanted.take() else { return Ok(()) };
        let query = ListQuery { prefix: prefix.clone(), after: None, keys_only: only_type.is_none() };
        let has_type = move |item: &Item, _: &Budget| Ok(item.value.as_ref().map(Value::value_type) == only_type);
        let bytes_max = service.memory_bounds().list_page.saturating_sub(self.0.lock().bytes);
        let mut keys = service.search_keys(shard, query, bytes_max, Box::new(has_type)).await?;
        keys.sort_by_cached_key(KeyPage::hash_of);
        let mut fetched = self.0.lock();
        fetched.bytes += keys.iter().map(|key| key.as_str().len()).sum::<usize>();
        fetched.lists.insert((prefix, only_type), Arc::new(keys));
        Ok(())
    }
}
