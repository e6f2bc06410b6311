//! Tests of rounds that find bundles with more keys than one Prepare may have. They are scaled down: here no round may
//! *widen*, that is, add any key to its Prepare. Such a round has to yield to one that settles the blocking bundle.
//!
//! Helpers of `World`: `deliver(0, false)` delivers the first packet, without a duplicate. `deliver_among` delivers all that these nodes
//! send each other. `rest` runs without losses until no work is left. `is_tidy` is true if no node has an unsettled bundle.

use super::world::{Packet, Said};
use super::*;

impl World {
    /// Forbids widening on each node, until that node's next crash.
    pub(super) fn forbid_widening(&mut self) {
        for node in &mut self.nodes {
            node.proposer.transactions.width_max = Some(0);
        }
    }

    /// Leaves an unfinished bundle (the records of one transaction) on node `n` alone. It adds one to each of these keys.
    fn leave_bundle(&mut self, n: usize, names: &[&str]) {
        self.transact(n, adds_to(names), TEST_TIMEOUT);
        self.accept_alone_and_crash(n);
    }

    /// Makes node `n` alone accept the transaction that it has begun, and then restart. No proposer is left to ask for more votes.
    pub(super) fn accept_alone_and_crash(&mut self, n: usize) {
        let is_vote =
            |packet: &Packet| matches!(&packet.said, Said::Several(BundleMessage { body: BundleBody::Accept(_), .. }));
        while !self.network.is_empty() || self.nodes.iter().any(|node| !node.disk.is_idle()) {
            self.network.retain(|packet| packet.to == n || !is_vote(packet));
            self.deliver(0, false);
            (0..VOTERS).for_each(|n| self.sync(n));
        }
        self.crash(n);
    }
}

/// Regression: such a round backed off until its deadline, and kept its node from settling the bundle that blocked it.
#[test]
fn a_round_that_cannot_widen_has_the_bundle_settled_first() {
    let mut world = World::new(VOTERS, None);
    world.leave_bundle(2, &["a", "b"]);
    world.forbid_widening();
    world.nodes[1].proposer.set_reachable([1, 2].into());
    world.transact(1, adds_to(&["b", "c"]), TEST_TIMEOUT);
    for _ in 0..100 {
        world.deliver_among(&[1, 2]);
        world.tick(Duration::from_millis(10));
    }
    assert_eq!(world.answers.len(), 1);
    // Both transactions took effect, so "b", which they share, was incremented twice.
    let values = ["a", "b", "c"].map(|name| world.stored(1, &key(name)).row.unwrap().op);
    assert_eq!(values, ["1", "2", "1"].map(|value| Op::Put(value.into())));
}

/// The first round hears from the one replica that has the bundle. The round that it yields to hears from the other two, so the bundle
/// is discarded, and its keys end as tombstones.
#[test]
fn a_round_yields_once_to_clear_a_bundle_that_a_majority_never_saw() {
    let mut world = World::new(VOTERS, None);
    world.leave_bundle(2, &["a", "b"]);
    world.tick(Duration::from_secs(1));
    world.forbid_widening();
    let now = world.now(2);
    // Settle the bundle by way of key "a" alone. `true` means that the quorum must include node 2's own answer.
    world.nodes[2].proposer.settle_bundles(now, &world::shard(), vec![key("a")], true, now.monotonic + TEST_TIMEOUT);
    world.pump(2);
    world.rest();
    assert!(world.is_tidy());
    assert_eq!(world.stored(2, &key("b")).row.unwrap().op, Op::Del, "it never took effect");
}

/// Two overlapping bundles are each accepted by one replica, which never receives a Prepare of all that bundle's keys.
#[test]
fn rounds_do_not_yield_to_each_other_forever() {
    let mut world = World::new(VOTERS, None);
    world.leave_bundle(0, &["b", "c"]);
    world.tick(Duration::from_secs(1));
    world.transact(2, adds_to(&["a", "b"]), TEST_TIMEOUT);
    // Whether a packet arrives. For each `(node, key)` in `names`, that node gets no Prepare with that key. Only node 2 gets Accepts.
    let hears = |packet: &Packet, names: &[(usize, &str)]| match &packet.said {
        Said::Several(BundleMessage { body: BundleBody::Prepare { keys, .. }, .. }) => {
            !names.iter().any(|(to, name)| packet.to == *to && keys.contains(&key(name)))
        }
        Said::Several(BundleMessage { body: BundleBody::Accept(_), .. }) => packet.to == 2,
        _ => true,
    };
    // Delivers all that `hears` allows, with time standing still. Returns false if the messages do not end.
    let run_dry = |world: &mut World, unheard: &[(usize, &str)]| {
        (0..1_000).any(|_| {
            (0..VOTERS).for_each(|n| world.sync(n));
            world.network.retain(|packet| hears(packet, unheard));
            world.deliver(0, false);
            world.network.is_empty() && world.nodes.iter().all(|node| node.disk.is_idle())
        })
    };
    // Node 0's bundle stays hidden from node 2's round, so node 2 alone accepts a second one.
    assert!(run_dry(&mut world, &[(0, "b")]));
    world.crash(2);
    world.tick(Duration::from_secs(1));
    world.forbid_widening();
    world.transact(1, adds_to(&["b", "d"]), TEST_TIMEOUT);
    for _ in 0..20 {
        // The messages end only if some round backs off, instead of yielding again and again.
        assert!(run_dry(&mut world, &[(0, "d"), (2, "a"), (0, "c")]), "no round backs off");
        assert!(world.nodes[1].proposer.transactions.waiting.len() <= 1);
        world.tick(Duration::from_millis(10));
    }
    world.rest();
    assert_eq!(world.answers.len(), 1);
}

/// A later transaction overwrites "a", "b" and "c" of an unfinished bundle. Settling that bundle then needs only one of those keys, and
/// "d".
#[test]
fn a_superseded_bundle_is_settled_with_only_one_of_its_overwritten_keys() {
    let mut world = World::new(VOTERS, None);
    world.leave_bundle(2, &["a", "b", "c", "d"]);
    world.tick(Duration::from_secs(1));
    world.transact(0, adds_to(&["a", "b", "c"]), TEST_TIMEOUT);
    world.deliver_among(&[0, 1]);
    world.deliver_among(&[0, 1, 2]);
    // The keys to settle, for up to 9 unsettled bundles of any age.
    let stale = world.nodes[2].acceptor.stale_bundles(Duration::MAX, 9);
    assert_eq!(stale, [(world::shard(), vec![key("a"), key("d")])]);
    world.rest();
    assert!(world.is_tidy());
    assert_eq!(world.stored(2, &key("d")).row.unwrap().op, Op::Del, "it never took effect");
}

proptest! {
    #![proptest_config(cases(256))]

    // The randomized test of transfers between accounts (`Bank`). Widening is forbidden again after each event, as a crash allows it.
    #[test]
    #[ignore = "long"]
    fn transactions_are_atomic_if_rounds_yield(events in prop::collection::vec(event(VOTERS), 1..500)) {
        let mut bank = Bank::new(VOTERS, None);
        for event in &events {
            step(&mut bank, event);
            bank.world.forbid_widening();
        }
        heal_and_check(bank, VOTERS);
    }
}
