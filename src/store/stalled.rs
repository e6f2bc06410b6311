//! Shards whose file takes no frames for now: another program has locked it, or this user may not open it.
//!
//! That must cost no other shard. So such a shard gets only a part of the memory for frames, and the journal repeats its frames
//! in a new segment rather than keep all old ones.

use super::manager::Manager;
use super::overlay::Eyes;
use super::rows::StoredRow;
use crate::types::{Key, ShardId};

impl Manager {
    /// Which they are.
    pub(crate) fn stalled(&self) -> Vec<ShardId> {
        self.core.states().iter().filter(|state| state.is_stalled()).map(|state| state.id.clone()).collect()
    }

    /// Whether this is one, and has no memory left for more frames.
    pub(crate) fn is_clogged(&self, shard: &ShardId) -> bool {
        self.shared.is_backlog_long() && self.core.known(shard).is_some_and(|state| state.is_stalled())
    }

    /// The same of any shard.
    pub(crate) fn is_any_clogged(&self) -> bool {
        self.shared.is_backlog_long() && !self.stalled().is_empty()
    }

    /// What was committed to a shard and is not in its file.
    pub(crate) fn unapplied(&self, shard: &ShardId) -> Vec<(Key, StoredRow)> {
        let Some(state) = self.core.known(shard) else { return Vec::new() };
        let frames = state.overlay.excerpt(Eyes::Protocol, "", None, usize::MAX, || ()).frames;
        frames.into_iter().map(|(key, pending)| (key, pending.to_stored())).collect()
    }
}
