//! The source of pages for one request, across all its attempts. It also fetches missing pages between attempts.
//!
//! A large collection is a tree of pages under a *head*, its key's row. A head names exact versions of its pages, so a page is missing if a
//! writer has replaced it since the head was read, or if this node's copy is stale. The first retry only reads the head again. Later ones
//! fetch the missing pages from a quorum.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;

use crate::api::admission::budget::{Budget, Deadline, MissingPages, Stop};
use crate::api::admission::work_memory::WorkMemory;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{Address, Consistency, Get};
use crate::api::execution::service::Service;
use crate::cluster::protocol::ProtocolLevel;
use crate::collections::paged::{Generation, PageWrites, WantedPage};
use crate::collections::{ELEMENTS_MAX, Form, Storing};
use crate::memory::MemoryBounds;
use crate::store::update::Row;
use crate::store::{ReplacedRows, Shard};
use crate::types::{Key, ShardId, Value, ValueType};

/// With this many missing pages, the whole copy is considered stale, and catches up.
pub(super) const MISSING_MAX: usize = 64;
/// How long a request waits for a first copy of the shard, before it asks for single pages.
pub(super) const COPY_WAIT_MAX: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(in crate::api) struct PageSupply {
    service: Arc<Service>,
    shard: ShardId,
    /// The reservation for all memory that the request holds, not only pages.
    pub(in crate::api) memory: WorkMemory,
    /// Keeps the file open.
    held: Option<Arc<Shard>>,
    /// The pages that writers have replaced since the last miss, so that a long read can continue on the collection as it was.
    replaced: Option<Arc<ReplacedRows>>,
    /// The pages that were read from a quorum.
    fetched: BTreeMap<Key, Bytes>,
    /// Pages for which a quorum had other versions. No head that is read afterwards may point to them.
    gone: HashSet<WantedPage>,
    /// How many attempts have lacked pages.
    refills: usize,
    /// The request has the longer timeout of a large transaction.
    pub(in crate::api) has_time_for_many: bool,
    /// An attempt has lost to a write of another node.
    pub(in crate::api) is_contended: bool,
}

impl fmt::Debug for PageSupply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PageSupply").field("shard", &self.shard).field("refills", &self.refills).finish_non_exhaustive()
    }
}

impl PageSupply {
    pub(in crate::api) fn new(service: Arc<Service>, shard: ShardId) -> Self {
        Self {
            memory: service.pools.work.memory(),
            service,
            shard,
            held: None,
            replaced: None,
            fetched: BTreeMap::new(),
            gone: HashSet::new(),
            refills: 0,
            has_time_for_many: false,
            is_contended: false,
        }
    }

    pub(in crate::api) fn memory_bounds(&self) -> &MemoryBounds {
        self.service.memory()
    }

    /// Whether collections may be paged, which needs the protocol level `PAGED_VALUES`. An error repeats the cluster's recent refusal of
    /// that level. `None` if the cluster has to be asked.
    fn permission(&self) -> Option<Result<(), ApiError>> {
        let is_raised = self.service.replicator.protocol_level() >= ProtocolLevel::PAGED_VALUES;
        if is_raised { Some(Ok(())) } else { self.service.recent_refusal_of_pages().map(Err) }
    }

    /// The value that a key gets for a collection, and the pages to write with it.
    /// `form` is the collection after the command's change. No pages are returned if it needs none written.
    /// `is_first_change` says that this is the first of the changes that go into one write.
    pub(in crate::api) fn stored(
        &self,
        form: &Form,
        kind: ValueType,
        is_first_change: bool,
        budget: &Budget,
    ) -> Result<(Value, Option<PageWrites>), Stop> {
        let value_bytes_max = self.service.config().value_bytes_max;
        if form.len(kind) > ELEMENTS_MAX {
            let why = format!("a {kind} has at most {ELEMENTS_MAX} elements; nothing was written");
            return Err(ApiError::TooLarge(why).into());
        }
        let value = |bytes: Bytes| Value::from(bytes).of_kind(kind);
        if form.wants_pages(kind, value_bytes_max) {
            // If the cluster refuses pages, the collection stays a single value for as long as it fits.
            match self.permission().ok_or(Stop::NeedsLevel)? {
                // Charge the work of paging: eight steps of the command's budget for each byte of the collection.
                Ok(()) => budget.pay(8 * form.weight())?,
                Err(_) if form.weight() <= value_bytes_max => return Ok((value(form.bytes().clone()), None)),
                Err(why) => return Err(why.into()),
            }
        }
        let how = Storing { value_bytes_max, is_first_change, is_contended: self.is_contended };
        let (bytes, writes) = form.stored(kind, how, rand::random);
        Ok((value(bytes), writes))
    }

    pub(super) fn local_copy(&self) -> Option<Arc<Shard>> {
        self.service.open_shard(&self.shard)
    }

    /// Versions of a page that the local copy does not show.
    pub(super) fn other_versions(&self, key: &Key) -> impl Iterator<Item = Bytes> {
        let replaced = self.replaced.as_ref().map(|rows| rows.versions(key));
        replaced.into_iter().flatten().chain(self.fetched.get(key).cloned())
    }

    /// Retains the pages that writers replace from now on in one large collection, unless too many requests already retain pages. `life` is
    /// the collection's generation, from which the keys of its pages are made.
    pub(in crate::api) fn keep_replaced(&mut self, life: Generation) {
        if self.replaced.is_none() {
            self.replaced = self.service.store().shard(&self.shard).keep_replaced();
        }
        self.replaced.iter().for_each(|replaced| replaced.cover(life));
    }

    /// Call this if the next heads are read from this node's copy. They may be stale, and name pages that a quorum has replaced. Such pages
    /// must not be reported as lost, so `gone` is cleared.
    pub(in crate::api) fn expect_older_heads(&mut self) {
        self.gone.clear();
    }

    /// Whether replaced pages are being retained for this request.
    pub(super) fn is_keeping(&self) -> bool {
        self.replaced.is_some()
    }

    /// Whether pages were fetched from a quorum. If so, only a quorum read returns heads that match them.
    fn has_fetched(&self) -> bool {
        self.refills > 1
    }

    /// Prepares the next attempt of a read that was stopped for lack of pages or memory. Any other `stop` becomes an error, in which `what`
    /// names the read. Sets `heads` to `Quorum` if the next attempt has to read the heads from a quorum.
    pub(in crate::api) async fn before_retry(
        self: &mut Arc<Self>,
        stop: Stop,
        what: &str,
        deadline: &Deadline,
        heads: &mut Consistency,
    ) -> Result<(), ApiError> {
        if stop == Stop::NeedsMemory {
            return self.memory.wait(&self.shard.org, deadline).await;
        }
        let Stop::NeedsPages(missing) = stop else { return Err(stop.error(what, deadline.within)) };
        Arc::make_mut(self).refill(*missing, deadline).await?;
        if self.has_fetched() {
            *heads = Consistency::Quorum;
        }
        Ok(())
    }

    /// Prepares the next attempt, for which the heads must be read again. Usually a write came between reading a head and reading its
    /// pages, so the first retry needs nothing more.
    pub(in crate::api) async fn refill(&mut self, missing: MissingPages, deadline: &Deadline) -> Result<(), ApiError> {
        self.refill_for_same_heads(missing, deadline).await?;
        // These pages belong to earlier heads, and would use up memory that the next attempt needs.
        self.replaced.iter().for_each(|replaced| replaced.clear());
        Ok(())
    }

    /// Like `refill`, but keeps the retained pages, for a caller that does not read the heads again.
    pub(super) async fn refill_for_same_heads(
        &mut self,
        missing: MissingPages,
        deadline: &Deadline,
    ) -> Result<(), ApiError> {
        // A quorum lacked this page version, yet a head read since still names it. So it was not replaced, but lost.
        if missing.pages.iter().any(|page| self.gone.contains(page)) {
            let detail = "a page of this collection is lost on all replicas, as can happen through `cluster recover`; nothing was \
                          written: delete the key, or restore it from a backup";
            return Err(ApiError::Internal { detail: detail.to_owned(), written: Written::No });
        }
        if deadline.left().is_zero() {
            let why = "others rewrite this collection faster than it can be read here; nothing was written, try again";
            return Err(ApiError::Busy(why.to_owned()));
        }
        self.refills += 1;
        missing.pages.iter().for_each(|page| self.keep_replaced(page.life));
        // Keep the shard's file open for the next attempt. Only the first retry waits for it to be opened or fetched.
        if self.refills == 1 {
            let found = tokio::time::timeout(COPY_WAIT_MAX, self.service.find(&self.shard)).await;
            self.held = found.ok().and_then(Result::ok).flatten();
        } else if self.held.is_none() {
            self.held = self.local_copy();
        }
        if self.has_fetched() { self.fetch(missing, deadline).await } else { Ok(()) }
    }

    /// Reads the missing pages from a quorum, and records each as `fetched` or `gone`.
    async fn fetch(
        &mut self,
        MissingPages { pages, heads }: MissingPages,
        deadline: &Deadline,
    ) -> Result<(), ApiError> {
        if pages.len() >= MISSING_MAX {
            let caught_up = self.service.catch_up(&self.shard, Consistency::Quorum);
            // Whatever has not arrived by then is requested page by page.
            tokio::time::timeout(deadline.left() / 2, caught_up).await.unwrap_or(Ok(()))?;
        }
        let rows = try_join_all(pages.iter().map(|page| self.read(page.key(), deadline))).await?;
        for (page, row) in pages.into_iter().zip(rows) {
            match row.map(|row| row.value.into_bytes()).filter(|bytes| page.open(bytes).is_some()) {
                Some(bytes) => drop(self.fetched.insert(page.key(), bytes)),
                None => drop(self.gone.insert(page)),
            }
        }
        // Reading the heads brings them into this node's copy, from which a script reads its undeclared keys.
        try_join_all(heads.into_iter().map(|head| self.read(head, deadline))).await.map(drop)
    }

    async fn read(&self, key: Key, deadline: &Deadline) -> Result<Option<Row>, ApiError> {
        let (at, timeout) = (Address { shard: self.shard.clone(), key }, Some(deadline.for_replicas()));
        self.service.get(Get { at, consistency: Consistency::Quorum, timeout }).await
    }
}
