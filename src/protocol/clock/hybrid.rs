//! The hybrid logical clock that issues a proposer's ballots. It is pure: the time comes in as the argument `wall`, in Unix nanoseconds.
//!
//! - A ballot is made of a *tick*, which is a time rounded down to 0.26 ms, the proposer's *slot*, and a count within that tick.
//!   `Ballot::nanos` returns the tick alone.
//! - The *horizon* is how far the ballots on a majority of the voters' disks have advanced. It is in the future if their clocks once were.
//! - `max_skew` is how far another node's ballot may be ahead of both `wall` and the horizon. Beyond that it is refused.

use std::time::Duration;

use crate::types::{Ballot, RoundKind, Slot};

/// A remote time that is too far ahead of ours to believe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a time {ahead:?} ahead of ours, more than max_skew = {max_skew:?}")]
pub struct TooFarAhead {
    /// By how much.
    pub ahead: Duration,
    /// The limit it broke.
    pub max_skew: Duration,
}

/// A hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", 2014). Its ballots always rise, and keep up with the wall clock.
/// If other nodes' ballots are ahead of the wall clock, it counts on from those. It learns of them in two ways:
///
/// - `merge`: all later ballots are higher than the given one. This is for a ballot that has to be outbid.
/// - `follow`: all later ballots have at least the same tick, but may be lower. This is for every other ballot. If busy nodes merged all
///   of each other's ballots, they would drive their clocks ever further ahead.
#[derive(Debug, Clone)]
pub struct HybridClock {
    slot: Slot,
    max_skew: Duration,
    /// In Unix nanoseconds.
    horizon: i64,
    /// The highest ballot that was issued or merged.
    highest: Ballot,
    /// The latest tick that was followed, in Unix nanoseconds.
    followed_tick: i64,
}

impl HybridClock {
    /// A clock for the proposer at `slot`. It issues only ballots above `floor`, since lower ones may have been issued before a restart.
    #[must_use]
    pub fn new(slot: Slot, max_skew: Duration, floor: Ballot) -> Self {
        Self { slot, max_skew, horizon: 0, highest: floor, followed_tick: 0 }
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
        let by_time = Ballot::at(wall.max(self.followed_tick), self.slot);
        let by_counting = self.highest.next_of(self.slot);
        self.highest = by_time.max(by_counting);
        self.highest
    }

    /// Issues the next ballot for this kind of round. The kind is encoded in the ballot, so ballots of other kinds are skipped.
    #[doc(hidden)]
    pub fn issue_for(&mut self, kind: RoundKind, wall: i64) -> Ballot {
        if kind != RoundKind::Single {
            // This round is for a transaction, so skip one ballot. Suppose that this node wrote a key at ballot b, and the transaction took
            // b+1. The key's next write could then take b+2 without a Prepare, and overlook the transaction (rule 5 of docs/protocol.md).
            self.issue(wall);
        }
        loop {
            let ballot = self.issue(wall);
            if ballot.kind() == kind {
                return ballot;
            }
        }
    }

    /// Whether the ballot was issued here, under the current slot.
    #[must_use]
    pub fn is_own(&self, ballot: Ballot) -> bool {
        ballot.slot() == self.slot
    }

    /// The time of the next ballot, in Unix nanoseconds.
    #[must_use]
    pub fn next_ballot_time(&self, wall: i64) -> i64 {
        wall.max(self.latest_tick().0)
    }

    /// The latest tick of any ballot that was issued, merged or followed here. It is returned as a ballot whose slot and count are zero.
    #[must_use]
    pub fn latest_tick(&self) -> Ballot {
        Ballot(self.highest.nanos().max(self.followed_tick))
    }

    /// The highest ballot that was issued or merged here.
    #[must_use]
    pub fn highest_ballot(&self) -> Ballot {
        self.highest
    }

    /// Learns of a ballot that the next one issued here has to exceed.
    pub fn merge(&mut self, seen: Ballot, wall: i64) -> Result<(), TooFarAhead> {
        self.check(seen, wall)?;
        self.highest = self.highest.max(seen);
        Ok(())
    }

    /// Learns of a ballot seen elsewhere: none that is issued here from now on is of an earlier tick.
    pub fn follow(&mut self, seen: Ballot, wall: i64) -> Result<(), TooFarAhead> {
        self.check(seen, wall)?;
        self.followed_tick = self.followed_tick.max(seen.nanos());
        Ok(())
    }

    /// Refuses a ballot more than `max_skew` ahead of both `wall` and the horizon: one broken clock must not drag the rest along.
    pub fn check(&self, seen: Ballot, wall: i64) -> Result<(), TooFarAhead> {
        let ahead = self.distance_ahead(seen, wall);
        if ahead > self.max_skew {
            return Err(TooFarAhead { ahead, max_skew: self.max_skew });
        }
        Ok(())
    }

    /// How far this clock's ballots are ahead of both `wall` and the horizon. `None` if that is within `max_skew`. Otherwise other nodes
    /// will refuse its next ballot.
    #[must_use]
    pub fn excessive_skew(&self, wall: i64) -> Option<Duration> {
        let ahead = self.distance_ahead(self.latest_tick(), wall);
        (ahead > self.max_skew).then_some(ahead)
    }

    /// How far the ballot is ahead of both `wall` and the horizon. Zero if it is not.
    fn distance_ahead(&self, seen: Ballot, wall: i64) -> Duration {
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
        assert!(
            issued > Ballot(wall + year) && Some(next) == issued.adjacent(),
            "ballots must count on from the merged one"
        );
        assert_eq!(clock.excessive_skew(wall), None);
        clock.set_horizon(Ballot(wall));
        assert!(clock.excessive_skew(wall).is_some_and(|ahead| ahead > Duration::from_secs(86_400)));
    }

    /// Following a ballot of the same tick must not advance the clock. Otherwise busy nodes would drive each other's clocks ahead of time.
    #[test]
    fn clocks_that_follow_each_other_keep_the_time() {
        let clock_of_slot =
            |number| HybridClock::new(Slot::new(number).unwrap(), Duration::from_secs(10), Ballot::ZERO);
        let (mut a, mut b, wall) = (clock_of_slot(1), clock_of_slot(2), 1_000 * SECOND);
        for _ in 0..10 {
            let issued = a.issue(wall);
            b.follow(issued, wall).unwrap();
            a.follow(b.issue(wall), wall).unwrap();
        }
        let current_tick = Ballot(Ballot(wall).nanos());
        assert_eq!((a.latest_tick(), b.latest_tick()), (current_tick, current_tick));
        b.follow(Ballot(wall + SECOND), wall).unwrap();
        assert_eq!(b.issue(wall).nanos(), Ballot(wall + SECOND).nanos(), "a clock that is behind must catch up");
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
