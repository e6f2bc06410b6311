//! The search, which visits every state that a scenario can reach exactly once.

use std::collections::HashSet;
use std::hash::{BuildHasherDefault, Hasher};
use std::rc::Rc;
use std::time::Duration;

use super::scenario::Scenario;
use super::steps::Step;
use super::world::World;

/// A hasher that passes a fingerprint's first 64 bits through, since fingerprints are random already.
#[derive(Debug, Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        let mut low = [0; 8];
        low.copy_from_slice(&bytes[..8]);
        self.0 = u64::from_le_bytes(low);
    }
}

type Visited = HashSet<u128, BuildHasherDefault<IdentityHasher>>;

/// A violation, with a path to it. That is a shortest one if the search was breadth first.
#[derive(Debug)]
pub(super) struct Violation {
    pub(super) what: String,
    pub(super) steps: Vec<String>,
}

/// The result of a search.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) name: &'static str,
    /// Distinct states.
    pub(super) states: usize,
    pub(super) took: Duration,
    pub(super) violation: Option<Violation>,
    /// Whether every state was visited. False if the search stopped at its limit or at a violation.
    pub(super) exhausted: bool,
    /// The number of steps of the longest path taken.
    pub(super) depth: usize,
    /// Some path leaves every client with what it asked for.
    pub(super) all_clients_done: bool,
    /// The highest epoch that any path reached. It shows whether a change of voters can complete.
    pub(super) epoch: u8,
    /// Some path takes the scenario's flush through all its steps.
    pub(super) has_flush_ended: bool,
}

/// The order in which states are visited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// Needs little memory.
    DepthFirst,
    /// Finds the shortest path to a violation.
    BreadthFirst,
}

/// Looks at every state of `scenario`, at most `states_max`, until one violates an invariant.
pub(super) fn explore(scenario: Scenario, order: Order, states_max: usize) -> Report {
    explore_until(scenario, order, |states, _| states >= states_max)
}

/// Like [`explore`], but stops when `is_enough` says so, given the number of states visited and the steps of the longest path.
pub(super) fn explore_until(scenario: Scenario, order: Order, is_enough: impl Fn(usize, usize) -> bool) -> Report {
    let began = std::time::Instant::now();
    let scenario = Rc::new(scenario);
    let first = World::new(&scenario);
    let mut visited = Visited::default();
    visited.insert(first.fingerprint());
    // For each state: its predecessor's index here, its depth, and the step that led to it. So the path to a violation can be printed. The
    // first state has no entry, and the index `u32::MAX`.
    let mut predecessors: Vec<(u32, u16, Step)> = Vec::new();
    let mut frontier = std::collections::VecDeque::from([(first, u32::MAX)]);
    let mut report = Report { name: scenario.name, exhausted: true, ..Report::default() };
    'search: loop {
        let next = if order == Order::BreadthFirst { frontier.pop_front() } else { frontier.pop_back() };
        let Some((world, at)) = next else { break };
        let depth = predecessors.get(at as usize).map_or(0, |(_, depth, _)| *depth) + 1;
        for step in world.steps() {
            let after = world.after(step);
            let violated = after.oracle.violation.clone();
            if !visited.insert(after.fingerprint()) && violated.is_none() {
                continue;
            }
            predecessors.push((at, depth, step));
            report.depth = report.depth.max(usize::from(depth));
            report.epoch = report.epoch.max(after.latest_epoch);
            report.has_flush_ended |= after.has_flush_ended();
            report.all_clients_done |=
                after.has_requested_all() && after.oracle.is_all_done() && after.has_flush_ended();
            let index = u32::try_from(predecessors.len() - 1).unwrap();
            if let Some(what) = violated {
                report.violation = Some(Violation { what, steps: describe_path(&scenario, &predecessors, index) });
                break 'search;
            }
            if is_enough(visited.len(), report.depth) {
                report.exhausted = false;
                break 'search;
            }
            frontier.push_back((after, index));
        }
    }
    report.exhausted &= report.violation.is_none();
    report.states = visited.len();
    report.took = began.elapsed();
    report
}

/// Describes the steps from the first state to the state at index `at` of `predecessors`.
fn describe_path(scenario: &Rc<Scenario>, predecessors: &[(u32, u16, Step)], mut at: u32) -> Vec<String> {
    let mut steps = Vec::new();
    while let Some((before, _, step)) = predecessors.get(at as usize) {
        steps.push(*step);
        at = *before;
    }
    let mut world = World::new(scenario);
    let describe = |step: Step| {
        let description = world.describe(step);
        world = world.after(step);
        description
    };
    steps.into_iter().rev().map(describe).collect()
}
