//! Tests of which voters replicate which shard, also while that changes.
//!
//! - `cluster(n, factor)` is a configuration with `n` voters and this replication factor. The voters have the slots `0..n`, and the names
//!   in `NAMES`.
//! - `begin` returns the *joint* configuration of a change, which has both the old and the new replicas. `finish` returns the one after.
//! - `VoterChange::Move` *pins* a shard to some voters, which then come first among its replicas.
//! - A voter *gains* a shard if it is a replica after the change, and was none before.
//! - A new voter *catches up* by comparing its rows with old voters.

use proptest::prelude::*;

use super::*;
use crate::cluster::change::{Refused, VoterChange};
use crate::cluster::membership::fixtures::{NAMES, cluster, node, nodes};
use crate::cluster::quorums::majority;
use crate::types::StorageId;

fn shard(name: &str) -> ShardId {
    ShardId::parse("acme", name).unwrap()
}

/// The shard's replicas in a configuration without a change under way.
fn replicas(membership: &Membership, shard: &ShardId) -> BTreeSet<usize> {
    membership.old_replicas(shard)
}

/// The joint configuration that begins a change, which must be allowed and must change something.
fn begin(membership: &Membership, change: &VoterChange) -> Membership {
    membership.begin(change).unwrap().unwrap()
}

/// The change that pins a shard to the voters with these slots.
fn pin(shard: &ShardId, slots: &[usize]) -> VoterChange {
    VoterChange::Move { shard: shard.clone(), to: slots.iter().map(|slot| node(NAMES[*slot])).collect() }
}

/// The slots of the voters that do not replicate the shard.
fn non_replicas(membership: &Membership, shard: &ShardId) -> Vec<usize> {
    membership.old_voters().difference(&replicas(membership, shard)).copied().collect()
}

#[test]
fn shards_are_spread_over_the_voters_and_few_move_when_one_comes() {
    let (four, five) = (cluster(4, Some(3)), cluster(5, Some(3)));
    let (mut held, mut moved) = ([0; 5], 0);
    for n in 0..2_000 {
        let shard = shard(&format!("n{n}"));
        let (before, after) = (replicas(&four, &shard), replicas(&five, &shard));
        assert_eq!((before.len(), after.len()), (3, 3));
        // A shard may move to the new voter, in slot 4, but never from one old voter to another.
        assert!(after.is_subset(&before.iter().copied().chain([4]).collect()), "no shard may move between old voters");
        moved += usize::from(before != after);
        after.into_iter().for_each(|slot| held[slot] += 1);
    }
    // Each voter, the new one included, holds about 3/5 of the 2,000 shards: 1,200.
    assert!(held.iter().all(|held| (1_100..1_300).contains(held)), "{held:?}");
    assert!((1_100..1_300).contains(&moved), "about 3/5 of the shards must move, not {moved}");
}

#[test]
fn all_voters_replicate_the_system_shard_and_every_shard_of_a_small_cluster() {
    let five = cluster(5, Some(3));
    assert_eq!(replicas(&five, &ShardId::system()), (0..5).collect());
    assert!(
        !five.is_fully_replicated()
            && cluster(3, Some(3)).is_fully_replicated()
            && cluster(2, Some(5)).is_fully_replicated()
    );
    assert_eq!(replicas(&cluster(2, Some(5)), &shard("x")), (0..2).collect());
    assert!(five.is_replica(&ShardId::system(), 4) && !five.is_replica(&ShardId::system(), 5));
}

#[test]
fn a_pinned_voter_comes_first_and_the_other_replicas_follow_by_hash() {
    let (five, x) = (cluster(5, Some(3)), shard("x"));
    let before = replicas(&five, &x);
    let pinned_slot = non_replicas(&five, &x)[0];
    let joint = begin(&five, &pin(&x, &[pinned_slot]));
    assert!(joint.moves(&x) && joint.moved_shards_if_known() == Some(vec![&x]));
    let pinned = joint.finish().unwrap();
    let after = replicas(&pinned, &x);
    // During the change, both the old and the new replicas are named.
    let names_during_change: BTreeSet<_> = joint.replica_names(&x).into_iter().collect();
    assert_eq!(names_during_change, before.union(&after).map(|slot| node(NAMES[*slot])).collect());
    assert_eq!(pinned.replica_names(&x).len(), 3);
    assert!(after.contains(&pinned_slot) && after.len() == 3 && after.intersection(&before).count() == 2);
    assert_eq!(pinned.begin(&pin(&x, &[pinned_slot])), Ok(None), "repeating the pin must change nothing");
    let unpinned = begin(&pinned, &pin(&x, &[])).finish().unwrap();
    assert_eq!(replicas(&unpinned, &x), before, "an empty list must remove the pin");
    let without_voter = begin(&pinned, &VoterChange::Remove(node(NAMES[pinned_slot]))).finish().unwrap();
    assert!(without_voter.current_placement().pins.is_empty(), "removing the voter must remove the pin to it");
}

/// Guards against an off-by-one in the limit, with which an operator could not pin all replicas of a shard.
#[test]
fn a_shard_is_pinned_to_as_many_as_it_has_replicas_and_no_more() {
    let five = cluster(5, Some(3));
    let pin_to_first = |count: usize| five.begin(&VoterChange::Move { shard: shard("x"), to: nodes(&NAMES[..count]) });
    assert_eq!(replicas(&pin_to_first(3).unwrap().unwrap().finish().unwrap(), &shard("x")), (0..3).collect());
    assert_eq!(pin_to_first(4), Err(Refused::TooManyReplicas(4, 3)));
}

#[test]
fn without_a_replication_factor_only_an_added_voter_gains_shards() {
    // The added voter is d, in slot 3. Slot 4 is unused.
    let (slots, x) = ([0, 1, 2, 3, 4], shard("x"));
    let three = cluster(3, None).register(&node("d"), StorageId(4)).unwrap().unwrap();
    let joint = begin(&three, &VoterChange::Add(node("d")));
    assert_eq!(slots.map(|slot| joint.may_gain_shards(slot)), [false, false, false, true, false]);
    assert_eq!(slots.map(|slot| joint.gains(slot, &x)), [false, false, false, true, false]);
    assert!(joint.moves(&x) && !three.moves(&x) && !joint.finish().unwrap().moves(&x));
    assert_eq!(slots.map(|slot| joint.is_replica(&x, slot)), [true, true, true, true, false]);
    assert_eq!([2, 3].map(|slot| three.is_replica(&x, slot)), [true, false]);
}

#[test]
fn only_the_voters_that_a_shard_is_newly_pinned_to_gain_it() {
    let (five, x) = (cluster(5, Some(3)), shard("x"));
    let (old_slots, pinned_slots) = (replicas(&five, &x), non_replicas(&five, &x));
    let joint = begin(&five, &pin(&x, &pinned_slots));
    assert!(
        !joint.is_fully_replicated() && joint.moved_shards_if_known() == Some(vec![&x]) && !joint.moves(&shard("y"))
    );
    // Slot 5 is unused.
    for slot in 0..6 {
        let (is_old, is_new) = (old_slots.contains(&slot), joint.new_replicas(&x).contains(&slot));
        assert_eq!(five.is_replica(&x, slot), is_old);
        assert_eq!(joint.is_replica(&x, slot), is_old || is_new);
        let is_pinned = pinned_slots.contains(&slot);
        assert_eq!((joint.may_gain_shards(slot), joint.gains(slot, &x)), (is_pinned, is_pinned));
        assert!(!five.may_gain_shards(slot) || five.will_vote(slot), "only a voter may gain a shard");
    }
}

#[test]
fn a_second_pin_moves_only_its_own_shard() {
    let (five, x, y) = (cluster(5, Some(3)), shard("x"), shard("y"));
    let x_pinned = begin(&five, &pin(&x, &non_replicas(&five, &x))).finish().unwrap();
    let pinning_y = begin(&x_pinned, &pin(&y, &non_replicas(&x_pinned, &y)[..1]));
    assert_eq!(pinning_y.moved_shards_if_known(), Some(vec![&y]), "x must not move");
}

#[test]
fn any_voter_may_gain_shards_if_the_replication_factor_changes() {
    let joint = begin(&cluster(5, Some(3)), &VoterChange::Factor(None));
    assert!(
        !joint.is_fully_replicated() && (0..5).all(|slot| joint.may_gain_shards(slot)) && !joint.may_gain_shards(5)
    );
}

#[test]
fn the_shortfall_says_which_quorum_a_change_would_lack() {
    let (five, x) = (cluster(5, Some(3)), shard("x"));
    let (one_old_replica, pinned_slots) = ([*replicas(&five, &x).first().unwrap()], non_replicas(&five, &x));
    let pinning = begin(&five, &pin(&x, &pinned_slots));
    let new_factor = begin(&five, &VoterChange::Factor(Some(4)));
    let shortfall_without =
        |joint: &Membership, unreachable: &[usize]| joint.quorum_shortfall(|slot| !unreachable.contains(&slot));
    for joint in [&pinning, &new_factor] {
        assert_eq!(shortfall_without(joint, &[]), None);
        assert_eq!(shortfall_without(joint, &one_old_replica), None);
    }
    let message = shortfall_without(&pinning, &pinned_slots).unwrap();
    assert!(message.contains("1 of 3 replicas of acme/x, 2 needed"), "{message}");
    let message = shortfall_without(&new_factor, &[0, 1]).unwrap();
    assert_eq!(message, "3 of 5 voters; with 3 replicas of each shard no more than 1 may be away");
    assert!(shortfall_without(&pinning, &[0, 1, 2]).unwrap().contains("2 of 5 voters, 3 needed"));
}

#[test]
fn unreachable_replicas_are_named_if_shards_have_different_replicas() {
    let (five, x) = (cluster(5, Some(3)), shard("x"));
    let (lookup, unreachable) = (ReplicaLookup::of(&five), *replicas(&five, &x).first().unwrap());
    let message = lookup.describe_reachable(&x, |slot| slot != unreachable);
    assert_eq!(message, format!("2 of 3 replicas of acme/x, 2 needed; away: {}", NAMES[unreachable]));
    assert_eq!(lookup.describe_reachable(&x, |_| true), "3 of 3 replicas of acme/x, 2 needed");
}

#[test]
fn catch_up_is_complete_only_if_few_enough_voters_are_left_out() {
    // The change goes from 3 to 5 replicas per shard. Each closure says whether a new voter has compared its rows with an old one.
    let joint = begin(&cluster(5, Some(3)), &VoterChange::Factor(Some(5)));
    assert!(joint.is_catch_up_complete(|_new, old| old != 3), "one old voter may be left out");
    assert!(!joint.is_catch_up_complete(|_new, old| old != 3 && old != 4), "two old voters may be a shard's majority");
    assert!(joint.is_catch_up_complete(|new, _old| new < 3), "three of five new voters are enough");
    assert!(!joint.is_catch_up_complete(|new, _old| new < 2), "two of five new voters are too few");
}

/// A step from one configuration to the next. All but `Finish` concern one node.
#[derive(Debug, Clone, Copy)]
enum MembershipStep {
    Register,
    Finish,
    Add,
    PinShardX,
    Remove,
}

/// A step, and its node's index in `NAMES`.
fn any_step() -> impl Strategy<Value = (MembershipStep, usize)> {
    use MembershipStep::*;
    (prop::sample::select(vec![Register, Finish, Add, PinShardX, Remove]), 0..NAMES.len())
}

fn smallest_majority(replicas: BTreeSet<usize>) -> impl Iterator<Item = usize> {
    let count = majority(replicas.len());
    replicas.into_iter().take(count)
}

proptest! {
    /// For every change and every shard, the quorums of one epoch intersect those of the next.
    #[test]
    fn quorums_of_neighbouring_epochs_meet_on_every_shard(
        factor in prop::option::of(1_usize..5), steps in prop::collection::vec(any_step(), 1..40)
    ) {
        let mut membership = cluster(3, factor);
        for (step, index) in steps {
            let name = node(NAMES[index]);
            let next = match step {
                MembershipStep::Register => membership.register(&name, StorageId(index as u64 + 50)).unwrap(),
                MembershipStep::Finish => membership.finish(),
                MembershipStep::Add => membership.begin(&VoterChange::Add(name)).ok().flatten(),
                MembershipStep::PinShardX => membership.begin(&pin(&shard("x"), &[index])).ok().flatten(),
                MembershipStep::Remove => membership.begin(&VoterChange::Remove(name)).ok().flatten(),
            };
            let Some(next) = next else { continue };
            prop_assert_eq!(Membership::decode(&next.encode()), Ok(next.clone()));
            prop_assert_eq!(next.quorums(), next.quorums_on(&ShardId::system()));
            for shard in [shard("x"), shard("y"), ShardId::system()] {
                for (one, other) in [(&membership, &next), (&next, &membership)] {
                    // Take a minimal quorum of one epoch. The other epoch must have no quorum without its members.
                    let quorum: BTreeSet<usize> = [one.old_replicas(&shard), one.new_replicas(&shard)].into_iter()
                        .flat_map(smallest_majority).collect();
                    prop_assert!(one.quorums_on(&shard).is_met(|slot| quorum.contains(&slot)));
                    prop_assert!(!other.quorums_on(&shard).is_met(|slot| !quorum.contains(&slot)));
                }
            }
            membership = next;
        }
    }

    /// If catch-up is complete, then on every shard a majority of the new replicas has compared rows with a majority of the old ones.
    #[test]
    fn a_complete_catch_up_covers_a_majority_of_every_shard(
        factor in prop::option::of(1_usize..5), new_factor in prop::option::of(1_usize..5), random_bits in any::<u64>()
    ) {
        let Some(joint) = cluster(5, factor).begin(&VoterChange::Factor(new_factor)).unwrap() else { return Ok(()) };
        // The low 25 bits say for each pair of voters whether it has compared rows. Alone, they would hardly ever complete the catch-up.
        // So the bits from 32 on each say that all new voters have compared with one old voter.
        let is_set = |bit: usize| (random_bits >> bit) & 1 == 1;
        let has_compared = |new: usize, old: usize| is_set(new * 5 + old) || is_set(32 + old);
        if joint.is_catch_up_complete(has_compared) {
            for n in 0..20 {
                let shard = shard(&format!("n{n}"));
                let old_majority = Quorums::majority_of(joint.old_replicas(&shard));
                let new_majority = Quorums::majority_of(joint.new_replicas(&shard));
                prop_assert!(new_majority.is_met(|new| old_majority.is_met(|old| has_compared(new, old))), "{}", shard);
            }
        }
    }
}
