//! A replica's part in garbage-collecting tombstones (rule 10 of docs/protocol.md). Every *floor* here is a GC floor: the ballot up to
//! which a shard's tombstones are dropped. This file also adopts a peer's floor if that is higher.
//!
//! A coordinator (`collect.rs`) proposes a new floor in a `GcRound`, and has every replica take three steps:
//!
//! 1. `refuse_old_ballots`: journal a *refusal*, a promise never to vote in the shard on a ballot up to the new floor.
//! 2. Catch up with the coordinator, or else, in `old_rows_digest`, report a digest of the rows up to the new floor.
//! 3. `raise_gc_floor`: raise the floor, and drop the tombstones up to it.
//!
//! No step ever has to be undone. A refusal does no harm if the floor is never raised, and a floor is raised only on a replica that had all
//! rows, whatever happens to the others. Every request may be repeated.

use crate::replication::catch_up::OldRowsMark;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::input::{GcRequest, Replicas};
use crate::replication::wire::{GcRound, Refused};
use crate::store::digest::Digest;
use crate::types::{Ballot, Key, ShardId, StorageId};

/// Step 1: permanently refuses all ballots up to the new floor, and settles the open votes among them. On success, returns the
/// acknowledgement for the coordinator, `Refused`: the shard's current floor and this disk's id.
pub(in crate::replication::quorum) async fn refuse_old_ballots(
    handles: &Handles,
    GcRound { shard, floor, epoch }: &GcRound,
) -> Result<Refused, HelperError> {
    // Step 2 would fail, after every replica had read all its rows.
    if handles.store.loaded_shard(shard).is_some_and(|copy| copy.is_snapshot_under_way()) {
        return Err(HelperError::FloorNotPromised);
    }
    let request =
        |done| Input::Gc(GcRequest::RefuseOldBallots { shard: shard.clone(), floor: *floor, epoch: *epoch, done });
    handles.wait_settled(request, HelperError::FloorNotPromised).await?;
    Ok(Refused { floor: own_floor(handles, shard).await?, storage_id: handles.handshake.disk_id() })
}

/// The floor of this node's copy, or zero if it has none.
pub(in crate::replication::quorum) async fn own_floor(
    handles: &Handles,
    shard: &ShardId,
) -> Result<Ballot, HelperError> {
    Ok(handles.store.find(shard).await?.map_or(Ballot::ZERO, |copy| copy.gc_floor()))
}

/// Step 2: the digest of the local rows with versions up to the new floor.
///
/// `highest_current_floor` is the highest floor that any replica reported in step 1. That replica has dropped the tombstones up to it, so
/// every replica leaves them out of its digest.
pub(in crate::replication::quorum) async fn old_rows_digest(
    handles: &Handles,
    gc_round: &GcRound,
    highest_current_floor: Ballot,
) -> Result<Digest, HelperError> {
    check_refused_and_settled(handles, gc_round).await?;
    let upto = gc_round.floor;
    match handles.store.find(&gc_round.shard).await? {
        Some(copy) => {
            let shared = copy.clone();
            let digest = blocking(move || shared.digest_up_to_floor(highest_current_floor, upto)).await?;
            if copy.has_unsynced_snapshot() { Err(HelperError::FloorNotPromised) } else { Ok(digest) }
        }
        None => Ok(Digest::new(highest_current_floor)),
    }
}

/// Step 3: raises the floor. `storage_id` is the disk whose rows the coordinator checked in steps 1 and 2, so this fails if the node now
/// runs on another disk.
pub(in crate::replication::quorum) async fn raise_gc_floor(
    handles: &Handles,
    gc_round: &GcRound,
    storage_id: StorageId,
) -> Result<(), HelperError> {
    if storage_id != handles.handshake.disk_id() {
        return Err(HelperError::FloorNotPromised);
    }
    let copy = handles.store.get(&gc_round.shard).await?;
    if copy.gc_floor() < gc_round.floor {
        check_refused_and_settled(handles, gc_round).await?;
        let floor = gc_round.floor;
        blocking(move || copy.raise_floor(floor, &[])).await?;
        report_floor(handles, gc_round.shard.clone(), floor).await?;
    }
    Ok(())
}

/// Before a peer's floor is adopted: durably refuses all ballots up to it, and drops the open votes among them.
pub(in crate::replication::quorum) async fn drop_votes(
    handles: &Handles,
    shard: &ShardId,
    floor: Ballot,
) -> Result<(), HelperError> {
    let request = |done| Input::Gc(GcRequest::DropOldVotes { shard: shard.clone(), floor, done });
    handles.ask(request).await?.ok_or(HelperError::FloorNotPromised)
}

/// Adopts a peer's floor, and removes the rows that the peer has `deleted`. Returns false if a row up to the floor has entered since the
/// `mark`, so that the copies have to be compared again.
pub(in crate::replication::quorum) async fn adopt(
    handles: &Handles,
    shard: &ShardId,
    floor: Ballot,
    deleted: Vec<Key>,
    mark: OldRowsMark,
) -> Result<bool, HelperError> {
    let (copy, rows) = (handles.store.get(shard).await?, deleted.len());
    let (is_adopted, own_floor) =
        blocking(move || Ok((copy.adopt_floor(floor, &deleted, mark)?.is_some(), copy.gc_floor()))).await?;
    if is_adopted {
        tracing::info!(%shard, %floor, rows, "a peer's floor was adopted: older tombstones are garbage-collected");
    }
    report_floor(handles, shard.clone(), own_floor).await?;
    // Another fetch may have got there first.
    Ok(own_floor >= floor)
}

/// Fails unless this node, in this epoch, refuses all ballots up to the floor and has no undecided vote among them.
pub(in crate::replication::quorum) async fn check_refused_and_settled(
    handles: &Handles,
    GcRound { shard, floor, epoch }: &GcRound,
) -> Result<(), HelperError> {
    let request = |done| Input::Gc(GcRequest::Confirm { shard: shard.clone(), floor: *floor, epoch: *epoch, done });
    handles.ask(request).await?.ok_or(HelperError::FloorNotPromised)
}

/// After a restart, drops the journal's refusals that a GC floor already covers.
pub(super) async fn drop_covered_refusals(handles: &Handles) -> Result<(), HelperError> {
    let refusals = handles.ask(|reply| Input::Gc(GcRequest::GetRefusals { reply })).await?;
    for shard in refusals.ok_or(HelperError::Stopping)? {
        if let Some(copy) = handles.store.find(&shard).await? {
            report_floor(handles, shard, copy.gc_floor()).await?;
        }
    }
    Ok(())
}

/// Reports the file's floor to the driver, which then no longer has to keep a refusal that the floor covers.
async fn report_floor(handles: &Handles, shard: ShardId, floor: Ballot) -> Result<(), HelperError> {
    handles.inputs.send(Input::Gc(GcRequest::FloorRaised { shard, floor })).await.map_err(|_| HelperError::Stopping)
}

/// The shard's other replicas, if this node is the coordinator of its garbage collection and all of them are reachable.
pub(super) async fn peers_if_coordinator(handles: &Handles, shard: &ShardId) -> Result<Option<Replicas>, HelperError> {
    let request = |reply| Input::Gc(GcRequest::GetReplicas { shard: shard.clone(), reply });
    handles.ask(request).await?.ok_or(HelperError::Stopping)
}
