//! Detects whether reads of shard files are slow at the moment, as they are if the pages are not in memory. A task that others wait for
//! then leaves such reads to another thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::blocking;
use crate::clock::Clock;

/// A read that takes longer than this has waited for the disk or for a busy CPU.
const QUICK_MAX: Duration = Duration::from_micros(200);
/// A read that takes longer found the disk stalled, and so would the next.
const STALL_THRESHOLD: Duration = Duration::from_millis(100);
/// One slow read outweighs this many quick ones, so files count as slow if more than one read in nine is. Waits for the CPU are
/// rarer than that.
const SLOW_WEIGHT: u32 = 8;
/// From this score on, files count as slow.
const SCORE_SLOW: u32 = 4 * SLOW_WEIGHT;
const SCORE_MAX: u32 = 2 * SCORE_SLOW;

#[derive(Debug)]
pub(crate) struct ReadLatency {
    clock: Arc<dyn Clock>,
    /// Rises with slow reads and falls with quick ones. Two concurrent reads may count as one.
    score: AtomicU32,
}

impl ReadLatency {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, score: AtomicU32::new(0) }
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.score.load(Ordering::Relaxed) >= SCORE_SLOW
    }

    #[cfg(test)]
    pub(crate) fn slow_down(&self) {
        self.score.store(SCORE_MAX, Ordering::Relaxed);
    }

    /// Does a read of a row, and counts it.
    pub(crate) fn read<T>(&self, read: impl FnOnce() -> T) -> T {
        let began = self.clock.monotonic();
        // `simulated` is the time that a simulated disk charges for the read.
        let (done, simulated) = blocking::with_simulated_delay(read);
        let took = self.clock.monotonic().saturating_sub(began) + simulated;
        let score = self.score.load(Ordering::Relaxed);
        let new = if took > STALL_THRESHOLD {
            SCORE_MAX
        } else if took > QUICK_MAX {
            (score + SLOW_WEIGHT).min(SCORE_MAX)
        } else {
            score.saturating_sub(1)
        };
        if new != score {
            self.score.store(new, Ordering::Relaxed);
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::ManualClock;

    /// A single slow read, as a busy CPU causes, must not make the files of an idle disk count as slow.
    #[test]
    fn files_count_as_slow_only_if_many_reads_are_slow_or_one_stalls() {
        let clock = ManualClock::new(0);
        let read_latency = ReadLatency::new(clock.clone());
        // Does 1,000 reads, of which one in `one_in` is slow, and returns whether files then count as slow.
        let read = |one_in: u32| {
            for n in 0..1_000 {
                read_latency.read(|| clock.advance(if n % one_in == 0 { QUICK_MAX * 50 } else { QUICK_MAX }));
            }
            read_latency.is_slow()
        };
        assert!(!read(20));
        assert!(read(4));
        assert!(!read(20));
        read_latency.read(|| clock.advance(STALL_THRESHOLD * 2));
        assert!(read_latency.is_slow(), "one read has met a stalled disk");
    }
}
