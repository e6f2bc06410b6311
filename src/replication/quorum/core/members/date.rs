//! The *date*: the wall-clock time that a majority's clocks show (rule 11 of docs/protocol.md). If this machine's clock is stepped,
//! the date continues as before until more peers agree with the new reading than with the old. A clock that differs from a majority of
//! the voters by more than `max_skew` is corrected by theirs.
//!
//! So the date is the system's clock plus a *correction*. The *cluster's time*, which ballots follow, is the date plus a clock offset, and
//! runs on steadily when the date is set. A peer's *skew* is how far its clock is ahead of this node's date.

use std::sync::Arc;
use std::time::Duration;

use super::{Members, Rounds};
use crate::clock::{Clock, CorrectedClock, Now, correction, is_correction_obsolete, is_system_clock_right, nanos};
use crate::cluster::membership::majority;
use crate::replication::quorum::QuorumConfig;

/// A wall clock that moved this much against the monotonic clock counts as stepped.
const JUMP: Duration = Duration::from_secs(1);

/// The date as this node takes it to be.
pub(super) struct Date {
    clock: Arc<CorrectedClock>,
    /// The date minus the monotonic clock at the last reading, in nanoseconds.
    origin: i64,
    /// `origin` as of the start, moved along with each deliberate shift of the date. Steps of the system's clock are measured against it.
    set_origin: i64,
}

impl Date {
    pub(super) fn new(system: Arc<dyn Clock>) -> Self {
        let origin = origin(system.now());
        Self { clock: CorrectedClock::new(system), origin, set_origin: origin }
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
    fn move_on(&mut self, by: i64) {
        self.origin = self.origin.saturating_add(by);
        self.set_origin = self.set_origin.saturating_add(by);
    }
}

/// The wall-clock time at which the monotonic clock showed zero, in nanoseconds.
fn origin(now: Now) -> i64 {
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
        let read = date.clock.now();
        let moved = origin(read).saturating_sub(date.set_origin);
        if Duration::from_nanos(moved.unsigned_abs()) < JUMP {
            date.origin = origin(read);
        } else {
            tracing::warn!(seconds = moved / 1_000_000_000, "this machine's clock was set");
            // Undo the step for now. The peers, if there are any, decide whether it was right.
            date.clock.correct(moved.saturating_neg());
            date.origin = date.set_origin;
            if self.peers.is_empty() {
                self.shift_date(moved, rounds);
            }
            self.announce_time();
        }
        self.handles.clock.at(read.monotonic)
    }

    /// Follows a majority rather than this machine's clock, and returns to that clock once others agree with it. Peers are
    /// judged by their uncorrected system clocks. Otherwise nodes that were wrong together would stay wrong together.
    pub(super) fn correct_date(&mut self, now: Now, rounds: &mut Rounds) {
        let QuorumConfig { max_skew, .. } = self.config;
        let voters = self.voting_peers();
        let skews: Vec<i64> = voters.filter_map(|(_, peer)| peer.system_skew_now(now.monotonic)).collect();
        let quorum = majority(self.membership().voters().count());
        let is_voter = self.me.is_some_and(|me| self.membership().is_voter(me));
        let corrected = self.time.date.correction();
        // Three cases: a majority agrees with the uncorrected system clock; a majority is far from the date, in the same direction; or more
        // peers agree with the system clock than with the corrected one.
        if is_system_clock_right(&skews, corrected, is_voter, quorum, max_skew) {
            self.believe_own_clock(
                "a majority agrees with this machine's clock as it is now; it is believed again",
                rounds,
            );
        } else if let Some(by) = correction(&skews, quorum, max_skew) {
            self.shift_date(by, rounds);
            let seconds = self.time.date.correction() / 1_000_000_000;
            tracing::warn!(
                seconds,
                "this machine's clock is wrong by what a majority says; it is corrected here meanwhile"
            );
        } else if is_correction_obsolete(&skews, corrected, max_skew) {
            self.believe_own_clock("others agree with this machine's clock as it is now; it is believed again", rounds);
        }
    }

    /// Drops the correction of the system clock, if there is one, and logs `why`.
    fn believe_own_clock(&mut self, why: &'static str, rounds: &mut Rounds) {
        let corrected = self.time.date.correction();
        if corrected != 0 {
            self.shift_date(corrected.saturating_neg(), rounds);
            tracing::warn!("{why}");
        }
    }

    /// Deliberately moves the date ahead by this many nanoseconds.
    fn shift_date(&mut self, by: i64, rounds: &mut Rounds) {
        self.time.date.clock.correct(by);
        self.time.date.move_on(by);
        // This node's clock went ahead: each peer's is that much less ahead of it.
        for peer in self.peers.values_mut() {
            if let (Some(skew), Some(system)) = (peer.skew, peer.system_skew) {
                // The second argument is the peer's correction of its own clock, which stays the same.
                peer.set_skew(skew.saturating_sub(by), skew.saturating_sub(system));
            }
        }
        self.on_date_set(by, rounds);
    }
}
