//! Fetches a copy of each shard that this node's application uses, and keeps it complete.
//!
//! - A shard's *first copy* is the initial fetch of its rows. Readers request it (`../copy_requests.rs`), and `serve` carries it out.
//! - A copy is *complete* once that fetch has finished. The shard's file records this, so that it is known after a restart.
//! - A node *follows* a shard that it uses but does not replicate: it asks its peers to send it that shard's commits. The task
//!   `maintain_copies` asks again when the epoch changes, and drops the copies that are no longer needed.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{Semaphore, mpsc};

use super::copy_size::{
    RETURN_FACTOR, give_up_large_copies, has_files_to_discard, needs_copy, should_copy, unmark_remote_shards,
};
use super::on_demand;
use super::unsettled_records::UnsettledRecords;
use super::unused_shards::{drop_unneeded_copies, stored_shards};
use crate::replication::quorum::copies::{CopyState, FollowMode, UsedCopy};
use crate::replication::quorum::copy_requests::{CopyReply, CopyRequest, QUEUED_MAX, prefetch};
use crate::replication::quorum::handles::{Handles, blocking};
use crate::replication::quorum::peer_client::PeerClient;
use crate::store::{Rejection, Shard};
use crate::telemetry;
use crate::timers::{COPY_CALL_TIMEOUT, FIRST_COPY_TIMEOUT};
use crate::types::{NodeId, ShardId};

/// First copies fetched at once.
pub(in crate::replication::quorum) const FETCHES_MAX: usize = 8;

/// Interval between attempts to drop unneeded copies.
const RECHECK_PAUSE: Duration = Duration::from_secs(5);
/// How often the copies that are being written are measured.
const MEASURE_EVERY: Duration = Duration::from_millis(200);
/// How often the replicas are asked whether a remote shard has shrunk.
const RETURN_CHECK_EVERY: Duration = Duration::from_secs(60);

/// Keeps a shard's file from being replaced, from before the fetch until it is marked as complete.
struct HeldFile {
    _handle: Option<Arc<Shard>>,
}

/// Registers the shards that are on disk at startup. The node keeps holding them until they turn out to be unused.
pub(in crate::replication::quorum) async fn load_at_start(handles: &Handles) {
    handles.copies.update_replicates_all(&handles.shard_holders());
    if !handles.handshake.was_caught_up() && handles.membership.borrow().voter_count() > 1 {
        // This disk has not caught up in the current epoch, so it may lack most rows. For example, it has got its vote just before the
        // restart, or it is an empty disk that has taken a voter's place.
        handles.copies.mark_new_shards_incomplete();
    }
    mark_stored_as_used(handles, false).await;
}

/// Marks the shards on disk that this node does not replicate as just used, so that they are kept for now. After a forced recovery
/// (`cluster recover`) that left this node out, they may hold records that no other node has.
/// Those of a node that `was_voter` until then are kept whatever their size.
async fn mark_stored_as_used(handles: &Handles, was_voter: bool) {
    let store = handles.store.clone();
    let stored = match blocking(move || stored_shards(&store)).await {
        Ok(stored) => stored,
        Err(error) => {
            return tracing::warn!(%error, "could not list the shards on this disk; they are fetched anew");
        }
    };
    let not_replicated: Vec<ShardId> = {
        let holders = handles.shard_holders();
        stored.into_iter().filter(|shard| !holders.replicates(holders.own_slot, shard)).collect()
    };
    for shard in not_replicated {
        let (store, id, disk) = (handles.store.clone(), shard.clone(), handles.handshake.disk_id());
        // If the mark cannot be read, the copy is fetched again when it is used.
        let is_complete = blocking(move || store.is_complete(&id, disk)).await.unwrap_or_else(|error| {
            tracing::warn!(%shard, %error, "could not find out whether this copy is complete");
            false
        });
        let state = if is_complete { CopyState::Complete } else { CopyState::Fetching };
        handles.copies.used.write().entry(shard).or_insert(UsedCopy::new(state)).is_for_salvage |= was_voter;
    }
}

/// Fetches first copies. Ends with the driver.
pub(in crate::replication::quorum) async fn serve(mut requests: mpsc::Receiver<CopyRequest>, handles: Handles) {
    let mut waiting: HashMap<ShardId, Vec<CopyReply>> = HashMap::new();
    let (handles, permits, unsettled) = (&handles, &Semaphore::new(FETCHES_MAX), &UnsettledRecords::new(&handles));
    let mut fetching = FuturesUnordered::new();
    loop {
        tokio::select! {
            next = requests.recv(), if fetching.len() < QUEUED_MAX + FETCHES_MAX => {
                let Some(CopyRequest { shard, reply }) = next else { return };
                let is_new = !waiting.contains_key(&shard);
                let readers = waiting.entry(shard.clone()).or_default();
                // Before the list has to grow, drop the readers that have stopped waiting.
                if readers.len() == readers.capacity() {
                    readers.retain(|reader| !reader.is_closed());
                }
                readers.extend(reply);
                if is_new {
                    fetching.push(async move { (fetch_first_copy(&shard, handles, permits, unsettled).await, shard) });
                }
            },
            Some((fetched, shard)) = fetching.next() => {
                for reply in waiting.remove(&shard).unwrap_or_default() {
                    // A caller that has gone needs no answer.
                    let _ = reply.send(fetched.clone());
                }
            }
        }
    }
}

/// Keeps following the used shards across configuration changes, and drops unneeded copies. Ends with the driver.
pub(in crate::replication::quorum) async fn maintain_copies(handles: Handles, unused_drop_after: Duration) {
    let mut changes = handles.membership.subscribe();
    let mut membership = changes.borrow_and_update().clone();
    let mut unused_timer = tokio::time::interval(unused_drop_after / 2);
    unused_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    unused_timer.tick().await;
    let mut is_discarding = false;
    let mut recheck_timer = tokio::time::interval(RECHECK_PAUSE);
    recheck_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
                let before = std::mem::replace(&mut membership, changes.borrow_and_update().clone());
                handles.copies.on_membership(&before, &membership, |node| handles.handshake.connected_disk(node).is_some());
                handles.copies.update_replicates_all(&handles.shard_holders());
                fetch_needed_copies(&handles);
                // If this node has missed a configuration, a forced recovery may have taken place without it.
                let has_missed_a_configuration = !membership.is_same_or_next_step(&before);
                if has_missed_a_configuration {
                    mark_stored_as_used(&handles, before.has_vote(&handles.handshake.node())).await;
                }
                // This node may have stopped replicating shards that it uses, and must follow them now. Following a shard twice, or one
                // that it replicates, does no harm, so the whole list is simply added.
                if membership.placement_epoch() != before.placement_epoch() && !handles.copies.has_all_shards_complete() {
                    follow_on_all_peers(&handles, &handles.followed_shards()).await;
                }
            }
            // A shard that was not used between two of these ticks no longer counts as used.
            _ = unused_timer.tick() => handles.copies.release_unused(|shard| {
                let is_watched = handles.store.feed().is_watched(shard);
                if !is_watched {
                    handles.store.feed().end_remote(shard);
                }
                is_watched
            }),
            () = handles.idle.sleep(MEASURE_EVERY), if !handles.copies.has_all_shards_complete() => {
                if give_up_large_copies(&handles, handles.store.shards_being_written()).await || is_discarding {
                    drop_unneeded_copies(&handles, &membership).await;
                    is_discarding = has_files_to_discard(&handles);
                }
            }
            _ = recheck_timer.tick() => {
                fetch_needed_copies(&handles);
                is_discarding |= give_up_large_copies(&handles, handles.followed_shards()).await;
                unmark_remote_shards(&handles).await;
                update_gauges(&handles);
                // A watched shard counts as used for as long as the watch lasts.
                let watched = handles.store.feed().watched().into_iter().filter(|shard| !shard.is_system());
                for shard in watched {
                    if !handles.copies.mark_used_and_is_complete(&shard) {
                        prefetch(&handles.first_copy_tx, &shard);
                    }
                }
                // Use the configuration that was handled above: a newer one may leave shards here that have to be kept.
                drop_unneeded_copies(&handles, &membership).await;
            }
        }
    }
}

/// Fetches the remote shards that cannot stay remote, and the copies that have lost tentative records.
fn fetch_needed_copies(handles: &Handles) {
    for shard in handles.copies.shards_in(CopyState::Remote).iter().filter(|shard| needs_copy(handles, shard)) {
        return_to_copy(handles, shard);
    }
    handles.copies.barred_shards().iter().for_each(|shard| prefetch(&handles.first_copy_tx, shard));
}

/// Fetches the remote shards that have become small. Ends with the driver.
pub(in crate::replication::quorum) async fn fetch_shrunk_shards(handles: Handles) {
    loop {
        // Each has been remote for a whole pause when it is looked at.
        let shards = handles.copies.shards_in(CopyState::Remote);
        tokio::time::sleep(RETURN_CHECK_EVERY).await;
        // Watchers would have to start over.
        for shard in shards.iter().filter(|shard| !handles.store.feed().is_watched(shard)) {
            if should_copy(&handles, shard, RETURN_FACTOR).await == Ok(true) && handles.copies.is_remote(shard) {
                return_to_copy(&handles, shard);
            }
        }
    }
}

fn return_to_copy(handles: &Handles, shard: &ShardId) {
    tracing::info!(%shard, "this node fetches a copy of a shard that it has used without one");
    handles.copies.set_fetching(shard);
    handles.store.feed().end_remote(shard);
    prefetch(&handles.first_copy_tx, shard);
}

fn update_gauges(handles: &Handles) {
    let used = handles.copies.used.read();
    for (label, state) in
        [("complete", CopyState::Complete), ("fetching", CopyState::Fetching), ("none", CopyState::Remote)]
    {
        let count = used.iter().filter(|(shard, copy)| copy.state == state && !shard.is_system()).count();
        metrics::gauge!(telemetry::USED_SHARDS, "copy" => label).set(count as f64);
    }
}

/// Marks the shard as used, and makes its copy complete, unless the shard is or becomes remote.
async fn fetch_first_copy(
    shard: &ShardId,
    handles: &Handles,
    fetch_permits: &Semaphore,
    unsettled: &UnsettledRecords<'_>,
) -> Result<(), Rejection> {
    let (_permit, file) = loop {
        let has_old_votes = unsettled.drop_unless_votes(shard).await?;
        let fetch = async {
            let permit = fetch_permits.acquire().await;
            Box::pin(decide_and_fetch(shard, handles)).await.map(|file| (permit, file))
        };
        tokio::select! {
            biased;
            // The fetch waits for those votes, and no round would decide them now.
            () = unsettled.wait_until_tentative(shard), if has_old_votes => {}
            fetched = fetch => break fetched?,
        }
    };
    if let Some(file) = file {
        unless_remote(shard, handles, mark_complete(shard, handles, file)).await?;
    }
    handles.copies.set_complete(shard);
    Ok(())
}

/// Decides whether the shard is copied. If so, fetches its rows.
async fn decide_and_fetch(shard: &ShardId, handles: &Handles) -> Result<Option<HeldFile>, Rejection> {
    // Mark the shard before asking any peer, so that a configuration change in the meantime asks the peers again.
    handles.copies.mark_used_or_refuse(shard)?;
    if handles.copies.state_of(shard) == Some(CopyState::Undecided) {
        if should_copy(handles, shard, 1).await.map_err(|why| explain(shard, why))? {
            handles.copies.set_fetching(shard);
        } else {
            tracing::debug!(%shard, "this node uses the shard without a copy");
            handles.store.feed().begin_remote(shard);
            handles.copies.set_remote(shard);
        }
    }
    unless_remote(shard, handles, fetch_rows(shard, handles)).await
}

/// Runs a step of a fetch for up to `FIRST_COPY_TIMEOUT`, unless the shard is or becomes remote.
async fn unless_remote<T>(
    shard: &ShardId,
    handles: &Handles,
    step: impl Future<Output = Result<T, Rejection>>,
) -> Result<T, Rejection> {
    tokio::select! {
        biased;
        () = handles.copies.wait_for(shard, |state| state == CopyState::Remote) => Err(Rejection::needs_copy(shard)),
        done = tokio::time::timeout(FIRST_COPY_TIMEOUT, step) => done.map_err(|_| Rejection::no_copy_within(shard, FIRST_COPY_TIMEOUT))?,
    }
}

/// Records on disk that the copy is complete.
async fn mark_complete(shard: &ShardId, handles: &Handles, file: HeldFile) -> Result<(), Rejection> {
    let (store, copies, id, disk) =
        (handles.store.clone(), handles.copies.clone(), shard.clone(), handles.handshake.disk_id());
    let mark = move || {
        let _held = file;
        store.mark_complete_if(&id, disk, || copies.may_mark_complete(&id))
    };
    blocking(mark).await.map_err(|error| explain(shard, Rejection::NoQuorum(error.to_string())))
}

fn explain(shard: &ShardId, why: Rejection) -> Rejection {
    match why {
        Rejection::NoQuorum(why) => Rejection::NoQuorum(format!("this node has no copy of {shard} yet: {why}")),
        other => other,
    }
}

/// Fetches the rows that a majority of the replicas has, unless this node is a replica that has caught up. Returns `None` if the copy
/// needs no mark.
async fn fetch_rows(shard: &ShardId, handles: &Handles) -> Result<Option<HeldFile>, Rejection> {
    let no_copy = |why: String| explain(shard, Rejection::NoQuorum(why));
    let (replicates, is_only_replica) = {
        let holders = handles.shard_holders();
        if shard.is_system() || handles.copies.has_all_shards_complete() {
            return Ok(None);
        }
        let replicates = holders.replicates(holders.own_slot, shard);
        (replicates, replicates && holders.membership.quorums_on(shard).replicas().len() == 1)
    };
    if !replicates {
        follow_on_all_peers(handles, std::slice::from_ref(shard)).await;
    }
    // A complete copy that went unused is compared too, because peers did not have to send its commits since then.
    let handle = handles.store.find(shard).await.map_err(|error| no_copy(error.to_string()))?;
    let is_caught_up = is_only_replica || (replicates && handles.copies.is_caught_up.load(Ordering::Relaxed));
    if !is_caught_up {
        on_demand::fetch_shard(shard, handles).await.map_err(|why| explain(shard, why))?;
    }
    Ok(Some(HeldFile { _handle: handle }))
}

/// Asks all connected members to send the commits of these shards too. An unreachable peer is asked at the next comparison of rows.
async fn follow_on_all_peers(handles: &Handles, shards: &[ShardId]) {
    let members: BTreeSet<NodeId> = handles.membership.borrow().members().iter().map(|m| m.node.clone()).collect();
    let peers: Vec<NodeId> =
        handles.transport.links().into_iter().map(|link| link.node).filter(|node| members.contains(node)).collect();
    let calls = peers.iter().map(async |peer| {
        match tokio::time::timeout(COPY_CALL_TIMEOUT, PeerClient::new(peer, handles).follow(shards, FollowMode::Add))
            .await
        {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::debug!(%peer, %error, "could not send a peer the list of shards that are used here");
            }
            Err(_) => tracing::debug!(%peer, "telling a peer which shards are used here took too long"),
        }
    });
    futures_util::future::join_all(calls).await;
}
