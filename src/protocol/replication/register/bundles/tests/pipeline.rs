//! Rule 29 in the simulated cluster of the tests of transactions: a bundle is sent while its predecessor is not yet settled.
//!
//! The world checks that no node ever holds a row of a bundle, or a vote that builds on one, before a majority has noted that bundle.

use super::world::{Fault, VOTERS, World, key, shard};
use super::{TEST_TIMEOUT, adds_to};
use crate::replication::register::{Bundle, BundleBody, BundleMessage, OnConflict};
use crate::store::update::Update;
use crate::types::Ballot;

impl World {
    /// The proposer of node `n` has got an answer in the round of this ballot.
    pub(super) fn allow_successors(&mut self, n: usize, ballot: Ballot) {
        let now = self.now(n);
        self.nodes[n].proposer.allow_successors(now, ballot);
    }

    /// Node `n` has got a conditional Accept.
    pub(super) fn learn_predecessors(&mut self, n: usize, successor: &Bundle) {
        for predecessor in self.nodes[n].acceptor.predecessors(successor) {
            if !self.nodes[n].acceptor.has_noted(&predecessor) {
                let learn = BundleMessage { shard: shard(), body: BundleBody::Learn(predecessor.clone()) };
                self.receive_for_bundle(successor.ballot.slot().replica(), n, learn);
            }
            if self.nodes[n].acceptor.has_noted(&predecessor) || self.fault == Some(Fault::RefusedLearnIgnored) {
                self.on_bundle_settled_elsewhere(n, predecessor);
            }
        }
    }

    /// Whether a row or a vote rests on a bundle that no majority has noted. Only for three voters whose disks are all synced.
    pub(super) fn builds_on_unsettled_bundle(&self) -> bool {
        let replica_set = self.nodes[0].proposer.electors(&shard());
        let is_unsettled = |ballot| self.sent_reports.is_unsettled(ballot, &replica_set);
        self.nodes[..VOTERS].iter().any(|node| {
            // A bundle in a later round has its own earlier ballot in its lineage.
            let held = node.acceptor.bundles.by_id.values().map(|held| &held.bundle);
            let records = held.filter(|bundle| bundle.id == bundle.ballot).flat_map(|bundle| &bundle.records);
            let bases = records.filter_map(|(_, record)| record.lineage.0.first().copied());
            bases.chain(node.table.rows.values().map(|row| row.ballot)).any(is_unsettled)
        })
    }

    /// Delivers the packets that are under way, but no Learn, and syncs nothing.
    fn cross_links(&mut self) {
        self.network.retain(|packet| !matches!(packet.bundle_body(), Some(BundleBody::Learn(_))));
        (0..self.network.len()).for_each(|_| self.deliver_first());
    }
}

/// Node 0 has so many transactions on a common key, and has sent the first.
fn queue_of(transactions: usize) -> World {
    let mut world =
        World { has_conditional_accepts: true, on_conflict: OnConflict::ReturnToCaller, ..World::three_voters() };
    for number in 0..transactions {
        world.transact(0, adds_to(&[&format!("job{number}"), "queue"]), TEST_TIMEOUT);
    }
    world.flush_local();
    world
}

fn take_round_trip(world: &mut World) {
    for _ in 0..2 {
        world.cross_links();
        world.flush_local();
    }
}

#[test]
fn each_round_trip_settles_one_bundle_of_a_queue() {
    let mut world = queue_of(10);
    for settled in 0..10 {
        take_round_trip(&mut world);
        assert_eq!(world.answers.len(), settled);
        assert!(!world.builds_on_unsettled_bundle());
    }
}

#[test]
fn a_predecessor_becomes_rows_only_once_the_note_is_on_disk() {
    let mut world = queue_of(2);
    take_round_trip(&mut world);
    world.cross_links();
    assert!(world.nodes[1].table.rows.is_empty());
    world.sync(1);
    assert_eq!(world.nodes[1].table.rows.len(), 2);
}

#[test]
fn a_successor_leaves_only_once_its_proposer_has_the_note_on_disk() {
    let mut world = queue_of(2);
    world.cross_links();
    world.flush_local();
    world.cross_links();
    while let Some(at) = world.network.iter().position(|packet| packet.to == 0) {
        world.deliver(at);
    }
    let has_successor = |world: &World| {
        world.network.iter().any(|packet| packet.bundle_body().and_then(BundleBody::as_conditional_accept).is_some())
    };
    assert!(!has_successor(&world));
    world.flush_local();
    assert!(has_successor(&world));
}

/// Regression: each transaction that ended left the key to the next one, before the read's round could begin.
#[test]
fn a_read_on_the_proposer_gets_its_turn_in_a_queue() {
    let mut world = queue_of(10);
    let read = world.propose(0, &key("queue"), Update::read(), TEST_TIMEOUT);
    world.run_until_idle();
    let turn = world.answers.iter().position(|(id, _)| *id == read);
    assert_eq!((turn, world.answers.len()), (Some(1), 11));
}
