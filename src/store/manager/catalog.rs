//! Lists the orgs and shards of the store, with their sizes and statistics (*figures*). The statistics of a closed file are cached,
//! unless its values expire.
//!
//! A shard is *resident* while memory holds any state of it, and *filled* if it has a key with a value.

use std::sync::Arc;

use super::Store;
use crate::store::Error;
use crate::store::directory::files;
use crate::store::shard::Shard;
use crate::store::{Page, PageQuery, ShardFigures, ShardStats};
use crate::types::{Org, ShardId};

impl Store {
    /// The orgs that have a shard, sorted.
    pub fn orgs(&self) -> Result<Vec<Org>, Error> {
        self.context.check_open()?;
        let mut orgs = files::orgs(&*self.context.config.disk, self.root_dir())?;
        orgs.extend(self.in_memory().into_iter().map(|id| id.org));
        orgs.sort();
        orgs.dedup();
        Ok(orgs)
    }

    /// The shards of an org, sorted.
    pub fn shards_of(&self, org: &Org) -> Result<Vec<ShardId>, Error> {
        self.context.check_open()?;
        let mut shards = files::shards_of(&*self.context.config.disk, self.root_dir(), org)?;
        shards.extend(self.in_memory().into_iter().filter(|id| id.org == *org));
        shards.sort();
        shards.dedup();
        Ok(shards)
    }

    /// The shards of all orgs, sorted. Memory is looked through once, not for each org.
    pub(crate) fn all_shards(&self) -> Result<Vec<ShardId>, Error> {
        self.context.check_open()?;
        let (disk, mut shards) = (&*self.context.config.disk, self.in_memory());
        for org in files::orgs(disk, self.root_dir())? {
            shards.extend(files::shards_of(disk, self.root_dir(), &org)?);
        }
        shards.sort();
        shards.dedup();
        Ok(shards)
    }

    /// The shards that are open, and those with frames on their way into a file.
    fn in_memory(&self) -> Vec<ShardId> {
        let is_stored = |shard: &&Shard| shard.has_unwritten() || shard.is_open();
        self.residents().iter().filter(is_stored).map(|shard| shard.id().clone()).collect()
    }

    /// Opens every shard of an org, in the order of namespaces. All are held open together, so an org of more than
    /// [`open_shards_max`](crate::store::StoreConfig::open_shards_max) is [busy](crate::store::Rejection::Busy): go through [`Store::shards_of`] one by
    /// one instead.
    pub async fn list_shards(&self, org: &Org) -> Result<Vec<Arc<Shard>>, Error> {
        let mut shards = Vec::new();
        for id in self.shards_of(org)? {
            shards.push(self.get(&id).await?);
        }
        Ok(shards)
    }

    /// Whether a shard has a key with a value. Blocking.
    pub(crate) fn is_filled(&self, id: &ShardId) -> bool {
        // The cached summary has a checksum of the live rows, which is 0 if there are none. It is used only if the shard has no pending
        // changes in memory, and no value that may have expired.
        let is_in_memory = self.resident(id).is_some_and(|shard| shard.has_pending());
        match self.context.summaries.get(id).filter(|_| !is_in_memory && !self.context.may_hold_expired(id)) {
            Some(summary) => summary.sum.live != 0,
            // An inconsistent copy cannot be listed, so it counts as filled.
            None if self.resident(id).is_some_and(|shard| shard.state.inconsistent.is_set()) => self.exists(id),
            None => {
                let first = PageQuery { limit: 1, keys_only: true, ..PageQuery::prefix("") };
                let is_empty = |page: Page| page.items.is_empty();
                self.exists(id) && !self.shard(id).page(&first).is_ok_and(is_empty)
            }
        }
    }

    /// The shards of an org that have a key with a value, sorted. Empty shards keep their files, whose GC floor records up to when
    /// everything was deleted. An unreadable shard counts as filled. Blocking: it opens the shards of which nothing is known since
    /// the start.
    pub fn filled_shards_of(&self, org: &Org) -> Result<Vec<ShardId>, Error> {
        let mut shards = self.shards_of(org)?;
        shards.retain(|id| self.is_filled(id));
        Ok(shards)
    }

    /// Whether any shard of the org has a key with a value.
    pub fn has_filled_shards(&self, org: &Org) -> Result<bool, Error> {
        Ok(self.shards_of(org)?.iter().any(|id| self.is_filled(id)))
    }

    /// The approximate bytes on disk of an org's shards. Blocking but cheap: it counts the used pages of an open shard, and
    /// the file size of a closed one. Logs that are not yet written back are left out.
    pub fn stored_bytes(&self, org: &Org) -> Result<u64, Error> {
        files::shards_of(&*self.context.config.disk, self.root_dir(), org)?.iter().map(|id| self.shard_bytes(id)).sum()
    }

    /// One shard's part of [`Store::stored_bytes`].
    pub(crate) fn shard_bytes(&self, id: &ShardId) -> Result<u64, Error> {
        let used = self.context.open.get(id).and_then(|open| Some(open.used_bytes()).filter(|_| !open.is_closed()));
        used.unwrap_or_else(|| Ok(files::bytes_on_disk(&*self.context.config.disk, &self.shard_path(id))))
    }

    /// The shards with pending changes: rows that are not in their file yet, or keys whose last write is not settled.
    pub(crate) fn shards_being_written(&self) -> Vec<ShardId> {
        self.shards.read().values().filter(|shard| shard.has_pending()).map(|shard| shard.id().clone()).collect()
    }

    /// A shard's statistics. `None` if it is not stored here, or if its file is unreadable, which must not fail a list of all
    /// shards. Blocking.
    pub(crate) fn figures(&self, id: &ShardId) -> Result<Option<ShardFigures>, Error> {
        match self.count(id) {
            Err(error @ (Error::Sqlite { .. } | Error::Io { .. } | Error::UnusableFile { .. })) => {
                tracing::warn!(shard = %id, %error, "this shard is left out of the list of shards");
                Ok(None)
            }
            counted => counted,
        }
    }

    /// Counts a shard. A closed file is closed again afterwards, so that listing many shards does not evict those in
    /// use.
    fn count(&self, id: &ShardId) -> Result<Option<ShardFigures>, Error> {
        self.context.check_open()?;
        let summaries = &self.context.summaries;
        // Whether the file alone holds all of the shard. Only then may its statistics be cached.
        let is_all_filed = || self.resident(id).is_none_or(|shard| !shard.has_pending() && shard.poisoned().is_ok());
        let (was_open, was_all_filed) = (self.context.open.has(id), is_all_filed());
        // Cached statistics are valid if the file is closed, holds everything, and has no value that may have expired since.
        if let Some(kept) =
            summaries.figures(id).filter(|_| !was_open && was_all_filed && !self.context.may_hold_expired(id))
        {
            // The log of a closed file may have been checkpointed since.
            let bytes = files::bytes_on_disk(&*self.context.config.disk, &self.shard_path(id));
            return Ok(Some(ShardFigures { stats: ShardStats { bytes, ..kept.stats }, ..kept }));
        }
        if !self.exists(id) {
            return Ok(None);
        }
        let shard = self.open(id)?;
        // Take the cache entry before counting: a write in the meantime detaches it, so a stale result is never kept.
        let slot = summaries.slot_for_figures(id);
        let figures = ShardFigures { stats: shard.stats()?, scrubbed: shard.scrubbed()? };
        if was_all_filed && is_all_filed() {
            *slot.lock() = Some(figures);
        }
        drop(shard);
        if !was_open {
            let shard = self.shard(id);
            let _changing = shard.state.changing.lock();
            // `true`: without a sync, so the file's write-ahead log may stay.
            shard.close_if_idle(true);
        }
        Ok(Some(figures))
    }
}
