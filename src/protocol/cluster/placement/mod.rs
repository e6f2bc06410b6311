//! Which voters replicate which shard. Pure: no tokio, no I/O, no clocks, no randomness.
//!
//! By default all voters replicate every shard. With a replication factor R, a shard goes to the R voters that score highest in a
//! rendezvous hash of node and shard. The *system shard*, which holds the cluster's own registers, is always replicated by every voter.
//!
//! Replicas vote on their shard's keys and hold all its rows, and a majority of *them* decides. For a shard that it does not replicate, a
//! voter acts like an observer: it proposes, and holds a copy only if its application uses one.
//!
//! - Each `usize` that names a voter is its *slot*, its number in the configuration.
//! - An operator can *pin* a shard to some voters, which then come first, whatever their hashes.
//! - During a change the configuration is *joint*: it holds the old and the new placement. A shard *moves* if those give it different
//!   replicas. If only pins change, it is known which shards move. Otherwise any shard may, so checks must hold for every possible shard.
//! - A new voter *catches up* by comparing its rows with the old voters. The change may end once enough new voters have done so.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::flushes::Flushes;
use super::membership::{Membership, Quorums, names};
use super::quorums::score;
pub use super::quorums::{PINS_MAX, Placement};
use crate::types::{NodeId, ShardId};

/// With this as its key, `score` ranks a voter for a whole shard.
const NO_KEY: &str = "";

impl Membership {
    /// The replicas of `shard` by this placement: those it is pinned to, then the best by rendezvous hash (see `score`).
    fn replicas_in(&self, placement: &Placement, shard: &ShardId) -> BTreeSet<usize> {
        if placement.is_fully_replicated() || shard.is_system() {
            return placement.voters.clone();
        }
        let pinned = placement.pins.get(shard);
        let rank = |slot: &usize| {
            let is_pinned = pinned.is_some_and(|pinned| pinned.contains(slot));
            let hash = self.member(*slot).map_or(0, |member| score(&member.node, shard, NO_KEY));
            (is_pinned, hash, *slot)
        };
        let mut voters: Vec<usize> = placement.voters.iter().copied().collect();
        voters.sort_by_cached_key(|slot| std::cmp::Reverse(rank(slot)));
        voters.into_iter().take(placement.replicas_per_shard()).collect()
    }

    /// The replicas of `shard` before the change that is under way. Without a change, these are its current replicas.
    #[must_use]
    pub fn old_replicas(&self, shard: &ShardId) -> BTreeSet<usize> {
        self.replicas_in(self.current_placement(), shard)
    }

    /// The replicas of `shard` from now on, or once the change that is under way is done.
    #[must_use]
    pub fn new_replicas(&self, shard: &ShardId) -> BTreeSet<usize> {
        self.replicas_in(self.next_placement(), shard)
    }

    /// The names of the shard's replicas, sorted. While a change is under way, these are both the old and the new replicas.
    #[must_use]
    pub fn replica_names(&self, shard: &ShardId) -> Vec<NodeId> {
        let mut replicas = self.old_replicas(shard);
        replicas.extend(self.new_replicas(shard));
        self.names_of(&replicas)
    }

    /// The sets of replicas of `shard` that make a quorum: a majority, or during a change a majority of both the old and the new ones.
    #[must_use]
    pub fn quorums_on(&self, shard: &ShardId) -> Quorums {
        self.quorums_among(|placement| self.replicas_in(placement, shard))
    }

    /// True for a member that has, or will have, a vote on the keys of `shard`.
    #[must_use]
    pub fn is_replica(&self, shard: &ShardId, slot: usize) -> bool {
        if !self.is_voter(slot) {
            return false;
        }
        let all_voters_replicate = self.is_fully_replicated() && !self.is_joint();
        all_voters_replicate || self.old_replicas(shard).contains(&slot) || self.new_replicas(shard).contains(&slot)
    }

    /// Whether every voter replicates every shard, both before and after a change that is under way.
    #[must_use]
    pub fn is_fully_replicated(&self) -> bool {
        self.current_placement().is_fully_replicated() && self.next_placement().is_fully_replicated()
    }

    /// Whether a change is under way that gives this shard other replicas.
    #[must_use]
    pub fn moves(&self, shard: &ShardId) -> bool {
        self.is_joint() && self.old_replicas(shard) != self.new_replicas(shard)
    }

    /// The shards that the current change moves. `None` unless only pins change, since otherwise the answer needs a list of all shards.
    #[must_use]
    pub fn moved_shards_if_known(&self) -> Option<Vec<&ShardId>> {
        let (current, next) = (self.current_placement(), self.next_placement());
        if current.voters != next.voters || current.replication_factor != next.replication_factor {
            return None;
        }
        let pinned_shards: BTreeSet<&ShardId> = current.pins.keys().chain(next.pins.keys()).collect();
        Some(pinned_shards.into_iter().filter(|shard| self.moves(shard)).collect())
    }

    /// Whether the new voters know everything that was chosen before the change. For every shard that moves, a majority of its new replicas
    /// must each have compared rows with a majority of its old ones. `has_compared` takes the slots of a new and an old voter.
    #[must_use]
    pub fn is_catch_up_complete(&self, has_compared: impl Fn(usize, usize) -> bool) -> bool {
        if let Some(moved) = self.moved_shards_if_known() {
            return moved.into_iter().all(|shard| self.is_catch_up_complete_for(shard, &has_compared));
        }
        // Any shard may move.
        self.next_placement().has_majority_of_every_shard(|new_voter| self.has_caught_up(new_voter, &has_compared))
    }

    fn is_catch_up_complete_for(&self, shard: &ShardId, has_compared: impl Fn(usize, usize) -> bool) -> bool {
        let old_majority = Quorums::majority_of(self.old_replicas(shard));
        let new_majority = Quorums::majority_of(self.new_replicas(shard));
        let has_caught_up = |new_voter: usize| old_majority.is_met(|old_voter| has_compared(new_voter, old_voter));
        new_majority.is_met(has_caught_up)
    }

    /// Whether a new voter has caught up: the old voters that it has compared rows with include a majority of every shard's old replicas.
    #[must_use]
    pub fn has_caught_up(&self, new_voter: usize, has_compared: impl Fn(usize, usize) -> bool) -> bool {
        self.current_placement().has_majority_of_every_shard(|old_voter| has_compared(new_voter, old_voter))
    }

    /// Whether this new voter has to replicate the shard, and did not before.
    #[must_use]
    pub fn gains(&self, slot: usize, shard: &ShardId) -> bool {
        self.new_replicas(shard).contains(&slot) && !self.old_replicas(shard).contains(&slot)
    }

    /// Whether this new voter may have to replicate some shard that it did not before.
    #[must_use]
    pub fn may_gain_shards(&self, slot: usize) -> bool {
        match self.moved_shards_if_known() {
            Some(moved) => self.is_joint() && moved.into_iter().any(|shard| self.gains(slot, shard)),
            // If every voter has every shard, only an added voter gains any. Otherwise any voter may.
            None if self.is_fully_replicated() => self.will_vote(slot) && !self.old_voters().contains(&slot),
            None => self.will_vote(slot),
        }
    }

    /// Describes the quorum that the reachable voters lack, as in "1 of 3 voters, 2 needed". A change needs one for the configuration, and
    /// one for each shard that it may move. `None` if they have all of those.
    #[must_use]
    pub fn quorum_shortfall(&self, is_reachable: impl Fn(usize) -> bool) -> Option<String> {
        let quorums = self.quorums();
        if !quorums.is_met(&is_reachable) {
            return Some(quorums.describe_voters(is_reachable));
        }
        match self.moved_shards_if_known() {
            Some(moved) => moved.into_iter().find_map(|shard| self.shortfall_on(shard, &is_reachable)),
            None => shortfall_on_any_shard(self.current_placement(), &is_reachable)
                .or_else(|| shortfall_on_any_shard(self.next_placement(), &is_reachable)),
        }
    }

    fn shortfall_on(&self, shard: &ShardId, is_reachable: impl Fn(usize) -> bool) -> Option<String> {
        let quorums = self.quorums_on(shard);
        (!quorums.is_met(&is_reachable)).then(|| quorums.describe_replicas(shard, &is_reachable))
    }
}

/// A message for people, if the unreachable voters could leave some shard without a majority of its replicas.
fn shortfall_on_any_shard(placement: &Placement, is_reachable: impl Fn(usize) -> bool) -> Option<String> {
    if placement.has_majority_of_every_shard(&is_reachable) {
        return None;
    }
    let reachable = placement.voters.iter().filter(|slot| is_reachable(**slot)).count();
    let (voters, replicas, tolerated) =
        (placement.voters.len(), placement.replicas_per_shard(), placement.tolerated_failures());
    Some(format!(
        "{reachable} of {voters} voters; with {replicas} replicas of each shard no more than {tolerated} may be away"
    ))
}

/// The replicas of one shard, and their quorums.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaSet {
    /// Which sets of them make a quorum.
    pub quorums: Quorums,
    /// All of them, by their slots.
    pub replicas: BTreeSet<usize>,
}

impl From<Quorums> for ReplicaSet {
    fn from(quorums: Quorums) -> Self {
        Self { replicas: quorums.replicas(), quorums }
    }
}

/// Looks up the `ReplicaSet` of any shard, as of one configuration. A proposer asks it whose votes a round needs.
#[derive(Debug, Clone)]
pub struct ReplicaLookup {
    all_voters: Arc<ReplicaSet>,
    /// `None` if every voter replicates every shard, so that `all_voters` is always the answer.
    partial_replication: Option<Arc<Membership>>,
    flushes: Arc<Flushes>,
}

impl ReplicaLookup {
    /// The lookup for this configuration.
    #[must_use]
    pub fn of(membership: &Membership) -> Self {
        let partial_replication = (!membership.is_fully_replicated()).then(|| Arc::new(membership.clone()));
        Self {
            all_voters: Arc::new(membership.quorums().into()),
            partial_replication,
            flushes: Arc::clone(&membership.flushes),
        }
    }

    /// The flushes of that configuration.
    pub fn flushes(&self) -> &Flushes {
        &self.flushes
    }

    /// The replicas of this shard.
    #[must_use]
    pub fn for_shard(&self, shard: &ShardId) -> Arc<ReplicaSet> {
        match &self.partial_replication {
            None => self.all_voters.clone(),
            Some(membership) => Arc::new(membership.quorums_on(shard).into()),
        }
    }

    /// A message for people: how far the reachable replicas are from a quorum on this shard, and which replicas are unreachable.
    pub fn describe_reachable(&self, shard: &ShardId, is_reachable: impl Fn(usize) -> bool) -> String {
        let replica_set = self.for_shard(shard);
        let description = replica_set.quorums.describe_replicas(shard, &is_reachable);
        let unreachable = replica_set.replicas.iter().copied().filter(|slot| !is_reachable(*slot)).collect();
        let unreachable_names =
            self.partial_replication.as_ref().map(|membership| membership.names_of(&unreachable)).unwrap_or_default();
        if unreachable_names.is_empty() {
            description
        } else {
            format!("{description}; away: {}", names(&unreachable_names))
        }
    }
}

impl From<Quorums> for ReplicaLookup {
    /// These quorums on every shard.
    fn from(quorums: Quorums) -> Self {
        Self { all_voters: Arc::new(quorums.into()), partial_replication: None, flushes: Arc::default() }
    }
}

#[cfg(test)]
mod tests;
