//! Transactions beside a flush (rule 31 of docs/protocol.md). `model/flush.rs` tries every order of events, but on one key.

use std::collections::BTreeSet;

use super::world::{Answer, MILLI_NANOS, VOTERS, World, key, shard};
use super::{TEST_TIMEOUT, adds_to};
use crate::cluster::membership::Membership;
use crate::cluster::membership::fixtures::cluster;
use crate::cluster::placement::ReplicaLookup;
use crate::replication::register::OnConflict;
use crate::replication::register::tests::counter_value;
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition, Op, Update};

const KEYS: [&str; 2] = ["x", "y"];
/// More syncs and deliveries than a transaction takes.
const STEPS_MAX: usize = 24;

impl World {
    /// Both keys hold 1.
    fn with_counters() -> Self {
        let mut world = Self::three_voters();
        world.transact(0, adds_to(&KEYS), TEST_TIMEOUT);
        world.run_until_idle();
        world.answers.clear();
        world
    }

    fn install_flushes(&mut self, n: usize, configuration: &Membership) {
        let (now, node) = (self.now(n), &mut self.nodes[n]);
        node.voters.epoch = u8::try_from(configuration.epoch()).unwrap();
        self.voter_change.voters = node.voters;
        node.acceptor.refuse_flushed_ballots(configuration.flushes());
        node.proposer.set_electorate(now, ReplicaLookup::of(configuration));
        node.proposer.on_tick(now);
        self.inherit_open_votes(n);
        self.run_node(n);
    }

    /// Flushes the shard with this `majority` alone, and calls `meanwhile` between the steps. Returns the last configuration.
    fn flush_with(&mut self, majority: [usize; 2], meanwhile: impl Fn(&mut Self)) -> Membership {
        let pending = cluster(VOTERS, None).begin_flush(&shard()).unwrap();
        let report = |n: usize| {
            self.install_flushes(n, &pending);
            let highest = self.nodes[n].acceptor.highest_ballot(self.now(n));
            meanwhile(self);
            (n, highest)
        };
        let highest = majority.map(report).into();
        let in_force = pending.finish_flush(&shard(), pending.epoch(), &highest, TEST_TIMEOUT).unwrap();
        for n in majority {
            self.install_flushes(n, &in_force);
            meanwhile(self);
        }
        in_force
    }

    /// Tells all nodes of the flush, and lets them finish their work.
    fn spread_flush(&mut self, in_force: &Membership) {
        for n in 0..VOTERS {
            if u64::from(self.nodes[n].voters.epoch) < in_force.epoch() {
                self.install_flushes(n, in_force);
            }
        }
        self.run_until_idle();
    }

    fn sync_and_deliver_one(&mut self) {
        (0..VOTERS).for_each(|n| self.sync(n));
        self.deliver_first();
    }

    /// What the transaction's client was told that each key had held, with 0 for none.
    fn take_values_found(&mut self) -> Option<Vec<i64>> {
        let (_, Answer::Transaction(outcome)) = self.answers.pop()? else { panic!("no transaction was answered") };
        assert!(self.answers.is_empty(), "a transaction is answered once");
        Some(outcome.outcomes.iter().map(|outcome| counter_value(outcome.before.as_ref())).collect())
    }

    /// The keys' values by quorum reads, with 0 for none.
    fn read_counters(&mut self) -> [i64; 2] {
        KEYS.map(|name| {
            self.propose(1, &key(name), Update::read(), TEST_TIMEOUT);
            self.run_until_idle();
            let Some((_, Answer::Update(outcome))) = self.answers.pop() else { panic!("{name} was not read") };
            counter_value(outcome.after.as_ref())
        })
    }
}

/// The worlds with counters in which a transaction begins: by Prepare or conditional Accept, and with each order of the clocks.
fn first_worlds() -> impl Iterator<Item = World> {
    let variants = [false, true].into_iter().flat_map(|flag| [-1, 0, 1].map(|skew| (flag, skew)));
    variants.map(|(has_conditional_accepts, skew)| {
        let on_conflict = if has_conditional_accepts { OnConflict::ReturnToCaller } else { OnConflict::Retry };
        let mut world = World { has_conditional_accepts, on_conflict, ..World::with_counters() };
        world.clock_skew = skew * MILLI_NANOS;
        world.now.wall += 10 * MILLI_NANOS;
        world
    })
}

#[test]
fn a_transaction_in_flight_is_all_deleted_or_all_kept() {
    let (mut endings, mut runs) = (BTreeSet::new(), 0);
    let mut check = |mut world: World, majority, steps_meanwhile: usize, crashes: bool| {
        if crashes {
            world.crash(0);
        }
        let in_force =
            world.flush_with(majority, |world| (0..steps_meanwhile).for_each(|_| world.sync_and_deliver_one()));
        world.spread_flush(&in_force);
        let (found, left) = (world.take_values_found(), world.read_counters());
        // It came before the flush, or after it. A crash or a rejection leaves nothing: only its proposer evaluates it again.
        let expected = if found == Some(vec![0, 0]) { [1, 1] } else { [0, 0] };
        assert_eq!(left, expected, "it found {found:?}; flushed by {majority:?}, {steps_meanwhile} steps, {crashes}");
        for (n, name) in (0..VOTERS).flat_map(|n| KEYS.map(|name| (n, name))) {
            // Such a row could outlast the GC floor for which the flush is forgotten.
            let flush = in_force.flushes().version_for(&shard(), &key(name));
            let row = world.stored(n, &key(name)).row.unwrap();
            assert!(row.op == Op::Del || row.upd > flush || row.ballot <= flush, "a flushed value has a new ballot");
        }
        assert!(found.is_some() || crashes || !world.rejected_busy.is_empty(), "the client must get an answer");
        endings.insert(found);
        runs += 1;
    };
    for mut world in first_worlds() {
        world.transact(0, adds_to(&KEYS), TEST_TIMEOUT);
        for _ in 0..STEPS_MAX {
            for majority in [[0, 1], [1, 0], [0, 2], [2, 0], [1, 2], [2, 1]] {
                for steps_meanwhile in [0, 1, 3, STEPS_MAX] {
                    check(world.clone(), majority, steps_meanwhile, false);
                    check(world.clone(), majority, steps_meanwhile, true);
                }
            }
            world.sync_and_deliver_one();
        }
        assert!(!world.answers.is_empty(), "the last flush must follow the transaction");
    }
    println!("| a transaction beside a flush | {runs} runs |");
    assert_eq!(endings, BTreeSet::from([None, Some(vec![0, 0]), Some(vec![1, 1])]));
}

#[test]
fn a_transaction_after_the_answer_is_kept_although_its_node_lags() {
    for (mut world, steps) in first_worlds().flat_map(|world| (0..STEPS_MAX).map(move |steps| (world.clone(), steps))) {
        let in_force = world.flush_with([1, 2], |_| {});
        world.transact(0, adds_to(&KEYS), TEST_TIMEOUT);
        (0..steps).for_each(|_| world.sync_and_deliver_one());
        world.spread_flush(&in_force);
        match world.take_values_found() {
            Some(found) => assert_eq!((found, world.read_counters()), (vec![0, 0], [1, 1])),
            None => assert_eq!((world.rejected_busy.len(), world.read_counters()), (1, [0, 0])),
        }
    }
}

#[test]
fn a_transaction_that_writes_nothing_deletes_flushed_values_and_no_others() {
    // In the second case a key is written after the flush, so that the transaction's condition fails.
    for rewritten in [None, Some(KEYS[0])] {
        let mut world = World::with_counters();
        let in_force = world.flush_with([0, 1], |_| {});
        world.spread_flush(&in_force);
        if let Some(name) = rewritten {
            world.propose(1, &key(name), Update::put("7".into()), TEST_TIMEOUT);
            world.run_until_idle();
        }
        // The store's `no_op_write`.
        let when = KEYS.map(|name| (key(name), Condition::Absent)).into();
        let no_op = Transaction { when, then: vec![(key(KEYS[0]), Change::Del)], ..Transaction::default() };
        world.transact(2, no_op, TEST_TIMEOUT);
        world.run_until_idle();
        for (n, name) in (0..VOTERS).flat_map(|n| KEYS.map(|name| (n, name))) {
            let expected = if rewritten == Some(name) { Op::Put("7".into()) } else { Op::Del };
            assert_eq!(world.stored(n, &key(name)).row.map(|row| row.op), Some(expected), "{name} on node {n}");
        }
    }
}

/// No client has deleted the key since that write.
#[test]
fn the_deletion_of_a_flushed_value_discards_no_later_local_write() {
    let mut world = World::with_counters();
    let in_force = world.flush_with([0, 1], |_| {});
    world.spread_flush(&in_force);
    world.now.wall += 1_000 * MILLI_NANOS;
    world.write_locally(2, &key("x"), |_| Op::Put("7".into()));
    world.deliver_among(&[2]);
    world.now.wall += 1_000 * MILLI_NANOS;
    world.propose(0, &key("x"), Update { condition: Condition::Absent, change: Change::Del }, TEST_TIMEOUT);
    world.deliver_among(&[0, 1]);
    world.run_until_idle();
    assert_eq!(world.read_counters(), [7, 0]);
}
