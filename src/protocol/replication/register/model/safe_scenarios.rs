//! The scenarios in which the model checker must find no violation: small ones for every test run, and large ones on request.
//!
//! Each has one key, three voters unless it changes them, and some clients. Every list such as `&[0, 2]` names nodes. The builder's methods
//! (`scenario.rs`) that need explaining are:
//!
//! - `client(n, [..])` adds a client on node `n` that requests these updates in order.
//! - `network` rules out some messages. `cut_0_1` drops all between nodes 0 and 1.
//! - `budget` says how often each kind of event may happen: never, unless it is set. `settles` counts rounds that settle an open vote, and
//!   `repairs` counts rows that are sent to a node that missed them. `may_crash` and `may_time_out` limit those events to some nodes.
//! - `slow_disks`: on these nodes a sync is a step of its own, so other events can come before it.
//! - `node_1_clock_ahead`: node 1's ballots are higher than those of the others, until those retry.
//! - `without_commit_messages`: a proposer does not announce that its record is chosen.
//! - `adopting_gc_floors`: a node may take over another's higher GC floor.
//!
//! A disk is *ahead* if its ceiling is an hour later than all clocks show, as happens after a clock was wrong. A *direct round* is one that
//! skips the Prepare (rule 5 of docs/protocol.md). A *rival* is a second node that writes the key.

use super::networks::{
    cut_0_1, cut_0_1_and_2_3, cut_0_2, cut_1_2, each_node_needs_the_next, node_0_reads_only_with_2,
    node_1_settles_only_with_2, node_2_never_votes, node_3_reaches_only_1,
};
use super::scenario::{Scenario, cas, del, delete_if_expired, increment, local_put, put, put_if_absent, read};

/// Two nodes that each add one: the basis of most scenarios.
pub(super) fn two_increments(name: &'static str) -> Scenario {
    Scenario::new(name).client(0, [increment()]).client(1, [increment()])
}

/// The writer's node crashes, and returns with its disk ahead. The others refuse its ballots, so one of them has to settle its open vote.
fn vote_settled_by_another_node(name: &'static str) -> Scenario {
    let scenario =
        Scenario::new(name).client(0, [increment()]).disk_ahead_after_crash().may_crash(&[0]).without_commit_messages();
    scenario.budget(|budget| (budget.crashes, budget.settles) = (1, 1))
}

/// The scenarios that `cargo test` and `tests/long` search exhaustively.
pub(super) fn small() -> Vec<Scenario> {
    vec![
        two_increments("two increments"),
        two_increments("two increments, nodes 0 and 1 cut off from each other, a retry")
            .network(cut_0_1)
            .node_1_clock_ahead()
            .budget(|budget| budget.round_timeouts = 1),
        two_increments("two increments, a retry, no commits")
            .may_time_out(&[0])
            .without_commit_messages()
            .budget(|budget| budget.round_timeouts = 1),
        two_increments("two increments, a duplicate").without_commit_messages().budget(|budget| budget.duplicates = 1),
        two_increments("two increments, nodes 0 and 1 cut off from each other, slow disks, a crash")
            .slow_disks(&[2])
            .network(cut_0_1)
            .node_1_clock_ahead()
            .budget(|budget| budget.crashes = 1),
        two_increments("two increments, ceilings raised every round, a crash")
            .ceilings_raised_every_round()
            .network(cut_0_1)
            .may_crash(&[0, 2])
            .without_commit_messages()
            .budget(|budget| budget.crashes = 1),
        two_increments("two increments, promises evicted")
            .without_commit_messages()
            .budget(|budget| budget.promise_evictions = 1),
        two_increments("two increments, a client timeout")
            .without_commit_messages()
            .budget(|budget| budget.client_timeouts = 1),
        two_increments("two increments, an open vote settled after a crash")
            .network(cut_0_1)
            .may_crash(&[0])
            .budget(|budget| (budget.crashes, budget.settles) = (1, 1)),
        two_increments("two increments, a vote on a disk that comes back ahead")
            .disk_ahead_after_crash()
            .may_crash(&[2])
            .without_commit_messages()
            .budget(|budget| budget.crashes = 1),
        vote_settled_by_another_node("an increment whose vote is settled for a disk that is ahead"),
        Scenario::new("direct rounds and a rival")
            .client(0, [increment(), increment()])
            .client(1, [increment()])
            .without_commit_messages(),
        Scenario::new("updates folded into one round")
            .client(0, [increment()])
            .client(0, [increment()])
            .client(1, [read()])
            .without_commit_messages()
            .network(cut_0_1),
        Scenario::new("reads beside an increment")
            .client(0, [increment()])
            .client(1, [read(), read()])
            .without_commit_messages(),
        Scenario::new("reads beside an increment, a slow disk, a crash")
            .client(0, [increment()])
            .client(1, [read(), read()])
            .slow_disks(&[2])
            .may_crash(&[2])
            .network(cut_0_1)
            .budget(|budget| budget.crashes = 1),
        Scenario::new("two puts if absent")
            .client(0, [put_if_absent("a")])
            .client(1, [put_if_absent("b"), read()])
            .without_commit_messages(),
        Scenario::new("compare and set")
            .client(0, [put_if_absent("a"), cas("a", "c")])
            .client(1, [cas("a", "b")])
            .without_commit_messages(),
        local_write_beside_increment("a local write beside an increment and a read").without_commit_messages(),
        local_write_beside_increment("a local write, nodes 0 and 1 cut off from each other, a retry")
            .network(cut_0_1)
            .node_1_clock_ahead()
            .may_time_out(&[0])
            .budget(|budget| budget.round_timeouts = 1),
        Scenario::new("a local write, an increment, a crash")
            .client(0, [local_put("10")])
            .client(1, [increment()])
            .slow_disks(&[0])
            .may_crash(&[0])
            .without_commit_messages()
            .network(cut_0_1)
            .budget(|budget| budget.crashes = 1),
        two_local_writes("local writes of two nodes").without_commit_messages(),
        Scenario::new("a local write between two increments")
            .client(0, [increment(), local_put("10"), increment()])
            .without_commit_messages(),
        reads_of_an_expiring_value("an expired value, read by clocks that differ").client(0, [read()]),
        Scenario::new("an expired value, increments by clocks that differ")
            .expiring_value_on(&[0, 1, 2])
            .client(0, [increment()])
            .client(1, [increment()])
            .without_commit_messages(),
        expiry_beside_a_put("an expired value deleted beside a put"),
        voter_replaced("a voter replaced, an increment, a read")
            .compared_by_new_voters(&[1, 3])
            .compared_with_old_voters(&[1, 2])
            .network(node_3_reaches_only_1),
        late_rows_after_gc("a tombstone collected, rows that come late"),
        with_one_gc("a put beside a garbage collection")
            .client(0, [put_if_absent("a")])
            .client(2, [read()])
            .network(cut_0_2),
        late_rows_after_gc("a tombstone collected, its floor adopted").adopting_gc_floors(),
        with_one_gc("a tombstone collected, slow disks, a crash")
            .initial_value_on(&[0, 1, 2])
            .client(0, [del()])
            .slow_disks(&[1])
            .may_crash(&[1])
            .network(cut_0_2)
            .budget(|budget| (budget.crashes, budget.repairs) = (1, 1)),
        file_lost("a shard's file is lost, increments, a read"),
        file_lost_before_a_crash("a shard's file is lost, and the node crashes").client(0, [increment()]),
    ]
}

/// The scenarios in which some disks are ahead from the start.
pub(super) fn with_disks_ahead() -> Vec<Scenario> {
    vec![
        Scenario::new("an increment and a read, all disks ahead of time")
            .disks_ahead(&[0, 1, 2])
            .client(0, [increment()])
            .client(1, [read()])
            .without_commit_messages(),
        Scenario::new("increments, a majority's disks ahead of time, a crash")
            .disks_ahead(&[0, 2])
            .client(0, [increment(), increment()])
            .without_commit_messages()
            .may_crash(&[2])
            .slow_disks(&[2])
            .budget(|budget| budget.crashes = 1),
        // Node 2 cannot vote until the clocks reach its ceiling, and the other two are a majority without it.
        Scenario::new("an increment and a read, one disk ahead of time")
            .disks_ahead(&[2])
            .client(0, [increment()])
            .client(1, [read()])
            .without_commit_messages(),
    ]
}

/// The scenarios that take minutes to hours, and gigabytes of memory.
pub(super) fn large() -> Vec<Scenario> {
    let slow_with_rising_ceilings = |name| two_increments(name).slow_disks(&[0, 1, 2]).ceilings_raised_every_round();
    vec![
        two_increments("two increments, a retry").budget(|budget| budget.round_timeouts = 1),
        vote_settled_by_another_node("a read, and a vote that is settled for a disk that is ahead").client(1, [read()]),
        two_increments("two increments, a retry and a duplicate").budget(|budget| {
            budget.round_timeouts = 1;
            budget.duplicates = 1;
        }),
        two_increments("two increments, slow disks, a crash")
            .slow_disks(&[0, 1, 2])
            .budget(|budget| budget.crashes = 1),
        slow_with_rising_ceilings("two increments, slow disks, ceilings raised every round"),
        slow_with_rising_ceilings("two increments, slow disks, ceilings raised every round, a crash and a retry")
            .without_commit_messages()
            .budget(|budget| {
                budget.crashes = 1;
                budget.round_timeouts = 1;
            }),
        two_increments("two increments, nodes 0 and 1 cut off from each other, two crashes and two retries")
            .network(cut_0_1)
            .budget(|budget| {
                budget.crashes = 2;
                budget.round_timeouts = 2;
            }),
        two_increments("two increments, messages to oneself delayed, two retries")
            .delays_self_messages(&[0])
            .may_time_out(&[0])
            .node_1_clock_ahead_of_first_retry()
            .without_commit_messages()
            .budget(|budget| budget.round_timeouts = 2),
        Scenario::new("reads beside an increment, and commits").client(0, [increment()]).client(1, [read(), read()]),
        Scenario::new("updates folded into one round, and a rival")
            .client(0, [increment()])
            .client(0, [increment()])
            .client(1, [increment()]),
        Scenario::new("two readers, a slow disk")
            .client(0, [increment()])
            .client(1, [read()])
            .client(2, [read()])
            .slow_disks(&[2])
            .without_commit_messages(),
        Scenario::new("three increments").client(0, [increment()]).client(1, [increment()]).client(2, [increment()]),
        Scenario::new("direct rounds, a rival and a retry")
            .client(0, [increment(), increment()])
            .client(1, [increment()])
            .budget(|budget| budget.round_timeouts = 1),
        Scenario::new("a rival, every round prepared")
            .client(0, [increment(), increment()])
            .client(1, [increment()])
            .without_direct_rounds(),
        Scenario::new("reads beside an increment, slow disks, a crash")
            .client(0, [increment()])
            .client(1, [read(), read()])
            .slow_disks(&[0, 1, 2])
            .budget(|budget| budget.crashes = 1),
        two_local_writes("local writes of two nodes, a read").client(2, [read()]).without_commit_messages(),
        two_local_writes("local writes of two nodes, a crash and a retry").budget(|budget| {
            budget.crashes = 1;
            budget.round_timeouts = 1;
        }),
        Scenario::new("local writes between increments, a read")
            .client(0, [increment(), local_put("10"), increment(), local_put("20")])
            .client(1, [read()])
            .without_commit_messages(),
        voter_replaced("a voter replaced, an increment, a read, an open vote settled")
            .compared_by_new_voters(&[1, 3])
            .compared_with_old_voters(&[0, 2])
            .network(cut_0_1_and_2_3)
            .budget(|budget| budget.settles = 1),
        late_increment_after_gc("a tombstone collected, an increment that comes late"),
        deletion_chosen_again("a tombstone collected that was chosen again"),
        with_one_gc("a tombstone collected, put and read meanwhile, a floor adopted")
            .initial_value_on(&[0, 1, 2])
            .client(0, [del(), put_if_absent("a")])
            .client(2, [read()])
            .adopting_gc_floors(),
        file_lost("a shard's file is lost, increments, a read, a crash").budget(|budget| budget.crashes = 1),
        file_lost_beside_a_crash("a shard's file is lost while another node crashes")
            .budget(|budget| budget.settles = 1),
        Scenario::new("a voter added, an increment, a read")
            .client(0, [increment()])
            .client(3, [read()])
            .voters_change_to(&[0, 1, 2, 3])
            .compared_by_new_voters(&[0, 1, 3])
            .compared_with_old_voters(&[0, 1])
            .without_commit_messages()
            .network(node_3_reaches_only_1),
        Scenario::new("a voter removed, an increment, a read")
            .client(2, [increment()])
            .client(0, [read()])
            .voters_change_to(&[0, 1])
            .compared_by_new_voters(&[0, 1])
            .compared_with_old_voters(&[0, 1])
            .without_commit_messages(),
    ]
}

/// Nodes 0 and 1 each make a local write.
fn two_local_writes(name: &'static str) -> Scenario {
    Scenario::new(name).client(0, [local_put("10")]).client(1, [local_put("20")])
}

/// A local write on one node, and an increment and a read on another.
fn local_write_beside_increment(name: &'static str) -> Scenario {
    Scenario::new(name).client(0, [local_put("10")]).client(1, [increment(), read()])
}

/// Nodes 0 and 1 read a value that has expired by node 1's clock, but not by node 0's.
pub(super) fn reads_of_an_expiring_value(name: &'static str) -> Scenario {
    Scenario::new(name).expiring_value_on(&[0, 1, 2]).client(0, [read()]).client(1, [read()]).without_commit_messages()
}

/// Node 0 replaces a value, while node 1 deletes it as expired.
pub(super) fn expiry_beside_a_put(name: &'static str) -> Scenario {
    let scenario = Scenario::new(name)
        .expiring_value_on(&[0, 1, 2])
        .client(0, [put("7")])
        .client(1, [delete_if_expired(), read()]);
    scenario.without_commit_messages()
}

/// A node loses its shard's file while nodes 0 and 1, which cannot reach each other, both increment, and node 1 then reads.
fn file_lost(name: &'static str) -> Scenario {
    let scenario = Scenario::new(name).client(0, [increment()]).client(1, [increment(), read()]);
    scenario.node_1_clock_ahead().network(cut_0_1).budget(|budget| budget.file_losses = 1)
}

/// Node 0's increment may be chosen by nodes 1 and 2 alone, while node 0 loses its own unsynced vote in a crash. A node loses its file.
pub(super) fn file_lost_beside_a_crash(name: &'static str) -> Scenario {
    let scenario = Scenario::new(name).client(0, [increment(), read()]).slow_disks(&[0]).may_crash(&[0]);
    scenario.network(node_0_reads_only_with_2).budget(|budget| (budget.crashes, budget.file_losses) = (1, 1))
}

/// Node 0 holds a value together with node 1. It loses its file, and then loses the restored rows in a crash.
pub(super) fn file_lost_before_a_crash(name: &'static str) -> Scenario {
    let scenario = Scenario::new(name).initial_value_on(&[0, 1]).client(2, [read()]).slow_disks(&[0]).may_crash(&[0]);
    scenario.network(cut_1_2).without_commit_messages().budget(|budget| (budget.crashes, budget.file_losses) = (1, 1))
}

/// Tombstones may be garbage-collected once.
pub(super) fn with_one_gc(name: &'static str) -> Scenario {
    Scenario::new(name).budget(|budget| budget.gc_runs = 1)
}

/// Node 2 never had the value that is deleted and garbage-collected, and is sent rows at any time.
pub(super) fn late_rows_after_gc(name: &'static str) -> Scenario {
    let scenario = with_one_gc(name).initial_value_on(&[0, 1]).client(0, [del(), read()]);
    scenario.without_commit_messages().network(node_2_never_votes).budget(|budget| budget.repairs = 3)
}

/// The increment was requested before the deletion, and its vote arrives after the tombstone was collected.
pub(super) fn late_increment_after_gc(name: &'static str) -> Scenario {
    with_one_gc(name)
        .initial_value_on(&[0, 1, 2])
        .client(0, [increment()])
        .client(1, [del()])
        .delays_self_messages(&[0])
        .without_direct_rounds()
        .without_commit_messages()
        .network(each_node_needs_the_next)
        .budget(|budget| budget.repairs = 2)
}

/// Node 1 settles its vote for node 0's deletion. So the deletion is chosen again, with its old version but a ballot above the GC floor.
pub(super) fn deletion_chosen_again(name: &'static str) -> Scenario {
    with_one_gc(name)
        .initial_value_on(&[0, 1, 2])
        .client(0, [del(), put_if_absent("a"), read()])
        .node_1_clock_ahead()
        .without_direct_rounds()
        .without_commit_messages()
        .network(node_1_settles_only_with_2)
        .budget(|budget| (budget.settles, budget.repairs) = (1, 1))
}

/// The new node 3 takes the place of node 2, beside an increment on node 0 and a read on node 3.
pub(super) fn voter_replaced(name: &'static str) -> Scenario {
    Scenario::new(name)
        .client(0, [increment()])
        .client(3, [read()])
        .voters_change_to(&[0, 1, 3])
        .without_commit_messages()
}
