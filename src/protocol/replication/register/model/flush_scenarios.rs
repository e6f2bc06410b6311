//! The scenarios with a flush (`flush.rs`) in which the model checker must find no violation. `safe_scenarios.rs` explains the builder.

use super::networks::{cut_0_1, cut_0_2};
use super::safe_scenarios::with_one_gc;
use super::scenario::{Scenario, cas, delete_if_expired, increment, local_put, put, put_if_absent, read};
use super::search::{Order, explore};
use super::{SMALL_STATES_MAX, must_hold};

/// The key has a value on all nodes, and the flush gets its version from these `reporters`.
pub(super) fn value_flushed(name: &'static str, reporters: &[usize]) -> Scenario {
    Scenario::new(name).initial_value_on(&[0, 1, 2]).without_commit_messages().flush_reported_by(reporters)
}

/// Node 1 writes with node 2, at ballots that are above the clocks of nodes 0 and 2.
pub(super) fn increment_ahead_of_flush(name: &'static str) -> Scenario {
    value_flushed(name, &[0, 2]).client(1, [increment(), read()]).node_1_clock_ahead().network(cut_0_1)
}

/// Node 0 writes after the flush's answer, at a ballot below its version.
pub(super) fn put_by_slow_clock(name: &'static str) -> Scenario {
    let scenario = value_flushed(name, &[1, 2]).node_1_clock_ahead().network(cut_0_1);
    scenario.clocks_behind_flush(&[0]).client_after_flush(0, [put("7"), read()])
}

/// Node 0's put may be open during the flush, and be completed afterwards. Node 2 never hears of it.
pub(super) fn open_put_beside_forgetting(name: &'static str) -> Scenario {
    let scenario = Scenario::new(name).flush_reported_by(&[0, 1]).flush_forgotten_by(&[2]).without_commit_messages();
    scenario.client(0, [put_if_absent("a"), read()]).network(cut_0_2)
}

/// Searches each scenario completely. Unless it has a local write, whose outcome no client is told, some path must serve all clients.
fn all_hold<const N: usize>(scenarios: [Scenario; N]) {
    for scenario in scenarios {
        let mut updates = scenario.clients.iter().flat_map(|client| &client.script);
        let has_local_write = updates.any(|update| update.local_write_version().is_some());
        let report = explore(scenario, Order::BreadthFirst, SMALL_STATES_MAX);
        must_hold(&report);
        assert!(report.exhausted, "{} is not small any more: {} states", report.name, report.states);
        assert!(report.has_flush_ended, "{}: the flush never ends", report.name);
        assert!(report.all_clients_done || has_local_write, "{}: the clients are never served", report.name);
    }
}

#[test]
fn a_flush_is_a_deletion_beside_writes() {
    all_hold([
        increment_ahead_of_flush("a flush, an increment by a fast clock, a read"),
        value_flushed("a flush by any majority, an increment", &[0, 1, 2]).client(0, [increment()]),
        value_flushed("a flush, a compare and set, a read", &[1, 2])
            .client(0, [cas("5", "6"), read()])
            .network(cut_0_1),
    ]);
}

#[test]
fn a_flush_is_a_deletion_beside_rival_writers() {
    let scenario = value_flushed("a flush, two increments", &[0, 2]).client(0, [increment()]).client(1, [increment()]);
    all_hold([scenario.node_1_clock_ahead().network(cut_0_1)]);
}

#[test]
fn a_flush_is_a_deletion_beside_reads_and_local_writes() {
    all_hold([
        value_flushed("a flush, reads on two nodes", &[0, 2]).client(0, [read()]).client(1, [read()]).network(cut_0_1),
        value_flushed("a flush, a local write, a read", &[1, 2])
            .client(0, [local_put("10")])
            .client_after_flush(2, [read()])
            .network(cut_0_1),
    ]);
}

#[test]
fn a_flush_outlasts_slow_clocks_and_restarts() {
    all_hold([
        put_by_slow_clock("a flush, then a put by a slow clock").budget(|budget| budget.round_timeouts = 1),
        put_by_slow_clock("a flush, two restarts, a put by a slow clock")
            .may_crash(&[0, 2])
            .budget(|budget| (budget.crashes, budget.round_timeouts) = (2, 1)),
        increment_ahead_of_flush("a flush, an increment, a slow disk, a crash")
            .slow_disks(&[2])
            .may_crash(&[2])
            .budget(|budget| budget.crashes = 1),
    ]);
}

/// Node 0 need not hear of the flush before its second write, which only its own acceptor then votes for.
pub(super) fn direct_round_on_lagging_node(name: &'static str) -> Scenario {
    value_flushed(name, &[1, 2]).client(0, [put("6"), put("7"), read()]).network(cut_0_1)
}

#[test]
fn a_direct_round_that_begins_after_the_flush_is_not_lost() {
    all_hold([
        direct_round_on_lagging_node("a flush, a direct round on a node that lags"),
        value_flushed("a flush, a direct round on a node that reports", &[0, 2])
            .client(0, [put("6"), increment(), read()])
            .network(cut_0_1),
    ]);
}

pub(super) fn value_swept(name: &'static str) -> Scenario {
    let scenario = with_one_gc(name).initial_value_on(&[0, 1, 2]).flush_reported_by(&[0, 1]).flush_forgotten_by(&[0]);
    scenario.client_after_flush(0, [delete_if_expired(), read()])
}

#[test]
fn a_flush_is_forgotten_once_its_value_is_deleted() {
    all_hold([value_swept("a flush swept and forgotten").network(cut_0_2).budget(|budget| budget.repairs = 1)]);
}

/// A record that is completed after the flush keeps its flushed version, under a ballot above the GC floor.
#[test]
fn a_write_that_is_completed_late_does_not_outlast_a_forgotten_flush() {
    all_hold([open_put_beside_forgetting("a flush forgotten, an open put").budget(|budget| budget.gc_runs = 1)]);
}
