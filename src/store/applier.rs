//! The threads that carry committed frames from memory into shard files.
//!
//! Where the journal keeps them durable nobody waits for that, so they gather for a moment: many rows in one transaction cost
//! far less than one in each. As long as anybody does wait for a file, nothing gathers.

use std::sync::Arc;
use std::time::Duration;

use super::core::{Core, Opener};
use super::error::Error;
use super::frames::Next;
use super::state::ShardState;
use crate::blocking::{self, Worker};
use crate::telemetry;
use metrics::Histogram;

/// Threads that apply; each has one shard at a time.
pub const APPLIERS: usize = 2;
/// How long a failed batch waits for its next try, at first and at most.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(20);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(1);

/// Starts the threads.
pub(super) fn start(core: &Arc<Core>) -> Result<Vec<Worker>, Error> {
    let mut threads = Vec::new();
    for number in 0..APPLIERS {
        let thread = Worker::start(&format!("apply-{number}"), Applier::new(core).run());
        threads
            .push(thread.map_err(|source| Error::io("starting an applier for", &core.shared.config.root_dir, source))?);
    }
    Ok(threads)
}

/// Where there are no threads, applies all that waits, here: for those who are about to wait for it.
pub(super) fn run_inline(core: &Arc<Core>) {
    if blocking::is_inline() {
        let applier = Applier::new(core);
        for state in core.states() {
            while matches!(applier.serve(&state), Next::More | Next::MoreAtOnce) {}
        }
    }
}

struct Applier {
    core: Arc<Core>,
    seconds: Histogram,
}

impl Applier {
    fn new(core: &Arc<Core>) -> Self {
        Self { core: Arc::clone(core), seconds: metrics::histogram!(telemetry::APPLY_SECONDS) }
    }

    /// Shards whose batch failed wait here for their next try, so that all others go on meanwhile.
    async fn run(self) {
        let shared = &self.core.shared;
        let (mut failed, mut retry_after, mut retry_at) = (Vec::new(), RETRY_AFTER_MIN, Duration::ZERO);
        loop {
            let pause = retry_at.saturating_sub(shared.clock.now().monotonic);
            let next = tokio::select! {
                biased;
                () = shared.queue.back_off(pause), if !failed.is_empty() => None,
                next = shared.queue.pop(&*shared.clock, &shared.backlog) => next,
            };
            let began = shared.clock.now().monotonic;
            let is_first = failed.is_empty();
            let is_retry = next.is_none();
            if is_first && is_retry {
                return;
            }
            for state in next.map_or_else(|| std::mem::take(&mut failed), |state| vec![state]) {
                match blocking::timed(|| self.serve(&state)).await {
                    Next::Nothing => {}
                    Next::More => shared.queue.push_again(state, shared.gathered_at()),
                    Next::MoreAtOnce => shared.queue.push_again(state, shared.clock.now().monotonic),
                    Next::Later => failed.push(state),
                }
                shared.show_backlog();
            }
            if is_first || is_retry {
                retry_after = if is_first { RETRY_AFTER_MIN } else { (retry_after * 2).min(RETRY_AFTER_MAX) };
                // To open a locked file takes seconds: half of the time at least is for other shards.
                let now = shared.clock.now().monotonic;
                retry_at = now + retry_after.max(now.saturating_sub(began));
            }
        }
    }

    /// Applies one batch of `state`.
    fn serve(&self, state: &Arc<ShardState>) -> Next {
        // First, so that the batch is numbered after the file's last: that is how a log that was removed is missed.
        let opened = (!state.overlay.is_empty()).then(|| self.core.open(&state.id, Opener::Applier)).transpose();
        self.core.shared.apply(state, |batch| {
            let _held = opened?;
            loop {
                let shard = self.core.open(&state.id, Opener::Applier)?;
                let started = self.core.shared.clock.now().monotonic;
                // None: closed between the two lines, so it is opened again.
                if let Some(written) = shard.inner.write(batch) {
                    let took = self.core.shared.clock.now().monotonic.saturating_sub(started);
                    self.seconds.record(took.as_secs_f64());
                    return written;
                }
            }
        })
    }
}
