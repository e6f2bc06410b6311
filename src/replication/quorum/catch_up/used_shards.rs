//! Fetches a copy of each shard that this node's application uses, keeps it complete, and drops it once it is no longer
//! needed.
//!
//! A shard's *first copy* is the initial fetch of its rows. Readers request it with `fetch` or `prefetch`, and the task `serve` carries it
//! out. A node *follows* a shard that it uses but does not replicate: it asks its peers to announce that shard's commits. The task `follow`
//! renews those requests when the epoch changes, and *gives up* (deletes) the copies that are not needed.
//!
//! `handles.holding()` is a snapshot of the configuration and this node's slot, which says what this node replicates. `handles.copies`
//! records which shards are in use, and `handles.manager` is the store.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{mpsc, oneshot};

use super::on_demand;
use super::rows::PeerComparison;
use crate::cluster::membership::{Membership, Quorums};
use crate::replication::quorum::Input;
use crate::replication::quorum::copies::{USED_MAX, UsedCopy};
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::store::{Rejection, Store};
use crate::types::{NodeId, ShardId};

/// Maximum number of queued requests for a first copy.
pub(in crate::replication::quorum) const WANTED_MAX: usize = 4096;
/// First copies fetched at once.
const FETCHES_MAX: usize = 8;
/// How long a reader waits for a first copy.
const FETCH_WITHIN: Duration = Duration::from_secs(30);
/// How long one fetch may keep others waiting. A retry keeps the rows fetched so far, but compares all of them again.
const TIME_SLICE_MAX: Duration = Duration::from_secs(600);

/// Interval between attempts to drop unneeded copies.
const RECHECK_PAUSE: Duration = Duration::from_secs(5);
/// Timeout for sending a peer the list of shards that are used here.
const ANNOUNCE_WITHIN: Duration = Duration::from_secs(10);

type CopyReply = oneshot::Sender<Result<(), Rejection>>;

/// A reader that waits for the first copy of a shard.
#[derive(Debug)]
pub(in crate::replication::quorum) struct CopyOrder {
    shard: ShardId,
    reply: Option<CopyReply>,
}

/// Registers the shards that are on disk at startup. The node keeps holding them until they turn out to be unused.
pub(in crate::replication::quorum) async fn begin(handles: &Handles) {
    handles.copies.set_replicates_all(&handles.holding());
    if !handles.handshake.was_caught_up() && handles.membership.borrow().voters().count() > 1 {
        // Treat the copies as incomplete until the node has caught up. It may have got its vote just before the restart. Or only its
        // configuration file makes it a voter: then the voter's real disk may be another one, and much may have been written since.
        handles.copies.has_gained();
    }
    keep_for_now(handles).await;
}

/// Marks the shards on disk that this node does not replicate as just used, so that they are kept. If other nodes were
/// forced to decide without this one, it may have voted on records that no other node has.
async fn keep_for_now(handles: &Handles) {
    let manager = handles.manager.clone();
    let listed = match blocking(move || stored(&manager)).await {
        Ok(listed) => listed,
        Err(error) => {
            return tracing::warn!(%error, "could not list the shards on this disk; they are fetched anew");
        }
    };
    let kept: Vec<ShardId> = {
        let holding = handles.holding();
        listed.into_iter().filter(|shard| !holding.replicates(holding.me, shard)).collect()
    };
    for shard in kept {
        let (manager, of, disk) = (handles.manager.clone(), shard.clone(), handles.handshake.figures().storage_id);
        // If the copy's completeness cannot be read, keep it as incomplete. It is fetched again when it is used.
        let is_complete = blocking(move || manager.is_whole(&of, disk)).await.unwrap_or_else(|error| {
            tracing::warn!(%shard, %error, "could not find out whether this copy is complete");
            false
        });
        let kept = UsedCopy { is_complete, is_used: AtomicBool::new(true) };
        handles.copies.used.write().entry(shard).or_insert(kept);
    }
}

/// The shards on this disk, except the system shard.
fn stored(manager: &Store) -> Result<Vec<ShardId>, crate::store::Error> {
    let mut shards = Vec::new();
    for org in manager.orgs()? {
        shards.extend(manager.shards_of(&org)?);
    }
    shards.retain(|shard| !shard.is_system());
    Ok(shards)
}

/// Waits for the first copy of a shard.
pub(in crate::replication::quorum) async fn fetch(
    to: &mpsc::Sender<CopyOrder>,
    shard: &ShardId,
) -> Result<(), Rejection> {
    let busy = |why: &str| Rejection::Busy(why.to_owned());
    let (reply, answer) = oneshot::channel();
    to.try_send(CopyOrder { shard: shard.clone(), reply: Some(reply) })
        .map_err(|_| busy("too many shards are waited for that this node has no copy of yet; try again"))?;
    let answer =
        tokio::time::timeout(FETCH_WITHIN, answer).await.map_err(|_| Rejection::no_copy_within(shard, FETCH_WITHIN))?;
    answer.unwrap_or_else(|_| Err(busy("this node is shutting down")))
}

/// Requests the first copy of a shard without waiting for it.
pub(in crate::replication::quorum) fn prefetch(to: &mpsc::Sender<CopyOrder>, shard: &ShardId) {
    // If the queue is full, the next use asks again.
    let _ = to.try_send(CopyOrder { shard: shard.clone(), reply: None });
}

/// Fetches first copies. Ends with the driver.
pub(in crate::replication::quorum) async fn serve(mut wanted: mpsc::Receiver<CopyOrder>, handles: Handles) {
    let mut waiting: HashMap<ShardId, Vec<CopyReply>> = HashMap::new();
    let (mut queued, mut fetching, handles) = (VecDeque::new(), FuturesUnordered::new(), &handles);
    loop {
        while fetching.len() < FETCHES_MAX
            && let Some(shard) = queued.pop_front()
        {
            fetching.push(async move { (first_copy(&shard, handles).await, shard) });
        }
        tokio::select! {
            next = wanted.recv(), if queued.len() < WANTED_MAX => {
                let Some(CopyOrder { shard, reply }) = next else { return };
                let is_new = !waiting.contains_key(&shard);
                let readers = waiting.entry(shard.clone()).or_default();
                // Before the list has to grow, drop the readers that have stopped waiting.
                if readers.len() == readers.capacity() {
                    readers.retain(|reader| !reader.is_closed());
                }
                readers.extend(reply);
                queued.extend(is_new.then_some(shard));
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
pub(in crate::replication::quorum) async fn follow(
    handles: Handles,
    wanted: mpsc::Sender<CopyOrder>,
    unused_drop_after: Duration,
) {
    let mut changes = handles.membership.subscribe();
    let mut known = changes.borrow_and_update().clone();
    // Two timers: `look_over` unmarks the shards that were not used since its last tick, and `look` fetches the watched shards and drops
    // unneeded copies.
    let mut look_over = tokio::time::interval(unused_drop_after / 2);
    look_over.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    look_over.tick().await;
    let mut look = tokio::time::interval(RECHECK_PAUSE);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
                let before = std::mem::replace(&mut known, changes.borrow_and_update().clone());
                handles.copies.on_membership(&before, &known, |node| handles.handshake.connected(node).is_some());
                handles.copies.set_replicates_all(&handles.holding());
                // This node has missed a step between the two configurations, so other nodes may have decided without it.
                if !known.follows_on(&before) {
                    keep_for_now(&handles).await;
                }
                // This node may replicate other shards than before, so send every peer the full list of followed
                // shards.
                if known.epoch() != before.epoch() && !handles.copies.holds_every_shard() {
                    tell_all(&handles, &handles.followed()).await;
                }
            }
            _ = look_over.tick() => handles.copies.let_unused_go(|shard| handles.manager.feed().is_watched(shard)),
            _ = look.tick() => {
                // A watched shard counts as used for as long as the watch lasts.
                let watched = handles.manager.feed().watched().into_iter().filter(|shard| !shard.is_system());
                watched.filter(|shard| !handles.copies.is_complete(shard)).for_each(|shard| prefetch(&wanted, &shard));
                // Use the configuration that was handled above: a newer one may leave shards here that have to be kept.
                give_up(&handles, &known).await;
            }
        }
    }
}

/// Marks the shard as used, and makes its copy complete within `TIME_SLICE_MAX`.
async fn first_copy(shard: &ShardId, handles: &Handles) -> Result<(), Rejection> {
    // Mark the shard before asking any peer, so that a configuration change in the meantime asks the peers again.
    if !handles.copies.use_from_now_on(shard) {
        return Err(Rejection::Busy(format!("{USED_MAX} shards are used on this node already; try again later")));
    }
    let made = tokio::time::timeout(TIME_SLICE_MAX, make_complete(shard, handles)).await;
    made.map_err(|_| Rejection::no_copy_within(shard, TIME_SLICE_MAX))??;
    handles.copies.set_complete(shard);
    Ok(())
}

/// Fetches the rows that a majority of the replicas has, unless this node is a replica that has caught up. Then records on disk that the
/// copy is complete.
async fn make_complete(shard: &ShardId, handles: &Handles) -> Result<(), Rejection> {
    let no_copy = |why: String| Rejection::NoQuorum(format!("this node has no copy of {shard} yet: {why}"));
    let (replicates, is_alone) = {
        let holding = handles.holding();
        if shard.is_system() || handles.copies.holds_every_shard() {
            return Ok(());
        }
        let replicates = holding.replicates(holding.me, shard);
        (replicates, replicates && holding.membership.quorums_on(shard).replicas().len() == 1)
    };
    if !replicates {
        tell_all(handles, std::slice::from_ref(shard)).await;
    }
    // Hold the shard from before the comparison, so that its file cannot be replaced. A complete copy that went unused is compared
    // too, because peers did not have to announce its commits since then.
    let _held = handles.manager.find(shard).await.map_err(|error| no_copy(error.to_string()))?;
    let is_caught_up = is_alone || (replicates && handles.copies.is_caught_up.load(Ordering::Relaxed));
    if !is_caught_up {
        on_demand::rows(shard, &handles.with_own_fetch_lock()).await.map_err(|why| match why {
            Rejection::NoQuorum(why) => no_copy(why),
            other => other,
        })?;
    }
    let (manager, of, disk) = (handles.manager.clone(), shard.clone(), handles.handshake.figures().storage_id);
    blocking(move || manager.mark_whole(&of, disk)).await.map_err(|error| no_copy(error.to_string()))
}

/// Asks all connected members to announce commits in these shards. An unreachable peer is asked at the next comparison.
async fn tell_all(handles: &Handles, shards: &[ShardId]) {
    let members: BTreeSet<NodeId> = handles.membership.borrow().members().iter().map(|m| m.node.clone()).collect();
    let peers: Vec<NodeId> =
        handles.transport.links().into_iter().map(|link| link.node).filter(|node| members.contains(node)).collect();
    let told = peers.iter().map(async |peer| {
        // `false` adds these shards to those that are already followed, instead of replacing them.
        match tokio::time::timeout(ANNOUNCE_WITHIN, PeerComparison::new(peer, handles).follow(shards, false)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::debug!(%peer, %error, "could not send a peer the list of shards that are used here");
            }
            Err(_) => tracing::debug!(%peer, "telling a peer which shards are used here took too long"),
        }
    });
    futures_util::future::join_all(told).await;
}

/// Drops the copies that this node neither replicates nor uses, if a majority of their replicas has installed this
/// configuration or a later one.
async fn give_up(handles: &Handles, known: &Membership) {
    if handles.copies.holds_every_shard() {
        return;
    }
    let Ok(Some(epochs)) = handles.ask(|reply| Input::Epochs { reply }).await else { return };
    let manager = handles.manager.clone();
    let Ok(listed) = blocking(move || stored(&manager)).await else { return };
    let vain = {
        let (handles, known) = (handles.clone(), known.clone());
        move |listed: Vec<ShardId>| vain(&handles, &known, &epochs, listed)
    };
    // `discard` repeats the check through its closure, because the shard may have been used again in the meantime.
    for shard in vain(listed) {
        let _giving_up = handles.copies.giving_up.lock().await;
        let (manager, of, vain) = (handles.manager.clone(), shard.clone(), vain.clone());
        match blocking(move || manager.discard(&of, || !vain(vec![of.clone()]).is_empty())).await {
            Ok(true) => {
                tracing::info!(%shard, "this node's copy was given up: it neither replicates nor uses the shard");
            }
            Ok(false) => {}
            Err(HelperError::Stopping) => return,
            Err(error) => tracing::warn!(%shard, %error, "a copy could not be given up; it is tried again"),
        }
    }
}

/// The listed shards that this node does not need under the configuration `known`. Empty if that is joint, or no longer current. `epochs`
/// has each peer's last known epoch, by slot.
fn vain(
    handles: &Handles,
    known: &Membership,
    epochs: &BTreeMap<usize, u64>,
    mut listed: Vec<ShardId>,
) -> Vec<ShardId> {
    let holding = handles.holding();
    let me = holding.me.filter(|_| holding.membership == *known && !known.is_joint());
    let expected = handles.copies.expected.read();
    let is_vain =
        |shard: &ShardId, me| !holding.is_mine(shard) && is_spare(shard, me, known, epochs, expected.as_ref());
    listed.retain(|shard| me.is_some_and(|me| is_vain(shard, me)));
    listed
}

/// Whether the local copy is redundant. That takes two things. A majority of the shard's replicas has installed `known` or a later epoch,
/// so they no longer count on this node, whose slot is `me`. And `expected`, the configuration of an upcoming change, does not assign the
/// shard to this node again.
fn is_spare(
    shard: &ShardId,
    me: usize,
    known: &Membership,
    epochs: &BTreeMap<usize, u64>,
    expected: Option<&Membership>,
) -> bool {
    let is_expected = expected.is_some_and(|next| next.new_replicas(shard).contains(&me));
    let has_it = |slot: usize| slot == me || epochs.get(&slot).is_some_and(|theirs| *theirs >= known.epoch());
    !is_expected && Quorums::majority_of(known.new_replicas(shard)).is_met(has_it)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::fixtures::{NAMES, cluster, node};
    use crate::replication::quorum::VoterChange;

    fn shard(name: &str) -> ShardId {
        ShardId::parse("acme", name).unwrap()
    }

    /// Regression: a copy was dropped while the shard's new replicas still used the old configuration, in which this node voted, or just
    /// before the shard was assigned to this node again.
    #[test]
    fn a_copy_is_redundant_once_a_majority_of_the_replicas_has_the_configuration() {
        // Five voters in epoch 1, of which three replicate each shard. `me` is not one of this shard's replicas.
        let five = cluster(5, Some(3));
        let replicas: Vec<usize> = five.old_replicas(&shard("x")).into_iter().collect();
        let me = (0..5).find(|slot| !replicas.contains(slot)).unwrap();
        // Builds `epochs`: these slots have installed this epoch.
        let go_by_it = |slots: &[usize], epoch| slots.iter().map(|slot| (*slot, epoch)).collect::<BTreeMap<_, _>>();
        let is_spare = |epochs: &BTreeMap<usize, u64>, next| is_spare(&shard("x"), me, &five, epochs, next);
        // Two replicas in epoch 1 or later are enough. One is not, and neither are all three in an earlier epoch.
        assert!(is_spare(&go_by_it(&replicas[..2], 1), None) && is_spare(&go_by_it(&replicas[..2], 2), None));
        assert!(!is_spare(&go_by_it(&replicas[..1], 1), None) && !is_spare(&go_by_it(&replicas, 0), None));
        // The copy stays if an upcoming change moves the shard to this node.
        let back = VoterChange::Move { shard: shard("x"), to: vec![node(NAMES[me])] };
        let next = five.begin(&back).unwrap().unwrap();
        assert!(!is_spare(&go_by_it(&replicas, 1), Some(&next)) && is_spare(&go_by_it(&replicas, 1), Some(&five)));
    }
}
