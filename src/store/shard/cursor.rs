//! Stateless cursors over the keys of a shard, the basis of the Redis `SCAN`.
//!
//! A cursor is the number of a row in the shard's file, SQLite's `rowid`. A row keeps its number for as long as it exists, across
//! changes of its value and restarts, and a new row gets a number above all others. The walk goes downward. So a client gets every key
//! that existed from the start of the walk to its end, and the walk ends however fast others write. It gets no key that was deleted
//! before the start. One that was added or deleted meanwhile may be returned, and a key may be returned twice. Redis promises the same.
//!
//! A key that is still only in memory has no number yet, and will get one above the walk's position. So those keys are returned first.
//!
//! There is deliberately no meaningful order and no snapshot; `list.rs` has both. A row's number means nothing in another file, so
//! `portable_scan.rs` makes the cursors that clients get.
//!
//! The keys in memory are those of the *overlay*, which buffers committed changes (*frames*) until they are in the file. Picking a random
//! key (`random_key`) uses the same row numbers.

use std::collections::HashSet;

use super::Shard;
use super::list::ListQuery;
use crate::store::Error;
use crate::store::memory::overlay::{FileVersion, Visibility};
use crate::store::sqlite::queries::{self, KeyRange};
use crate::store::update::Op;
use crate::types::{Key, ValueType};

/// The size of the sample from which a random key is picked.
const SAMPLE_KEYS: usize = 16;
/// How many keys each further step checks if no key of the sample had a value.
const SEARCH_KEYS: usize = 1_024;

/// One page of a walk over a shard's keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyPage {
    /// The keys, in no particular order.
    pub keys: Vec<Key>,
    /// The cursor to go on from; zero at the end.
    pub cursor: u64,
}

/// Selects the keys that a walk returns: those with a value that has not expired at `time`, and is of the type `only` if that is given.
#[derive(Clone, Copy)]
struct LiveKeyFilter {
    only: Option<ValueType>,
    time: i64,
}

impl LiveKeyFilter {
    fn allows_type(self, value_type: ValueType) -> bool {
        self.only.is_none_or(|only| only == value_type)
    }

    fn matches(self, op: &Op) -> bool {
        op.value().is_some_and(|value| self.allows_type(value.value_type()) && !value.has_expired(self.time))
    }
}

impl Shard {
    /// About `limit` keys from `cursor` on, which is zero at the beginning; fewer or none if values have expired or were flushed. Blocking.
    pub fn walk_keys(&self, cursor: u64, limit: usize) -> Result<KeyPage, Error> {
        self.walk_keys_of(None, cursor, limit)
    }

    /// [`Shard::walk_keys`], limited to keys of the type `only`.
    pub(super) fn walk_keys_of(&self, only: Option<ValueType>, cursor: u64, limit: usize) -> Result<KeyPage, Error> {
        let time = self.check_usable()?.time();
        let filter = LiveKeyFilter { only, time };
        let limit = limit.max(1);
        // Fail while any key's last write before a restart is undecided, or rows are missing after a lost file.
        let all_client_keys = KeyRange::for_clients("", None);
        self.check_settled(&all_client_keys, None)?;
        if !self.has_rowids()? {
            // Another program created this file without rowids.
            return self.all_keys(only);
        }
        // Read the overlay first: a frame that leaves it meanwhile is in the file by then.
        let mut keys: HashSet<Key> = HashSet::new();
        if cursor == 0 {
            let in_memory = self.rows_with_frames(Visibility::Client, |key| !key.is_internal())?;
            keys.extend(in_memory.into_iter().filter(|(_, row)| filter.matches(&row.op)).map(|(key, _)| key));
        }
        let from = if cursor == 0 { i64::MAX } else { decode_cursor(cursor) };
        let version_before_query = self.state.overlay.file_version();
        let (rows, next_rowid) =
            self.query("scanning", |conn| queries::keys_with_values(conn, from, limit, self.flush_version()))?;
        for (key, expires, value_type) in rows {
            let matches_in_file =
                filter.allows_type(value_type) && expires.is_none_or(|expires| !expires.is_past(time));
            if self.matches_now(&key, filter, matches_in_file, version_before_query)? {
                keys.insert(key);
            }
        }
        Ok(KeyPage { keys: keys.into_iter().collect(), cursor: next_rowid.map_or(0, encode_cursor) })
    }

    /// Whether a key that a query has found in the file passes the filter once the overlay is taken into account. The key is read again
    /// only if that is in doubt.
    fn matches_now(
        &self,
        key: &Key,
        filter: LiveKeyFilter,
        matches_in_file: bool,
        version_before_query: FileVersion,
    ) -> Result<bool, Error> {
        let overlay = &self.state.overlay;
        match overlay.get(self.in_overlay(Visibility::Client), key) {
            // The file and the overlay agree.
            Some(frame) if matches_in_file && filter.matches(&frame.op) => Ok(true),
            // The file has not changed since the query, so no frame of the key has moved there in between.
            None if overlay.file_version() == version_before_query => Ok(matches_in_file),
            // The overlay's frame may be older than the file's row, or a deletion or a later expiry may just have been applied.
            _ => Ok(self.row(Visibility::Client, key)?.is_some_and(|row| filter.matches(&row.op))),
        }
    }

    /// A random key that has a value, chosen by `random`. The choice is about uniform, except for keys next to gaps that
    /// deletions left in the row numbers. Blocking.
    pub fn random_key(&self, random: u64) -> Result<Option<Key>, Error> {
        let mut page = self.random_sample(random)?;
        // The choice within a page uses the upper half of the random bits.
        let random_offset = usize::try_from(random >> 32).unwrap_or_default();
        let mut has_wrapped = false;
        loop {
            if let Some(key) = self.first_key_with_value(&page.keys, random_offset)? {
                return Ok(Some(key));
            }
            // Walk on. At the end of the shard, start again from its beginning, but only once.
            if page.cursor == 0 {
                if has_wrapped {
                    return Ok(None);
                }
                has_wrapped = true;
            }
            page = self.walk_keys(page.cursor, SEARCH_KEYS)?;
        }
    }

    /// A few neighbouring keys from a random position in the shard.
    fn random_sample(&self, random: u64) -> Result<KeyPage, Error> {
        let first_page = self.walk_keys(0, SAMPLE_KEYS)?;
        // The keys are not counted. Row numbers start at 1 and the walk goes downward, so the number at which it would continue
        // estimates how many keys follow the first page.
        let remaining_keys = decode_cursor(first_page.cursor).max(0).unsigned_abs();
        let total_keys = remaining_keys.saturating_add(first_page.keys.len() as u64);
        let index = random % total_keys.max(1);
        if index >= remaining_keys {
            return Ok(first_page);
        }
        let rowid = index.cast_signed() + 1;
        self.walk_keys(encode_cursor(rowid), SAMPLE_KEYS)
    }

    /// The first of `keys` that still has a value, starting at `offset` and wrapping around.
    fn first_key_with_value(&self, keys: &[Key], offset: usize) -> Result<Option<Key>, Error> {
        let (before, after) = keys.split_at(offset % keys.len().max(1));
        for key in after.iter().chain(before) {
            if self.read(key)?.is_some() {
                return Ok(Some(key.clone()));
            }
        }
        Ok(None)
    }

    /// All keys in one reply, for a file that has no row numbers to continue from.
    fn all_keys(&self, only: Option<ValueType>) -> Result<KeyPage, Error> {
        let mut keys = Vec::new();
        let query = ListQuery { prefix: String::new(), after: None, keys_only: only.is_none() };
        self.walk(&query, |item| {
            if only.is_none_or(|only| item.value.as_ref().is_some_and(|value| value.value_type() == only)) {
                keys.push(item.key);
            }
            std::ops::ControlFlow::Continue(())
        })?;
        Ok(KeyPage { keys, cursor: 0 })
    }
}

/// Encodes a row number as a cursor: twice its magnitude, plus one unless it is positive, so never zero. Small numbers stay small,
/// because some clients parse cursors as floats.
fn encode_cursor(number: i64) -> u64 {
    let magnitude = number.unsigned_abs();
    if number > 0 { magnitude.saturating_mul(2) } else { magnitude.saturating_mul(2).saturating_add(1) }
}

/// The row number that a cursor stands for.
fn decode_cursor(cursor: u64) -> i64 {
    let magnitude = i64::try_from(cursor / 2).unwrap_or(i64::MAX);
    if cursor.is_multiple_of(2) { magnitude } else { magnitude.saturating_neg() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::opened;

    #[test]
    fn a_cursor_decodes_to_its_row_number() {
        for row in [1, 2, 7, i64::MAX / 2, 0, -1, -5, i64::MIN / 4] {
            assert_eq!(decode_cursor(encode_cursor(row)), row);
            assert_ne!(encode_cursor(row), 0);
        }
        assert_eq!(decode_cursor(u64::MAX), -i64::MAX, "any cursor that a client makes up must decode");
    }

    #[tokio::test]
    async fn every_walk_finds_the_keys_that_exist_throughout_it() {
        walk_during_writes(200).await;
    }

    /// Cursors keep no state on the node, so one tenant's many scans cannot break another's.
    #[tokio::test]
    #[ignore = "long"]
    async fn thousands_of_concurrent_walks_find_the_keys_that_exist_throughout() {
        walk_during_writes(5_000).await;
    }

    struct WalkInProgress {
        cursor: u64,
        page_size: usize,
        seen: HashSet<Key>,
    }

    async fn walk_during_writes(walks: usize) {
        let (_dir, _store, shard) = opened();
        for n in 0..60 {
            shard.put(&format!("stays {n}"), "v").await.unwrap();
            shard.put(&format!("goes {n}"), "v").await.unwrap();
        }
        let mut walks: Vec<_> =
            (0..walks).map(|n| WalkInProgress { cursor: 0, page_size: 1 + n % 40, seen: HashSet::new() }).collect();
        let step = |walk: &mut WalkInProgress| {
            let page = shard.walk_keys(walk.cursor, walk.page_size).unwrap();
            walk.seen.extend(page.keys);
            walk.cursor = page.cursor;
        };
        walks.iter_mut().for_each(step);
        // The last row is deleted, so that another row can reuse its number.
        for n in (0..60).rev() {
            shard.del(&format!("goes {n}")).await.unwrap();
            shard.put(&format!("stays {n}"), "changed").await.unwrap();
            shard.put(&format!("new {n}"), "v").await.unwrap();
            walks.iter_mut().filter(|walk| walk.cursor != 0).take(50).for_each(step);
        }
        for walk in &mut walks {
            while walk.cursor != 0 {
                step(walk);
            }
            let stayed = walk.seen.iter().filter(|key| key.as_str().starts_with("stays ")).count();
            assert_eq!(stayed, 60);
        }
    }

    #[tokio::test]
    async fn a_walk_of_an_empty_shard_ends_at_once_and_deleted_keys_are_left_out() {
        let (_dir, _store, shard) = opened();
        assert_eq!(shard.walk_keys(0, 10).unwrap(), KeyPage::default());
        shard.put("k", "v").await.unwrap();
        shard.put("gone", "v").await.unwrap();
        shard.del("gone").await.unwrap();
        let walked = shard.walk_keys(0, 10).unwrap();
        assert_eq!((walked.keys.len(), walked.cursor), (1, 0));
        // Cursors that a client made up: the first stands for the highest row number, the second for the most negative one.
        assert_eq!(shard.walk_keys(u64::MAX - 1, 10).unwrap().keys.len(), 1, "above all rows that there are");
        assert_eq!(shard.walk_keys(u64::MAX, 10).unwrap(), KeyPage::default(), "below all of them");
    }

    /// Regression: a walk returned a deleted key whose tombstone left the overlay between the query and the look at the overlay.
    #[tokio::test]
    async fn a_key_whose_deletion_reaches_the_file_after_the_query_is_left_out() {
        let (_dir, _store, shard) = opened();
        let (key, filter) = (Key::parse("k").unwrap(), LiveKeyFilter { only: None, time: 0 });
        shard.put("k", "v").await.unwrap();
        let version_before_query = shard.state.overlay.file_version();
        shard.del("k").await.unwrap();
        shard.flush().unwrap();
        assert!(!shard.matches_now(&key, filter, true, version_before_query).unwrap());
    }

    /// A walk that went upwards would never end if others wrote new keys faster than it read.
    #[tokio::test]
    async fn a_walk_ends_however_fast_others_write() {
        let (_dir, _store, shard) = opened();
        for n in 0..20 {
            shard.put(&format!("k{n}"), "v").await.unwrap();
        }
        let (mut cursor, mut steps) = (0, 0);
        loop {
            cursor = shard.walk_keys(cursor, 2).unwrap().cursor;
            steps += 1;
            if cursor == 0 {
                break;
            }
            for n in 0..3 {
                shard.put(&format!("new {steps} {n}"), "v").await.unwrap();
            }
            assert!(steps < 30, "the walk must end");
        }
    }
}
