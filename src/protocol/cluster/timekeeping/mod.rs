//! The cluster's time, by which ballots are numbered and values expire (rule 11 of docs/protocol.md). Pure: no clocks, no I/O.
//!
//! The *date* is what the node's wall clock shows. The cluster's *time* starts out as the date, and runs on steadily when clocks are set.
//! The *clock offset* is how far the time is ahead of the date. Here a clock is set back by an hour, after the second column:
//!
//! ```text
//!   date     11:00:00   11:00:01   10:00:02   10:00:03
//!   offset          0          0       +1 h       +1 h
//!   time     11:00:00   11:00:01   11:00:02   11:00:03
//! ```
//!
//! A delayed clock reading looks like a clock that is behind. So a running node never computes an offset from readings. It only chooses
//! among the offsets that voters already have, which are all zero if no clock was ever set.
//!
//! `Timekeeper::update` is the entry point. It keeps this node's time close to that of the others:
//!
//! 1. A starting node adopts a clock offset, and the others' time. From then on it is *synchronized*, and its readings count for the others.
//!    Its time now advances with the monotonic clock.
//! 2. A synchronized node finds the *median* of the voters' clocks, and changes its offset if another brings it nearer to that.
//! 3. If its time is far behind the *horizon*, which is how far the ballots on the voters' disks have advanced, it jumps there.
//! 4. If a majority of the voters is ahead of its time, it jumps ahead. If it has got ahead of a majority, it returns to their time.
//! 5. If the cluster's time is ahead of a majority's clocks, all nodes *slew*: their time runs a little slower until it has met them again.
//!
//! So no minority of the voters moves the time, and no observer does. Nor does a late reading: to move ahead, a node takes a reading to have
//! come at once, and to fall back, it takes it to be as late as it can be.
//!
//! All dates and times are Unix nanoseconds. An argument `now` is a reading of this node's own clocks, so `now.wall` is the date.

use std::cmp::Reverse;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::{ClockOffset, Now, nanos};

/// How much nearer to the other nodes a new offset must bring this node, in nanoseconds. A smaller gain may be just network delay.
const GAIN_NANOS_MIN: u64 = 250_000_000;
/// While a node slews, its time runs slower by one part in this many.
const SLOWER_BY_ONE_IN: i64 = 32;

/// What a node reports about its time. That time is `base_time + slew_remaining_nanos`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// Its date plus its clock offset.
    #[serde(rename = "time")]
    pub base_time: i64,
    /// How far the node is ahead of `base_time`, or behind it if its clock is fast. A lead shrinks at the rate of slewing, also
    /// in a reading that was sent. Otherwise two nodes that are ahead would follow each other's old readings, and stay ahead for ever.
    #[serde(rename = "past")]
    pub slew_remaining_nanos: i64,
    #[serde(rename = "lead")]
    pub clock_offset: ClockOffset,
    /// Whether it has found the cluster's time since it started.
    #[serde(rename = "is_agreed")]
    pub is_synchronized: bool,
    /// Its monotonic clock, in nanoseconds. Releases before 0.6.0 skip this field and the next, and send neither.
    #[serde(rename = "at", default, skip_serializing_if = "Option::is_none")]
    pub sent_at: Option<i64>,
    /// The `sent_at` of the last reading that it has got from the receiver, extrapolated to now. So this lags behind the receiver's monotonic
    /// clock by one round trip.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub echo: Option<i64>,
}

impl ClockReading {
    /// The reading, extrapolated by this much time.
    pub fn after(self, elapsed: Duration) -> Self {
        let elapsed = nanos(elapsed);
        Self {
            base_time: self.base_time.saturating_add(elapsed),
            slew_remaining_nanos: slewed(self.slew_remaining_nanos, elapsed),
            sent_at: self.sent_at.map(|at| at.saturating_add(elapsed)),
            echo: self.echo.map(|at| at.saturating_add(elapsed)),
            ..self
        }
    }

    fn time(self) -> i64 {
        self.base_time.saturating_add(self.slew_remaining_nanos)
    }

    /// The most nanoseconds that the reading can have been under way. `None` until a round trip has shown that.
    fn delay_max(self, now: Now) -> Option<i64> {
        if self.sent_at.is_none() {
            // This sender will never tell.
            return Some(i64::MAX);
        }
        Some(nanos(now.monotonic).saturating_sub(self.echo?).max(0))
    }
}

/// What a node knows of the other nodes' clocks at one moment.
#[derive(Debug, Default)]
pub struct PeerClocks {
    /// The readings of the other voters that are reachable.
    pub voters: Vec<ClockReading>,
    /// The readings of the reachable nodes that have no vote.
    pub observers: Vec<ClockReading>,
    /// Whether this node has a vote.
    pub is_voter: bool,
    /// How many voters are a majority.
    pub majority: usize,
    /// How far the ballots on the voters' disks have advanced, in nanoseconds. It is ahead of the clocks if they once were ahead.
    pub horizon: i64,
}

impl PeerClocks {
    /// The readings of the other synchronized nodes. A voter ignores observers, which may have been paused unnoticed.
    fn synchronized(&self) -> impl Iterator<Item = &ClockReading> {
        self.voters.iter().chain(self.observers.iter().filter(|_| !self.is_voter)).filter(|other| other.is_synchronized)
    }
}

/// One node's view of the cluster's time.
#[derive(Debug)]
pub struct Timekeeper {
    max_skew: i64,
    clock_offset: ClockOffset,
    /// Whether this node has found the cluster's time since it started.
    is_synchronized: bool,
    /// Whether it has done [`Timekeeper::make_up_for_delay`] since.
    has_made_up_for_delay: bool,
    /// The cluster's time at the last update.
    last_time: i64,
    /// The monotonic clock at the last update.
    last_update_at: Duration,
}

impl Timekeeper {
    /// For a node that starts, and had `clock_offset` before.
    pub fn new(now: Now, clock_offset: ClockOffset, max_skew: Duration) -> Self {
        Self {
            max_skew: nanos(max_skew),
            clock_offset,
            is_synchronized: false,
            has_made_up_for_delay: false,
            last_time: clock_offset.time_at(now.wall),
            last_update_at: now.monotonic,
        }
    }

    /// What this node reports to its peers now.
    pub fn reading(&self, now: Now) -> ClockReading {
        let time = self.clock_offset.time_at(now.wall);
        let elapsed = self.nanos_since_update(now);
        ClockReading {
            base_time: time,
            slew_remaining_nanos: slewed(self.last_time.saturating_add(elapsed).saturating_sub(time), elapsed),
            clock_offset: self.clock_offset,
            is_synchronized: self.is_synchronized,
            sent_at: Some(nanos(now.monotonic)),
            echo: None,
        }
    }

    fn nanos_since_update(&self, now: Now) -> i64 {
        nanos(now.monotonic.saturating_sub(self.last_update_at))
    }

    /// Learns that the date was set ahead by this many nanoseconds. A synchronized node changes its offset to cancel that. On any other
    /// node the time follows the date.
    pub fn on_date_jump(&mut self, jump_nanos: i64) {
        if self.is_synchronized {
            self.clock_offset = ClockOffset::nearest(self.clock_offset.nanos().saturating_sub(jump_nanos));
        }
    }

    /// Updates this node's view from what it knows of the others, and returns the cluster's time in `wall`.
    pub fn update(&mut self, now: Now, peers: &PeerClocks) -> Now {
        let elapsed = self.nanos_since_update(now);
        let mut time = if self.is_synchronized {
            self.last_time.saturating_add(elapsed)
        } else {
            self.try_to_synchronize(now, peers).unwrap_or_else(|| self.clock_offset.time_at(now.wall))
        };
        if let Some(median) = self.median(now, peers) {
            self.move_offset_towards(median, now.wall, peers);
            time = self.follow_majority(time, elapsed, now, peers);
            time = self.make_up_for_delay(time, now, peers);
            time = self.jump_to_horizon_if_far_behind(time, now.wall, peers);
        }
        (self.last_time, self.last_update_at) = (time, now.monotonic);
        Now { wall: time, monotonic: now.monotonic }
    }

    /// Whether this node has not found the cluster's time yet, and is so far ahead of the reachable voters that no majority admits
    /// its ballots. Issuing them would only push its own disk into the future.
    pub fn is_too_far_ahead(&self, now: Now, peers: &PeerClocks) -> bool {
        if self.is_synchronized {
            return false;
        }
        // A voter admits this node's ballots if its time is at most `max_skew` behind.
        let earliest = self.clock_offset.time_at(now.wall).saturating_sub(self.max_skew);
        let reachable = self.voter_readings(now, peers).count();
        let admitting = self.voter_readings(now, peers).filter(|voter| voter.base_time >= earliest).count();
        reachable >= peers.majority && admitting < peers.majority
    }

    /// Adopts a clock offset and returns the cluster's time, if enough is known of the other nodes.
    fn try_to_synchronize(&mut self, now: Now, peers: &PeerClocks) -> Option<i64> {
        let (offset, time) = self.join_synchronized_nodes(now.wall, peers).or_else(|| self.start_cold(now, peers))?;
        (self.clock_offset, self.is_synchronized) = (offset, true);
        (self.last_time, self.last_update_at) = (time, now.monotonic);
        Some(time)
    }

    /// The median time of the synchronized nodes, with an offset that brings this node's date near to it. `None` if there are none.
    fn join_synchronized_nodes(&self, date: i64, peers: &PeerClocks) -> Option<(ClockOffset, i64)> {
        let their_time =
            nth_lowest(peers.synchronized().map(|other| other.time()), peers.synchronized().count() / 2 + 1)?;
        // Prefer an offset that some node already has. Compute a new one only if none of those is near enough.
        let existing =
            peers.synchronized().map(|other| other.clock_offset).chain([self.clock_offset, ClockOffset::NONE]);
        let offset = match nearest_offset(existing, date, their_time) {
            Some(offset) if self.is_near(offset.time_at(date), their_time) => offset,
            _ => ClockOffset::nearest(their_time.saturating_sub(date)),
        };
        Some((offset, their_time))
    }

    /// If no node is synchronized yet, a majority of the voters must have about this node's date. Returns the median of their offsets, and
    /// the time by the median of all dates. Of two middle ones it takes the lower: a time that is behind lets locks expire late, which is
    /// safer than early. But the time does not go back behind the horizon.
    fn start_cold(&self, now: Now, peers: &PeerClocks) -> Option<(ClockOffset, i64)> {
        let date_of = |voter: ClockReading| voter.clock_offset.date_at(voter.base_time);
        let voters = || self.voter_readings(now, peers);
        let offsets =
            || voters().filter(|voter| self.is_near(date_of(*voter), now.wall)).map(|voter| voter.clock_offset);
        let count = Some(offsets().count()).filter(|count| *count >= peers.majority)?;
        let offset = nth_lowest(offsets(), count.div_ceil(2))?;
        let time = offset.time_at(nth_lowest(voters().map(date_of), voters().count().div_ceil(2))?);
        Some((offset, if self.is_near(time, peers.horizon) { time.max(peers.horizon) } else { time }))
    }

    /// The readings of all reachable voters, this node's included if it votes.
    fn voter_readings<'a>(&self, now: Now, peers: &'a PeerClocks) -> impl Iterator<Item = ClockReading> + use<'a> {
        let own = self.reading(now);
        peers.voters.iter().copied().chain(peers.is_voter.then_some(ClockReading { echo: own.sent_at, ..own }))
    }

    fn synchronized_voters<'a>(&self, now: Now, peers: &'a PeerClocks) -> impl Iterator<Item = ClockReading> + use<'a> {
        self.voter_readings(now, peers).filter(|voter| voter.is_synchronized)
    }

    /// The `majority`-th lowest clock of the synchronized voters. If only two of three are reachable, that is the later one, since a
    /// machine that was paused is behind. `None` until this node and a majority are synchronized.
    fn median(&self, now: Now, peers: &PeerClocks) -> Option<i64> {
        let times = self.synchronized_voters(now, peers).map(|voter| voter.base_time);
        nth_lowest(times, peers.majority).filter(|_| self.is_synchronized)
    }

    /// The lowest time that is still within `max_skew` of the ballots on the voters' disks.
    fn earliest_usable_time(&self, peers: &PeerClocks) -> i64 {
        peers.horizon.saturating_sub(self.max_skew)
    }

    /// Switches to a synchronized voter's offset, or to zero, if that brings this node clearly nearer to the median.
    fn move_offset_towards(&mut self, median: i64, date: i64, peers: &PeerClocks) {
        let is_usable = |offset: &ClockOffset| {
            let time = offset.time_at(date);
            time >= self.earliest_usable_time(peers) && self.is_near(time, median)
        };
        let of_voters = peers.voters.iter().filter(|voter| voter.is_synchronized).map(|voter| voter.clock_offset);
        let candidates = of_voters.chain([ClockOffset::NONE]).filter(is_usable);
        let distance = |offset: ClockOffset| offset.time_at(date).abs_diff(median);
        if let Some(best) = nearest_offset(candidates, date, median)
            && distance(best) + GAIN_NANOS_MIN < distance(self.clock_offset)
        {
            self.clock_offset = best;
        }
    }

    /// Moves `time` to that of a majority of the voters, `elapsed` nanoseconds after the last update. Between two voters that disagree, it
    /// runs on unchanged.
    fn follow_majority(&self, mut time: i64, elapsed: i64, now: Now, peers: &PeerClocks) -> i64 {
        let voters = || self.synchronized_voters(now, peers);
        let at_most = |of: fn(ClockReading) -> i64| {
            let bounds = voters().filter_map(|voter| Some(of(voter).saturating_add(voter.delay_max(now)?)));
            nth_lowest(bounds, peers.majority)
        };
        if let Some((clocks, times)) = at_most(|voter| voter.base_time).zip(at_most(ClockReading::time)) {
            let slowed = clocks.saturating_add(slewed(time.saturating_sub(clocks), elapsed));
            // The horizon counts, because the others may not have jumped there yet.
            time = slowed.min(times.max(clocks).max(peers.horizon));
        }
        let at_least = |of: fn(ClockReading) -> i64| nth_highest(voters().map(of), peers.majority).unwrap_or(time);
        time.max(at_least(|voter| voter.base_time)).max(at_least(ClockReading::time))
    }

    /// A starting node has its time from readings, so it is behind by their delay. If the first round trips to a majority of the voters show
    /// that its own clock may be right, it goes on from that clock. It does so once, because a long round trip makes any clock look right.
    fn make_up_for_delay(&mut self, time: i64, now: Now, peers: &PeerClocks) -> i64 {
        let voters = self.synchronized_voters(now, peers);
        let clocks = voters.filter_map(|voter| Some(voter.base_time.saturating_add(voter.delay_max(now)?)));
        let Some(latest) = nth_highest(clocks, peers.majority).filter(|_| !self.has_made_up_for_delay) else {
            return time;
        };
        self.has_made_up_for_delay = true;
        let own = self.clock_offset.time_at(now.wall);
        if own <= latest { time.max(own) } else { time }
    }

    /// Continues from the ballots on the voters' disks, if those are far ahead of this node's `time`.
    fn jump_to_horizon_if_far_behind(&mut self, time: i64, date: i64, peers: &PeerClocks) -> i64 {
        if time >= self.earliest_usable_time(peers) {
            return time;
        }
        self.clock_offset = ClockOffset::nearest(peers.horizon.saturating_sub(date));
        self.clock_offset.time_at(date).max(time)
    }

    /// Whether two times are within `max_skew` of each other.
    fn is_near(&self, one: i64, other: i64) -> bool {
        one.abs_diff(other) <= self.max_skew.unsigned_abs()
    }
}

/// What is left of a lead after slewing for `elapsed` nanoseconds. A negative one stays as it is.
fn slewed(lead: i64, elapsed: i64) -> i64 {
    lead.saturating_sub(elapsed / SLOWER_BY_ONE_IN).max(lead.min(0))
}

/// The `n`th highest time, counted from 1. `None` if there are fewer.
fn nth_highest(times: impl Iterator<Item = i64>, n: usize) -> Option<i64> {
    nth_lowest(times.map(Reverse), n).map(|Reverse(time)| time)
}

/// The `n`th lowest item, counted from 1. `None` if there are fewer.
fn nth_lowest<T: Ord>(all: impl Iterator<Item = T>, n: usize) -> Option<T> {
    let mut all: Vec<T> = all.collect();
    all.sort_unstable();
    all.into_iter().nth(n.checked_sub(1)?)
}

/// The offset that brings `date` nearest to `time`.
fn nearest_offset(clock_offsets: impl Iterator<Item = ClockOffset>, date: i64, time: i64) -> Option<ClockOffset> {
    clock_offsets.min_by_key(|clock_offset| clock_offset.time_at(date).abs_diff(time))
}

#[cfg(test)]
mod tests;
