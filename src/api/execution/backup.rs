//! The service's support for backups: listing the shards, and making a copy of each.
//!
//! The copy that is made here is a snapshot of a shard in a file of its own. To *salvage* is to make one from whatever this node has, even
//! if that is incomplete or damaged.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use super::command::Consistency;
use super::service::{COPIES_MAX, Service};
use crate::api::error::ApiError;
use crate::cluster::status::{NodeStatus, Role};
use crate::store::ShardCopy;
use crate::types::{Flaw, Org, ShardId};

/// How long a copy waits for a permit before it is refused as busy.
const COPY_PERMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a copy waits while this node may hold only part of a transaction in the shard. Comparing a large shard takes seconds. With a
/// majority, it also bounds how long `salvage` tries to catch up.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);

/// A copy of a shard, and the permit that limits how many copies exist at once.
pub struct Copied {
    pub copy: ShardCopy,
    /// What is wrong with a salvaged copy. `None` if nothing is.
    pub(in crate::api) flaw: Option<Flaw>,
    _permit: OwnedSemaphorePermit,
}

impl Service {
    /// The shards to back up, sorted: those of `org`, or of all orgs. With [`Consistency::Quorum`], every shard to which any node
    /// acknowledged a write before the call. With [`Consistency::Local`], those stored here.
    pub async fn shards_to_copy(&self, org: Option<Org>, consistency: Consistency) -> Result<Vec<ShardId>, ApiError> {
        let mut shards = if consistency == Consistency::Quorum { self.replicator.shards().await? } else { Vec::new() };
        // Add the shards whose file has failed here and is not yet restored. They look empty, and a backup must not skip them silently.
        shards.extend(self.store().shards_missing_rows());
        if consistency == Consistency::Local {
            shards.extend(self.replicator.remote_shards());
        }
        shards.retain(|shard| !shard.is_system() && org.as_ref().is_none_or(|org| shard.org == *org));
        shards.extend(self.non_empty_shards(org, |_| true).await?);
        shards.sort();
        shards.dedup();
        Ok(shards)
    }

    /// With [`Consistency::Quorum`]: waits until this node's copy has every write that any node acknowledged before the call.
    pub(in crate::api) async fn catch_up(&self, shard: &ShardId, consistency: Consistency) -> Result<(), ApiError> {
        let caught_up = if consistency == Consistency::Quorum { self.replicator.catch_up(shard).await } else { Ok(()) };
        // The replica that lists a remote shard catches up itself.
        if self.replicator.is_remote(shard) { Ok(()) } else { Ok(caught_up?) }
    }

    /// A copy of a shard with every write that was acknowledged before the call: by any node with [`Consistency::Quorum`], by this one with
    /// [`Consistency::Local`]. `None` if the shard is stored nowhere.
    pub async fn copy(&self, shard: &ShardId, consistency: Consistency) -> Result<Option<Copied>, ApiError> {
        let _token = self.track_request_unless_draining()?;
        let permit = self.copy_permit().await?;
        self.catch_up(shard, consistency).await?;
        let Some(found) = self.open_or_fetch_shard(shard).await? else { return Ok(None) };
        self.store().wait_for_repair(shard, REPAIR_TIMEOUT).await?;
        // `is_still_wanted` turns false if the caller stops waiting, which ends the copying.
        let copy = self.blocking(Some(&shard.org), move |wanted| found.copy(&|| wanted.is_still_wanted())).await?;
        Ok(Some(Copied { copy, flaw: None, _permit: permit }))
    }

    /// Whatever this node has of a shard, with a note of its flaws. If no majority is reachable, it waits for other replicas only
    /// as long as an ordinary request would.
    pub(in crate::api) async fn salvage(&self, shard: &ShardId) -> Result<Option<Copied>, ApiError> {
        let _token = self.track_request_unless_draining()?;
        let permit = self.copy_permit().await?;
        // Try to bring this node's rows of the shard up to date, but go on if that fails. The result is then marked as `Flaw::Behind`.
        let within = if self.has_majority(shard) { REPAIR_TIMEOUT } else { self.timeout(None) };
        let is_whole = matches!(tokio::time::timeout(within, self.fetch_copy(shard)).await, Ok(Ok(())));
        let (store, id) = (Arc::clone(self.store()), shard.clone());
        let is_lost = store.is_missing_rows(shard);
        if self.replicator.is_remote(shard) && !is_lost {
            return Err(crate::store::Rejection::needs_copy(shard).into());
        }
        if !store.exists(shard) && !is_lost {
            return Ok(None);
        }
        // True if there is a majority, and any repair of a partial transaction has finished.
        let can_repair = self.has_majority(shard) && store.wait_for_repair(shard, REPAIR_TIMEOUT).await.is_ok();
        let salvaged = self.blocking(Some(&shard.org), move |wanted| {
            store.shard(&id).salvage(can_repair, &|| wanted.is_still_wanted())
        });
        let (copy, flaw) = salvaged.await?;
        Ok(Some(Copied { copy, flaw: flaw.or((!is_whole).then_some(Flaw::Behind)), _permit: permit }))
    }

    /// Whether a majority of the shard's replicas is alive, according to gossip.
    fn has_majority(&self, shard: &ShardId) -> bool {
        let (membership, nodes) = (self.cluster_status().membership(), self.cluster_status().cluster().nodes);
        // A voter's slot is its number in the configuration. A node that has come back with another disk has none.
        let slot_of = |node: &NodeStatus| Some(membership.slot_of(&node.node, node.storage_id?)?.replica());
        let live_slots: Vec<_> =
            nodes.iter().filter(|node| node.live && node.role == Role::Voter).filter_map(slot_of).collect();
        membership.quorums_on(shard).is_met(|slot| live_slots.contains(&slot))
    }

    async fn copy_permit(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        match tokio::time::timeout(COPY_PERMIT_TIMEOUT, Arc::clone(&self.permits.backup_copies).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(ApiError::Busy(format!("{COPIES_MAX} copies of shards are being read already; try again"))),
        }
    }
}
