//! Tests of which voters replicate which shard, also while that changes.
//!
//! `cluster(n, factor)` is a configuration with `n` voters and this replication factor. The voters have the slots `0..n`, and the names in
//! `NAMES`. `begin` returns the *joint* configuration of a change, which has both the old and the new replicas, and `finish` the one after.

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
    assert!(!five.is_everywhere() && cluster(3, Some(3)).is_everywhere() && cluster(2, Some(5)).is_everywhere());
    assert_eq!(replicas(&cluster(2, Some(5)), &shard("x")), (0..2).collect());
    assert!(five.is_replica(&ShardId::system(), 4) && !five.is_replica(&ShardId::system(), 5));
}

#[test]
fn a_pinned_voter_comes_first_and_the_other_replicas_follow_by_hash() {
    let five = cluster(5, Some(3));
    let shard = shard("x");
    let before = replicas(&five, &shard);
    let other = (0..5).find(|slot| !before.contains(slot)).unwrap();
    let to = vec![node(NAMES[other])];
    let joint = five.begin(&VoterChange::Move { shard: shard.clone(), to: to.clone() }).unwrap().unwrap();
    assert!(joint.moves(&shard) && joint.moved_pins() == Some(vec![&shard]));
    let done = joint.finish().unwrap();
    let after = replicas(&done, &shard);
    let named: BTreeSet<_> = joint.replica_names(&shard).into_iter().collect();
    // During the change, both the old and the new replicas are named.
    assert_eq!(named, before.union(&after).map(|slot| node(NAMES[*slot])).collect());
    assert_eq!(done.replica_names(&shard).len(), 3);
    assert!(after.contains(&other) && after.len() == 3 && after.intersection(&before).count() == 2);
    // Repeating the pin changes nothing. An empty list removes it.
    assert_eq!(
        done.begin(&VoterChange::Move { shard: shard.clone(), to }),
        Ok(None),
        "the shard is pinned there already"
    );
    let back = done.begin(&VoterChange::Move { shard: shard.clone(), to: Vec::new() }).unwrap().unwrap();
    assert_eq!(replicas(&back.finish().unwrap(), &shard), before);
    // Removing the voter also removes the pin to it.
    let gone = done.begin(&VoterChange::Remove(node(NAMES[other]))).unwrap().unwrap().finish().unwrap();
    assert!(gone.placement().pins.is_empty());
}

/// Guards against an off-by-one in the limit, with which an operator could not pin all replicas of a shard.
#[test]
fn a_shard_is_pinned_to_as_many_as_it_has_replicas_and_no_more() {
    let five = cluster(5, Some(3));
    let begin = |count: usize| five.begin(&VoterChange::Move { shard: shard("x"), to: nodes(&NAMES[..count]) });
    assert_eq!(replicas(&begin(3).unwrap().unwrap().finish().unwrap(), &shard("x")), (0..3).collect());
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
    let old_slots = replicas(&five, &shard("x"));
    let to: Vec<usize> = (0..5).filter(|slot| !old_slots.contains(slot)).collect();
    let names = to.iter().map(|slot| node(NAMES[*slot])).collect();
    let joint = five.begin(&VoterChange::Move { shard: shard("x"), to: names }).unwrap().unwrap();
    assert!(!joint.is_everywhere() && joint.moved_pins() == Some(vec![&shard("x")]) && !joint.moves(&shard("y")));
    for slot in 0..5 {
        assert_eq!(five.is_replica(&shard("x"), slot), old_slots.contains(&slot));
        let (before, after) = (old_slots.contains(&slot), joint.new_replicas(&shard("x")).contains(&slot));
        assert_eq!(joint.is_replica(&shard("x"), slot), before || after);
    }
    let done = joint.finish().unwrap();
    let other = (0..5).find(|slot| !replicas(&done, &shard("y")).contains(slot)).unwrap();
    let again = VoterChange::Move { shard: shard("y"), to: vec![node(NAMES[other])] };
    // Pinning y afterwards moves only y, although x has a pin too.
    assert_eq!(done.begin(&again).unwrap().unwrap().moved_pins(), Some(vec![&shard("y")]), "x must not move");
    for slot in 0..6 {
        assert_eq!((joint.may_gain(slot), joint.gains(slot, &shard("x"))), (to.contains(&slot), to.contains(&slot)));
        assert!(!five.may_gain(slot) || five.will_vote(slot));
    }
    // If any shard may move, any voter may gain one.
    let joint = five.begin(&VoterChange::Factor(None)).unwrap().unwrap();
    assert!(!joint.is_everywhere() && (0..5).all(|slot| joint.may_gain(slot)) && !joint.may_gain(5));
}

#[test]
fn cannot_decide_says_which_quorum_a_change_would_lack() {
    let five = cluster(5, Some(3));
    let old_slots: Vec<usize> = replicas(&five, &shard("x")).into_iter().collect();
    let to: Vec<usize> = (0..5).filter(|slot| !old_slots.contains(slot)).collect();
    let names = to.iter().map(|slot| node(NAMES[*slot])).collect();
    let moving = five.begin(&VoterChange::Move { shard: shard("x"), to: names }).unwrap().unwrap();
    let new_factor = five.begin(&VoterChange::Factor(Some(4))).unwrap().unwrap();
    let shortfall = |joint: &Membership, away: &[usize]| joint.cannot_decide(|slot| !away.contains(&slot));
    assert_eq!((shortfall(&moving, &[]), shortfall(&new_factor, &[])), (None, None));
    assert_eq!((shortfall(&moving, &old_slots[..1]), shortfall(&new_factor, &old_slots[..1])), (None, None));
    let message = shortfall(&moving, &to).unwrap();
    assert!(message.contains("1 of 3 replicas of acme/x, 2 needed"), "{message}");
    let message = shortfall(&new_factor, &[0, 1]).unwrap();
    assert_eq!(message, "3 of 5 voters; with 3 replicas of each shard no more than 1 may be away");
    assert!(shortfall(&moving, &[0, 1, 2]).unwrap().contains("2 of 5 voters, 3 needed"));
    // Absent replicas are named if shards have different replicas.
    let electorate = Electorate::of(&five);
    let away = electorate.tell(&shard("x"), |slot| slot != old_slots[0]);
    assert_eq!(away, format!("2 of 3 replicas of acme/x, 2 needed; away: {}", NAMES[old_slots[0]]));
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

fn smallest_majority(replicas: BTreeSet<usize>) -> impl Iterator<Item = usize> {
    let count = majority(replicas.len());
    replicas.into_iter().take(count)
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
                    let quorum: BTreeSet<usize> = [one.old_replicas(&shard), one.new_replicas(&shard)].into_iter()
                        .flat_map(smallest_majority).collect();
                    prop_assert!(one.quorums_on(&shard).is_met(|slot| quorum.contains(&slot)));
                    prop_assert!(!other.quorums_on(&shard).is_met(|slot| !quorum.contains(&slot)));
                }
            }
            membership = next;
        }
    }

    /// If `is_scanned` holds, then on every shard a majority of the new replicas has compared rows with a majority of the old ones.
    #[test]
    fn a_complete_scan_covers_a_majority_of_every_shard(
        factor in prop::option::of(1_usize..5), new_factor in prop::option::of(1_usize..5), pairs in any::<u64>()
    ) {
        let Some(joint) = cluster(5, factor).begin(&VoterChange::Factor(new_factor)).unwrap() else { return Ok(()) };
        // The random bits of `pairs` say who has compared rows with whom. Either of two bits suffices, as otherwise the scan would
        // hardly ever be complete.
        let has_compared = |new: usize, old: usize| (pairs >> (new * 5 + old)) & 1 == 1 || (pairs >> (32 + old)) & 1 == 1;
        if joint.is_scanned(has_compared) {
            for n in 0..20 {
                let shard = shard(&format!("n{n}"));
                let old_majority = Quorums::majority_of(joint.old_replicas(&shard));
                let new_majority = Quorums::majority_of(joint.new_replicas(&shard));
                prop_assert!(new_majority.is_met(|new| old_majority.is_met(|old| has_compared(new, old))), "{}", shard);
            }
        }
    }
}
