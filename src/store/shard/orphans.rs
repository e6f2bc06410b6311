//! Finds the pages of large collections that are gone, so that the garbage collector can delete them.
//!
//! - A large collection is a tree of *pages*, which are internal rows. Its *generation* is the ID that they share.
//! - An *anchor* is an internal row that names the key that owns a generation. It is *orphaned* once that key has another value or none.
//! - A *trim marker* is an internal row that records a subtree of pages that was trimmed off a collection. Its key has the same prefix as
//!   an anchor's, followed by a page. Those pages are garbage too, so a trim marker always counts as an orphan.
//! - A *sweep* is the garbage collector's scan for orphans.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use super::Shard;
use super::pages::PageState;
use crate::collections::paged::{ANCHORS_PREFIX, Generation, generation_of};
use crate::store::error::Error;
use crate::store::sqlite::queries::{KeyRange, ScanFor};
use crate::store::{Frame, Item, StoredRow};
use crate::types::{Key, Value};

const ROWS_PER_SCAN: usize = 1_024;
/// A sweep is urgent after this many new anchors and trim markers, or after half as many as the last scan has found in use, if that is
/// more. So garbage stays in proportion to the data, and scans in proportion to the writes.
const URGENT_AFTER_ANCHORS: usize = 256;

/// How soon a shard has to be scanned for orphans.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SweepNeed {
    Routine,
    Urgent,
}

/// What an anchor says: the pages of `generation` belong to the key `owner`.
pub(super) struct Anchor {
    pub(super) generation: Generation,
    pub(super) owner: Key,
}

impl Anchor {
    /// `None` if the row is a trim marker, or is unreadable.
    pub(super) fn parse(key: &Key, value: &Value) -> Option<Self> {
        let (generation, trimmed_page) = Generation::of_anchor_or_marker(key)?;
        if trimmed_page.is_some() {
            return None;
        }
        Some(Self { generation, owner: parse_anchor_owner(value)? })
    }

    /// Whether the owner's row still holds a collection of this generation.
    pub(super) fn is_used_by(&self, owner_row: Option<&StoredRow>) -> bool {
        owner_row.and_then(|row| row.op.value()).and_then(generation_of) == Some(self.generation)
    }
}

impl Shard {
    /// Records that the file, which has just been opened, has large collections. The first call schedules a sweep.
    pub(super) fn mark_has_paged_collections(&self) {
        if !self.state.pages.has_pages.swap(true, Ordering::Relaxed) {
            self.schedule_orphan_sweep();
        }
    }

    /// Schedules a sweep, because any write may have removed a collection from its key.
    pub(super) fn schedule_orphan_sweep(&self) {
        let pages = &self.state.pages;
        if pages.has_pages.load(Ordering::Relaxed) && !pages.is_sweep_scheduled.swap(true, Ordering::SeqCst) {
            self.context().shards_to_sweep.lock().entry(self.id().clone()).or_insert(SweepNeed::Routine);
        }
    }

    /// Counts the anchors and trim markers among committed frames. Only with new ones can garbage keep growing.
    pub(super) fn count_new_anchors(&self, frames: &[Frame]) {
        let is_anchor = |frame: &&Frame| frame.key.as_str().starts_with(ANCHORS_PREFIX) && frame.upd == frame.ballot;
        let added = frames.iter().filter(is_anchor).filter(|frame| frame.op.value().is_some()).count();
        let PageState { new_anchors, anchors_in_use, .. } = &self.state.pages;
        if added > 0
            && new_anchors.fetch_add(added, Ordering::Relaxed) + added
                >= URGENT_AFTER_ANCHORS.max(anchors_in_use.load(Ordering::Relaxed) / 2)
        {
            self.context().shards_to_sweep.lock().insert(self.id().clone(), SweepNeed::Urgent);
        }
    }

    /// Performs the scheduled sweep: finds the orphans among the committed rows. The next write schedules another. Blocking.
    ///
    /// Returns at most `limit` orphans that pass `is_wanted`, and whether any orphan was left out, be it for the limit or for `is_wanted`.
    pub(crate) fn find_orphans(
        &self,
        limit: usize,
        is_wanted: impl Fn(&Key) -> bool,
    ) -> Result<(Vec<Item>, bool), Error> {
        self.state.pages.is_sweep_scheduled.store(false, Ordering::SeqCst);
        self.state.pages.new_anchors.store(0, Ordering::Relaxed);
        let (mut orphans, mut in_use) = (Vec::new(), 0);
        let mut has_left_out = false;
        let mut after = None;
        loop {
            let rows = self.read_anchor_rows(after.as_ref())?;
            let is_last_chunk = rows.len() < ROWS_PER_SCAN;
            after = rows.last().map(|row| row.key.clone());
            for row in rows {
                if self.is_anchor_in_use(&row)? {
                    in_use += 1;
                    continue;
                }
                if orphans.len() >= limit {
                    return Ok((orphans, true));
                }
                if is_wanted(&row.key) {
                    orphans.push(row);
                } else {
                    has_left_out = true;
                }
            }
            if is_last_chunk {
                self.state.pages.anchors_in_use.store(in_use, Ordering::Relaxed);
                return Ok((orphans, has_left_out));
            }
        }
    }

    /// The next anchors and trim markers after this key, up to `ROWS_PER_SCAN` of them.
    fn read_anchor_rows(&self, after: Option<&Key>) -> Result<Vec<Item>, Error> {
        let mut rows = Vec::new();
        self.scan(&KeyRange::new(ANCHORS_PREFIX, after), ScanFor::Committed, usize::MAX, |row| {
            rows.push(row);
            if rows.len() < ROWS_PER_SCAN { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(rows)
    }

    /// The keys of a generation's pages in this copy, up to `ROWS_PER_SCAN` of them. Blocking.
    pub(crate) fn some_pages_of(&self, generation: Generation) -> Result<Vec<Key>, Error> {
        let mut keys = Vec::new();
        self.scan(&KeyRange::new(&generation.pages_prefix(), None), ScanFor::Committed, usize::MAX, |page| {
            keys.push(page.key);
            if keys.len() < ROWS_PER_SCAN { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(keys)
    }

    /// False for an orphaned anchor, a trim marker, and an anchor that cannot be parsed.
    fn is_anchor_in_use(&self, row: &Item) -> Result<bool, Error> {
        let Some(anchor) = row.value.as_ref().and_then(|value| Anchor::parse(&row.key, value)) else {
            return Ok(false);
        };
        Ok(anchor.is_used_by(self.stored(&anchor.owner)?.as_ref()))
    }
}

/// The key that an anchor names.
pub(crate) fn parse_anchor_owner(anchor: &Value) -> Option<Key> {
    Key::parse_stored(std::str::from_utf8(anchor.as_bytes()).ok()?).ok()
}
