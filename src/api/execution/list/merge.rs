//! Merges the rows of an org's shards into one list in key order, keeping only the lowest keys that fit.
//!
//! The *horizon* is the highest key up to which no row has been left out. A page ends there, and the next one begins after it. Several
//! shards may have the same key, so the rows of one key are always kept or dropped together.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::Listing;
use crate::api::admission::budget::CancelToken;
use crate::store::error::Error as StoreError;
use crate::store::{Item, ListQuery, Page, Shard};
use crate::types::{Key, Namespace};

/// How many rows of an org's shard are merged at once.
const MERGE_ROWS: usize = 1_024;
/// A chunk of rows ends once its keys and values reach this many bytes.
const MERGE_BYTES_SOFT_MAX: usize = 256 * 1024;

/// A chunk of an org's list: rows that are merged or returned together.
#[derive(Default)]
pub(super) struct ListChunk {
    pub(super) items: Vec<Item>,
    bytes: usize,
}

impl ListChunk {
    pub(super) fn push(&mut self, item: Item) {
        self.bytes += item_bytes(&item);
        self.items.push(item);
    }

    pub(super) fn is_full(&self) -> bool {
        self.items.len() >= MERGE_ROWS || self.bytes >= MERGE_BYTES_SOFT_MAX
    }
}

/// What becomes of a key if the row limit falls between two of its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyAtLimit {
    /// It is left to the next page.
    Dropped,
    /// It is kept with all its rows, beyond the limit. This is for a full list, which has no next page.
    Kept,
}

/// Merges pages of many shards, keeping the lowest keys. Holds no more than one page's worth and the page being added.
pub(super) struct Merge {
    /// The most rows.
    limit: usize,
    at_limit: KeyAtLimit,
    bytes_max: usize,
    bytes: usize,
    /// The rows so far, whose size is `bytes`.
    rows: BTreeMap<(Key, Namespace), Item>,
    /// No key above this one may be shown on this page: some shard has more keys from here on.
    /// `None` while no row has been left out.
    horizon: Option<Key>,
}

impl Merge {
    pub(super) fn new(limit: usize, bytes_max: usize, at_limit: KeyAtLimit) -> Self {
        Self { limit, at_limit, bytes_max, bytes: 0, rows: BTreeMap::new(), horizon: None }
    }

    /// Adds one shard's page, then drops the highest keys until the rows fit into `limit` and `bytes_max`.
    pub(super) fn add(&mut self, namespace: &Namespace, page: Page) {
        for item in page.items {
            self.bytes += item_bytes(&item);
            self.rows.insert((item.key.clone(), namespace.clone()), item);
        }
        if let Some(next) = page.next {
            self.lower_horizon(next);
        }
        self.drop_beyond_horizon();
        while self.rows.len() > self.limit || self.bytes > self.bytes_max {
            // Drop the last key with all of its rows, so that the next page can begin between two keys.
            let mut keys = self.rows.keys().rev().map(|(key, _)| key);
            let Some(last_key) = keys.next().cloned() else { break };
            let Some(previous_key) = keys.find(|key| **key != last_key).cloned() else { break };
            if self.at_limit == KeyAtLimit::Kept
                && self.bytes <= self.bytes_max
                && self.rows_before(&last_key) < self.limit
            {
                break;
            }
            self.lower_horizon(previous_key);
            self.drop_beyond_horizon();
        }
    }

    /// Adds one shard's rows, which come in key order. Stops at the horizon, or once the client no longer waits (`wanted`).
    pub(super) fn add_shard(
        &mut self,
        shard: &Shard,
        query: &ListQuery,
        wanted: &CancelToken,
    ) -> Result<(), StoreError> {
        let mut chunk = ListChunk::default();
        shard.walk(query, |item| {
            if !wanted.is_still_wanted() || !self.may_keep(&item.key) {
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

    pub(super) fn may_keep(&self, key: &Key) -> bool {
        self.horizon.as_ref().is_none_or(|horizon| key <= horizon)
    }

    /// True if rows had to be dropped for their size, although fewer than `limit` remain. Meaningful only with `KeyAtLimit::Kept`.
    pub(super) fn is_over_size(&self) -> bool {
        self.horizon.is_some() && self.rows.len() < self.limit
    }

    /// The number of rows without those of `last_key`, the highest key.
    fn rows_before(&self, last_key: &Key) -> usize {
        self.rows.len() - self.rows.keys().rev().take_while(|(key, _)| key == last_key).count()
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
            self.bytes = self.bytes.saturating_sub(item_bytes(&entry.remove()));
        }
    }

    pub(super) fn finish(self) -> Listing {
        let items = self.rows.into_iter().map(|((_, namespace), item)| (namespace, item)).collect();
        Listing { items, next: self.horizon }
    }
}

/// The bytes of a row's key and value.
pub(super) fn item_bytes(item: &Item) -> usize {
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
            let mut merge = Merge::new(limit, usize::MAX, KeyAtLimit::Dropped);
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
    fn a_full_list_is_not_too_large_if_its_limit_falls_between_two_rows_of_one_key() {
        let merged = |bytes_max| {
            let mut merge = Merge::new(2, bytes_max, KeyAtLimit::Kept);
            for (namespace, keys) in [("a", ["ns/a", "ns/same"]), ("b", ["ns/same", "ns/z"])] {
                merge.add(&Namespace::parse(namespace).unwrap(), Page { items: keys.map(item).into(), next: None });
            }
            merge
        };
        let merge = merged(usize::MAX);
        assert!(!merge.is_over_size());
        let keys: Vec<_> = merge.finish().items.iter().map(|(_, item)| item.key.to_string()).collect();
        assert_eq!(keys, ["ns/a", "ns/same", "ns/same"]);
        assert!(merged("ns/a".len()).is_over_size(), "rows that do not fit in size are still reported");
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
