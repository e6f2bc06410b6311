//! The pages that commands have written in a transaction buffer. Pure.
//!
//! Pages are the rows that hold the parts of a large collection. They are grouped by *generation*, the id that all pages of one collection
//! share, so that only the pages of collections that still exist at the end are committed.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::api::error::ApiError;
use crate::collections::paged::{Generation, PageWrites};
use crate::store::transaction::{TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX};
use crate::store::update::Change;
use crate::types::Key;

/// Pages by key. `None` deletes the page.
type PageRows = BTreeMap<Key, Option<Bytes>>;

/// The written pages, with their number (`rows`) and total size. Cheap to clone: clones share the map until one of them writes.
#[derive(Debug, Clone, Default)]
pub(in crate::api) struct WrittenPages {
    /// The pages of each generation. `None` until the first is written.
    by_generation: Option<Arc<BTreeMap<Generation, PageRows>>>,
    rows: usize,
    bytes: usize,
}

impl WrittenPages {
    pub(in crate::api) fn rows(&self) -> usize {
        self.rows
    }

    pub(in crate::api) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The page as it was written here. `None` if it was not written, or was deleted.
    pub(super) fn get(&self, generation: Generation, key: &Key) -> Option<&Bytes> {
        self.by_generation.as_ref()?.get(&generation)?.get(key)?.as_ref()
    }

    /// Records writes and deletions of pages. Fails if all pages together no longer fit into one transaction.
    pub(in crate::api) fn add(&mut self, PageWrites { life: generation, rows }: PageWrites) -> Result<(), ApiError> {
        let of_generation = Arc::make_mut(self.by_generation.get_or_insert_default()).entry(generation).or_default();
        let weight = |page: &Option<Bytes>| page.as_ref().map_or(0, Bytes::len);
        for (key, page) in rows {
            self.bytes += weight(&page);
            match of_generation.insert(key, page) {
                Some(before) => self.bytes -= weight(&before),
                None => self.rows += 1,
            }
        }
        // The limits are those of a whole transaction, which also has to hold the collection's head. So reaching one is too much.
        if self.rows >= TRANSACTION_KEYS_MAX || self.bytes >= TRANSACTION_BYTES_MAX {
            return Err(ApiError::TooLarge(format!(
                "a command or transaction rewrites at most {TRANSACTION_KEYS_MAX} pages and {TRANSACTION_BYTES_MAX} bytes of \
                 collections; nothing was written: change fewer elements at once"
            )));
        }
        Ok(())
    }

    /// The writes and deletions of one generation's pages.
    pub(in crate::api) fn changes_of(&self, generation: Generation) -> impl Iterator<Item = (Key, Change)> {
        let change = |page: &Option<Bytes>| page.clone().map_or(Change::Del, |page| Change::Put(page.into()));
        let rows = self.by_generation.as_ref().and_then(|by_generation| by_generation.get(&generation));
        rows.into_iter().flatten().map(move |(key, page)| (key.clone(), change(page)))
    }
}
