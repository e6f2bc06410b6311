//! The model check of catching up. It runs the real [`ShardFetch`](super::ShardFetch), [`TurnQueue`](super::TurnQueue), [`OldRows`](super::OldRows)
//! and comparison by checksums in every order of events, on three voters and an observer with an old copy.
//!
//! The shard has two keys. One is *kept*, and one was deleted. Its tombstone is collected at some point, on one voter after the other.
//! Meanwhile disks are replaced, files are lost, the observer gets a vote or drops its copy, old messages arrive, and fetches overlap,
//! give way or are abandoned. The peer answers at one moment, and the answer is used at a later one.
//!
//! - No deleted row returns, and no chosen row is lost: neither under a GC floor, nor on a node that is ready, nor at the end of a fetch.
//! - No two fetches work on a snapshot at once.
//! - From every state, the copies can become equal and ready without a further fault, timeout or abandoned fetch.
//!
//! Not modelled: Paxos itself (`register/model/`), ballots above their versions, crashes that undo unsynced writes, and the time
//! that a sync takes.
//!
//! `cargo test catch_up::model -- --nocapture` prints the sizes, and how each planted fault does harm.

mod copy;
mod search;
mod steps;
mod world;

use search::search;
use world::{Collection, Fault, OBSERVER, Scenario, Start};

const VOTER: usize = 0;

fn scenario(name: &'static str, fetching: &'static [usize]) -> Scenario {
    Scenario { name, fetching, fetches_max: 2, ..Scenario::default() }
}

fn new_disk() -> Scenario {
    Scenario { new_disks: &[VOTER], old_messages: 1, ..scenario("a new disk beside an old copy", &[VOTER]) }
}

fn lost_file() -> Scenario {
    Scenario { lost_files: &[VOTER], ..scenario("a lost file with an old vote", &[VOTER]) }
}

fn open_vote() -> Scenario {
    Scenario {
        start: Start::KeptKeyOnlyVotedFor,
        collection: Collection::Never,
        lost_files: &[VOTER],
        ..scenario("a lost file beside an open vote", &[VOTER])
    }
}

fn peer_loses_file() -> Scenario {
    Scenario { lost_files: &[VOTER], ..scenario("the old copy's peer loses its file", &[VOTER, OBSERVER]) }
}

fn during_collection() -> Scenario {
    Scenario {
        collection: Collection::UnderWay,
        new_disks: &[VOTER],
        old_messages: 1,
        fetches_max: 1,
        ..scenario("a new disk during a collection", &[VOTER])
    }
}

fn small() -> Vec<Scenario> {
    let one_at_a_time = |scenario| Scenario { fetches_max: 1, ..scenario };
    vec![
        new_disk(),
        lost_file(),
        open_vote(),
        during_collection(),
        one_at_a_time(peer_loses_file()),
        Scenario { has_readers: true, old_messages: 1, ..scenario("clients list the old copy", &[OBSERVER]) },
        one_at_a_time(Scenario {
            changes_voters: true,
            drops_copy: true,
            ..scenario("the old copy gets a vote, or is dropped", &[2, OBSERVER])
        }),
        one_at_a_time(Scenario { new_disks: &[VOTER, 1], ..scenario("two new disks", &[VOTER, 1, OBSERVER]) }),
        Scenario { start: Start::RowCameBack, ..scenario("a row has come back under a floor", &[VOTER, OBSERVER]) },
        Scenario { start: Start::RowWasLost, ..scenario("a row was lost under a floor", &[VOTER, OBSERVER]) },
    ]
}

fn medium() -> Vec<Scenario> {
    vec![
        Scenario { new_disks: &[VOTER], ..scenario("two nodes catch up with each other", &[VOTER, OBSERVER]) },
        Scenario { changes_voters: true, ..scenario("the old copy gets a vote", &[2, OBSERVER]) },
        Scenario {
            collection: Collection::UnderWay,
            changes_voters: true,
            fetches_max: 1,
            ..scenario("the old copy gets a vote during a collection", &[OBSERVER])
        },
    ]
}

fn large() -> Vec<Scenario> {
    vec![
        peer_loses_file(),
        Scenario { name: "three fetches at once on a new disk", fetches_max: 3, old_messages: 0, ..new_disk() },
        Scenario {
            start: Start::DeletionMissed,
            collection: Collection::UnderWay,
            ..scenario("a voter has missed the deletion", &[2])
        },
        Scenario { fetches_max: 2, old_messages: 0, ..during_collection() },
    ]
}

fn must_hold(scenarios: Vec<Scenario>) {
    for scenario in scenarios {
        match search(&scenario) {
            Ok(states) => println!("{}: {states} states", scenario.name),
            Err(violation) => panic!("{}: {violation}", scenario.name),
        }
    }
}

#[test]
fn small_worlds_hold_in_every_state() {
    must_hold(small());
}

#[test]
#[ignore = "long"]
fn worlds_with_more_fetches_hold_in_every_state() {
    must_hold(medium());
}

#[test]
#[ignore = "minutes and gigabytes"]
fn large_worlds_hold() {
    must_hold(large());
}

/// Each of these scenarios holds without its fault, as the tests above show.
#[test]
fn every_fault_is_caught() {
    let one_at_a_time = Scenario { fetches_max: 1, ..peer_loses_file() };
    for (fault, scenario, harm) in [
        (Fault::ObserversFillNewDisks, Scenario { old_messages: 0, ..new_disk() }, "has the deleted row"),
        (Fault::AdoptionWaitsForVotes, lost_file(), "never become equal and ready"),
        (Fault::MarkIgnored, new_disk(), "has the deleted row"),
        (Fault::SyncWithoutTurn, new_disk(), "work on a snapshot at once"),
        (Fault::PeerDoesNotSettle, open_vote(), "lacks the kept row"),
        (Fault::PeerNotConfirmed, one_at_a_time.clone(), "lacks the kept row"),
        (Fault::PeerNotConfirmed, during_collection(), "has the deleted row"),
        (Fault::TombstoneTakenForRow, during_collection(), "has the deleted row"),
    ] {
        let violation = search(&Scenario { fault: Some(fault), ..scenario }).expect_err(&format!("{fault:?}"));
        println!("{fault:?}: {violation}");
        assert!(violation.contains(harm), "{fault:?}: {violation}");
    }
}
