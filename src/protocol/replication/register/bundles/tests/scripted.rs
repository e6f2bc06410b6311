//! Tests of transactions under particular orders of events, most of which once showed a bug.
//!
//! - A transaction's records are voted on together, as a *bundle*. A node that accepts a bundle keeps a *write intent* on each of its keys,
//!   until it learns that the bundle is settled or superseded.
//! - A *snapshot* is a read of several keys as of one moment.
//! - `World` is the simulated cluster. Its `deliver_among` delivers all messages between the given nodes, and no others.
//! - `Bank` adds clients whose answers are checked. No reader may see the second of its `ORDERED_KEYS` ahead of the first. Its
//!   `EXCLUSIVE_KEYS` and `NOTE_KEY` serve here as ordinary keys.

use std::collections::BTreeMap;
use std::time::Duration;

use super::bank::{Bank, EXCLUSIVE_KEYS, EXTENDED_NODES, NOTE_KEY, ORDERED_KEYS, RequestKind};
use super::messages::Packet;
use super::world::{self, Answer, Fault, MILLI_NANOS, VOTERS, World, key};
use super::{TEST_TIMEOUT, adds_if_absent, adds_to};
use crate::cluster::membership::Quorums;
use crate::replication::register::bundles::resolve::{Promise, Resolved, resolve, snapshot};
use crate::replication::register::tests::counter_value;
use crate::replication::register::{Bundle, BundleBody, Lineage, OnConflict, Record, Vote};
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Op, Update};
use crate::types::Ballot;

/// The index of the key "x" in `EXCLUSIVE_KEYS`.
const KEY_X: usize = 0;

/// Regression: two replicas promised the same round at different moments, and their answers were taken for one snapshot. A client had
/// written one key and then another, the second at a lower ballot because that node's clock was behind. A client that read both saw
/// only the second write.
#[test]
fn promises_given_at_different_moments_are_not_a_snapshot() {
    let mut bank = Bank::new(VOTERS, None);
    bank.world.clock_skew = 0;
    // The clock at the time of a request decides the order of the ballots.
    let set_clock = |bank: &mut Bank, millis: i64| bank.world.now.wall = world::START_NANOS + millis * MILLI_NANOS;
    // Node 0 begins to read all keys, with a Prepare. Its own acceptor promises, the Prepare to node 1 is delayed, and that to node 2 is
    // lost.
    set_clock(&mut bank, 20);
    let reader = 0;
    bank.snapshot_with_prepare(reader);
    bank.world.deliver_among(&[0]);
    bank.world.network.retain(|packet| packet.to != 2);
    // The first key is written through nodes 0 and 2, at a higher ballot. Node 1 does not hear of it.
    set_clock(&mut bank, 40);
    bank.transact(2, RequestKind::Other, adds_to(&[ORDERED_KEYS[0]]));
    bank.world.deliver_among(&[0, 2]);
    assert_eq!(bank.world.answers.len(), 1, "the first write must be answered");
    bank.world.network.retain(|packet| packet.from != 2);
    // The second key is written through nodes 1 and 2, by a clock that is behind the reader's.
    set_clock(&mut bank, 0);
    bank.transact(1, RequestKind::Other, adds_to(&[ORDERED_KEYS[1]]));
    bank.world.deliver_among(&[1, 2]);
    assert_eq!(bank.world.answers.len(), 2, "the second write must be answered");
    bank.world.deliver_among(&[0, 1]);
    bank.run_until_idle();
    // `run_until_idle` has checked the reader's answer, for which node 1 got the Prepare only after both writes.
    assert!(bank.unanswered.is_empty(), "every request must be answered");
}

/// Regression: a read combined two reports that a key was absent, from one replica that had missed the key and one that had
/// deleted and garbage-collected it since. Other keys may have changed between the two.
#[test]
fn absence_under_different_gc_floors_is_not_a_snapshot() {
    // Whether two replicas that report the key as absent, under these GC floors, are accepted as a snapshot.
    let is_snapshot = |floors: [i64; 2]| {
        let votes_by_replica = floors.map(|floor| vec![Vote::Absent(Ballot(floor))]);
        snapshot(&[key("x")], &votes_by_replica.into_iter().enumerate().collect(), &Quorums::majority_of(0..VOTERS))
            .is_some()
    };
    assert!(is_snapshot([5, 5]) && !is_snapshot([0, 5]));
}

/// A known limit of local writes (rule 9 of docs/protocol.md): a node that is not a replica does not hold back the GC floor. If the floor
/// passes its local write, the write counts as deleted, although no other node ever wrote the key.
#[test]
fn a_local_write_of_an_observer_may_come_too_late() {
    let mut bank = Bank::new(EXTENDED_NODES, None);
    let (observer, voters) = (3, [0, 1, 2]);
    // The observer writes `NOTE_KEY` locally, and its proposal is not delivered.
    bank.write_note_locally(observer);
    bank.world.deliver_among(&[observer]);
    let (_, local_version) = bank.world.acknowledged_local_writes[0];
    // The voters write and delete another key, and a second later collect its tombstone. That raises their GC floor above the local write.
    bank.write_exclusive_key(voters[0], KEY_X);
    bank.world.deliver_among(&voters);
    bank.delete_exclusive_key(voters[0], KEY_X);
    bank.world.deliver_among(&voters);
    bank.world.now.wall += 1_000 * MILLI_NANOS;
    let tombstone_age = MILLI_NANOS;
    bank.world.begin_gc(tombstone_age);
    while bank.world.gc.is_some() {
        bank.world.advance_gc();
        bank.world.deliver_among(&voters);
    }
    // Only now does the observer's proposal reach the voters.
    bank.converge();
    let table = &bank.world.nodes[0].table;
    assert!(table.floor > local_version, "the GC floor must have passed the local write");
    assert!(table.get(&key(NOTE_KEY)).row.is_none(), "the local write must count as deleted");
}

/// Regression: a transaction that only read an absent key gave it a new version, which overtook an acknowledged local write.
#[test]
fn a_read_of_an_absent_key_discards_no_local_write() {
    for floor in [Ballot::ZERO, Ballot(world::START_NANOS - 1_000 * MILLI_NANOS).overwritten()] {
        let mut world = World::three_voters();
        (0..VOTERS).for_each(|n| world.raise_floor(n, floor, &[]));
        world.write_locally(2, &key("x"), |_| Op::Put("local".into()));
        world.deliver_among(&[2]);
        world.now.wall += 1_000 * MILLI_NANOS;
        world.transact(0, adds_if_absent("y", "x"), TEST_TIMEOUT);
        world.deliver_among(&[0, 1]);
        let op_on = |world: &World, n| world.stored(n, &key("x")).row.map(|row| row.op);
        assert_eq!(op_on(&world, 0), Some(Op::Del), "the read must have been voted on");
        world.run_until_idle();
        (0..VOTERS).for_each(|n| assert_eq!(op_on(&world, n), Some(Op::Put("local".into())), "node {n}"));
    }
}

/// Regression: a round must overwrite a write intent that is below another replica's GC floor. The bug went like this:
///
/// 1. One node alone accepted a transaction, and then stopped being a replica.
/// 2. The others deleted the key and collected its tombstone. So no newer row was left to show that the intent was obsolete.
/// 3. The node came back, and began rounds to settle its intent. Those wrote nothing, so the intent stayed for ever.
#[test]
fn an_intent_below_a_collected_tombstone_is_overwritten() {
    let (keys, ballot) = ([key("a")], Ballot(5));
    let record = Record { ballot, upd: ballot, op: Op::Del, lineage: Lineage::default() };
    let bundle = Bundle { shard: world::shard(), id: ballot, ballot, records: vec![(key("a"), record)] };
    let promise = |gc_floor, bundles| Promise { votes: vec![Vote::Absent(Ballot(gc_floor))], bundles };
    // Whether a round may answer without writing, if replica 0 reports these `intents`, and replica 1 a GC floor above them.
    let may_answer_without_writing = |intents| {
        let promises = BTreeMap::from([(0, promise(0, intents)), (1, promise(10, Vec::new()))]);
        match resolve(&keys, &promises, &Quorums::majority_of(0..VOTERS)) {
            Some(Resolved::Ready(base_state)) => base_state.is_certain,
            other => panic!("{other:?}"),
        }
    };
    assert!(may_answer_without_writing(Vec::new()), "without an intent, the round need not write");
    let is_known_chosen = false;
    assert!(
        !may_answer_without_writing(vec![(bundle, is_known_chosen)]),
        "the round must write, or replica 0 never learns that its intent is obsolete"
    );
}

/// Regression: one node alone had accepted a transaction, and missed the write that superseded it. The next proposer needed that node's
/// vote, and was refused because of the write intent. The proposer then found the newer row, but did not send it to that node. So it was
/// refused again and again.
#[test]
fn a_replica_with_a_superseded_intent_is_sent_the_newer_row() {
    let mut bank = Bank::new(VOTERS, None);
    let (x, stale_node) = (key(EXCLUSIVE_KEYS[KEY_X]), 2);
    // Node 2 alone accepts a transaction that writes x. Nodes 0 and 1 then overwrite x, and node 2 does not hear of it.
    bank.write_exclusive_key(stale_node, KEY_X);
    bank.world.accept_alone_and_crash(stale_node);
    let increment_on =
        |bank: &mut Bank, node| bank.world.propose(node, &x, Update::always(Change::Add(1)), TEST_TIMEOUT);
    increment_on(&mut bank, 0);
    bank.world.deliver_among(&[0, 1]);
    assert_eq!(bank.world.answers.len(), 1, "node 0's write must be answered");
    bank.world.network.clear();
    // Now node 1 needs node 2's vote. Its write must succeed without the background settling of open votes.
    bank.world.nodes[1].proposer.set_reachable([1, 2].into());
    increment_on(&mut bank, 1);
    for _ in 0..100 {
        bank.world.deliver_among(&[1, 2]);
        bank.world.tick(Duration::from_millis(10));
    }
    assert_eq!(bank.world.answers.len(), 2, "node 1's write must be answered");
}

/// Shows why a new voter may compare rows with an old one only after that one's open votes are settled.
#[test]
fn comparing_rows_while_votes_are_open_loses_an_acknowledged_transaction() {
    assert_eq!(read_after_change_of_voters(None), [1, 1], "the new voter must have the transaction");
    assert_eq!(read_after_change_of_voters(Some(Fault::CompareBeforeSettling)), [0, 0], "the fault must lose it");
}

/// Nodes 0 and 2 choose a transaction that adds one to "a" and "b". Only node 2 has its rows, and is cut off from then on. Node 0 is left
/// with write intents. Node 3 then becomes the only voter, by comparing rows with nodes 0 and 1. Returns what it reads of the two keys.
fn read_after_change_of_voters(fault: Option<Fault>) -> Vec<i64> {
    let (keys, writer, new_voter, connected) = (["a", "b"], 2, 3, [0, 1, 3]);
    let mut world = World::new(EXTENDED_NODES, fault);
    world.transact(writer, adds_to(&keys), TEST_TIMEOUT);
    let announces_outcome =
        |packet: &Packet| matches!(packet.bundle_body(), Some(BundleBody::Settled(_) | BundleBody::Chosen(_)));
    // Deliver everything, except messages to node 1 and announcements that the transaction is chosen.
    for _ in 0..20 {
        world.flush_local();
        world.network.retain(|packet| packet.to != 1 && !announces_outcome(packet));
        world.deliver_first();
    }
    assert_eq!(std::mem::take(&mut world.answers).len(), 1, "the transaction must be acknowledged");
    assert!(world.stored(0, &key("a")).row.is_none(), "node 0 must not have its rows yet");

    // Each pass takes the change as far as it can go, and only then lets the nodes settle the votes that they still have.
    let only_new_voter_bitmask = 1 << new_voter;
    world.change_voters(only_new_voter_bitmask);
    for _ in 0..3 {
        connected.iter().for_each(|n| world.install_latest_epoch(*n));
        world.advance_voter_change_by(10);
        connected.iter().for_each(|n| world.install_latest_epoch(*n));
        world.tick(Duration::from_secs(1));
        world.settle_open_votes();
        world.deliver_among(&connected);
    }
    assert!(!world.nodes[new_voter].voters.is_joint(), "the change of voters must end");

    world.transact(new_voter, Transaction::read(keys.map(key)), TEST_TIMEOUT);
    world.deliver_among(&connected);
    let [(_, Answer::Transaction(read))] = &world.answers[..] else {
        panic!("expected one answer: {:?}", world.answers)
    };
    read.outcomes.iter().map(|outcome| counter_value(outcome.before.as_ref())).collect()
}

/// Rule 21: a proposer that has missed a write goes on under the same ballot, without a back-off.
#[test]
fn a_conditional_accept_that_all_decline_serves_as_a_prepare() {
    let mut world =
        World { on_conflict: OnConflict::ReturnToCaller, has_conditional_accepts: true, ..World::three_voters() };
    world.transact(0, adds_to(&["x", "y"]), TEST_TIMEOUT);
    world.deliver_among(&[0, 1]);
    world.network.clear();
    world.transact(2, adds_to(&["x", "y"]), TEST_TIMEOUT);
    world.deliver_among(&[2]);
    assert!(world.network[0].bundle_body().unwrap().as_conditional_accept().is_some());
    world.deliver_among(&[0, 1, 2]);
    let [_, (_, Answer::Transaction(second))] = &world.answers[..] else { panic!("{:?}", world.answers) };
    assert_eq!(second.outcomes[0].after.as_ref().unwrap().value.as_bytes(), b"2");
}
