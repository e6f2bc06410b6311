//! Visits every state of a scenario once, breadth first, so that a violation comes with a shortest story.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::world::{Event, Scenario, World};

/// More states than any scenario has.
const STATES_MAX: usize = 5_000_000;

/// How a state was reached. States are numbered in the order in which they were found.
struct Visit {
    /// The state before it on a shortest path, and the event in between.
    parent: Option<(usize, Event)>,
    /// The states that lead to it by an event that is certain to happen.
    certain_parents: Vec<u32>,
}

/// Returns the number of states, or a violation with its story.
pub(super) fn search(scenario: &Scenario) -> Result<usize, String> {
    let hash = |world: &World| BuildHasherDefault::<DefaultHasher>::default().hash_one(world);
    let first = World::new(scenario);
    let mut numbers = HashMap::from([(hash(&first), 0)]);
    let mut visits = vec![Visit { parent: None, certain_parents: Vec::new() }];
    let (mut frontier, mut at_rest) = (VecDeque::from([(0, first)]), Vec::new());
    while let Some((number, world)) = frontier.pop_front() {
        assert!(visits.len() < STATES_MAX, "{} has too many states", scenario.name);
        at_rest.extend(world.is_at_rest(scenario).then_some(number));
        for event in world.events(scenario) {
            let mut next = world.clone();
            if let Err(harm) = next.apply(scenario, event).and_then(|()| next.check(scenario)) {
                return Err(format!("{harm}{}", story(scenario, &visits, Some((number, event)))));
            }
            if next == world {
                continue;
            }
            let found = match numbers.entry(hash(&next)) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => {
                    frontier.push_back((visits.len(), next));
                    visits.push(Visit { parent: Some((number, event)), certain_parents: Vec::new() });
                    *new.insert(visits.len() - 1)
                }
            };
            visits[found].certain_parents.extend(event.is_certain().then_some(number as u32));
        }
    }
    match first_without_a_way(&visits, at_rest) {
        None => Ok(visits.len()),
        Some(stuck) => {
            Err(format!("the copies never become equal and ready{}", story(scenario, &visits, stuck.parent)))
        }
    }
}

/// The first state from which certain events lead to none of the `goals`.
fn first_without_a_way(visits: &[Visit], mut goals: Vec<usize>) -> Option<&Visit> {
    let mut has_a_way = vec![false; visits.len()];
    while let Some(number) = goals.pop() {
        if !std::mem::replace(&mut has_a_way[number], true) {
            goals.extend(visits[number].certain_parents.iter().map(|parent| *parent as usize));
        }
    }
    has_a_way.iter().position(|has_a_way| !has_a_way).map(|number| &visits[number])
}

/// The events up to the `last`, one on each line.
fn story(scenario: &Scenario, visits: &[Visit], last: Option<(usize, Event)>) -> String {
    let events: Vec<_> = std::iter::successors(last, |(number, _)| visits[*number].parent).collect();
    let mut world = World::new(scenario);
    let tell = |(_, event)| {
        let line = if let Event::Proceed { slot, .. } = event { world.describe(slot) } else { format!("{event:?}") };
        // The last event may be the violation.
        let _ = world.apply(scenario, event);
        format!("\n  {line}")
    };
    events.into_iter().rev().map(tell).collect()
}
