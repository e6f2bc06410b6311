//! The simulated world: hosts of one cluster in one process, on one thread, under virtual time. Everything that happens
//! follows from a seed.
//!
//! ```sh
//! cargo test --test sim                                # a few seeds, and that one repeats
//! cargo test --test sim -- --ignored                   # 40 seeds or more, every rare state, and that planted bugs are found
//! cargo test --test sim -- seeds --seeds 5000 --from 1000    # --until-failure: no further than the first that fails
//! cargo test --test sim -- log --seeds 100             # the same worlds on the Raft log
//! OBSERVERS=500 cargo test --test sim -- fleet         # a Deployment of that size, with rollouts
//! cargo test --test sim -- refounding --seeds 100      # all voters lose their disks under running observers
//! cargo test --test sim -- absences --seeds 100        # old copies return to new disks, lost files and slow voters
//! EPISODE=pop cargo test --test sim -- without-copies  # what pods without a copy wait for, and what they survive
//! SEED=7 cargo test --test sim                         # one world, with its story
//! BUG=local-reads SEED=7 cargo test --test sim         # one with something wrong in it (bugs.rs)
//! ```

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "what a test's helpers cannot do is a failure of the test"
)]

mod absences;
mod ahead;
mod arguments;
mod bank;
mod bugs;
mod children;
mod clients;
mod counters;
#[allow(dead_code, reason = "its own tests use all of it")]
mod disk;
mod events;
mod faults;
mod fleet;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../common/history.rs"]
mod history;
mod host;
mod hot_keys;
mod invariants;
mod job_queue;
mod later;
mod leases;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../common/linearizable.rs"]
mod linearizable;
#[path = "../common/monotone.rs"]
mod monotone;
mod network;
mod old_keys;
#[path = "../common/one_redis.rs"]
mod one_redis;
mod pipelines;
mod pods;
mod prices;
mod program;
#[path = "../common/queues.rs"]
mod queues;
mod random;
mod read_mostly;
mod redis;
mod refounding;
mod report;
#[path = "../common/serializable.rs"]
mod serializable;
mod sometimes;
mod story;
mod time;
mod voters;
mod without_copies;
mod world;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use arguments::{Arguments, Check, Task};
use children::Until;
use report::Report;

/// How many failed seeds are shown with their stories.
const STORIES_MAX: usize = 3;
/// How many seeds a bug may need until it is found.
const BUG_SEEDS_MAX: u64 = 100;
/// How many seeds a rare state may need until it is seen.
const RARE_SEEDS_MAX: u64 = 150;

fn main() -> ExitCode {
    match arguments::read() {
        Err(wrong) => {
            eprintln!("{wrong}");
            ExitCode::from(2)
        }
        Ok(Task::Nothing) => ExitCode::SUCCESS,
        Ok(Task::Child(seed)) => {
            children::limit_resources();
            children::tell_parent(&world::live(seed, bugs::wanted(), false));
            ExitCode::SUCCESS
        }
        Ok(Task::Replay(seed)) => replay(seed),
        Ok(Task::Checks(arguments)) => {
            // All of them, also after one that failed.
            let mut known = Vec::new();
            let failed = arguments.checks.iter().filter(|check| !check_one(**check, &arguments, &mut known)).count();
            if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
    }
}

fn replay(seed: u64) -> ExitCode {
    let report = world::live(seed, bugs::wanted(), true);
    println!("hash {:016x}, {} lines, {} ms", report.hash, report.lines, report.simulated_ms);
    match report.failure {
        None => ExitCode::SUCCESS,
        Some(failure) => {
            println!("FAILED: {failure}");
            ExitCode::FAILURE
        }
    }
}

/// `known` has the reports of worlds that an earlier check lived through.
fn check_one(check: Check, arguments: &Arguments, known: &mut Vec<Report>) -> bool {
    let (passed, took) = timed(|| match check {
        Check::Seeds => seeds(arguments, std::mem::take(known)),
        Check::Log => seeds_on_log(arguments),
        Check::Determinism => determinism(arguments, known),
        Check::Bugs => every_bug_is_found(),
        Check::Refounding => arguments.seeds(check).all(refounding::holds),
        Check::Absences => absences::hold(arguments.seeds(check)),
        Check::WithoutCopies => without_copies::hold(arguments.seeds(check), !arguments.only_ignored),
        Check::OldKeys => old_keys::holds(arguments.from),
        Check::HotKeys => hot_keys::holds(arguments.from),
        Check::Fleet => fleet::holds(arguments.from),
    });
    println!("test {} ... {} ({:.1} s)\n", check.name(), if passed { "ok" } else { "FAILED" }, took.as_secs_f64());
    passed
}

#[expect(clippy::disallowed_methods, reason = "how long the run takes its user, outside of any world")]
fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let began = std::time::Instant::now();
    (work(), began.elapsed())
}

/// Every seed's world holds what it promises, and all of them together saw what is to be seen.
fn seeds(arguments: &Arguments, mut reports: Vec<Report>) -> bool {
    let is_new = |seed: &u64| reports.iter().all(|known| known.seed != *seed);
    let seeds: Vec<u64> = arguments.seeds(Check::Seeds).filter(is_new).collect();
    reports.extend(children::live_through(&seeds, arguments.until));
    if arguments.is_whole() {
        look_for_rare_states(&mut reports);
    }
    let (have_held, unseen) = (show(&reports), unseen(&reports));
    if arguments.is_whole() && !unseen.is_empty() {
        println!("never seen: {unseen:?}");
        return false;
    }
    have_held
}

fn seeds_on_log(arguments: &Arguments) -> bool {
    let seeds: Vec<u64> = arguments.seeds(Check::Log).map(|seed| world::FIRST_SEED_ON_LOG + seed).collect();
    show(&children::live_through(&seeds, arguments.until))
}

/// Returns whether no world has failed.
fn show(reports: &[Report]) -> bool {
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    let mut counted: BTreeMap<&str, u64> = sometimes::DECLARED.iter().map(|state| (*state, 0)).collect();
    for (state, times) in reports.iter().flat_map(|report| &report.sometimes) {
        *counted.entry(state).or_default() += times;
    }
    println!("{:>12} seeds", reports.len());
    println!("{:>12} s simulated", sum(|report| report.simulated_ms) / 1000);
    println!("{:>12} operations", sum(|report| report.operations));
    println!("{:>12} faults", sum(|report| report.faults));
    println!("{:>12} worlds undecided: too many writes of unknown fate for the oracle", sum(|report| report.undecided));
    for (state, times) in &counted {
        println!("{times:>12} times {state}");
    }
    let failed: Vec<&Report> = reports.iter().filter(|report| report.failure.is_some()).collect();
    for report in &failed {
        println!("seed {} FAILED: {}", report.seed, report.failure.as_deref().unwrap_or_default());
        println!("    replay: SEED={} cargo test --test sim", report.seed);
    }
    for report in failed.iter().take(STORIES_MAX) {
        println!("the end of seed {}:", report.seed);
        report.story.iter().for_each(|line| println!("    {line}"));
    }
    failed.is_empty()
}

/// The declared states that none of these worlds has reached.
fn unseen(reports: &[Report]) -> Vec<&'static str> {
    let is_unseen = |state: &&str| reports.iter().all(|report| !report.sometimes.contains_key(*state));
    sometimes::DECLARED.iter().copied().filter(is_unseen).collect()
}

/// Lives through further worlds until every state was seen, since a change of the program changes what a seed reaches.
fn look_for_rare_states(reports: &mut Vec<Report>) {
    for seed in 0..RARE_SEEDS_MAX {
        let wanted = unseen(reports);
        if wanted.is_empty() || reports.iter().any(|report| report.seed == seed) {
            continue;
        }
        println!("seed {seed} is added, to look for {wanted:?}");
        reports.extend(children::live_through(&[seed], Until::End));
    }
}

/// Worlds with something wrong in them are told apart from those without: the first seed that tells, for each bug.
fn every_bug_is_found() -> bool {
    let mut found_all = true;
    let names = bugs::ALL.map(|(name, _)| name);
    for (name, first) in names.iter().zip(children::first_to_tell(&names, BUG_SEEDS_MAX)) {
        match first {
            Some(report) => {
                let failure = report.failure.unwrap_or_default();
                let first = failure.lines().next().unwrap_or_default();
                println!("{name}: found by BUG={name} SEED={}: {first}", report.seed);
            }
            None => {
                println!("{name}: not found in {BUG_SEEDS_MAX} seeds");
                found_all = false;
            }
        }
    }
    found_all
}

/// A seed is a world: two processes that live through the same one tell the same story.
fn determinism(arguments: &Arguments, known: &mut Vec<Report>) -> bool {
    let seeds = arguments.seeds(Check::Determinism).flat_map(|seed| [seed, world::FIRST_SEED_ON_LOG + seed]);
    let twice: Vec<u64> = seeds.flat_map(|seed| [seed, seed]).collect();
    let reports = children::live_through(&twice, Until::End);
    let mut same = true;
    for pair in reports.chunks_exact(2) {
        let [one, other] = pair else { continue };
        if let Some(failure) =
            one.failure.as_ref().filter(|_| one.lines == 0).or(other.failure.as_ref().filter(|_| other.lines == 0))
        {
            println!("seed {}: {failure}", one.seed);
            same = false;
        } else if (one.hash, one.lines) != (other.hash, other.lines) {
            println!(
                "seed {}: {:016x} ({} lines), then {:016x} ({})",
                one.seed, one.hash, one.lines, other.hash, other.lines
            );
            println!("    to compare: SEED={} cargo test --test sim, twice", one.seed);
            same = false;
        }
    }
    println!("{:>12} seeds lived through twice", reports.len() / 2);
    known.extend(reports.into_iter().step_by(2).filter(|report| report.seed < world::FIRST_SEED_ON_LOG));
    same
}
