//! Tests of rounds that would need more keys than one Prepare may have.
//!
//! A *bundle* is the records of one transaction. A round that finds an unfinished bundle on one of its keys must complete or discard it
//! first, and for that it needs promises on all keys of that bundle. So it *widens*: it prepares again, with those keys added. If that
//! would be too many keys, it *yields* instead: it goes back into its node's queue, and the node first runs a round on just the keys of
//! that bundle. These tests forbid all widening, so that a few keys are enough to make a round yield.
//!
//! `deliver_among` delivers all messages between the given nodes. `run_until_idle` runs all nodes without losses until no work is left.

use std::time::Duration;

use proptest::prelude::*;

use super::bank::Bank;
use super::messages::Packet;
use super::random::{apply, cases, event};
use super::world::{SETTLE_BATCH_MAX, VOTERS, World, key, shard};
use super::{TEST_TIMEOUT, adds_to};
use crate::replication::register::BundleBody;
use crate::store::update::Op;

impl World {
    /// Forbids widening on each node, until that node's next crash.
    pub(super) fn forbid_widening(&mut self) {
        for node in &mut self.nodes {
            node.proposer.transactions.keys_max_override = Some(0);
        }
    }

    /// Leaves a bundle that only node `n` has accepted, and that no proposer works on. It adds one to each of these keys.
    fn abandon_bundle_on(&mut self, n: usize, names: &[&str]) {
        self.transact(n, adds_to(names), TEST_TIMEOUT);
        self.accept_alone_and_crash(n);
    }

    /// Makes node `n` alone accept the transaction that it has begun, and then restart. No proposer is left to ask for more votes.
    pub(super) fn accept_alone_and_crash(&mut self, n: usize) {
        while !self.network.is_empty() || self.nodes.iter().any(|node| !node.disk.is_idle()) {
            self.network.retain(|packet| packet.to == n || !packet.is_bundle_accept());
            self.deliver_first();
            (0..VOTERS).for_each(|n| self.sync(n));
        }
        self.crash(n);
    }
}

/// Node 1's round on "b" and "c" finds node 2's bundle on "a" and "b", and yields so that it is completed.
/// Regression: such a round backed off until its deadline, and kept its node from settling the bundle that blocked it.
#[test]
fn a_round_that_cannot_widen_has_the_bundle_settled_first() {
    let mut world = World::three_voters();
    world.abandon_bundle_on(2, &["a", "b"]);
    world.forbid_widening();
    // Without node 0, every quorum of node 1 includes node 2, and so reports the bundle.
    world.nodes[1].proposer.set_reachable([1, 2].into());
    world.transact(1, adds_to(&["b", "c"]), TEST_TIMEOUT);
    for _ in 0..100 {
        world.deliver_among(&[1, 2]);
        world.tick(Duration::from_millis(10));
    }
    assert_eq!(world.answers.len(), 1, "node 1's transaction must be answered");
    // Both transactions took effect, so "b", which they share, was incremented twice.
    let values = ["a", "b", "c"].map(|name| world.stored(1, &key(name)).row.unwrap().op);
    assert_eq!(values, ["1", "2", "1"].map(|value| Op::Put(value.into())));
}

/// Node 2 starts a round on "a" alone, finds its own bundle on "a" and "b", and yields. The round on both keys gets its majority from nodes
/// 0 and 1, which never saw the bundle. So the bundle is discarded, and its keys, which had no value, are written as tombstones.
#[test]
fn a_round_yields_once_to_clear_a_bundle_that_a_majority_never_saw() {
    let mut world = World::three_voters();
    world.abandon_bundle_on(2, &["a", "b"]);
    world.tick(Duration::from_secs(1));
    world.forbid_widening();
    let now = world.now(2);
    let (has_intents_here, deadline) = (true, now.monotonic + TEST_TIMEOUT);
    world.nodes[2].proposer.settle_bundles(now, &shard(), vec![key("a")], has_intents_here, deadline);
    world.run_node(2);
    world.run_until_idle();
    assert!(world.all_bundles_settled());
    assert_eq!(world.stored(2, &key("b")).row.unwrap().op, Op::Del, "the discarded bundle must leave a tombstone");
}

/// Delivers messages with time standing still, until none is left. Returns false if they do not end. Each `(node, key)` in `lost_prepares`
/// loses the Prepares to that node that include that key. Accepts reach only node 2, so no bundle is chosen.
fn deliver_until_quiet(world: &mut World, lost_prepares: &[(usize, &str)]) -> bool {
    let arrives = |packet: &Packet| match packet.bundle_body() {
        Some(BundleBody::Prepare { keys, .. }) => {
            !lost_prepares.iter().any(|(node, name)| packet.to == *node && keys.contains(&key(name)))
        }
        Some(BundleBody::Accept(_)) => packet.to == 2,
        _ => true,
    };
    for _ in 0..1_000 {
        (0..VOTERS).for_each(|n| world.sync(n));
        world.network.retain(arrives);
        world.deliver_first();
        if world.network.is_empty() && world.nodes.iter().all(|node| node.disk.is_idle()) {
            return true;
        }
    }
    false
}

/// Node 0 alone has a bundle on "b" and "c", and node 2 alone one on "a" and "b". A round that is to settle either bundle misses the node
/// that has it, so it may find the other bundle instead. If it always yielded, the two rounds would start each other without end.
#[test]
fn rounds_do_not_yield_to_each_other_forever() {
    let mut world = World::three_voters();
    world.abandon_bundle_on(0, &["b", "c"]);
    world.tick(Duration::from_secs(1));
    // Node 2's Prepare misses node 0, so its round does not see the first bundle.
    world.transact(2, adds_to(&["a", "b"]), TEST_TIMEOUT);
    assert!(deliver_until_quiet(&mut world, &[(0, "b")]));
    world.crash(2);
    world.tick(Duration::from_secs(1));
    world.forbid_widening();
    world.transact(1, adds_to(&["b", "d"]), TEST_TIMEOUT);
    let lost_prepares = [
        (0, "d"), // The client's round on "b" and "d" misses node 0, and finds node 2's bundle.
        (2, "a"), // A round on "a" and "b" misses node 2, and finds node 0's bundle.
        (0, "c"), // A round on "b" and "c" misses node 0, and finds node 2's bundle again.
    ];
    for _ in 0..20 {
        assert!(deliver_until_quiet(&mut world, &lost_prepares), "some round must back off instead of yielding");
        assert!(world.nodes[1].proposer.transactions.waiting.len() <= 1, "at most one round may wait in the queue");
        world.tick(Duration::from_millis(10));
    }
    world.run_until_idle();
    assert_eq!(world.answers.len(), 1, "node 1's transaction must be answered");
}

/// A later transaction overwrites "a", "b" and "c" of an unfinished bundle, whose intent remains on "d". The round that settles it needs
/// "d", and any one overwritten key, which proves that the bundle is superseded and must not be completed.
#[test]
fn a_superseded_bundle_is_settled_with_only_one_of_its_overwritten_keys() {
    let mut world = World::three_voters();
    world.abandon_bundle_on(2, &["a", "b", "c", "d"]);
    world.tick(Duration::from_secs(1));
    world.transact(0, adds_to(&["a", "b", "c"]), TEST_TIMEOUT);
    world.deliver_among(&[0, 1]);
    world.deliver_among(&[0, 1, 2]);
    let of_any_age = Duration::MAX;
    let keys_to_settle = world.nodes[2].acceptor.stale_bundles(of_any_age, SETTLE_BATCH_MAX);
    assert_eq!(keys_to_settle, [(shard(), vec![key("a"), key("d")])]);
    world.run_until_idle();
    assert!(world.all_bundles_settled());
    assert_eq!(world.stored(2, &key("d")).row.unwrap().op, Op::Del, "the discarded bundle must leave a tombstone");
}

proptest! {
    #![proptest_config(cases(256))]

    // The randomized test of transfers between accounts (`Bank`). Widening is forbidden again after each event, as a crash allows it.
    #[test]
    #[ignore = "long"]
    fn transactions_are_atomic_if_rounds_yield(events in prop::collection::vec(event(VOTERS), 1..500)) {
        let mut bank = Bank::new(VOTERS, None);
        for event in &events {
            apply(&mut bank, event);
            bank.world.forbid_widening();
        }
        bank.heal_and_check();
    }
}
