//! Reads of ranges of keys, each from one snapshot of the file and the overlay (committed writes that are still in memory).
//!
//! - `page` returns a bounded part of the range.
//! - `walk` calls back for each row.
//! - `rows` and `list` stream chunks from another thread.
//!
//! These return *live* rows, those with a value, and wait while the copy is *inconsistent*: it may hold part of a transaction.
//! An `on_snapshot` callback runs at the moment of the snapshot, so that a watch can start there.

use std::cell::Cell;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use super::Shard;
use super::list::{LIST_CHUNK_BYTES, LIST_CHUNK_ITEMS, ListQuery, Rows};
use crate::store::memory::overlay::Visibility;
use crate::store::sqlite::queries::{KeyRange, ScanEnd, ScanFor, Snapshot};
use crate::store::update::Row;
use crate::store::{Error, Rejection};
use crate::store::{Item, PAGE_ITEMS_MAX, Page, PageQuery};
use crate::types::Key;

/// How long a list waits for a permit to use one of the few SQLite connections that lists may hold.
const LIST_PERMIT_TIMEOUT: Duration = Duration::from_secs(5);

impl Shard {
    /// Some live rows in key order, as they all were at one moment. Blocking.
    pub fn page(&self, query: &PageQuery) -> Result<Page, Error> {
        let scan_for = if query.keys_only { ScanFor::Keys } else { ScanFor::Rows };
        let limit = query.limit.clamp(1, PAGE_ITEMS_MAX);
        let mut range = KeyRange::for_clients(&query.prefix, query.after.as_ref());
        loop {
            let mut page = Page::default();
            let mut bytes = 0;
            let end = self.scan(&range, scan_for, limit + 1, |item| {
                bytes += item.bytes();
                if page.items.len() == limit || (bytes > query.bytes_max && !page.items.is_empty()) {
                    page.next = page.items.last().map(|item| item.key.clone());
                    return ControlFlow::Break(());
                }
                page.items.push(item);
                ControlFlow::Continue(())
            })?;
            if let ScanEnd::Truncated(key) = end {
                page.next = Some(key);
            }
            self.check_settled(&range, page.next.as_ref())?;
            match &page.next {
                // Everything so far was deleted: an empty page would look like the end.
                Some(next) if page.items.is_empty() => range = KeyRange::for_clients(&query.prefix, Some(next)),
                _ => return Ok(page),
            }
        }
    }

    /// Hands every live row under `prefix` to `f` in key order, all as they were when it began. `f` may use this same
    /// shard; an error from it ends the list as [`Error::Callback`]. Rows come in chunks, so memory stays bounded; an
    /// `f` that takes longer than 30 s for one chunk ends the list as [`Error::Stalled`].
    pub async fn list<E: fmt::Display>(
        &self,
        prefix: &str,
        mut f: impl FnMut(&str, &Row) -> Result<(), E>,
    ) -> Result<(), Error> {
        let mut rows = self.rows(ListQuery::prefix(prefix)).await?;
        while let Some(chunk) = rows.next().await? {
            for item in chunk {
                let row = Row { value: item.value.unwrap_or_default(), upd: item.upd };
                f(item.key.as_str(), &row).map_err(|error| Error::Callback(error.to_string()))?;
            }
        }
        Ok(())
    }

    /// Begins a list of what `query` names, for a receiver that takes it at its own pace: see [`Rows`].
    ///
    /// At most two lists per shard run at once. A third waits for 5 s, and is then refused as busy.
    pub async fn rows(&self, query: ListQuery) -> Result<Rows, Error> {
        self.rows_as_of(query, || ()).await
    }

    /// Begins a list as [`Shard::rows`] does, and calls `on_snapshot` at the moment of its snapshot, while no frame can be committed to
    /// this shard. `on_snapshot` may be called more than once; the last call counts.
    pub async fn rows_as_of(
        &self,
        query: ListQuery,
        mut on_snapshot: impl FnMut() + Send + 'static,
    ) -> Result<Rows, Error> {
        let clock = Arc::clone(&self.check_usable()?.clock);
        let permit = tokio::time::timeout(LIST_PERMIT_TIMEOUT, self.file()?.list_permits().acquire_owned()).await;
        let Ok(Ok(permit)) = permit else {
            return Err(Rejection::Busy(format!("too many lists of {} run already", self.id())).into());
        };
        let shard = self.clone_with_file();
        Ok(Rows::begin(clock, move |send| {
            let _permit = permit;
            shard.stream(&query, &mut on_snapshot, send)
        }))
    }

    /// Hands every live row of `query` to `each` in key order, all as they were when it began, until `each` breaks it
    /// off. Blocking. The callback should not wait for anything, because SQLite's log cannot be emptied meanwhile.
    pub fn walk(&self, query: &ListQuery, each: impl FnMut(Item) -> ControlFlow<()>) -> Result<(), Error> {
        self.walk_with_hook(query, &mut || (), each)
    }

    /// Fails if a key of `range`, up to `last`, has a write from before a restart that is still undecided, or if rows are being
    /// restored.
    pub(super) fn check_settled(&self, range: &KeyRange, last: Option<&Key>) -> Result<(), Error> {
        if self.is_range_settled(range, last) { Ok(()) } else { Err(Error::Unsettled) }
    }

    /// Runs `read` on a snapshot of the file and of at most `frames_max` frames of the overlay.
    pub(super) fn snapshot<T>(
        &self,
        visibility: Visibility,
        range: &KeyRange,
        frames_max: usize,
        on_snapshot: &mut dyn FnMut(),
        read: impl FnOnce(&Snapshot<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let context = self.check_usable()?;
        // Clients see no expired or flushed rows. The protocol sees them until their deletion is chosen, so it reads as of the earliest possible time.
        let time = if visibility == Visibility::Client { context.time() } else { i64::MIN };
        let reader = self.check_fatal(self.file()?.scanner())?;
        let copy_overlay =
            || range.copy_overlay(self.in_overlay(visibility), &self.state.overlay, frames_max, &mut *on_snapshot);
        self.check_fatal(reader.run(|conn| {
            let snapshot = Snapshot::open(conn, self.path(), time, copy_overlay)?;
            read(&if visibility == Visibility::Client { snapshot.after_flush(self.flush_version()) } else { snapshot })
        }))
    }

    /// Passes the rows of `range` to `emit` in key order. At most `frames_max` frames of the overlay are copied for that. If it has more,
    /// the scan stops at the last one's key, and returns that as `ScanEnd::Truncated`.
    pub(in crate::store) fn scan(
        &self,
        range: &KeyRange,
        scan_for: ScanFor<'_>,
        frames_max: usize,
        mut emit: impl FnMut(Item) -> ControlFlow<()>,
    ) -> Result<ScanEnd, Error> {
        self.scan_with_hook(range, scan_for, frames_max, &mut || (), &mut emit)
    }

    /// Scans, and calls `on_snapshot` at the moment of the snapshot. A client's snapshot is taken while the copy is consistent.
    fn scan_with_hook(
        &self,
        range: &KeyRange,
        scan_for: ScanFor<'_>,
        frames_max: usize,
        on_snapshot: &mut dyn FnMut(),
        emit: &mut dyn FnMut(Item) -> ControlFlow<()>,
    ) -> Result<ScanEnd, Error> {
        if scan_for.visibility() == Visibility::Committed {
            return self.snapshot(Visibility::Committed, range, frames_max, on_snapshot, |snapshot| {
                snapshot.scan(range, scan_for, emit)
            });
        }
        // An inconsistent copy may hold part of a transaction. Read the flag at the moment of the snapshot, and try again if it was set.
        let was_inconsistent = Cell::new(false);
        let mut read_flag_and_notify = || {
            was_inconsistent.set(self.state.inconsistent.is_set());
            on_snapshot();
        };
        self.retry_until_consistent(|| {
            let scan_if_consistent = |snapshot: &Snapshot<'_>| {
                if was_inconsistent.get() {
                    return Ok(None);
                }
                snapshot.scan(range, scan_for, emit).map(Some)
            };
            self.snapshot(Visibility::Client, range, frames_max, &mut read_flag_and_notify, scan_if_consistent)
        })
    }

    /// [`Shard::walk`], with an `on_snapshot` as in [`Shard::rows_as_of`].
    pub(crate) fn walk_with_hook(
        &self,
        query: &ListQuery,
        on_snapshot: &mut dyn FnMut(),
        mut each: impl FnMut(Item) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let range = KeyRange::for_clients(&query.prefix, query.after.as_ref());
        self.check_settled(&range, None)?;
        let scan_for = if query.keys_only { ScanFor::Keys } else { ScanFor::Rows };
        self.scan_with_hook(&range, scan_for, usize::MAX, on_snapshot, &mut each).map(drop)
    }

    /// [`Shard::walk_with_hook`] through all rows with their values, those of internal keys first.
    pub(crate) fn walk_all_with_hook(
        &self,
        on_snapshot: &mut dyn FnMut(),
        mut each: impl FnMut(Item) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let range = KeyRange::new("", None);
        self.check_settled(&range, None)?;
        self.scan_with_hook(&range, ScanFor::Rows, usize::MAX, on_snapshot, &mut each).map(drop)
    }

    /// Sends all rows of `query` in chunks, until `send` fails.
    pub(in crate::store) fn stream(
        &self,
        query: &ListQuery,
        on_snapshot: &mut dyn FnMut(),
        send: &mut dyn FnMut(Vec<Item>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (mut chunk, mut bytes, mut sent) = (Vec::new(), 0, Ok(()));
        self.walk_with_hook(query, on_snapshot, |item| {
            bytes += item.bytes();
            chunk.push(item);
            if bytes < LIST_CHUNK_BYTES && chunk.len() < LIST_CHUNK_ITEMS {
                return ControlFlow::Continue(());
            }
            bytes = 0;
            sent = send(std::mem::take(&mut chunk));
            if sent.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        sent?;
        if chunk.is_empty() { Ok(()) } else { send(chunk) }
    }
}
