//! Tests of the reader's side of checked reads, and of the order of reading and asking.

use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::cluster::membership::Quorums;
use crate::replication::register::{AcceptorConfig, Restored};
use crate::store::StoredRow;
use crate::types::Ballot;

const NOW: Duration = Duration::ZERO;
const VOUCHES: &CheckAnswer = &CheckAnswer::VouchesExcept(Vec::new());

fn shard() -> ShardId {
    ShardId::parse("", "default").unwrap()
}

fn stored(version: i64) -> Stored {
    Stored {
        row: Some(StoredRow { op: Op::Put("v".into()), upd: Ballot(version), ballot: Ballot(version) }),
        floor: Ballot::ZERO,
    }
}

/// Versions of the keys "0", "1" and so on.
fn versions(versions: &[i64]) -> Vec<ReadVersion> {
    let read =
        |(n, version): (usize, &i64)| ReadVersion::of(&Key::parse(&n.to_string()).unwrap(), &stored(*version), 0);
    versions.iter().enumerate().filter_map(read).collect()
}

fn flush(checker: &mut Checker<u8>, replicas: usize, me: Option<usize>) {
    let replica_set = Arc::new(Quorums::majority_of(0..replicas).into());
    let targets = CheckTargets { epoch: 1, replica_set, available: (0..replicas).collect(), me };
    checker.flush(NOW, |_| targets.clone());
}

fn actions(checker: &mut Checker<u8>) -> String {
    let describe = |action| match action {
        CheckAction::Ask(to, _) => format!("ask {to}"),
        CheckAction::End(client, outcome) => format!("{client}: {outcome:?}"),
    };
    checker.take_actions().into_iter().map(describe).collect::<Vec<_>>().join(", ")
}

fn acceptor() -> Acceptor {
    Acceptor::new(AcceptorConfig::default(), Restored::default())
}

#[test]
fn waiting_reads_share_a_check_and_fail_apart() {
    let mut checker = Checker::new(0);
    (0..3).for_each(|client| checker.add(NOW, shard(), versions(&[2, 2]), Duration::MAX, client));
    flush(&mut checker, 3, Some(1));
    assert_eq!(actions(&mut checker), "ask 1");
    checker.on_answer(NOW, 1, 1, &CheckAnswer::VouchesExcept(vec![3]));
    assert_eq!(actions(&mut checker), "1: Outdated([1]), ask 0, ask 2");
    checker.on_answer(NOW, 1, 1, VOUCHES);
    assert_eq!(actions(&mut checker), "", "a replica counts once");
    checker.on_answer(NOW, 2, 1, &CheckAnswer::VouchesExcept(vec![4, 99]));
    assert_eq!(actions(&mut checker), "2: Outdated([0]), 0: Confirmed");
    assert_eq!(checker.waiting_reads(), 0);
}

/// A refusal lets a fresh read fall back to the copy. One slow file and one lost file were taken for that.
#[test]
fn a_check_is_refused_only_if_no_round_could_get_a_majority() {
    let mut checker = Checker::new(0);
    for (id, is_only_slow, outcome) in [(1, true, "Unavailable"), (2, false, "Refused")] {
        checker.add(NOW, shard(), versions(&[2]), Duration::MAX, 0);
        flush(&mut checker, 3, Some(0));
        if is_only_slow {
            checker.skip_replica(NOW, 0, id);
        } else {
            checker.on_answer(NOW, 0, id, &CheckAnswer::Abstains);
        }
        checker.on_answer(NOW, 1, id, &CheckAnswer::Abstains);
        assert_eq!(actions(&mut checker), format!("ask 0, ask 1, ask 2, 0: {outcome}"));
    }
}

#[test]
fn the_fastest_majority_is_asked_and_the_rest_if_it_fails() {
    let mut checker = Checker::new(0);
    let begin = |checker: &mut Checker<u8>| {
        checker.add(NOW, shard(), versions(&[2]), Duration::MAX, 0);
        flush(checker, 3, None);
        actions(checker)
    };
    assert_eq!(begin(&mut checker), "ask 0, ask 1, ask 2");
    (1..3).for_each(|from| checker.on_answer(NOW, from, 1, VOUCHES));
    assert_eq!(begin(&mut checker), "0: Confirmed, ask 1, ask 2");
    let failures: [fn(&mut Checker<u8>); 3] = [
        |checker| checker.on_tick(Duration::from_millis(5)),
        |checker| checker.on_replica_lost(NOW, 1),
        |checker| checker.on_answer(NOW, 2, 2, &CheckAnswer::Abstains),
    ];
    for fail in failures {
        let mut checker = checker.clone();
        fail(&mut checker);
        assert_eq!(actions(&mut checker), "ask 0");
        checker.on_tick(Duration::from_secs(1));
        assert_eq!(actions(&mut checker), "0: Unavailable");
    }
}

/// A local deletion may be chosen long after its version, and so after the read.
#[test]
fn a_floor_covers_a_deletion_by_its_ballot_and_not_its_version() {
    let read = ReadVersion::of(&Key::parse("k").unwrap(), &Stored { row: None, floor: Ballot(5) }, 0).unwrap();
    let check = Check { id: 1, epoch: 1, shard: shard(), versions: vec![read] };
    for (ballot, outdated) in [(4, vec![]), (6, vec![0])] {
        let row = StoredRow { op: Op::Del, upd: Ballot(2), ballot: Ballot(ballot) };
        let answer = acceptor().on_check(&check, 1, |_| Some(Stored { row: Some(row.clone()), floor: Ballot::ZERO }));
        assert_eq!(answer, CheckAnswer::VouchesExcept(outdated));
    }
}

#[derive(Clone, Copy, PartialEq)]
enum WrongOrder {
    /// The read takes the answer to a check of the same versions that was already in flight.
    JoinsCheckInFlight,
    /// The rows are read after the check, even from one snapshot of the copy.
    RowsAfterCheck,
}

/// Two keys are written in turn, and reach the reader's copy in any order. Client 0 reads them one by one. Client 1 only causes another
/// check. One replica stands for the majority.
#[derive(Clone)]
struct TwoKeys {
    chosen: [i64; 2],
    copy: [i64; 2],
    read: Vec<i64>,
    /// What the keys have held since the first was read.
    moments: Vec<[i64; 2]>,
    other_read: Option<[i64; 2]>,
    checker: Checker<u8>,
    network: Vec<(Arc<Check>, Option<CheckAnswer>)>,
}

impl TwoKeys {
    /// Tries every order of events, and counts the wrong and the right answers.
    fn explore(mut self, fault: Option<WrongOrder>, answers: &mut [usize; 2]) {
        if !self.read.is_empty() {
            self.moments.push(self.chosen);
        }
        flush(&mut self.checker, 1, None);
        for action in self.checker.take_actions() {
            let has_joined = fault == Some(WrongOrder::JoinsCheckInFlight)
                && self.other_read.is_some_and(|other| self.read == other);
            match action {
                CheckAction::Ask(_, check) => self.network.push((check, None)),
                CheckAction::End(client, CheckOutcome::Confirmed) if client == 0 || has_joined => {
                    let answer = if fault == Some(WrongOrder::RowsAfterCheck) {
                        self.copy
                    } else {
                        [self.read[0], self.read[1]]
                    };
                    answers[usize::from(self.moments.contains(&answer))] += 1;
                    return;
                }
                CheckAction::End(..) => {}
            }
        }
        let mut step = |is_possible: bool, change: &dyn Fn(&mut Self)| {
            if is_possible {
                let mut next = self.clone();
                change(&mut next);
                next.explore(fault, answers);
            }
        };
        for n in 0..2 {
            step(self.chosen.iter().position(|version| *version == 2) == Some(n), &|next| next.chosen[n] = 4);
            step(self.copy[n] < self.chosen[n], &|next| next.copy[n] = next.chosen[n]);
        }
        step(self.read.len() < 2, &|next| {
            next.read.push(next.copy[next.read.len()]);
            if next.read.len() == 2 {
                next.checker.add(NOW, shard(), versions(&next.read), Duration::MAX, 0);
            }
        });
        step(self.other_read.is_none(), &|next| {
            next.other_read = Some(next.copy);
            next.checker.add(NOW, shard(), versions(&next.copy), Duration::MAX, 1);
        });
        for at in 0..self.network.len() {
            step(true, &|next| match next.network.remove(at) {
                (check, Some(answer)) => next.checker.on_answer(NOW, 0, check.id, &answer),
                (check, None) => {
                    let row = |key: &Key| Some(stored(next.chosen[key.as_str().parse::<usize>().unwrap()]));
                    let answer = acceptor().on_check(&check, 1, row);
                    next.network.push((check, Some(answer)));
                }
            });
        }
    }
}

#[test]
fn two_keys_are_of_one_moment_only_if_their_check_leaves_after_both_were_read() {
    for fault in [None, Some(WrongOrder::JoinsCheckInFlight), Some(WrongOrder::RowsAfterCheck)] {
        let (read, moments, network, mut answers) = Default::default();
        let first = TwoKeys {
            chosen: [2; 2],
            copy: [2; 2],
            read,
            moments,
            other_read: None,
            checker: Checker::new(0),
            network,
        };
        first.explore(fault, &mut answers);
        let [wrong, right] = answers;
        assert!(right > 0 && (wrong > 0) == fault.is_some(), "{wrong} wrong, {right} right");
    }
}
