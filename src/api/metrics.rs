//! The metrics of the client API. Each handle is looked up only once.

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

use super::error::LABELS;
use crate::telemetry;

/// The kind of a request, by which its latency is recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Read,
    Write,
    Other,
}

/// The metrics of one dialect.
pub(super) struct DialectMetrics {
    pub(super) requests: Counter,
    read_seconds: Histogram,
    write_seconds: Histogram,
    other_seconds: Histogram,
    errors: Vec<(&'static str, Counter)>,
}

impl DialectMetrics {
    fn new(dialect: &'static str) -> Self {
        let seconds =
            |class: &'static str| histogram!(telemetry::REQUEST_SECONDS, "dialect" => dialect, "class" => class);
        let error = |label: &&'static str| {
            (*label, counter!(telemetry::REQUEST_ERRORS, "dialect" => dialect, "error" => *label))
        };
        Self {
            requests: counter!(telemetry::REQUESTS, "dialect" => dialect),
            read_seconds: seconds("read"),
            write_seconds: seconds("write"),
            other_seconds: seconds("other"),
            errors: LABELS.iter().map(error).collect(),
        }
    }

    /// The latency histogram of one class of request.
    pub(super) fn seconds(&self, class: Class) -> &Histogram {
        match class {
            Class::Read => &self.read_seconds,
            Class::Write => &self.write_seconds,
            Class::Other => &self.other_seconds,
        }
    }

    /// Counts an error under its label from the table of errors in `error.rs`. An unknown label is ignored.
    pub(super) fn count_error(&self, label: &str) {
        if let Some((_, counter)) = self.errors.iter().find(|(known, _)| *known == label) {
            counter.increment(1);
        }
    }
}

/// Counts the keys of fresh reads.
pub(super) struct FreshReadMetrics {
    pub(super) by_lease: Counter,
    pub(super) by_majority: Counter,
    pub(super) by_fallback: Counter,
    pub(super) refused: Counter,
}

/// All metrics of the socket.
pub(super) struct Metrics {
    pub(super) http: DialectMetrics,
    pub(super) resp: DialectMetrics,
    pub(super) connections: Gauge,
    pub(super) fresh_reads: FreshReadMetrics,
}

impl Metrics {
    pub(super) fn new() -> Self {
        Self {
            http: DialectMetrics::new("http"),
            resp: DialectMetrics::new("resp"),
            connections: gauge!(telemetry::CONNECTIONS),
            fresh_reads: FreshReadMetrics {
                by_lease: counter!(telemetry::FRESH_READS, "by" => "lease"),
                by_majority: counter!(telemetry::FRESH_READS, "by" => "majority"),
                by_fallback: counter!(telemetry::FRESH_READS, "by" => "fallback"),
                refused: counter!(telemetry::REFUSED_READS),
            },
        }
    }
}
