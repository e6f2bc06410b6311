//! The comparison of rows that a joint epoch waits for (docs/protocol.md, *Epochs*).
//!
//! A majority of the new voters must each compare rows with a majority of the old voters. A comparison counts only if both sides have
//! installed the joint epoch, and the old voter has settled all its earlier votes. After that, a majority of the new voters knows
//! everything that was chosen under the old epoch.
//!
//! A new voter also stops promising ballots up to the ceilings of those old voters. Without that, this could happen:
//!
//! 1. In the old epoch, a round with ballot 100, from a clock that is ahead, gets a majority's promises but only voter C's vote.
//! 2. C is away during the change, so no comparison sees its vote. The voters that promised 100 are replaced.
//! 3. The new voters choose a write with ballot 50.
//! 4. C comes back. Its vote has the higher ballot, and undoes that acknowledged write.
//!
//! Every new voter compares on its own as soon as it has installed the joint epoch. The node that finishes the change asks each one
//! for its progress. Progress is kept only in memory, so after a restart a voter compares again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::clock::Clock;
use crate::cluster::membership::{Member, Membership};
use crate::replication::quorum::Input;
use crate::replication::quorum::catch_up::comparison::fetch_from_old_voter;
use crate::replication::quorum::handles::{CaughtUpWith, Handles, HelperError};
use crate::replication::quorum::peer_client::PeerClient;
use crate::timers::VOTER_CALL_TIMEOUT;
use crate::timers::VOTER_CHANGE_RETRY;
use crate::types::{Ballot, ShardId};

/// Compares in every joint epoch in which this node is among the new voters. Ends with the driver.
pub(in crate::replication::quorum) async fn compare_in_joint_epochs(handles: Handles, ceiling_lead: Duration) {
    let (mut changes, mut lost_files) = (handles.membership.subscribe(), handles.lost_shards.subscribe());
    loop {
        let membership = changes.borrow_and_update().clone();
        lost_files.mark_unchanged();
        let me = handles.own_slot();
        let compare_then_wait = async {
            compare_with_old_voters(&membership, me, ceiling_lead, &handles).await;
            std::future::pending::<()>().await;
        };
        // Start over only if the epoch or this node's slot changes. An observer that joins changes the configuration, but neither of these.
        let must_start_over = |current: &Membership| current.epoch() != membership.epoch() || handles.own_slot() != me;
        tokio::select! {
            () = compare_then_wait => {}
            // If a file has failed, the rows compared into it are gone, so start over.
            _ = lost_files.changed() => {}
            changed = changes.wait_for(must_start_over) => if changed.is_err() {
                return;
            },
        }
    }
}

/// Compares with all old voters at once, and records in `caught_up_with` each one that is done. `me` is the slot of this node. Does nothing
/// unless the epoch is joint and this node is among the new voters.
async fn compare_with_old_voters(
    membership: &Membership,
    me: Option<usize>,
    ceiling_lead: Duration,
    handles: &Handles,
) {
    let epoch = membership.epoch();
    *handles.caught_up_with.lock() = CaughtUpWith { epoch, old_voters: BTreeSet::new() };
    let Some(me) = me.filter(|me| membership.is_joint() && membership.will_vote(*me)) else { return };
    // Wait until no copy of a shard is in the middle of being dropped.
    handles.copies.wait_for_drops().await;
    let old = membership.voters().filter(|voter| membership.old_voters().contains(&voter.slot_index()));
    let mut comparing: FuturesUnordered<_> =
        old.map(|old| compare_until_done(old, membership, me, ceiling_lead, handles)).collect();
    while let Some(slot) = comparing.next().await {
        handles.caught_up_with.lock().old_voters.insert(slot);
        tracing::info!(epoch, slot, "rows compared with a voter of the old epoch");
    }
}

/// Compares with one old voter, retrying until it succeeds, and returns that voter's slot. If the old voter is this node, it only has to
/// settle its own earlier votes.
async fn compare_until_done(
    old: &Member,
    membership: &Membership,
    me: usize,
    ceiling_lead: Duration,
    handles: &Handles,
) -> usize {
    let (epoch, old_slot) = (membership.epoch(), old.slot_index());
    loop {
        let compared = if me == old_slot {
            settle_old_epoch_votes(handles, epoch, old_slot).await
        } else {
            compare_with_peer(old, membership, me, ceiling_lead, handles).await
        };
        match compared {
            Ok(()) => return old_slot,
            Err(error) => {
                tracing::debug!(peer = %old.node, epoch, %error, "comparing for a change of voters failed; it is tried again");
            }
        }
        tokio::time::sleep(VOTER_CHANGE_RETRY).await;
    }
}

/// Fetches the shards that move from this old voter to this node. Then stops promising ballots up to that voter's ceiling,
/// the highest ballot that it may have promised.
async fn compare_with_peer(
    old: &Member,
    membership: &Membership,
    me: usize,
    ceiling_lead: Duration,
    handles: &Handles,
) -> Result<(), HelperError> {
    let old_slot = old.slot_index();
    let moves_here = |shard: &ShardId| {
        membership.moves(shard)
            && membership.old_replicas(shard).contains(&old_slot)
            && membership.new_replicas(shard).contains(&me)
    };
    let ceiling = fetch_from_old_voter(handles, &old.node, membership.epoch(), old_slot, moves_here).await?;
    // A ceiling leads the time. Wait for it as a restarted node does, or versions would have to jump into the future, and watchers would
    // take a value that is replaced shortly before its expiry for one that has expired.
    let ahead = u64::try_from(ceiling.nanos().saturating_sub(handles.clock.now().wall)).unwrap_or(0);
    tokio::time::sleep(Duration::from_nanos(ahead).min(ceiling_lead)).await;
    raise_promise_floor(handles, ceiling).await
}

/// Waits until all votes that this node, as the voter in that slot, cast before the joint epoch are decided, and until no
/// node relies on its leases any more (rule 20).
pub(in crate::replication::quorum) async fn settle_old_epoch_votes(
    handles: &Handles,
    epoch: u64,
    slot: usize,
) -> Result<(), HelperError> {
    handles
        .wait_settled(|done| Input::AwaitOldEpochVotes { epoch, slot, done }, HelperError::OtherEpoch { epoch, slot })
        .await?;
    // This node is in the joint epoch, so it renews no term of the old one.
    tokio::time::sleep(handles.ask(|reply| Input::GetTermsLeft { reply }).await?.ok_or(HelperError::Stopping)?).await;
    Ok(())
}

/// Promises nothing up to this ballot from now on, also after a restart.
async fn raise_promise_floor(handles: &Handles, ballot: Ballot) -> Result<(), HelperError> {
    handles.ask(|done| Input::RaisePromiseFloor { ballot, done }).await?.ok_or(HelperError::CeilingTooFarAhead(ballot))
}

/// Asks all new voters for their progress. Returns the answers by slot.
pub(super) async fn ask_progress(handles: &Handles, membership: &Membership) -> BTreeMap<usize, CaughtUpWith> {
    let new = membership.new_voters().iter().filter_map(|slot| membership.member(*slot));
    futures_util::future::join_all(new.map(|new| progress_of(handles, new))).await.into_iter().flatten().collect()
}

/// The old voters with which a new voter has compared its rows, if it answers.
async fn progress_of(handles: &Handles, new: &Member) -> Option<(usize, CaughtUpWith)> {
    let slot = new.slot_index();
    let is_this_node = handles.handshake.slot() == Some(new.slot);
    if is_this_node {
        return Some((slot, handles.caught_up_with.lock().clone()));
    }
    match tokio::time::timeout(VOTER_CALL_TIMEOUT, PeerClient::new(&new.node, handles).caught_up_with()).await {
        Ok(Ok(progress)) => return Some((slot, progress)),
        Ok(Err(error)) => tracing::debug!(peer = %new.node, %error, "asking how far a new voter is"),
        Err(_) => tracing::debug!(peer = %new.node, "asking how far a new voter is took too long"),
    }
    None
}

/// Whether, according to `progress`, the new voter in slot `new` has compared with the old voter in slot `old` in this epoch.
pub(super) fn has_compared(progress: &BTreeMap<usize, CaughtUpWith>, epoch: u64, new: usize, old: usize) -> bool {
    progress.get(&new).is_some_and(|reported| reported.epoch == epoch && reported.old_voters.contains(&old))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::change::VoterChange;
    use crate::cluster::membership::fixtures::{cluster, node};
    use crate::types::StorageId;

    #[test]
    fn a_new_voter_is_caught_up_after_comparing_with_an_old_majority_in_this_epoch() {
        let four = cluster(3, None).register(&node("d"), StorageId(4)).unwrap().unwrap();
        let joint = four.begin(&VoterChange::Add(node("d"))).unwrap().unwrap();
        let with = |epoch, slots: &[usize]| CaughtUpWith { epoch, old_voters: slots.iter().copied().collect() };
        // By slot: the epoch, and the old voters compared with. The joint epoch is 2. Slots 0 and 3 have two of the three old voters. Slot
        // 1 has too few, slot 2 reports an earlier epoch, and slot 9 is no voter.
        let caught_up_with = BTreeMap::from([
            (0, with(2, &[0, 2])),
            (1, with(2, &[1])),
            (2, with(1, &[0, 1, 2])),
            (3, with(2, &[1, 2])),
            (9, with(2, &[0, 1, 2])),
        ]);
        let has = |new, old| has_compared(&caught_up_with, 2, new, old);
        let is_caught_up = |new: usize| joint.has_caught_up(new, has);
        let caught_up = joint.new_voters().iter().filter(|new| is_caught_up(**new));
        assert_eq!(caught_up.copied().collect::<Vec<_>>(), [0, 3]);
    }
}
