//! The scan cursors that clients get, which are valid on every node.
//!
//! An ordinary scan goes through a shard's file in the order of SQLite's row numbers (`rowid`; see `cursor.rs`). Those mean something in
//! one file only, so a client's cursor also carries that file's *tag*, a random number.
//!
//! A scan that comes with another file's tag begins again, in the order of the keys' hashes. That order is the same everywhere, so the
//! scan ends however often its client changes nodes. No index has that order, so each page of results reads all keys. Such pages are
//! large to make up for it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU16, Ordering};

use super::Shard;
use super::cursor::KeyPage;
use super::list::ListQuery;
use crate::store::Error;
use crate::types::{Key, ValueType};

const TAG_BITS: u32 = u16::BITS;
/// The tag of cursors whose position is a hash instead of a row number. No file has this tag.
const BY_HASH: u16 = 0;
/// The approximate memory limit of a page in hash order.
const PAGE_BYTES_SOFT_MAX: usize = 8 * 1024 * 1024;
const KEY_OVERHEAD_BYTES: usize = 96;

/// A random tag that distinguishes this file's row numbers from those of other files.
#[derive(Debug)]
pub(super) struct FileTag(AtomicU16);

impl FileTag {
    pub(super) fn new() -> Self {
        Self(AtomicU16::new(rand::random_range(1..=u16::MAX)))
    }

    /// Changes the tag when the file is replaced.
    pub(super) fn renew(&self) {
        self.0.store(self.get().checked_add(1).unwrap_or(1), Ordering::Relaxed);
    }

    fn get(&self) -> u16 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A client's cursor as its position (a row cursor or a hash) and the tag in its low 16 bits.
fn split_cursor(cursor: u64) -> (u64, u16) {
    (cursor >> TAG_BITS, u16::try_from(cursor & u64::from(u16::MAX)).unwrap_or(BY_HASH))
}

/// The inverse of `split_cursor`. `None` if the position does not fit.
fn join_cursor(position: u64, tag: u16) -> Option<u64> {
    position.checked_mul(1 << TAG_BITS).map(|position| position | u64::from(tag))
}

impl KeyPage {
    /// The position of a key in a scan by hash.
    pub(crate) fn hash_of(key: &Key) -> u32 {
        crc32c::crc32c(key.as_str().as_bytes())
    }

    /// A page of a scan without a file, from a cursor of any node. `keys` are in the order of their hashes.
    pub(crate) fn by_hash_among(keys: &[Key], cursor: u64, limit: usize) -> Self {
        let from = Some(split_cursor(cursor)).filter(|(_, tag)| *tag == BY_HASH).map_or(0, |(hash, _)| hash);
        let (_, rest) = keys.split_at(keys.partition_point(|key| u64::from(Self::hash_of(key)) < from));
        let last_hash = rest.get(limit.saturating_sub(1)).map_or(u32::MAX, Self::hash_of);
        let (page, later) = rest.split_at(rest.partition_point(|key| Self::hash_of(key) <= last_hash));
        let cursor = later.first().and_then(|next| join_cursor(Self::hash_of(next).into(), BY_HASH));
        Self { keys: page.to_vec(), cursor: cursor.unwrap_or(0) }
    }
}

impl Shard {
    /// Whether the cursor continues a scan of this file.
    pub(crate) fn has_issued(&self, cursor: u64) -> bool {
        split_cursor(cursor).1 == self.state.file_tag.get()
    }

    /// [`Shard::walk_keys`] of one type, or of all, from a cursor of any node. Blocking. A page that reads all keys asks
    /// `may_continue` before each, and fails with a timeout if it may not.
    pub(crate) fn scan_keys(
        &self,
        type_filter: Option<ValueType>,
        cursor: u64,
        limit: usize,
        may_continue: impl FnMut() -> bool,
    ) -> Result<KeyPage, Error> {
        let (position, tag) = split_cursor(cursor);
        let own_tag = self.state.file_tag.get();
        if cursor != 0 && tag != own_tag {
            let from = if tag == BY_HASH { u32::try_from(position).unwrap_or(0) } else { 0 };
            return self.page_by_hash(type_filter, from, PAGE_BYTES_SOFT_MAX, may_continue);
        }
        let page = self.walk_keys_of(type_filter, position, limit)?;
        // Zero ends the scan, and carries no tag.
        if page.cursor == 0 {
            return Ok(page);
        }
        match join_cursor(page.cursor, own_tag) {
            Some(cursor) => Ok(KeyPage { cursor, ..page }),
            // The row number is too large for a cursor, so another program has numbered the rows.
            None => self.page_by_hash(type_filter, 0, PAGE_BYTES_SOFT_MAX, may_continue),
        }
    }

    /// The keys with the lowest hashes `from` this one on, up to about `bytes_max`. Reads all keys, and drops those with the highest hash
    /// whenever it holds too many. `next_page_hash`, the lowest hash dropped, is where the next page begins.
    fn page_by_hash(
        &self,
        type_filter: Option<ValueType>,
        from: u32,
        bytes_max: usize,
        mut may_continue: impl FnMut() -> bool,
    ) -> Result<KeyPage, Error> {
        let memory_bytes = |key: &Key| KEY_OVERHEAD_BYTES + key.as_str().len();
        let mut by_hash = BTreeMap::<u32, Vec<Key>>::new();
        let mut bytes = 0;
        let mut next_page_hash = None;
        // Values are read only if their type is needed.
        let all_keys = ListQuery { prefix: String::new(), after: None, keys_only: type_filter.is_none() };
        let mut is_cancelled = false;
        self.walk(&all_keys, |item| {
            is_cancelled = !may_continue();
            if is_cancelled {
                return ControlFlow::Break(());
            }
            let hash = KeyPage::hash_of(&item.key);
            let is_in_page = hash >= from && next_page_hash.is_none_or(|next_page_hash| hash < next_page_hash);
            let value_type = item.value.map(|value| value.value_type());
            let has_wanted_type = type_filter.is_none() || value_type == type_filter;
            if is_in_page && has_wanted_type {
                bytes += memory_bytes(&item.key);
                by_hash.entry(hash).or_default().push(item.key);
            }
            while bytes > bytes_max
                && by_hash.len() > 1
                && let Some((hash, keys)) = by_hash.pop_last()
            {
                bytes -= keys.iter().map(memory_bytes).sum::<usize>();
                next_page_hash = Some(hash);
            }
            ControlFlow::Continue(())
        })?;
        if is_cancelled {
            return Err(Error::Timeout);
        }
        let cursor = next_page_hash.and_then(|hash| join_cursor(hash.into(), BY_HASH)).unwrap_or(0);
        Ok(KeyPage { keys: by_hash.into_values().flatten().collect(), cursor })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::store::tests::opened;

    /// A client may get its first pages from one node and the rest from another, whose file numbers the rows differently.
    #[tokio::test]
    async fn a_scan_that_goes_on_in_another_file_leaves_nothing_out() {
        let [(_a, _store_a, a), (_b, _store_b, b)] = [opened(), opened()];
        // Tags are random, so make sure that these two differ.
        b.state.file_tag.0.store(a.state.file_tag.get(), Ordering::Relaxed);
        b.state.file_tag.renew();
        for n in 0..40 {
            a.put(&format!("k{n}"), "v").await.unwrap();
            b.put(&format!("k{}", 39 - n), "v").await.unwrap();
        }
        let first = a.scan_keys(None, 0, 20, || true).unwrap();
        assert!(a.has_issued(first.cursor) && !b.has_issued(first.cursor) && !a.has_issued(0));
        // The same file returns the other 20 keys. The other file begins again and returns all 40, so that 20 are repeated.
        for (file, total) in [(&a, 40), (&b, 60)] {
            let rest = file.scan_keys(None, first.cursor, 100, || true).unwrap();
            let all: Vec<_> = first.keys.iter().chain(&rest.keys).collect();
            assert_eq!((BTreeSet::from_iter(&all).len(), all.len(), rest.cursor), (40, total, 0));
        }
        let mut asked = 0..;
        assert!(matches!(b.scan_keys(None, first.cursor, 100, || asked.next() < Some(3)), Err(Error::Timeout)));
        assert_eq!(asked.start, 4, "no key is read after the client has left");
        // In hash order, a scan that alternates between the files returns each key once. 700 bytes hold seven keys, so it takes six pages.
        let (mut seen, mut from, mut pages) = (Vec::new(), 0, 0);
        while pages == 0 || from != 0 {
            let page = [&a, &b][pages % 2].page_by_hash(None, from, 700, || true).unwrap();
            seen.extend(page.keys);
            (from, pages) = (u32::try_from(split_cursor(page.cursor).0).unwrap(), pages + 1);
        }
        assert_eq!(
            (BTreeSet::from_iter(&seen).len(), seen.len(), pages),
            (40, 40, 6),
            "each key must come once, in six pages"
        );
    }
}
