//! The command statistics of `INFO`, over all connections since the node started.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::commands::specs;
use crate::types::KeyMap;

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters of one command.
#[derive(Debug, Default)]
pub(super) struct CommandCounters {
    pub(super) calls: Counter,
    nanos: Counter,
    /// Commands that were refused because of their arguments, before they started.
    pub(super) rejected: Counter,
    pub(super) failed: Counter,
}

impl CommandCounters {
    pub(super) fn record_duration(&self, time: Duration) {
        self.nanos.add(usize::try_from(time.as_nanos()).unwrap_or(0));
    }
}

#[derive(Debug)]
pub(super) struct Statistics {
    by_command: KeyMap<&'static str, CommandCounters>,
    /// For a connection that has sent no command yet.
    unknown_command: CommandCounters,
    pub(super) hits: Counter,
    pub(super) misses: Counter,
    pub(super) input_bytes: Counter,
    pub(super) output_bytes: Counter,
}

impl Statistics {
    pub(super) fn new() -> Self {
        let [hits, misses, input_bytes, output_bytes] = Default::default();
        let by_command = specs().map(|spec| (spec.name, CommandCounters::default())).collect();
        Self { by_command, unknown_command: CommandCounters::default(), hits, misses, input_bytes, output_bytes }
    }

    /// The counters of the command with this name. Any unknown name gets `unknown_command`, which `INFO` does not show.
    pub(super) fn counters_of(&self, command: &str) -> &CommandCounters {
        self.by_command.get(command).unwrap_or(&self.unknown_command)
    }

    /// Counts a key lookup of a reading command as a hit or a miss.
    pub(super) fn record_lookup(&self, is_found: bool) {
        (if is_found { &self.hits } else { &self.misses }).add(1);
    }

    /// The lines of `commandstats`.
    pub(super) fn command_lines(&self) -> Vec<String> {
        let line = |(name, tallies): (&&str, &CommandCounters)| {
            let [calls, nanos, rejected, failed] =
                [&tallies.calls, &tallies.nanos, &tallies.rejected, &tallies.failed].map(Counter::get);
            let (micros, each) = (nanos / 1_000, nanos as f64 / 1_000.0 / calls.max(1) as f64);
            (calls + rejected > 0).then(|| {
                format!("cmdstat_{name}:calls={calls},usec={micros},usec_per_call={each:.2},rejected_calls={rejected},failed_calls={failed}")
            })
        };
        let mut lines: Vec<_> = self.by_command.iter().filter_map(line).collect();
        lines.sort_unstable();
        lines
    }
}
