//! `outrigger bench`: puts load on the socket, and reports throughput and latency.
//!
//! ```text
//!   mod     flags, and the steps: write the keys, try once, measure, report, delete the keys
//!   load    clients on threads: each sends one request at a time, and the next when it has its answer
//!   connection    one client's connection, in either dialect      resp    a minimal RESP client
//!   report    the statistics (tallies), and their report
//! ```
//!
//! The load is a closed loop: a node that answers slowly gets fewer requests, so the latencies hold only for this number of clients. There
//! is no target rate, and no warm-up except one read per client.

mod connection;
mod failed;
mod load;
mod report;
mod resp;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use outrigger::client::{self, BATCH_BYTES_SOFT_MAX, BatchOp, Client};
use outrigger::clock::OsClock;
use outrigger::types::VALUE_BYTES_LIMIT;
use tokio_util::sync::CancellationToken;

use super::failure::Failure;
use super::global::{Consistency, Global};
use super::{output, progress};
use connection::Target;
use load::{Load, Values, key};
use report::{Report, Tallies};

/// Half of a node's connection limit, so that the application can still connect.
const CLIENTS_MAX: u16 = 1024;
const KEYS_MAX: u32 = 1_000_000;
const KEYS_DEFAULT: u32 = 10_000;
const SECONDS_MAX: u64 = 3600;
/// The limit on the total size of all values on each node's disk, in bytes.
const STORED_BYTES_MAX: u64 = 16 * 1024 * 1024 * 1024;
/// How many keys one request writes during setup, or deletes during cleanup.
const BATCH_KEYS_MAX: u32 = 500;
/// How long a request waits for its reply if no --timeout was given. It then counts as a timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// Put load on the socket and print throughput, latencies and errors
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger bench                            64 clients, half reads, for 10 s
  outrigger bench --protocol resp --reads 1 --clients 16
  outrigger bench --consistency quorum --size 4KiB --seconds 60
  outrigger --ns scratch bench --json | jq .writes.p99_us

It first writes its keys, bench/00000000 and so on, into the shard that --org
and --ns name, then measures for --seconds, prints the summary, and deletes
the keys (--keep leaves them for the next run). Without --keys it stops writing
keys after --seconds and uses those written so far. The key names are the same
in every run, so concurrent runs each need their own --ns. Ctrl-C ends the
measurement early; a second Ctrl-C skips deleting the keys.

Each client has one connection and one request in flight. Latencies cover only
successful operations. A failed operation is counted by its kind, and its client
pauses for 100 ms. An operation with no response in 10 s, or in 5 s more than
--timeout, counts as a timeout. With RESP, requests carry no --timeout, and
--consistency applies only to reads.

It exits with status 69 if an operation failed because the node was busy or
unreachable, had no quorum or did not respond in time, and with 1 if there were
only other errors. The summary is printed in both cases.")]
pub(super) struct Bench {
    /// Connections, each with one request at a time: 1 to 1024
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(CLIENTS_MAX)))]
    clients: u16,
    /// The size of each value, such as 256 or 4KiB: 1 B to 64 MiB, within the node's limit
    #[arg(long, default_value = "256", value_name = "BYTES", value_parser = parse_size)]
    size: usize,
    /// The share of reads: 0 writes only, 1 reads only
    #[arg(long, default_value_t = 0.5, value_name = "SHARE", value_parser = parse_share)]
    reads: f64,
    /// How many keys to pick from at random: 1 to 1000000 [default: 10000, or fewer if they take too long to write]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(KEYS_MAX)))]
    keys: Option<u32>,
    /// How long to measure: 1 to 3600
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// Which protocol to use: HTTP, or RESP, the Redis protocol
    #[arg(long, value_enum, default_value_t = Protocol::Http)]
    protocol: Protocol,
    /// Use the same keys and values as the run that printed this seed [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Leave the keys in the shard
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Protocol {
    Http,
    Resp,
}

impl Protocol {
    fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Resp => "resp",
        }
    }
}

fn parse_size(text: &str) -> Result<usize, String> {
    let size = text.parse::<ByteSize>().ok().and_then(|size| usize::try_from(size.as_u64()).ok());
    size.filter(|size| (1..=VALUE_BYTES_LIMIT).contains(size)).ok_or_else(|| "want 1 B to 64 MiB".to_owned())
}

fn parse_share(text: &str) -> Result<f64, String> {
    let share = text.parse::<f64>().ok().filter(|share| (0.0..=1.0).contains(share));
    share.ok_or_else(|| "want a number from 0 to 1".to_owned())
}

impl Bench {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let wanted = self.keys.unwrap_or(KEYS_DEFAULT);
        let stored = u64::from(wanted) * self.size as u64;
        if stored > STORED_BYTES_MAX {
            let (stored, most) = (output::bytes(stored), output::bytes(STORED_BYTES_MAX));
            let why =
                format!("--keys times --size comes to {stored}, more than {most}: choose fewer keys or smaller ones");
            return Err(Failure::Usage(why));
        }
        let seed = self.seed.unwrap_or_else(rand::random);
        let options = &global.client;
        let shard = global.shard()?;
        let target = Target {
            token: global.token()?,
            builder: global.client()?.shard(shard.org.as_str(), shard.namespace.as_str())?,
            socket: global.socket().into(),
            shard,
            protocol: self.protocol,
            reads: options.consistency.unwrap_or(Consistency::Fresh),
        };
        let within = options.timeout.map_or(REPLY_TIMEOUT, |timeout| timeout.saturating_add(client::ANSWER_SLACK));
        let mut load = Load {
            target,
            values: Values::new(seed, self.size),
            clients: self.clients,
            reads: self.reads,
            keys: wanted,
            seed,
            timeout: within,
            clock: OsClock::shared(),
            stop: CancellationToken::new(),
        };
        let mut keys = Keys::new(&load, options.timeout)?;
        // Without --keys, writing the keys stops after --seconds: a short run should not wait for keys that it hardly touches.
        let at_most = self.keys.is_none().then(|| Duration::from_secs(self.seconds));
        load.keys = keys.write(&load, at_most).await?;
        load.try_once().await?;
        let load = Arc::new(load);

        let (tallies, took) = self.measure(&load).await?;
        let report = Report { bench: &self, keys: load.keys, consistency: options.consistency, seed, took, tallies };
        output::print(&report.render(options.json)?)?;
        let cleaned = if self.keep { Ok(()) } else { keys.delete().await };
        match report.failure() {
            None => cleaned,
            Some(failure) => {
                if let Err(Failure::Unavailable(why) | Failure::Other(why)) = cleaned {
                    output::print_error(&why);
                }
                Err(failure)
            }
        }
    }

    /// Runs the clients. Returns their statistics and the duration.
    async fn measure(&self, load: &Arc<Load>) -> Result<(Tallies, Duration), Failure> {
        let shared = load.tallies()?;
        let seconds = Duration::from_secs(self.seconds);
        let started = load.clock.monotonic();
        let line = || {
            let passed = load.clock.monotonic().saturating_sub(started);
            Tallies::sum(&shared).map_or_else(|_| String::new(), |sum| sum.progress(passed, seconds))
        };
        let all = async {
            let running = load.start(&shared);
            tokio::select! {
                () = tokio::time::sleep(seconds) => {}
                _ = tokio::signal::ctrl_c() => {}
                // The threads end early only if they could not start.
                () = load.stop.cancelled() => {}
            }
            load.stop.cancel();
            let stopped = load.clock.monotonic();
            running.await.map(|()| stopped)
        };
        let stopped = progress::show_every(PROGRESS_EVERY, line, all).await?;
        let tallies = Tallies::sum(&shared)?;
        // Answers that came after the end are counted, and so is the time that they took.
        let took = stopped.max(tallies.last_success).saturating_sub(started);
        Ok((tallies, took))
    }
}

/// The keys of a run. They are written beforehand, so that all reads find a value and all writes are overwrites, and deleted afterwards.
struct Keys {
    client: Client,
    count: u32,
    per_batch: u32,
    /// How many keys have been written or deleted so far, for the progress line.
    done: AtomicU64,
}

impl Keys {
    /// Uses a separate client with quorum consistency, whatever consistency is being measured.
    fn new(load: &Load, timeout: Option<Duration>) -> Result<Self, Failure> {
        let Target { socket, shard, token, .. } = &load.target;
        let mut builder = Client::builder(socket).shard(shard.org.as_str(), shard.namespace.as_str())?;
        if let Some(token) = token {
            builder = builder.token(token.clone());
        }
        if let Some(timeout) = timeout {
            builder = builder.timeout(timeout);
        }
        let fit = u32::try_from(BATCH_BYTES_SOFT_MAX / load.values.size()).unwrap_or(BATCH_KEYS_MAX);
        let client = builder.answer_within(load.timeout).build();
        Ok(Self { client, count: load.keys, per_batch: fit.clamp(1, BATCH_KEYS_MAX), done: AtomicU64::new(0) })
    }

    /// Writes the keys, or as many as fit into the time `at_most`. Returns how many were written.
    async fn write(&mut self, load: &Load, at_most: Option<Duration>) -> Result<u32, Failure> {
        // The first key alone shows whether the node is gone or refuses such a value.
        self.client.put(&key(0), load.values.at(0)).await?;
        let put = |n| BatchOp::Put { key: key(n), value: load.values.at(n as usize), expect: None, ttl: None };
        let line = || format!("bench: {} of {} keys written", self.done.load(Ordering::Relaxed), self.count);
        let began = load.clock.monotonic();
        let is_over = || at_most.is_some_and(|most| load.clock.monotonic().saturating_sub(began) >= most);
        let written = progress::show_every(PROGRESS_EVERY, line, self.each(put, is_over)).await;
        self.count = written.map_err(|failure| failure.with("; some keys of the bench may be there, under bench/"))?;
        Ok(self.count)
    }

    async fn delete(&self) -> Result<(), Failure> {
        self.done.store(0, Ordering::Relaxed);
        let line = || format!("bench: {} of {} keys deleted", self.done.load(Ordering::Relaxed), self.count);
        let all = async {
            tokio::select! {
                deleted = self.each(|n| BatchOp::Del(key(n)), || false) => deleted.map(drop),
                _ = tokio::signal::ctrl_c() => Err(Failure::Other("interrupted".to_owned())),
            }
        };
        let deleted = progress::show_every(PROGRESS_EVERY, line, all).await;
        deleted.map_err(|failure| failure.map(|why| format!("keys of the bench were left, under bench/: {why}")))
    }

    /// Applies `op` to the keys batch by batch, until all are done or `is_over`. Returns how many were done.
    async fn each(&self, op: impl Fn(u32) -> BatchOp, is_over: impl Fn() -> bool) -> Result<u32, Failure> {
        let mut next = 0;
        while next < self.count && (next == 0 || !is_over()) {
            let end = next.saturating_add(self.per_batch).min(self.count);
            let ops: Vec<BatchOp> = (next..end).map(&op).collect();
            for result in self.client.batch(&ops).await? {
                result.map_err(client::Error::Problem)?;
            }
            next = end;
            self.done.store(u64::from(next), Ordering::Relaxed);
        }
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_shares_have_bounds() {
        assert_eq!((parse_size("256"), parse_size("4KiB"), parse_size("64MiB")), (Ok(256), Ok(4096), Ok(64 << 20)));
        for bad in ["0", "-1", "65MiB", "much", ""] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
        assert_eq!((parse_share("0"), parse_share("0.25"), parse_share("1")), (Ok(0.0), Ok(0.25), Ok(1.0)));
        for bad in ["-0.1", "1.1", "NaN", "half"] {
            assert!(parse_share(bad).is_err(), "{bad}");
        }
    }
}
