//! One of the concurrent jobs of a restore. It reads the current values from the cluster, and writes the rows that differ.
//!
//! A *round* here is one such read and write of a chunk of rows, not a Paxos round. The HTTP statuses that matter are 400 (invalid), 412
//! (the condition failed) and 413 (too large).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use outrigger::client::{self, BATCH_BYTES_SOFT_MAX, BatchDone, BatchOp, Cas, Client, Expect, Problem, Written};
use outrigger::clock::{Clock, OsClock};
use outrigger::types::{Expiry, ShardId, ValueType};

use super::{Counts, Row};
use crate::cli::failure::Failure;

/// The initial and maximum back-off before a round is retried.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The settings and counters that all jobs share.
pub(super) struct RestoreJob {
    pub(super) builder: client::Builder,
    /// Only keys without a value are written.
    pub(super) if_absent: bool,
    /// How long to keep retrying without progress while the cluster is unavailable.
    pub(super) retry_for: Duration,
    pub(super) counts: Arc<Counts>,
}

/// The back-off and timeout for the retries of one step.
pub(super) struct RetryBackoff {
    /// The clock that `since` was read from. It is kept because each clock's monotonic time counts from its own start.
    clock: Arc<dyn Clock>,
    pause: Duration,
    since: Duration,
    retry_for: Duration,
}

impl RetryBackoff {
    /// Waits until the step may be retried after this error, or fails if it must not be.
    pub(super) async fn wait(&mut self, shard: &ShardId, error: client::Error) -> Result<(), Failure> {
        let of_shard = |message| format!("shard {shard}: {message}");
        if !error.is_unavailable() {
            return Err(Failure::from(error).map(of_shard));
        }
        if self.clock.monotonic().saturating_sub(self.since) >= self.retry_for {
            let tried = humantime::format_duration(self.retry_for);
            return Err(Failure::from(error).map(of_shard).map(|message| format!("tried for {tried}: {message}")));
        }
        tokio::time::sleep(self.pause.mul_f64(rand::random_range(0.5..1.0))).await;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        Ok(())
    }
}

impl RestoreJob {
    pub(super) fn client(&self, shard: &ShardId) -> Result<Client, Failure> {
        Ok(self.builder.clone().shard(shard.org.as_str(), shard.namespace.as_str())?.build())
    }

    /// A new retry timeout that starts now.
    pub(super) fn backoff(&self) -> RetryBackoff {
        let clock = OsClock::shared();
        RetryBackoff { pause: PAUSE_MIN, since: clock.monotonic(), retry_for: self.retry_for, clock }
    }

    /// Restores all rows except those that no node can hold. One such row gets its whole batch refused, so the batch is halved until that
    /// row is isolated.
    pub(super) async fn restore(&self, shard: &ShardId, rows: Vec<Row>) -> Result<(), Failure> {
        let (client, mut waiting) = (self.client(shard)?, vec![rows]);
        while let Some(mut rows) = waiting.pop() {
            let Some(refused) = self.retry_until_done(&client, shard, &mut rows).await? else { continue };
            let half = rows.split_off(rows.len() / 2);
            if !rows.is_empty() {
                waiting.extend([half, rows]);
                continue;
            }
            // The first half is empty, so `half` is the one refused row.
            for row in half {
                // A collection gets one more try in a request of its own, which may be larger than a batch.
                match row.kind.is_string() || row.needs_own_request {
                    true => self.counts.leave_out(shard, row.key, refused.to_string()),
                    false => waiting.push(vec![Row { needs_own_request: true, ..row }]),
                }
            }
        }
        Ok(())
    }

    /// Repeats rounds until every row is done. If a remaining row is refused for its key or value, returns the reason.
    async fn retry_until_done(
        &self,
        client: &Client,
        shard: &ShardId,
        rows: &mut Vec<Row>,
    ) -> Result<Option<client::Error>, Failure> {
        let mut backoff = self.backoff();
        while !rows.is_empty() {
            let before = rows.len();
            let Err(error) = self.round(client, rows).await else { continue };
            if is_about_a_row(&error) {
                return Ok(Some(error));
            }
            // Progress restarts the retry timeout.
            if rows.len() < before {
                backoff = self.backoff();
            }
            backoff.wait(shard, error).await?;
        }
        Ok(None)
    }

    /// One round: reads the current values, writes the rows that need it, and removes the finished ones from `rows`. Returns the first
    /// error that left rows unfinished.
    async fn round(&self, client: &Client, rows: &mut Vec<Row>) -> Result<(), client::Error> {
        let gets: Vec<_> = rows.iter().map(|row| BatchOp::Get(row.key.clone())).collect();
        let found = client.batch_any(&gets, &[]).await?;
        // Sort the rows: finished, to be written (`writes`), or to be retried (`left`). `first` keeps the first error.
        let (mut left, mut writes, mut first) = (Vec::new(), Vec::new(), Ok(()));
        for (row, found) in std::mem::take(rows).into_iter().zip(found) {
            match value_of(client, &row.key, found).await {
                Ok(Some((kind, value, expires)))
                    if kind == row.kind && value == row.value && is_same_expiry(expires, row.expires) =>
                {
                    // The value is there. If an earlier write had an unknown outcome, that write counts as the cause.
                    let count = if row.tried { &self.counts.written } else { &self.counts.unchanged };
                    count.fetch_add(1, Ordering::Relaxed);
                }
                Ok(Some(_)) if self.if_absent => {
                    self.counts.kept.fetch_add(1, Ordering::Relaxed);
                }
                Ok(_) => writes.push(row),
                Err(error) => {
                    first = first.and(Err(error));
                    left.push(row);
                }
            }
        }
        let expect = self.if_absent.then_some(Expect::Absent);
        let results = put_all(client, &writes, expect).await;
        for (mut row, result) in writes.into_iter().zip(results) {
            match result {
                Ok(PutResult::Written) => {
                    self.counts.written.fetch_add(1, Ordering::Relaxed);
                }
                // Another client wrote first. The next round reads its value.
                Ok(PutResult::Mismatch) => left.push(row),
                Err(error) => {
                    row.tried |= may_have_happened(&error);
                    first = first.and(Err(error));
                    left.push(row);
                }
            }
        }
        *rows = left;
        first
    }
}

/// Whether the error is caused by a key or value, so that a retry would fail in the same way.
fn is_about_a_row(error: &client::Error) -> bool {
    match error {
        client::Error::Problem(problem) => matches!(problem.status, 400 | 413),
        client::Error::Invalid(_) => true,
        _ => false,
    }
}

/// Whether both expire at the same time, within the error of passing an expiry as a time to live.
fn is_same_expiry(there: Option<Expiry>, here: Option<Expiry>) -> bool {
    const NANOS_LOST_MAX: u64 = 1_000_000_000;
    match (there, here) {
        (Some(there), Some(here)) => there.0.abs_diff(here.0) <= NANOS_LOST_MAX,
        (there, here) => there == here,
    }
}

/// The value that a batch found at a key, with its expiry. A value that did not fit into the response is read separately.
async fn value_of(
    client: &Client,
    key: &str,
    found: Result<(ValueType, BatchDone), Problem>,
) -> Result<Option<(ValueType, Bytes, Option<Expiry>)>, client::Error> {
    let problem = match found {
        Ok((kind, BatchDone { value, expires, .. })) => return Ok(value.map(|value| (kind, value, expires))),
        Err(problem) if problem.status == 413 => match client.get_any(key).await {
            Err(client::Error::Problem(problem)) => problem,
            read => return Ok(read?.map(|(kind, row)| (kind, row.value, row.expires))),
        },
        Err(problem) => problem,
    };
    // A collection that is too large to read, or has lost a page, must be replaced. It is reported with an empty value, which differs
    // from the JSON of any collection in the backup.
    if matches!(problem.status, 413 | 500)
        && let Some(found) = client.describe(key).await?.filter(|found| !found.kind.is_string())
    {
        return Ok(Some((
            if found.is_stream { ValueType::Stream } else { found.kind.into() },
            Bytes::new(),
            found.expires,
        )));
    }
    Err(client::Error::Problem(problem))
}

enum PutResult {
    Written,
    Mismatch,
}

/// Writes rows, as one batch if they fit. Returns one result per row.
async fn put_all(client: &Client, rows: &[Row], expect: Option<Expect>) -> Vec<Result<PutResult, client::Error>> {
    let bytes: usize = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
    if bytes > BATCH_BYTES_SOFT_MAX || rows.iter().any(|row| row.needs_own_request) {
        // Write the rows one by one. They are a single chunk at most, which `rows.rs` ends as soon as it is full, so there are few.
        let mut results = Vec::new();
        for row in rows {
            results.push(put_one(client, row, expect).await);
        }
        return results;
    }
    if rows.is_empty() {
        return Vec::new();
    }
    let now = OsClock::shared().now().wall;
    let put = |row: &Row| {
        let ttl = row.expires.map(|expires| expires.after(now));
        BatchOp::Put { key: row.key.clone(), value: row.value.clone(), expect, ttl }
    };
    let ops: Vec<_> = rows.iter().map(put).collect();
    let kinds: Vec<_> = rows.iter().map(|row| row.kind).collect();
    match client.batch_any(&ops, &kinds).await {
        Ok(results) => results.into_iter().map(to_put_result).collect(),
        Err(error) => {
            // No row has its own result. The error is reported once, and applies to all rows.
            let unknown = may_have_happened(&error);
            let mut results: Vec<_> = rows.iter().skip(1).map(|_| Err(no_result(unknown))).collect();
            results.insert(0, Err(error));
            results
        }
    }
}

/// The error of a row whose whole batch failed. `unknown` says that the batch may have been written.
fn no_result(unknown: bool) -> client::Error {
    client::Error::Problem(Problem {
        kind: "about:blank".to_owned(),
        title: "its batch had no result".to_owned(),
        status: 503,
        detail: String::new(),
        written: Some(if unknown { Written::Unknown } else { Written::No }),
    })
}

fn to_put_result(result: Result<(ValueType, BatchDone), Problem>) -> Result<PutResult, client::Error> {
    match result {
        Ok(_) => Ok(PutResult::Written),
        Err(problem) if problem.status == 412 => Ok(PutResult::Mismatch),
        Err(problem) => Err(client::Error::Problem(problem)),
    }
}

async fn put_one(client: &Client, row: &Row, expect: Option<Expect>) -> Result<PutResult, client::Error> {
    let ttl = row.expires.map(|expires| expires.after(OsClock::shared().now().wall));
    Ok(match client.put_any(&row.key, row.kind, row.value.clone(), expect, ttl).await? {
        Cas::Written(_) => PutResult::Written,
        Cas::Mismatch(_) => PutResult::Mismatch,
    })
}

/// Whether the write may have taken effect despite this error.
pub(super) fn may_have_happened(error: &client::Error) -> bool {
    match error {
        client::Error::Problem(problem) => problem.written != Some(Written::No),
        client::Error::Broken { .. } | client::Error::Unreadable(_) => true,
        client::Error::NotReachable { .. }
        | client::Error::WatchEnded { .. }
        | client::Error::Invalid(_)
        | client::Error::MalformedRequest { .. } => false,
    }
}
