//! What one request keeps across its attempts: its memory reservation, and the pages that it has retained or fetched. It also fetches
//! missing pages between attempts.
//!
//! A large collection is a tree of *pages* under a *head*, its key's row. All its pages share an id, its *generation*.
//!
//! A head names exact versions of its pages. So a page is missing if a writer has replaced it since the head was read, or if this node's
//! copy is stale. The first retry only reads the head again. Later ones fetch the missing pages from a quorum. To *retain* pages is to keep
//! their old versions in memory when writers replace them.
//!
//! An attempt that lacks something ends with a `Stop`. Three methods prepare the next attempt, each built on the one after it:
//!
//! - `retry_after_stop` takes any stop. It waits for memory, or calls `prepare_retry`.
//! - `prepare_retry` is for missing pages, if the caller reads the heads again. It also drops the pages retained for the old heads.
//! - `prepare_retry_with_same_heads` does the work: it begins to retain pages, opens the shard's file, and fetches pages.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;

use crate::api::admission::budget::{Deadline, MissingPages, Stop};
use crate::api::admission::work_memory::WorkMemory;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{Address, Consistency, Get, ReadConsistency};
use crate::api::execution::engine::rows::LeaderRows;
use crate::api::execution::service::Service;
use crate::collections::paged::{Generation, PageRef};
use crate::memory::MemoryBounds;
use crate::store::update::Row;
use crate::store::{ReplacedRows, Shard};
use crate::types::{Key, ShardId, ValueType};

/// With this many missing pages, the whole copy is considered stale, and catches up.
const MISSING_MAX: usize = 64;
/// How long a request's first retry waits for the shard's file to be opened, or for a first copy of the shard to be fetched.
pub(super) const COPY_WAIT_MAX: Duration = Duration::from_millis(100);

/// See the [module](self).
#[derive(Clone)]
pub(in crate::api) struct RequestResources {
    pub(super) service: Arc<Service>,
    shard: ShardId,
    /// The reservation for all memory that the request holds, not only pages.
    pub(in crate::api) memory: WorkMemory,
    /// Keeps the shard's file open.
    open_file: Option<Arc<Shard>>,
    /// The retained pages: the old versions of those that writers have replaced since retaining began. With them, a long read can continue
    /// on the collection as it was.
    replaced: Option<Arc<ReplacedRows>>,
    /// The pages that were read from a quorum.
    fetched: BTreeMap<Key, Bytes>,
    /// Pages for which a quorum had other versions. If a head that is read later still names one, that page is lost.
    missing_at_quorum: HashSet<PageRef>,
    /// How many attempts have lacked pages.
    retries: usize,
    /// The request has the longer timeout of a large transaction. Only such a request may read any number of pages (`reader.rs`).
    pub(in crate::api) has_long_timeout: bool,
    /// An attempt has lost to a write of another node.
    pub(in crate::api) is_contended: bool,
    /// The same for all attempts.
    pub(in crate::api) random_seed: i64,
    /// Set at the leader of the Raft log, which has all pages.
    leader_rows: Option<LeaderRows>,
}

impl fmt::Debug for RequestResources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestResources")
            .field("shard", &self.shard)
            .field("retries", &self.retries)
            .finish_non_exhaustive()
    }
}

impl RequestResources {
    pub(in crate::api) fn new(service: Arc<Service>, shard: ShardId) -> Self {
        let memory = service.pools.work.new_reservation();
        Self::with_memory(service, shard, memory)
    }

    fn with_memory(service: Arc<Service>, shard: ShardId, memory: WorkMemory) -> Self {
        Self {
            memory,
            random_seed: service.store().time(),
            service,
            shard,
            open_file: None,
            replaced: None,
            fetched: BTreeMap::new(),
            missing_at_quorum: HashSet::new(),
            retries: 0,
            has_long_timeout: false,
            is_contended: false,
            leader_rows: None,
        }
    }

    pub(in crate::api) fn at_leader(
        service: Arc<Service>,
        shard: ShardId,
        rows: LeaderRows,
        memory: WorkMemory,
    ) -> Self {
        Self { leader_rows: Some(rows), ..Self::with_memory(service, shard, memory) }
    }

    pub(in crate::api) fn check_added_size(&self, kind: ValueType, bytes: usize) -> Result<(), ApiError> {
        self.service.check_added_size(kind, bytes)
    }

    pub(in crate::api) fn memory_bounds(&self) -> &MemoryBounds {
        self.service.memory_bounds()
    }

    pub(super) fn local_copy(&self) -> Option<Arc<Shard>> {
        self.leader_rows.as_ref().map_or_else(|| self.service.shard_if_open(&self.shard), |rows| rows.stored.clone())
    }

    /// The page as a chosen write of this node has left it, which the local copy is about to show.
    pub(super) fn chosen_page(&self, key: &Key) -> Option<Bytes> {
        let row = match &self.leader_rows {
            Some(rows) => rows.in_flight(key)?.into_row(),
            None => self.service.chosen_writes.row(&self.shard, key, self.service.store())?,
        };
        Some(row?.value.into_bytes())
    }

    /// Versions of a page that the local copy does not show.
    pub(super) fn other_versions(&self, key: &Key) -> impl Iterator<Item = Bytes> {
        let replaced = self.replaced.as_ref().map(|rows| rows.versions(key));
        let remembered =
            self.service.remote_row(&self.shard, key).and_then(|known| Some(known.row?.into_row()?.value.into_bytes()));
        replaced.into_iter().flatten().chain(self.fetched.get(key).cloned()).chain(remembered)
    }

    /// Retains the pages that writers replace from now on in one large collection, unless too many requests already retain pages.
    pub(in crate::api) fn retain_replaced(&mut self, generation: Generation) {
        if self.replaced.is_none() {
            self.replaced = self.service.store().shard(&self.shard).keep_replaced();
        }
        if let Some(replaced) = &self.replaced {
            replaced.retain_generation(generation);
        }
    }

    /// Call this if the next heads are read from this node's copy. They may be stale, and name pages that a quorum has replaced. Such pages
    /// must not be reported as lost, so `missing_at_quorum` is cleared.
    pub(in crate::api) fn allow_stale_heads(&mut self) {
        self.missing_at_quorum.clear();
    }

    /// Whether replaced pages are being retained for this request.
    pub(super) fn is_retaining(&self) -> bool {
        self.replaced.is_some()
    }

    /// Whether reading the head again has not helped. From then on, both pages and heads are read from a quorum, so that they match.
    fn needs_quorum(&self) -> bool {
        self.retries > 1 || self.is_remote()
    }

    fn is_remote(&self) -> bool {
        self.service.replicator.is_remote(&self.shard)
    }

    /// How many missing pages an attempt names. Without a copy that grows, so that a large read needs few attempts.
    pub(super) fn missing_max(&self) -> usize {
        MISSING_MAX + if self.is_remote() { 4 * self.fetched.len() } else { 0 }
    }

    /// Prepares the next attempt of a read that was stopped for lack of pages or memory. Any other `stop` becomes an error, in which `what`
    /// names the read. Raises `head_consistency` if the next attempt has to read the heads from a quorum.
    pub(in crate::api) async fn retry_after_stop(
        self: &mut Arc<Self>,
        stop: Stop,
        what: &str,
        deadline: &Deadline,
        head_consistency: &mut ReadConsistency,
    ) -> Result<(), ApiError> {
        if stop == Stop::NeedsMemory {
            return self.memory.wait(&self.shard.org, deadline).await;
        }
        let Stop::NeedsPages(missing) = stop else { return Err(stop.error(what, deadline.timeout)) };
        Arc::make_mut(self).prepare_retry(*missing, deadline).await?;
        if self.needs_quorum() {
            *head_consistency = ReadConsistency::Quorum;
        }
        Ok(())
    }

    /// Prepares the next attempt, for which the heads must be read again. Usually a write came between reading a head and reading its
    /// pages, so the first retry needs nothing more.
    pub(in crate::api) async fn prepare_retry(
        &mut self,
        missing: MissingPages,
        deadline: &Deadline,
    ) -> Result<(), ApiError> {
        self.prepare_retry_with_same_heads(missing, deadline).await?;
        // These pages belong to earlier heads, and would use up memory that the next attempt needs.
        if let Some(replaced) = &self.replaced {
            replaced.clear();
        }
        Ok(())
    }

    /// Like `prepare_retry`, but keeps the retained pages, for a caller that does not read the heads again.
    pub(super) async fn prepare_retry_with_same_heads(
        &mut self,
        missing: MissingPages,
        deadline: &Deadline,
    ) -> Result<(), ApiError> {
        // A quorum lacked this page version, yet a head read since still names it. So it was not replaced, but lost.
        if missing.pages.iter().any(|page| self.missing_at_quorum.contains(page)) {
            let detail = "a page of this collection is lost on all replicas, as can happen through `cluster recover`; nothing was \
                          written: delete the key, or restore it from a backup";
            return Err(ApiError::Internal { detail: detail.to_owned(), written: Written::No });
        }
        if deadline.left().is_zero() {
            let why = if self.fetched.is_empty() || !self.missing_at_quorum.is_empty() {
                "others rewrite this collection faster than it can be read here"
            } else {
                "this node has not fetched the pages of this collection in time"
            };
            return Err(ApiError::Busy(format!("{why}; nothing was written, try again")));
        }
        self.retries += 1;
        for &PageRef { life: generation, .. } in &missing.pages {
            self.retain_replaced(generation);
        }
        // Keep the shard's file open for the next attempt. Only the first retry waits for it to be opened or fetched.
        if self.retries == 1 {
            let found = tokio::time::timeout(COPY_WAIT_MAX, self.service.open_or_fetch_shard(&self.shard)).await;
            self.open_file = found.ok().and_then(Result::ok).flatten();
        } else if self.open_file.is_none() {
            self.open_file = self.local_copy();
        }
        if self.needs_quorum() { self.fetch(missing, deadline).await } else { Ok(()) }
    }

    /// Reads the missing pages from a quorum, and records each as `fetched` or `missing_at_quorum`.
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
        let mut rows = Vec::new();
        for part in pages.chunks(MISSING_MAX) {
            rows.extend(try_join_all(part.iter().map(|page| self.read_quorum(page.key(), deadline))).await?);
        }
        for (page, row) in pages.into_iter().zip(rows) {
            // A page can be decoded only if it has the version that the head names.
            let is_wanted_version = |bytes: &Bytes| page.decode(bytes).is_some();
            if let Some(bytes) = row.map(|row| row.value.into_bytes()).filter(is_wanted_version) {
                self.fetched.insert(page.key(), bytes);
            } else {
                self.missing_at_quorum.insert(page);
            }
        }
        // Reading the heads brings them into this node's copy, from which a script reads its undeclared keys.
        try_join_all(heads.into_iter().map(|head| self.read_quorum(head, deadline))).await.map(drop)
    }

    async fn read_quorum(&self, key: Key, deadline: &Deadline) -> Result<Option<Row>, ApiError> {
        let (at, timeout) = (Address { shard: self.shard.clone(), key }, Some(deadline.replication_timeout()));
        self.service.get(Get { at, consistency: Consistency::Quorum, timeout }).await
    }
}
