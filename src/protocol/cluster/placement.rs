//! Which voters replicate which shard. Pure: no tokio, no I/O, no clocks, no randomness.
//!
//! By default all voters replicate every shard. With a replication factor R, a shard goes to the R voters that score highest in a
//! rendezvous hash of node and shard. An operator can *pin* a shard to voters, which then come first. Voters are given by their *slots*,
//! their numbers in the member list.
//!
//! Replicas vote on their shard's keys and hold all its rows, and a majority of *them* decides. For a shard that it does
//! not replicate, a voter acts like an observer: it proposes, and holds a copy only if its application uses one. The shard
//! of the cluster's own registers is replicated by every voter.
//!
//! While the voters change, the configuration is *joint*: it holds the old and the new placement. A change asks it these questions, in
//! order:
//!
//! | question | function | asked by |
//! | --- | --- | --- |
//! | Are too few voters there to finish? | `cannot_decide` | the node that drives the change, before it begins |
//! | Might this voter get any new shard? | `may_gain` | that node, to have it copy ahead; each voter as it installs the epoch |
//! | Does it get this shard? | `gains` | the voter that copies ahead |
//! | Does this shard get other replicas, and which? | `moves`, `old_replicas`, `new_replicas` | each new voter, as it compares rows |
//! | Has this new voter caught up with the old ones? | `is_level` | the driving node, to show progress |
//! | Have enough of them caught up to end the change? | `is_scanned` | the driving node |
//!
//! If only pins change, `moved_pins` names the shards that move. Otherwise the answers hold for any shard.
//!
//! To *copy ahead* is to fetch a shard's rows before becoming its replica. The *scan* is the new voters' comparison of rows with the old
//! ones. `Electorate`, at the end, tells a proposer which replicas decide on each shard.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::membership::{Membership, Quorums, names};
use super::quorums::score;
pub use super::quorums::{PINS_MAX, Placement};
use crate::types::{NodeId, ShardId};

impl Membership {
    /// The replicas of `shard` by this placement: those it is pinned to, then the best by rendezvous hash (see `score`).
    fn placed(&self, placement: &Placement, shard: &ShardId) -> BTreeSet<usize> {
        if placement.is_everywhere() || shard.is_system() {
            return placement.voters.clone();
        }
        let pinned = placement.pins.get(shard);
        let rank = |slot: &usize| {
            let is_pinned = pinned.is_some_and(|pinned| pinned.contains(slot));
            (is_pinned, self.member(*slot).map_or(0, |member| score(&member.node, shard, "")), *slot)
        };
        let mut voters: Vec<usize> = placement.voters.iter().copied().collect();
        voters.sort_by_cached_key(|slot| std::cmp::Reverse(rank(slot)));
        voters.into_iter().take(placement.copies()).collect()
    }

    /// The replicas of `shard` before the change that is under way. Without a change, these are its current replicas.
    #[must_use]
    pub fn old_replicas(&self, shard: &ShardId) -> BTreeSet<usize> {
        self.placed(self.placement(), shard)
    }

    /// The replicas of `shard` from now on, or once the change that is under way is done.
    #[must_use]
    pub fn new_replicas(&self, shard: &ShardId) -> BTreeSet<usize> {
        self.placed(self.next_placement(), shard)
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
        self.deciding(|placement| self.placed(placement, shard))
    }

    /// True for a member that has, or will have, a vote on the keys of `shard`.
    #[must_use]
    pub fn is_replica(&self, shard: &ShardId, slot: usize) -> bool {
        self.is_voter(slot)
            && ((self.is_everywhere() && !self.is_joint())
                || self.old_replicas(shard).contains(&slot)
                || self.new_replicas(shard).contains(&slot))
    }

    /// Whether every voter replicates every shard, both before and after a change that is under way.
    #[must_use]
    pub fn is_everywhere(&self) -> bool {
        self.placement().is_everywhere() && self.next_placement().is_everywhere()
    }

    /// Whether a change is under way that gives this shard other replicas.
    #[must_use]
    pub fn moves(&self, shard: &ShardId) -> bool {
        self.is_joint() && self.old_replicas(shard) != self.new_replicas(shard)
    }

    /// The shards that the current change moves. `None` unless only pins change, since otherwise the answer needs a list of all shards.
    #[must_use]
    pub fn moved_pins(&self) -> Option<Vec<&ShardId>> {
        let (now, next) = (self.placement(), self.next_placement());
        if now.voters != next.voters || now.replication_factor != next.replication_factor {
            return None;
        }
        let named: BTreeSet<&ShardId> = now.pins.keys().chain(next.pins.keys()).collect();
        Some(named.into_iter().filter(|shard| self.moves(shard)).collect())
    }

    /// Whether the new voters know everything that was chosen before the change, given which of them have compared rows with which old
    /// voters. For every shard that moves, a majority of its new replicas must have compared with a majority of its old ones.
    #[must_use]
    pub fn is_scanned(&self, has_compared: impl Fn(usize, usize) -> bool) -> bool {
        if let Some(moved) = self.moved_pins() {
            return moved.into_iter().all(|shard| {
                let (old, new) = (self.old_replicas(shard), self.new_replicas(shard));
                let old = Quorums::majority_of(old);
                Quorums::majority_of(new).is_met(|new| old.is_met(|old| has_compared(new, old)))
            });
        }
        // Any shard may move, so enough new voters to include a majority of every shard's replicas must have caught up.
        self.next_placement().is_enough(|new| self.is_level(new, &has_compared))
    }

    /// Whether a new voter is caught up: the old voters that it has compared rows with include a majority of every shard's old replicas.
    #[must_use]
    pub fn is_level(&self, new: usize, has_compared: impl Fn(usize, usize) -> bool) -> bool {
        self.placement().is_enough(|old| has_compared(new, old))
    }

    /// Whether this new voter has to replicate the shard, and did not before.
    #[must_use]
    pub fn gains(&self, slot: usize, shard: &ShardId) -> bool {
        self.new_replicas(shard).contains(&slot) && !self.old_replicas(shard).contains(&slot)
    }

    /// Whether this new voter may have to replicate some shard that it did not before.
    #[must_use]
    pub fn may_gain(&self, slot: usize) -> bool {
        match self.moved_pins() {
            Some(moved) => self.is_joint() && moved.into_iter().any(|shard| self.gains(slot, shard)),
            // If every voter has every shard, only an added voter gains any. Otherwise any voter may.
            None if self.is_everywhere() => self.will_vote(slot) && !self.old_voters().contains(&slot),
            None => self.will_vote(slot),
        }
    }

    /// Says what is missing if the reachable voters lack a quorum for the configuration, or for any shard that the change may move.
    /// `is_there` says whether the voter in a slot is reachable. `None` if the change can finish.
    #[must_use]
    pub fn cannot_decide(&self, is_there: impl Fn(usize) -> bool) -> Option<String> {
        let quorums = self.quorums();
        if !quorums.is_met(&is_there) {
            return Some(quorums.tell(is_there));
        }
        if let Some(moved) = self.moved_pins() {
            let on = moved.into_iter().map(|shard| (shard, self.quorums_on(shard)));
            let mut stuck = on.filter(|(_, quorums)| !quorums.is_met(&is_there));
            return stuck.next().map(|(shard, quorums)| quorums.tell_on(shard, &is_there));
        }
        [self.placement(), self.next_placement()].into_iter().find_map(|placement| {
            let there = placement.voters.iter().filter(|slot| is_there(**slot)).count();
            let (copies, all, spare) = (placement.copies(), placement.voters.len(), placement.spare());
            (!placement.is_enough(&is_there)).then(|| {
                format!(
                    "{there} of {all} voters; with {copies} replicas of each shard no more than {spare} may be away"
                )
            })
        })
    }
}

/// The voters that decide on the keys of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Electors {
    /// Which sets of them make a quorum.
    pub quorums: Quorums,
    /// All of them, by their slots.
    pub replicas: BTreeSet<usize>,
}

impl From<Quorums> for Electors {
    fn from(quorums: Quorums) -> Self {
        Self { replicas: quorums.replicas(), quorums }
    }
}

/// The voters that decide on each shard, as of one configuration.
#[derive(Debug, Clone)]
pub struct Electorate {
    /// Every voter.
    voters: Arc<Electors>,
    /// Set only if not every voter replicates every shard.
    placing: Option<Arc<Membership>>,
}

impl Electorate {
    /// The electorate of this configuration.
    #[must_use]
    pub fn of(membership: &Membership) -> Self {
        let placing = (!membership.is_everywhere()).then(|| Arc::new(membership.clone()));
        Self { voters: Arc::new(membership.quorums().into()), placing }
    }

    /// The voters that decide on this shard.
    #[must_use]
    pub fn on(&self, shard: &ShardId) -> Arc<Electors> {
        match &self.placing {
            None => self.voters.clone(),
            Some(membership) => Arc::new(membership.quorums_on(shard).into()),
        }
    }

    /// A message for people: how far the reachable replicas are from a quorum on this shard, and which replicas are unreachable.
    pub fn tell(&self, shard: &ShardId, is_there: impl Fn(usize) -> bool) -> String {
        let electors = self.on(shard);
        let told = electors.quorums.tell_on(shard, &is_there);
        let away = electors.replicas.iter().copied().filter(|slot| !is_there(*slot)).collect();
        let away = self.placing.as_ref().map(|membership| membership.names_of(&away)).unwrap_or_default();
        if away.is_empty() { told } else { format!("{told}; away: {}", names(&away)) }
    }
}

impl From<Quorums> for Electorate {
    /// These quorums on every shard.
    fn from(quorums: Quorums) -> Self {
        Self { voters: Arc::new(quorums.into()), placing: None }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::change::{Refused, VoterChange};
    use crate::cluster::membership::fixtures::{NAMES, cluster, node, nodes};
    use crate::cluster::quorums::majority;
    use crate::types::StorageId;

    fn shard(name: &str) -> ShardId {
        ShardId::parse("acme", name).unwrap()
    }

    #[test]
    fn shards_are_spread_over_the_voters_and_few_move_when_one_comes() {
        // `cluster(n, factor)` has `n` voters, in slots from 0, and this replication factor.
        let (four, five) = (cluster(4, Some(3)), cluster(5, Some(3)));
        let (mut held, mut moved) = ([0; 5], 0);
        for n in 0..2_000 {
            let shard = shard(&format!("n{n}"));
            let (before, after) = (four.old_replicas(&shard), five.old_replicas(&shard));
            assert_eq!((before.len(), after.len()), (3, 3));
            // A shard may move to the new voter, in slot 4, but never from one old voter to another.
            assert!(after.is_subset(&before.iter().copied().chain([4]).collect()), "moved between the old ones");
            moved += usize::from(before != after);
            after.into_iter().for_each(|slot| held[slot] += 1);
        }
        // Each voter, the new one included, holds about 3/5 of the 2,000 shards: 1,200.
        assert!(held.iter().all(|held| (1_100..1_300).contains(held)), "{held:?}");
        assert!((1_100..1_300).contains(&moved), "three in five: {moved}");
    }

    #[test]
    fn every_voter_replicates_the_cluster_s_own_shard_and_all_where_there_are_no_more_than_the_factor() {
        let five = cluster(5, Some(3));
        assert_eq!(five.old_replicas(&ShardId::system()), (0..5).collect());
        assert!(!five.is_everywhere() && cluster(3, Some(3)).is_everywhere() && cluster(2, Some(5)).is_everywhere());
        assert_eq!(cluster(2, Some(5)).old_replicas(&shard("x")), (0..2).collect());
        assert!(five.is_replica(&ShardId::system(), 4) && !five.is_replica(&ShardId::system(), 5));
    }

    #[test]
    fn a_pinned_shard_is_where_it_is_pinned_and_elsewhere_by_hash() {
        let five = cluster(5, Some(3));
        let shard = shard("x");
        let before = five.old_replicas(&shard);
        let other = (0..5).find(|slot| !before.contains(slot)).unwrap();
        let to = vec![node(NAMES[other])];
        let joint = five.begin(&VoterChange::Move { shard: shard.clone(), to: to.clone() }).unwrap().unwrap();
        assert!(joint.moves(&shard) && joint.moved_pins() == Some(vec![&shard]));
        let done = joint.finish().unwrap();
        let after = done.old_replicas(&shard);
        let told: BTreeSet<_> = joint.replica_names(&shard).into_iter().collect();
        // During the change, both the old and the new replicas are named.
        assert_eq!(told, before.union(&after).map(|slot| node(NAMES[*slot])).collect(), "those of before and of after");
        assert_eq!(done.replica_names(&shard).len(), 3);
        assert!(after.contains(&other) && after.len() == 3 && after.intersection(&before).count() == 2);
        // Repeating the pin changes nothing. An empty list removes it.
        assert_eq!(done.begin(&VoterChange::Move { shard: shard.clone(), to }), Ok(None), "it is there");
        let back = done.begin(&VoterChange::Move { shard: shard.clone(), to: Vec::new() }).unwrap().unwrap();
        assert_eq!(back.finish().unwrap().old_replicas(&shard), before);
        // Removing the voter also removes the pin to it.
        let gone = done.begin(&VoterChange::Remove(node(NAMES[other]))).unwrap().unwrap().finish().unwrap();
        assert!(gone.placement().pins.is_empty());
    }

    /// Guards against an off-by-one in the limit, with which an operator could not pin all replicas of a shard.
    #[test]
    fn a_shard_is_pinned_to_as_many_as_it_has_replicas_and_no_more() {
        let five = cluster(5, Some(3));
        let begin = |count: usize| five.begin(&VoterChange::Move { shard: shard("x"), to: nodes(&NAMES[..count]) });
        assert_eq!(begin(3).unwrap().unwrap().finish().unwrap().old_replicas(&shard("x")), (0..3).collect());
        assert_eq!(begin(4), Err(Refused::TooManyReplicas(4, 3)));
    }

    /// Checks `gains`, `may_gain`, `moves` and `is_replica` directly. Otherwise only tests of whole nodes would catch a bug in them.
    #[test]
    fn a_change_says_which_voters_gain_which_shards() {
        // Without a replication factor, only the added voter (d, in slot 3) gains shards. Slot 4 is unused.
        let three = cluster(3, None).register(&node("d"), StorageId(4)).unwrap().unwrap();
        let joint = three.begin(&VoterChange::Add(node("d"))).unwrap().unwrap();
        assert_eq!([0, 1, 2, 3, 4].map(|slot| joint.may_gain(slot)), [false, false, false, true, false]);
        assert_eq!([0, 1, 2, 3, 4].map(|slot| joint.gains(slot, &shard("x"))), [false, false, false, true, false]);
        assert!(joint.moves(&shard("x")) && !three.moves(&shard("x")) && !joint.finish().unwrap().moves(&shard("x")));
        assert_eq!([0, 1, 2, 3, 4].map(|slot| joint.is_replica(&shard("x"), slot)), [true, true, true, true, false]);
        assert_eq!([2, 3].map(|slot| three.is_replica(&shard("x"), slot)), [true, false]);
        // Pin x to the two voters that did not replicate it. Only those two gain a shard.
        let five = cluster(5, Some(3));
        let had = five.old_replicas(&shard("x"));
        let to: Vec<usize> = (0..5).filter(|slot| !had.contains(slot)).collect();
        let names = to.iter().map(|slot| node(NAMES[*slot])).collect();
        let joint = five.begin(&VoterChange::Move { shard: shard("x"), to: names }).unwrap().unwrap();
        assert!(!joint.is_everywhere() && joint.moved_pins() == Some(vec![&shard("x")]) && !joint.moves(&shard("y")));
        for slot in 0..5 {
            assert_eq!(five.is_replica(&shard("x"), slot), had.contains(&slot));
            let (before, after) = (had.contains(&slot), joint.new_replicas(&shard("x")).contains(&slot));
            assert_eq!(joint.is_replica(&shard("x"), slot), before || after);
        }
        let done = joint.finish().unwrap();
        let other = (0..5).find(|slot| !done.old_replicas(&shard("y")).contains(slot)).unwrap();
        let again = VoterChange::Move { shard: shard("y"), to: vec![node(NAMES[other])] };
        // Pinning y afterwards moves only y, although x has a pin too.
        assert_eq!(done.begin(&again).unwrap().unwrap().moved_pins(), Some(vec![&shard("y")]), "x stays");
        for slot in 0..6 {
            assert_eq!(
                (joint.may_gain(slot), joint.gains(slot, &shard("x"))),
                (to.contains(&slot), to.contains(&slot))
            );
            assert!(!five.may_gain(slot) || five.will_vote(slot));
        }
        // If any shard may move, any voter may gain one.
        let joint = five.begin(&VoterChange::Factor(None)).unwrap().unwrap();
        assert!(!joint.is_everywhere() && (0..5).all(|slot| joint.may_gain(slot)) && !joint.may_gain(5));
    }

    #[test]
    fn cannot_decide_says_which_quorum_a_change_would_lack() {
        let five = cluster(5, Some(3));
        let had: Vec<usize> = five.old_replicas(&shard("x")).into_iter().collect();
        let to: Vec<usize> = (0..5).filter(|slot| !had.contains(slot)).collect();
        let names = to.iter().map(|slot| node(NAMES[*slot])).collect();
        let moving = five.begin(&VoterChange::Move { shard: shard("x"), to: names }).unwrap().unwrap();
        let everywhere = five.begin(&VoterChange::Factor(Some(4))).unwrap().unwrap();
        let told = |joint: &Membership, away: &[usize]| joint.cannot_decide(|slot| !away.contains(&slot));
        assert_eq!((told(&moving, &[]), told(&everywhere, &[])), (None, None));
        assert_eq!((told(&moving, &had[..1]), told(&everywhere, &had[..1])), (None, None));
        let lacks = told(&moving, &to).unwrap();
        assert!(lacks.contains("1 of 3 replicas of acme/x, 2 needed"), "{lacks}");
        let lacks = told(&everywhere, &[0, 1]).unwrap();
        assert_eq!(lacks, "3 of 5 voters; with 3 replicas of each shard no more than 1 may be away");
        assert!(told(&moving, &[0, 1, 2]).unwrap().contains("2 of 5 voters, 3 needed"));
        // Absent replicas are named if shards have different replicas.
        let electorate = Electorate::of(&five);
        let away = electorate.tell(&shard("x"), |slot| slot != had[0]);
        assert_eq!(away, format!("2 of 3 replicas of acme/x, 2 needed; away: {}", NAMES[had[0]]));
        assert_eq!(electorate.tell(&shard("x"), |_| true), "3 of 3 replicas of acme/x, 2 needed");
    }

    #[test]
    fn a_scan_is_complete_only_if_few_enough_voters_are_missing() {
        let joint = cluster(5, Some(3)).begin(&VoterChange::Factor(Some(5))).unwrap().unwrap();
        // `is_scanned` asks whether a new voter has compared rows with an old one. With 3 replicas per shard, one old voter may be left
        // out, but not two. With 5 replicas afterwards, three new voters must have compared.
        let all_but = |olds: &'static [usize]| move |_, old| !olds.contains(&old);
        assert!(joint.is_scanned(all_but(&[3])) && !joint.is_scanned(all_but(&[3, 4])));
        assert!(joint.is_scanned(|new, _| new < 3) && !joint.is_scanned(|new, _| new < 2));
    }

    proptest! {
        /// For every change and every shard, the quorums of one epoch intersect those of the next.
        #[test]
        fn quorums_of_neighbouring_epochs_meet_on_every_shard(
            factor in prop::option::of(1_usize..5), steps in prop::collection::vec((0_u8..5, 0_usize..6), 1..40)
        ) {
            let mut membership = cluster(3, factor);
            for (kind, which) in steps {
                let name = node(NAMES[which]);
                let next = match kind {
                    0 => membership.register(&name, StorageId(which as u64 + 50)).unwrap(),
                    1 => membership.finish(),
                    2 => membership.begin(&VoterChange::Add(name)).ok().flatten(),
                    3 => membership.begin(&VoterChange::Move { shard: shard("x"), to: vec![name] }).ok().flatten(),
                    _ => membership.begin(&VoterChange::Remove(name)).ok().flatten(),
                };
                let Some(next) = next else { continue };
                prop_assert_eq!(Membership::decode(&next.encode()), Ok(next.clone()));
                prop_assert_eq!(next.quorums(), next.quorums_on(&ShardId::system()));
                for shard in [shard("x"), shard("y"), ShardId::system()] {
                    for (one, other) in [(&membership, &next), (&next, &membership)] {
                        // Take a minimal quorum of one epoch. The other epoch must have no quorum without its members.
                        let few: BTreeSet<usize> = [one.old_replicas(&shard), one.new_replicas(&shard)].into_iter()
                            .flat_map(|replicas| { let n = majority(replicas.len()); replicas.into_iter().take(n) }).collect();
                        prop_assert!(one.quorums_on(&shard).is_met(|slot| few.contains(&slot)));
                        prop_assert!(!other.quorums_on(&shard).is_met(|slot| !few.contains(&slot)));
                    }
                }
                membership = next;
            }
        }

        /// What `is_scanned` takes for enough is enough on every shard.
        #[test]
        fn a_complete_scan_covers_a_majority_of_every_shard(
            factor in prop::option::of(1_usize..5), later in prop::option::of(1_usize..5), pairs in any::<u64>()
        ) {
            let Some(joint) = cluster(5, factor).begin(&VoterChange::Factor(later)).unwrap() else { return Ok(()) };
            // The random bits of `pairs` say who has compared rows with whom. Either of two bits suffices, as otherwise the scan would
            // hardly ever be complete.
            let has = |new: usize, old: usize| (pairs >> (new * 5 + old)) & 1 == 1 || (pairs >> (32 + old)) & 1 == 1;
            if joint.is_scanned(has) {
                for n in 0..20 {
                    let shard = shard(&format!("n{n}"));
                    let old = Quorums::majority_of(joint.old_replicas(&shard));
                    let new = Quorums::majority_of(joint.new_replicas(&shard));
                    prop_assert!(new.is_met(|new| old.is_met(|old| has(new, old))), "{}", shard);
                }
            }
        }
    }
}
