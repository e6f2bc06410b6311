//! A node's latest samples of its own resource usage and stored data, cached so that a scrape or a status request reads only memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use crate::cluster::status::Vitals;
use crate::store::StoredTotals;
use crate::telemetry::{self, Kind, METRICS};
use crate::types::{Org, ShardId};

#[derive(Debug, Default)]
pub(super) struct Samples {
    /// Load and resource usage.
    pub(super) vitals: Option<Vitals>,
    /// The processor time since the start.
    pub(super) cpu: Option<Duration>,
    pub(super) stored: Option<StoredTotals>,
    /// How many of the largest orgs get metrics of their own.
    pub(super) orgs_max: usize,
    largest_orgs: Vec<(Org, StoredTotals)>,
}

impl Samples {
    /// Takes what each org stores on this node. Keeps the totals, and the figures of the `orgs_max` orgs with the most bytes.
    pub(super) fn set_stored(&mut self, orgs: BTreeMap<Org, StoredTotals>) {
        let keys = orgs.values().map(|org| org.keys).sum();
        self.stored = Some(StoredTotals { keys, bytes: orgs.values().map(|org| org.bytes).sum() });
        let mut orgs: Vec<_> = orgs.into_iter().collect();
        orgs.sort_by_key(|(_, totals)| Reverse(totals.bytes));
        orgs.truncate(self.orgs_max);
        orgs.shrink_to_fit();
        self.largest_orgs = orgs;
    }

    /// In Prometheus' text format.
    pub(super) fn metrics(&self, failing_collections: &[ShardId]) -> String {
        let (named, unnamed) = failing_collections.split_at(failing_collections.len().min(self.orgs_max));
        let failing = named.iter().map(|shard| format!("{{shard=\"{shard}\"}} 1"));
        let total = |figure: fn(&StoredTotals) -> u64| self.stored.map(|totals| format!(" {}", figure(&totals)));
        // No character of an org's or a namespace's name needs an escape.
        let by_org = |figure: fn(&StoredTotals) -> u64| {
            self.largest_orgs.iter().map(move |(org, totals)| format!("{{org=\"{org}\"}} {}", figure(totals)))
        };
        [
            family(telemetry::CPU_SECONDS, self.cpu.map(|cpu| format!(" {:.2}", cpu.as_secs_f64()))),
            family(telemetry::STORED_KEYS, total(|totals| totals.keys)),
            family(telemetry::STORED_BYTES, total(|totals| totals.bytes)),
            family(telemetry::FAILING_COLLECTIONS, failing.chain([format!(" {}", unnamed.len())])),
            family(telemetry::ORG_KEYS, by_org(|totals| totals.keys)),
            family(telemetry::ORG_BYTES, by_org(|totals| totals.bytes)),
        ]
        .concat()
    }
}

/// Renders a counter or gauge with its description, or nothing if there are no `samples`. Each sample is its labels and its value.
fn family(name: &str, samples: impl IntoIterator<Item = String>) -> String {
    let mut lines = String::new();
    for sample in samples {
        let _ = writeln!(lines, "{name}{sample}");
    }
    let Some(metric) = METRICS.iter().find(|metric| metric.name == name && !lines.is_empty()) else { return lines };
    let kind = if metric.kind == Kind::Counter { "counter" } else { "gauge" };
    format!("# HELP {name} {}\n# TYPE {name} {kind}\n{lines}\n", metric.help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_whose_collection_fails_are_named_only_if_names_are_allowed() {
        let shards = ["a", "b"].map(|namespace| ShardId::parse("acme", namespace).unwrap());
        let samples = |orgs_max| -> Vec<String> {
            let text = Samples { orgs_max, ..Samples::default() }.metrics(&shards);
            text.lines().filter_map(|line| line.strip_prefix(telemetry::FAILING_COLLECTIONS)).map(Into::into).collect()
        };
        assert_eq!(samples(0), [" 2"]);
        assert_eq!(samples(1), ["{shard=\"acme/a\"} 1", " 1"]);
    }
}
