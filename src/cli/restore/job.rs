//! One of the concurrent jobs of a restore. It reads the current values from the cluster, and writes the rows that differ.
//!
//! An *attempt* is one such read and write of a batch of rows. The client's methods that end in `_any` work on values of any type, not only
//! on strings.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use outrigger::api::is_lock;
use outrigger::client::{
    self, BATCH_BYTES_SOFT_MAX, BatchDone, BatchOp, Cas, Client, Condition, Expect, Operation, Problem, Written,
};
use outrigger::clock::{Clock, OsClock};
use outrigger::store::transaction::{SMALL_BYTES_MAX, SMALL_KEYS_MAX};
use outrigger::types::{Expiry, ShardId, ValueType};

use super::{Counts, Row};
use crate::cli::failure::Failure;

/// The initial and maximum back-off before an attempt is retried.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A group of larger values could be a large transaction, which holds up other writes.
const GROUPED_VALUE_BYTES_MAX: usize = SMALL_BYTES_MAX / SMALL_KEYS_MAX / 2;

/// The HTTP statuses that a restore tells apart.
const INVALID: u16 = 400;
const CONDITION_FAILED: u16 = 412;
const TOO_LARGE: u16 = 413;
const INTERNAL_ERROR: u16 = 500;
const UNAVAILABLE: u16 = 503;

/// The settings and counters that all jobs share.
#[derive(Clone)]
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
            if rows.len() > 1 {
                let second_half = rows.split_off(rows.len() / 2);
                waiting.extend([second_half, rows]);
                continue;
            }
            let Some(row) = rows.pop() else { continue };
            if row.kind.is_string() || row.needs_own_request {
                self.counts.record_skipped(shard, row.key, refused.to_string());
            } else {
                // A collection gets one more try in a request of its own, which may be larger than a batch.
                waiting.push(vec![Row { needs_own_request: true, ..row }]);
            }
        }
        Ok(())
    }

    /// Makes attempts until every row is done. If a remaining row is refused for its key or value, returns the reason.
    async fn retry_until_done(
        &self,
        client: &Client,
        shard: &ShardId,
        rows: &mut Vec<Row>,
    ) -> Result<Option<client::Error>, Failure> {
        let mut backoff = self.backoff();
        while !rows.is_empty() {
            let before = rows.len();
            let Err(error) = self.attempt(client, shard, rows).await else { continue };
            if is_caused_by_row(&error) {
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

    /// One attempt: reads the current values, writes the rows that need it, and removes the finished ones from `rows`. Returns the first
    /// error that left rows unfinished.
    async fn attempt(&self, client: &Client, shard: &ShardId, rows: &mut Vec<Row>) -> Result<(), client::Error> {
        let builder = self.builder.clone().shard(shard.org.as_str(), shard.namespace.as_str())?;
        let gets: Vec<_> = rows.iter().map(|row| BatchOp::Get(row.key.clone())).collect();
        let found = client.batch_any(&gets, &[]).await?;
        // Each row is finished, or is to be written (`writes`), or has to be retried (`unfinished`).
        let (mut unfinished, mut writes, mut first_error) = (Vec::new(), Vec::new(), None);
        let mut new_strings = Vec::new();
        for (row, found) in std::mem::take(rows).into_iter().zip(found) {
            match current_value(client, &row.key, found).await {
                Ok(Some(current)) if is_lock(&row.key, current.expires) => {
                    self.counts.locks.fetch_add(1, Ordering::Relaxed);
                }
                Ok(Some(current)) if current.matches(&row) => {
                    // The value is there. If an earlier write had an unknown outcome, that write counts as the cause.
                    let count = if row.may_be_written { &self.counts.written } else { &self.counts.unchanged };
                    count.fetch_add(1, Ordering::Relaxed);
                }
                Ok(Some(_)) if self.if_absent => {
                    self.counts.kept.fetch_add(1, Ordering::Relaxed);
                }
                Ok(None)
                    if row.kind.is_string()
                        && !row.was_in_transaction
                        && row.value.len() <= GROUPED_VALUE_BYTES_MAX =>
                {
                    new_strings.push(row);
                }
                Ok(_) => writes.push(row),
                Err(error) => {
                    first_error.get_or_insert(error);
                    unfinished.push(row);
                }
            }
        }
        unfinished.extend(self.create_in_groups(&builder, new_strings).await);
        let expect = self.if_absent.then_some(Expect::Absent);
        let results = put_all(client, &writes, expect).await;
        for (mut row, result) in writes.into_iter().zip(results) {
            match result {
                Ok(PutResult::Written) => {
                    self.counts.written.fetch_add(1, Ordering::Relaxed);
                }
                // Another client wrote first. The next attempt reads its value.
                Ok(PutResult::Mismatch) => unfinished.push(row),
                Err(error) => {
                    row.may_be_written |= may_have_happened(&error);
                    first_error.get_or_insert(error);
                    unfinished.push(row);
                }
            }
        }
        *rows = unfinished;
        first_error.map_or(Ok(()), Err)
    }

    /// Writes strings by small transactions, which cost less than a round for each. Returns the rows of those that fail. The next attempt
    /// writes them one by one, and so finds the cause.
    async fn create_in_groups(&self, builder: &client::Builder, rows: Vec<Row>) -> Vec<Row> {
        let now = OsClock::shared().now().wall;
        // A client sends one request at a time.
        let groups: Vec<_> = rows.chunks(SMALL_KEYS_MAX).map(|group| (builder.clone().build(), group)).collect();
        let mut transactions = Vec::new();
        for (client, group) in &groups {
            transactions.push(group.iter().fold(client.transaction(), |all, row| {
                let ttl = row.expires.map(|expires| expires.after(now));
                let all = if self.if_absent { all.when(&row.key, Condition::Absent) } else { all };
                all.then(Operation::Put { key: row.key.clone(), value: row.value.clone(), ttl })
            }));
        }
        let sent: Vec<_> = transactions.iter().map(client::Transaction::send).collect();
        let (results, mut left) = (join_all(sent).await, Vec::new());
        let result_of_each_row = results.iter().flat_map(|result| std::iter::repeat_n(result, SMALL_KEYS_MAX));
        for (row, result) in rows.into_iter().zip(result_of_each_row) {
            if result.as_ref().is_ok_and(|done| done.succeeded) {
                self.counts.written.fetch_add(1, Ordering::Relaxed);
            } else {
                let may_be_written = row.may_be_written || result.as_ref().is_err_and(may_have_happened);
                left.push(Row { may_be_written, was_in_transaction: true, ..row });
            }
        }
        left
    }
}

/// Whether the error is caused by a key or value, so that a retry would fail in the same way.
fn is_caused_by_row(error: &client::Error) -> bool {
    match error {
        client::Error::Problem(problem) => matches!(problem.status, INVALID | TOO_LARGE),
        client::Error::Invalid(_) => true,
        _ => false,
    }
}

/// Whether both expire at the same time, within the error of passing an expiry as a time to live.
fn is_same_expiry(in_cluster: Option<Expiry>, in_backup: Option<Expiry>) -> bool {
    const NANOS_LOST_MAX: u64 = 1_000_000_000;
    match (in_cluster, in_backup) {
        (Some(in_cluster), Some(in_backup)) => in_cluster.0.abs_diff(in_backup.0) <= NANOS_LOST_MAX,
        (in_cluster, in_backup) => in_cluster == in_backup,
    }
}

/// What the cluster has at a key.
struct CurrentValue {
    kind: ValueType,
    value: Bytes,
    expires: Option<Expiry>,
}

impl CurrentValue {
    fn matches(&self, row: &Row) -> bool {
        self.kind == row.kind && self.value == row.value && is_same_expiry(self.expires, row.expires)
    }
}

/// The value that a batch found at a key. A value that did not fit into the response is read separately.
async fn current_value(
    client: &Client,
    key: &str,
    found: Result<(ValueType, BatchDone), Problem>,
) -> Result<Option<CurrentValue>, client::Error> {
    let problem = match found {
        Ok((kind, BatchDone { value, expires, .. })) => {
            return Ok(value.map(|value| CurrentValue { kind, value, expires }));
        }
        Err(problem) if problem.status == TOO_LARGE => match client.get_any(key).await {
            Err(client::Error::Problem(problem)) => problem,
            read => return Ok(read?.map(|(kind, row)| CurrentValue { kind, value: row.value, expires: row.expires })),
        },
        Err(problem) => problem,
    };
    // A collection that is too large to read, or has lost a page, must be replaced. It is reported with an empty value, which differs
    // from the JSON of any collection in the backup.
    if matches!(problem.status, TOO_LARGE | INTERNAL_ERROR)
        && let Some(found) = client.describe(key).await?.filter(|found| !found.kind.is_string())
    {
        let kind = if found.is_stream { ValueType::Stream } else { found.kind.into() };
        return Ok(Some(CurrentValue { kind, value: Bytes::new(), expires: found.expires }));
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
        // Write the rows one by one. They are a single batch at most, which `rows.rs` ends as soon as it is full, so there are few.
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
            let may_be_written = may_have_happened(&error);
            let mut results: Vec<_> = rows.iter().skip(1).map(|_| Err(no_result(may_be_written))).collect();
            results.insert(0, Err(error));
            results
        }
    }
}

/// The error of a row whose whole batch failed.
fn no_result(may_be_written: bool) -> client::Error {
    client::Error::Problem(Problem {
        kind: "about:blank".to_owned(),
        title: "its batch had no result".to_owned(),
        status: UNAVAILABLE,
        detail: String::new(),
        written: Some(if may_be_written { Written::Unknown } else { Written::No }),
    })
}

fn to_put_result(result: Result<(ValueType, BatchDone), Problem>) -> Result<PutResult, client::Error> {
    match result {
        Ok(_) => Ok(PutResult::Written),
        Err(problem) if problem.status == CONDITION_FAILED => Ok(PutResult::Mismatch),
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
