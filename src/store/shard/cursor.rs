//! Stateless cursors over the keys of a shard, the basis of the Redis `SCAN`.
//!
//! A cursor is the number of a row in the shard's file, SQLite's `rowid`. A row keeps its number for as long as it exists, across
//! changes of its value and restarts, and a new row gets a number above all others. The walk goes downward. So a client gets every key
//! that existed from the start of the walk to its end, and the walk ends however fast others write. A key that was added or deleted
//! meanwhile may be returned, and a key may be returned twice. Redis promises the same.
//!
//! A key that is still only in memory has no number yet, and will get one above the walk's position. So those keys are returned first.
//!
//! There is deliberately no meaningful order and no snapshot; `list.rs` has both. A row's number means nothing in another file, so
//! `portable_scan.rs` makes the cursors that clients get.
//!
//! The keys in memory are those of the *overlay*, which buffers committed changes (*frames*) until they are in the file. Picking a random
//! key (`any_key`) uses the same row numbers.

use std::collections::HashSet;

use super::Shard;
use super::list::ListQuery;
use crate::store::Error;
use crate::store::memory::overlay::Visibility;
use crate::store::sqlite::queries::{self, KeyRange};
use crate::store::update::Op;
use crate::types::{Key, ValueType};

/// The size of the sample from which a random key is picked.
const SAMPLE_KEYS: usize = 16;
/// How many keys each further step checks if no key of the sample had a value.
const SEARCH_KEYS: usize = 1_024;

/// Some keys of a shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Walked {
    /// In no order that means anything.
    pub keys: Vec<Key>,
    /// The cursor to go on from; zero at the end.
    pub cursor: u64,
}

impl Shard {
    /// About `limit` keys from `cursor` on, which is zero at the beginning; fewer or none if values have expired. Blocking.
    pub fn walk_keys(&self, cursor: u64, limit: usize) -> Result<Walked, Error> {
        self.walk_keys_of(None, cursor, limit)
    }

    /// [`Shard::walk_keys`], limited to keys of the type `only`.
    pub(super) fn walk_keys_of(&self, only: Option<ValueType>, cursor: u64, limit: usize) -> Result<Walked, Error> {
        let time = self.check_usable()?.time();
        let is_wanted = |kind| only.is_none_or(|only| only == kind);
        let is_live =
            |op: &Op| op.value().is_some_and(|value| is_wanted(value.value_type()) && !value.has_expired(time));
        let limit = limit.max(1);
        // Fail while any key's last write before a restart is undecided, or rows are missing after a lost file.
        self.check_settled(&KeyRange::for_clients("", None), None)?;
        if !self.has_rowids()? {
            // Another program created this file without rowids.
            return self.all_keys(only);
        }
        // Read the overlay first: a frame that leaves it meanwhile is in the file by then.
        let overlay = &self.state.overlay;
        let mut keys: HashSet<Key> = HashSet::new();
        if cursor == 0 {
            let waiting = overlay.copy_range(Visibility::Client, "", None, usize::MAX, || ()).frames;
            let live = waiting.into_iter().filter(|(key, pending)| !key.is_internal() && is_live(&pending.op));
            keys.extend(live.map(|(key, _)| key));
        }
        let from = if cursor == 0 { i64::MAX } else { number(cursor) };
        // `file_version` changes when frames move into the file. Below, an unchanged one proves that no frame slipped between the two
        // reads.
        let file_version = overlay.file_version();
        // Up to `limit` keys of the file from row `from` downward, each with its expiry and type, and the row to continue at.
        let (found, next) = self.query("scanning", |conn| queries::keys_with_values(conn, from, limit))?;
        for (key, expires, kind) in found {
            let is_live_in_file = is_wanted(kind) && expires.is_none_or(|expires| !expires.is_past(time));
            // Decide without a further query if the file and the overlay agree, or if the overlay has no frame for the key.
            let is_there = match overlay.get(Visibility::Client, &key) {
                Some(pending) if is_live_in_file && is_live(&pending.op) => true,
                None if is_live_in_file || overlay.file_version() == file_version => is_live_in_file,
                // A waiting frame may be older than the file's row, or a frame that extended the expiry may just have been
                // applied.
                _ => self.row(Visibility::Client, &key)?.is_some_and(|row| is_live(&row.op)),
            };
            if is_there {
                keys.insert(key);
            }
        }
        Ok(Walked { keys: keys.into_iter().collect(), cursor: next.map_or(0, self::cursor) })
    }

    /// A random key that has a value, chosen by `random`. The choice is about uniform, except for keys next to gaps that
    /// deletions left in the row numbers. Blocking.
    pub fn any_key(&self, random: u64) -> Result<Option<Key>, Error> {
        let newest = self.walk_keys(0, SAMPLE_KEYS)?;
        // The keys are not counted. Instead, the row number below the newest sample estimates how many `older` keys there are. Pick
        // one of those numbers and sample from there, or keep the newest sample, in proportion to the two counts.
        let older = number(newest.cursor).max(0).unsigned_abs();
        let index = random % older.saturating_add(newest.keys.len() as u64).max(1);
        let mut walked =
            if index < older { self.walk_keys(cursor(index.cast_signed() + 1), SAMPLE_KEYS)? } else { newest };
        // Try the sample's keys from a random one on, then walk on until a key has a value.
        let mut has_wrapped = false;
        loop {
            let from = usize::try_from(random >> 32).unwrap_or_default() % walked.keys.len().max(1);
            let (before, after) = walked.keys.split_at(from);
            for key in after.iter().chain(before) {
                if self.read(key)?.is_some() {
                    return Ok(Some(key.clone()));
                }
            }
            // None of these keys has a value any more. Wrap around only once.
            if walked.cursor == 0 && std::mem::replace(&mut has_wrapped, true) {
                return Ok(None);
            }
            walked = self.walk_keys(walked.cursor, SEARCH_KEYS)?;
        }
    }

    /// All keys in one reply, for a file that has no row numbers to continue from.
    fn all_keys(&self, only: Option<ValueType>) -> Result<Walked, Error> {
        let mut keys = Vec::new();
        let query = ListQuery { prefix: String::new(), after: None, keys_only: only.is_none() };
        self.walk(&query, |item| {
            if item.value.map(|value| value.value_type()) == only {
                keys.push(item.key);
            }
            std::ops::ControlFlow::Continue(())
        })?;
        Ok(Walked { keys, cursor: 0 })
    }
}

/// Encodes a row number as a cursor: twice its magnitude, plus one unless it is positive, so never zero. Small numbers stay small,
/// because some clients parse cursors as floats.
fn cursor(number: i64) -> u64 {
    let magnitude = number.unsigned_abs();
    if number > 0 { magnitude.saturating_mul(2) } else { magnitude.saturating_mul(2).saturating_add(1) }
}

/// The row number that a cursor stands for.
fn number(cursor: u64) -> i64 {
    let magnitude = i64::try_from(cursor / 2).unwrap_or(i64::MAX);
    if cursor.is_multiple_of(2) { magnitude } else { magnitude.saturating_neg() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::opened;

    #[test]
    fn a_row_s_number_comes_back_from_its_cursor() {
        for row in [1, 2, 7, i64::MAX / 2, 0, -1, -5, i64::MIN / 4] {
            assert_eq!(number(cursor(row)), row);
            assert_ne!(cursor(row), 0);
        }
        assert_eq!(number(u64::MAX), -i64::MAX, "whatever a client makes up is some number");
    }

    #[tokio::test]
    async fn every_walk_finds_the_keys_that_exist_throughout_it() {
        walk_beside_writes(200).await;
    }

    /// Cursors keep no state on the node, so one tenant's many scans cannot break another's.
    #[tokio::test]
    #[ignore = "long"]
    async fn thousands_of_concurrent_walks_find_the_keys_that_exist_throughout() {
        walk_beside_writes(5_000).await;
    }

    async fn walk_beside_writes(walks: usize) {
        let (_dir, _manager, shard) = opened();
        for n in 0..60 {
            shard.put(&format!("stays {n}"), "v").await.unwrap();
            shard.put(&format!("goes {n}"), "v").await.unwrap();
        }
        // Each walk has its cursor, its own page size, and the keys that it has seen.
        let mut walks: Vec<(u64, usize, HashSet<Key>)> = (0..walks).map(|n| (0, 1 + n % 40, HashSet::new())).collect();
        let step = |(cursor, limit, seen): &mut (u64, usize, HashSet<Key>)| {
            let walked = shard.walk_keys(*cursor, *limit).unwrap();
            seen.extend(walked.keys);
            *cursor = walked.cursor;
        };
        walks.iter_mut().for_each(step);
        // The last row is deleted, so that another row can reuse its number.
        for n in (0..60).rev() {
            shard.del(&format!("goes {n}")).await.unwrap();
            shard.put(&format!("stays {n}"), "changed").await.unwrap();
            shard.put(&format!("new {n}"), "v").await.unwrap();
            walks.iter_mut().filter(|walk| walk.0 != 0).take(50).for_each(step);
        }
        for walk in &mut walks {
            while walk.0 != 0 {
                step(walk);
            }
            let stayed = walk.2.iter().filter(|key| key.as_str().starts_with("stays ")).count();
            assert_eq!(stayed, 60);
        }
    }

    #[tokio::test]
    async fn a_walk_of_an_empty_shard_ends_at_once_and_deleted_keys_are_left_out() {
        let (_dir, _manager, shard) = opened();
        assert_eq!(shard.walk_keys(0, 10).unwrap(), Walked::default());
        shard.put("k", "v").await.unwrap();
        shard.put("gone", "v").await.unwrap();
        shard.del("gone").await.unwrap();
        let walked = shard.walk_keys(0, 10).unwrap();
        assert_eq!((walked.keys.len(), walked.cursor), (1, 0));
        // Cursors that a client made up: the first stands for the highest row number, the second for the most negative one.
        assert_eq!(shard.walk_keys(u64::MAX - 1, 10).unwrap().keys.len(), 1, "above all rows that there are");
        assert_eq!(shard.walk_keys(u64::MAX, 10).unwrap(), Walked::default(), "below all of them");
    }

    /// A walk that went upwards would never end if others wrote new keys faster than it read.
    #[tokio::test]
    async fn a_walk_ends_however_fast_others_write() {
        let (_dir, _manager, shard) = opened();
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
            assert!(steps < 30, "it goes on and on");
        }
    }
}
