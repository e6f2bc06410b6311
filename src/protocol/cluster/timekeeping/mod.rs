//! The cluster's time, by which ballots are numbered and values expire (rule 11 of docs/protocol.md). Pure: no clocks, no I/O.
//!
//! The *date* is what the node's clock shows. The cluster's time starts out as the date, and runs on steadily when clocks
//! are set. The *clock offset* is how far the time is ahead of the date from then on:
//!
//! ```text
//!   date   11:00:00  11:00:01  │ set right │  10:00:02  10:00:03
//!   offset        0         0                     +1 h      +1 h
//!   time   11:00:00  11:00:01                 11:00:02  11:00:03
//! ```
//!
//! A delayed clock reading looks like a clock that is behind. So a running node never computes an offset from readings. It
//! only chooses among the offsets that voters already have, which are all zero if no clock was ever set.
//!
//! `Timekeeper::update` is the entry point. It keeps this node's time close to that of the others:
//!
//! 1. A starting node adopts a clock offset. From then on it is *agreed*, and its readings count for the others.
//! 2. An agreed node finds the *median* of the voters' times, and changes its offset if another brings it nearer to that.
//! 3. It follows the *fastest* clock that is within `max_skew`, the tolerated difference, of the median.
//! 4. If that clock falls back, the node *slews*: its time runs a little slower until it has met that clock again.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::{ClockOffset, Now, nanos};

/// How much nearer to the other nodes a new offset must bring this node, in nanoseconds. A smaller gain may be just network delay.
const GAIN_NANOS_MIN: u64 = 250_000_000;
/// While a node slews, its time runs slower by one part in this many.
const SLOWER_BY_ONE_IN: i64 = 32;

/// A clock reading: what a node reports about its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// Its date plus its clock offset, in nanoseconds.
    pub time: i64,
    /// How far the node's actual time is ahead of `time`, because it follows or followed a faster clock. It shrinks at the rate of slewing,
    /// also in a reading that has been sent. Otherwise two nodes that once followed a clock 9 s ahead would then follow each other's old
    /// readings, and stay 9 s ahead for ever.
    #[serde(rename = "past")]
    pub extra_nanos: i64,
    #[serde(rename = "lead")]
    pub clock_offset: ClockOffset,
    /// Whether it has found the cluster's time since it started.
    pub is_agreed: bool,
}

impl Reading {
    /// The reading, extrapolated by this much time.
    pub fn after(self, passed: Duration) -> Self {
        let passed = nanos(passed);
        Self {
            time: self.time.saturating_add(passed),
            extra_nanos: self.extra_nanos.saturating_sub(passed / SLOWER_BY_ONE_IN).max(0),
            ..self
        }
    }
}

/// What a node knows of the cluster at one moment.
#[derive(Debug, Default)]
pub struct TimeEvidence {
    /// The other voters in reach.
    pub voters: Vec<Reading>,
    /// The nodes in reach that have no vote.
    pub observers: Vec<Reading>,
    pub is_voter: bool,
    /// How many voters are a majority.
    pub majority: usize,
    /// How far the ballots on the voters' disks have advanced, in nanoseconds. It is ahead of the clocks if they once were ahead.
    pub horizon: i64,
    /// A node of an older version is connected, which numbers its ballots by the date. The cluster's time is then the date.
    pub has_older_node: bool,
}

impl TimeEvidence {
    /// The readings of the other agreed nodes. A voter ignores observers, which may have been paused unnoticed.
    fn agreed(&self) -> impl Iterator<Item = &Reading> {
        self.voters.iter().chain(self.observers.iter().filter(|_| !self.is_voter)).filter(|other| other.is_agreed)
    }
}

/// One node's view of the cluster's time. Each `Now` that is passed in holds the date.
#[derive(Debug)]
pub struct Timekeeper {
    max_skew: i64,
    clock_offset: ClockOffset,
    /// Whether this node has found the cluster's time since it started.
    is_agreed: bool,
    /// The cluster's time at the last update.
    last: Now,
}

impl Timekeeper {
    /// For a node that starts, and had `clock_offset` before.
    pub fn new(date: Now, clock_offset: ClockOffset, max_skew: Duration) -> Self {
        Self {
            max_skew: nanos(max_skew),
            clock_offset,
            is_agreed: false,
            last: Now { wall: clock_offset.time_at(date.wall), ..date },
        }
    }

    /// What this node reports to its peers at this date.
    pub fn reading(&self, date: Now) -> Reading {
        let time = self.clock_offset.time_at(date.wall);
        let passed = self.passed(date);
        let slewed_time = self.last.wall.saturating_add(passed - passed / SLOWER_BY_ONE_IN);
        Reading {
            time,
            extra_nanos: slewed_time.saturating_sub(time).max(0),
            clock_offset: self.clock_offset,
            is_agreed: self.is_agreed,
        }
    }

    /// Nanoseconds since the last update.
    fn passed(&self, now: Now) -> i64 {
        nanos(now.monotonic.saturating_sub(self.last.monotonic))
    }

    /// Learns that the date was set ahead by this many nanoseconds. An agreed node changes its offset to cancel that. On any other node
    /// the time follows the date.
    pub fn on_date_set(&mut self, by: i64) {
        if self.is_agreed {
            self.clock_offset = ClockOffset::nearest(self.clock_offset.nanos().saturating_sub(by));
        }
    }

    /// Updates this node's view from what it knows of the others, and returns the cluster's time.
    pub fn update(&mut self, date: Now, evidence: &TimeEvidence) -> Now {
        let passed = self.passed(date);
        let mut time = if evidence.has_older_node {
            (self.clock_offset, self.is_agreed) = (ClockOffset::NONE, false);
            date.wall
        } else if self.is_agreed {
            self.last.wall.saturating_add(passed)
        } else {
            self.try_to_agree(date, evidence);
            self.clock_offset.time_at(date.wall)
        };
        if let Some(median) = self.median(date, evidence) {
            self.move_offset_towards(median, date.wall, evidence);
            self.jump_to_horizon_if_far_behind(time, median, date.wall, evidence);
            let fastest = self.fastest(date.wall, median, evidence);
            time = self.follow(fastest, time, median, passed);
        }
        self.last = Now { wall: time, ..date };
        self.last
    }

    /// Whether this node has not found the cluster's time yet, and is so far ahead of the reachable voters that no majority admits
    /// its ballots. Issuing them would only push its own disk into the future.
    pub fn is_too_far_ahead(&self, date: Now, evidence: &TimeEvidence) -> bool {
        if self.is_agreed || evidence.has_older_node {
            return false;
        }
        // A voter admits this node's ballots if its time is at most `max_skew` behind.
        let earliest = self.clock_offset.time_at(date.wall).saturating_sub(self.max_skew);
        let reachable = self.voters(date, evidence).count();
        let admitting = self.voters(date, evidence).filter(|voter| voter.time >= earliest).count();
        reachable >= evidence.majority && admitting < evidence.majority
    }

    /// Adopts a clock offset, if enough is known of the other nodes.
    fn try_to_agree(&mut self, date: Now, evidence: &TimeEvidence) {
        let offset =
            self.offset_from_agreed_nodes(date.wall, evidence).or_else(|| self.offset_at_cold_start(date, evidence));
        if let Some(offset) = offset {
            (self.clock_offset, self.is_agreed) = (offset, true);
        }
    }

    /// The offset that gives this node the median time of the agreed nodes, whatever its own clock shows. `None` if there are none.
    fn offset_from_agreed_nodes(&self, date: i64, evidence: &TimeEvidence) -> Option<ClockOffset> {
        let their_time = nth_lowest(evidence.agreed().map(|other| other.time), evidence.agreed().count() / 2 + 1)?;
        // Prefer an offset that some node already has. Compute a new one only if none of those is near enough.
        let existing = evidence.agreed().map(|other| other.clock_offset).chain([self.clock_offset, ClockOffset::NONE]);
        match nearest(existing, date, their_time) {
            Some(offset) if self.is_near(offset.time_at(date), their_time) => Some(offset),
            _ => Some(ClockOffset::nearest(their_time.saturating_sub(date))),
        }
    }

    /// If no node is agreed yet, a majority of the voters must have about this node's date. Returns the median of their offsets. Of two
    /// middle ones it is the lower: a time that is behind lets locks expire late, which is safer than early.
    fn offset_at_cold_start(&self, date: Now, evidence: &TimeEvidence) -> Option<ClockOffset> {
        let has_same_date = |voter: &Reading| self.is_near(voter.clock_offset.date_at(voter.time), date.wall);
        let offsets = || self.voters(date, evidence).filter(has_same_date).map(|voter| voter.clock_offset);
        let count = offsets().count();
        if count < evidence.majority { None } else { nth_lowest(offsets(), count.div_ceil(2)) }
    }

    /// The readings of all reachable voters, this node's included if it votes.
    fn voters<'a>(&self, date: Now, evidence: &'a TimeEvidence) -> impl Iterator<Item = Reading> + use<'a> {
        evidence.voters.iter().copied().chain(evidence.is_voter.then(|| self.reading(date)))
    }

    /// The `majority`-th lowest time of the agreed voters. If only two of three are reachable, that is the later one, since a machine that
    /// was paused is behind. `None` until this node and a majority are agreed.
    fn median(&self, date: Now, evidence: &TimeEvidence) -> Option<i64> {
        let times = self.voters(date, evidence).filter(|voter| voter.is_agreed).map(|voter| voter.time);
        nth_lowest(times, evidence.majority).filter(|_| self.is_agreed)
    }

    /// The lowest time that is still within `max_skew` of the ballots on the voters' disks.
    fn earliest_usable_time(&self, evidence: &TimeEvidence) -> i64 {
        evidence.horizon.saturating_sub(self.max_skew)
    }

    /// Switches to an agreed voter's offset, or to zero, if that brings this node clearly nearer to the median.
    fn move_offset_towards(&mut self, median: i64, date: i64, evidence: &TimeEvidence) {
        let is_usable = |offset: &ClockOffset| {
            let time = offset.time_at(date);
            time >= self.earliest_usable_time(evidence) && self.is_near(time, median)
        };
        let of_voters = evidence.voters.iter().filter(|voter| voter.is_agreed).map(|voter| voter.clock_offset);
        let candidates = of_voters.chain([ClockOffset::NONE]).filter(is_usable);
        let distance = |offset: ClockOffset| offset.time_at(date).abs_diff(median);
        if let Some(best) = nearest(candidates, date, median)
            && distance(best) + GAIN_NANOS_MIN < distance(self.clock_offset)
        {
            self.clock_offset = best;
        }
    }

    /// Sets the offset so that the time continues from the ballots on the voters' disks, if those are far ahead of both this node's `time`
    /// so far and the fastest clock.
    fn jump_to_horizon_if_far_behind(&mut self, time: i64, median: i64, date: i64, evidence: &TimeEvidence) {
        if time.max(self.fastest(date, median, evidence)) < self.earliest_usable_time(evidence) {
            self.clock_offset = ClockOffset::nearest(evidence.horizon.saturating_sub(date));
        }
    }

    /// The latest time of this node and of the agreed nodes near the median, whose ballots a majority admits. Values expire by that time,
    /// so their time to live has to be counted from it.
    fn fastest(&self, date: i64, median: i64, evidence: &TimeEvidence) -> i64 {
        let own = self.clock_offset.time_at(date);
        // A node that is itself far from the median follows no other clock. It keeps its own until its date or its offset is corrected.
        if !self.is_near(own, median) {
            return own;
        }
        let latest_admitted = median.saturating_add(self.max_skew);
        let others = evidence.voters.iter().chain(&evidence.observers);
        let admitted = others.filter(|other| other.is_agreed && self.is_near(other.time, median));
        admitted.map(|other| other.time.saturating_add(other.extra_nanos).min(latest_admitted)).fold(own, i64::max)
    }

    /// Moves `time` towards the `fastest` clock, `passed` nanoseconds after the last update. It jumps forward, and also back by more than
    /// `max_skew`. A smaller lead is removed by slewing.
    fn follow(&self, fastest: i64, time: i64, median: i64, passed: i64) -> i64 {
        if !self.is_near(time, fastest) {
            return fastest;
        }
        let slewed = (time - passed / SLOWER_BY_ONE_IN).min(median.saturating_add(self.max_skew));
        fastest.max(slewed)
    }

    /// Whether two times are within `max_skew` of each other.
    fn is_near(&self, one: i64, other: i64) -> bool {
        one.abs_diff(other) <= self.max_skew.unsigned_abs()
    }
}

/// The `n`th lowest item, counted from 1. `None` if there are fewer.
fn nth_lowest<T: Ord>(all: impl Iterator<Item = T>, n: usize) -> Option<T> {
    let mut all: Vec<T> = all.collect();
    all.sort_unstable();
    all.into_iter().nth(n.checked_sub(1)?)
}

/// The offset that brings `date` nearest to `time`.
fn nearest(clock_offsets: impl Iterator<Item = ClockOffset>, date: i64, time: i64) -> Option<ClockOffset> {
    clock_offsets.min_by_key(|clock_offset| clock_offset.time_at(date).abs_diff(time))
}

#[cfg(test)]
mod tests;
