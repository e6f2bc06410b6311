//! The messages that wait for one subscriber. A publisher never waits here: a subscriber that falls too far behind is cut off.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::queue::ByteCountedQueue;
use super::table::Topic;
use crate::api::admission::pool::Pool;
use crate::api::error::ApiError;
use crate::telemetry;

/// One subscriber's messages may take the size of the pool (the node's budget for all waiting messages) divided by this. Without a memory
/// limit that is 32 MiB, as in Redis.
const SUBSCRIBER_SHARE_DIVISOR: usize = 8;
/// A subscriber with less waiting is never cut off.
const ALLOWANCE_BYTES: usize = 64 * 1024;
/// A subscriber waits briefly to batch its messages, but only until this many bytes are queued.
const BATCH_BYTES_MAX: usize = ALLOWANCE_BYTES / 2;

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
pub(super) struct SharedMessage {
    pub(super) message: Publication,
    total: Arc<Pool>,
    bytes: usize,
    /// The most bytes that may be queued ahead of this message in a mailbox.
    ahead_bytes_max: usize,
}

impl SharedMessage {
    /// Charges the message to `total`. `deliveries` is the number of subscriptions that receive it.
    pub(super) fn new(message: Publication, deliveries: usize, total: &Arc<Pool>) -> Arc<Self> {
        let bytes = message.weight() + deliveries * size_of::<Delivery>();
        total.force_take(bytes);
        let excess = total.excess().saturating_sub(bytes);
        let ahead_bytes_max = bytes_max(total.max() / SUBSCRIBER_SHARE_DIVISOR, excess);
        Arc::new(Self { message, total: Arc::clone(total), bytes, ahead_bytes_max })
    }
}

/// The limit for one subscriber. It halves repeatedly as the total exceeds its limit, so that the slowest subscribers are cut off first.
/// `excess` is the bytes by which the total exceeds its limit. Each `usual` bytes of it halve the result.
fn bytes_max(usual: usize, excess: usize) -> usize {
    (usual >> excess.div_ceil(usual).min(16)).max(ALLOWANCE_BYTES)
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        self.total.release(self.bytes);
    }
}

/// A message for one subscription.
#[derive(Debug)]
pub(in crate::api) struct Delivery {
    pub(super) message: Arc<SharedMessage>,
    /// The pattern that matched, or `None` for a subscription to the channel itself.
    pub(in crate::api) pattern: Option<Bytes>,
}

impl Delivery {
    pub(in crate::api) fn message(&self) -> &Publication {
        &self.message.message
    }
}

#[derive(Debug, Default)]
pub(in crate::api) struct Mailbox {
    waiting: Mutex<Deliveries>,
    /// Notified when the first message is queued, and while many bytes are queued.
    pub(in crate::api) notifier: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Deliveries {
    queue: ByteCountedQueue<Delivery>,
    /// The limit that the subscriber exceeded, if it was cut off.
    exceeded_limit: Option<usize>,
}

impl Mailbox {
    /// Queues a message. If too much is waiting already, cuts the subscriber off instead, and drops its queue.
    pub(super) fn put(&self, delivery: Delivery) {
        let mut waiting = self.waiting.lock();
        if waiting.exceeded_limit.is_some() {
            return;
        }
        if waiting.queue.backlog_bytes() > delivery.message.ahead_bytes_max {
            metrics::counter!(telemetry::SUBSCRIBERS_CUT).increment(1);
            *waiting = Deliveries { exceeded_limit: Some(delivery.message.ahead_bytes_max), ..Deliveries::default() };
        } else {
            waiting.queue.push(delivery.message().weight(), delivery);
        }
        if waiting.queue.len() <= 1 || waiting.queue.bytes() > BATCH_BYTES_MAX {
            self.notifier.notify_one();
        }
    }

    pub(in crate::api) fn waiting(&self) -> usize {
        self.waiting.lock().queue.len()
    }

    /// The next messages, up to about `bytes_soft_max`, and whether more are queued.
    pub(in crate::api) fn take(&self, bytes_soft_max: usize) -> Result<(Vec<Delivery>, bool), ApiError> {
        let mut waiting = self.waiting.lock();
        if let Some(max) = waiting.exceeded_limit {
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
    use crate::api::messages::TopicKind;
    use crate::types::ShardId;

    /// On a busy node the batching delay is long, and large messages would exceed the subscriber's limit during it.
    #[test]
    fn the_subscriber_is_notified_of_the_first_message_and_once_many_bytes_wait() {
        let (mailbox, total) = (Mailbox::default(), Pool::new(PoolSpec::new("messages", 256 << 20), None));
        let channel = Topic::new(ShardId::parse("acme", "a").unwrap(), TopicKind::Channel, Bytes::new());
        let notified = [1, 1, BATCH_BYTES_MAX, 1].map(|bytes| {
            let message = Publication { channel: channel.clone(), payload: vec![0; bytes].into() };
            mailbox.put(Delivery { message: SharedMessage::new(message, 1, &total), pattern: None });
            mailbox.notifier.notified().now_or_never().is_some()
        });
        assert_eq!(notified, [true, false, true, true]);
    }

    #[test]
    fn one_largest_message_cuts_no_subscriber_off_but_two_do() {
        for (sizes, is_cut_off) in [([8 << 20, 1, 1], false), ([8 << 20, 8 << 20, 1], true)] {
            let (mailbox, total) = (Mailbox::default(), Pool::new(PoolSpec::new("messages", 64 << 20), None));
            let channel = Topic::new(ShardId::parse("acme", "a").unwrap(), TopicKind::Channel, Bytes::new());
            for bytes in sizes {
                let message = Publication { channel: channel.clone(), payload: vec![0; bytes].into() };
                mailbox.put(Delivery { message: SharedMessage::new(message, 1, &total), pattern: None });
            }
            assert_eq!(mailbox.take(usize::MAX).is_err(), is_cut_off);
        }
    }

    /// One org's subscribers that read nothing must not get another org's subscribers cut off for a burst of 160 KB.
    #[test]
    fn the_bound_for_one_subscriber_falls_step_by_step() {
        // The inputs are the MiB that wait for all subscribers, in a pool of 256 MiB. The results are the KiB allowed for one.
        let kib = [0, 256, 257, 300, 600, 1 << 20]
            .map(|total_mib: usize| bytes_max(32 << 20, total_mib.saturating_sub(256) << 20) >> 10);
        assert_eq!(kib, [32_768, 32_768, 16_384, 8_192, 64, 64]);
    }
}
