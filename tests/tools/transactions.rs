//! The oracle for transactions over several keys: the anomalies that have names, and the definition itself on small histories.

use std::collections::BTreeMap;

use crate::tools::serializable::{Access, Answered, check};
use crate::tools::world::Random;

/// A transaction: when it was called and answered, and per key what it read and wrote.
fn answered(called_ns: u64, returned_ns: u64, keys: &[(&str, i64, Option<i64>)]) -> Answered {
    let keys = keys.iter().map(|&(key, read, wrote)| (key.to_owned(), Access { read, wrote })).collect();
    Answered { called_ns, returned_ns, keys }
}

#[test]
fn the_anomalies_that_have_names_are_found() {
    let opened = answered(0, 1, &[("x", 0, Some(1)), ("y", 0, Some(1))]);
    let finds = |name: &str, others: &[Answered]| {
        let history: Vec<_> = [opened.clone()].iter().chain(others).cloned().collect();
        assert!(check(&history).is_err(), "{name} is not noticed");
    };
    let both = [("x", 1, Some(2)), ("y", 1, Some(2))];
    finds("a lost update", &[answered(2, 9, &[("x", 1, Some(2))]), answered(2, 9, &[("x", 1, Some(3))])]);
    let skew = [[("x", 1, Some(2)), ("y", 1, None)], [("x", 1, None), ("y", 1, Some(3))]];
    finds("write skew", &skew.map(|keys| answered(2, 9, &keys)));
    finds("a fractured read", &[answered(2, 9, &both), answered(2, 9, &[("x", 2, None), ("y", 1, None)])]);
    finds(
        "a fractured read of who got no answer",
        &[answered(2, 9, &[("x", 2, None), ("y", 1, None)]), answered(2, 9, &[("y", 2, None), ("x", 1, None)])],
    );
    finds("a stale read", &[answered(2, 3, &both), answered(4, 5, &[("x", 1, None), ("y", 1, None)])]);
    let history = [opened.clone(), answered(2, 4, &both), answered(3, 5, &[("x", 1, None), ("y", 1, None)])];
    assert_eq!(check(&history), Ok(()), "they overlap");
}

/// Every order, tried.
fn is_serializable(history: &[Answered], placed: u32, state: &BTreeMap<&str, i64>) -> bool {
    let open = || (0..history.len()).filter(|at| placed & 1 << at == 0);
    let comes_next = |at: &usize| open().all(|other| history[other].returned_ns >= history[*at].called_ns);
    open().next().is_none()
        || open().filter(comes_next).any(|at| {
            let keys = &history[at].keys;
            let mut after = state.clone();
            after.extend(keys.iter().filter_map(|(key, access)| Some((key.as_str(), access.wrote?))));
            let version = |key: &String| state.get(key.as_str()).copied().unwrap_or(0);
            keys.iter()
                .all(|(key, access)| access.read == version(key) && access.wrote.is_none_or(|w| w > version(key)))
                && is_serializable(history, placed | 1 << at, &after)
        })
}

#[test]
#[ignore = "long"]
fn it_says_what_the_definition_says() {
    let mut random = Random(7);
    let mut verdicts = [0; 2];
    for _ in 0..50_000 {
        let mut written = [vec![0], vec![0]];
        let mut history = Vec::new();
        for version in 1..=4 {
            let called = random.below(8);
            let keys = ["x", "y"].into_iter().enumerate().filter_map(|(at, key)| {
                let seen = &mut written[at];
                let read = seen[random.below(seen.len() as u64) as usize];
                let wrote = (random.below(2) == 0).then_some(version);
                seen.extend(wrote);
                (random.below(4) != 0 || wrote.is_some()).then_some((key, read, wrote))
            });
            let keys: Vec<_> = keys.collect();
            history.push(answered(called, called + random.below(8), &keys));
        }
        let expected = is_serializable(&history, 0, &BTreeMap::new());
        verdicts[usize::from(expected)] += 1;
        assert_eq!(check(&history).is_ok(), expected, "{history:#?}");
    }
    assert!(verdicts.iter().all(|count| *count > 500), "{verdicts:?}");
}
