//! What is known of the digests and figures of shards without a look at their rows.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::store::ShardFigures;
use crate::store::digest::{Digest, Root, Sum, Summary};
use crate::types::{Ballot, ShardId};

/// What the writer of a file knows of its digest.
#[derive(Debug, Default)]
pub(crate) enum Tracked {
    /// It has to be built from the rows.
    #[default]
    Unknown,
    /// What has changed since the snapshot from which it is being built.
    Building(Digest),
    /// All of it.
    Known(Digest),
}

impl Tracked {
    pub(crate) fn known(&self) -> Option<&Digest> {
        match self {
            Self::Known(digest) => Some(digest),
            Self::Unknown | Self::Building(_) => None,
        }
    }

    /// Rows were written that changed these buckets by so much.
    pub(crate) fn change(&mut self, changes: &[(u16, Sum)]) {
        if let Self::Building(digest) | Self::Known(digest) = self {
            changes.iter().for_each(|(bucket, change)| digest.add(*bucket, *change));
        }
    }

    /// The floor rose, which takes out the rows of `gone`. What is being built begins anew: it is counted by another floor.
    pub(crate) fn raise(&mut self, floor: Ballot, gone: &Digest) {
        match self {
            Self::Known(digest) => digest.raise(floor, gone),
            Self::Unknown | Self::Building(_) => *self = Self::Unknown,
        }
    }

    /// What was known at some moment was not what the rows were at that moment.
    pub(crate) fn correct(&mut self, taken: &Digest, found: &Digest) {
        if let Self::Known(digest) = self {
            digest.correct(taken, found);
        }
    }

    /// Learns what was in the snapshot. Whatever came in between, such as a failed write, has made it worthless.
    pub(crate) fn complete(&mut self, mut built: Digest) {
        if let Self::Building(changes) = self {
            built.merge(changes);
            *self = Self::Known(built);
        }
    }
}

/// The summaries of all shards, open or not, as their files are; none where it is not known.
#[derive(Debug, Default)]
pub(crate) struct Summaries {
    all: Mutex<All>,
    /// Of the files that were counted, until they are opened or changed.
    figures: Mutex<HashMap<ShardId, Arc<Mutex<Option<ShardFigures>>>>>,
    /// Every shard with a file is in it: looked for once, as later ones come through [`Summaries::set`].
    pub(crate) is_complete: AtomicBool,
}

/// Of these the root follows; it is kept up with each, as it is asked for every second.
#[derive(Debug, Default)]
pub(crate) struct All {
    by_shard: HashMap<ShardId, Option<Summary>>,
    /// How many of them are none.
    unknown: usize,
    /// Of the others.
    root: Root,
}

impl Summaries {
    pub(crate) fn set(&self, shard: &ShardId, summary: Option<Summary>) {
        self.forget_figures(shard);
        let mut all = self.all.lock();
        let All { by_shard, unknown, root } = &mut *all;
        let before = match by_shard.get_mut(shard) {
            Some(known) => {
                *unknown -= usize::from(known.is_none());
                std::mem::replace(known, summary)
            }
            None => by_shard.insert(shard.clone(), summary).flatten(),
        };
        *unknown += usize::from(summary.is_none());
        root.exchange(shard, before.as_ref(), summary.as_ref());
    }

    /// There is no such shard here any more.
    pub(crate) fn forget(&self, shard: &ShardId) {
        self.forget_figures(shard);
        let mut all = self.all.lock();
        if let Some(before) = all.by_shard.remove(shard) {
            all.unknown -= usize::from(before.is_none());
            all.root.exchange(shard, before.as_ref(), None);
        }
    }

    pub(crate) fn get(&self, shard: &ShardId) -> Option<Summary> {
        self.all.lock().by_shard.get(shard).copied().flatten()
    }

    pub(crate) fn figures(&self, shard: &ShardId) -> Option<ShardFigures> {
        *self.figures.lock().get(shard)?.lock()
    }

    /// Where to put figures, taken before they are counted: a change meanwhile forgets the slot, and so what is put there.
    pub(crate) fn slot_for_figures(&self, shard: &ShardId) -> Arc<Mutex<Option<ShardFigures>>> {
        Arc::clone(self.figures.lock().entry(shard.clone()).or_default())
    }

    pub(crate) fn forget_figures(&self, shard: &ShardId) {
        self.figures.lock().remove(shard);
    }

    /// Those of the shards that remember deletions, where that is known.
    pub(crate) fn remembering(&self) -> BTreeMap<ShardId, Summary> {
        let all = self.all.lock();
        let known = all.by_shard.iter().filter_map(|(shard, summary)| Some((shard, (*summary)?)));
        known.filter(|(_, summary)| summary.sum.dead != 0).map(|(shard, summary)| (shard.clone(), summary)).collect()
    }

    pub(crate) fn root(&self) -> Option<Root> {
        if !self.is_complete.load(Ordering::Acquire) {
            return None;
        }
        let all = self.all.lock();
        (all.unknown == 0).then_some(all.root)
    }
}
