//! A shard's support for large collections that are stored in pages. It keeps replaced pages for long reads, and finds orphaned
//! pages, whose key is gone.
//!
//! A collection's *head* is its key's row, a *generation* identifies one set of its pages, and an *anchor* is a row that names the key that
//! owns a generation. A *sweep* reads the anchors to find the orphans. Variables named `life` hold a generation.
//!
//! A *long read* is a request that reads a collection's pages while writers may replace them. It needs the versions that match the head
//! that it began with. This file also counts the shard's deletions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::Shard;
use crate::collections::paged::{ANCHORS_PREFIX, Generation, life_of};
use crate::store::Frame;
use crate::store::error::Error;
use crate::store::sqlite::queries::{KeyRange, ScanFor};
use crate::store::{Item, StoredRow};
use crate::types::{Key, Value};

/// The most requests per shard for which replaced pages are kept.
const LONG_READS_MAX: usize = 64;

/// The most versions kept of one page. A long read takes the head at about the time it starts, so it needs only the earliest ones.
const VERSIONS_MAX: usize = 3;
const ROWS_PER_SCAN: usize = 1_024;

#[derive(Debug, Default)]
pub(in crate::store) struct PageState {
    has_pages: AtomicBool,
    /// The shard has changed since its anchors were last scanned.
    is_due: AtomicBool,
    /// One entry for each long read in progress, which collects the pages that are replaced meanwhile.
    long_reads: Mutex<Vec<Weak<ReplacedRows>>>,
    /// The deletions committed since the shard was loaded: of clients' keys, and of pages.
    deletions: [AtomicU64; 2],
}

impl PageState {
    fn deletions(&self, of_pages: bool) -> &AtomicU64 {
        let [keys, pages] = &self.deletions;
        if of_pages { pages } else { keys }
    }

    /// Called when the shard's file is gone. A due sweep may then have ended without clearing `is_due`, which would block the next one.
    pub(super) fn reset(&self) {
        self.is_due.store(false, Ordering::SeqCst);
    }
}

/// The previous values of overwritten pages, for the generations that one reader needs.
#[derive(Debug, Default)]
pub(crate) struct ReplacedRows(Mutex<KeptPages>);

#[derive(Debug, Default)]
struct KeptPages {
    /// The generations whose pages are kept.
    generations: BTreeSet<Generation>,
    rows: BTreeMap<Key, Vec<Bytes>>,
    bytes: usize,
}

impl ReplacedRows {
    /// No further pages are kept beyond this many bytes.
    pub(crate) const BYTES_MAX: usize = 64 * 1024 * 1024;

    /// Keeps the replaced pages of this generation from now on.
    pub(crate) fn cover(&self, life: Generation) {
        self.0.lock().generations.insert(life);
    }

    /// Drops the pages kept so far, and continues for the same generations.
    pub(crate) fn clear(&self) {
        let kept = &mut *self.0.lock();
        (kept.rows, kept.bytes) = (BTreeMap::new(), 0);
    }

    /// The saved values of a page, oldest first.
    pub(crate) fn versions(&self, key: &Key) -> Vec<Bytes> {
        self.0.lock().rows.get(key).cloned().unwrap_or_default()
    }

    /// Saves the value that `before` reads, if the reader needs this generation and the limits allow it.
    fn keep(&self, life: Generation, key: &Key, before: impl FnOnce() -> Option<Bytes>) {
        let KeptPages { generations, rows, bytes } = &mut *self.0.lock();
        if generations.contains(&life)
            && *bytes < Self::BYTES_MAX
            && rows.get(key).is_none_or(|versions| versions.len() < VERSIONS_MAX)
            && let Some(before) = before()
        {
            *bytes += before.len();
            rows.entry(key.clone()).or_default().push(before);
        }
    }
}

impl Shard {
    /// Keeps replaced pages for as long as the result is held. `None` if too many readers do so already.
    pub(crate) fn keep_replaced(&self) -> Option<Arc<ReplacedRows>> {
        let mut long_reads = self.state.pages.long_reads.lock();
        long_reads.retain(|long_read| long_read.strong_count() > 0);
        let rows = (long_reads.len() < LONG_READS_MAX).then(Arc::<ReplacedRows>::default)?;
        long_reads.push(Arc::downgrade(&rows));
        Some(rows)
    }

    /// The deletions since the shard was loaded: of pages and other internal rows if `of_pages`, and otherwise of clients' keys.
    pub(crate) fn deletions(&self, of_pages: bool) -> u64 {
        self.state.pages.deletions(of_pages).load(Ordering::Relaxed)
    }

    /// Counts deletions, and saves the current value of each page that the frames replace, for the long reads in progress. Call it before
    /// the frames become visible. A page that cannot be read without waiting is not saved.
    pub(super) fn before_pages_change(&self, frames: &[Frame]) {
        for deleted in frames.iter().filter(|frame| frame.op.value().is_none()) {
            self.state.pages.deletions(deleted.key.is_internal()).fetch_add(1, Ordering::Relaxed);
        }
        let mut keys = frames.iter().map(|frame| &frame.key).filter(|key| key.is_internal()).peekable();
        if keys.peek().is_none() {
            return;
        }
        self.state.pages.has_pages.store(true, Ordering::Relaxed);
        let long_reads: Vec<_> = self.state.pages.long_reads.lock().iter().filter_map(Weak::upgrade).collect();
        for (life, key) in keys.filter_map(|key| Some((Generation::of_page(key)?, key))) {
            let before = || self.known_at_once(key).ok()??.row.and_then(StoredRow::into_row);
            for long_read in &long_reads {
                long_read.keep(life, key, || before().map(|row| row.value.into_bytes()));
            }
        }
    }

    /// Records that the file was opened and has anchors.
    pub(super) fn found_pages(&self) {
        if !self.state.pages.has_pages.swap(true, Ordering::Relaxed) {
            self.may_have_orphans();
        }
    }

    /// Schedules a sweep, because any write may have removed a collection from its key.
    pub(super) fn may_have_orphans(&self) {
        let PageState { has_pages, is_due, .. } = &self.state.pages;
        if has_pages.load(Ordering::Relaxed) && !is_due.swap(true, Ordering::SeqCst) {
            self.context().sweeps.lock().insert(self.id().clone());
        }
    }

    /// Finds two kinds of row: anchors whose key, in this copy, has another generation or none; and *notes*, rows under the anchors' prefix
    /// that record a subtree of pages trimmed off a collection. Returns at most `limit` that pass `is_wanted`, and whether there are
    /// others. Local writes that are not yet committed are ignored (`ScanFor::Agreed`). Blocking.
    pub(crate) fn orphans(&self, limit: usize, is_wanted: impl Fn(&Key) -> bool) -> Result<(Vec<Item>, bool), Error> {
        self.state.pages.is_due.store(false, Ordering::SeqCst);
        let (mut orphans, mut has_others, mut after) = (Vec::new(), false, None);
        loop {
            // Read a chunk of anchors, then look up the key that each one names.
            let mut anchors = Vec::new();
            self.scan(&KeyRange::new(ANCHORS_PREFIX, after.as_ref()), ScanFor::Agreed, usize::MAX, |anchor| {
                anchors.push(anchor);
                if anchors.len() < ROWS_PER_SCAN { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            let is_last = anchors.len() < ROWS_PER_SCAN;
            after = anchors.last().map(|anchor| anchor.key.clone());
            for anchor in anchors {
                if self.is_owned(&anchor)? {
                    continue;
                }
                if orphans.len() >= limit {
                    return Ok((orphans, true));
                }
                if is_wanted(&anchor.key) { orphans.push(anchor) } else { has_others = true }
            }
            if is_last {
                return Ok((orphans, has_others));
            }
        }
    }

    /// The keys of a generation's pages in this copy, up to `ROWS_PER_SCAN` of them. Blocking.
    pub(crate) fn some_pages_of(&self, life: Generation) -> Result<Vec<Key>, Error> {
        let mut keys = Vec::new();
        self.scan(&KeyRange::new(&life.pages_prefix(), None), ScanFor::Agreed, usize::MAX, |page| {
            keys.push(page.key);
            if keys.len() < ROWS_PER_SCAN { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(keys)
    }

    /// Whether the key that the anchor names still holds the anchor's generation. False for a note about trimmed pages.
    fn is_owned(&self, anchor: &Item) -> Result<bool, Error> {
        let owner = anchor.value.as_ref().and_then(owner_in);
        let (Some((life, None)), Some(owner)) = (Generation::of_anchor(&anchor.key), owner) else { return Ok(false) };
        Ok(self.stored(&owner)?.as_ref().and_then(|row| row.op.value()).and_then(life_of) == Some(life))
    }
}

/// The key that an anchor names.
pub(crate) fn owner_in(anchor: &Value) -> Option<Key> {
    Key::parse_stored(std::str::from_utf8(anchor.as_bytes()).ok()?).ok()
}
