//! For each *fault*, a deliberate bug in the protocol, the smallest known scenario in which it does harm.
//!
//! `client(n, [..])` adds a client on node `n` that requests these updates in order. Lists such as `&[0, 2]` name nodes. `network` rules
//! out some messages, and `budget` says how often each kind of failure may happen. A comment covers the arms up to the next comment.

use super::faults::Fault;
use super::networks::{
    cut_0_1, cut_0_2, cut_1_2, node_0_misses_votes_of_2, only_links_0_2_and_1_3, only_links_0_3_and_1_2,
};
use super::scenario::{Scenario, cas, del, increment, local_put, put, put_if_absent, read};
use super::worlds::{
    deletion_chosen_again, expiry_beside_a_put, file_lost_before_a_crash, file_lost_beside_a_crash,
    late_increment_after_gc, late_rows_after_gc, reads_of_an_expiring_value, two_increments, voter_replaced,
    with_one_gc,
};

/// The scenario in which `fault` must be caught, with that fault injected. The comments say what each is built to allow.
pub(super) fn exposing(fault: Fault, name: &'static str) -> Scenario {
    let no_clients = || Scenario::new(name).without_commit_messages();
    let increments = || two_increments(name).without_commit_messages();
    let scenario = match fault {
        // Both proposers need node 2. Its slow disk is still writing one's vote when the other's Prepare arrives.
        Fault::OldValueWhileUnflushed => increments().slow_disks(&[2]).node_1_ahead_millis(1).network(cut_0_1),
        // Node 2 crashes after its promise has left, but before the ceiling that backs the promise is on its disk.
        Fault::CeilingAfterTheReply => increments()
            .slow_disks(&[2])
            .tight_ceilings()
            .node_1_ahead_millis(1)
            .network(cut_0_1)
            .may_crash(&[2])
            .budget(|budget| budget.crashes = 1),
        // Node 2 loses its promise to one proposer, by a crash or by eviction, and then accepts a lower ballot from the other.
        Fault::NoFloorAfterRestart => {
            increments().node_1_ahead_millis(1).network(cut_0_1).may_crash(&[2]).budget(|budget| budget.crashes = 1)
        }
        Fault::PromisesEvictedWithoutFloor => {
            increments().node_1_ahead_millis(1).network(cut_0_1).budget(|budget| budget.promise_evictions = 1)
        }
        // A round times out, and the other proposer builds on its record. The retry must not increment again.
        Fault::RetryAlwaysReapplies | Fault::LineageIgnored => {
            increments().node_1_ahead_millis(1).network(cut_0_1).budget(|budget| budget.round_timeouts = 1)
        }
        // Node 0 retries twice, while node 1 may find its earlier record on node 2.
        Fault::OnlyLastBallotSought => increments()
            .node_1_ahead_millis(1500)
            .network(node_0_misses_votes_of_2)
            .may_time_out(&[0])
            .budget(|budget| budget.round_timeouts = 2),
        Fault::EarlierTriesForgotten => increments()
            .node_1_ahead_millis(1500)
            .network(node_0_misses_votes_of_2)
            .may_time_out(&[0])
            .delays_self_messages(&[0])
            .budget(|budget| budget.round_timeouts = 2),
        // The compare-and-set fails because of an increment that only a minority has, and a later read does not see that.
        Fault::AnswerFromUnchosenBase => {
            no_clients().client(0, [increment()]).client(1, [cas("0", "5"), read()]).node_1_ahead_millis(1)
        }
        // A client gives up during a direct round (one without a Prepare), and its next write starts another.
        Fault::DirectBallotReused => {
            let scenario = no_clients().client(0, [increment(), increment(), put("9")]).client(1, [read()]);
            scenario.budget(|budget| budget.client_timeouts = 1)
        }
        // Both nodes write, so a direct round may follow, or overtake, the other node's record.
        Fault::DirectAfterOtherNode => {
            Scenario::new(name).client(0, [increment()]).client(1, [increment(), increment()])
        }
        Fault::DirectAtLaterBallot => no_clients()
            .client(0, [increment(), increment()])
            .client(1, [increment()])
            .node_1_ahead_millis(1)
            .network(cut_0_1),
        // A read sees a vote on node 2, which a crash then removes. A later read goes back.
        Fault::UnflushedRead => no_clients()
            .client(0, [increment(), read()])
            .client(1, [read()])
            .slow_disks(&[2])
            .may_crash(&[2])
            .network(cut_0_1)
            .budget(|budget| (budget.crashes, budget.client_timeouts) = (1, 1)),
        // One read sees an increment that only a minority has, and the next read asks the other nodes.
        Fault::ReadFromUnchosenVote => no_clients().client(0, [increment()]).client(1, [read(), read()]),
        // A copied vote ignores the promise that its node has given to the other proposer.
        Fault::UnchosenRecordCopiedAsVote => increments().node_1_ahead_millis(1),
        // A local write races with an increment on another node.
        Fault::LocalWriteStoredAsVote => {
            let scenario = no_clients().client(0, [local_put("10")]).client(1, [increment()]).client(2, [read()]);
            scenario
                .node_1_ahead_millis(1)
                .network(cut_1_2)
                .may_time_out(&[2])
                .budget(|budget| budget.round_timeouts = 1)
        }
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
            voter_replaced(name).comparing_rows(&[1, 3], &[1, 2]).network(only_links_0_2_and_1_3)
        }
        // Nodes 0 and 3 write as new voters, while nodes 1 and 2 read as old ones.
        Fault::ReadsOnTheOldMajority => no_clients()
            .client(3, [increment()])
            .client(2, [read()])
            .voters_change_to(&[0, 1, 3])
            .comparing_rows(&[0, 3], &[0, 1])
            .network(only_links_0_3_and_1_2),
        // A tombstone goes, while another replica still has the value, or a message with an older record is on its way.
        Fault::TombstoneDroppedOnceChosen => {
            with_one_gc(name, &[0, 1, 2]).client(0, [del()]).client(2, [read()]).without_commit_messages()
        }
        Fault::GcWithoutFloor => late_rows_after_gc(name),
        Fault::AbsentIgnoresGcFloor => late_increment_after_gc(name),
        // Node 2 has missed the initial value when its GC floor rises above that value.
        Fault::GcWithoutComparison => with_one_gc(name, &[0, 1]).client(2, [read()]),
        // A put at a ballot below the new GC floor is in flight during the collection, and node 2 misses it.
        Fault::GcWithoutRefusing => {
            with_one_gc(name, &[]).client(0, [put_if_absent("a")]).client(2, [read()]).network(cut_0_2)
        }
        Fault::GcCompareBeforeSettling => with_one_gc(name, &[])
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
        // The remaining scenarios are described in `worlds.rs`.
        Fault::RestoredWithOpenVotes => file_lost_beside_a_crash(name),
        Fault::VotesBeforeRestoreIsSynced => file_lost_before_a_crash(name),
        Fault::ExpiryNotWritten => reads_of_an_expiring_value(name),
        Fault::UnconditionalExpiryDelete => expiry_beside_a_put(name),
    };
    scenario.fault(Some(fault))
}
