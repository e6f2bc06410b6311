//! Leases (rule 20 of docs/protocol.md) in the worlds of one key. `leases/tests/beside_writers.rs` has the holders.

use std::rc::Rc;

use super::networks::cut_0_1;
use super::node::address;
use super::safe_scenarios::{self, two_increments, with_one_gc};
use super::scenario::{Scenario, del, delete_if_expired, increment, local_put};
use super::world::World;
use crate::replication::register::leases::tests::beside_writers::{self, MissedRecall};

fn holds_but_for(scenario: Scenario, faults: &[MissedRecall]) {
    beside_writers::holds_but_for(scenario.name, &World::new(&Rc::new(scenario)), &address(), faults);
}

#[test]
fn leased_reads_are_right_and_every_missed_recall_is_caught() {
    use MissedRecall::*;
    let with_value = |scenario: Scenario| scenario.initial_value_on(&[0, 1, 2]);
    holds_but_for(two_increments("rival writers").without_commit_messages(), &[OfAbsentKey]);
    holds_but_for(
        Scenario::new("a local write").client(0, [local_put("10")]).client(1, [increment()]).network(cut_0_1),
        &[ForOlderVersion],
    );
    holds_but_for(
        Scenario::new("expiry").expiring_value_on(&[0, 1, 2]).client(1, [delete_if_expired()]),
        &[ForDeletion],
    );
    holds_but_for(
        with_value(with_one_gc("a tombstone collected")).client(0, [del()]).adopting_gc_floors(),
        &[ForDeletion],
    );
    holds_but_for(
        with_value(Scenario::new("a lost file")).client(0, [increment()]).budget(|budget| budget.file_losses = 1),
        &[AfterLostFile],
    );
}

/// A change of voters needs terms that end, which `leases/tests/scenarios.rs` has.
#[test]
#[ignore = "long"]
fn leased_reads_are_right_in_the_small_worlds_with_a_cut_link() {
    let is_wanted = |scenario: &Scenario| scenario.name.contains("cut off") && scenario.voters_after.is_none();
    let scenarios = safe_scenarios::small().into_iter().filter(is_wanted);
    scenarios.for_each(|scenario| holds_but_for(scenario, &[]));
}
