//! Maintains this node's *wall time*: the time that a majority's system clocks show, in nanoseconds since 1970. Rule 11 of docs/protocol.md
//! calls it the date.
//!
//! ```text
//!   wall time      = system clock + correction       this file
//!   cluster's time = wall time + clock offset        time.rs; ballots follow it
//! ```
//!
//! The *correction* is normally zero. It changes in two cases:
//!
//! - This machine's clock is *stepped* (set). The wall time continues as before, until more peers agree with the new reading than with the
//!   old.
//! - The wall time differs from a majority of the voters' clocks by more than `max_skew`. It is then moved to theirs.

use std::sync::Arc;
use std::time::Duration;

use super::{Members, Rounds};
use crate::clock::{
    Clock, CorrectedClock, Now, correction as majority_correction, is_correction_obsolete, is_system_clock_right, nanos,
};
use crate::cluster::membership::majority;
use crate::replication::quorum::QuorumConfig;

/// A wall clock that moved this much against the monotonic clock counts as stepped.
const STEP_MIN: Duration = Duration::from_secs(1);

/// The system clock plus the correction. It detects steps by comparing that with the monotonic clock, which is never stepped.
pub(super) struct CorrectedWallClock {
    clock: Arc<CorrectedClock>,
    /// The wall time minus the monotonic time, in nanoseconds, as of the last reading. It drifts slowly with the system clock.
    wall_at_zero: i64,
    /// The value of `wall_at_zero` at the start, plus all deliberate shifts since. If the two differ by `STEP_MIN`, that counts as a step,
    /// even if the difference has built up by drift.
    expected_wall_at_zero: i64,
}

impl CorrectedWallClock {
    pub(super) fn new(system: Arc<dyn Clock>) -> Self {
        let wall_at_zero = wall_at_monotonic_zero(system.now());
        Self { clock: CorrectedClock::new(system), wall_at_zero, expected_wall_at_zero: wall_at_zero }
    }

    /// The wall time when the monotonic clock shows this.
    pub(super) fn at(&self, monotonic: Duration) -> Now {
        Now { wall: self.wall_at_zero.saturating_add(nanos(monotonic)), monotonic }
    }

    pub(super) fn now(&self) -> Now {
        self.at(self.clock.monotonic())
    }

    /// How far the wall time is ahead of the system's clock, in nanoseconds.
    pub(super) fn correction(&self) -> i64 {
        self.clock.correction()
    }

    /// Records a deliberate shift of the wall time, so that it is not taken for a step.
    fn shift_zero(&mut self, shift_nanos: i64) {
        self.wall_at_zero = self.wall_at_zero.saturating_add(shift_nanos);
        self.expected_wall_at_zero = self.expected_wall_at_zero.saturating_add(shift_nanos);
    }
}

/// The wall-clock time at which the monotonic clock showed zero, in nanoseconds.
fn wall_at_monotonic_zero(now: Now) -> i64 {
    now.wall.saturating_sub(nanos(now.monotonic))
}

impl Members {
    /// What is added to this machine's clock, in nanoseconds.
    pub(crate) fn clock_correction(&self) -> i64 {
        self.time.wall_clock.correction()
    }

    /// Returns the cluster's time, and detects steps of the system clock. It is cheap, as it runs before every event.
    pub(crate) fn now(&mut self, rounds: &mut Rounds) -> Now {
        let wall_clock = &mut self.time.wall_clock;
        let reading = wall_clock.clock.now();
        let step_nanos = wall_at_monotonic_zero(reading).saturating_sub(wall_clock.expected_wall_at_zero);
        if Duration::from_nanos(step_nanos.unsigned_abs()) < STEP_MIN {
            wall_clock.wall_at_zero = wall_at_monotonic_zero(reading);
        } else {
            tracing::warn!(seconds = step_nanos / 1_000_000_000, "this machine's clock was set");
            // Undo the step: the peers will show whether it was right.
            wall_clock.clock.correct(step_nanos.saturating_neg());
            wall_clock.wall_at_zero = wall_clock.expected_wall_at_zero;
            // With no peers, accept the step after all. `shift_wall_time` also keeps the cluster's time steady.
            if self.peers.is_empty() {
                self.shift_wall_time(step_nanos, rounds);
            }
            self.announce_time();
        }
        let cluster_clock = &self.handles.clock;
        cluster_clock.at(reading.monotonic)
    }

    /// Sets or drops the correction, by what the other voters' clocks show. Their uncorrected system clocks count. Otherwise nodes that
    /// were wrong together would stay wrong together.
    pub(super) fn correct_wall_time(&mut self, now: Now, rounds: &mut Rounds) {
        let QuorumConfig { max_skew, .. } = self.config;
        let voters = self.other_voters();
        // How far each voter's system clock is ahead of this node's wall time.
        let peer_skews: Vec<i64> =
            voters.filter_map(|(_, peer)| peer.clock.recent_system_skew(now.monotonic)).collect();
        let quorum = majority(self.membership().voter_count());
        let is_voter = self.me.is_some_and(|me| self.membership().is_voter(me));
        let current_correction = self.time.wall_clock.correction();
        if is_system_clock_right(&peer_skews, current_correction, is_voter, quorum, max_skew) {
            // A majority of the voters agrees with this machine's system clock.
            self.drop_correction("a majority agrees with this machine's clock; it is no longer corrected", rounds);
        } else if let Some(shift_nanos) = majority_correction(&peer_skews, quorum, max_skew) {
            // A majority contradicts this node's wall time, so follow that majority.
            self.shift_wall_time(shift_nanos, rounds);
            let seconds = self.time.wall_clock.correction() / 1_000_000_000;
            tracing::warn!(
                seconds,
                "this machine's clock is wrong by what a majority says; it is corrected here meanwhile"
            );
        } else if is_correction_obsolete(&peer_skews, current_correction, max_skew) {
            // There is no such majority, but more voters agree with the system clock than with the corrected one.
            self.drop_correction(
                "more peers agree with this machine's clock than with its correction, which is dropped",
                rounds,
            );
        }
    }

    /// Drops the correction of the system clock, if there is one, and logs `why`.
    fn drop_correction(&mut self, why: &'static str, rounds: &mut Rounds) {
        let current_correction = self.time.wall_clock.correction();
        if current_correction != 0 {
            self.shift_wall_time(current_correction.saturating_neg(), rounds);
            tracing::warn!("{why}");
        }
    }

    /// Deliberately moves the wall time ahead by this many nanoseconds.
    fn shift_wall_time(&mut self, shift_nanos: i64, rounds: &mut Rounds) {
        self.time.wall_clock.clock.correct(shift_nanos);
        self.time.wall_clock.shift_zero(shift_nanos);
        self.peers.values_mut().for_each(|peer| peer.clock.on_own_wall_time_shifted(shift_nanos));
        self.on_wall_time_shifted(shift_nanos, rounds);
    }
}
