//! A replica's part in forgetting deletions (rule 10): see `collect.rs`, which asks all of them. And what a replica does that
//! finds itself behind a peer's floor.
//!
//! Nothing here is to be taken back: a refusal that comes to nothing costs nothing, and a floor is raised where all was
//! there, whatever becomes of the other replicas. Everything may be asked again.

use std::sync::Arc;

use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::input::{Floors, Replicas};
use crate::replication::wire::{Collection, Refused};
use crate::store::Shard;
use crate::store::digest::Digest;
use crate::telemetry;
use crate::types::{Ballot, Key, ShardId, StorageId};

/// Refuses everything up to the floor, for good, and settles what was accepted up to there.
pub(in crate::replication::quorum) async fn refuse(
    handles: &Handles,
    Collection { shard, floor, epoch }: &Collection,
) -> Result<Refused, HelperError> {
    refuse_upto(handles, shard, *floor, Some(*epoch)).await?;
    let floor = handles.manager.find(shard).await?.map_or(Ballot::ZERO, |open| open.gc_floor());
    Ok(Refused { floor, storage_id: handles.greeter.figures().storage_id })
}

async fn refuse_upto(handles: &Handles, shard: &ShardId, floor: Ballot, epoch: Option<u64>) -> Result<(), HelperError> {
    let asked = |done| Input::Floors(Floors::Refuse { shard: shard.clone(), floor, epoch, done });
    handles.settled(asked, HelperError::NotRefused).await
}

/// The digest of what is here up to the floor, but for deletions up to `above`.
pub(in crate::replication::quorum) async fn old(
    handles: &Handles,
    collection: &Collection,
    above: Ballot,
) -> Result<Digest, HelperError> {
    vouch(handles, collection).await?;
    let upto = collection.floor;
    match handles.manager.find(&collection.shard).await? {
        Some(open) => blocking(move || open.digest_of_old(above, upto)).await,
        None => Ok(Digest::new(above)),
    }
}

/// Raises the floor: the collecting node has found everything that was chosen up to there on this disk, after it refused more.
pub(in crate::replication::quorum) async fn forget(
    handles: &Handles,
    collection: &Collection,
    storage_id: StorageId,
) -> Result<(), HelperError> {
    if storage_id != handles.greeter.figures().storage_id {
        return Err(HelperError::NotRefused);
    }
    let open = handles.manager.get(&collection.shard).await?;
    if open.gc_floor() < collection.floor {
        vouch(handles, collection).await?;
        raise(handles, open, collection.floor, Vec::new()).await?;
    }
    Ok(())
}

/// Takes over a peer's floor, up to which everything that it has is here, and the live rows of `forgotten` are not there.
pub(in crate::replication::quorum) async fn adopt(
    handles: &Handles,
    open: Arc<Shard>,
    floor: Ballot,
    forgotten: Vec<Key>,
) -> Result<(), HelperError> {
    let shard = open.id().clone();
    refuse_upto(handles, &shard, floor, None).await?;
    let rows = forgotten.len();
    raise(handles, open, floor, forgotten).await?;
    tracing::info!(%shard, %floor, rows, "a peer's floor was adopted: older deletions are forgotten");
    Ok(())
}

async fn vouch(handles: &Handles, Collection { shard, floor, epoch }: &Collection) -> Result<(), HelperError> {
    let asked = |done| Input::Floors(Floors::Vouch { shard: shard.clone(), floor: *floor, epoch: *epoch, done });
    handles.ask(asked).await?.ok_or(HelperError::NotRefused)
}

async fn raise(handles: &Handles, open: Arc<Shard>, floor: Ballot, forgotten: Vec<Key>) -> Result<(), HelperError> {
    let shard = open.id().clone();
    let dropped = blocking(move || open.raise_floor(floor, &forgotten)).await?;
    metrics::counter!(telemetry::TOMBSTONES_DROPPED).increment(dropped);
    raised(handles, shard, floor).await
}

/// A restart finds refusals in the journal that floors had taken over: these need not be kept any more.
pub(super) async fn let_go_of_refusals(handles: &Handles) -> Result<(), HelperError> {
    let refusals = handles.ask(|reply| Input::Floors(Floors::Refusals { reply })).await?;
    for shard in refusals.ok_or(HelperError::Stopping)? {
        if let Some(open) = handles.manager.find(&shard).await? {
            raised(handles, shard, open.gc_floor()).await?;
        }
    }
    Ok(())
}

async fn raised(handles: &Handles, shard: ShardId, floor: Ballot) -> Result<(), HelperError> {
    handles.inputs.send(Input::Floors(Floors::Raised { shard, floor })).await.map_err(|_| HelperError::Stopping)
}

/// All other replicas, where this node is to see to the shard and all can be asked.
pub(super) async fn replicas(handles: &Handles, shard: &ShardId) -> Result<Option<Replicas>, HelperError> {
    let asked = |reply| Input::Floors(Floors::Replicas { shard: shard.clone(), reply });
    handles.ask(asked).await?.ok_or(HelperError::Stopping)
}
