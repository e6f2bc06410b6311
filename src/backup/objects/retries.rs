//! Retries each request while the object store is slow or unavailable, so that minutes of outage do not waste hours of work.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::backup::error::BackupError;
use crate::clock::OsClock;

const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long each request is retried. By default it is not retried.
#[derive(Debug, Default)]
pub struct StoreRetries {
    limit: Duration,
    /// Whether failures are retried yet. With `once_answered`, this is false until the store's first answer.
    is_enabled: AtomicBool,
    /// The error of a request that is waiting for its next attempt.
    retry_reason: Mutex<Option<String>>,
}

impl StoreRetries {
    /// Retries for up to `limit`, from the first request on.
    #[must_use]
    pub fn of(limit: Duration) -> Self {
        Self { limit, is_enabled: true.into(), ..Self::default() }
    }

    /// Retries only once the store has answered. Until then, a wrong address is the likelier cause of a failure.
    #[must_use]
    pub fn once_answered(limit: Duration) -> Self {
        Self { limit, ..Self::default() }
    }

    pub(in crate::backup) fn retry_reason(&self) -> Option<String> {
        self.retry_reason.lock().clone()
    }

    /// Runs `attempt` again while the store is unreachable or busy, for up to `limit`. The pause doubles each time, with random jitter.
    pub(super) async fn retry<T, F: Future<Output = Result<T, BackupError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, BackupError> {
        // A new clock's monotonic time starts at zero.
        let (stopwatch, mut pause) = (OsClock::shared(), PAUSE_MIN);
        loop {
            let outcome = Box::pin(attempt()).await;
            if !matches!(outcome, Err(BackupError::Unreachable(_))) {
                self.is_enabled.store(true, Ordering::Relaxed);
            }
            let left = self.limit.saturating_sub(stopwatch.monotonic());
            let may_wait = !left.is_zero() && self.is_enabled.load(Ordering::Relaxed);
            match outcome {
                Err(BackupError::Unreachable(why) | BackupError::Busy(why)) if may_wait => {
                    *self.retry_reason.lock() = Some(why);
                }
                ended => {
                    *self.retry_reason.lock() = None;
                    return ended;
                }
            }
            tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0)).min(left)).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An outage of two seconds must not end a restore.
    #[tokio::test(start_paused = true)]
    async fn a_store_that_has_answered_is_waited_for_up_to_the_limit() {
        let retries = StoreRetries::once_answered(Duration::from_secs(900));
        // The first outage is not waited out, as the store has never answered. The last one exceeds the limit.
        for (away_seconds, succeeds) in [(1, false), (0, true), (890, true), (910, false)] {
            let clock = OsClock::shared();
            let is_back = || clock.monotonic().as_secs() >= away_seconds;
            let attempt = || async { is_back().then_some(()).ok_or(BackupError::Unreachable("away".to_owned())) };
            assert_eq!(retries.retry(attempt).await.is_ok(), succeeds, "{away_seconds}");
        }
    }
}
