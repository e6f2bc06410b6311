//! For each *fault*, a deliberate bug in the protocol, the smallest known scenario in which it does harm. `faults.rs` describes the faults.
//!
//! Every list such as `&[0, 2]` names nodes. The builder's methods (`scenario.rs`) that need explaining are:
//!
//! - `client(n, [..])` adds a client on node `n` that requests these updates in order.
//! - `network` rules out some messages. With `cut_0_1`, nodes 0 and 1 cannot reach each other, so both need node 2 for a majority.
//! - `budget` says how often each kind of failure may happen. `may_crash` and `may_time_out` limit those failures to some nodes.
//! - `slow_disks`: on these nodes a sync is a step of its own, so other events can come before it.
//! - `without_commit_messages`: a proposer does not tell the other nodes that its record is chosen.
//! - `delays_self_messages`: these nodes do not receive their own messages at once.
//! - `ceilings_raised_every_round`: ceilings are so low that every round has to raise them.
//! - `compared_by_new_voters`, `compared_with_old_voters`: in a change of voters, new voters compare their rows with old ones. The first
//!   limits which new voters do so, and the second with which old ones.
//! - `node_1_clock_ahead`: node 1's ballots are higher than those of the others, until those retry.
//!
//! A *direct round* is one that skips the Prepare. The *outbox* is where local writes wait until they are proposed.

use super::faults::Fault;
use super::flush_scenarios::{
    direct_round_on_lagging_node, increment_ahead_of_flush, open_put_beside_forgetting, put_by_slow_clock,
    value_flushed, value_swept,
};
use super::networks::{
    cut_0_1, cut_0_2, cut_1_2, node_0_misses_votes_of_2, only_links_0_2_and_1_3, only_links_0_3_and_1_2,
};
use super::safe_scenarios::{
    deletion_chosen_again, expiry_beside_a_put, file_lost_before_a_crash, file_lost_beside_a_crash,
    late_increment_after_gc, late_rows_after_gc, reads_of_an_expiring_value, two_increments, voter_replaced,
    with_one_gc,
};
use super::scenario::{Scenario, cas, del, increment, local_put, put, put_if_absent, read};

/// The scenario in which `fault` must be caught, with that fault injected. Each comment tells how the fault does its harm.
pub(super) fn exposing(fault: Fault, name: &'static str) -> Scenario {
    let no_clients = || Scenario::new(name).without_commit_messages();
    let increments = || two_increments(name).without_commit_messages();
    let scenario = match fault {
        // Both proposers need node 2. Its slow disk is still writing one's vote when the other's Prepare arrives.
        Fault::OldValueWhileUnflushed => increments().slow_disks(&[2]).node_1_clock_ahead().network(cut_0_1),
        // Node 2 crashes after its promise has left, but before the ceiling that backs the promise is on its disk.
        Fault::CeilingAfterTheReply => increments()
            .slow_disks(&[2])
            .ceilings_raised_every_round()
            .node_1_clock_ahead()
            .network(cut_0_1)
            .may_crash(&[2])
            .budget(|budget| budget.crashes = 1),
        // Node 2 loses its promise to one proposer in a crash, and then accepts a lower ballot from the other.
        Fault::NoFloorAfterRestart => {
            increments().node_1_clock_ahead().network(cut_0_1).may_crash(&[2]).budget(|budget| budget.crashes = 1)
        }
        // Node 2 evicts its promise to one proposer from memory, and then accepts a lower ballot from the other.
        Fault::PromisesEvictedWithoutFloor => {
            increments().node_1_clock_ahead().network(cut_0_1).budget(|budget| budget.promise_evictions = 1)
        }
        // A round times out, and the other proposer builds on its record. The retry must not increment again.
        Fault::RetryAlwaysReapplies | Fault::LineageIgnored => {
            increments().node_1_clock_ahead().network(cut_0_1).budget(|budget| budget.round_timeouts = 1)
        }
        // Node 0 retries twice. Node 1 builds on an earlier record of node 0, which node 0 then fails to recognize as its own.
        Fault::OnlyLastBallotChecked => increments()
            .node_1_clock_ahead_of_first_retry()
            .network(node_0_misses_votes_of_2)
            .may_time_out(&[0])
            .budget(|budget| budget.round_timeouts = 2),
        // Node 0 retries twice and forgets its first try, which node 1 may still find on node 2.
        Fault::EarlierTriesForgotten => increments()
            .node_1_clock_ahead_of_first_retry()
            .network(node_0_misses_votes_of_2)
            .may_time_out(&[0])
            .delays_self_messages(&[0])
            .budget(|budget| budget.round_timeouts = 2),
        // The compare-and-set fails because of an increment that only a minority has, and a later read does not see that.
        Fault::AnswerFromUnchosenBase => {
            no_clients().client(0, [increment()]).client(1, [cas("0", "5"), read()]).node_1_clock_ahead()
        }
        // A client gives up during a direct round, and its next write starts another one with the same ballot.
        Fault::DirectBallotReused => {
            let scenario = no_clients().client(0, [increment(), increment(), put("9")]).client(1, [read()]);
            scenario.budget(|budget| budget.client_timeouts = 1)
        }
        // Node 1 skips the Prepare although the key's latest record is node 0's.
        Fault::DirectAfterOtherNode => {
            Scenario::new(name).client(0, [increment()]).client(1, [increment(), increment()])
        }
        // Node 0's second increment skips the Prepare at too high a ballot, and so overwrites node 1's increment unseen.
        Fault::DirectAtLaterBallot => no_clients()
            .client(0, [increment(), increment()])
            .client(1, [increment()])
            .node_1_clock_ahead()
            .network(cut_0_1),
        // A read sees a vote on node 2, which a crash then removes. A later read returns the older value.
        Fault::UnflushedRead => no_clients()
            .client(0, [increment(), read()])
            .client(1, [read()])
            .slow_disks(&[2])
            .may_crash(&[2])
            .network(cut_0_1)
            .budget(|budget| (budget.crashes, budget.client_timeouts) = (1, 1)),
        // One read sees an increment that only a minority has, and the next read asks the other nodes.
        Fault::ReadFromUnchosenVote => no_clients().client(0, [increment()]).client(1, [read(), read()]),
        // A node copies one proposer's unchosen record and counts it as its vote, despite its promise to the other proposer.
        Fault::UnchosenRecordCopiedAsVote => increments().node_1_clock_ahead(),
        // Node 0 counts its local write as a vote, whatever it has promised to node 1's increment.
        Fault::LocalWriteStoredAsVote => {
            let scenario = no_clients().client(0, [local_put("10")]).client(1, [increment()]).client(2, [read()]);
            scenario.node_1_clock_ahead().network(cut_1_2).may_time_out(&[2]).budget(|budget| budget.round_timeouts = 1)
        }
        // Node 0's local write is proposed late, and overwrites node 1's newer increment.
        Fault::LocalWriteWithoutCondition => no_clients()
            .client(0, [local_put("10")])
            .client(1, [increment()])
            .may_time_out(&[0])
            .budget(|budget| budget.round_timeouts = 1),
        // The second increment follows local writes that are still in the outbox.
        Fault::DirectBelowLocalWrite => {
            no_clients().client(0, [increment(), local_put("10"), local_put("20"), increment()]).outboxes_never_drain()
        }
        // Nodes 0 and 2 are a majority of the old voters, and nodes 1 and 3 of the new ones. The first pair writes, the second reads.
        Fault::NoJointEpoch | Fault::NoComparison | Fault::CompareBeforeInstalling | Fault::CompareBeforeSettling => {
            voter_replaced(name)
                .compared_by_new_voters(&[1, 3])
                .compared_with_old_voters(&[1, 2])
                .network(only_links_0_2_and_1_3)
        }
        // Nodes 0 and 3 write as new voters, while nodes 1 and 2 read as old ones.
        Fault::ReadsOnTheOldMajority => no_clients()
            .client(3, [increment()])
            .client(2, [read()])
            .voters_change_to(&[0, 1, 3])
            .compared_by_new_voters(&[0, 3])
            .compared_with_old_voters(&[0, 1])
            .network(only_links_0_3_and_1_2),
        // A tombstone is dropped while another replica still has the value.
        Fault::TombstoneDroppedOnceChosen => with_one_gc(name)
            .initial_value_on(&[0, 1, 2])
            .client(0, [del()])
            .client(2, [read()])
            .without_commit_messages(),
        // The deleted value arrives late, after its tombstone was dropped, and no GC floor keeps it out.
        Fault::GcWithoutFloor => late_rows_after_gc(name),
        // An old increment's vote arrives after the tombstone was dropped, and outranks the absent row.
        Fault::AbsentIgnoresGcFloor => late_increment_after_gc(name),
        // Node 2 has missed the initial value when its GC floor rises above that value.
        Fault::GcWithoutComparison => with_one_gc(name).initial_value_on(&[0, 1]).client(2, [read()]),
        // A put at a ballot below the new GC floor is in flight during the collection, and node 2 misses it.
        Fault::GcWithoutRefusing => {
            with_one_gc(name).client(0, [put_if_absent("a")]).client(2, [read()]).network(cut_0_2)
        }
        // Node 2 misses a put, and its rows are compared while the votes for that put are still open.
        Fault::GcCompareBeforeSettling => with_one_gc(name)
            .client(0, [put_if_absent("a")])
            .client(2, [read()])
            .network(cut_0_2)
            .without_commit_messages(),
        // Node 1 chooses a deletion again, so that its version is below the GC floor and its ballot above.
        Fault::GcByVersion => deletion_chosen_again(name),
        // Only nodes 0 and 2 have the value, and node 1 can read only with node 2, which may lose its file.
        Fault::VotesWithoutFile | Fault::RestoredWithoutQuorum => no_clients()
            .initial_value_on(&[0, 2])
            .client(1, [read()])
            .network(cut_0_1)
            .budget(|budget| budget.file_losses = 1),
        // A lost file is restored from rows that lack an increment, because the votes for it are still open.
        Fault::RestoredWithOpenVotes => file_lost_beside_a_crash(name),
        // Node 0 restores its lost file, and a crash takes the restored rows away. It votes all the same.
        Fault::VotesBeforeRestoreIsSynced => file_lost_before_a_crash(name),
        // Node 1 reads the value as expired. Node 0, whose clock is behind, then still finds it.
        Fault::ExpiryNotWritten => reads_of_an_expiring_value(name),
        // Node 1 deletes the expired value after node 0 has replaced it.
        Fault::UnconditionalExpiryDelete => expiry_beside_a_put(name),
        // Node 1 increments the old value at a ballot above the flush's version, so the counter survives.
        Fault::WritesWhileFlushIsPending
        | Fault::FlushVersionFromClock
        | Fault::FlushVersionFromOneReplica
        | Fault::ReportBeforeInstalling => increment_ahead_of_flush(name),
        // A put that begins after the flush's answer gets a flushed version.
        Fault::FlushedBallotsAccepted => put_by_slow_clock(name),
        Fault::FlushedBallotsAcceptedAfterRestart => {
            put_by_slow_clock(name).may_crash(&[0, 2]).budget(|budget| budget.crashes = 2)
        }
        // Two nodes still read the old value.
        Fault::FlushAnsweredByOneReplica => value_flushed(name, &[0, 1]).client_after_flush(0, [read()]),
        Fault::DirectRoundOutlastsMissedFlush => direct_round_on_lagging_node(name),
        Fault::FlushForgottenWithValuesLeft => value_swept(name),
        // Node 2 has missed a put from before the flush, and so finds no flushed value.
        Fault::FlushForgottenAboveGcFloor => open_put_beside_forgetting(name),
    };
    scenario.fault(Some(fault))
}
