//! Time: the `Clock` trait, two clocks that adjust the system's, and the hybrid logical clock that issues ballots.
//!
//! `CorrectedClock` moves a wrong system clock to where the other nodes' clocks are. `SteadyClock` shows the cluster's time, which runs on
//! steadily when clocks are set. `HybridClock` turns a reading into a ballot: a *tick* (a coarse time) and the proposer's *slot* (its
//! number). The free functions decide, from the clocks of the peers, when a correction begins and ends. The *date* is what the wall clock
//! shows, as opposed to the cluster's time.
//!
//! Protocol code never asks for the time; it is handed [`Now`]. Correctness never depends on any of this, only
//! progress does.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Ballot, Expiry, RoundKind, Slot};

/// One reading of the wall clock and the monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Unix nanoseconds; may jump either way.
    pub wall: i64,
    /// Time since some fixed moment of this process; never goes back. For timeouts.
    pub monotonic: Duration,
}

/// Where time comes from. One is made in `main` and handed down.
pub trait Clock: Send + Sync + std::fmt::Debug + 'static {
    /// Reads both clocks.
    fn now(&self) -> Now;

    /// Reads the monotonic clock alone.
    fn monotonic(&self) -> Duration {
        self.now().monotonic
    }
}

/// A clock that can be corrected to agree with other nodes, without touching the operating system's clock.
#[derive(Debug)]
pub struct CorrectedClock {
    inner: Arc<dyn Clock>,
    correction: AtomicI64,
}

impl CorrectedClock {
    /// Shows what `inner` does, until corrected.
    #[must_use]
    pub fn new(inner: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { inner, correction: AtomicI64::new(0) })
    }

    /// What is added to the wall clock's reading, in nanoseconds.
    #[must_use]
    pub fn correction(&self) -> i64 {
        self.correction.load(Ordering::Relaxed)
    }

    /// Adds `nanos` to the correction.
    pub fn correct(&self, nanos: i64) {
        self.correction.fetch_add(nanos, Ordering::Relaxed);
    }
}

impl Clock for CorrectedClock {
    fn now(&self) -> Now {
        let now = self.inner.now();
        Now { wall: now.wall.saturating_add(self.correction()), ..now }
    }
}

/// A duration in nanoseconds, saturating at the largest value.
#[doc(hidden)]
pub fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// The clock offset: how far the cluster's time is ahead of the date. It is zero unless clocks were set (`cluster/timekeeping/mod.rs`). It
/// is in whole seconds, so that all nodes arrive at exactly the same value. Values expire by the cluster's time, while clients use dates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct ClockOffset(i64);

impl ClockOffset {
    pub const NONE: Self = Self(0);
    const SECOND: i64 = 1_000_000_000;

    /// The offset in whole seconds that is nearest to this many nanoseconds.
    pub(crate) fn nearest(nanos: i64) -> Self {
        Self(nanos.saturating_add(Self::SECOND / 2).div_euclid(Self::SECOND))
    }

    pub fn of_seconds(seconds: i64) -> Self {
        Self(seconds)
    }

    pub fn seconds(self) -> i64 {
        self.0
    }

    pub fn nanos(self) -> i64 {
        self.0.saturating_mul(Self::SECOND)
    }

    /// The cluster's time at a date, both in nanoseconds.
    pub fn time_at(self, date: i64) -> i64 {
        date.saturating_add(self.nanos())
    }

    /// The date at a moment of the cluster's time.
    pub fn date_at(self, time: i64) -> i64 {
        time.saturating_sub(self.nanos())
    }

    /// An expiry converted to a date, as clients see it.
    pub fn shown(self, expires: Expiry) -> Expiry {
        Expiry(self.date_at(expires.0))
    }
}

/// The cluster's time as a node's driver last determined it, advanced by the monotonic clock. Setting the system's clock does not move it.
#[derive(Debug)]
#[doc(hidden)]
pub struct SteadyClock {
    inner: Arc<dyn Clock>,
    /// The time at which the monotonic clock showed zero.
    origin: AtomicI64,
    clock_offset: AtomicI64,
    is_in_doubt: AtomicBool,
}

impl SteadyClock {
    /// Begins `clock_offset` ahead of what `inner` shows.
    pub fn new(inner: Arc<dyn Clock>, clock_offset: ClockOffset) -> Arc<Self> {
        let date = inner.now();
        let clock = Self {
            inner,
            origin: AtomicI64::default(),
            clock_offset: AtomicI64::default(),
            is_in_doubt: AtomicBool::default(),
        };
        clock.set(Now { wall: clock_offset.time_at(date.wall), ..date }, clock_offset, true);
        Arc::new(clock)
    }

    /// Makes the clock show `time.wall` at the moment `time.monotonic`, and run on from there.
    pub fn set(&self, time: Now, clock_offset: ClockOffset, is_in_doubt: bool) {
        self.origin.store(time.wall.saturating_sub(nanos(time.monotonic)), Ordering::Relaxed);
        self.clock_offset.store(clock_offset.0, Ordering::Relaxed);
        self.is_in_doubt.store(is_in_doubt, Ordering::Release);
    }

    /// Whether this node's time may still turn out to be far from the cluster's.
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt.load(Ordering::Acquire)
    }

    pub fn clock_offset(&self) -> ClockOffset {
        ClockOffset(self.clock_offset.load(Ordering::Relaxed))
    }

    /// What it shows when the monotonic clock shows this.
    pub fn at(&self, monotonic: Duration) -> Now {
        Now { wall: self.origin.load(Ordering::Relaxed).saturating_add(nanos(monotonic)), monotonic }
    }
}

impl Clock for SteadyClock {
    fn now(&self) -> Now {
        self.at(self.inner.monotonic())
    }
}

/// The correction for a clock that the other nodes contradict. `ahead` says by how many nanoseconds each of them is
/// ahead of it. Returns their median if at least `majority` of them are more than `max_skew` off in the same direction.
/// With fewer, it is not clear whose clock is wrong.
#[must_use]
pub fn correction(ahead: &[i64], majority: usize, max_skew: Duration) -> Option<i64> {
    let limit = nanos(max_skew);
    let mut off: Vec<i64> = ahead.iter().copied().filter(|nanos| *nanos > limit).collect();
    if off.len() < majority {
        off = ahead.iter().copied().filter(|nanos| *nanos < -limit).collect();
    }
    off.sort_unstable();
    off.get(off.len() / 2).copied().filter(|_| off.len() >= majority)
}

/// Whether a majority of all clocks agree with this system's uncorrected clock within `max_skew`. This system's own counts if `is_voter`.
/// The others are `ahead` of the corrected clock by this many nanoseconds, so one that agrees is at about `-correction`.
#[must_use]
pub fn is_system_clock_right(
    ahead: &[i64],
    correction: i64,
    is_voter: bool,
    majority: usize,
    max_skew: Duration,
) -> bool {
    count_within(ahead, correction.saturating_neg(), max_skew) + usize::from(is_voter) >= majority
}

/// How many of the offsets in `ahead` are at most `max_skew` away from the offset `with`.
fn count_within(ahead: &[i64], with: i64, max_skew: Duration) -> usize {
    ahead.iter().filter(|nanos| Duration::from_nanos(nanos.saturating_sub(with).unsigned_abs()) <= max_skew).count()
}

/// Whether to drop a correction and return to the system's own clock. True if more of the other clocks, each `ahead` of the corrected clock
/// by this many nanoseconds, are within `max_skew` of the system's reading than of the corrected one. So a clock that was set right while
/// the node ran is believed as soon as one of them agrees, and one that was set wrong is not.
#[must_use]
pub fn is_correction_obsolete(ahead: &[i64], correction: i64, max_skew: Duration) -> bool {
    count_within(ahead, correction.saturating_neg(), max_skew) > count_within(ahead, 0, max_skew)
}

/// A remote time that is too far ahead of ours to believe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a time {ahead:?} ahead of ours, more than max_skew = {max_skew:?}")]
pub struct TooFarAhead {
    /// By how much.
    pub ahead: Duration,
    /// The limit it broke.
    pub max_skew: Duration,
}

/// Hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", 2014) that issues ballots: never below the wall
/// clock, never below anything it issued or merged, unique by its slot. Pure: the wall clock's reading is an argument.
///
/// Other nodes' ballots of the same moment may be slightly higher or lower. If busy nodes always stayed above all of them, they would drive
/// each other's clocks ahead. So only a ballot that has to be exceeded is *merged*. The others are *followed*: only their tick counts.
///
/// If the cluster's ballots are ahead of the given wall clock, it counts on from those ballots.
#[derive(Debug, Clone)]
pub struct HybridClock {
    slot: Slot,
    max_skew: Duration,
    /// How far the voters' ballots have advanced, in nanoseconds; see `cluster/horizon.rs`.
    horizon: i64,
    /// The highest that was issued or merged.
    last: Ballot,
    /// The latest tick that was followed.
    followed: i64,
}

impl HybridClock {
    /// A clock for the proposer at `slot` that issues ballots above `floor` only, as those up to there may have been
    /// issued before a restart, and refuses to be dragged more than `max_skew` ahead of its wall clock and of the horizon.
    #[must_use]
    pub fn new(slot: Slot, max_skew: Duration, floor: Ballot) -> Self {
        Self { slot, max_skew, horizon: 0, last: floor, followed: 0 }
    }

    /// Sets how far the voters' ballots have advanced. Ballots near that horizon are followed, whatever the wall clock says.
    pub fn set_horizon(&mut self, horizon: Ballot) {
        self.horizon = horizon.nanos();
    }

    /// Issues for another slot from now on.
    pub fn set_slot(&mut self, slot: Slot) {
        self.slot = slot;
    }

    /// Issues a ballot above every one issued or merged before.
    pub fn issue(&mut self, wall: i64) -> Ballot {
        self.last = Ballot::at(wall.max(self.followed), self.slot).max(self.last.next_of(self.slot));
        self.last
    }

    /// Issues the next ballot for this kind of round. The kind is encoded in the ballot, so ballots of other kinds are skipped.
    #[doc(hidden)]
    pub fn issue_for(&mut self, kind: RoundKind, wall: i64) -> Ballot {
        if kind != RoundKind::Single {
            // A direct round writes without a Prepare, at the next single-key ballot after its node's last one, and so may skip a bundle's
            // ballot (rule 5 of docs/protocol.md). That is safe only if no round began right before the bundle's ballot, so use up one
            // ballot first.
            self.issue(wall);
        }
        while self.issue(wall).kind() != kind {}
        self.last
    }

    /// Whether the ballot was issued here, under the current slot.
    #[must_use]
    pub fn is_own(&self, ballot: Ballot) -> bool {
        ballot.slot() == self.slot
    }

    /// The time of the next ballot, in Unix nanoseconds.
    #[must_use]
    pub fn time(&self, wall: i64) -> i64 {
        wall.max(self.reached().0)
    }

    /// The tick of the latest ballot that was issued, merged or followed here.
    #[must_use]
    pub fn reached(&self) -> Ballot {
        Ballot(self.last.nanos().max(self.followed))
    }

    /// The highest ballot that was issued or merged here.
    #[must_use]
    pub fn latest(&self) -> Ballot {
        self.last
    }

    /// Learns of a ballot that the next one issued here has to exceed.
    pub fn merge(&mut self, seen: Ballot, wall: i64) -> Result<(), TooFarAhead> {
        self.check(seen, wall)?;
        self.last = self.last.max(seen);
        Ok(())
    }

    /// Learns of a ballot seen elsewhere: none that is issued here from now on is of an earlier tick.
    pub fn follow(&mut self, seen: Ballot, wall: i64) -> Result<(), TooFarAhead> {
        self.check(seen, wall)?;
        self.followed = self.followed.max(seen.nanos());
        Ok(())
    }

    /// Refuses a ballot more than `max_skew` ahead of both `wall` and the horizon: one broken clock must not drag the rest along.
    pub fn check(&self, seen: Ballot, wall: i64) -> Result<(), TooFarAhead> {
        let ahead = self.ahead(seen, wall);
        if ahead > self.max_skew {
            return Err(TooFarAhead { ahead, max_skew: self.max_skew });
        }
        Ok(())
    }

    /// How far this clock's ballots are ahead of both `wall` and the horizon, if that is more than `max_skew`. Other nodes will then refuse
    /// its next ballot.
    #[must_use]
    pub fn overshoot(&self, wall: i64) -> Option<Duration> {
        let ahead = self.ahead(self.reached(), wall);
        (ahead > self.max_skew).then_some(ahead)
    }

    fn ahead(&self, seen: Ballot, wall: i64) -> Duration {
        let ahead = seen.nanos().saturating_sub(wall.max(self.horizon));
        Duration::from_nanos(u64::try_from(ahead).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: i64 = 1_000_000_000;

    fn clock() -> HybridClock {
        HybridClock::new(Slot::new(7).unwrap(), Duration::from_secs(10), Ballot::ZERO)
    }

    #[test]
    fn a_clock_is_corrected_only_by_a_majority() {
        // The argument says how far each other clock is ahead. It takes two that are more than 10 s off in the same direction.
        let correction = |ahead: &[i64]| correction(ahead, 2, Duration::from_secs(10));
        assert_eq!(correction(&[-60 * SECOND, -61 * SECOND]), Some(-60 * SECOND));
        assert_eq!(correction(&[60 * SECOND, 61 * SECOND]), Some(61 * SECOND));
        assert_eq!(correction(&[-60 * SECOND]), None, "one against one");
        assert_eq!(correction(&[-60 * SECOND, 60 * SECOND]), None, "they contradict each other");
        assert_eq!(correction(&[-60 * SECOND, SECOND]), None, "one of them agrees with us");
        // Both are within `max_skew`.
        assert_eq!(correction(&[9 * SECOND, 9 * SECOND]), None, "within what is borne");
        assert_eq!(correction(&[]), None);
    }

    #[test]
    fn a_correction_ends_when_more_agree_with_the_system_s_clock() {
        // The correction is -60 s. So a peer that is 60 s ahead agrees with the system's clock, and one at 0 with the corrected clock.
        let obsolete = |ahead: &[i64]| is_correction_obsolete(ahead, -60 * SECOND, Duration::from_secs(10));
        assert!(obsolete(&[60 * SECOND]), "the only one in reach agrees with the system's clock");
        assert!(obsolete(&[55 * SECOND, 300 * SECOND]), "the other one agrees with neither");
        assert!(!obsolete(&[SECOND]), "the only one agrees with the correction");
        assert!(!obsolete(&[60 * SECOND, 0]), "one against one");
        assert!(!obsolete(&[300 * SECOND]) && !obsolete(&[]), "nobody says so");
        assert!(!is_correction_obsolete(&[SECOND, 0], -SECOND, Duration::from_secs(10)), "both are near enough");
    }

    #[test]
    fn a_broken_clock_is_not_followed() {
        let mut clock = clock();
        let wall = 1_000 * SECOND;
        assert!(clock.merge(Ballot(wall + 9 * SECOND), wall).is_ok());
        assert!(clock.merge(Ballot(wall + 11 * SECOND), wall).is_err());
        assert!(clock.issue(wall) < Ballot(wall + 10 * SECOND));
    }

    #[test]
    fn a_cluster_that_is_ahead_of_time_is_followed_whatever_the_distance() {
        let (mut clock, wall, year) = (clock(), 1_000 * SECOND, 365 * 86_400 * SECOND);
        clock.set_horizon(Ballot(wall + year));
        assert!(clock.merge(Ballot(wall + year + 9 * SECOND), wall).is_ok());
        assert!(clock.merge(Ballot(wall + year + 11 * SECOND), wall).is_err());
        // The wall clock is a year behind, so a second on it changes nothing: the next ballot is simply the adjacent one.
        let (issued, next) = (clock.issue(wall), clock.issue(wall + SECOND));
        assert!(issued > Ballot(wall + year) && Some(next) == issued.adjacent(), "it counts on from there");
        assert_eq!(clock.overshoot(wall), None);
        clock.set_horizon(Ballot(wall));
        assert!(clock.overshoot(wall).is_some_and(|ahead| ahead > Duration::from_secs(86_400)));
    }

    #[test]
    fn the_system_clock_is_right_if_a_majority_shows_the_same() {
        let right = |ahead: &[i64], correction, voter| {
            is_system_clock_right(ahead, correction, voter, 2, Duration::from_secs(10))
        };
        // This clock was corrected by an hour, to match two peers that were both wrong. One of them has been set right since, and makes a
        // majority with this voter. The next two cases lack that peer, and this node's vote.
        assert!(right(&[-3_600 * SECOND, 0], 3_600 * SECOND, true));
        assert!(!right(&[0, 0], 3_600 * SECOND, true), "nobody else's has");
        assert!(!right(&[-3_600 * SECOND, 0], 3_600 * SECOND, false), "an observer's own counts for nothing");
        assert!(right(&[SECOND], 0, true) && !right(&[], 0, true));
    }

    /// Following a ballot of the same tick must not advance the clock. Otherwise busy nodes would drive each other's clocks ahead of time.
    #[test]
    fn clocks_that_follow_each_other_keep_the_time() {
        let slot = |number| HybridClock::new(Slot::new(number).unwrap(), Duration::from_secs(10), Ballot::ZERO);
        let (mut a, mut b, wall) = (slot(1), slot(2), 1_000 * SECOND);
        for _ in 0..10 {
            let issued = a.issue(wall);
            b.follow(issued, wall).unwrap();
            a.follow(b.issue(wall), wall).unwrap();
        }
        assert_eq!((a.reached(), b.reached()), (Ballot(Ballot(wall).nanos()), Ballot(Ballot(wall).nanos())));
        b.follow(Ballot(wall + SECOND), wall).unwrap();
        assert_eq!(b.issue(wall).nanos(), Ballot(wall + SECOND).nanos(), "one that is behind catches up");
    }

    proptest! {
        #[test]
        fn ballots_rise_whatever_the_wall_clock_does(
            steps in prop::collection::vec((any::<bool>(), 0..2_000 * SECOND), 1..200)
        ) {
            let mut clock = clock();
            let mut last = Ballot::ZERO;
            for (merge, wall) in steps {
                if merge && clock.merge(Ballot(wall), wall).is_ok() {
                    last = last.max(Ballot(wall));
                }
                let issued = clock.issue(wall);
                prop_assert!(issued > last);
                prop_assert_eq!(issued.slot().number(), 7);
                last = issued;
            }
        }
    }
}
