//! The scenarios that the model checker searches: small ones before every change lands, larger ones on request, and for
//! every fault the smallest known one in which it does harm.
//!
//! A *world* is a scenario: one key, three voters unless it changes them, their clients, and a `budget` of the failures that may happen.
//! A *fault* is a deliberate bug in the protocol (`faults.rs`), which the checker must catch. `scenario.rs` has the builder's methods:
//!
//! - `mortal`, `slow_disks`, `impatient`, `deaf`: the nodes that may crash, whose syncs take time, whose timeouts may fire, and whose
//!   messages to themselves are delayed.
//! - `ahead`: node 1's clock is this many milliseconds ahead. `seeded`: these nodes begin with the value "5".
//! - `without_commits`: no node is told what another has chosen. `tight_ceilings`: every round has to raise the ceiling.
//! - `next`: the voters after a change. `scan(new, old)`: which new voters compare rows with which old ones.
//! - In the budget, `ticks` are timeouts that fire, `expiries` clients that give up, `forgets` promises dropped from memory, `repairs` rows
//!   sent to a node that missed them, and `losses` lost shard files.
//!
//! `take` writes only if the key is absent, and `local` is a local write. A *direct round* skips the Prepare (rule 5 of docs/protocol.md).
//!
//! A set of nodes is written as bits: `0b101` means nodes 0 and 2. The functions at the end of the file that are
//! passed to `lost` return true for a message that is never delivered. They often name a pair of nodes by its sum: of three nodes, `from +
//! to == 1` means 0 and 1, in either direction. In the scenarios' names, a "forgotten" deletion is a garbage-collected tombstone.

use super::faults::Fault;
use super::scenario::{Scenario, cas, collect, del, increment, local, put, read, take};
use crate::replication::register::Body;

/// Two nodes that each add one: the basis of most scenarios.
fn two_increments(name: &'static str) -> Scenario {
    Scenario::new(name).client(0, [increment()]).client(1, [increment()])
}

/// The writer's node crashes, and returns with its disk ahead of the clock. So another node has to settle its open vote.
fn settled_for_another(name: &'static str) -> Scenario {
    let scenario = Scenario::new(name).client(0, [increment()]).restarting_ahead().mortal(0b001).without_commits();
    scenario.budget(|left| (left.crashes, left.settles) = (1, 1))
}

/// The worlds that `cargo test` and `tests/long` search exhaustively.
pub(super) fn small() -> Vec<Scenario> {
    vec![
        two_increments("two increments"),
        two_increments("two increments, apart, a retry").lost(apart).ahead(1).budget(|left| left.ticks = 1),
        two_increments("two increments, a retry, no commits")
            .impatient(0b001)
            .without_commits()
            .budget(|left| left.ticks = 1),
        two_increments("two increments, a duplicate").without_commits().budget(|left| left.duplicates = 1),
        two_increments("two increments, apart, slow disks, a crash")
            .slow_disks(0b100)
            .lost(apart)
            .ahead(1)
            .budget(|left| left.crashes = 1),
        two_increments("two increments, tight ceilings, a crash")
            .tight_ceilings()
            .lost(apart)
            .mortal(0b101)
            .without_commits()
            .budget(|left| left.crashes = 1),
        two_increments("two increments, promises forgotten").without_commits().budget(|left| left.forgets = 1),
        two_increments("two increments, impatient clients").without_commits().budget(|left| left.expiries = 1),
        two_increments("two increments, a question about what is left open")
            .lost(apart)
            .mortal(0b001)
            .budget(|left| (left.crashes, left.settles) = (1, 1)),
        two_increments("two increments, a vote on a disk that comes back ahead")
            .restarting_ahead()
            .mortal(0b100)
            .without_commits()
            .budget(|left| left.crashes = 1),
        settled_for_another("an increment whose vote is settled for a disk that is ahead"),
        Scenario::new("direct rounds and a rival")
            .client(0, [increment(), increment()])
            .client(1, [increment()])
            .without_commits(),
        Scenario::new("updates folded into one round")
            .client(0, [increment()])
            .client(0, [increment()])
            .client(1, [read()])
            .without_commits()
            .lost(apart),
        Scenario::new("reads beside an increment")
            .client(0, [increment()])
            .client(1, [read(), read()])
            .without_commits(),
        Scenario::new("reads beside an increment, a slow disk, a crash")
            .client(0, [increment()])
            .client(1, [read(), read()])
            .slow_disks(0b100)
            .mortal(0b100)
            .lost(apart)
            .budget(|left| left.crashes = 1),
        Scenario::new("who takes it").client(0, [take("a")]).client(1, [take("b"), read()]).without_commits(),
        Scenario::new("compare and set")
            .client(0, [take("a"), cas("a", "c")])
            .client(1, [cas("a", "b")])
            .without_commits(),
        local_write("a local write beside an increment and a read").without_commits(),
        local_write("a local write, apart, a retry")
            .lost(apart)
            .ahead(1)
            .impatient(0b001)
            .budget(|left| left.ticks = 1),
        Scenario::new("a local write, an increment, a crash")
            .client(0, [local("10")])
            .client(1, [increment()])
            .slow_disks(0b001)
            .mortal(0b001)
            .without_commits()
            .lost(apart)
            .budget(|left| left.crashes = 1),
        two_local_writes("local writes of two nodes").without_commits(),
        Scenario::new("a local write between a node's others")
            .client(0, [increment(), local("10"), increment()])
            .without_commits(),
        expired("an expired value, read by clocks that differ").client(0, [read()]),
        Scenario::new("an expired value, increments by clocks that differ")
            .expiring(0b111)
            .client(0, [increment()])
            .client(1, [increment()])
            .without_commits(),
        collected_beside_a_put("an expired value deleted beside a put"),
        replaced("a voter replaced, an increment, a read").scan(0b1010, 0b110).lost(new_hears_one),
        rows_that_come_late("a deletion forgotten, rows that come late"),
        collected("a put forgotten by nobody", 0).client(0, [take("a")]).client(2, [read()]).lost(in_a_row),
        rows_that_come_late("a deletion forgotten, its floor adopted").adopting(),
        collected("a deletion forgotten, slow disks, a crash", 0b111)
            .client(0, [del()])
            .slow_disks(0b010)
            .mortal(0b010)
            .lost(in_a_row)
            .budget(|left| (left.crashes, left.repairs) = (1, 1)),
        file_lost("a shard's file is lost, increments, a read"),
        file_lost_before_a_crash("a shard's file is lost, and the node crashes").client(0, [increment()]),
    ]
}

/// Worlds in which some nodes' disks are an hour ahead of all clocks, because those nodes' clocks once were.
pub(super) fn ahead_of_time() -> Vec<Scenario> {
    vec![
        Scenario::new("an increment and a read, all disks ahead of time")
            .ahead_disks(0b111)
            .client(0, [increment()])
            .client(1, [read()])
            .without_commits(),
        Scenario::new("increments, a majority's disks ahead of time, a crash")
            .ahead_disks(0b101)
            .client(0, [increment(), increment()])
            .without_commits()
            .mortal(0b100)
            .slow_disks(0b100)
            .budget(|left| left.crashes = 1),
        // The third node cannot vote until that time has come, and the others do without it.
        Scenario::new("an increment and a read, one disk ahead of time")
            .ahead_disks(0b100)
            .client(0, [increment()])
            .client(1, [read()])
            .without_commits(),
    ]
}

/// The worlds that take minutes to hours, and gigabytes of memory.
pub(super) fn large() -> Vec<Scenario> {
    let full = |name| two_increments(name).slow_disks(0b111).tight_ceilings();
    vec![
        two_increments("two increments, a retry").budget(|left| left.ticks = 1),
        settled_for_another("a read, and a vote that is settled for a disk that is ahead").client(1, [read()]),
        two_increments("two increments, a retry and a duplicate").budget(|left| {
            left.ticks = 1;
            left.duplicates = 1;
        }),
        two_increments("two increments, slow disks, a crash").slow_disks(0b111).budget(|left| left.crashes = 1),
        full("two increments, slow disks, tight ceilings"),
        full("two increments, slow disks, tight ceilings, a crash and a retry").without_commits().budget(|left| {
            left.crashes = 1;
            left.ticks = 1;
        }),
        two_increments("two increments, apart, two crashes and two retries").lost(apart).budget(|left| {
            left.crashes = 2;
            left.ticks = 2;
        }),
        two_increments("two increments, messages to oneself delayed, two retries")
            .deaf(0b001)
            .impatient(0b001)
            .ahead(1500)
            .without_commits()
            .budget(|left| left.ticks = 2),
        Scenario::new("reads beside an increment, and commits").client(0, [increment()]).client(1, [read(), read()]),
        Scenario::new("updates folded into one round, and a rival")
            .client(0, [increment()])
            .client(0, [increment()])
            .client(1, [increment()]),
        Scenario::new("two readers, a slow disk")
            .client(0, [increment()])
            .client(1, [read()])
            .client(2, [read()])
            .slow_disks(0b100)
            .without_commits(),
        Scenario::new("three increments").client(0, [increment()]).client(1, [increment()]).client(2, [increment()]),
        Scenario::new("direct rounds, a rival and a retry")
            .client(0, [increment(), increment()])
            .client(1, [increment()])
            .budget(|left| left.ticks = 1),
        Scenario::new("a rival, every round prepared")
            .client(0, [increment(), increment()])
            .client(1, [increment()])
            .without_direct_rounds(),
        Scenario::new("reads beside an increment, slow disks, a crash")
            .client(0, [increment()])
            .client(1, [read(), read()])
            .slow_disks(0b111)
            .budget(|left| left.crashes = 1),
        two_local_writes("local writes of two nodes, a read").client(2, [read()]).without_commits(),
        two_local_writes("local writes of two nodes, a crash and a retry").budget(|left| {
            left.crashes = 1;
            left.ticks = 1;
        }),
        Scenario::new("local writes between a node's others, a read")
            .client(0, [increment(), local("10"), increment(), local("20")])
            .client(1, [read()])
            .without_commits(),
        replaced("a voter replaced, an increment, a read, what was open is settled")
            .scan(0b1010, 0b101)
            .lost(in_two_halves_but_for_two)
            .budget(|left| left.settles = 1),
        increment_that_comes_late("a deletion forgotten, an increment that comes late"),
        deletion_chosen_again("a deletion forgotten that was chosen again"),
        collected("a deletion forgotten, put and read meanwhile, a floor adopted", 0b111)
            .client(0, [del(), take("a")])
            .client(2, [read()])
            .adopting(),
        file_lost("a shard's file is lost, increments, a read, a crash").budget(|left| left.crashes = 1),
        file_lost_beside_a_crash("a shard's file is lost where another node crashes").budget(|left| left.settles = 1),
        Scenario::new("a voter added, an increment, a read")
            .client(0, [increment()])
            .client(3, [read()])
            .next(0b1111)
            .scan(0b1011, 0b011)
            .without_commits()
            .lost(new_hears_one),
        Scenario::new("a voter removed, an increment, a read")
            .client(2, [increment()])
            .client(0, [read()])
            .next(0b0011)
            .scan(0b011, 0b011)
            .without_commits(),
    ]
}

/// Nodes 0 and 1 each make a local write.
fn two_local_writes(name: &'static str) -> Scenario {
    Scenario::new(name).client(0, [local("10")]).client(1, [local("20")])
}

/// A local write on one node, and an increment and a read on another.
fn local_write(name: &'static str) -> Scenario {
    Scenario::new(name).client(0, [local("10")]).client(1, [increment(), read()])
}

/// The world in which `fault` is to be caught.
pub(super) fn of(fault: Fault, name: &'static str) -> Scenario {
    // The two starting points: a scenario without clients, and one with two increments.
    let nobody = || Scenario::new(name).without_commits();
    let two = || two_increments(name).without_commits();
    let world = match fault {
        Fault::OldValueWhileUnflushed => two().slow_disks(0b100).ahead(1).lost(apart),
        Fault::CeilingAfterTheReply => {
            two().slow_disks(0b100).tight_ceilings().ahead(1).lost(apart).mortal(0b100).budget(|left| left.crashes = 1)
        }
        Fault::NoFloorAfterRestart => two().ahead(1).lost(apart).mortal(0b100).budget(|left| left.crashes = 1),
        Fault::ForgettingSilently => two().ahead(1).lost(apart).budget(|left| left.forgets = 1),
        Fault::AlwaysApplyingAgain | Fault::BaseAlone => two().ahead(1).lost(apart).budget(|left| left.ticks = 1),
        Fault::LatestAttemptAlone => {
            two().ahead(1500).lost(votes_unheard).impatient(0b001).budget(|left| left.ticks = 2)
        }
        Fault::BypassedTryForgotten => {
            two().ahead(1500).lost(votes_unheard).impatient(0b001).deaf(0b001).budget(|left| left.ticks = 2)
        }
        Fault::UnprovenBase => nobody().client(0, [increment()]).client(1, [cas("0", "5"), read()]).ahead(1),
        Fault::DirectTwice => {
            let asked = nobody().client(0, [increment(), increment(), put("9")]).client(1, [read()]);
            asked.budget(|left| left.expiries = 1)
        }
        Fault::DirectOfAnother => Scenario::new(name).client(0, [increment()]).client(1, [increment(), increment()]),
        Fault::DirectRenumbered => {
            nobody().client(0, [increment(), increment()]).client(1, [increment()]).ahead(1).lost(apart)
        }
        Fault::UnflushedRead => nobody()
            .client(0, [increment(), read()])
            .client(1, [read()])
            .slow_disks(0b100)
            .mortal(0b100)
            .lost(apart)
            .budget(|left| (left.crashes, left.expiries) = (1, 1)),
        Fault::HighestWithoutCompleting => nobody().client(0, [increment()]).client(1, [read(), read()]),
        Fault::CopiedAsAVote => two().ahead(1),
        Fault::MergedPastPromises => {
            let asked = nobody().client(0, [local("10")]).client(1, [increment()]).client(2, [read()]);
            asked.ahead(1).lost(through_node_0).impatient(0b100).budget(|left| left.ticks = 1)
        }
        Fault::DrainedWithoutCondition => {
            nobody().client(0, [local("10")]).client(1, [increment()]).impatient(0b001).budget(|left| left.ticks = 1)
        }
        Fault::DirectBelowLocalWrite => {
            nobody().client(0, [increment(), local("10"), local("20"), increment()]).full_outboxes()
        }
        Fault::DirectSwap | Fault::NoScan | Fault::ScanBeforeInstalling | Fault::ScanBeforeSettling => {
            replaced(name).scan(0b1010, 0b110).lost(in_two_halves)
        }
        Fault::ReadsOnTheOldMajority => {
            nobody().client(3, [increment()]).client(2, [read()]).next(0b1011).scan(0b1001, 0b011).lost(new_beside_old)
        }
        Fault::DropOnceChosen => collected(name, 0b111).client(0, [del()]).client(2, [read()]).without_commits(),
        Fault::DropWithoutFloor => rows_that_come_late(name),
        Fault::AbsentLowest => increment_that_comes_late(name),
        Fault::FloorWhileIncomplete => collected(name, 0b011).client(2, [read()]),
        Fault::NothingRefused => collected(name, 0).client(0, [take("a")]).client(2, [read()]).lost(in_a_row),
        Fault::LookBeforeSettling => {
            collected(name, 0).client(0, [take("a")]).client(2, [read()]).lost(in_a_row).without_commits()
        }
        Fault::DropByVersion => deletion_chosen_again(name),
        Fault::VotesWithoutFile | Fault::RegainedFromOne => {
            nobody().seeded(0b101).client(1, [read()]).lost(apart).budget(|left| left.losses = 1)
        }
        Fault::RegainedUnsettled => file_lost_beside_a_crash(name),
        Fault::RegainedUnsynced => file_lost_before_a_crash(name),
        Fault::ExpiredUnsettled => expired(name),
        Fault::CollectedUnseen => collected_beside_a_put(name),
    };
    world.fault(Some(fault))
}

/// A value that has expired by the time of node 1, and not by that of node 0.
fn expired(name: &'static str) -> Scenario {
    Scenario::new(name).expiring(0b111).client(0, [read()]).client(1, [read()]).without_commits()
}

/// A value that expires, replaced by node 0 while node 1 has it deleted.
fn collected_beside_a_put(name: &'static str) -> Scenario {
    let both = Scenario::new(name).expiring(0b111).client(0, [put("7")]).client(1, [collect(), read()]);
    both.without_commits()
}

/// A node loses its shard's file while nodes 0 and 1, which cannot reach each other, both increment, and node 1 then reads.
fn file_lost(name: &'static str) -> Scenario {
    let asked = Scenario::new(name).client(0, [increment()]).client(1, [increment(), read()]);
    asked.ahead(1).lost(apart).budget(|left| left.losses = 1)
}

/// Nodes 1 and 2 vote for a value, and node 0 forgets it as it crashes.
fn file_lost_beside_a_crash(name: &'static str) -> Scenario {
    let asked = Scenario::new(name).client(0, [increment(), read()]).slow_disks(0b001).mortal(0b001);
    asked.lost(read_with_two).budget(|left| (left.crashes, left.losses) = (1, 1))
}

/// Node 0 holds a value together with node 1. It loses its file, and then loses the restored rows in a crash.
fn file_lost_before_a_crash(name: &'static str) -> Scenario {
    let asked = Scenario::new(name).seeded(0b011).client(2, [read()]).slow_disks(0b001).mortal(0b001);
    asked.lost(through_node_0).without_commits().budget(|left| (left.crashes, left.losses) = (1, 1))
}

/// Node 0 writes with node 1 but reads only with node 2, and sends node 1 no Commit. Nodes 1 and 2 do not hear of each other.
fn read_with_two(from: usize, to: usize, body: &Body) -> bool {
    match (from, to) {
        (0, 1) => matches!(body, Body::Read { .. } | Body::Commit { .. }),
        (1, 0) => matches!(body, Body::Held { .. }),
        _ => from + to == 3,
    }
}

/// The nodes in `seeded` begin with a value, and tombstones may be garbage-collected once.
fn collected(name: &'static str, seeded: u8) -> Scenario {
    Scenario::new(name).seeded(seeded).budget(|left| left.collections = 1)
}

/// Node 2 never had the value that is deleted and garbage-collected, and is sent rows at any time.
fn rows_that_come_late(name: &'static str) -> Scenario {
    let asked = collected(name, 0b011).client(0, [del(), read()]);
    asked.without_commits().lost(two_hears_rows).budget(|left| left.repairs = 3)
}

/// The increment was requested before the deletion, and its vote arrives after the tombstone was collected.
fn increment_that_comes_late(name: &'static str) -> Scenario {
    collected(name, 0b111)
        .client(0, [increment()])
        .client(1, [del()])
        .deaf(0b001)
        .without_direct_rounds()
        .without_commits()
        .lost(zero_asks_one)
        .budget(|left| left.repairs = 2)
}

/// A deletion that is completed at a ballot above the GC floor.
fn deletion_chosen_again(name: &'static str) -> Scenario {
    collected(name, 0b111)
        .client(0, [del(), take("a"), read()])
        .ahead(1)
        .without_direct_rounds()
        .without_commits()
        .lost(one_settles_with_two)
        .budget(|left| (left.settles, left.repairs) = (1, 1))
}

/// Node 2 never votes: it only gets rows (`Chosen`) from node 0, and answers its Reads. Node 1 gets all of node 0's messages but Reads,
/// and node 0 gets all of node 1's. Nodes 1 and 2 cannot reach each other.
fn two_hears_rows(from: usize, to: usize, body: &Body) -> bool {
    match (from, to) {
        (0, 2) => !matches!(body, Body::Read { .. } | Body::Chosen { .. }),
        (2, 0) => !matches!(body, Body::Held { .. }),
        (0, 1) => matches!(body, Body::Read { .. }),
        (1, 0) => false,
        _ => from != to,
    }
}

/// Nodes 0 and 2 cannot reach each other, and node 1's Prepares and Accepts do not reach node 0. So node 0's rounds need node 1, and node
/// 1's rounds need node 2.
fn zero_asks_one(from: usize, to: usize, body: &Body) -> bool {
    match (from, to) {
        (1, 0) => matches!(body, Body::Prepare { .. } | Body::Accept { .. }),
        _ => from + to == 2 && from != to,
    }
}

/// Nodes 0 and 2 do not hear of each other.
fn in_a_row(from: usize, to: usize, _: &Body) -> bool {
    from + to == 2 && from != to
}

/// Node 0 writes with node 1 and reads with node 2. Node 1's rounds and rows reach only node 2.
fn one_settles_with_two(from: usize, to: usize, body: &Body) -> bool {
    match (from, to) {
        (0, 1) => matches!(body, Body::Read { .. }),
        (0, 2) => !matches!(body, Body::Read { .. }),
        (2, 0) => !matches!(body, Body::Held { .. }),
        (1, 0) => matches!(body, Body::Prepare { .. } | Body::Accept { .. } | Body::Chosen { .. }),
        _ => false,
    }
}

/// The new node 3 exchanges messages only with node 1. Nodes 0, 1 and 2 all reach each other.
fn new_hears_one(from: usize, to: usize, _: &Body) -> bool {
    from != to && (from == 3 || to == 3) && from + to != 4
}

/// Like `in_two_halves`, but nodes 1 and 2 also reach each other, and so do nodes 0 and 3.
fn in_two_halves_but_for_two(from: usize, to: usize, body: &Body) -> bool {
    in_two_halves(from, to, body) && from + to != 3
}

/// The new node 3 takes the place of node 2, beside an increment on node 0 and a read on node 3.
fn replaced(name: &'static str) -> Scenario {
    Scenario::new(name).client(0, [increment()]).client(3, [read()]).next(0b1011).without_commits()
}

/// Nodes 0 and 2 hear of each other, and nodes 1 and 3.
fn in_two_halves(from: usize, to: usize, _: &Body) -> bool {
    from != to && from.abs_diff(to) != 2
}

/// Nodes 0 and 3 hear of each other, and nodes 1 and 2.
fn new_beside_old(from: usize, to: usize, _: &Body) -> bool {
    from != to && from + to != 3
}

/// Nodes 1 and 2 do not hear of each other.
fn through_node_0(from: usize, to: usize, _: &Body) -> bool {
    from + to == 3
}

/// Nodes 0 and 1 do not hear of each other.
fn apart(from: usize, to: usize, _: &Body) -> bool {
    from + to == 1
}

/// Node 2 gets only Accepts from node 0, and none of its messages reach node 0. Node 1's Prepares and Accepts do not reach node 0.
fn votes_unheard(from: usize, to: usize, body: &Body) -> bool {
    match (from, to) {
        (0, 2) => !matches!(body, Body::Accept { .. }),
        (2, 0) => true,
        (1, 0) => matches!(body, Body::Prepare { .. } | Body::Accept { .. }),
        _ => false,
    }
}
