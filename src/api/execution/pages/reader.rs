//! The pages that one command reads and writes. It never waits for another node.
//!
//! Pages are the rows that hold the parts of a large collection. A page that is not available here is recorded as missing. `check` then
//! fails, and the command runs again once the page has been fetched.
//!
//! A command has one of two kinds of `Budget`. On an async task it has a small number of *steps*, units of processor work, and must not
//! block. If that is not enough, it stops and runs again on another thread, with a budget of time that allows long work.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use super::request_resources::RequestResources;
use super::written::WrittenPages;
use crate::api::admission::budget::{Budget, ITEM_STEPS, MissingPages, Stop};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::collections::paged::{PageRef, PageSource, PageWrites, TreeNode};
use crate::store::Shard;
use crate::store::transaction::FOUND_BYTES_MAX;

/// The cost of finding a page, which is usually in memory.
const PAGE_STEPS: usize = 16 * ITEM_STEPS;
/// A command that reads more pages gets the timeout of a large transaction.
const SHORT_TIMEOUT_PAGES_MAX: usize = 512;
/// The largest reply in either dialect.
const REPLY_BYTES_MAX: usize = 64 * 1024 * 1024;

pub(in crate::api) struct PageReader {
    /// What the request keeps across runs of its commands: fetched pages, replaced ones, and its memory reservation.
    resources: Arc<RequestResources>,
    /// This node's copy of the shard, if it has one.
    copy: Option<Arc<Shard>>,
    /// The pages written by the commands before this one.
    earlier_writes: RefCell<WrittenPages>,
    /// This command's writes. They apply only once it has ended, because until then it may reply from the pages that they replace.
    writes: RefCell<Vec<PageWrites>>,
    /// An independent copy of the command's budget, which only serves to stop the command early. `finish` charges the real one.
    budget: Budget,
    /// How many pages were looked up.
    lookups: Cell<usize>,
    /// The bytes of the pages that the command keeps in memory.
    kept_bytes: Cell<usize>,
    /// The bytes of all pages that were read, kept or not.
    read_bytes: Cell<usize>,
    missing: RefCell<Vec<PageRef>>,
    missing_max: usize,
    /// Why the command must stop, other than for missing pages.
    stop: RefCell<Option<Stop>>,
}

impl PageReader {
    pub(in crate::api) fn new(
        resources: &Arc<RequestResources>,
        earlier_writes: WrittenPages,
        budget: &Budget,
    ) -> Rc<Self> {
        Rc::new(Self {
            resources: Arc::clone(resources),
            copy: resources.local_copy(),
            earlier_writes: RefCell::new(earlier_writes),
            writes: RefCell::default(),
            budget: budget.clone(),
            lookups: Cell::new(0),
            kept_bytes: Cell::new(0),
            read_bytes: Cell::new(0),
            missing: RefCell::default(),
            missing_max: resources.missing_max(),
            stop: RefCell::default(),
        })
    }

    pub(in crate::api) fn write(&self, writes: PageWrites) {
        self.writes.borrow_mut().push(writes);
    }

    /// Fails if anything computed from the pages so far may be wrong. The command can then stop early.
    pub(in crate::api) fn check(&self) -> Result<(), Stop> {
        let pages = self.missing.borrow().clone();
        if !pages.is_empty() {
            return Err(Stop::NeedsPages(Box::new(MissingPages { pages, heads: Vec::new() })));
        }
        self.stop.borrow().clone().map_or(Ok(()), Err)
    }

    /// Ends the command: charges its work to `budget`, and returns what it has written.
    pub(in crate::api) fn finish(&self, budget: &Budget) -> Result<Vec<PageWrites>, Stop> {
        self.check()?;
        budget.charge(self.lookups.get() * PAGE_STEPS)?;
        // Drop this reference, or adding to the shared pages would copy them.
        self.earlier_writes.take();
        Ok(self.writes.take())
    }

    /// Finds a page, and reserves memory for it. `None` if it is missing.
    fn load(&self, wanted: PageRef, is_kept: bool) -> Result<Option<TreeNode>, Stop> {
        let Some((node, bytes)) = self.find(wanted)? else { return Ok(None) };
        self.reserve_memory(bytes, is_kept)?;
        Ok(Some(node))
    }

    /// The page and its size in bytes. Looks among the writes of earlier commands and batches, then in the local copy, then among the
    /// request's fetched and replaced pages. `None` if none of these has the wanted version.
    fn find(&self, wanted: PageRef) -> Result<Option<(TreeNode, usize)>, Stop> {
        self.budget.charge(PAGE_STEPS)?;
        self.lookups.set(self.lookups.get() + 1);
        if self.lookups.get() > SHORT_TIMEOUT_PAGES_MAX && !self.resources.has_long_timeout {
            return Err(Stop::NeedsLongTimeout);
        }
        let (key, generation) = (wanted.key(), wanted.life);
        // `decode` decodes a page only if it has the wanted version.
        let decode = |page: &Bytes| Some((wanted.decode(page)?, page.len()));
        if let Some(found) = self.earlier_writes.borrow().get(generation, &key).and_then(decode) {
            return Ok(Some(found));
        }
        if let Some(found) = self.resources.chosen_page(&key).as_ref().and_then(decode) {
            return Ok(Some(found));
        }
        if let Some(copy) = &self.copy {
            // A command on an async task must not wait for a slow file. It stops, and runs again on another thread.
            if copy.would_block(&key) && !self.budget.allows_long_work() {
                return Err(Stop::BudgetExhausted);
            }
            // A page that cannot be read here is requested from a quorum.
            if let Some(found) = copy.read(&key).ok().flatten().and_then(|row| decode(&row.value.into_bytes())) {
                return Ok(Some(found));
            }
        }
        Ok(self.resources.other_versions(&key).find_map(|page| decode(&page)))
    }

    /// Reserves memory for a page that was read. `is_kept` says that the page stays in memory as long as its collection does.
    fn reserve_memory(&self, bytes: usize, is_kept: bool) -> Result<(), Stop> {
        self.read_bytes.set(self.read_bytes.get() + bytes);
        self.kept_bytes.set(self.kept_bytes.get() + if is_kept { bytes } else { 0 });
        if self.kept_bytes.get() > FOUND_BYTES_MAX {
            return Err(Stop::Failed(ApiError::TooLarge(format!(
                "a command holds at most {FOUND_BYTES_MAX} bytes of collections in memory; nothing was written: take fewer \
                 elements at once"
            ))));
        }
        self.resources.memory.reserve(MemoryUse::Pages, self.kept_bytes.get())?;
        // What is read may go into the reply, in a buffer that doubles.
        self.resources.memory.reserve(MemoryUse::Reply, 2 * self.read_bytes.get().min(REPLY_BYTES_MAX))
    }
}

impl PageSource for PageReader {
    fn page(&self, wanted: PageRef, is_kept: bool) -> Option<TreeNode> {
        if self.stop.borrow().is_some() || self.missing.borrow().len() >= self.missing_max {
            return None;
        }
        match self.load(wanted, is_kept) {
            Ok(Some(node)) => return Some(node),
            Ok(None) => self.missing.borrow_mut().push(wanted),
            Err(stop) => *self.stop.borrow_mut() = Some(stop),
        }
        None
    }
}
