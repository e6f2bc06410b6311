//! The figures of a shard, for lists of shards. A closed file does not change, so it is counted once, unless its values expire.

use super::error::Error;
use super::files;
use super::manager::Manager;
use super::rows::{Figures, ShardStats};
use crate::types::ShardId;

impl Manager {
    /// None where the shard is not stored here, or its file cannot be read: that must not cost the list of all others. Blocking.
    pub(crate) fn figures(&self, id: &ShardId) -> Result<Option<Figures>, Error> {
        match self.count(id) {
            Err(error @ (Error::Sqlite { .. } | Error::Io { .. } | Error::UnusableFile { .. })) => {
                tracing::warn!(shard = %id, %error, "this shard is left out of the list of shards");
                Ok(None)
            }
            counted => counted,
        }
    }

    /// One that was closed is left closed, so that a list of many shards does not take the places of those in use.
    fn count(&self, id: &ShardId) -> Result<Option<Figures>, Error> {
        self.shared.check_open()?;
        let summaries = &self.shared.summaries;
        let is_all_filed = || self.core.known(id).is_none_or(|state| !state.has_pending() && state.poisoned().is_ok());
        let (was_open, was_all_filed) = (self.core.is_open(id), is_all_filed());
        if let Some(kept) =
            summaries.figures(id).filter(|_| !was_open && was_all_filed && !self.shared.may_hold_expired(id))
        {
            // The log of a closed file may have been brought in since.
            let bytes = files::bytes_on_disk(&*self.shared.config.disk, &self.shard_path(id));
            return Ok(Some(Figures { stats: ShardStats { bytes, ..kept.stats }, ..kept }));
        }
        if !self.exists(id) {
            return Ok(None);
        }
        let shard = self.open(id)?;
        let slot = summaries.slot_for_figures(id);
        let figures = Figures { stats: shard.stats()?, scrubbed: shard.scrubbed()? };
        if was_all_filed && is_all_filed() {
            *slot.lock() = Some(figures);
        }
        drop(shard);
        if !was_open {
            let state = self.core.state(id);
            let _changing = state.changing.lock();
            self.core.close_if_idle(&state, true);
        }
        Ok(Some(figures))
    }
}
