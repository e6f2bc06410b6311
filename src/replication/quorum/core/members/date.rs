//! The *date*: the wall-clock time that a majority's clocks show (rule 11 of docs/protocol.md).
//!
//! ```text
//!   date           = system clock + correction       this file
//!   cluster's time = date + clock offset             time.rs; ballots follow it
//! ```
//!
//! The *correction* is normally zero. It changes in two cases:
//!
//! - This machine's clock is *stepped* (set). The date continues as before, until more peers agree with the new reading than with the old.
//! - The date differs from a majority of the voters' clocks by more than `max_skew`. It is then moved to theirs.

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

/// The date as this node takes it to be.
pub(super) struct Date {
    clock: Arc<CorrectedClock>,
    /// The date at which the monotonic clock showed zero, in nanoseconds, as of the last reading. It drifts slowly with the system's clock.
    origin: i64,
    /// What `origin` would be if the system's clock neither drifted nor were stepped. A large difference reveals a step.
    expected_origin: i64,
}

impl Date {
    pub(super) fn new(system: Arc<dyn Clock>) -> Self {
        let origin = origin_of(system.now());
        Self { clock: CorrectedClock::new(system), origin, expected_origin: origin }
    }

    /// The date when the monotonic clock shows this.
    pub(super) fn at(&self, monotonic: Duration) -> Now {
        Now { wall: self.origin.saturating_add(nanos(monotonic)), monotonic }
    }

    pub(super) fn now(&self) -> Now {
        self.at(self.clock.monotonic())
    }

    /// How far the date is ahead of the system's clock, in nanoseconds.
    pub(super) fn correction(&self) -> i64 {
        self.clock.correction()
    }

    /// Moves both origins by this many nanoseconds, so that a deliberate shift of the date is not taken for a step.
    fn shift_origins(&mut self, by: i64) {
        self.origin = self.origin.saturating_add(by);
        self.expected_origin = self.expected_origin.saturating_add(by);
    }
}

/// The wall-clock time at which the monotonic clock showed zero, in nanoseconds.
fn origin_of(now: Now) -> i64 {
    now.wall.saturating_sub(nanos(now.monotonic))
}

impl Members {
    /// What is added to this machine's clock, in nanoseconds.
    pub(crate) fn clock_correction(&self) -> i64 {
        self.time.date.correction()
    }

    /// Returns the cluster's time, and detects steps of the system clock. It is cheap, as it runs before every event.
    pub(crate) fn now(&mut self, rounds: &mut Rounds) -> Now {
        let date = &mut self.time.date;
        let reading = date.clock.now();
        let step = origin_of(reading).saturating_sub(date.expected_origin);
        if Duration::from_nanos(step.unsigned_abs()) < STEP_MIN {
            date.origin = origin_of(reading);
        } else {
            tracing::warn!(seconds = step / 1_000_000_000, "this machine's clock was set");
            // Undo the step: the peers will show whether it was right.
            date.clock.correct(step.saturating_neg());
            date.origin = date.expected_origin;
            // With no peers, accept it after all. `shift_date` also keeps the cluster's time steady.
            if self.peers.is_empty() {
                self.shift_date(step, rounds);
            }
            self.announce_time();
        }
        self.handles.clock.at(reading.monotonic)
    }

    /// Follows a majority rather than this machine's clock, and returns to that clock once others agree with it. Peers are
    /// judged by their uncorrected system clocks. Otherwise nodes that were wrong together would stay wrong together.
    pub(super) fn correct_date(&mut self, now: Now, rounds: &mut Rounds) {
        let QuorumConfig { max_skew, .. } = self.config;
        let voters = self.other_voters();
        // How far each voter's system clock is ahead of this node's date.
        let peer_skews: Vec<i64> =
            voters.filter_map(|(_, peer)| peer.clock.recent_system_skew(now.monotonic)).collect();
        let quorum = majority(self.membership().voters().count());
        let is_voter = self.me.is_some_and(|me| self.membership().is_voter(me));
        let current_correction = self.time.date.correction();
        if is_system_clock_right(&peer_skews, current_correction, is_voter, quorum, max_skew) {
            self.drop_correction(
                "a majority agrees with this machine's clock as it is now; it is believed again",
                rounds,
            );
        } else if let Some(by) = majority_correction(&peer_skews, quorum, max_skew) {
            self.shift_date(by, rounds);
            let seconds = self.time.date.correction() / 1_000_000_000;
            tracing::warn!(
                seconds,
                "this machine's clock is wrong by what a majority says; it is corrected here meanwhile"
            );
        } else if is_correction_obsolete(&peer_skews, current_correction, max_skew) {
            self.drop_correction("others agree with this machine's clock as it is now; it is believed again", rounds);
        }
    }

    /// Drops the correction of the system clock, if there is one, and logs `why`.
    fn drop_correction(&mut self, why: &'static str, rounds: &mut Rounds) {
        let current_correction = self.time.date.correction();
        if current_correction != 0 {
            self.shift_date(current_correction.saturating_neg(), rounds);
            tracing::warn!("{why}");
        }
    }

    /// Deliberately moves the date ahead by this many nanoseconds.
    fn shift_date(&mut self, by: i64, rounds: &mut Rounds) {
        self.time.date.clock.correct(by);
        self.time.date.shift_origins(by);
        self.peers.values_mut().for_each(|peer| peer.clock.on_own_date_shifted(by));
        self.on_date_set(by, rounds);
    }
}
