//! Lists the orgs and shards of the store, with their sizes and statistics.
//!
//! - A shard is *non-empty* if it has a key with a value.
//! - It has *unwritten* rows while memory holds rows that its file lacks. It has *pending* changes if it has such rows, or keys whose last
//!   write is not settled.
//! - Its *figures* are its statistics and the time of its last scrub. Those of a closed file are cached, unless its values expire.

use std::sync::Arc;

use super::Store;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::shard::{CloseMode, Shard};
use crate::store::{Page, PageQuery, ShardFigures, ShardStats};
use crate::types::{Org, ShardId};

impl Store {
    /// Returns and clears the set of shards that are due for a *sweep*: a scan for pages of large collections whose key is gone. A shard
    /// with pages is due once it has changed since its last sweep.
    pub(crate) fn take_shards_to_sweep(&self) -> std::collections::BTreeMap<ShardId, crate::store::SweepNeed> {
        std::mem::take(&mut *self.context.shards_to_sweep.lock())
    }

    /// Takes back a shard whose sweep has not ended.
    pub(crate) fn keep_to_sweep(&self, id: ShardId) {
        self.context.shards_to_sweep.lock().entry(id).or_insert(crate::store::SweepNeed::Routine);
    }

    /// The orgs that have a shard, sorted.
    pub fn orgs(&self) -> Result<Vec<Org>, Error> {
        self.context.check_open()?;
        let mut orgs = files::orgs(&*self.context.config.disk, self.root_dir())?;
        orgs.extend(self.open_or_unwritten().into_iter().map(|id| id.org));
        orgs.sort();
        orgs.dedup();
        Ok(orgs)
    }

    /// The shards of an org, sorted.
    pub fn shards_of(&self, org: &Org) -> Result<Vec<ShardId>, Error> {
        self.context.check_open()?;
        let mut shards = files::shards_of(&*self.context.config.disk, self.root_dir(), org)?;
        shards.extend(self.open_or_unwritten().into_iter().filter(|id| id.org == *org));
        shards.sort();
        shards.dedup();
        Ok(shards)
    }

    /// The shards of all orgs, sorted. Memory is looked through once, not for each org.
    pub(crate) fn all_shards(&self) -> Result<Vec<ShardId>, Error> {
        self.context.check_open()?;
        let (disk, mut shards) = (&*self.context.config.disk, self.open_or_unwritten());
        for org in files::orgs(disk, self.root_dir())? {
            shards.extend(files::shards_of(disk, self.root_dir(), &org)?);
        }
        shards.sort();
        shards.dedup();
        Ok(shards)
    }

    /// The shards that are open or have unwritten rows. They exist even if the directory does not list them yet.
    fn open_or_unwritten(&self) -> Vec<ShardId> {
        let is_listed = |shard: &&Shard| shard.has_unwritten() || shard.is_open();
        self.loaded_shards().iter().filter(is_listed).map(|shard| shard.id().clone()).collect()
    }

    /// Opens every shard of an org, in the order of namespaces. All are held open together, so an org of more than
    /// [`open_shards_max`](crate::store::StoreConfig::open_shards_max) is [busy](crate::store::Rejection::Busy): go through
    /// [`Store::shards_of`] one by one instead.
    pub async fn list_shards(&self, org: &Org) -> Result<Vec<Arc<Shard>>, Error> {
        let mut shards = Vec::new();
        for id in self.shards_of(org)? {
            shards.push(self.get(&id).await?);
        }
        Ok(shards)
    }

    /// Whether a shard has a key with a value. Blocking.
    pub(crate) fn is_non_empty(&self, id: &ShardId) -> bool {
        // Checksums include flushed values, and a list would read past all of them.
        if self.has_flush_in_force(id) {
            return self.exists(id) && !self.open(id).and_then(|open| open.stats()).is_ok_and(|stats| stats.keys == 0);
        }
        let has_pending = self.loaded_shard(id).is_some_and(|shard| shard.has_pending() || shard.may_lack_own_write());
        if let Some(summary) = self.context.summaries.get(id)
            && !has_pending
            && !self.context.may_hold_expired(id)
        {
            // The cached checksum of the rows with a value is 0 if there are none.
            return summary.sum.live != 0;
        }
        // An inconsistent copy, one that may hold only part of a transaction, cannot be listed, so it counts as non-empty.
        if self.loaded_shard(id).is_some_and(|shard| shard.state.inconsistent.is_set()) {
            return self.exists(id);
        }
        let first_key = PageQuery { limit: 1, keys_only: true, ..PageQuery::prefix("") };
        let is_empty = |page: Page| page.items.is_empty();
        self.exists(id) && !self.shard(id).page(&first_key).is_ok_and(is_empty)
    }

    /// The shards of an org that have a key with a value, sorted. Empty shards keep their files, whose GC floor records up to when
    /// everything was deleted. An unreadable shard counts as non-empty. Blocking: it opens the shards of which nothing is known since
    /// the start.
    pub fn non_empty_shards_of(&self, org: &Org) -> Result<Vec<ShardId>, Error> {
        let mut shards = self.shards_of(org)?;
        shards.retain(|id| self.is_non_empty(id));
        Ok(shards)
    }

    /// Whether any shard of the org has a key with a value.
    pub fn has_non_empty_shards(&self, org: &Org) -> Result<bool, Error> {
        Ok(self.shards_of(org)?.iter().any(|id| self.is_non_empty(id)))
    }

    /// The approximate bytes on disk of an org's shards. Blocking but cheap: it counts the used pages of an open shard, and
    /// the file size of a closed one. Logs that are not yet written back are left out.
    pub fn stored_bytes(&self, org: &Org) -> Result<u64, Error> {
        files::shards_of(&*self.context.config.disk, self.root_dir(), org)?.iter().map(|id| self.shard_bytes(id)).sum()
    }

    /// One shard's part of [`Store::stored_bytes`].
    fn shard_bytes(&self, id: &ShardId) -> Result<u64, Error> {
        if let Some(open) = self.context.open_files.get(id) {
            let used = open.used_bytes();
            if !open.is_closed() {
                return used;
            }
        }
        Ok(files::bytes_on_disk(&*self.context.config.disk, &self.shard_path(id)))
    }

    /// The shards with pending changes: rows that are not in their file yet, or keys whose last write is not settled.
    pub(crate) fn shards_being_written(&self) -> Vec<ShardId> {
        self.shards.read().values().filter(|shard| shard.has_pending()).map(|shard| shard.id().clone()).collect()
    }

    /// A shard's figures. `None` if it is not stored here, or if its file is unreadable, which must not fail a list of all
    /// shards. Blocking.
    pub(crate) fn figures(&self, id: &ShardId) -> Result<Option<ShardFigures>, Error> {
        match self.compute_figures(id) {
            Err(error @ (Error::Sqlite { .. } | Error::Io { .. } | Error::UnusableFile { .. })) => {
                tracing::warn!(shard = %id, %error, "this shard is left out of the list of shards");
                Ok(None)
            }
            counted => counted,
        }
    }

    /// Takes the figures from the cache, or computes them. A closed file is closed again afterwards, so that listing many shards does not
    /// evict those in use.
    fn compute_figures(&self, id: &ShardId) -> Result<Option<ShardFigures>, Error> {
        self.context.check_open()?;
        let summaries = &self.context.summaries;
        // Whether the file alone holds all of the shard. Only then may its statistics be cached.
        let is_flushed = || self.loaded_shard(id).is_none_or(|shard| !shard.has_pending() && !shard.is_poisoned());
        let (was_open, was_flushed) = (self.context.open_files.has(id), is_flushed());
        // Cached statistics are valid if the file is closed, holds everything, and has no value that may have expired or been flushed since.
        if let Some(cached) = summaries.figures(id)
            && !was_open
            && was_flushed
            && !self.context.may_hold_expired(id)
            && !self.has_flush_in_force(id)
        {
            // The log of a closed file may have been checkpointed since.
            let bytes = files::bytes_on_disk(&*self.context.config.disk, &self.shard_path(id));
            return Ok(Some(ShardFigures { stats: ShardStats { bytes, ..cached.stats }, ..cached }));
        }
        if !self.exists(id) {
            return Ok(None);
        }
        let shard = self.open(id)?;
        // Take the cache entry before counting: a write in the meantime detaches it, so a stale result is never kept.
        let cache_entry = summaries.figures_cache_entry(id);
        let figures = ShardFigures { stats: shard.stats()?, scrubbed: shard.last_scrub_time()? };
        if was_flushed && is_flushed() {
            *cache_entry.lock() = Some(figures);
        }
        drop(shard);
        if !was_open {
            let shard = self.shard(id);
            let _open_close_lock = shard.state.open_close_lock.lock();
            shard.close_if_idle(CloseMode::MayLeaveWal);
        }
        Ok(Some(figures))
    }
}
