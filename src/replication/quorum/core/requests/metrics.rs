//! The metrics of the requests that the driver decides, and of its *outbox*: the local writes that still wait to be agreed on. The metrics'
//! handles are looked up once, and kept here.

use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};

use crate::cluster::status::DecisionCounts;
use crate::replication::Decision;
use crate::replication::outbox::OutboxCounts;
use crate::replication::quorum::status::OutboxStatus;
use crate::telemetry;

pub(super) struct RequestMetrics {
    /// The counts of the next three metrics, as plain numbers that can be read back.
    pub(super) decisions: DecisionCounts,
    accepted: Counter,
    rejected: Counter,
    timed_out: Counter,
    write_seconds: Histogram,
    read_seconds: Histogram,
    /// How many updates were forwarded to their key's home. `publish` copies it to `forwarded_total`.
    pub(super) forwarded: u64,
    forwarded_total: Counter,
    outbox_writes: Gauge,
    outbox_bytes: Gauge,
    outbox_oldest: Gauge,
    outbox_drained: Counter,
    /// Local writes that lost to a newer version that was chosen.
    outbox_superseded: Counter,
    /// Local writes that lost to a later local write of the same key.
    outbox_replaced: Counter,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        Self {
            decisions: DecisionCounts::default(),
            accepted: metrics::counter!(telemetry::DECISIONS, "decision" => "accept"),
            rejected: metrics::counter!(telemetry::DECISIONS, "decision" => "reject"),
            timed_out: metrics::counter!(telemetry::DECISIONS, "decision" => "timeout"),
            write_seconds: metrics::histogram!(telemetry::PROPOSE_SECONDS, "kind" => "write"),
            read_seconds: metrics::histogram!(telemetry::PROPOSE_SECONDS, "kind" => "read"),
            forwarded: 0,
            forwarded_total: metrics::counter!(telemetry::FORWARDED),
            outbox_writes: metrics::gauge!(telemetry::OUTBOX_WRITES),
            outbox_bytes: metrics::gauge!(telemetry::OUTBOX_BYTES),
            outbox_oldest: metrics::gauge!(telemetry::OUTBOX_OLDEST),
            outbox_drained: metrics::counter!(telemetry::OUTBOX_ENDED, "outcome" => "drained"),
            outbox_superseded: metrics::counter!(telemetry::OUTBOX_ENDED, "outcome" => "superseded"),
            outbox_replaced: metrics::counter!(telemetry::OUTBOX_ENDED, "outcome" => "replaced"),
        }
    }
}

impl RequestMetrics {
    pub(super) fn count<T>(&mut self, decision: &Decision<T>) {
        let (counter, count) = match decision {
            Decision::Accept(_) => (&self.accepted, &mut self.decisions.accept),
            Decision::Reject(_) => (&self.rejected, &mut self.decisions.reject),
            Decision::Timeout => (&self.timed_out, &mut self.decisions.timeout),
        };
        counter.increment(1);
        *count += 1;
    }

    /// Records how long a request took.
    pub(super) fn record_latency(&self, is_read: bool, time: Duration) {
        if is_read { &self.read_seconds } else { &self.write_seconds }.record(time.as_secs_f64());
    }

    /// Publishes the count of forwarded updates, and the state of the outbox.
    pub(super) fn publish(&self, outbox: &OutboxStatus) {
        self.forwarded_total.absolute(self.forwarded);
        // Beside the Raft log this outbox is never used, and the gauges are those of the log's.
        if outbox.entries == 0 && outbox.counts == OutboxCounts::default() {
            return;
        }
        self.outbox_writes.set(outbox.entries as f64);
        self.outbox_bytes.set(outbox.bytes as f64);
        self.outbox_oldest.set(outbox.oldest_age.unwrap_or_default().as_secs_f64());
        self.outbox_drained.absolute(outbox.counts.drained);
        self.outbox_superseded.absolute(outbox.counts.superseded);
        self.outbox_replaced.absolute(outbox.counts.replaced);
    }
}
