//! The comparison of rows that a joint epoch waits for (docs/protocol.md, *Epochs*). A majority of the new voters must each
//! compare rows with a majority of the old voters. A comparison counts only if both sides have installed the joint epoch, and the
//! old voter has settled all its earlier votes. After that, a majority of the new voters knows everything that was chosen under
//! the old epoch.
//!
//! A new voter also stops promising ballots up to the ceilings of those old voters. A round of the old epoch that got only a vote
//! or two is not among the settled ones, and its votes must stay below everything that the new voters choose. Otherwise an absent
//! old voter could hold such a vote, with a ballot from a clock that was ahead. It could bring the vote back after the voters that
//! had promised that ballot are gone, and so undo acknowledged writes.
//!
//! Every new voter compares on its own as soon as it has installed the joint epoch. The node that drives the change asks each one
//! for its progress. Progress is kept only in memory, so after a restart a voter compares again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::cluster::membership::{Member, Membership};
use crate::replication::quorum::Input;
use crate::replication::quorum::catch_up::rows::PeerComparison;
use crate::replication::quorum::handles::{CaughtUpWith, Handles, HelperError};
use crate::types::{Ballot, ShardId};

/// How long after a failed comparison the next is tried.
const RETRY: Duration = Duration::from_millis(500);
/// How long a peer may take to say how far it is.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// Compares in every joint epoch in which this node is among the new voters. Ends with the driver.
pub(in crate::replication::quorum) async fn follow(handles: Handles) {
    let (mut changes, mut lost) = (handles.membership.subscribe(), handles.lost.subscribe());
    loop {
        let membership = changes.borrow_and_update().clone();
        lost.mark_unchanged();
        let me = handles.me();
        let scanning = async {
            scan(&membership, me, &handles).await;
            std::future::pending::<()>().await;
        };
        // Start over only if the epoch or this node's slot changes. An observer that joins changes the configuration, but neither of these.
        let is_another = |now: &Membership| now.epoch() != membership.epoch() || handles.me() != me;
        tokio::select! {
            () = scanning => {}
            // If a file has failed, the rows compared into it are gone, so start over.
            _ = lost.changed() => {}
            changed = changes.wait_for(is_another) => if changed.is_err() {
                return;
            },
        }
    }
}

/// Compares with all old voters at once, and records in `caught_up_with` each one that is done. `me` is the slot of this node. Does nothing
/// unless the epoch is joint and this node is among the new voters.
async fn scan(membership: &Membership, me: Option<usize>, handles: &Handles) {
    let epoch = membership.epoch();
    *handles.caught_up_with.lock() = CaughtUpWith { epoch, with: BTreeSet::new() };
    let Some(me) = me.filter(|me| membership.is_joint() && membership.will_vote(*me)) else { return };
    // Wait until no copy of a shard is in the middle of being dropped.
    handles.copies.none_given_up().await;
    let old = membership.voters().filter(|voter| membership.old_voters().contains(&voter.replica()));
    let mut comparing: FuturesUnordered<_> = old.map(|old| compare(old, membership, me, handles)).collect();
    while let Some(slot) = comparing.next().await {
        handles.caught_up_with.lock().with.insert(slot);
        tracing::info!(epoch, slot, "rows compared with a voter of the old epoch");
    }
}

/// Compares with one old voter, retrying until it succeeds, and returns that voter's slot. If the old voter is this node, it only has to
/// settle its own earlier votes.
async fn compare(old: &Member, membership: &Membership, me: usize, handles: &Handles) -> usize {
    let epoch = membership.epoch();
    loop {
        let compared = if me == old.replica() {
            settle_inherited(handles, epoch, old.replica()).await
        } else {
            compare_with(old, membership, me, handles).await
        };
        match compared {
            Ok(()) => return old.replica(),
            Err(error) => {
                tracing::debug!(peer = %old.node, epoch, %error, "comparing for a change of voters failed; it is tried again");
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Fetches the shards that move from this old voter to this node. Then stops promising ballots up to that voter's ceiling,
/// the highest ballot that it may have promised.
async fn compare_with(old: &Member, membership: &Membership, me: usize, handles: &Handles) -> Result<(), HelperError> {
    let comes_here = |shard: &ShardId| {
        let is_new = || membership.new_replicas(shard).contains(&me);
        membership.moves(shard) && membership.old_replicas(shard).contains(&old.replica()) && is_new()
    };
    let ceiling = PeerComparison::new(&old.node, handles).scan(membership.epoch(), old.replica(), comes_here).await?;
    promise_above(handles, ceiling).await
}

/// Waits until all votes that this node, as the voter in that slot, cast before the joint epoch are decided.
pub(in crate::replication::quorum) async fn settle_inherited(
    handles: &Handles,
    epoch: u64,
    slot: usize,
) -> Result<(), HelperError> {
    handles.settled(|done| Input::Inherited { epoch, slot, done }, HelperError::OtherEpoch { epoch, slot }).await
}

/// Promises nothing up to this ballot from now on, also after a restart.
async fn promise_above(handles: &Handles, ballot: Ballot) -> Result<(), HelperError> {
    handles.ask(|done| Input::PromiseAbove { ballot, done }).await?.ok_or(HelperError::Ahead(ballot))
}

/// Asks all new voters for their progress.
pub(super) async fn ask_all(handles: &Handles, membership: &Membership) -> BTreeMap<usize, CaughtUpWith> {
    let new = membership.new_voters().iter().filter_map(|slot| membership.member(*slot));
    futures_util::future::join_all(new.map(|new| how_far(handles, new))).await.into_iter().flatten().collect()
}

/// The old voters with which a new voter has compared its rows, if it answers.
async fn how_far(handles: &Handles, new: &Member) -> Option<(usize, CaughtUpWith)> {
    let slot = new.replica();
    if handles.handshake.slot() == Some(new.slot) {
        return Some((slot, handles.caught_up_with.lock().clone()));
    }
    let asked = tokio::time::timeout(ASK_TIMEOUT, PeerComparison::new(&new.node, handles).caught_up_with()).await;
    let asked = asked.unwrap_or(Err(HelperError::Unsettled));
    let asked = asked.inspect_err(|error| tracing::debug!(peer = %new.node, %error, "asking how far a new voter is"));
    Some((slot, asked.ok()?))
}

/// Whether a new voter has compared with an old one.
pub(super) fn has_compared(caught_up_with: &BTreeMap<usize, CaughtUpWith>, epoch: u64, new: usize, old: usize) -> bool {
    caught_up_with
        .get(&new)
        .is_some_and(|caught_up_with| caught_up_with.epoch == epoch && caught_up_with.with.contains(&old))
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
        let with = |epoch, slots: &[usize]| CaughtUpWith { epoch, with: slots.iter().copied().collect() };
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
        // `is_level` says whether a new voter is caught up.
        let level = joint.new_voters().iter().filter(|new| joint.is_level(**new, has));
        assert_eq!(level.copied().collect::<Vec<_>>(), [0, 3]);
    }
}
