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
use crate::store::Error;
use crate::telemetry;

/// Threads that apply; each has one shard at a time.
pub const APPLIERS: usize = 2;
/// How long a failed batch waits for its next try, at first and at most.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(20);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(1);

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
            while matches!(applier.serve(&shard), AfterBatch::More | AfterBatch::MoreAtOnce) {}
        }
    }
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
        let context = &self.context;
        // The shards to retry, their common back-off, and the monotonic time of the retry.
        let (mut failed, mut retry_after, mut retry_at) = (Vec::new(), RETRY_AFTER_MIN, Duration::ZERO);
        loop {
            let pause = retry_at.saturating_sub(context.clock.monotonic());
            let next = tokio::select! {
                biased;
                () = context.queue.back_off(pause), if !failed.is_empty() => None,
                next = context.queue.pop(&*context.clock, &context.backlog) => next,
            };
            let began = context.clock.monotonic();
            // `next` is `None` when a retry is due or the store stops. With no failed shard left to retry, that is the end.
            let had_no_failures = failed.is_empty();
            let is_retry = next.is_none();
            if had_no_failures && is_retry {
                return;
            }
            for shard in next.map_or_else(|| std::mem::take(&mut failed), |shard| vec![shard]) {
                // If the shard has more frames, queue it again: for when more have gathered, or for now if they did not fit into the batch.
                match blocking::timed(|| self.serve(&shard)).await {
                    AfterBatch::Nothing => {}
                    AfterBatch::More => context.queue.push_again(shard, context.gathered_at()),
                    AfterBatch::MoreAtOnce => context.queue.push_again(shard, context.clock.monotonic()),
                    AfterBatch::Later => failed.push(shard),
                }
                context.report_backlog();
            }
            // Schedule the next retry. The back-off starts at its minimum if no shard had failed before, and doubles with each retry.
            if had_no_failures || is_retry {
                retry_after = if had_no_failures { RETRY_AFTER_MIN } else { (retry_after * 2).min(RETRY_AFTER_MAX) };
                // Opening a locked file takes seconds, so leave at least half of the time to other shards.
                let now = context.clock.monotonic();
                retry_at = now + retry_after.max(now.saturating_sub(began));
            }
        }
    }

    /// Applies one *batch*: the shard's waiting frames, up to a limit.
    fn serve(&self, shard: &Shard) -> AfterBatch {
        // Open the file before taking the batch, so that batch numbers continue from the last one in the file. If a reopened file has a
        // lower number than expected, its write-ahead log was lost (`check_log`).
        let opened = (!shard.state.overlay.is_empty()).then(|| shard.open(OpenedBy::Applier)).transpose();
        shard.apply(|batch| {
            let _held = opened?;
            loop {
                let open = shard.open(OpenedBy::Applier)?;
                let started = self.context.clock.monotonic();
                // `None` means that `Shard::close` closed the file since it was opened above, so open it again.
                if let Some(written) = open.write(batch) {
                    let took = self.context.clock.monotonic().saturating_sub(started);
                    self.seconds.record(took.as_secs_f64());
                    return written;
                }
            }
        })
    }
}
