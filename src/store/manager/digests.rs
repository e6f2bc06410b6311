//! What all shards hold, in sums that peers compare.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::Store;
use crate::store::Error;
use crate::store::digest::{Root, Sum, Summary};
use crate::types::{Ballot, ShardId};

impl Store {
    /// What every shard holds, as reads see it. Blocking: it opens those of which that is not known yet, one by one.
    pub fn summaries(&self) -> Result<BTreeMap<ShardId, Summary>, Error> {
        let mut shards = Vec::new();
        for org in self.orgs()? {
            shards.extend(self.shards_of(&org)?);
        }
        self.summarize_all(shards)
    }

    /// What the shards hold that remember deletions, as their files are now: of those that were opened or compared since the
    /// start.
    #[must_use]
    pub fn remembering(&self) -> BTreeMap<ShardId, Summary> {
        self.context.summaries.remembering()
    }

    /// All shards in one number, as their files are now: equal on nodes that hold the same rows, once nothing is on its
    /// way. None before [`Store::summaries`] was called, and where a crash left a shard that was not compared since.
    #[must_use]
    pub fn root(&self) -> Option<Root> {
        self.context.summaries.root()
    }

    /// What a shard holds, as reads see it. Its file is opened where that is not known yet. Blocking.
    fn summarize(&self, id: &ShardId) -> Result<Summary, Error> {
        // In this order: what no longer waits is in the summary by then.
        let waits = self.resident(id).is_some_and(|shard| !shard.state.overlay.is_empty());
        match self.context.summaries.get(id).filter(|_| !waits) {
            Some(summary) => Ok(summary),
            None => Ok(self.shard(id).digest()?.summary()),
        }
    }

    /// The summaries of these shards, which are all there are. A file that cannot be used is named in the log and left out: it must
    /// not keep the others from being compared, and where a peer has that shard the comparison of it fails by itself.
    pub(in crate::store) fn summarize_all(&self, shards: Vec<ShardId>) -> Result<BTreeMap<ShardId, Summary>, Error> {
        self.apply_inline();
        let mut summaries = BTreeMap::new();
        for id in shards {
            self.leave_to_applier(&id);
            if !self.exists(&id) {
                // Discarded since it was listed: opened now, it would come back as an empty one.
                continue;
            }
            match self.summarize(&id) {
                Ok(summary) => drop(summaries.insert(id, summary)),
                Err(error) if !self.is_passing(&error) && !self.context.is_closed() => self.shard(&id).spoil(&error),
                // Locked, or not this user's to read. It is not empty, so it is told as unlike any other.
                Err(Error::Sqlite { .. }) => {
                    let sum = Sum::of("", Ballot(self.context.clock.now().wall), true);
                    summaries.insert(id, Summary { sum, floor: Ballot::ZERO });
                }
                Err(error) => return Err(error),
            }
        }
        self.context.summaries.is_complete.store(true, Ordering::Release);
        Ok(summaries)
    }

    /// Waits until the frames of a shard that is not open are in its file, as after a start. Opened before that it could not
    /// be closed again, and after a hundred of them no further one could be opened.
    fn leave_to_applier(&self, id: &ShardId) {
        let Some(shard) = self.resident(id).filter(|_| !self.context.open.has(id)) else { return };
        let give_up = || shard.check_applies().and_then(|()| self.context.check_open());
        // Where they cannot get there, opening it tells why.
        let _ = shard.state.overlay.wait_past(shard.state.overlay.last(), give_up);
    }
}
