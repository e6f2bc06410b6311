//! Writes a shard file while disk space is tight, and shrinks it.
//!
//! Every change, even a deletion, is first written to the write-ahead log. So the work is done in small steps, and the log
//! is emptied between them.
//!
//! A *frame* is a committed change of one key. *Free pages* are SQLite's unused pages within the file. With incremental vacuum they can
//! be given back to the disk a few at a time; without it, only by rewriting the whole file.

use std::io;
use std::time::Duration;

use super::{FileFault, Writer};
use crate::store::directory::disk_budget::{DiskBudget, FreeSpace};
use crate::store::directory::files;
use crate::store::error::Error;
use crate::store::memory::cache::InFile;
use crate::store::memory::overlay::FrameBatch;
use crate::store::sqlite::upserts::PlacedFrame;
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

/// The result of one step of shrinking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shrunk {
    /// There is no more to give back.
    Fully,
    /// There may be more.
    Partly,
    /// A reader blocks the checkpoint, or there is no disk space to work in.
    NotNow,
}

impl Writer {
    /// As [`Writer::apply`], for frames that a journal keeps: first the deletions, then the values for which there is space. `filed`
    /// gives a key's row in the file if memory knows it. With `may_use_margin`, values may take the space that is kept for deletions.
    pub(crate) fn apply_sparingly(
        &mut self,
        batch: &FrameBatch,
        filed: impl Fn(&Key) -> InFile,
        budget: &DiskBudget,
        may_use_margin: bool,
    ) -> Result<(), Error> {
        let mut frames: Vec<_> =
            batch.frames.iter().map(|(key, pending)| PlacedFrame { key, pending, place: None }).collect();
        frames.sort_unstable_by_key(|frame| (frame.pending.op != Op::Del, frame.key));
        let mut frames = frames.into_iter().peekable();
        // Each step is one transaction, of deletions only or of values only.
        while let Some(deletes) = frames.peek().map(|first| first.pending.op == Op::Del) {
            let (mut step, mut bytes) = (Vec::new(), 0);
            while step.len() < STEP_FRAMES_MAX
                && bytes < STEP_BYTES
                && let Some(frame) = frames.next_if(|frame| (frame.pending.op == Op::Del) == deletes)
            {
                // Skip frames that an earlier try or process has already written.
                if self.lacks(frame, &filed)? {
                    bytes += frame.pending.op.weight() as u64;
                    step.push(frame);
                }
            }
            if step.is_empty() {
                continue;
            }
            if !deletes && !may_use_margin && !budget.may_apply(bytes) {
                return Err(Error::io("writing", &self.path, io::ErrorKind::StorageFull.into()));
            }
            // `false`: the step need not be durable, because the journal has its frames.
            let applied = self.apply_together(batch.number, &step, &filed, false);
            self.end_step(applied)?;
            if self.log_file_bytes() >= STEP_BYTES {
                self.empty_log()?;
            }
        }
        if budget.is_near_margin() {
            self.empty_log()?;
        }
        Ok(())
    }

    /// Empties the log after a step that hit a full disk. The log has taken all remaining space, which may be enough
    /// for other files.
    fn end_step(&mut self, step: Result<(), Error>) -> Result<(), Error> {
        if step.as_ref().is_err_and(|error| FileFault::of(&*self.disk, error) == FileFault::Full) {
            self.empty_log()?;
        }
        step
    }

    /// Whether the file still needs this frame, because its row is older or missing.
    fn lacks(&self, frame: PlacedFrame<'_>, filed: impl Fn(&Key) -> InFile) -> Result<bool, Error> {
        let stored = filed(frame.key).or_read(|| queries::point(&self.conn, frame.key));
        let stored = stored.map_err(Error::sqlite("reading", &self.path))?;
        let lacks = frame.pending.supersedes(stored.as_ref(), self.gc_floor);
        // Note in the frame whether the file is known to hold nothing newer.
        frame.pending.set_above_file(lacks);
        Ok(lacks)
    }

    /// Releases some free pages to the disk. Also returns the bytes of the free pages that cannot be released one by one, because the file
    /// has no incremental vacuum. Only this file's future rows can use those.
    pub(crate) fn shrink(&mut self, budget: &DiskBudget) -> Result<(Shrunk, u64), Error> {
        let pages = self.conn.query_row(PAGES, [], |row| <(u32, u32, u32, bool)>::try_from(row));
        let (page, used, free, is_incremental) = pages.map_err(Error::sqlite("sizing", &self.path))?;
        // From here on, all three are in bytes.
        let [page, used, free] = [1, used, free].map(|pages| u64::from(pages) * u64::from(page));
        let is_large = free > FREE_BYTES_KEPT.max(used / FREE_SHARE_KEPT);
        let reusable = if is_incremental { 0 } else { free };
        if budget.free_space() == FreeSpace::Plenty && !(is_incremental && is_large) {
            return Ok((Shrunk::Fully, reusable));
        }
        // Checkpoint first, so that the log's space is free for the work.
        let is_emptied = match self.empty_log() {
            Ok(false) => return Ok((Shrunk::NotNow, reusable)),
            // The file has no space to grow by the log's contents. Once its free pages are dropped, it may not have to
            // grow.
            Err(error) if is_incremental && free > 0 && FileFault::of(&*self.disk, &error) == FileFault::Full => false,
            emptied => emptied?,
        };
        // Release some pages if the file allows that. Otherwise rewrite it, if it is mostly free pages and the rest fits on the disk.
        let shrunk = if is_incremental && free > 0 {
            // Each page that moves is written to the log, and so is the one that points to it.
            self.drop_free_pages((STEP_BYTES.min(budget.free_bytes() / 4) / page).max(1))
        } else if is_emptied
            && free > used.max(STEP_BYTES)
            && used <= REWRITTEN_BYTES_MAX
            && budget.fits(used + STEP_BYTES)
        {
            schema::rewrite(&self.conn)
        } else {
            return Ok((Shrunk::Fully, reusable));
        };
        self.is_unsynced = true;
        let shrunk = shrunk.map_err(Error::sqlite("making smaller", &self.path));
        self.end_step(shrunk)?;
        self.logged += STEP_BYTES;
        Ok((if self.empty_log()? { Shrunk::Partly } else { Shrunk::NotNow }, 0))
    }

    /// Moves pages from the end of the file into free ones. The statement yields a row for each, and commits after the last.
    fn drop_free_pages(&self, pages: u64) -> rusqlite::Result<()> {
        self.conn.pragma(None, "incremental_vacuum", i64::try_from(pages).unwrap_or(1), |_| Ok(()))
    }

    fn log_file_bytes(&self) -> u64 {
        files::bytes(&*self.disk, &files::wal_path(&self.path))
    }

    /// Checkpoints and truncates the log. Returns false at once if a reader blocks that.
    fn empty_log(&mut self) -> Result<bool, Error> {
        if self.log_file_bytes() == 0 {
            return Ok(true);
        }
        self.force_full_sync()?;
        let emptied = self.within(Duration::ZERO, Self::checkpoint_truncate);
        if matches!(emptied, Ok(true)) {
            self.logged = 0;
        }
        emptied
    }
}
