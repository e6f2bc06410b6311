//! What peers compare to find out whether their rows differ (see `protocol/store/digest.rs`).
//!
//! - A shard's *digest* is a set of checksums of its keys and versions.
//! - Its *summary* is the total of those checksums, with its GC floor.
//! - The *root* combines the summaries of all shards.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::Store;
use crate::store::Error;
use crate::store::digest::{Root, Sum, Summary};
use crate::types::{Ballot, ShardId};

impl Store {
    /// The summary of every shard, as reads see it. Blocking: it opens, one by one, the shards whose summary is not
    /// known yet.
    pub fn summaries(&self) -> Result<BTreeMap<ShardId, Summary>, Error> {
        let mut shards = Vec::new();
        for org in self.orgs()? {
            shards.extend(self.shards_of(&org)?);
        }
        self.summarize_all(shards)
    }

    /// The summaries of the shard files that hold tombstones. Covers only shards that were opened or compared since the
    /// start.
    #[must_use]
    pub fn summaries_with_tombstones(&self) -> BTreeMap<ShardId, Summary> {
        self.context.summaries.with_tombstones()
    }

    /// The root digest of all shard files. It is equal on nodes with the same rows, once nothing is in flight. `None`
    /// before [`Store::summaries`] was called, and while a crash has left a shard that was not compared since.
    #[must_use]
    pub fn root(&self) -> Option<Root> {
        self.context.summaries.root()
    }

    /// A shard's summary, as reads see it. Opens the file if the summary is not known yet. Blocking.
    fn summarize(&self, id: &ShardId) -> Result<Summary, Error> {
        // Check the overlay first: a frame that has left it is in the summary by then.
        let has_unapplied_frames = self.loaded_shard(id).is_some_and(|shard| !shard.state.overlay.is_empty());
        let of_file = self.context.summaries.get(id).filter(|_| !has_unapplied_frames);
        match of_file.or_else(|| self.loaded_shard(id)?.summary_in_memory()) {
            Some(summary) => Ok(summary),
            None => Ok(self.shard(id).digest()?.summary()),
        }
    }

    /// The summaries of `shards`, which must list every shard of the store. An unusable file is logged and left out, so that the others
    /// can still be compared. If a peer has that shard, only the comparison of that shard fails.
    pub(in crate::store) fn summarize_all(&self, shards: Vec<ShardId>) -> Result<BTreeMap<ShardId, Summary>, Error> {
        // A simulation has no applier threads to wait for.
        self.apply_inline();
        let mut summaries = BTreeMap::new();
        for id in shards {
            self.wait_until_applied(&id);
            if !self.has_file_or_frames(&id) {
                // The shard has only local writes, or was discarded after it was listed. Opening it would create an empty file.
                continue;
            }
            match self.summarize(&id) {
                Ok(summary) => drop(summaries.insert(id, summary)),
                // The file is damaged or lost, so leave the shard out. `is_transient` means that a retry may succeed.
                Err(error) if !self.is_transient(&error) && !self.context.is_closed() => {
                    self.shard(&id).poison_if_fatal(&error);
                }
                // The file is unavailable until another program unlocks it, or an operator corrects its permissions. Leaving the shard out
                // would make it look empty.
                Err(Error::Sqlite { .. }) => drop(summaries.insert(id, self.summary_that_matches_none())),
                Err(error) => return Err(error),
            }
        }
        self.context.summaries.is_complete.store(true, Ordering::Release);
        Ok(summaries)
    }

    /// A summary that differs from every peer's: that of an imaginary row whose version is the current time.
    fn summary_that_matches_none(&self) -> Summary {
        let is_live = true;
        Summary { sum: Sum::of("", Ballot(self.context.clock.now().wall), is_live), floor: Ballot::ZERO }
    }

    /// If the shard's file is closed, waits until its committed frames are in it. After a start, many shards have such frames. An open file
    /// cannot be closed while frames wait for it, so opening these shards without waiting would soon reach `open_shards_max`.
    fn wait_until_applied(&self, id: &ShardId) {
        let Some(shard) = self.loaded_shard(id).filter(|_| !self.context.open_files.has(id)) else { return };
        let check_can_continue = || shard.check_can_apply_frames().and_then(|()| self.context.check_open());
        // If the frames cannot be applied, opening the shard reports why.
        let _ = shard.state.overlay.wait_until_applied(shard.state.overlay.last_frame_seq(), check_can_continue);
    }
}
