//! Tests of `Membership` and `Quorums`: slots, validation, majorities and homes.
//!
//! A *slot* is a member's number. A key's *home* is the replica with the highest `score`, a rendezvous hash of node, shard and key.
//! A *joint* quorum needs a majority of both the old and the new voters.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::membership::fixtures::{node, nodes};
use super::membership::{InvalidMembership, Membership, Quorums, VOTERS_MAX, majority};
use super::quorums::score;
use crate::types::{Key, NodeId, ShardId, Slot, StorageId};

fn slot(membership: &Membership, name: &str) -> Option<Slot> {
    membership.slot_of(&node(name), StorageId(1))
}

fn membership(names: &[&str]) -> Membership {
    Membership::epoch_one(nodes(names)).unwrap()
}

fn shard() -> ShardId {
    ShardId::parse("acme", "payments").unwrap()
}

#[test]
fn slots_follow_the_names_and_not_the_order_of_the_list() {
    let one = membership(&["c", "a", "b"]);
    assert_eq!(one, membership(&["a", "b", "c"]));
    assert_eq!(one.epoch(), 1);
    let slots: Vec<_> = ["a", "b", "c"].iter().map(|n| slot(&one, n).unwrap().number()).collect();
    assert_eq!(slots, [0, 1, 2]);
    assert_eq!(slot(&one, "d"), None);
    assert!(one.is_voter(2) && !one.is_voter(3));
}

#[test]
fn lists_that_make_no_configuration_are_refused() {
    assert_eq!(Membership::epoch_one(vec![]), Err(InvalidMembership::NoVoters));
    let twice = Membership::epoch_one(vec![node("b"), node("a"), node("b")]);
    assert_eq!(twice, Err(InvalidMembership::Twice("b".to_owned())));
    let many = (0..=VOTERS_MAX).map(|n| node(&format!("n{n}"))).collect();
    assert_eq!(Membership::epoch_one(many), Err(InvalidMembership::TooManyVoters(VOTERS_MAX + 1)));
}

#[test]
fn decoding_refuses_an_invalid_configuration() {
    let good = r#"{"epoch":1,"members":[{"node":"a","slot":0,"storage_id":null},{"node":"b","slot":1,"storage_id":null}],"now":{"voters":[0,1]},"next_slot":2}"#;
    assert_eq!(String::from_utf8(membership(&["b", "a"]).encode()).unwrap(), good);
    assert_eq!(Membership::decode(good.as_bytes()), Ok(membership(&["a", "b"])));
    // Each replacement makes the valid JSON invalid in one way, and decoding must refuse it.
    for (from, to) in [
        ("\"voters\":[0,1]", "\"voters\":[]"),
        ("\"voters\":[0,1]", "\"voters\":[0,2]"),
        ("\"next_slot\"", "\"next\":{\"voters\":[]},\"next_slot\""),
        ("\"voters\":[0,1]", "\"voters\":[0,1],\"replication_factor\":0"),
        ("\"voters\":[0,1]", "\"voters\":[0,1],\"pins\":[[{\"o\":\"a\",\"n\":\"b\"},[2]]]"),
        ("\"voters\":[0,1]", "\"voters\":[0,1],\"of_a_later_version\":1"),
        ("\"next_slot\"", "\"protocol_level\":999,\"next_slot\""),
        ("\"epoch\":1", "\"epoch\":0"),
        ("\"slot\":1", "\"slot\":0"),
        ("\"slot\":1", "\"slot\":4095"),
        ("\"b\"", "\"a\""),
    ] {
        assert!(Membership::decode(good.replace(from, to).as_bytes()).is_err(), "{to}");
    }
}

#[test]
fn the_score_never_changes() {
    // Nodes of different versions must pick the same home.
    assert_eq!(score(&node("a"), &shard(), "wf/payments/a/1"), 8_521_506_985_278_308_345);
}

#[test]
fn an_empty_set_has_no_quorum_and_a_joint_one_needs_both_majorities() {
    assert!(!Quorums::majority_of([]).is_met(|_| true));
    let joint = Quorums::majority_of(0..3).and(Quorums::majority_of([0, 1, 3, 4, 5]));
    assert!(joint.is_met(|replica| [0, 1, 3].contains(&replica)) && !joint.is_met(|replica| replica < 3));
    assert_eq!(joint.replicas(), (0..6).collect());
    assert_eq!(joint.describe_voters(|replica| replica < 3), "3 of 3 voters, 2 needed, and 2 of 5 voters, 3 needed");
}

#[test]
fn homes_are_spread_and_move_little() {
    let three = membership(&["a", "b", "c"]);
    let four = membership(&["a", "b", "c", "d"]);
    let mut homes = BTreeMap::<NodeId, usize>::new();
    let mut moved = 0;
    for n in 0..3_000 {
        let key = Key::parse(&format!("k{n}")).unwrap();
        let home = three.home(&shard(), &key, |_| true).unwrap();
        let later = four.home(&shard(), &key, |_| true).unwrap();
        assert!(later == home || later.node == node("d"), "a key may move only to the new node");
        assert_eq!(
            four.home(&shard(), &key, |member| member.node.as_str() != "d"),
            Some(home),
            "an ineligible node must not affect the home"
        );
        moved += usize::from(later != home);
        *homes.entry(home.node.clone()).or_default() += 1;
    }
    // Each of three nodes is home to about a third of the 3,000 keys. A fourth node takes over about a quarter.
    assert!(homes.len() == 3 && homes.values().all(|&count| (900..1_100).contains(&count)), "{homes:?}");
    assert!((650..850).contains(&moved), "{moved}");
}

proptest! {
    // In this test and the next, `first` and `second` are sets of voters, with bit n for voter n.
    #[test]
    fn any_two_quorums_intersect(size in 1_usize..=9, first in any::<u16>(), second in any::<u16>()) {
        let voters: Vec<_> = (0..size).map(|n| node(&format!("n{n}"))).collect();
        let quorum = majority(size);
        let pick = |bits: u16| -> BTreeSet<_> {
            voters.iter().enumerate().filter(|(n, _)| bits >> n & 1 == 1).map(|(_, v)| v.clone()).collect()
        };
        let (first, second) = (pick(first), pick(second));
        prop_assert!(quorum <= size);
        if first.len() >= quorum && second.len() >= quorum {
            prop_assert!(!first.is_disjoint(&second));
        }
        // It is the smallest such number: two sets with one voter fewer could be disjoint.
        prop_assert!(2 * (quorum - 1) <= size);
    }

    #[test]
    fn a_joint_quorum_intersects_every_old_and_every_new_quorum(
        old in prop::collection::btree_set(0_usize..6, 1..6),
        new in prop::collection::btree_set(0_usize..6, 1..6),
        first in 0_u8..64, second in 0_u8..64
    ) {
        let has = |bits: u8| move |replica: usize| bits >> replica & 1 == 1;
        let (old, new) = (Quorums::majority_of(old), Quorums::majority_of(new));
        let joint = old.clone().and(new.clone());
        prop_assert_eq!(joint.is_met(has(first)), old.is_met(has(first)) && new.is_met(has(first)));
        if joint.is_met(has(first)) && (old.is_met(has(second)) || new.is_met(has(second))) {
            prop_assert!(first & second != 0, "two quorums must share a voter");
        }
    }

    #[test]
    fn slots_are_unique(names in prop::collection::btree_set("[a-z][a-z0-9-]{0,8}", 1..40)) {
        let voters: Vec<_> = names.iter().map(|name| node(name)).collect();
        let membership = Membership::epoch_one(voters.clone()).unwrap();
        let slots: BTreeSet<_> = voters.iter().map(|v| membership.slot_of(v, StorageId(1)).unwrap()).collect();
        prop_assert_eq!(slots.len(), voters.len());
    }

    #[test]
    fn the_home_is_a_replica_whatever_the_list_s_order(
        names in prop::collection::btree_set("[a-z][a-z0-9-]{0,8}", 1..8), key in "[a-z/]{1,20}"
    ) {
        let mut voters: Vec<_> = names.iter().map(|name| node(name)).collect();
        let key = Key::parse(&key).unwrap();
        let membership = Membership::epoch_one(voters.clone()).unwrap();
        voters.reverse();
        let other = Membership::epoch_one(voters).unwrap();
        let home = membership.home(&shard(), &key, |_| true).unwrap();
        prop_assert_eq!(Some(home), other.home(&shard(), &key, |_| true));
        prop_assert!(membership.voters().any(|voter| voter == home));
    }
}
