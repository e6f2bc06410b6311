//! The few metrics of the nodes that a world looks at.

use std::collections::BTreeMap;
use std::sync::{Arc, Once};

use metrics::{Counter, CounterFn, Gauge, Histogram, KeyName, Metadata, Recorder, SharedString, Unit};
use outrigger::types::NodeId;
use parking_lot::Mutex;

use crate::{sometimes, story};

/// What has answered for a key of a fresh read.
pub(crate) const BY_LEASE: &str = "a lease answered a read";
pub(crate) const BY_MAJORITY: &str = "a majority answered a plain read";
pub(crate) const BY_FALLBACK: &str = "a read fell back to its node's copy";
pub(crate) const REFUSED: &str = "a read was refused for want of a majority";
pub(crate) const EVENT_GAP: &str = "a subscriber may have missed events";
pub(crate) const DECISION: &str = "a proposal was decided";

static BY_HOST: Mutex<BTreeMap<(String, &'static str), u64>> = Mutex::new(BTreeMap::new());

/// From now on the counters are kept. Those that are declared as states count as seen.
pub(crate) fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| metrics::set_global_recorder(StateRecorder).expect("no other recorder"));
}

/// Of all processes that have run on this host.
pub(crate) fn of(host: &NodeId, state: &'static str) -> u64 {
    BY_HOST.lock().get(&(host.to_string(), state)).copied().unwrap_or_default()
}

/// How many keys this host has read or refused without a majority.
pub(crate) fn without_majority(host: &NodeId) -> u64 {
    of(host, BY_FALLBACK) + of(host, REFUSED)
}

struct Seen(&'static str);

impl CounterFn for Seen {
    fn increment(&self, by: u64) {
        if sometimes::DECLARED.contains(&self.0) {
            (0..by).for_each(|_| sometimes::seen(self.0));
        }
        *BY_HOST.lock().entry((story::host(), self.0)).or_default() += by;
    }
    fn absolute(&self, _: u64) {}
}

struct StateRecorder;

impl Recorder for StateRecorder {
    fn register_counter(&self, key: &metrics::Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(Arc::new(Seen(match (key.name(), key.labels().next().map(metrics::Label::value)) {
            ("outrigger_shipped_commands_total", _) => "a home ran another node's commands",
            ("outrigger_shipments_taken_back_total", _) => "a shipment was taken back",
            ("outrigger_fresh_reads_total", Some("lease")) => BY_LEASE,
            ("outrigger_fresh_reads_total", Some("majority")) => BY_MAJORITY,
            ("outrigger_fresh_reads_total", Some("fallback")) => BY_FALLBACK,
            ("outrigger_refused_reads_total", _) => REFUSED,
            ("outrigger_keyspace_event_gaps_total", _) => EVENT_GAP,
            ("outrigger_decisions_total", _) => DECISION,
            _ => return Counter::noop(),
        })))
    }
    fn register_gauge(&self, _: &metrics::Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }
    fn register_histogram(&self, _: &metrics::Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
}
