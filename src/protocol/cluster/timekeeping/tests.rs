//! Tests of `Timekeeper` on simulated voters whose clocks are wrong, are set, or change across a restart.
//! The *date* is what a node's clock shows, and the *time* is the cluster's time, which must run on steadily.
//! A node's *clock offset* is what it adds to its date to get the time.
//!
//! Most assertions are on `run`, which returns by how many whole seconds each node's time is ahead of the true time. So `[0, 0, 0]` means
//! that all are right. Nodes follow the fastest clock within `MAX_SKEW`. When that falls back, they run slower by one second in 32.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const SECOND: i64 = 1_000_000_000;
/// In seconds, unlike `SECOND`, which is in nanoseconds.
const HOUR: i64 = 3_600;
const MAX_SKEW: Duration = Duration::from_secs(10);

/// Voters whose dates are wrong by given numbers of seconds.
struct Voters {
    passed: Duration,
    /// By how many seconds each node's date is ahead of the true time.
    wrong_by: Vec<i64>,
    keepers: Vec<Timekeeper>,
    /// How far the voters' ballots have advanced, in nanoseconds.
    horizon: i64,
    /// The node that is cut off from the others, if any.
    away: Option<usize>,
}

impl Voters {
    /// Starts one voter for each entry, with its date wrong by that many seconds, and lets them agree.
    fn start(wrong_by: &[i64]) -> Self {
        let mut all =
            Self { passed: Duration::ZERO, wrong_by: wrong_by.to_vec(), keepers: Vec::new(), horizon: 0, away: None };
        all.keepers = (0..wrong_by.len()).map(|n| Timekeeper::new(all.date(n), ClockOffset::NONE, MAX_SKEW)).collect();
        all.run(3);
        all
    }

    fn truth(&self) -> i64 {
        1_800_000_000 * SECOND + nanos(self.passed)
    }

    fn date(&self, n: usize) -> Now {
        Now { wall: self.truth() + self.wrong_by[n] * SECOND, monotonic: self.passed }
    }

    /// Sets the clock of the running node `n`, so that it is wrong by this many seconds.
    fn set(&mut self, n: usize, wrong_by: i64) {
        self.keepers[n].on_date_set((wrong_by - self.wrong_by[n]) * SECOND);
        self.wrong_by[n] = wrong_by;
    }

    /// Restarts node `n` with a date that is `wrong_by` seconds off, and this stored clock offset in seconds.
    fn restart(&mut self, n: usize, wrong_by: i64, clock_offset: i64) {
        self.wrong_by[n] = wrong_by;
        self.keepers[n] = Timekeeper::new(self.date(n), ClockOffset::nearest(clock_offset * SECOND), MAX_SKEW);
    }

    /// Updates node `n` with the readings (reported times) of the voters that it reaches, each delayed by `late`. Returns how far its time
    /// is then ahead of the true time. Both are in nanoseconds.
    fn look(&mut self, n: usize, late: i64) -> i64 {
        let count = self.keepers.len();
        let others = (0..count).filter(|other| *other != n && self.away.is_none_or(|away| away != n && away != *other));
        let voters = others.map(|other| self.keepers[other].reading(self.date(other)));
        let voters = voters.map(|reading| Reading { time: reading.time - late, ..reading }).collect();
        let seen = TimeEvidence {
            voters,
            is_voter: true,
            majority: count / 2 + 1,
            horizon: self.horizon,
            ..TimeEvidence::default()
        };
        let date = self.date(n);
        self.keepers[n].look(date, &seen).wall - self.truth()
    }

    /// How many seconds each node's time is ahead of the true time after this many seconds.
    fn run(&mut self, seconds: usize) -> Vec<i64> {
        let mut ahead = Vec::new();
        for _ in 0..seconds {
            self.passed += Duration::from_secs(1);
            ahead = (0..self.keepers.len()).map(|n| self.look(n, 0) / SECOND).collect();
        }
        ahead
    }

    fn clock_offsets(&self) -> Vec<i64> {
        self.keepers.iter().map(|keeper| keeper.clock_offset.seconds()).collect()
    }
}

#[test]
fn time_runs_on_however_clocks_are_set() {
    set_clocks(3);
}

#[test]
#[ignore = "long"]
fn time_runs_on_through_longer_stories() {
    set_clocks(4);
}

/// Tries every sequence of this many clock changes and restarts on three nodes, with all reachable and with one away.
fn set_clocks(length: u32) {
    // A step is the node, the new error of its clock in seconds, and whether it restarts.
    let mut steps = Vec::new();
    for n in 0..3 {
        steps.extend([0, 5, -40, HOUR].map(|to| (n, to, false)));
    }
    steps.extend([(0, HOUR * 2, true), (1, -HOUR, true)]);
    for away in [None, Some(2)] {
        // Each digit of `number`, in base `steps.len()`, picks one step of the sequence.
        for number in 0..steps.len().pow(length) {
            let story: Vec<_> = (0..length).map(|place| steps[number / steps.len().pow(place) % steps.len()]).collect();
            let mut all = Voters { away, ..Voters::start(&[0, 0, 0]) };
            for &(n, to, restarts) in &story {
                if restarts {
                    all.restart(n, to, 0);
                } else {
                    all.set(n, to);
                }
                assert_eq!(all.run(1), [0, 0, 0], "{story:?}");
            }
        }
    }
}

/// Node 0's clock is set by less than `MAX_SKEW`. Then it, or node 1, restarts with its stored offset. The time does not move.
#[test]
fn a_restart_after_a_small_step_moves_nothing() {
    for (step, restarts) in [(9, 0), (-9, 1)] {
        let mut all = Voters { away: Some(2), ..Voters::start(&[0, 0, 0]) };
        all.set(0, step);
        all.restart(restarts, all.wrong_by[restarts], all.clock_offsets()[restarts]);
        assert_eq!(all.run(2), [0, 0, 0]);
    }
}

/// All follow node 2, which is 9 s ahead. It restarts with the right date, but takes the others' time, and falls back slowly with them.
#[test]
fn a_starting_node_joins_the_others_while_they_are_still_ahead() {
    let mut all = Voters::start(&[0, 0, 9]);
    all.restart(2, 0, 0);
    assert_eq!(all.run(16), [8, 8, 8]);
    assert_eq!(all.run(300), [0, 0, 0]);
}

/// After any sequence of restarts, clock changes and partitions, the nodes agree on one time once all are connected.
#[test]
fn nodes_that_hear_each_other_have_one_time() {
    for seed in 0..5_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut all = Voters::start(&[0, 0, 0]);
        for _ in 0..20 {
            let (n, wrong_by) = (random.random_range(0..3), random.random_range(-9..=9));
            match random.random_range(0..6) {
                0 => all.restart(n, wrong_by, all.clock_offsets()[n]),
                1 => all.set(n, wrong_by),
                2 => all.away = Some(n),
                _ => drop(all.look(n, 0)),
            }
        }
        all.away = None;
        // Correct the date of a node that both others contradict by more than `MAX_SKEW`.
        for n in 0..3 {
            let ahead = [1, 2].map(|other| (all.wrong_by[(n + other) % 3] - all.wrong_by[n]) * SECOND);
            all.set(n, all.wrong_by[n] + crate::clock::correction(&ahead, 2, MAX_SKEW).unwrap_or(0) / SECOND);
        }
        all.run(3);
        let times = [0, 1, 2].map(|n| all.look(n, 0));
        assert!(
            times.iter().all(|time| *time == times[0]),
            "{seed}: {times:?} {:?} {:?}",
            all.wrong_by,
            all.clock_offsets()
        );
    }
}

/// A delayed reading looks like a clock that is behind. Delays of up to 30 s must not move the time.
#[test]
fn late_readings_move_nothing() {
    let (mut all, mut random) = (Voters::start(&[0, 0, 0]), StdRng::seed_from_u64(1));
    for _ in 0..5_000 {
        all.passed += Duration::from_millis(100);
        assert_eq!(all.look(random.random_range(0..3), random.random_range(0..30 * SECOND)), 0);
    }
}

#[test]
fn all_follow_the_fastest_tolerated_clock_and_fall_back_slowly() {
    let mut all = Voters::start(&[-9, 0, 9]);
    assert_eq!((all.run(1), all.clock_offsets()), (vec![9, 9, 9], vec![0, 0, 0]));
    all.set(0, 0);
    all.set(2, 0);
    assert_eq!((all.run(32), all.clock_offsets()), (vec![8, 8, 8], vec![0, 0, 0]));
    assert_eq!(all.run(300), [0, 0, 0]);
}

/// Node 2's date drifts an hour ahead without its noticing, unlike with `set`. The other two keep the right time.
#[test]
fn a_clock_that_runs_away_takes_no_other_along() {
    for away in [None, Some(1)] {
        let mut all = Voters { away, ..Voters::start(&[0, 0, 0]) };
        all.wrong_by[2] = HOUR;
        assert_eq!(all.run(3)[..2], [0, 0]);
    }
}

/// Node 0 loses a minute without noticing, as a suspended machine does. When its date is corrected, its time jumps to that of the others.
#[test]
fn a_machine_that_stood_still_catches_up_once_its_date_is_right() {
    for away in [None, Some(2)] {
        let mut all = Voters { away, ..Voters::start(&[0, 0, 0]) };
        all.wrong_by[0] = -60;
        assert_eq!(all.run(2), [-60, 0, 0]);
        all.set(0, 0);
        assert_eq!((all.run(1), all.clock_offsets()), (vec![0, 0, 0], vec![0, 0, 0]));
    }
}

/// The ballots on the disks are an hour ahead, and all nodes restart with the right date. The time continues from those ballots.
#[test]
fn time_runs_on_from_where_the_disks_are() {
    let mut all = Voters::start(&[HOUR, HOUR, HOUR]);
    all.horizon = all.truth() + HOUR * SECOND;
    (0..3).for_each(|n| all.restart(n, 0, 0));
    assert_eq!(all.run(100), [HOUR - 1; 3], "less the second in which no node ran");
    assert_eq!(all.clock_offsets(), [HOUR - 1; 3]);
}

/// Two nodes start with stored offsets that differ by an hour. They take the lower one, which expires no lock early.
#[test]
fn of_two_offsets_that_nodes_start_with_the_lower_counts() {
    let mut all = Voters { away: Some(2), ..Voters::start(&[0, 0, 0]) };
    all.restart(0, 0, 0);
    all.restart(1, 0, -HOUR);
    assert_eq!(all.run(1)[..2], [-HOUR, -HOUR]);
}

/// A node of an older version knows no clock offsets. While one is connected (`has_older`), the time is the plain date.
#[test]
fn beside_an_older_node_time_is_the_date() {
    let mut all = Voters::start(&[0]);
    all.set(0, HOUR);
    assert_eq!(all.run(1), [0]);
    let date = all.date(0);
    assert_eq!(all.keepers[0].look(date, &TimeEvidence { has_older: true, ..TimeEvidence::default() }), date);
}
