//! Is there one order of all transactions that explains every answer, and keeps those in order that did not overlap in time? That is
//! strict serializability.
//!
//! A key's versions only rise, so the order of the writes to each key is known. What is left is a graph of who comes before whom, and
//! a circle in it proves that there is no such order (Adya, *Weak Consistency*, 1999; Kingsbury and Alvaro, *Elle*, VLDB 2020):
//!
//! ```text
//!   who wrote a version        ─► who read it
//!   who read or wrote it       ─► who wrote the next one
//!   who had an answer          ─► who asked after that
//! ```
//!
//! **Limits.** Transactions whose end is unknown take part where a client saw what they wrote. Keys that are deleted do not tell the
//! version of that: leave them out.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;

/// What a transaction found and left at one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Access {
    /// The version that it read; 0 where the key had no value.
    pub(crate) read: i64,
    /// The version that it wrote.
    pub(crate) wrote: Option<i64>,
}

/// A transaction that was answered.
#[derive(Debug, Clone, Default)]
pub(crate) struct Answered {
    pub(crate) called_ns: u64,
    pub(crate) returned_ns: u64,
    pub(crate) keys: BTreeMap<String, Access>,
}

/// A place in the graph.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Place {
    Answered(usize),
    /// The transaction that wrote this version, and was not told.
    Unknown(i64),
    /// The return of this number has happened.
    Returned(usize),
}

type Graph = HashMap<Place, Vec<Place>>;

/// Looks for a circle; the error tells its transactions.
pub(crate) fn check(history: &[Answered]) -> Result<(), String> {
    let graph = graph(history);
    let mut places: Vec<Place> = graph.keys().copied().collect();
    places.sort_unstable();
    let mut done: HashMap<Place, bool> = HashMap::new();
    for start in places {
        // The way from the start to where the search is, each place with those after it that are still to be tried.
        let mut way: Vec<(Place, &[Place])> = Vec::new();
        let mut next = Some(start);
        loop {
            if let Some(place) = next.take() {
                match done.get(&place) {
                    Some(true) => {}
                    Some(false) => {
                        let from = way.iter().position(|(on, _)| *on == place).unwrap();
                        return Err(story(history, way[from..].iter().map(|(place, _)| *place)));
                    }
                    None => {
                        done.insert(place, false);
                        way.push((place, graph.get(&place).map_or(&[], Vec::as_slice)));
                    }
                }
            }
            let Some((place, after)) = way.last_mut() else { break };
            match after.split_first() {
                Some((first, rest)) => (next, *after) = (Some(*first), rest),
                None => {
                    done.insert(*place, true);
                    way.pop();
                }
            }
        }
    }
    Ok(())
}

fn graph(history: &[Answered]) -> Graph {
    let mut graph = Graph::new();
    let mut join = |from: Place, to: Place| {
        if from != to {
            graph.entry(from).or_default().push(to);
        }
    };
    let mut writers: HashMap<i64, Place> = HashMap::new();
    let mut versions: BTreeMap<&str, Vec<i64>> = BTreeMap::new();
    for (at, answered) in history.iter().enumerate() {
        for (key, access) in &answered.keys {
            versions.entry(key).or_default().extend([access.read].into_iter().chain(access.wrote));
            writers.extend(access.wrote.map(|version| (version, Place::Answered(at))));
        }
    }
    let writer = |version: i64| *writers.get(&version).unwrap_or(&Place::Unknown(version));
    for versions in versions.values_mut() {
        versions.sort_unstable();
        versions.dedup();
        for pair in versions.windows(2) {
            join(writer(pair[0]), writer(pair[1]));
        }
    }
    for (at, answered) in history.iter().enumerate() {
        for (key, access) in &answered.keys {
            join(writer(access.read), Place::Answered(at));
            let versions = &versions[key.as_str()];
            let next = versions.partition_point(|version| *version <= access.read);
            if let Some(next) = versions.get(next) {
                join(Place::Answered(at), writer(*next));
            }
        }
    }
    let mut returns: Vec<(u64, usize)> = history.iter().map(|answered| answered.returned_ns).zip(0..).collect();
    returns.sort_unstable();
    for (place, (_, at)) in returns.iter().enumerate() {
        join(Place::Answered(*at), Place::Returned(place));
        join(Place::Returned(place), Place::Returned(place + 1));
    }
    for (at, answered) in history.iter().enumerate() {
        let before = returns.partition_point(|(returned, _)| *returned < answered.called_ns);
        if let Some(last) = before.checked_sub(1) {
            join(Place::Returned(last), Place::Answered(at));
        }
    }
    graph
}

fn story(history: &[Answered], circle: impl Iterator<Item = Place>) -> String {
    let mut story = "no order explains these, as each comes before the next, and the last before the first:".to_owned();
    for place in circle {
        let _ = match place {
            Place::Answered(at) => write!(story, "\n  {:?}", history[at]),
            Place::Unknown(version) => write!(story, "\n  who wrote version {version}"),
            Place::Returned(_) => Ok(()),
        };
    }
    story
}
