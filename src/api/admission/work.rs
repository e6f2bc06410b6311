//! Runs long jobs off the async worker threads. Orgs share the permits for that: see [`fair`](super::fair).
//!
//! Dropping a job's future cancels the job. A job that still waits for a permit never starts, and a running job finds out through
//! [`CancelToken`].

use std::sync::Arc;
use std::time::Duration;

use super::budget::{Budget, CancelToken, Deadline, Stop};
use super::fair::FairPermit;
use crate::api::error::{ApiError, Written};
use crate::api::execution::service::Service;
use crate::store::error::Error as StoreError;
use crate::types::Org;

impl Service {
    /// Runs a job that reads the store, for `org` or for the node itself, on a thread that may block.
    pub(in crate::api) async fn blocking<T: Send + 'static>(
        &self,
        org: Option<&Org>,
        job: impl FnOnce(&CancelToken) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ApiError> {
        // The token counts the request as in flight.
        let _token = self.track_request();
        let permit = self.permits.store_jobs.take(org).await;
        run(permit, job).await?.map_err(|error| ApiError::from_store(error, Written::No))
    }

    pub(in crate::api) fn deadline(&self, within: Duration) -> Deadline {
        Deadline::after(&self.clock, within)
    }

    /// Runs a CPU-bound job. Returns by the deadline, even if the job is slow to notice it: with `Stop::BudgetExhausted` if the job used up
    /// the time, or with `Stop::WaitTimedOut` if most of it went on waiting for a permit.
    pub(in crate::api) async fn compute<T: Send + 'static>(
        &self,
        org: &Org,
        deadline: &Deadline,
        job: impl FnOnce(&Budget) -> Result<T, Stop> + Send + 'static,
    ) -> Result<T, Stop> {
        let _token = self.track_request();
        // A job that may run for longer than the default timeout takes a separate kind of permit, so that it holds up no short ones.
        let permits = if deadline.timeout > self.timeout(None) {
            &self.permits.long_computations
        } else {
            &self.permits.computations
        };
        let permit = tokio::time::timeout(deadline.left(), permits.take(Some(org)));
        let permit = permit.await.map_err(|_| Stop::WaitTimedOut)?;
        let (left, until) = (deadline.left(), deadline.clone());
        let running = run(permit, move |wanted| job(&Budget::until(until, wanted)));
        match tokio::time::timeout(left, running).await.unwrap_or(Ok(Err(Stop::BudgetExhausted)))? {
            // The job spent most of its time waiting, so it is reported as busy, not as too large.
            Err(Stop::BudgetExhausted) if left < deadline.timeout / 2 => Err(Stop::WaitTimedOut),
            ended => ended,
        }
    }
}

/// Runs `job` on a blocking thread. If this future is dropped, the job's `CancelToken` turns false.
async fn run<T: Send + 'static>(
    permit: FairPermit,
    job: impl FnOnce(&CancelToken) -> T + Send + 'static,
) -> Result<T, ApiError> {
    let waiting = Arc::new(());
    let wanted = CancelToken::as_long_as(&waiting);
    let ended = crate::blocking::run(move || {
        // The job itself holds the permit, because it takes a moment to notice that it was cancelled.
        let _permit = permit;
        job(&wanted)
    });
    ended.await.map_err(|why| ApiError::Internal { detail: format!("a job ended early: {why}"), written: Written::No })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::api::admission::fair::FairSemaphore;

    #[tokio::test]
    async fn a_job_whose_future_was_dropped_ends_and_releases_its_permit() {
        let permits = FairSemaphore::of(1);
        let endless = |wanted: &CancelToken| {
            while wanted.is_still_wanted() {
                std::thread::yield_now();
            }
        };
        // Start the job, and drop its future at once. The only permit can be taken again only if the job then ends.
        assert!(run(permits.take(None).await, endless).now_or_never().is_none());
        permits.take(None).await;
    }
}
