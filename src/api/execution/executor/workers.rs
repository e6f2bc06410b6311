//! *Workers* are connections that have sent a blocking pop, typically job queue consumers. Such programs exit on an error that they do
//! not know, and may lose the job that they hold. So if the majority is lost, commands in a shard with workers wait for it to return,
//! whereas commands in other shards are refused at once.

use std::time::Duration;

use super::Executor;
use crate::api::error::{ApiError, Written};
use crate::api::execution::service::Service;
use crate::api::listening::presence::{ClientProbe, client_disconnected};
use crate::timers::OUTAGE_BACK_OFF;
use crate::timers::OUTAGE_WAIT;
use crate::types::ShardId;

impl Executor {
    /// How long a command in this shard waits for a majority. `None` if the shard has no workers, or the node is shutting down.
    pub(in crate::api) fn outage_wait(&self, shard: &ShardId) -> Option<Duration> {
        self.service.outage_wait().filter(|_| self.workers.has_any_in(shard))
    }
}

impl Service {
    /// The same for any shard that has workers.
    pub(in crate::api::execution) fn outage_wait(&self) -> Option<Duration> {
        (!self.is_draining()).then(|| OUTAGE_WAIT.min(self.config().timeout_max / 2))
    }
}

/// Whether the error means that nothing was written because there was no majority.
pub(in crate::api) fn is_outage(why: &ApiError) -> bool {
    matches!(why, ApiError::NoQuorum(_) | ApiError::Timeout(Written::No))
}

/// Repeats `attempt`, passing it the time that it may take, until it reaches a majority or `wait` is over.
///
/// There is no retry for a client that has left, because the client may have sent the command again.
pub(in crate::api) async fn retry_in_outage<T, F: Future<Output = Result<T, ApiError>>>(
    service: &Service,
    presence: &ClientProbe,
    wait: Duration,
    attempt: impl Fn(Duration) -> F,
) -> Result<T, ApiError> {
    let deadline = service.deadline(wait);
    loop {
        // An attempt gets the rest of the wait, but at least the default timeout.
        let why = match attempt(deadline.left().max(service.timeout(None))).await {
            Err(why) if is_outage(&why) => why,
            ended => return ended,
        };
        // Poll until this node has a quorum again, and only then make the next attempt.
        loop {
            tokio::time::sleep(OUTAGE_BACK_OFF).await;
            if presence.is_disconnected() {
                return Err(client_disconnected());
            }
            if deadline.left().is_zero() || service.is_draining() {
                return Err(why);
            }
            if service.cluster_status().has_quorum() {
                break;
            }
        }
    }
}
