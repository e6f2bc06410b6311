//! Drops this node's copies of the shards that it neither replicates nor uses.
//!
//! A former replica must keep its copy until the shard's new replicas no longer count on it. So a copy is dropped only once a majority of
//! them has installed the configuration in which this node is no replica.

use std::collections::BTreeMap;

use crate::cluster::membership::{Membership, Quorums};
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::store::Store;
use crate::types::ShardId;

/// Each peer's last known epoch, by slot.
type PeerEpochs = BTreeMap<usize, u64>;

/// The shards on this disk, except the system shard.
pub(super) fn stored_shards(store: &Store) -> Result<Vec<ShardId>, crate::store::Error> {
    let mut shards = Vec::new();
    for org in store.orgs()? {
        shards.extend(store.shards_of(&org)?);
    }
    shards.retain(|shard| !shard.is_system());
    Ok(shards)
}

/// Drops the copies that this node does not need under `membership`.
pub(super) async fn drop_unneeded_copies(handles: &Handles, membership: &Membership) {
    if handles.copies.has_all_shards_complete() {
        return;
    }
    let Ok(Some(epochs)) = handles.ask(|reply| Input::GetPeerEpochs { reply }).await else { return };
    let store = handles.store.clone();
    let Ok(stored) = blocking(move || stored_shards(&store)).await else { return };
    for shard in unneeded_among(stored, handles, membership, &epochs) {
        let _dropping = handles.copies.drop_lock.lock().await;
        let discard = {
            let (handles, membership, epochs, shard) =
                (handles.clone(), membership.clone(), epochs.clone(), shard.clone());
            move || {
                // The shard may have been used again in the meantime.
                let is_still_unneeded =
                    || !unneeded_among(vec![shard.clone()], &handles, &membership, &epochs).is_empty();
                if handles.copies.is_remote(&shard) {
                    handles.store.discard_file(&shard, is_still_unneeded, |_| false)
                } else {
                    handles.store.discard(&shard, is_still_unneeded)
                }
            }
        };
        match blocking(discard).await {
            Ok(true) => {
                tracing::info!(%shard, "this node's copy was given up: it neither replicates the shard nor reads it from a copy");
            }
            Ok(false) => {}
            Err(HelperError::Stopping) => return,
            Err(error) => tracing::warn!(%shard, %error, "a copy could not be given up; it is tried again"),
        }
    }
}

/// Those of `shards` that this node does not need under `membership`. Empty if that configuration is joint, or no longer current.
fn unneeded_among(
    mut shards: Vec<ShardId>,
    handles: &Handles,
    membership: &Membership,
    epochs: &PeerEpochs,
) -> Vec<ShardId> {
    let holders = handles.shard_holders();
    let Some(me) = holders.own_slot else { return Vec::new() };
    if holders.membership != *membership || membership.is_joint() {
        return Vec::new();
    }
    let upcoming = handles.copies.expected_membership.read();
    shards
        .retain(|shard| !holders.is_held_here(shard) && is_redundant(shard, me, membership, epochs, upcoming.as_ref()));
    shards
}

/// Whether the other nodes can do without the copy on this node, whose slot is `me`. That takes two things:
///
/// - A majority of the shard's replicas has installed `membership`, or a later epoch.
/// - `upcoming`, the configuration of a change that is being prepared, does not assign the shard to this node again.
fn is_redundant(
    shard: &ShardId,
    me: usize,
    membership: &Membership,
    epochs: &PeerEpochs,
    upcoming: Option<&Membership>,
) -> bool {
    let is_coming_back = upcoming.is_some_and(|next| next.new_replicas(shard).contains(&me));
    let has_installed = |slot: usize| slot == me || epochs.get(&slot).is_some_and(|epoch| *epoch >= membership.epoch());
    !is_coming_back && Quorums::majority_of(membership.new_replicas(shard)).is_met(has_installed)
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
        let in_epoch = |slots: &[usize], epoch| slots.iter().map(|slot| (*slot, epoch)).collect::<BTreeMap<_, _>>();
        let is_redundant = |epochs: &PeerEpochs, next| is_redundant(&shard("x"), me, &five, epochs, next);
        // Two replicas in epoch 1 or later are enough. One is not, and neither are all three in an earlier epoch.
        assert!(is_redundant(&in_epoch(&replicas[..2], 1), None) && is_redundant(&in_epoch(&replicas[..2], 2), None));
        assert!(!is_redundant(&in_epoch(&replicas[..1], 1), None) && !is_redundant(&in_epoch(&replicas, 0), None));
        // The copy stays if an upcoming change moves the shard to this node.
        let back = VoterChange::Move { shard: shard("x"), to: vec![node(NAMES[me])] };
        let next = five.begin(&back).unwrap().unwrap();
        assert!(
            !is_redundant(&in_epoch(&replicas, 1), Some(&next)) && is_redundant(&in_epoch(&replicas, 1), Some(&five))
        );
    }
}
