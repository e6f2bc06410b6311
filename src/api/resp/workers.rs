//! Workers: connections that have sent a blocking pop. Programs that take jobs end at an error which they do not know, and may lose the
//! job that they hold. So in a shard with workers, commands wait for a lost majority where others are refused at once.

use std::time::Duration;

use super::Shared;
use crate::api::error::{ApiError, Written};
use crate::api::execution::service::Service;
use crate::api::listening::presence::{Presence, client_left};
use crate::types::ShardId;

/// How long a command waits for a majority. Less than a command may wait for its keys.
const OUTAGE_WAIT: Duration = Duration::from_secs(30);
/// Between two looks for a majority.
pub(super) const OUTAGE_BACK_OFF: Duration = Duration::from_millis(50);

impl Shared {
    /// How long a command in this shard waits for a majority. None where it does not.
    pub(super) fn outage_wait(&self, shard: &ShardId, service: &Service) -> Option<Duration> {
        let waits = self.workers.has_any_in(shard) && !service.is_draining();
        waits.then(|| OUTAGE_WAIT.min(service.config().timeout_max / 2))
    }
}

/// Whether nothing was written, for want of a majority.
pub(super) fn is_outage(why: &ApiError) -> bool {
    matches!(why, ApiError::NoQuorum(_) | ApiError::Timeout(Written::No))
}

/// Makes an `attempt`, with the time that it has, until one has met a majority or `wait` is over.
///
/// None is made for a client that has left: it may have sent the command again.
pub(super) async fn retry_in_outage<T, F: Future<Output = Result<T, ApiError>>>(
    service: &Service,
    presence: &Presence,
    wait: Duration,
    attempt: impl Fn(Duration) -> F,
) -> Result<T, ApiError> {
    let deadline = service.deadline(wait);
    loop {
        let why = match attempt(deadline.left().max(service.timeout(None))).await {
            Err(why) if is_outage(&why) => why,
            ended => return ended,
        };
        loop {
            tokio::time::sleep(OUTAGE_BACK_OFF).await;
            if presence.has_left() {
                return Err(client_left());
            }
            if deadline.left().is_zero() || service.is_draining() {
                return Err(why);
            }
            if service.observe().has_quorum() {
                break;
            }
        }
    }
}
