//! The messages that wait for one subscriber. A publisher never waits here: a subscriber that falls too far behind is cut off.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::queue::WeighedQueue;
use super::table::Topic;
use crate::api::admission::pool::Pool;
use crate::api::error::ApiError;
use crate::telemetry;

/// This part of the pool may wait for one subscriber: without a limit of memory 32 MiB, as in Redis.
const SUBSCRIBER_PART: usize = 8;
/// A subscriber with less waiting is never cut off.
const ALLOWANCE_BYTES: usize = 64 * 1024;
/// A subscriber lets messages gather for a moment, but no more than these.
const GATHERED_BYTES_MAX: usize = ALLOWANCE_BYTES / 2;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::api) struct Publication {
    pub(in crate::api) channel: Topic,
    pub(in crate::api) payload: Bytes,
}

impl Publication {
    pub(in crate::api) fn weight(&self) -> usize {
        size_of::<Self>() + self.channel.name.len() + self.payload.len()
    }
}

/// A message, counted in the node's total until its last subscriber has it.
#[derive(Debug)]
pub(super) struct Posted {
    pub(super) message: Publication,
    total: Arc<Pool>,
    bytes: usize,
    /// What may wait before it in a mailbox.
    ahead_bytes_max: usize,
}

impl Posted {
    pub(super) fn new(message: Publication, deliveries: usize, total: &Arc<Pool>) -> Arc<Self> {
        let bytes = message.weight() + deliveries * size_of::<Delivery>();
        total.add(bytes);
        let excess = total.excess().saturating_sub(bytes);
        let ahead_bytes_max = bytes_max(total.max() / SUBSCRIBER_PART, excess);
        Arc::new(Self { message, total: Arc::clone(total), bytes, ahead_bytes_max })
    }
}

/// What may wait for one subscriber. It halves as the total grows beyond its bound, so that those furthest behind are cut off first.
fn bytes_max(usual: usize, excess: usize) -> usize {
    (usual >> excess.div_ceil(usual).min(16)).max(ALLOWANCE_BYTES)
}

impl Drop for Posted {
    fn drop(&mut self) {
        self.total.give_back(self.bytes);
    }
}

/// A message for one subscription.
#[derive(Debug)]
pub(in crate::api) struct Delivery {
    pub(super) posted: Arc<Posted>,
    pub(in crate::api) pattern: Option<Bytes>,
}

impl Delivery {
    pub(in crate::api) fn message(&self) -> &Publication {
        &self.posted.message
    }
}

#[derive(Debug, Default)]
pub(in crate::api) struct Mailbox {
    waiting: Mutex<Deliveries>,
    /// Rings when the first message waits, and while many bytes do.
    pub(in crate::api) bell: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Deliveries {
    queue: WeighedQueue<Delivery>,
    /// The bound that it was cut off for.
    cut_at: Option<usize>,
}

impl Mailbox {
    pub(super) fn put(&self, delivery: Delivery) {
        let mut waiting = self.waiting.lock();
        if waiting.cut_at.is_some() {
            return;
        }
        if waiting.queue.bytes() > delivery.posted.ahead_bytes_max {
            metrics::counter!(telemetry::SUBSCRIBERS_CUT).increment(1);
            *waiting = Deliveries { cut_at: Some(delivery.posted.ahead_bytes_max), ..Deliveries::default() };
        } else {
            waiting.queue.push(delivery.message().weight(), delivery);
        }
        if waiting.queue.len() <= 1 || waiting.queue.bytes() > GATHERED_BYTES_MAX {
            self.bell.notify_one();
        }
    }

    pub(in crate::api) fn waiting(&self) -> usize {
        self.waiting.lock().queue.len()
    }

    /// The next messages, up to about so many bytes, and whether more wait.
    pub(in crate::api) fn take(&self, bytes_soft_max: usize) -> Result<(Vec<Delivery>, bool), ApiError> {
        let mut waiting = self.waiting.lock();
        if let Some(max) = waiting.cut_at {
            return Err(ApiError::SlowClient(format!(
                "messages came faster than they were read, and some are lost: {max} bytes could wait for one subscriber, \
                 the fewer the more wait for all ([node] memory_max); connect and subscribe again"
            )));
        }
        Ok((waiting.queue.take(bytes_soft_max), waiting.queue.len() > 0))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::api::admission::pool::PoolSpec;
    use crate::api::messages::By;
    use crate::types::ShardId;

    /// On a busy node the moment is long, and large messages would pass the subscriber's bound in it.
    #[test]
    fn the_bell_ends_the_gathering_once_many_bytes_wait() {
        let (mailbox, total) = (Mailbox::default(), Pool::new(PoolSpec::new("messages", 256 << 20), None));
        let channel = Topic::new(ShardId::parse("acme", "a").unwrap(), By::Channel, Bytes::new());
        let rings = [1, 1, GATHERED_BYTES_MAX, 1].map(|bytes| {
            let message = Publication { channel: channel.clone(), payload: vec![0; bytes].into() };
            mailbox.put(Delivery { posted: Posted::new(message, 1, &total), pattern: None });
            mailbox.bell.notified().now_or_never().is_some()
        });
        assert_eq!(rings, [true, false, true, true]);
    }

    /// One org's subscribers that read nothing had another's cut off for a burst of 160 KB.
    #[test]
    fn the_bound_for_one_subscriber_falls_step_by_step() {
        let kib = [0, 256, 257, 300, 600, 1 << 20]
            .map(|total_mib: usize| bytes_max(32 << 20, total_mib.saturating_sub(256) << 20) >> 10);
        assert_eq!(kib, [32_768, 32_768, 16_384, 8_192, 64, 64]);
    }
}
