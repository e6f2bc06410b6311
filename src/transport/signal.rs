//! A flag that is set once, and that tasks can wait for.

use tokio_util::sync::CancellationToken;

#[derive(Debug, Default)]
pub(super) struct Signal(CancellationToken);

impl Signal {
    pub(super) fn set(&self) {
        self.0.cancel();
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Returns once the flag is set.
    pub(super) async fn wait(&self) {
        self.0.cancelled().await;
    }

    /// Runs `work`, but drops it and returns `None` once the flag is set.
    pub(super) async fn run_until_set<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.0.run_until_cancelled(work).await
    }
}
