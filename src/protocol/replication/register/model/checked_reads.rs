//! Checked reads (rule 19 of docs/protocol.md) in the worlds of one key. `checks/model.rs` has the readers.

use std::rc::Rc;

use super::flush_scenarios::value_flushed;
use super::networks::{cut_0_1, node_3_reaches_only_1};
use super::node::address;
use super::safe_scenarios::{self, two_increments, with_one_gc};
use super::scenario::{Scenario, del, delete_if_expired, increment, local_put};
use super::voter_change::{self, NEW_EPOCH, OLD_EPOCH};
use super::world::World;
use crate::cluster::membership::Quorums;
use crate::replication::register::checks::model::{KeyOnNode, Shortcut, Writers, search};
use crate::replication::register::{Address, Record};
use crate::types::Ballot;

impl Writers for World {
    fn successors(&self) -> Vec<Self> {
        self.steps().into_iter().map(|step| self.after(step)).collect()
    }

    fn state_hash(&self) -> u128 {
        self.fingerprint()
    }

    fn views(&self, address: &Address) -> Vec<KeyOnNode<'_>> {
        let views = self.nodes.iter().map(|node| KeyOnNode {
            acceptor: &node.acceptor,
            stored: node.stored_state(),
            local_write: node.outbox.get(address).cloned(),
            epoch: node.installed.epoch,
            time: node.wall,
            flush_version: node.flush_version(),
        });
        views.collect()
    }

    fn chosen(&self, _: &Address) -> Option<Record> {
        self.oracle.chosen_records().last().cloned()
    }

    fn flush_version(&self) -> Ballot {
        self.oracle.flush_version
    }

    fn quorums(&self, epoch: u8) -> Quorums {
        voter_change::quorums(&self.scenario, epoch)
    }
}

/// Searches the whole scenario, and then once more with each shortcut, which must lead to a wrong read.
fn holds_but_for(scenario: Scenario, shortcuts: &[Shortcut]) {
    let (name, world) = (scenario.name, World::new(&Rc::new(scenario)));
    let states = search(world.clone(), &address(), None).unwrap_or_else(|why| panic!("{name}: {why}"));
    println!("| {name} | {states} |");
    for shortcut in shortcuts {
        assert!(search(world.clone(), &address(), Some(*shortcut)).is_err(), "{name}: {shortcut:?} is not caught");
    }
}

#[test]
fn checked_reads_are_right_and_every_shortcut_is_caught() {
    use Shortcut::*;
    holds_but_for(
        two_increments("rival writers").without_commit_messages(),
        &[OneReplicaIsEnough, OnlyRowsCompared, OpenVoteShown],
    );
    holds_but_for(
        Scenario::new("a local write").client(0, [local_put("10")]).client(1, [increment()]).network(cut_0_1),
        &[LocalWriteShown],
    );
    holds_but_for(
        Scenario::new("expiry").expiring_value_on(&[0, 1, 2]).client(1, [delete_if_expired()]),
        &[ExpiredValueIsAbsent],
    );
    holds_but_for(
        with_one_gc("a tombstone collected").initial_value_on(&[0, 1, 2]).client(0, [del()]).adopting_gc_floors(),
        &[NoRowIsNothingNewer, FloorIsAVersion],
    );
    holds_but_for(
        Scenario::new("a lost file").client(0, [increment()]).budget(|budget| budget.file_losses = 1),
        &[VouchesWithoutFile],
    );
    holds_but_for(
        Scenario::new("a voter replaced")
            .initial_value_on(&[1, 2])
            .client(3, [increment()])
            .voters_change_to(&[0, 1, 3])
            .compared_by_new_voters(&[1, 3])
            .compared_with_old_voters(&[1, 2])
            .network(node_3_reaches_only_1),
        &[VouchesForAnotherEpoch, JointEpochCountsAs(OLD_EPOCH), JointEpochCountsAs(NEW_EPOCH)],
    );
}

#[test]
fn checked_reads_are_right_beside_a_flush() {
    let scenario = value_flushed("a flush, an increment", &[1, 2]).client(0, [increment()]).network(cut_0_1);
    holds_but_for(scenario, &[Shortcut::VouchesForFlushedRow]);
}

#[test]
#[ignore = "long"]
fn checked_reads_are_right_in_all_small_worlds() {
    safe_scenarios::small().into_iter().for_each(|scenario| holds_but_for(scenario, &[]));
}
