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
//! `Timekeeper::look` is the entry point. A starting node first adopts an offset, and is *agreed* from then on. An agreed node keeps near
//! the *middle*, the median of the voters' times, and follows the fastest clock that is within `max_skew` (the tolerated difference) of it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::{ClockOffset, Now, nanos};

/// How much nearer to the other nodes a new offset must bring this node, in nanoseconds. A smaller gain may be just network delay.
const GAIN_NANOS_MIN: u64 = 250_000_000;
/// A node that is slightly ahead of where it should be runs slower by one part in this many.
const SLOWER_BY_ONE_IN: i64 = 32;

/// A clock reading: what a node reports about its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// Its date plus its clock offset, in nanoseconds.
    pub time: i64,
    /// How many nanoseconds the node runs past `time`, because it follows or followed a faster clock. This decays on every node that
    /// extrapolates it. Otherwise nodes would keep each other ahead for ever.
    pub past: i64,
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
            past: self.past.saturating_sub(passed / SLOWER_BY_ONE_IN).max(0),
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
    /// How far the ballots on the voters' disks have advanced, in nanoseconds. That may be ahead of the clocks: see `horizon.rs`.
    pub horizon: i64,
    /// A node of an older version is connected, which numbers its ballots by the date. The cluster's time is then the date.
    pub has_older: bool,
}

impl TimeEvidence {
    /// The readings of the *running* nodes: those that are agreed. A voter ignores observers, which may have been paused unnoticed.
    fn running(&self) -> impl Iterator<Item = &Reading> {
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
        let past = self.last.wall.saturating_add(passed - passed / SLOWER_BY_ONE_IN).saturating_sub(time).max(0);
        Reading { time, past, clock_offset: self.clock_offset, is_agreed: self.is_agreed }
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

    /// Updates this node's view from what it has `seen` of the others, and returns the cluster's time.
    pub fn look(&mut self, date: Now, seen: &TimeEvidence) -> Now {
        let passed = self.passed(date);
        // By default the time runs on with the monotonic clock. Beside an older node it is the date. A starting node adopts an offset.
        let mut time = self.last.wall.saturating_add(passed);
        if seen.has_older {
            (self.clock_offset, self.is_agreed, time) = (ClockOffset::NONE, false, date.wall);
        } else if !self.is_agreed {
            if let Some(clock_offset) =
                self.offset_of_running(date.wall, seen).or_else(|| self.offset_of_starting(date, seen))
            {
                (self.clock_offset, self.is_agreed) = (clock_offset, true);
            }
            time = self.clock_offset.time_at(date.wall);
        }
        // There is a middle once this node is agreed, and has the readings of a majority of agreed voters.
        if let Some(middle) = self.middle(date, seen) {
            self.choose_offset(date.wall, middle, time, seen);
            let fastest = self.fastest(date.wall, middle, seen);
            // Jump forward to the fastest clock, but fall back to it only by running slower, unless it is far away.
            let faded = (time - passed / SLOWER_BY_ONE_IN).min(middle.saturating_add(self.max_skew));
            time = if self.is_near(time, fastest) { fastest.max(faded) } else { fastest };
        }
        self.last = Now { wall: time, ..date };
        self.last
    }

    /// Whether this node has not found the cluster's time yet, and is so far ahead of the reachable voters that no majority admits
    /// its ballots. Issuing them would only push its own disk into the future.
    pub fn is_too_far_ahead(&self, date: Now, seen: &TimeEvidence) -> bool {
        // `admitting` are the voters whose time is at most `max_skew` behind this node's, so that they would admit its ballots.
        let earliest = self.clock_offset.time_at(date.wall).saturating_sub(self.max_skew);
        let (all, admitting) =
            (self.voters(date, seen).count(), self.voters(date, seen).filter(|one| one.time >= earliest));
        !self.is_agreed && !seen.has_older && all >= seen.majority && admitting.count() < seen.majority
    }

    /// A starting node takes the time of the running nodes, whatever its own clock shows.
    fn offset_of_running(&self, date: i64, seen: &TimeEvidence) -> Option<ClockOffset> {
        let time = nth_lowest(seen.running().map(|other| other.time), seen.running().count() / 2 + 1)?;
        // Prefer an offset that some node already has. Compute a new one only if none brings this node near the median `time`.
        let known = nearest(
            seen.running().map(|other| other.clock_offset).chain([self.clock_offset, ClockOffset::NONE]),
            date,
            time,
        );
        let known = known.filter(|clock_offset| self.is_near(clock_offset.time_at(date), time));
        Some(known.unwrap_or_else(|| ClockOffset::nearest(time.saturating_sub(date))))
    }

    /// If no node runs yet, a majority must agree on the date. Takes their median offset, or the lower of two, which expires no lock early.
    fn offset_of_starting(&self, date: Now, seen: &TimeEvidence) -> Option<ClockOffset> {
        let agreeing =
            || self.voters(date, seen).filter(|one| self.is_near(one.clock_offset.date_at(one.time), date.wall));
        let count = agreeing().count();
        nth_lowest(agreeing().map(|one| one.clock_offset), count.div_ceil(2)).filter(|_| count >= seen.majority)
    }

    /// The readings of all reachable voters, this node's included if it votes.
    fn voters<'a>(&self, date: Now, seen: &'a TimeEvidence) -> impl Iterator<Item = Reading> + use<'a> {
        seen.voters.iter().copied().chain(seen.is_voter.then(|| self.reading(date)))
    }

    /// The earliest time that some majority of voters has not passed. Of two voters it is the later time, since a paused machine is behind.
    fn middle(&self, date: Now, seen: &TimeEvidence) -> Option<i64> {
        let times = self.voters(date, seen).filter(|one| one.is_agreed).map(|one| one.time);
        nth_lowest(times, seen.majority).filter(|_| self.is_agreed)
    }

    /// Takes the offset that brings this node nearest to the `middle`, unless the voters' disks are far ahead of that.
    fn choose_offset(&mut self, date: i64, middle: i64, time: i64, seen: &TimeEvidence) {
        // `earliest` is the lowest time that is still within `max_skew` of the ballots on the voters' disks. `off` is the distance from the
        // middle that an offset would leave. The candidates are the offsets of agreed voters, and zero.
        let earliest = seen.horizon.saturating_sub(self.max_skew);
        let off = |clock_offset: ClockOffset| clock_offset.time_at(date).abs_diff(middle);
        let clock_offsets = seen
            .voters
            .iter()
            .filter(|other| other.is_agreed)
            .map(|other| other.clock_offset)
            .chain([ClockOffset::NONE]);
        let clock_offsets = clock_offsets.filter(|clock_offset| {
            clock_offset.time_at(date) >= earliest && self.is_near(clock_offset.time_at(date), middle)
        });
        if let Some(clock_offset) = nearest(clock_offsets, date, middle)
            .filter(|clock_offset| off(*clock_offset) + GAIN_NANOS_MIN < off(self.clock_offset))
        {
            self.clock_offset = clock_offset;
        }
        // If `time`, this node's clock and the fastest clock are all below `earliest`, jump ahead to the horizon.
        if time.max(self.clock_offset.time_at(date)).max(self.fastest(date, middle, seen)) < earliest {
            self.clock_offset = ClockOffset::nearest(seen.horizon.saturating_sub(date));
        }
    }

    /// The time of the node that is furthest ahead, among those whose ballots a majority admits. Values expire by that time, so
    /// their time to live has to be counted from it.
    fn fastest(&self, date: i64, middle: i64, seen: &TimeEvidence) -> i64 {
        let own = self.clock_offset.time_at(date);
        let others = seen.voters.iter().chain(&seen.observers).filter(|other| other.is_agreed);
        let taken = others.filter(|other| self.is_near(own, middle) && self.is_near(other.time, middle));
        taken
            .map(|other| other.time.saturating_add(other.past).min(middle.saturating_add(self.max_skew)))
            .fold(own, i64::max)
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
