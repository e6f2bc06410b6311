//! Decides at the leader which rows are garbage: expired and flushed values, and the pages that no collection uses any more.
//!
//! A large collection's pages share a *generation*, whose *anchor* names their key. A *trim marker* names a subtree that was cut off.

use super::rows::LeaderRows;
use crate::collections::paged::{Generation, ROOT_PAGES, children_of, generation_of};
use crate::store::{Error, StoredRow, parse_anchor_owner};
use crate::types::{Key, Value};

/// One command takes no further pages once it has this many rows.
const ROWS_MAX: usize = 1_024;
/// Stands for no bound on the height of a page's children.
const ANY_HEIGHT: u8 = u8::MAX;

/// The rows to delete. Each of the `keys` is a value's, an anchor's or a trim marker's. Of many pages it finds only some. Blocking.
pub(super) fn find(rows: &LeaderRows, keys: Vec<Key>, time: i64) -> Result<Vec<Key>, Error> {
    let mut search = Search { rows, found: Vec::new() };
    for key in keys {
        let Some(row) = rows.stored_row(&key)? else { continue };
        let Some(value) = row.op.value() else { continue };
        let is_garbage = match Generation::of_anchor_or_marker(&key) {
            None => rows.is_garbage(&key, &row, time),
            // Its value is the stamp of the subtree's top page.
            Some((generation, Some(top))) => search.add_subtree(generation, top, ANY_HEIGHT, Some(value.as_bytes()))?,
            Some((generation, None)) => search.add_if_orphaned(generation, value)?,
        };
        search.found.extend(is_garbage.then_some(key));
    }
    Ok(search.found)
}

/// Its methods return whether they have added all pages. Those go from the leaves up, so that the rest can always be found.
struct Search<'a> {
    rows: &'a LeaderRows,
    found: Vec<Key>,
}

impl Search<'_> {
    fn value(&self, key: &Key) -> Result<Option<Value>, Error> {
        Ok(self.rows.stored_row(key)?.and_then(StoredRow::into_row).map(|row| row.value))
    }

    fn add_if_orphaned(&mut self, generation: Generation, anchor: &Value) -> Result<bool, Error> {
        let Some(owner) = parse_anchor_owner(anchor) else { return Ok(false) };
        if self.value(&owner)?.as_ref().and_then(generation_of) == Some(generation) {
            return Ok(false);
        }
        for root in ROOT_PAGES {
            if !self.add_subtree(generation, root, ANY_HEIGHT, None)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A page that does not begin with the `stamp` is left alone: its generation is in use, and has given the number to another page.
    fn add_subtree(
        &mut self,
        generation: Generation,
        page: u64,
        height_max: u8,
        stamp: Option<&[u8]>,
    ) -> Result<bool, Error> {
        if self.found.len() >= ROWS_MAX {
            return Ok(false);
        }
        let is_meant = |value: &Value| value.as_bytes().starts_with(stamp.unwrap_or_default());
        let Some(value) = self.value(&generation.page_key(page))?.filter(is_meant) else { return Ok(true) };
        let mut leaves = Vec::new();
        for child in children_of(&value.into_bytes(), height_max) {
            if child.height == 0 {
                leaves.push(child.page);
            } else if !self.add_subtree(generation, child.page, child.height, stamp.and(Some(&child.stamp)))? {
                return Ok(false);
            }
        }
        self.found.extend(leaves.into_iter().chain([page]).map(|page| generation.page_key(page)));
        Ok(true)
    }
}
