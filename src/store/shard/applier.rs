//! The applier threads, which write committed changes (*frames*) from memory into the shard files.
//!
//! If the journal keeps frames durable, no client waits for this. So frames first gather for a moment: many rows in one
//! transaction cost far less than one transaction each. While a caller does wait for a file, they are applied without delay.

use std::sync::Arc;
use std::time::Duration;

use metrics::Histogram;

use super::Shard;
use super::context::StoreContext;
use super::frames::AfterBatch;
use super::open_files::OpenedBy;
use crate::blocking::{self, Worker};
use crate::store::{Error, FreeSpace};
use crate::telemetry;

/// Threads that apply; each has one shard at a time.
pub const APPLIERS: usize = 2;
/// How long a failed batch waits for its next try, at first and at most.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(20);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(1);

/// Frames gather for longer than usual until there is one for this many rows of the file ...
const ROWS_PER_GATHERED_FRAME: u64 = 8;
/// ... as long as this many further keys are written each second.
const GATHERING_KEYS_PER_SECOND_MIN: f64 = 1_000.0;

/// Whether `waiting` frames should wait for more, if `added` of them have come within `period`, and the file has this many `rows`.
///
/// An index page holds some dozens of keys, and is written whole for a single new one. So the cost of a key stays the same only if the
/// frames that are written together grow with the file.
fn is_worth_gathering(waiting: u64, added: u64, period: Duration, rows: u64) -> bool {
    waiting < rows / ROWS_PER_GATHERED_FRAME && added as f64 > GATHERING_KEYS_PER_SECOND_MIN * period.as_secs_f64()
}

/// Starts the threads.
pub(in crate::store) fn start(context: &Arc<StoreContext>) -> Result<Vec<Worker>, Error> {
    let mut threads = Vec::new();
    for number in 0..APPLIERS {
        let thread = Worker::start(&format!("apply-{number}"), Applier::new(context).run());
        threads.push(thread.map_err(|source| Error::io("starting an applier for", &context.config.root_dir, source))?);
    }
    Ok(threads)
}

/// In a simulation, which has no threads, applies all waiting frames on the caller's thread. For a caller that is about
/// to wait for them.
pub(in crate::store) fn run_inline(context: &Arc<StoreContext>, shards: impl FnOnce() -> Vec<Shard>) {
    if blocking::is_inline() {
        let applier = Applier::new(context);
        for shard in shards() {
            while matches!(applier.apply_batch(&shard), AfterBatch::More | AfterBatch::MoreAtOnce) {}
        }
    }
}

/// The shards whose last batch failed. They are retried together, after a back-off that doubles with each retry.
struct FailedShards {
    shards: Vec<Shard>,
    back_off: Duration,
    /// The monotonic time of the next retry.
    due_at: Duration,
}

impl FailedShards {
    /// Schedules the next retry after work that ran from `began` until `now`.
    fn schedule(&mut self, back_off: Duration, began: Duration, now: Duration) {
        self.back_off = back_off;
        // Opening a locked file takes seconds, so leave at least half of the time to other shards.
        self.due_at = now + back_off.max(now.saturating_sub(began));
    }
}

/// What an applier does next.
enum NextWork {
    Apply(Shard),
    Retry,
    Stop,
}

struct Applier {
    context: Arc<StoreContext>,
    seconds: Histogram,
}

impl Applier {
    fn new(context: &Arc<StoreContext>) -> Self {
        Self { context: Arc::clone(context), seconds: metrics::histogram!(telemetry::APPLY_SECONDS) }
    }

    /// The applier's loop. Shards whose batch failed are set aside for a retry, so that the others continue meanwhile.
    async fn run(self) {
        let now = || self.context.clock.monotonic();
        let mut failed = FailedShards { shards: Vec::new(), back_off: RETRY_AFTER_MIN, due_at: Duration::ZERO };
        loop {
            let work = self.next_work(&failed).await;
            let began = now();
            match work {
                NextWork::Apply(shard) if self.should_gather(&shard) => {
                    self.context.apply_queue.push_again(shard, self.context.next_apply_at());
                }
                NextWork::Apply(shard) => {
                    let had_no_failures = failed.shards.is_empty();
                    self.apply_and_requeue(shard, &mut failed).await;
                    if had_no_failures {
                        failed.schedule(RETRY_AFTER_MIN, began, now());
                    }
                }
                NextWork::Retry => {
                    for shard in std::mem::take(&mut failed.shards) {
                        self.apply_and_requeue(shard, &mut failed).await;
                    }
                    let doubled = (failed.back_off * 2).min(RETRY_AFTER_MAX);
                    failed.schedule(doubled, began, now());
                }
                NextWork::Stop => return,
            }
        }
    }

    /// Waits until a retry or a queued shard is due. When the store stops, both are due at once.
    async fn next_work(&self, failed: &FailedShards) -> NextWork {
        let context = &self.context;
        let has_failures = !failed.shards.is_empty();
        let pause = failed.due_at.saturating_sub(context.clock.monotonic());
        tokio::select! {
            biased;
            () = context.apply_queue.sleep_unless_stopped(pause), if has_failures => NextWork::Retry,
            queued = context.apply_queue.pop(&*context.clock, &context.backlog) => match queued {
                Some(shard) => NextWork::Apply(shard),
                // The store stops, and the queue is empty. Failed shards get a last try.
                None if has_failures => NextWork::Retry,
                None => NextWork::Stop,
            },
        }
    }

    /// Whether a shard that is due is put off once more.
    fn should_gather(&self, shard: &Shard) -> bool {
        let context = &self.context;
        let must_apply = context.backlog.is_urgent()
            || context.has_no_journal()
            || context.apply_queue.stopping.is_cancelled()
            || context.disk_budget.free_space() != FreeSpace::Plenty;
        if must_apply {
            return false;
        }
        let (now, (waiting, added)) = (context.clock.monotonic(), shard.state.overlay.entry_counts());
        let (then, added_then) = std::mem::replace(&mut *shard.state.last_gathering_check.lock(), (now, added));
        let rows = context.summaries.counts(shard.id()).map_or(0, |counts| counts.rows());
        is_worth_gathering(waiting, added - added_then, now.saturating_sub(then), rows)
    }

    /// Applies one batch, and queues the shard again or sets it aside for a retry.
    async fn apply_and_requeue(&self, shard: Shard, failed: &mut FailedShards) {
        let context = &self.context;
        match blocking::run_then_delay(|| self.apply_batch(&shard)).await {
            AfterBatch::Done => {}
            AfterBatch::More => context.apply_queue.push_again(shard, context.next_apply_at()),
            AfterBatch::MoreAtOnce => context.apply_queue.push_again(shard, context.clock.monotonic()),
            AfterBatch::Failed => failed.shards.push(shard),
        }
        context.report_backlog();
    }

    /// Applies one *batch*: the shard's waiting frames, up to a limit.
    fn apply_batch(&self, shard: &Shard) -> AfterBatch {
        // Batches are numbered, continuing from the last number in the file. So the file has to be open before the batch is taken.
        let opened = (!shard.state.overlay.is_empty()).then(|| shard.open(OpenedBy::Applier)).transpose();
        shard.apply(|batch| {
            // A failure to open is returned here, so that `apply` handles it like a failed write.
            let _held = opened?;
            // `Shard::close` may close even a held file. `write` then returns `None`, and the file is opened again.
            loop {
                let open = shard.open(OpenedBy::Applier)?;
                let started = self.context.clock.monotonic();
                if let Some(written) = open.write(batch) {
                    let took = self.context.clock.monotonic().saturating_sub(started);
                    self.seconds.record(took.as_secs_f64());
                    return written;
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_shard_under_many_writes_gathers_for_longer() {
        let gathers = |added, rows| is_worth_gathering(40_000, added, Duration::from_secs(5), rows);
        assert_eq!(
            [gathers(40_000, 1_000_000), gathers(40_000, 100_000), gathers(500, 1_000_000)],
            [true, false, false]
        );
    }
}
