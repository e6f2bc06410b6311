//! The model checker: runs the real code of the *register*, Paxos on one key, in every possible order of events. A *scenario* describes a
//! few nodes and clients, and a *world* is one state of them. Messages are delivered in any order, late, twice or never. Disks are slow,
//! nodes crash and restart, and clients and nodes time out. After every step an [`oracle`] that sees everything checks the invariants.
//!
//! ```text
//!   safe_scenarios   the scenarios that must hold      scenario, networks   the parameters of a scenario
//!   fault_scenarios  those that must expose a fault    faults, tampering    rules that are broken on purpose
//!   search           visits every state once           world, node          one state
//!   steps            the events between two states     driver, messages     how a node reacts to them
//!   oracle           the invariants                    history              linearizability of the clients' answers
//!   fingerprint      when two states are the same      dead_messages        messages that can change nothing
//!   voter_change     a change of voters                restart              what survives a crash
//!   local            local writes                      lost_file            a disk that loses a shard file
//!   gc               collection of tombstones          node_set             sets of nodes
//!   flush            the steps of a flush              flush_scenarios      those with a flush that must hold
//!   checked_reads    readers that ask in every state
//! ```
//!
//! Not modelled: several keys (registers of different keys share only the floor and the ceiling), clocks that are set while a node runs,
//! and disks that lie. The small scenarios are searched exhaustively. The faults' scenarios without their fault are searched at least as
//! deep as the fault's violation lies. The large ones are searched up to a limit on states, and pass if they reach it.
//!
//! `cargo test model:: -- --nocapture` prints the tables. `--ignored` searches further scenarios, the large ones too. `MODEL_FAULT`
//! selects the faults whose name contains its value.

mod checked_reads;
mod dead_messages;
mod driver;
mod fault_scenarios;
mod faults;
pub(super) mod fingerprint;
mod flush;
mod flush_scenarios;
mod gc;
mod history;
mod leased_reads;
mod local;
mod lost_file;
mod messages;
mod networks;
mod node;
mod node_set;
mod oracle;
mod restart;
mod safe_scenarios;
mod scenario;
mod search;
mod steps;
mod tampering;
mod voter_change;
mod world;

use faults::Fault;
use scenario::Scenario;
use search::{Order, Report, explore, explore_until};

/// More states than any small scenario has. A search that reaches this limit fails.
const SMALL_STATES_MAX: usize = 400_000;
/// The most states that a search for a fault may visit.
const FAULT_STATES_MAX: usize = 100_000;
/// A fault's scenario without the fault is searched for this many states, even if the fault shows in fewer.
const CONTROL_STATES_MIN: usize = 25_000;
/// The most states that such a search may need. One that reaches this limit fails.
const CONTROL_STATES_MAX: usize = 1_000_000;

/// The faults that `MODEL_FAULT` picks, each with the rule of docs/protocol.md that it breaks, and its title.
fn picked_faults() -> impl Iterator<Item = (Fault, &'static str, &'static str)> {
    let name = std::env::var("MODEL_FAULT").unwrap_or_default();
    Fault::ALL.into_iter().filter(move |(_, _, title)| title.contains(&name))
}

fn show(report: &Report) {
    let Report { name, states, depth, took, exhausted, violation, .. } = report;
    let end = match violation {
        Some(violation) => format!("violated after {} steps", violation.steps.len()),
        None if *exhausted => "all".to_owned(),
        None => "a part".to_owned(),
    };
    println!("| {name} | {states} | {depth} | {:.1} | {end} |", took.as_secs_f64());
}

fn must_hold(report: &Report) {
    show(report);
    if let Some(violation) = &report.violation {
        panic!("{}: {}\n  {}", report.name, violation.what, violation.steps.join("\n  "));
    }
}

/// Searches half of the small scenarios: those with an even index if `part` is 0, and the others if it is 1.
fn search_small(part: usize) {
    for (index, scenario) in safe_scenarios::small().into_iter().enumerate() {
        if index % 2 == part {
            let is_change = scenario.voters_after.is_some();
            let report = explore(scenario, Order::DepthFirst, SMALL_STATES_MAX);
            must_hold(&report);
            assert!(report.exhausted, "{} is not small any more: {} states", report.name, report.states);
            // In a scenario with a change of voters, some path must reach the epoch after the change.
            assert!(!is_change || report.epoch == voter_change::NEW_EPOCH, "{}: the change never ends", report.name);
        }
    }
}

#[test]
fn small_worlds_hold_in_every_state() {
    search_small(0);
}

/// The other half.
#[test]
#[ignore = "long"]
fn small_worlds_hold_in_every_state_too() {
    search_small(1);
}

/// Regression: after their clocks were corrected, three nodes refused everything for as long as the clocks had been ahead.
#[test]
fn clients_are_served_although_disks_are_ahead_of_the_clocks() {
    for scenario in safe_scenarios::with_disks_ahead() {
        let one_is_ahead = scenario.disks_ahead.iter().count() == 1;
        let report = explore(scenario.clone(), Order::DepthFirst, SMALL_STATES_MAX);
        must_hold(&report);
        assert!(report.exhausted && report.all_clients_done, "{}: {} states", report.name, report.states);
        // If ballots are judged by clocks alone, ignoring how far the voters' disks are ahead, clients are served only if just one disk is
        // ahead.
        let by_clocks = explore(Scenario { ignores_horizon: true, ..scenario }, Order::DepthFirst, SMALL_STATES_MAX);
        must_hold(&by_clocks);
        assert_eq!(by_clocks.all_clients_done, one_is_ahead, "{}: judged by clocks alone", by_clocks.name);
    }
}

/// Each fault must lead to a violated invariant. If `MODEL_STORIES` is set, the steps that lead to it are printed.
#[test]
fn every_fault_is_caught() {
    println!("| rule | fault | states | steps | seconds | what is wrong |\n|---|---|---|---|---|---|");
    let mut missed = Vec::new();
    for (fault, rule, title) in picked_faults() {
        let report = explore(fault_scenarios::exposing(fault, title), Order::BreadthFirst, FAULT_STATES_MAX);
        let Some(violation) = &report.violation else {
            missed.push(title);
            continue;
        };
        let (states, steps, took) = (report.states, violation.steps.len(), report.took.as_secs_f64());
        println!("| {rule} | {title} | {states} | {steps} | {took:.1} | {} |", violation.what);
        if std::env::var_os("MODEL_STORIES").is_some() {
            println!("\n  {}\n", violation.steps.join("\n  "));
        }
    }
    assert!(missed.is_empty(), "not caught: {missed:?}");
}

/// The scenarios in which faults are caught are also searched without the fault, to show that the fault causes the violation: every
/// path that is no longer than the one to the violation must hold.
#[test]
#[ignore = "long"]
fn the_same_worlds_hold_with_every_rule_in_place() {
    for (fault, _, title) in picked_faults() {
        let scenario = fault_scenarios::exposing(fault, title);
        let Some(violation) = explore(scenario.clone(), Order::BreadthFirst, FAULT_STATES_MAX).violation else {
            panic!("not caught: {title}");
        };
        // Breadth first, a longer path is taken only after all paths of this length.
        let steps = violation.steps.len();
        let report = explore_until(scenario.fault(None), Order::BreadthFirst, |states, depth| {
            states >= if depth > steps { CONTROL_STATES_MIN } else { CONTROL_STATES_MAX }
        });
        must_hold(&report);
        assert!(report.exhausted || report.depth > steps, "{title}: gave up at step {} of {steps}", report.depth);
    }
}

#[test]
#[ignore = "minutes to hours and gigabytes; MODEL_STATES_MAX states per world, MODEL_WORLD in its name; use --release"]
fn large_worlds_hold() {
    let states_max =
        std::env::var("MODEL_STATES_MAX").map_or(20_000_000, |text| text.parse().expect("MODEL_STATES_MAX"));
    let name = std::env::var("MODEL_WORLD").unwrap_or_default();
    println!("| world | states | deepest | seconds | looked at |\n|---|---|---|---|---|");
    for scenario in safe_scenarios::large()
        .into_iter()
        .chain(safe_scenarios::small())
        .filter(|scenario| scenario.name.contains(&name))
    {
        must_hold(&explore(scenario, Order::DepthFirst, states_max));
    }
}
