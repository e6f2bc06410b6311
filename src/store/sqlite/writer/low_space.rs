//! Writes a shard file while disk space is tight, and shrinks it.
//!
//! Every change, even a deletion, is first written to SQLite's write-ahead log (*WAL*). So the work is done in small steps, and the WAL is
//! emptied between them.
//!
//! A *frame* is a committed change of one key. *Free pages* are SQLite's unused pages within the file. With incremental vacuum they can
//! be given back to the disk a few at a time; without it, only by rewriting the whole file.

use std::io;
use std::time::Duration;

use super::{FileFault, Writer};
use crate::store::directory::disk_budget::{DiskBudget, FreeSpace};
use crate::store::directory::files;
use crate::store::error::Error;
use crate::store::memory::cache::CacheLookup;
use crate::store::memory::overlay::FrameBatch;
use crate::store::sqlite::upserts::FrameWithRowid;
use crate::store::sqlite::{queries, schema};
use crate::store::update::Op;
use crate::types::Key;

/// The most frames of one step. Each may change four pages.
const STEP_FRAMES_MAX: usize = 64;
/// About the most bytes that one step writes, unless a single value has more.
const STEP_BYTES: u64 = 512 * 1024;
/// With plenty of space, a file keeps free pages for future rows: this many bytes, or its used size divided by `FREE_SHARE_KEPT` if that is
/// more.
const FREE_BYTES_KEPT: u64 = 4 * 1024 * 1024;
const FREE_SHARE_KEPT: u64 = 8;
/// A file without incremental vacuum is rewritten only if it uses at most this many bytes, which are held in memory
/// meanwhile.
const REWRITTEN_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The page size, the numbers of used and of free pages, and whether incremental vacuum is on.
const PAGES: &str = "\
    SELECT page_size, page_count - freelist_count, freelist_count, auto_vacuum = 2 \
    FROM pragma_page_size, pragma_page_count, pragma_freelist_count, pragma_auto_vacuum";

/// How a file uses its pages.
struct PageUsage {
    page_bytes: u64,
    used_bytes: u64,
    free_bytes: u64,
    has_incremental_vacuum: bool,
}

/// The result of one step of shrinking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShrinkOutcome {
    /// There is no more to give back.
    Fully,
    /// There may be more.
    Partly,
    /// A reader blocks the checkpoint, or there is no disk space to work in.
    RetryLater,
}

impl Writer {
    /// As [`Writer::apply`], for frames that a journal keeps: first the deletions, then the values for which there is space. `cached_row`
    /// looks up a key's row in the row cache. With `may_use_margin`, values may take the space that is kept for deletions.
    pub(crate) fn apply_in_small_steps(
        &mut self,
        batch: &FrameBatch,
        cached_row: impl Fn(&Key) -> CacheLookup,
        budget: &DiskBudget,
        may_use_margin: bool,
    ) -> Result<(), Error> {
        let mut frames: Vec<_> =
            batch.frames.iter().map(|(key, pending)| FrameWithRowid { key, pending, rowid: None }).collect();
        // Deletions first, each kind in key order.
        frames.sort_unstable_by_key(|frame| (frame.pending.op != Op::Del, frame.key));
        let mut frames = frames.into_iter().peekable();
        // Each step is one transaction, of deletions only or of values only.
        while let Some(is_deletions) = frames.peek().map(|first| first.pending.op == Op::Del) {
            let (mut step, mut bytes) = (Vec::new(), 0);
            while step.len() < STEP_FRAMES_MAX
                && bytes < STEP_BYTES
                && let Some(frame) = frames.next_if(|frame| (frame.pending.op == Op::Del) == is_deletions)
            {
                // Skip frames that an earlier try or process has already written.
                if self.needs_frame(frame, &cached_row)? {
                    bytes += frame.pending.op.value_bytes() as u64;
                    step.push(frame);
                }
            }
            if step.is_empty() {
                continue;
            }
            if !is_deletions && !may_use_margin && !budget.may_apply(bytes) {
                return Err(Error::io("writing", &self.path, io::ErrorKind::StorageFull.into()));
            }
            // The journal has these frames, so the step need not be synced.
            let durable = false;
            let applied = self.apply_in_one_transaction(batch.number, &step, &cached_row, durable);
            self.end_step(applied)?;
            if self.wal_file_bytes() >= STEP_BYTES {
                self.empty_wal()?;
            }
        }
        if budget.is_near_margin() {
            self.empty_wal()?;
        }
        Ok(())
    }

    /// Passes on the result of a step, and empties the WAL if it hit a full disk. The WAL has taken all remaining space, which may be
    /// enough for other files.
    fn end_step(&mut self, step: Result<(), Error>) -> Result<(), Error> {
        if step.as_ref().is_err_and(|error| FileFault::of(&*self.disk, error) == FileFault::Full) {
            self.empty_wal()?;
        }
        step
    }

    /// Whether the file still needs this frame, because its row is older or missing. The frame remembers the answer, for later reads.
    fn needs_frame(&self, frame: FrameWithRowid<'_>, cached_row: impl Fn(&Key) -> CacheLookup) -> Result<bool, Error> {
        let stored = cached_row(frame.key).or_read(|| queries::row_by_key(&self.conn, frame.key));
        let stored = stored.map_err(Error::sqlite("reading", &self.path))?;
        let is_needed = frame.pending.supersedes(stored.as_ref(), self.gc_floor);
        frame.pending.set_newer_than_file(is_needed);
        Ok(is_needed)
    }

    /// Releases some free pages to the disk. Also returns the bytes of the free pages that cannot be released one by one, because the file
    /// has no incremental vacuum. Only this file's future rows can use those.
    pub(crate) fn shrink(&mut self, budget: &DiskBudget) -> Result<(ShrinkOutcome, u64), Error> {
        let PageUsage { page_bytes, used_bytes, free_bytes, has_incremental_vacuum } = self.page_usage()?;
        let reusable_bytes = if has_incremental_vacuum { 0 } else { free_bytes };
        let can_vacuum = has_incremental_vacuum && free_bytes > 0;
        let has_excess_free_pages = free_bytes > FREE_BYTES_KEPT.max(used_bytes / FREE_SHARE_KEPT);
        if budget.free_space() == FreeSpace::Plenty && !(can_vacuum && has_excess_free_pages) {
            return Ok((ShrinkOutcome::Fully, reusable_bytes));
        }
        // Checkpoint first, so that the WAL's space is free for the work.
        match self.empty_wal() {
            Ok(true) => {}
            Ok(false) => return Ok((ShrinkOutcome::RetryLater, reusable_bytes)),
            // The checkpoint failed for lack of space. It may need less after a vacuum, so go on with that.
            Err(error) if can_vacuum && FileFault::of(&*self.disk, &error) == FileFault::Full => {}
            Err(error) => return Err(error),
        }
        let is_worth_rewriting = free_bytes > used_bytes.max(STEP_BYTES) && used_bytes <= REWRITTEN_BYTES_MAX;
        let shrunk = if can_vacuum {
            // Each page that moves is written to the WAL, and so is the one that points to it. So move only a part of what would fit.
            let step_bytes = STEP_BYTES.min(budget.free_bytes() / 4);
            self.drop_free_pages((step_bytes / page_bytes).max(1))
        } else if is_worth_rewriting && budget.fits(used_bytes + STEP_BYTES) {
            schema::vacuum(&self.conn)
        } else {
            return Ok((ShrinkOutcome::Fully, reusable_bytes));
        };
        self.is_unsynced = true;
        let shrunk = shrunk.map_err(Error::sqlite("making smaller", &self.path));
        self.end_step(shrunk)?;
        self.wal_bytes += STEP_BYTES;
        Ok((if self.empty_wal()? { ShrinkOutcome::Partly } else { ShrinkOutcome::RetryLater }, 0))
    }

    fn page_usage(&self) -> Result<PageUsage, Error> {
        let columns = self.conn.query_row(PAGES, [], |row| <(u32, u32, u32, bool)>::try_from(row));
        let (page_size, used_pages, free_pages, has_incremental_vacuum) =
            columns.map_err(Error::sqlite("sizing", &self.path))?;
        let page_bytes = u64::from(page_size);
        Ok(PageUsage {
            page_bytes,
            used_bytes: u64::from(used_pages) * page_bytes,
            free_bytes: u64::from(free_pages) * page_bytes,
            has_incremental_vacuum,
        })
    }

    /// Moves pages from the end of the file into free ones. The statement yields a row for each, and commits after the last.
    fn drop_free_pages(&self, pages: u64) -> rusqlite::Result<()> {
        self.conn.pragma(None, "incremental_vacuum", i64::try_from(pages).unwrap_or(1), |_| Ok(()))
    }

    fn wal_file_bytes(&self) -> u64 {
        files::bytes(&*self.disk, &files::wal_path(&self.path))
    }

    /// Checkpoints and truncates the WAL. Returns false at once if a reader blocks that.
    fn empty_wal(&mut self) -> Result<bool, Error> {
        if self.wal_file_bytes() == 0 {
            return Ok(true);
        }
        self.ensure_checkpoint_syncs()?;
        let emptied = self.with_busy_timeout(Duration::ZERO, Self::checkpoint_truncate);
        if matches!(emptied, Ok(true)) {
            self.wal_bytes = 0;
        }
        emptied
    }
}
