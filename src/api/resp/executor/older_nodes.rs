//! What a rolling upgrade needs. Pure.
//!
//! A node of a build without shipments works its commands out by itself, on the version that it saw last. It would never get between
//! the batches of a busy key. So while such a node is connected, all newer ones leave it a gap at the same moments.

use std::time::Duration;

/// How long batches begin without a pause. An older node gets several gaps within the default timeout.
const RUN: Duration = Duration::from_millis(200);
/// A gap has room for the batch under way, and for an older node's look and write.
const GAP_ROUND_TRIPS: u32 = 8;
const GAP: Duration = Duration::from_millis(20);
const GAP_MAX: Duration = Duration::from_millis(320);

/// How long a batch waits that is to begin at this time of the cluster, in nanoseconds.
pub(super) fn pause(time: i64, round_trip: Duration) -> Duration {
    // Rounded, so that nodes whose round trips differ a little agree.
    let steps = (round_trip * GAP_ROUND_TRIPS).as_millis() / GAP.as_millis() + 1;
    let gap = GAP.saturating_mul(u32::try_from(steps.next_power_of_two()).unwrap_or(u32::MAX)).min(GAP_MAX);
    let period = u64::try_from((RUN + gap).as_nanos()).unwrap_or(u64::MAX);
    gap.saturating_sub(Duration::from_nanos(time.unsigned_abs() % period))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_follows_each_run_and_grows_with_the_distance() {
        let at = |millis: i64, round_trip| pause(millis * 1_000_000, Duration::from_millis(round_trip)).as_millis();
        assert_eq!([0, 19, 20, 219, 225].map(|millis| at(millis, 1)), [20, 1, 0, 0, 15]);
        assert_eq!([at(0, 10), at(0, 12), at(0, 50), at(320, 50), at(520, 50)], [160, 160, 320, 0, 320]);
    }
}
