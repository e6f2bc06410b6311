//! What this node knows of a peer's clock.
//!
//! A node's *date* is its system clock plus a *correction*, which is zero unless a majority contradicts that clock (`date.rs`).
//! A peer sends its date and its correction with every batch. All times here are in nanoseconds.

use std::time::Duration;

use metrics::Gauge;

use crate::clock::Now;

/// How long a reading of a peer's clock stays valid. The clock may have been set since.
pub(super) const READING_VALID_FOR: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct PeerClock {
    /// `None` until the peer has sent a reading on this connection.
    skew: Option<PeerSkew>,
    /// When the last reading arrived, by this node's monotonic clock.
    read_at: Duration,
    pub(super) skew_gauge: Gauge,
}

/// How far a peer is ahead of this node's date.
#[derive(Debug, Clone, Copy)]
struct PeerSkew {
    of_date: i64,
    of_system_clock: i64,
}

impl PeerClock {
    pub(super) fn new() -> Self {
        Self { skew: None, read_at: Duration::ZERO, skew_gauge: Gauge::noop() }
    }

    /// Records that the peer's date is `peer_date` when this node's is `own_date`.
    pub(super) fn record_reading(&mut self, own_date: Now, peer_date: i64, peer_correction: i64) {
        self.read_at = own_date.monotonic;
        self.set_skew(peer_date.saturating_sub(own_date.wall), peer_correction);
    }

    /// This node's date has moved ahead `by` this much, so the peer is that much less ahead of it.
    pub(super) fn on_own_date_shifted(&mut self, by: i64) {
        if let Some(PeerSkew { of_date, of_system_clock }) = self.skew {
            let peer_correction = of_date.saturating_sub(of_system_clock);
            self.set_skew(of_date.saturating_sub(by), peer_correction);
        }
    }

    fn set_skew(&mut self, of_date: i64, peer_correction: i64) {
        self.skew = Some(PeerSkew { of_date, of_system_clock: of_date.saturating_sub(peer_correction) });
        self.skew_gauge.set(Duration::from_nanos(of_date.unsigned_abs()).as_secs_f64() * of_date.signum() as f64);
    }

    /// How far the peer's date is ahead of this node's.
    pub(super) fn skew(&self) -> Option<i64> {
        self.skew.map(|skew| skew.of_date)
    }

    /// How far the peer's system clock is ahead of this node's date, if the last reading is still valid at the monotonic time `now`.
    pub(super) fn recent_system_skew(&self, now: Duration) -> Option<i64> {
        let is_valid = now.saturating_sub(self.read_at) <= READING_VALID_FOR;
        self.skew.filter(|_| is_valid).map(|skew| skew.of_system_clock)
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
