//! The messages that wait for one subscriber. A publisher never waits here: a subscriber that falls too far behind is cut off.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::table::Topic;
use crate::api::error::ApiError;
use crate::telemetry;

/// What may wait for one subscriber. As in Redis.
const BYTES_MAX: usize = 32 * 1024 * 1024;
/// What may wait for all subscribers. A message for many counts once.
const TOTAL_BYTES_MAX: usize = 256 * 1024 * 1024;
/// A subscriber with less waiting is not cut off for the others' sake.
const ALLOWANCE_BYTES: usize = 64 * 1024;
/// A queue that has run empty keeps room for so many.
const KEPT_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::api) struct Message {
    pub(in crate::api) channel: Topic,
    pub(in crate::api) payload: Bytes,
}

impl Message {
    pub(in crate::api) fn weight(&self) -> usize {
        size_of::<Self>() + self.channel.name.len() + self.payload.len()
    }
}

/// A message, counted in the node's total until its last subscriber has it.
#[derive(Debug)]
pub(super) struct Posted {
    pub(super) message: Message,
    total: Arc<AtomicUsize>,
    bytes: usize,
    /// The total was over its bound when this came.
    is_excess: bool,
}

impl Posted {
    pub(super) fn new(message: Message, deliveries: usize, total: &Arc<AtomicUsize>) -> Arc<Self> {
        let bytes = message.weight() + deliveries * size_of::<Delivery>();
        let is_excess = total.fetch_add(bytes, Ordering::Relaxed) > TOTAL_BYTES_MAX;
        Arc::new(Self { message, total: Arc::clone(total), bytes, is_excess })
    }
}

impl Drop for Posted {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A message for one subscription.
#[derive(Debug)]
pub(in crate::api) struct Delivery {
    pub(super) posted: Arc<Posted>,
    pub(in crate::api) pattern: Option<Bytes>,
}

impl Delivery {
    pub(in crate::api) fn message(&self) -> &Message {
        &self.posted.message
    }
}

#[derive(Debug, Default)]
pub(in crate::api) struct Mailbox {
    waiting: Mutex<Deliveries>,
    /// Rings when the first message waits.
    pub(in crate::api) bell: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Deliveries {
    queue: VecDeque<Delivery>,
    bytes: usize,
    is_cut: bool,
}

impl Mailbox {
    pub(super) fn put(&self, delivery: Delivery) {
        let mut waiting = self.waiting.lock();
        if waiting.is_cut {
            return;
        }
        if waiting.bytes > if delivery.posted.is_excess { ALLOWANCE_BYTES } else { BYTES_MAX } {
            metrics::counter!(telemetry::SUBSCRIBERS_CUT).increment(1);
            *waiting = Deliveries { is_cut: true, ..Deliveries::default() };
        } else {
            waiting.bytes += delivery.message().weight();
            waiting.queue.push_back(delivery);
        }
        if waiting.queue.len() <= 1 {
            self.bell.notify_one();
        }
    }

    /// The next messages, up to about so many bytes, and whether more wait.
    pub(in crate::api) fn take(&self, bytes_soft_max: usize) -> Result<(Vec<Delivery>, bool), ApiError> {
        let mut waiting = self.waiting.lock();
        if waiting.is_cut {
            return Err(ApiError::SlowClient(format!(
                "messages came faster than they were read, and some are lost: {BYTES_MAX} bytes may wait for one subscriber, \
                 {TOTAL_BYTES_MAX} for all; connect and subscribe again"
            )));
        }
        let (mut taken, left) = (Vec::new(), waiting.bytes.saturating_sub(bytes_soft_max));
        while waiting.bytes > left
            && let Some(delivery) = waiting.queue.pop_front()
        {
            waiting.bytes -= delivery.message().weight();
            taken.push(delivery);
        }
        if waiting.queue.is_empty() {
            waiting.queue.shrink_to(KEPT_MAX);
        }
        Ok((taken, !waiting.queue.is_empty()))
    }
}
