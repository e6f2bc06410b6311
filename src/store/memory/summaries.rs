//! Caches the digests, summaries and statistics of shards, so that they are known without reading the rows.
//!
//! A *digest* holds checksums of a shard's keys and versions, by bucket. A *summary* is their total, with the GC floor. The *root*
//! combines the summaries of all shards. Peers compare these to find rows that differ.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::store::ShardFigures;
use crate::store::counts::Counts;
use crate::store::digest::{Digest, Root, Sum, Summary};
use crate::types::{Ballot, ShardId};

/// What the writer of a file knows of its digest.
#[derive(Debug, Default)]
pub(crate) enum DigestState {
    /// It has to be built from the rows.
    #[default]
    Unknown,
    /// The digest is being built from a snapshot. This holds the changes since that snapshot.
    Building(Digest),
    /// The complete digest.
    Known(Digest),
}

impl DigestState {
    pub(crate) fn known(&self) -> Option<&Digest> {
        match self {
            Self::Known(digest) => Some(digest),
            Self::Unknown | Self::Building(_) => None,
        }
    }

    /// Applies the changes that written rows made to these buckets.
    pub(crate) fn change(&mut self, changes: &[(u16, Sum)]) {
        if let Self::Building(digest) | Self::Known(digest) = self {
            changes.iter().for_each(|(bucket, change)| digest.add(*bucket, *change));
        }
    }

    /// Raises the GC floor and subtracts the rows of `removed`. A build in progress has to start over, because it used the old
    /// floor.
    pub(crate) fn raise_gc_floor(&mut self, floor: Ballot, removed: &Digest) {
        match self {
            Self::Known(digest) => digest.raise(floor, removed),
            Self::Unknown | Self::Building(_) => *self = Self::Unknown,
        }
    }

    /// Corrects the digest after a check against the rows. `expected` is what this digest was at the time of the check, and `found` is what
    /// the rows really added up to.
    pub(crate) fn correct(&mut self, expected: &Digest, found: &Digest) {
        if let Self::Known(digest) = self {
            digest.correct(expected, found);
        }
    }

    /// Completes a build with the digest of the snapshot. Does nothing if the build was invalidated meanwhile, as by a
    /// failed write.
    pub(crate) fn complete(&mut self, mut built: Digest) {
        if let Self::Building(changes) = self {
            built.merge(changes);
            *self = Self::Known(built);
        }
    }
}

/// The summaries of all shard files, open or not. `None` for those that are not known.
#[derive(Debug, Default)]
pub(crate) struct Summaries {
    all: Mutex<SummaryTable>,
    /// The statistics (*figures*) of each file whose rows have been counted, kept until the file is opened or changed.
    figures: Mutex<HashMap<ShardId, Arc<Mutex<Option<ShardFigures>>>>>,
    /// The counts of the files, as far as they have been known since the start.
    counts: Mutex<HashMap<ShardId, Counts>>,
    /// Whether `all` has an entry for every shard that has a file. The directory is searched only once, as later files are entered by
    /// [`Summaries::set`].
    pub(crate) is_complete: AtomicBool,
}

/// The summaries and their root. The root is updated incrementally, because it is requested every second.
#[derive(Debug, Default)]
pub(crate) struct SummaryTable {
    by_shard: HashMap<ShardId, Option<Summary>>,
    /// The number of unknown summaries.
    unknown: usize,
    /// The root of the known summaries.
    root: Root,
}

impl Summaries {
    /// Sets a shard's summary, or with `None` marks it as unknown, and updates the root.
    pub(crate) fn set(&self, shard: &ShardId, summary: Option<Summary>) {
        self.invalidate_figures(shard);
        let mut all = self.all.lock();
        let SummaryTable { by_shard, unknown, root } = &mut *all;
        let before = match by_shard.get_mut(shard) {
            Some(known) => {
                *unknown -= usize::from(known.is_none());
                std::mem::replace(known, summary)
            }
            None => by_shard.insert(shard.clone(), summary).flatten(),
        };
        *unknown += usize::from(summary.is_none());
        root.replace_summary(shard, before.as_ref(), summary.as_ref());
    }

    /// Removes a shard that this node no longer has.
    pub(crate) fn forget(&self, shard: &ShardId) {
        self.set_counts(shard, None);
        self.invalidate_figures(shard);
        let mut all = self.all.lock();
        if let Some(before) = all.by_shard.remove(shard) {
            all.unknown -= usize::from(before.is_none());
            all.root.replace_summary(shard, before.as_ref(), None);
        }
    }

    pub(crate) fn get(&self, shard: &ShardId) -> Option<Summary> {
        self.all.lock().by_shard.get(shard).copied().flatten()
    }

    pub(crate) fn set_counts(&self, shard: &ShardId, counts: Option<Counts>) {
        match counts {
            Some(counts) => self.counts.lock().insert(shard.clone(), counts),
            None => self.counts.lock().remove(shard),
        };
    }

    pub(crate) fn counts(&self, shard: &ShardId) -> Option<Counts> {
        self.counts.lock().get(shard).copied()
    }

    pub(crate) fn figures(&self, shard: &ShardId) -> Option<ShardFigures> {
        *self.figures.lock().get(shard)?.lock()
    }

    /// A slot for a shard's statistics. Take it before counting: a change in the meantime drops the slot, and with it the
    /// stale result.
    pub(crate) fn figures_cache_entry(&self, shard: &ShardId) -> Arc<Mutex<Option<ShardFigures>>> {
        Arc::clone(self.figures.lock().entry(shard.clone()).or_default())
    }

    pub(crate) fn invalidate_figures(&self, shard: &ShardId) {
        self.figures.lock().remove(shard);
    }

    /// The known summaries of the shards that hold tombstones.
    pub(crate) fn with_tombstones(&self) -> BTreeMap<ShardId, Summary> {
        let all = self.all.lock();
        let known = all.by_shard.iter().filter_map(|(shard, summary)| Some((shard, (*summary)?)));
        known.filter(|(_, summary)| summary.sum.dead != 0).map(|(shard, summary)| (shard.clone(), summary)).collect()
    }

    /// The root of all shards. `None` until every shard is listed and its summary is known.
    pub(crate) fn root(&self) -> Option<Root> {
        if !self.is_complete.load(Ordering::Acquire) {
            return None;
        }
        let all = self.all.lock();
        (all.unknown == 0).then_some(all.root)
    }
}
