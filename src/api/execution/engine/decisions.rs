//! Counts how the commands end that this node sends to the leader, and how long that takes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Histogram};
use outrigger_log::Failure;

use crate::clock::Clock;
use crate::cluster::status::DecisionCounts;
use crate::telemetry;

pub(crate) struct Decisions {
    clock: Arc<dyn Clock>,
    /// Answered, refused and unknown. A counter cannot be read back.
    counts: [(AtomicU64, Counter); 3],
    read_seconds: Histogram,
    write_seconds: Histogram,
}

impl Decisions {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        let count = |decision| (AtomicU64::new(0), metrics::counter!(telemetry::DECISIONS, "decision" => decision));
        let [read_seconds, write_seconds] =
            ["read", "write"].map(|kind| metrics::histogram!(telemetry::PROPOSE_SECONDS, "kind" => kind));
        Self { clock, counts: ["accept", "reject", "timeout"].map(count), read_seconds, write_seconds }
    }

    /// Call it when a command is sent, and its result once that has ended.
    pub(super) fn begin<T>(&self, is_read: bool) -> impl FnOnce(&Result<T, Failure>) {
        let began = self.clock.monotonic();
        move |reply| {
            let [answered, refused, unknown] = &self.counts;
            let (count, counter) = match reply {
                Ok(_) => answered,
                Err(Failure::Unknown) => unknown,
                Err(_) => refused,
            };
            count.fetch_add(1, Ordering::Relaxed);
            counter.increment(1);
            let seconds = if is_read { &self.read_seconds } else { &self.write_seconds };
            seconds.record(self.clock.monotonic().saturating_sub(began));
        }
    }

    pub(crate) fn counts(&self) -> DecisionCounts {
        let [accept, reject, timeout] = self.counts.each_ref().map(|(count, _)| count.load(Ordering::Relaxed));
        DecisionCounts { accept, reject, timeout }
    }
}
