//! Requests for the first copy of a shard, which `catch_up/used_shards.rs` carries out.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::store::Rejection;
use crate::types::ShardId;

/// Maximum number of queued requests for a first copy.
pub(super) const QUEUED_MAX: usize = 4096;
/// How long a reader waits for a first copy.
const READER_WAIT_MAX: Duration = Duration::from_secs(30);

pub(super) type CopyReply = oneshot::Sender<Result<(), Rejection>>;

/// A reader that waits for the first copy of a shard.
#[derive(Debug)]
pub(super) struct CopyRequest {
    pub(super) shard: ShardId,
    pub(super) reply: Option<CopyReply>,
}

/// Waits for the first copy of a shard.
pub(super) async fn fetch(queue: &mpsc::Sender<CopyRequest>, shard: &ShardId) -> Result<(), Rejection> {
    let busy = |why: &str| Rejection::Busy(why.to_owned());
    let (reply, answer) = oneshot::channel();
    queue
        .try_send(CopyRequest { shard: shard.clone(), reply: Some(reply) })
        .map_err(|_| busy("too many shards are waited for that this node has no copy of yet; try again"))?;
    let answer = tokio::time::timeout(READER_WAIT_MAX, answer)
        .await
        .map_err(|_| Rejection::no_copy_within(shard, READER_WAIT_MAX))?;
    answer.unwrap_or_else(|_| Err(busy("this node is shutting down")))
}

/// Requests the first copy of a shard without waiting for it.
pub(super) fn prefetch(queue: &mpsc::Sender<CopyRequest>, shard: &ShardId) {
    // If the queue is full, the next use asks again.
    let _ = queue.try_send(CopyRequest { shard: shard.clone(), reply: None });
}
