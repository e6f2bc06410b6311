//! Decides by a used shard's size whether this node copies it, or leaves it *remote*.
//!
//! A shard is copied if it fits the disk, and is within `store.copy_size_max` or named in `store.copy_shards`. A copy that outgrows its
//! bound is given up. A remote shard is copied once twice its size would be allowed, so that one near the bound does not flap.
//! A shard that already has a file is held without asking for its size, and is given up like any other copy.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use futures_util::FutureExt;

use super::on_demand::ask_majority;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::copies::CopyState;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::peer_client::PeerClient;
use crate::store::Rejection;
use crate::timers::COPY_CALL_TIMEOUT;
use crate::types::{NodeId, ShardId};

/// A remote shard is copied if this many times its size is allowed.
pub(super) const RETURN_FACTOR: u64 = 2;

/// Whether the shard must be copied whatever its size: this node is or becomes its replica, or may have to back it up.
pub(super) fn needs_copy(handles: &Handles, shard: &ShardId) -> bool {
    let holders = handles.shard_holders();
    let backs_up =
        handles.copies.has_backups.load(Ordering::Relaxed) && holders.membership.has_vote(&handles.handshake.node());
    backs_up || holders.is_assigned_here(shard)
}

/// Whether to copy the shard, if it had `factor` times the size that a majority reports.
pub(super) async fn should_copy(handles: &Handles, shard: &ShardId, factor: u64) -> Result<bool, Rejection> {
    let bytes_max = handles.copies.limit.bytes_max(shard).unwrap_or(u64::MAX);
    if needs_copy(handles, shard) || bytes_max == 0 {
        return Ok(needs_copy(handles, shard));
    }
    let ask = |peer: NodeId| {
        let (handles, request) = (handles.clone(), PeerMessage::SizeOf(shard.clone()));
        let size = async move {
            let mut answers = PeerClient::new(&peer, &handles).ask(&request).await?;
            answers.next_of::<(u64,)>().await?.ok_or(HelperError::UnexpectedAnswer)
        };
        size.boxed()
    };
    let sizes = tokio::time::timeout(COPY_CALL_TIMEOUT, ask_majority(handles, Some(shard), ask)).await;
    let sizes = sizes.map_err(|_| Rejection::no_copy_within(shard, COPY_CALL_TIMEOUT))??;
    let bytes = sizes.into_iter().map(|(bytes,)| bytes).max().unwrap_or(0).saturating_mul(factor);
    Ok(bytes <= bytes_max && handles.store.has_room_for_copy(bytes))
}

/// Makes those of these shards remote whose copies are too large. If the disk fills up, also the largest copy of all. Returns whether
/// there were any.
pub(super) async fn give_up_large_copies(handles: &Handles, mut shards: Vec<ShardId>) -> bool {
    let without_room =
        handles.store.take_shard_without_room().filter(|refused| handles.copies.may_give_up(&refused.id));
    // The room of a copy that was given up before is about to be free.
    let is_short =
        (without_room.is_some() || handles.store.is_short_of_room_for_copies()) && !has_files_to_discard(handles);
    if is_short {
        shards = handles.followed_shards();
    } else {
        shards.retain(|shard| handles.copies.limit.bytes_max(shard).is_some());
    }
    shards.retain(|shard| handles.copies.may_give_up(shard) && !needs_copy(handles, shard));
    if shards.is_empty() {
        return false;
    }
    let (store, copies) = (handles.store.clone(), handles.copies.clone());
    let find = move || {
        let cause = without_room.filter(|refused| refused.is_cause).map(|refused| refused.id);
        let largest = is_short.then(|| store.largest_worth_discarding(&shards).or(cause)).flatten();
        let is_too_large = |shard: &ShardId| {
            copies.limit.bytes_max(shard).is_some_and(|max| max == 0 || store.is_larger_than(shard, max))
        };
        shards.retain(|shard| largest.as_ref() == Some(shard) || is_too_large(shard));
        Ok(shards)
    };
    let given_up = blocking(find).await.unwrap_or_default();
    for shard in &given_up {
        let cause = if is_short { "the disk is filling up" } else { "it is larger than store.copy_size_max" };
        tracing::info!(%shard, "this node goes on without a copy of the shard: {cause}");
        give_up(handles, shard).await;
        for link in handles.transport.links() {
            tokio::spawn(tokio::time::timeout(COPY_CALL_TIMEOUT, unfollow(handles.clone(), link.node, shard.clone())));
        }
    }
    !given_up.is_empty()
}

/// Makes the shard remote. Its watchers go on with a replica's changes, or else start over.
async fn give_up(handles: &Handles, shard: &ShardId) {
    handles.copies.begin_giving_up(shard);
    let (store, id) = (handles.store.clone(), shard.clone());
    // A failure does not stop it: on a full disk, nothing else would make room.
    if let Err(error) = blocking(move || store.unmark_complete(&id)).await {
        tracing::warn!(%shard, %error, "a copy that is given up is still marked as complete; it is tried again");
    }
    let switch = || {
        handles.store.feed().begin_remote(shard);
        handles.copies.set_remote(shard);
    };
    let keeper = handles.api_handlers.watch_keeper.get().and_then(Weak::upgrade);
    if let Some(keeper) = keeper.filter(|_| handles.store.feed().is_watched(shard))
        && keeper.move_watches(shard, &switch).await
    {
        return;
    }
    switch();
    handles.store.feed().reset_watchers(shard);
}

/// Removes the marks that `give_up` could not, from files that could not be discarded yet either.
pub(super) async fn unmark_remote_shards(handles: &Handles) {
    for shard in files_to_discard(handles) {
        let (store, id, disk) = (handles.store.clone(), shard.clone(), handles.handshake.disk_id());
        let unmark = move || if store.is_complete(&id, disk)? { store.unmark_complete(&id) } else { Ok(()) };
        if let Err(error) = blocking(unmark).await {
            tracing::debug!(%shard, %error, "a copy that was given up is still marked as complete");
        }
    }
}

/// The remote shards that still have a file.
fn files_to_discard(handles: &Handles) -> impl Iterator<Item = ShardId> {
    handles.copies.shards_in(CopyState::Remote).into_iter().filter(|shard| handles.store.has_file(shard))
}

/// Whether a remote shard still has a file.
pub(super) fn has_files_to_discard(handles: &Handles) -> bool {
    files_to_discard(handles).next().is_some()
}

/// A peer that misses this is told at the next comparison of rows.
async fn unfollow(handles: Handles, peer: NodeId, shard: ShardId) {
    let _ = PeerClient::new(&peer, &handles).send_acked(&PeerMessage::Unfollow(shard)).await;
}
