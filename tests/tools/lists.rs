//! The oracle for lists that are used as queues: each kind of wrong history is found, and a right one that is much like it passes.

use std::collections::BTreeMap;

use crate::tools::queues::{Fate, Step, check};

/// `steps` has words like `push a`, `pop a`, `pop -` (nothing there) and `move a`, one after the other. `?` is a command of unknown
/// fate, `!` one that was refused, `~` one that timed out, and `&` one at the same time as the one before.
fn judged(steps: &str, first: &str, second: &str) -> Result<(), String> {
    let mut at = 0;
    let step = |words: &str| {
        at += if words.contains('&') { 0 } else { 2 };
        let (command, rest) = words.split_once(' ').unwrap();
        let element = rest.split(' ').next().filter(|word| word.chars().all(char::is_alphabetic)).map(str::to_owned);
        let (from, to) = match command {
            "push" => (None, Some("first")),
            "pop" => (Some("first"), None),
            _ => (Some("first"), Some("second")),
        };
        let pushed = element.clone().filter(|_| from.is_none());
        let fate = match words.chars().last() {
            Some('?') => Fate::Unknown,
            Some('!') => Fate::Refused,
            Some('~') => Fate::TimedOut { returned_ns: at + 1 },
            _ => Fate::Done { returned_ns: at + 1, element },
        };
        Step { from, to, pushed, called_ns: at, fate }
    };
    let steps: Vec<Step> = steps.split(", ").map(step).collect();
    let held = |elements: &str| elements.split_whitespace().map(str::to_owned).collect();
    check(&steps, &BTreeMap::from([("first", held(first)), ("second", held(second))]))
}

#[test]
fn what_no_queue_does_is_found() {
    let cases = [
        (("push a !", "a", ""), "never pushed", ("push a ?", "a", "")),
        (("push a, pop a, pop a", "", ""), "twice", ("push a, pop a, pop -", "", "")),
        (("push a, move ?", "a", "a"), "twice", ("push a, move ?", "a", "")),
        (("push a, move ?", "", ""), "gone", ("push a, pop ?", "", "")),
        (("push a, push b, pop ?", "", ""), "gone", ("push a, push b, pop ?", "b", "")),
        (("push a, pop ?", "", "a"), "from nowhere", ("push a, move ?", "", "a")),
        (("pop a, push a", "", ""), "before it came", ("pop a, push a &", "", "")),
        (("push a, push b, pop b", "a", ""), "overtook", ("push a, push b &, pop b", "a", "")),
        (("push a, push b, move a, move b", "", "b a"), "overtook", ("push a, push b, move a, move b &", "", "b a")),
        (("push a, push b, pop b, pop ~", "a", ""), "overtook", ("push a, push b, pop b, pop &~", "a", "")),
        (("push a, pop -, pop a", "", ""), "overlooked", ("push a, pop -, pop a &", "", "")),
    ];
    for (wrong, word, right) in cases {
        let found = judged(wrong.0, wrong.1, wrong.2);
        assert!(found.as_ref().is_err_and(|why| why.contains(word)), "{wrong:?}: {found:?}");
        assert_eq!(judged(right.0, right.1, right.2), Ok(()), "{right:?}");
    }
}
