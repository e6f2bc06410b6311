//! The oracle that knows only one Redis, on histories that are right or wrong, and beside a search without shortcuts.

use crate::tools::one_redis::Action::{self, Delete, Get, HashSet, Increment, Set};
use crate::tools::one_redis::{COUNTER, Ending, HASH, Judgement, NIL, Sent, check, run};
use crate::tools::world::Random;

fn sent(connection: u32, at_ns: u64, actions: &[Action], ending: Ending) -> Sent {
    Sent { connection, at_ns, actions: actions.to_vec(), ending }
}

fn replied(connection: u32, [from, to]: [u64; 2], actions: &[Action], reply: &[u32]) -> Sent {
    sent(connection, from, actions, Ending::Replied { at_ns: to, reply: reply.to_vec() })
}

fn is_possible(history: &[Sent]) -> bool {
    let judgement = check(history);
    assert_ne!(judgement, Judgement::Undecided);
    judgement == Judgement::Possible
}

#[test]
fn a_write_does_not_overtake_its_connections_earlier_one() {
    for (connection, expected) in [(0, false), (1, true)] {
        let (first, second) = (replied(0, [0, 9], &[Set(0, 1)], &[]), replied(connection, [0, 9], &[Set(1, 2)], &[]));
        assert_eq!(is_possible(&[first, second, replied(2, [1, 2], &[Get(0), Get(1)], &[NIL, 2])]), expected);
    }
}

#[test]
fn pipelined_reads_do_not_go_back() {
    for (first, second, expected) in [(1, NIL, false), (NIL, 2, true)] {
        let write = replied(0, [0, 9], &[Set(0, 1), Set(1, 2)], &[]);
        let history = [write, replied(1, [1, 2], &[Get(0)], &[first]), replied(1, [1, 2], &[Get(1)], &[second])];
        assert_eq!(is_possible(&history), expected);
    }
}

#[test]
fn no_command_is_seen_half_done() {
    for (found, expected) in [([1, 2], true), ([NIL, NIL], true), ([1, NIL], false), ([NIL, 2], false)] {
        let write = replied(0, [0, 9], &[Set(0, 1), Set(1, 2)], &[]);
        let delete = sent(0, 0, &[Delete(vec![0, 1])], Ending::Unknown);
        assert_eq!(is_possible(&[write, delete, replied(1, [1, 2], &[Get(0), Get(1)], &found)]), expected);
    }
}

#[test]
fn a_read_is_neither_stale_nor_early() {
    for (span, found, expected) in [([6, 7], NIL, false), ([4, 7], NIL, true), ([1, 2], 8, false), ([1, 4], 8, true)] {
        let history = [replied(0, [3, 5], &[HashSet(8)], &[1]), replied(1, span, &[Get(HASH)], &[found])];
        assert_eq!(is_possible(&history), expected);
    }
}

#[test]
fn a_refused_command_never_runs_and_an_unknown_one_once_at_any_time() {
    for (ending, possible) in [(Ending::Refused, 2..=2), (Ending::Unknown, 2..=3)] {
        for count in 1..=4 {
            let first = sent(0, 0, &[Increment], ending.clone());
            let history = [first, replied(0, [1, 2], &[Increment], &[1]), replied(0, [3, 4], &[Increment], &[count])];
            assert_eq!(is_possible(&history), possible.contains(&count));
        }
    }
}

/// Tries every order of the commands that are `left`.
fn has_order(left: &[&Sent], values: [u32; COUNTER + 1]) -> bool {
    let may_be_first = |place: usize| {
        let (mut rest, mut values) = (left.to_vec(), values);
        let first = rest.remove(place);
        let must_wait = rest.iter().enumerate().any(|(other_place, other)| {
            let is_ahead = other_place < place && other.connection == first.connection;
            matches!(other.ending, Ending::Replied { at_ns, .. } if is_ahead || at_ns < first.at_ns)
        });
        let expected = run(&first.actions, &mut values);
        let fits = match &first.ending {
            Ending::Replied { reply, .. } => *reply == expected,
            other => *other == Ending::Unknown,
        };
        !must_wait && fits && has_order(&rest, values)
    };
    left.iter().all(|sent| !matches!(sent.ending, Ending::Replied { .. })) || (0..left.len()).any(may_be_first)
}

#[test]
fn the_shortcuts_change_no_judgement() {
    let (mut random, mut counts) = (Random(62), [0, 0]);
    for _ in 0..3_000 {
        // The commands run in one order, and are recorded in nearly that.
        let (mut history, mut values) = (Vec::new(), Default::default());
        for value in 1..=7 {
            let key = random.below(2) as usize;
            let actions = match random.below(7) {
                0 => vec![Set(key, value)],
                1 => vec![Set(0, value), Set(1, value)],
                2 => vec![Delete(vec![key, HASH])],
                3 => vec![Get(HASH), HashSet(value)],
                4 => vec![Set(key, value), Get(0), Increment],
                5 => vec![Get(key), Get(COUNTER)],
                _ => vec![Get(0), Get(1)],
            };
            let ending = match (random.below(16), run(&actions, &mut values)) {
                (0, _) => Ending::Refused,
                (1..=5, _) => Ending::Unknown,
                (_, reply) => Ending::Replied { at_ns: 0, reply },
            };
            history.push(sent(random.below(3) as u32, 0, &actions, ending));
        }
        history.swap(random.below(7) as usize, random.below(7) as usize);
        for (place, sent) in (0..).zip(&mut history) {
            sent.at_ns = place;
            if let Ending::Replied { at_ns, .. } = &mut sent.ending {
                *at_ns = place + 2 * u64::from(sent.connection);
            }
        }
        let expected = has_order(&history.iter().collect::<Vec<_>>(), Default::default());
        assert_eq!(is_possible(&history), expected, "{history:#?}");
        counts[usize::from(expected)] += 1;
    }
    assert!(counts.iter().all(|count| *count > 500), "{counts:?}");
}
