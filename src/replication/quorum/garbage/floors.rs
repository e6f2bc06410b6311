//! A replica's part in garbage-collecting tombstones (rule 10 of docs/protocol.md). Every *floor* here is a GC floor: the ballot up to
//! which a shard's tombstones are dropped. This file also adopts a peer's floor if that is higher.
//!
//! A coordinator (`collect.rs`) proposes a new floor in a `Collection`, and has every replica take three steps:
//!
//! 1. `refuse`: journal a *refusal*, a promise never to vote in the shard on a ballot up to the new floor.
//! 2. `old_rows_digest`: report a digest of the rows up to the new floor. The coordinator goes on once all digests agree.
//! 3. `forget`: raise the floor, and drop the tombstones up to it.
//!
//! No step ever has to be undone. A refusal does no harm if the floor is never raised, and a floor is raised only on a replica that had all
//! rows, whatever happens to the others. Every request may be repeated.

use std::sync::Arc;

use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::input::{Floors, Replicas};
use crate::replication::wire::{Collection, Refused};
use crate::store::Shard;
use crate::store::digest::Digest;
use crate::telemetry;
use crate::types::{Ballot, Key, ShardId, StorageId};

/// Step 1: permanently refuses all ballots up to the new floor, and settles the open votes among them. Returns the shard's current floor
/// and this disk's id.
pub(in crate::replication::quorum) async fn refuse(
    handles: &Handles,
    Collection { shard, floor, epoch }: &Collection,
) -> Result<Refused, HelperError> {
    refuse_upto(handles, shard, *floor, Some(*epoch)).await?;
    let floor = handles.manager.find(shard).await?.map_or(Ballot::ZERO, |open| open.gc_floor());
    Ok(Refused { floor, storage_id: handles.handshake.figures().storage_id })
}

/// Has the driver make the refusal durable and settle the open votes. If an `epoch` is given, it must be the current one.
async fn refuse_upto(handles: &Handles, shard: &ShardId, floor: Ballot, epoch: Option<u64>) -> Result<(), HelperError> {
    let asked = |done| Input::Floors(Floors::Refuse { shard: shard.clone(), floor, epoch, done });
    handles.settled(asked, HelperError::NotRefused).await
}

/// Step 2: the digest of the local rows with versions up to the new floor. Tombstones with versions up to `above` are left out.
pub(in crate::replication::quorum) async fn old_rows_digest(
    handles: &Handles,
    collection: &Collection,
    above: Ballot,
) -> Result<Digest, HelperError> {
    confirm(handles, collection).await?;
    let upto = collection.floor;
    match handles.manager.find(&collection.shard).await? {
        Some(open) => blocking(move || open.digest_of_old(above, upto)).await,
        None => Ok(Digest::new(above)),
    }
}

/// Step 3: raises the floor. After the disk `storage_id` began to refuse older ballots, the coordinator has verified that it holds
/// everything chosen up to the new floor. So this fails if the node now runs on another disk.
pub(in crate::replication::quorum) async fn forget(
    handles: &Handles,
    collection: &Collection,
    storage_id: StorageId,
) -> Result<(), HelperError> {
    if storage_id != handles.handshake.figures().storage_id {
        return Err(HelperError::NotRefused);
    }
    let open = handles.manager.get(&collection.shard).await?;
    if open.gc_floor() < collection.floor {
        confirm(handles, collection).await?;
        raise(handles, open, collection.floor, Vec::new()).await?;
    }
    Ok(())
}

/// Adopts a peer's floor. The caller has fetched all of the peer's rows up to that floor. `forgotten` are the keys that still have a value
/// here, but that the peer no longer has.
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
    tracing::info!(%shard, %floor, rows, "a peer's floor was adopted: older tombstones are garbage-collected");
    Ok(())
}

/// Fails unless this node, in this epoch, refuses all ballots up to the floor and has no undecided vote among them.
async fn confirm(handles: &Handles, Collection { shard, floor, epoch }: &Collection) -> Result<(), HelperError> {
    let asked = |done| Input::Floors(Floors::Confirm { shard: shard.clone(), floor: *floor, epoch: *epoch, done });
    handles.ask(asked).await?.ok_or(HelperError::NotRefused)
}

/// Writes the floor into the shard's file, which drops the tombstones up to it and the `forgotten` keys, and then notifies the driver.
async fn raise(handles: &Handles, open: Arc<Shard>, floor: Ballot, forgotten: Vec<Key>) -> Result<(), HelperError> {
    let shard = open.id().clone();
    let dropped = blocking(move || open.raise_floor(floor, &forgotten)).await?;
    metrics::counter!(telemetry::TOMBSTONES_DROPPED).increment(dropped);
    raised(handles, shard, floor).await
}

/// After a restart, drops the journal's refusals that a GC floor already covers.
pub(super) async fn drop_covered_refusals(handles: &Handles) -> Result<(), HelperError> {
    let refusals = handles.ask(|reply| Input::Floors(Floors::Refusals { reply })).await?;
    for shard in refusals.ok_or(HelperError::Stopping)? {
        if let Some(open) = handles.manager.find(&shard).await? {
            raised(handles, shard, open.gc_floor()).await?;
        }
    }
    Ok(())
}

/// Reports the file's floor to the driver, which then no longer has to keep a refusal that the floor covers.
async fn raised(handles: &Handles, shard: ShardId, floor: Ballot) -> Result<(), HelperError> {
    handles.inputs.send(Input::Floors(Floors::Raised { shard, floor })).await.map_err(|_| HelperError::Stopping)
}

/// All other replicas, if this node is to collect the shard and all of them are reachable.
pub(super) async fn replicas(handles: &Handles, shard: &ShardId) -> Result<Option<Replicas>, HelperError> {
    let asked = |reply| Input::Floors(Floors::Replicas { shard: shard.clone(), reply });
    handles.ask(asked).await?.ok_or(HelperError::Stopping)
}
