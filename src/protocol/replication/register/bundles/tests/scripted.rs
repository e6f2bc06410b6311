//! Tests of transactions under particular orders of events, most of which once showed a bug.
//!
//! A transaction's records are voted on together, as a *bundle*. A node that accepts a bundle keeps a *write intent* on each of its keys,
//! until it learns that the bundle is settled or superseded. `deliver_among` delivers all messages between the given nodes, and no others.
//! `Bank` has clients whose answers are checked. Its `STEPS` are two keys that are written one after the other, and its `SIDES` and `NOTE`
//! serve here as ordinary keys.

use std::collections::BTreeMap;
use std::time::Duration;

use super::bank::{Bank, EXTENDED_NODES, NOTE, RequestKind, SIDES, STEPS};
use super::messages::Packet;
use super::world::{self, Answer, Fault, VOTERS, World, key};
use super::{TEST_TIMEOUT, adds_to};
use crate::cluster::membership::Quorums;
use crate::replication::register::bundles::resolve::{Promise, Resolved, resolve, snapshot};
use crate::replication::register::tests::number;
use crate::replication::register::{Bundle, BundleBody, Lineage, Record, Vote};
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Op, Update};
use crate::types::Ballot;

/// Regression: two replicas promised the same round at different moments, and their answers were taken for one snapshot. A client had
/// written one key and then another, the second at a lower ballot because that node's clock was behind. A client that read both saw
/// only the second write.
#[test]
fn promises_given_at_different_moments_are_not_a_snapshot() {
    let mut bank = Bank::new(VOTERS, None);
    bank.world.clock_skew = 0;
    // The clock at the time of a request decides the order of the ballots.
    let set_clock = |bank: &mut Bank, millis: i64| bank.world.now.wall = world::START_NANOS + millis * 1_000_000;
    // Node 0 begins to read all keys, with a Prepare. Its own acceptor promises, the Prepare to node 1 is delayed, and that to node 2 is
    // lost.
    set_clock(&mut bank, 20);
    bank.snapshot_as_writer(0);
    bank.world.deliver_among(&[0]);
    bank.world.network.retain(|packet| packet.to != 2);
    // The first step is written through nodes 0 and 2, at a higher ballot. Node 1 does not hear of it.
    set_clock(&mut bank, 40);
    bank.transact(2, RequestKind::Other, adds_to(&[STEPS[0]]));
    bank.world.deliver_among(&[0, 2]);
    assert_eq!(bank.world.answers.len(), 1, "the first step must be answered");
    bank.world.network.retain(|packet| packet.from != 2);
    // The second step is written through nodes 1 and 2, by a clock that is behind the reader's.
    set_clock(&mut bank, 0);
    bank.transact(1, RequestKind::Other, adds_to(&[STEPS[1]]));
    bank.world.deliver_among(&[1, 2]);
    assert_eq!(bank.world.answers.len(), 2, "the second step must be answered");
    bank.world.deliver_among(&[0, 1]);
    bank.run_until_idle();
    // `run_until_idle` has checked the reader's answer, for which node 1 got the Prepare only after both steps.
    assert!(bank.unanswered.is_empty(), "every request must be answered");
}

/// Regression: a read combined two reports that a key was absent, from one replica that had missed the key and one that had
/// deleted and garbage-collected it since. Other keys may have changed between the two.
#[test]
fn absence_under_different_gc_floors_is_not_a_snapshot() {
    // Whether two replicas that report the key as absent, under these GC floors, are accepted as a snapshot.
    let is_snapshot = |floors: [i64; 2]| {
        let held = floors.map(|floor| vec![Vote::Absent(Ballot(floor))]);
        snapshot(&[key("x")], &held.into_iter().enumerate().collect(), &Quorums::majority_of(0..VOTERS)).is_some()
    };
    assert!(is_snapshot([5, 5]) && !is_snapshot([0, 5]));
}

/// A known limit of local writes (rule 9 of docs/protocol.md): a node that is not a replica does not hold back the GC floor. If the floor
/// passes its local write, the write counts as deleted, although no other node ever wrote the key.
#[test]
fn a_local_write_of_an_observer_may_come_too_late() {
    let mut bank = Bank::new(EXTENDED_NODES, None);
    let (observer, voters) = (3, [0, 1, 2]);
    // The observer writes the note locally, and its proposal is not delivered.
    bank.write_note_locally(observer);
    bank.world.deliver_among(&[observer]);
    let (_, written) = bank.world.acknowledged_local_writes[0];
    // The voters write and delete a side, and a second later collect its tombstone. That raises their floor above the local write.
    bank.write_side(0, 0);
    bank.world.deliver_among(&voters);
    bank.delete_side(0, 0);
    bank.world.deliver_among(&voters);
    bank.world.now.wall += 1_000_000_000;
    bank.world.begin_gc(1_000_000);
    while bank.world.gc.is_some() {
        bank.world.advance_gc();
        bank.world.deliver_among(&voters);
    }
    // Only now does the observer's proposal reach the voters.
    bank.converge();
    let table = &bank.world.nodes[0].table;
    assert!(table.floor > written && table.get(&key(NOTE)).row.is_none());
}

/// Regression: a node had accepted a transaction that no majority did. It was not a replica while the others collected tombstones,
/// and then came back. No newer row was left to show that the transaction was over. Its rounds to settle it never ended, and while
/// they ran it adopted no floor.
#[test]
fn an_intent_below_a_collected_tombstone_is_overwritten() {
    let (keys, ballot) = ([key("a")], Ballot(5));
    let record = Record { ballot, upd: ballot, op: Op::Del, lineage: Lineage::default() };
    let bundle = Bundle { shard: world::shard(), id: ballot, ballot, records: vec![(key("a"), record)] };
    let promise = |floor, bundles| Promise { votes: vec![Vote::Absent(Ballot(floor))], bundles };
    // Whether a round may answer without writing, if replica 0 reports these `intents`, and replica 1 a GC floor above them.
    let is_certain = |intents| {
        let promises = BTreeMap::from([(0, promise(0, intents)), (1, promise(10, Vec::new()))]);
        match resolve(&keys, &promises, &Quorums::majority_of(0..VOTERS)) {
            Some(Resolved::Ready(base_state)) => base_state.is_certain,
            other => panic!("{other:?}"),
        }
    };
    assert!(is_certain(Vec::new()), "without an intent, the round need not write");
    let is_known_chosen = false;
    assert!(
        !is_certain(vec![(bundle, is_known_chosen)]),
        "the round must write, or replica 0 never learns that its intent is obsolete"
    );
}

/// Regression: a node had accepted a transaction that no other node did, and missed the write that superseded it. The next proposer for the
/// key needed that node's vote, and was refused because of the intent. It tried to settle the bundle, found the newer row, and announced
/// nothing, since other replicas had it already. Then it was refused again.
#[test]
fn a_replica_with_a_superseded_intent_is_sent_the_newer_row() {
    let mut bank = Bank::new(VOTERS, None);
    let side = key(SIDES[0]);
    // Node 2 alone accepts a transaction on the side. Nodes 0 and 1 then overwrite that key, and node 2 does not hear of it.
    bank.write_side(2, 0);
    bank.world.accept_alone_and_crash(2);
    let add = |bank: &mut Bank, n| bank.world.propose(n, &side, Update::always(Change::Add(1)), TEST_TIMEOUT);
    add(&mut bank, 0);
    bank.world.deliver_among(&[0, 1]);
    assert_eq!(bank.world.answers.len(), 1, "node 0's write must be answered");
    bank.world.network.clear();
    // Now node 1 needs node 2's vote. Its write must succeed without the background settling of open votes.
    bank.world.nodes[1].proposer.set_reachable([1, 2].into());
    add(&mut bank, 1);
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
    for _ in 0..20 {
        world.flush_local();
        world.network.retain(|packet| packet.to != 1 && !announces_outcome(packet));
        world.deliver_first();
    }
    assert_eq!(std::mem::take(&mut world.answers).len(), 1, "the transaction must be acknowledged");
    assert!(world.stored(0, &key("a")).row.is_none(), "node 0 must not have its rows yet");

    // Each pass takes the change as far as it can go, and only then lets the nodes settle the votes that they still have.
    world.change_voters(1 << new_voter);
    for _ in 0..3 {
        connected.iter().for_each(|n| world.install_latest_epoch(*n));
        (0..10).for_each(|choice| world.advance_voter_change(choice));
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
    read.outcomes.iter().map(|outcome| number(outcome.before.as_ref())).collect()
}
