//! The recent rates of some totals, for `INFO`'s `instantaneous_…` fields. No timer runs for them: whoever is about to add to a total takes
//! a sample first, if one is due.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// Redis' own: it averages 16 samples that are 100 ms apart.
const SAMPLE_EVERY_MS: u64 = 100;
const SAMPLES_MAX: usize = 16;
const WINDOW_MS: u64 = SAMPLE_EVERY_MS * SAMPLES_MAX as u64;

/// Commands, bytes read and bytes written.
pub(super) type RatedTotals = [u64; 3];

#[derive(Debug, Default)]
pub(super) struct RecentRates {
    next_sample_ms: AtomicU64,
    /// Each with its time in milliseconds, the oldest first.
    samples: Mutex<VecDeque<(u64, RatedTotals)>>,
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl RecentRates {
    pub(super) fn sample_if_due(&self, now: Duration, totals: impl FnOnce() -> RatedTotals) {
        let now = millis(now);
        if now < self.next_sample_ms.load(Ordering::Relaxed) {
            return;
        }
        let mut samples = self.samples.lock();
        if now >= self.next_sample_ms.load(Ordering::Relaxed) {
            self.next_sample_ms.store(now + SAMPLE_EVERY_MS, Ordering::Relaxed);
            if samples.len() == SAMPLES_MAX {
                samples.pop_front();
            }
            samples.push_back((now, totals()));
        }
    }

    /// How much each total has grown in a second, on average over the window.
    pub(super) fn per_second(&self, now: Duration, mut totals: RatedTotals) -> RatedTotals {
        let now = millis(now);
        let first = self.samples.lock().iter().find(|(at, _)| at + WINDOW_MS > now).map_or(totals, |(_, first)| *first);
        for (total, before) in totals.iter_mut().zip(first) {
            *total = total.saturating_sub(before) * 1_000 / WINDOW_MS;
        }
        totals
    }
}
