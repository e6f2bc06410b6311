//! Tests of `Timekeeper` on simulated voters whose clocks are wrong, are set, or change across a restart.
//! The *date* is what a node's clock shows, and the *time* is the cluster's time, which must run on steadily.
//! A node's *clock offset* is what it adds to its date to get the time.
//!
//! Most assertions are on `run`, which returns by how many whole seconds each node's time is ahead of the true time. So `[0, 0, 0]` means
//! that all are right.
//!
//! Nodes follow the median of the voters' clocks. When that falls back, their time does not jump back. It runs slower, and loses one second
//! in every 32.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const SECOND: i64 = 1_000_000_000;
/// In seconds, unlike `SECOND`, which is in nanoseconds.
const HOUR: i64 = 3_600;
const MAX_SKEW: Duration = Duration::from_secs(10);

/// Voters whose dates are wrong by given numbers of seconds.
struct SimulatedVoters {
    elapsed: Duration,
    /// By how many seconds each node's date is ahead of the true time.
    skew_seconds: Vec<i64>,
    timekeepers: Vec<Timekeeper>,
    /// How far the voters' ballots have advanced, in nanoseconds.
    horizon: i64,
    /// The node that is cut off from the others, if any.
    cut_off: Option<usize>,
}

impl SimulatedVoters {
    /// Starts one voter for each entry, with its date wrong by that many seconds, and lets them agree.
    fn start(skew_seconds: &[i64]) -> Self {
        let mut cluster = Self {
            elapsed: Duration::ZERO,
            skew_seconds: skew_seconds.to_vec(),
            timekeepers: Vec::new(),
            horizon: 0,
            cut_off: None,
        };
        cluster.timekeepers =
            (0..skew_seconds.len()).map(|n| Timekeeper::new(cluster.date(n), ClockOffset::NONE, MAX_SKEW)).collect();
        cluster.run(3);
        cluster
    }

    fn true_time(&self) -> i64 {
        1_800_000_000 * SECOND + nanos(self.elapsed)
    }

    fn date(&self, n: usize) -> Now {
        Now { wall: self.true_time() + self.skew_seconds[n] * SECOND, monotonic: self.elapsed }
    }

    /// Sets the clock of the running node `n`, so that it is wrong by this many seconds.
    fn set_clock(&mut self, n: usize, skew_seconds: i64) {
        self.timekeepers[n].on_date_jump((skew_seconds - self.skew_seconds[n]) * SECOND);
        self.skew_seconds[n] = skew_seconds;
    }

    /// Corrects the date of node `n` if both others contradict it by more than `MAX_SKEW`. A real node does that outside its `Timekeeper`.
    fn correct_date(&mut self, n: usize) {
        let others_ahead = [1, 2].map(|other| (self.skew_seconds[(n + other) % 3] - self.skew_seconds[n]) * SECOND);
        let majority = 2;
        let correction = crate::clock::correction(&others_ahead, majority, MAX_SKEW).unwrap_or(0);
        self.set_clock(n, self.skew_seconds[n] + correction / SECOND);
    }

    /// Restarts node `n` with a date that is `skew_seconds` seconds off, and this stored clock offset in seconds.
    fn restart(&mut self, n: usize, skew_seconds: i64, clock_offset: i64) {
        self.skew_seconds[n] = skew_seconds;
        self.timekeepers[n] = Timekeeper::new(self.date(n), ClockOffset::nearest(clock_offset * SECOND), MAX_SKEW);
    }

    /// Updates node `n` with the readings (reported times) of the voters that it reaches, each delayed by `delay`. Returns how far its time
    /// is then ahead of the true time. Both are in nanoseconds.
    fn update(&mut self, n: usize, delay: i64) -> i64 {
        let (date, evidence) = (self.date(n), PeerClocks { is_voter: true, ..self.evidence(n, delay) });
        self.timekeepers[n].update(date, &evidence).wall - self.true_time()
    }

    /// What node `n` knows of the voters. An observer's number is no voter's.
    fn evidence(&self, n: usize, delay: i64) -> PeerClocks {
        let count = self.timekeepers.len();
        let is_connected = |node: usize| self.cut_off != Some(node);
        let others = (0..count).filter(|other| *other != n && is_connected(n) && is_connected(*other));
        let voters = others.map(|other| self.timekeepers[other].reading(self.date(other)));
        let echo = Some(nanos(self.elapsed) - delay);
        let voters = voters.map(|reading| ClockReading { base_time: reading.base_time - delay, echo, ..reading });
        PeerClocks { voters: voters.collect(), majority: count / 2 + 1, horizon: self.horizon, ..PeerClocks::default() }
    }

    /// How many seconds each node's time is ahead of the true time after this many seconds.
    fn run(&mut self, seconds: usize) -> Vec<i64> {
        let mut ahead = Vec::new();
        for _ in 0..seconds {
            self.elapsed += Duration::from_secs(1);
            ahead = (0..self.timekeepers.len()).map(|n| self.update(n, 0) / SECOND).collect();
        }
        ahead
    }

    fn clock_offsets(&self) -> Vec<i64> {
        self.timekeepers.iter().map(|timekeeper| timekeeper.clock_offset.seconds()).collect()
    }
}

#[test]
fn time_runs_on_however_clocks_are_set() {
    check_all_sequences(3);
}

#[test]
#[ignore = "long"]
fn time_runs_on_through_longer_sequences() {
    check_all_sequences(4);
}

/// An event that leaves a node's date wrong by this many seconds.
#[derive(Debug, Clone, Copy)]
enum ClockEvent {
    Set { node: usize, skew_seconds: i64 },
    Restart { node: usize, skew_seconds: i64 },
}

/// Tries every sequence of this many clock changes and restarts on three nodes, with all reachable and with one cut off.
fn check_all_sequences(length: u32) {
    let mut events = Vec::new();
    for node in 0..3 {
        events.extend([0, 5, -40, HOUR].map(|skew_seconds| ClockEvent::Set { node, skew_seconds }));
    }
    events.push(ClockEvent::Restart { node: 0, skew_seconds: HOUR * 2 });
    events.push(ClockEvent::Restart { node: 1, skew_seconds: -HOUR });
    let base = events.len();
    for cut_off in [None, Some(2)] {
        // Each digit of `number`, in this base, picks one event of the sequence.
        for number in 0..base.pow(length) {
            let sequence: Vec<_> = (0..length).map(|digit| events[number / base.pow(digit) % base]).collect();
            let mut cluster = SimulatedVoters { cut_off, ..SimulatedVoters::start(&[0, 0, 0]) };
            for event in &sequence {
                match *event {
                    ClockEvent::Set { node, skew_seconds } => cluster.set_clock(node, skew_seconds),
                    ClockEvent::Restart { node, skew_seconds } => cluster.restart(node, skew_seconds, 0),
                }
                assert_eq!(cluster.run(1), [0, 0, 0], "the time must stay right through {sequence:?}");
            }
        }
    }
}

/// Node 0's clock is set by less than `MAX_SKEW`. Then it, or node 1, restarts with its stored offset. The time does not move.
#[test]
fn a_restart_after_a_small_step_moves_nothing() {
    for (seconds, restarted_node) in [(9, 0), (-9, 1)] {
        let mut cluster = SimulatedVoters { cut_off: Some(2), ..SimulatedVoters::start(&[0, 0, 0]) };
        cluster.set_clock(0, seconds);
        cluster.restart(restarted_node, cluster.skew_seconds[restarted_node], cluster.clock_offsets()[restarted_node]);
        assert_eq!(cluster.run(2), [0, 0, 0]);
    }
}

/// Two clocks are 9 s ahead. Their nodes restart with the right date, but take the others' time, and fall back slowly with them.
#[test]
fn a_starting_node_joins_the_others_while_they_are_still_ahead() {
    let mut cluster = SimulatedVoters::start(&[0, 9, 9]);
    assert_eq!(cluster.run(1), [9, 9, 9]);
    for n in [1, 2] {
        cluster.restart(n, 0, 0);
        assert_eq!(cluster.run(8), [8, 8, 8]);
    }
    assert_eq!(cluster.run(300), [0, 0, 0]);
}

/// Regression: all nodes followed a clock that was ahead by less than `MAX_SKEW`.
#[test]
fn one_wrong_clock_moves_no_time_even_if_a_right_one_is_away() {
    for (seconds, cut_off) in [(9, None), (9, Some(2)), (-9, None), (-9, Some(2))] {
        let mut cluster = SimulatedVoters { cut_off, ..SimulatedVoters::start(&[0, 0, 0]) };
        for n in [0, 1] {
            cluster.restart(n, if n == 0 { seconds } else { 0 }, 0);
            assert_eq!(cluster.run(1), [0, 0, 0], "{seconds} {cut_off:?}");
            assert_eq!(cluster.run(400), [0, 0, 0], "{seconds} {cut_off:?}");
        }
    }
    for skew_seconds in [[9, 0, 0], [0, 9, 0], [0, 0, 9], [-9, 0, 9]] {
        assert_eq!(SimulatedVoters::start(&skew_seconds).run(1), [0, 0, 0], "{skew_seconds:?}");
    }
}

/// A wrong clock leaves the observer behind by the delay of a reading. A right one makes up for that.
#[test]
fn an_observer_takes_the_voters_time() {
    const DELAY: i64 = SECOND / 100;
    for (skew, expected) in [(9 * SECOND, -DELAY), (SECOND / 10, -DELAY), (-9 * SECOND, -DELAY), (0, 0)] {
        let mut cluster = SimulatedVoters::start(&[9, 0, 0]);
        let date = |cluster: &SimulatedVoters| Now { wall: cluster.true_time() + skew, monotonic: cluster.elapsed };
        let mut observer = Timekeeper::new(date(&cluster), ClockOffset::NONE, MAX_SKEW);
        for delay in [DELAY, 20 * SECOND, DELAY] {
            let time = observer.update(date(&cluster), &cluster.evidence(usize::MAX, delay));
            assert_eq!(time.wall - cluster.true_time(), expected, "{skew} {delay}");
            cluster.run(1);
        }
    }
}

/// The time was 9 s ahead when all nodes stopped, as it could be under releases before 0.6.0.
#[test]
fn a_restart_of_all_nodes_takes_the_time_no_further_back_than_the_disks() {
    let mut cluster = SimulatedVoters::start(&[0, 0, 0]);
    cluster.horizon = cluster.true_time() + 9 * SECOND;
    (0..3).for_each(|n| cluster.restart(n, 0, 0));
    assert_eq!(cluster.run(2), [7, 7, 7]);
    assert_eq!(cluster.run(300), [0, 0, 0]);
}

/// After any sequence of restarts, clock changes and partitions, the nodes agree on one time once all are connected.
#[test]
fn nodes_that_hear_each_other_have_one_time() {
    for seed in 0..5_000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = SimulatedVoters::start(&[0, 0, 0]);
        for _ in 0..20 {
            let (n, skew_seconds) = (rng.random_range(0..3), rng.random_range(-9..=9));
            match rng.random_range(0..6) {
                0 => cluster.restart(n, skew_seconds, cluster.clock_offsets()[n]),
                1 => cluster.set_clock(n, skew_seconds),
                2 => cluster.cut_off = Some(n),
                _ => drop(cluster.update(n, 0)),
            }
        }
        cluster.cut_off = None;
        (0..3).for_each(|n| cluster.correct_date(n));
        cluster.run(3);
        let times = [0, 1, 2].map(|n| cluster.update(n, 0));
        assert!(
            times.iter().all(|time| *time == times[0]),
            "{seed}: {times:?} {:?} {:?}",
            cluster.skew_seconds,
            cluster.clock_offsets()
        );
    }
}

/// A delayed reading looks like a clock that is behind. Delays of up to 30 s must not move the time.
#[test]
fn late_readings_move_nothing() {
    let (mut cluster, mut rng) = (SimulatedVoters::start(&[0, 0, 0]), StdRng::seed_from_u64(1));
    for _ in 0..5_000 {
        cluster.elapsed += Duration::from_millis(100);
        assert_eq!(cluster.update(rng.random_range(0..3), rng.random_range(0..30 * SECOND)), 0);
    }
}

#[test]
fn all_follow_the_median_and_fall_back_slowly() {
    for skew_seconds in [&[0, 9, 9][..], &[9]] {
        let (mut cluster, count) = (SimulatedVoters::start(skew_seconds), skew_seconds.len());
        assert_eq!((cluster.run(1), cluster.clock_offsets()), (vec![9; count], vec![0; count]));
        // Unlike `set_clock`, this is not noticed as a step.
        cluster.skew_seconds.fill(0);
        assert_eq!((cluster.run(32), cluster.clock_offsets()), (vec![8; count], vec![0; count]));
        assert_eq!(cluster.run(300), vec![0; count]);
    }
}

/// Node 2's date drifts an hour ahead without its noticing, unlike with `set_clock`. The other two keep the right time.
#[test]
fn a_clock_that_runs_away_takes_no_other_along() {
    for cut_off in [None, Some(1)] {
        let mut cluster = SimulatedVoters { cut_off, ..SimulatedVoters::start(&[0, 0, 0]) };
        cluster.skew_seconds[2] = HOUR;
        assert_eq!(cluster.run(3), [0, 0, 0]);
    }
}

/// Node 0 loses a minute without noticing, as a suspended machine does. Its time jumps to that of a majority, or else when its date is corrected.
#[test]
fn a_machine_that_stood_still_catches_up_once_its_date_is_right() {
    for (cut_off, behind) in [(None, 0), (Some(2), -60)] {
        let mut cluster = SimulatedVoters { cut_off, ..SimulatedVoters::start(&[0, 0, 0]) };
        cluster.skew_seconds[0] = -60;
        cluster.timekeepers[0].last_time -= 60 * SECOND;
        assert_eq!(cluster.run(2), [behind, 0, 0]);
        cluster.set_clock(0, 0);
        assert_eq!((cluster.run(1), cluster.clock_offsets()), (vec![0, 0, 0], vec![0, 0, 0]));
    }
}

/// The ballots on the disks are an hour ahead, and all nodes restart with the right date. The time continues from those ballots.
#[test]
fn time_runs_on_from_where_the_disks_are() {
    let mut cluster = SimulatedVoters::start(&[HOUR, HOUR, HOUR]);
    cluster.horizon = cluster.true_time() + HOUR * SECOND;
    (0..3).for_each(|n| cluster.restart(n, 0, 0));
    assert_eq!(cluster.run(100), [HOUR - 1; 3], "the second in which no node ran is lost");
    assert_eq!(cluster.clock_offsets(), [HOUR - 1; 3]);
}

/// Two nodes start with stored offsets that differ by an hour. They take the lower one, so that locks expire late rather than early.
#[test]
fn of_two_offsets_that_nodes_start_with_the_lower_counts() {
    let mut cluster = SimulatedVoters { cut_off: Some(2), ..SimulatedVoters::start(&[0, 0, 0]) };
    cluster.restart(0, 0, 0);
    cluster.restart(1, 0, -HOUR);
    assert_eq!(cluster.run(1)[..2], [-HOUR, -HOUR]);
}
