//! Keeps replaced pages of large collections for the requests that still read them, and counts the shard's deletions.
//!
//! - A large collection is a tree of *pages*, which are internal rows. Its *head* is the row of its key.
//! - A *generation* is the ID that all pages of one collection share.
//! - A *long read* is a request that reads pages while writers may replace them. It needs the versions that match the head it began with.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::Shard;
use crate::collections::paged::Generation;
use crate::store::Frame;
use crate::types::Key;

/// The most requests per shard for which replaced pages are kept.
const LONG_READS_MAX: usize = 64;

/// The most versions kept of one page. A long read takes the head at about the time it starts, so it needs only the earliest ones.
const VERSIONS_MAX: usize = 3;

#[derive(Debug, Default)]
pub(in crate::store) struct PageState {
    /// The shard has, or had, a collection in pages.
    pub(super) has_pages: AtomicBool,
    /// The shard is queued for a scan for orphaned pages (`orphans.rs`).
    pub(super) is_sweep_scheduled: AtomicBool,
    /// The anchors and trim markers that were committed since the last such scan, and the anchors that it has found in use.
    pub(super) new_anchors: AtomicUsize,
    pub(super) anchors_in_use: AtomicUsize,
    /// One entry for each long read in progress, which collects the pages that are replaced meanwhile.
    long_reads: Mutex<Vec<Weak<ReplacedRows>>>,
    /// The deletions of clients' keys that were committed since the shard was loaded.
    key_deletions: AtomicU64,
    /// The same for pages and other internal rows.
    page_deletions: AtomicU64,
}

impl PageState {
    fn deletions(&self, of_pages: bool) -> &AtomicU64 {
        if of_pages { &self.page_deletions } else { &self.key_deletions }
    }

    /// Called when the shard's file is gone. A sweep of a shard without a file may end without clearing `is_sweep_scheduled`, and no
    /// further one would ever be scheduled.
    pub(super) fn reset(&self) {
        self.is_sweep_scheduled.store(false, Ordering::SeqCst);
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
    pub(crate) fn retain_generation(&self, generation: Generation) {
        self.0.lock().generations.insert(generation);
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

    /// Saves the value that `old_value` reads, if the reader needs this generation and the limits allow it.
    fn keep(&self, generation: Generation, key: &Key, old_value: impl FnOnce() -> Option<Bytes>) {
        let KeptPages { generations, rows, bytes } = &mut *self.0.lock();
        if generations.contains(&generation)
            && *bytes < Self::BYTES_MAX
            && rows.get(key).is_none_or(|versions| versions.len() < VERSIONS_MAX)
            && let Some(old_value) = old_value()
        {
            *bytes += old_value.len();
            rows.entry(key.clone()).or_default().push(old_value);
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

    pub(super) fn count_deletions(&self, frames: &[Frame]) {
        for deleted in frames.iter().filter(|frame| frame.op.value().is_none()) {
            self.state.pages.deletions(deleted.key.is_internal()).fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Saves the current value of each page that the frames replace, for the long reads in progress. Call it before the frames become
    /// visible. A page that is only in a closed file is not saved.
    pub(super) fn save_pages_for_long_reads(&self, frames: &[Frame]) {
        let mut internal_keys = frames.iter().map(|frame| &frame.key).filter(|key| key.is_internal()).peekable();
        if internal_keys.peek().is_none() {
            return;
        }
        self.state.pages.has_pages.store(true, Ordering::Relaxed);
        let long_reads: Vec<_> = self.state.pages.long_reads.lock().iter().filter_map(Weak::upgrade).collect();
        for key in internal_keys {
            let Some(generation) = Generation::of_page(key) else { continue };
            for long_read in &long_reads {
                long_read.keep(generation, key, || self.committed_bytes(key));
            }
        }
    }

    /// The key's committed value, if it has one that can be read without opening the file.
    fn committed_bytes(&self, key: &Key) -> Option<Bytes> {
        let committed = self.committed_row_without_opening(key).ok().flatten()?;
        Some(committed.row?.into_row()?.value.into_bytes())
    }
}
