//! What `world.rs` searches, each scenario with the faults that it must catch. Replicas grant independently, so most have only one.

use super::world::LeaseFault::{self, *};
use super::world::Mishap::*;
use super::world::{LeaseScenario, search};
use super::*;

const TERM: Duration = GRANTOR_TERM;
const HALF: Duration = GRANTOR_TERM.checked_div(2).unwrap();
/// After this long a recalled key is leased again, and after an hour a holder is forgotten.
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

const ONE: LeaseScenario = LeaseScenario {
    name: "one holder and one replica",
    voters: (0b1, 0b1),
    reached: (0b111, 0b111),
    reads: &[(0, 0), (0, 0)],
    writes: &[&[0]],
    flushed_on: 0,
    times: &[HALF, HALF, HALF],
    mishaps: &[],
    running_clocks: (true, true),
    fill: |_| {},
    holder_bytes: AMPLE_BYTES,
    fault: None,
};
const TWO_KEYS: LeaseScenario =
    LeaseScenario { reads: &[(0, 0), (0, 1)], writes: &[&[0], &[1]], times: &[HALF, HALF], ..ONE };
/// The readers' and the writers' majorities share only replica 0.
const THREE: LeaseScenario =
    LeaseScenario { name: "three replicas", voters: (0b111, 0b111), reached: (0b011, 0b101), times: &[TERM], ..ONE };

/// Searches the whole scenario, and then once more with each fault, which must lead to a stale read.
fn holds_but_for(scenario: LeaseScenario, faults: &[LeaseFault]) {
    let name = scenario.name;
    println!(
        "| {name} | {} |",
        search(&scenario).unwrap_or_else(|story| panic!("{name}: a stale read after\n{story}"))
    );
    for &fault in faults {
        let Err(story) = search(&LeaseScenario { fault: Some(fault), ..scenario }) else {
            panic!("{name}: {fault:?} is not caught")
        };
        if std::env::var_os("MODEL_STORIES").is_some() {
            println!("{fault:?}:\n{story}");
        }
    }
}

#[test]
fn messages_may_be_lost_repeated_and_reordered() {
    holds_but_for(
        LeaseScenario { mishaps: &[RequestRepeated], ..ONE },
        &[TermCountedFromAnswer, VoteOnceRecallIsSent, RenewalWithoutRecalls, LateGrantTaken, GrantWithoutVouching],
    );
    holds_but_for(
        LeaseScenario { name: "a key that is leased again", writes: &[&[0], &[0]], times: &[MINUTE, TERM], ..ONE },
        &[LeaseWithoutVersion, AnyConfirmationReleases],
    );
    holds_but_for(
        LeaseScenario { name: "a lost link", mishaps: &[LinkEnds], times: &[TERM], ..ONE },
        &[FreedWhenLinkEnds],
    );
}

#[test]
fn one_of_a_holders_clocks_must_run_at_four_fifths_of_the_rate() {
    for (name, running_clocks) in [("a suspended machine", (false, true)), ("a date that is set back", (true, false))] {
        holds_but_for(LeaseScenario { name, running_clocks, ..ONE }, &[FrozenClock, TooMuchDrift]);
    }
}

#[test]
fn all_holders_all_keys_and_a_majority_count() {
    holds_but_for(
        LeaseScenario { name: "two holders", reads: &[(0, 0), (1, 0)], times: &[HALF, HALF], ..ONE },
        &[AnyConfirmationReleases, GrantDuringRecall],
    );
    holds_but_for(LeaseScenario { name: "a bundle", writes: &[&[0, 1], &[1]], ..TWO_KEYS }, &[BundleHeldByFirstKey]);
    // Pages are never leased, and their keys sort first.
    holds_but_for(
        LeaseScenario { name: "a page and its head", reads: &[(0, 1), (0, 1)], writes: &[&[0, 1]], ..ONE },
        &[BundleHeldByFirstKey],
    );
    holds_but_for(THREE, &[OneLeaseIsEnough]);
}

#[test]
fn either_side_may_restart_or_forget_the_other() {
    holds_but_for(
        LeaseScenario { name: "a replica restarts", mishaps: &[ReplicaRestarts], ..ONE },
        &[NoWaitAfterRestart, RecallNumbersReused, GapIgnored],
    );
    holds_but_for(
        LeaseScenario { name: "a holder restarts", mishaps: &[HolderRestarts], times: &[TERM, TERM], ..ONE },
        &[HolderIdReused],
    );
    holds_but_for(
        LeaseScenario { name: "a holder rejoins", mishaps: &[HolderRejoins], times: &[HALF, HALF], ..ONE },
        &[RecallNumbersForgotten],
    );
    holds_but_for(LeaseScenario { name: "a holder is forgotten", times: &[HOUR, TERM], ..TWO_KEYS }, &[GapIgnored]);
}

#[test]
fn tables_may_be_full() {
    holds_but_for(
        LeaseScenario { name: "recalls overflow", fill: |grantor| grantor.other_bytes = AMPLE_BYTES / 2, ..TWO_KEYS },
        &[GapIgnored],
    );
    holds_but_for(
        LeaseScenario {
            name: "a replica evicts",
            fill: |grantor| grantor.leased_bytes = AMPLE_BYTES / 4 * 3,
            ..TWO_KEYS
        },
        &[EvictionWithoutRecall],
    );
    holds_but_for(LeaseScenario { name: "a holder evicts", holder_bytes: 400, ..TWO_KEYS }, &[LateGrantTaken]);
}

#[test]
fn voters_may_change() {
    holds_but_for(
        LeaseScenario {
            name: "a voter is replaced",
            voters: (0b01, 0b10),
            mishaps: &[ReplicaRestarts],
            times: &[TERM],
            ..ONE
        },
        &[HandoverWhileTermRuns, RenewalForOlderEpoch, NoWaitAfterRestart],
    );
    holds_but_for(
        LeaseScenario {
            name: "voters are added",
            voters: (0b001, 0b111),
            reached: (0b011, 0b110),
            reads: TWO_KEYS.reads,
            ..THREE
        },
        &[HandoverWhileTermRuns, LeasesKeptAcrossEpochs],
    );
}

#[test]
fn no_lease_outlasts_a_flush() {
    holds_but_for(
        LeaseScenario {
            name: "a flush, a restart",
            flushed_on: 0b1,
            mishaps: &[ReplicaRestarts],
            times: &[HALF, HALF],
            ..ONE
        },
        &[
            ReportWhileTermRuns,
            GrantWhileFlushIsPending,
            RenewalForOlderEpoch,
            LeasesKeptAcrossEpochs,
            NoWaitAfterRestart,
        ],
    );
    holds_but_for(
        LeaseScenario { name: "a flush that one of three misses", flushed_on: 0b101, ..THREE },
        &[ReportWhileTermRuns],
    );
}

#[test]
#[ignore = "long"]
fn no_read_is_stale_in_larger_scenarios() {
    for scenario in [
        LeaseScenario { name: "all majorities", reached: (0b111, 0b111), reads: &[(0, 0)], ..THREE },
        LeaseScenario {
            name: "one of three is replaced",
            voters: (0b0111, 0b1101),
            reached: (0b0011, 0b1101),
            reads: &[(0, 0)],
            ..THREE
        },
        LeaseScenario {
            name: "two holders and a bundle",
            reads: &[(0, 0), (1, 1), (0, 1)],
            times: &[TERM],
            writes: &[&[0, 1]],
            ..TWO_KEYS
        },
        LeaseScenario { name: "three reads of two keys", reads: &[(0, 0), (0, 1), (0, 0)], times: &[TERM], ..TWO_KEYS },
        LeaseScenario {
            name: "both restart",
            mishaps: &[ReplicaRestarts, HolderRestarts],
            times: &[HALF, HALF],
            ..ONE
        },
    ] {
        holds_but_for(scenario, &[]);
    }
}
