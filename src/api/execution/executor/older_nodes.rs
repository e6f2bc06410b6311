//! Pauses between batches, which let older nodes write during a rolling upgrade. Pure.
//!
//! A node whose build cannot forward commands executes them itself, against the last version that it saw. On a busy key it would always
//! lose to the back-to-back batches of newer nodes. So while such a node is connected, all newer nodes pause at the same moments, which
//! leaves it a *gap*.

use std::time::Duration;

/// The time between two gaps. An older node gets several gaps within the default timeout.
const GAP_INTERVAL: Duration = Duration::from_millis(200);
/// A gap is long enough for the batch in progress, and for an older node's read and write.
const GAP_ROUND_TRIPS: u32 = 8;
/// The shortest gap. Longer ones are this times a power of two, up to `GAP_MAX`.
const GAP_MIN: Duration = Duration::from_millis(20);
const GAP_MAX: Duration = Duration::from_millis(320);

/// How long a batch has to wait if it would start at `time`, the cluster's time in nanoseconds.
pub(super) fn pause(time: i64, round_trip: Duration) -> Duration {
    // Rounded, so that nodes with slightly different round-trip times compute the same gap.
    let steps = (round_trip * GAP_ROUND_TRIPS).as_millis() / GAP_MIN.as_millis() + 1;
    let gap = GAP_MIN.saturating_mul(u32::try_from(steps.next_power_of_two()).unwrap_or(u32::MAX)).min(GAP_MAX);
    // Time is divided into periods that each begin with a gap. Wait for what is left of the current gap, if anything.
    let period = u64::try_from((GAP_INTERVAL + gap).as_nanos()).unwrap_or(u64::MAX);
    gap.saturating_sub(Duration::from_nanos(time.unsigned_abs() % period))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_follows_each_run_and_grows_with_the_distance() {
        let at = |millis: i64, round_trip| pause(millis * 1_000_000, Duration::from_millis(round_trip)).as_millis();
        // With a round trip of 1 ms, a gap of 20 ms begins every 220 ms.
        assert_eq!([0, 19, 20, 219, 225].map(|millis| at(millis, 1)), [20, 1, 0, 0, 15]);
        // Round trips of 10 and 12 ms round to the same gap. One of 50 ms gets the longest gap, which begins every 520 ms.
        assert_eq!([at(0, 10), at(0, 12), at(0, 50), at(320, 50), at(520, 50)], [160, 160, 320, 0, 320]);
    }
}
