//! Drops an incomplete copy's tentative records from before the restart (rule 28 of docs/protocol.md).
//!
//! The fetch that follows brings the writes that this node has acknowledged on them. Until then, neither a read nor a restart may take
//! the copy for complete. The node is not ready while it has such records, so they do not wait for the fetches of other shards.

use std::collections::HashSet;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::replication::quorum::Input;
use crate::replication::quorum::copies::CopyState;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::store::Rejection;
use crate::types::ShardId;

/// Shards whose records are dropped at once.
const DROPS_MAX: usize = 8;

pub(super) struct UnsettledRecords<'a> {
    handles: &'a Handles,
    permits: Semaphore,
    /// The shards whose failure is in the log. The driver asks again at each tick.
    warned_of: Mutex<HashSet<ShardId>>,
}

impl<'a> UnsettledRecords<'a> {
    pub(super) fn new(handles: &'a Handles) -> Self {
        Self { handles, permits: Semaphore::new(DROPS_MAX), warned_of: Mutex::default() }
    }

    /// Drops those of the shard, unless rounds decide them. Returns whether they are left because this node is a replica of it.
    pub(super) async fn drop_unless_votes(&self, shard: &ShardId) -> Result<bool, Rejection> {
        let Handles { store, copies, .. } = self.handles;
        if !store.has_unsettled_keys(shard) || copies.state_of(shard) == Some(CopyState::Complete) {
            return Ok(false);
        }
        if self.handles.shard_holders().replicates(self.handles.own_slot(), shard) {
            return Ok(true);
        }
        let _permit = self.permits.acquire().await;
        copies.mark_used_or_refuse(shard)?;
        copies.set_incomplete(shard);
        self.unmark_and_drop(shard).await.map(|()| false).map_err(|error| {
            let why = format!("this node cannot begin to fetch {shard} again after its restart: {error}");
            if !matches!(error, HelperError::Stopping) && self.warned_of.lock().insert(shard.clone()) {
                tracing::warn!("{why}; it keeps trying, and is not ready until then");
            }
            Rejection::Busy(why)
        })
    }

    async fn unmark_and_drop(&self, shard: &ShardId) -> Result<(), HelperError> {
        let (store, id) = (self.handles.store.clone(), shard.clone());
        blocking(move || store.unmark_complete(&id)).await?;
        self.handles.ask(|done| Input::DropTentative { shard: shard.clone(), done }).await.map(drop)
    }

    /// Waits until this node is no replica of the shard, which makes its votes there tentative records.
    pub(super) async fn wait_until_tentative(&self, shard: &ShardId) {
        let Some(slot) = self.handles.own_slot() else { return };
        let mut changes = self.handles.membership.subscribe();
        // This cannot fail, since `handles` has the sender.
        let _ = changes.wait_for(|membership| !membership.is_replica(shard, slot)).await;
    }
}
