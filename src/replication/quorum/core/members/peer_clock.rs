//! What this node knows of a peer's clock.
//!
//! A node's *wall time* is its system clock plus a *correction*, which is zero unless a majority contradicts that clock (`wall_time.rs`). A
//! peer sends its wall time and its correction with every batch. All times here are in nanoseconds.

use std::time::Duration;

use metrics::Gauge;

use crate::clock::Now;
use crate::timers::READING_VALID_FOR;

#[derive(Debug)]
pub(super) struct PeerClock {
    /// `None` until the peer has sent a reading on this connection.
    skew: Option<PeerSkew>,
    /// When the last reading arrived, by this node's monotonic clock.
    read_at: Duration,
    pub(super) skew_gauge: Gauge,
}

/// How far a peer is ahead of this node's wall time.
#[derive(Debug, Clone, Copy)]
struct PeerSkew {
    wall_time_skew: i64,
    system_clock_skew: i64,
}

impl PeerClock {
    pub(super) fn new() -> Self {
        Self { skew: None, read_at: Duration::ZERO, skew_gauge: Gauge::noop() }
    }

    /// Records that the peer's wall time is `peer_wall_time` when this node's is `own_wall_time`.
    pub(super) fn record_reading(&mut self, own_wall_time: Now, peer_wall_time: i64, peer_correction: i64) {
        self.read_at = own_wall_time.monotonic;
        self.set_skew(peer_wall_time.saturating_sub(own_wall_time.wall), peer_correction);
    }

    /// This node's wall time has moved ahead `by` this much, so the peer is that much less ahead of it.
    pub(super) fn on_own_wall_time_shifted(&mut self, by: i64) {
        if let Some(PeerSkew { wall_time_skew, system_clock_skew }) = self.skew {
            let peer_correction = wall_time_skew.saturating_sub(system_clock_skew);
            self.set_skew(wall_time_skew.saturating_sub(by), peer_correction);
        }
    }

    fn set_skew(&mut self, wall_time_skew: i64, peer_correction: i64) {
        self.skew =
            Some(PeerSkew { wall_time_skew, system_clock_skew: wall_time_skew.saturating_sub(peer_correction) });
        self.skew_gauge
            .set(Duration::from_nanos(wall_time_skew.unsigned_abs()).as_secs_f64() * wall_time_skew.signum() as f64);
    }

    /// How far the peer's wall time is ahead of this node's.
    pub(super) fn skew(&self) -> Option<i64> {
        self.skew.map(|skew| skew.wall_time_skew)
    }

    /// How far the peer's system clock is ahead of this node's wall time, if the last reading is still valid at the monotonic time `now`.
    pub(super) fn recent_system_skew(&self, now: Duration) -> Option<i64> {
        let is_valid = now.saturating_sub(self.read_at) <= READING_VALID_FOR;
        self.skew.filter(|_| is_valid).map(|skew| skew.system_clock_skew)
    }

    pub(super) fn clear(&mut self) {
        self.skew = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peers_clock_reading_expires() {
        let mut clock = PeerClock::new();
        let seconds = Duration::from_secs;
        clock.record_reading(Now { wall: 0, monotonic: seconds(100) }, 3_600, 0);
        assert_eq!(clock.recent_system_skew(seconds(105)), Some(3_600));
        assert_eq!(clock.recent_system_skew(seconds(106)), None, "the reading is too old");
    }
}
