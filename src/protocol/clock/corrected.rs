//! Corrects a system clock that the other nodes contradict. `CorrectedClock` adds a *correction* to the system's time, and the functions
//! below decide when a correction begins and ends.
//!
//! In all of them, `ahead` has an entry for each other clock: by how many nanoseconds it is ahead of this node's *corrected* clock.
//! `max_skew` is how far two clocks may differ and still agree.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use super::{Clock, Now, nanos};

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

/// How many nanoseconds to add to this node's clock, if at least `majority` of the others are more than `max_skew` off in the same
/// direction: their median. With fewer, it is not clear whose clock is wrong.
#[must_use]
pub fn correction(ahead: &[i64], majority: usize, max_skew: Duration) -> Option<i64> {
    let limit = nanos(max_skew);
    let mut contradicting: Vec<i64> = ahead.iter().copied().filter(|nanos| *nanos > limit).collect();
    if contradicting.len() < majority {
        contradicting = ahead.iter().copied().filter(|nanos| *nanos < -limit).collect();
    }
    if contradicting.len() < majority {
        return None;
    }
    contradicting.sort_unstable();
    contradicting.get(contradicting.len() / 2).copied()
}

/// Whether a majority of all clocks agree with this system's uncorrected clock. That clock itself counts if this node is a voter.
#[must_use]
pub fn is_system_clock_right(
    ahead: &[i64],
    correction: i64,
    is_voter: bool,
    majority: usize,
    max_skew: Duration,
) -> bool {
    count_agreeing_with_system(ahead, correction, max_skew) + usize::from(is_voter) >= majority
}

/// Whether to drop a correction and return to the system's own clock. True if more of the other clocks agree with the system's than with
/// the corrected one. So a system clock that was set right is believed as soon as one of them agrees, and one that was set wrong is not.
#[must_use]
pub fn is_correction_obsolete(ahead: &[i64], correction: i64, max_skew: Duration) -> bool {
    let agreeing_with_corrected = count_near(ahead, 0, max_skew);
    count_agreeing_with_system(ahead, correction, max_skew) > agreeing_with_corrected
}

fn count_agreeing_with_system(ahead: &[i64], correction: i64, max_skew: Duration) -> usize {
    // The corrected clock is `correction` ahead of the system's, so the system's is `-correction` ahead of the corrected one.
    let system_ahead = correction.saturating_neg();
    count_near(ahead, system_ahead, max_skew)
}

/// How many entries of `ahead` are at most `max_skew` away from `target`.
fn count_near(ahead: &[i64], target: i64, max_skew: Duration) -> usize {
    ahead.iter().filter(|nanos| Duration::from_nanos(nanos.saturating_sub(target).unsigned_abs()) <= max_skew).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;
    const MAJORITY: usize = 2;
    const MAX_SKEW: Duration = Duration::from_secs(10);

    #[test]
    fn a_clock_is_corrected_only_by_a_majority() {
        let correction = |ahead: &[i64]| correction(ahead, MAJORITY, MAX_SKEW);
        assert_eq!(correction(&[-60 * SECOND, -61 * SECOND]), Some(-60 * SECOND));
        assert_eq!(correction(&[60 * SECOND, 61 * SECOND]), Some(61 * SECOND));
        assert_eq!(correction(&[-60 * SECOND]), None, "one clock against one is no majority");
        assert_eq!(correction(&[-60 * SECOND, 60 * SECOND]), None, "they contradict each other");
        assert_eq!(correction(&[-60 * SECOND, SECOND]), None, "one of them agrees with us");
        assert_eq!(correction(&[9 * SECOND, 9 * SECOND]), None, "both are within the tolerated skew");
        assert_eq!(correction(&[]), None);
    }

    #[test]
    fn a_correction_ends_when_more_agree_with_the_system_s_clock() {
        // The correction is -60 s. So a peer that is 60 s ahead agrees with the system's clock, and one at 0 with the corrected clock.
        let obsolete = |ahead: &[i64]| is_correction_obsolete(ahead, -60 * SECOND, MAX_SKEW);
        assert!(obsolete(&[60 * SECOND]), "the only one in reach agrees with the system's clock");
        assert!(obsolete(&[55 * SECOND, 300 * SECOND]), "the other one agrees with neither");
        assert!(!obsolete(&[SECOND]), "the only one agrees with the correction");
        assert!(!obsolete(&[60 * SECOND, 0]), "one clock against one is no majority");
        assert!(!obsolete(&[300 * SECOND]) && !obsolete(&[]), "no clock agrees with the system's");
        assert!(!is_correction_obsolete(&[SECOND, 0], -SECOND, MAX_SKEW), "both are near enough");
    }

    #[test]
    fn the_system_clock_is_right_if_a_majority_shows_the_same() {
        let right = |ahead: &[i64], correction, is_voter| {
            is_system_clock_right(ahead, correction, is_voter, MAJORITY, MAX_SKEW)
        };
        // This clock was corrected by an hour, to match two peers that were both wrong. One of them has been set right since, and makes a
        // majority with this voter. The next two cases lack that peer, and this node's vote.
        assert!(right(&[-3_600 * SECOND, 0], 3_600 * SECOND, true));
        assert!(!right(&[0, 0], 3_600 * SECOND, true), "no other clock agrees with the system's");
        assert!(!right(&[-3_600 * SECOND, 0], 3_600 * SECOND, false), "an observer's own clock does not count");
        assert!(right(&[SECOND], 0, true) && !right(&[], 0, true));
    }
}
