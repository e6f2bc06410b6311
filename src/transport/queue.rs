//! The send queue of one lane (a stream of messages) to one peer. It is bounded in messages and in bytes, never blocks a sender, and is
//! emptied in batches.

use std::collections::VecDeque;

use bytes::Bytes;
use metrics::Counter;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{LANE_MESSAGES_MAX, MESSAGE_BYTES_MAX, SendError};

/// How many bytes are taken at once, unless a single message is larger.
const BATCH_BYTES: usize = 256 * 1024;

#[derive(Debug)]
pub(super) struct SendQueue {
    waiting: Mutex<QueuedMessages>,
    /// Wakes the reader when a message is queued or the queue is closed.
    wake_reader: Notify,
    dropped: Counter,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct QueuedMessages {
    messages: VecDeque<Bytes>,
    bytes: usize,
    closed: bool,
}

impl SendQueue {
    /// An empty queue. Messages that find it full are counted in `dropped`.
    pub(super) fn new(dropped: Counter, bytes_max: usize) -> Self {
        Self { waiting: Mutex::default(), wake_reader: Notify::new(), dropped, bytes_max }
    }

    /// Queues a message, or says at once why not.
    pub(super) fn push(&self, message: Bytes) -> Result<(), SendError> {
        self.push_with_shared_limit(message, 1)
    }

    /// Like `push`, but the limit on bytes is divided by `queues`, the number of queues that share it.
    pub(super) fn push_with_shared_limit(&self, message: Bytes, queues: usize) -> Result<(), SendError> {
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(SendError::TooLarge);
        }
        {
            let mut waiting = self.waiting.lock();
            if waiting.closed {
                return Err(SendError::NotConnected);
            }
            // An empty queue takes any message, or a large one could never go.
            let exceeds_bytes = waiting.bytes > 0 && waiting.bytes + message.len() > self.bytes_max / queues.max(1);
            if waiting.messages.len() >= LANE_MESSAGES_MAX || exceeds_bytes {
                self.dropped.increment(1);
                return Err(SendError::QueueFull);
            }
            waiting.bytes += message.len();
            waiting.messages.push_back(message);
        }
        self.wake_reader.notify_one();
        Ok(())
    }

    /// Refuses further messages. The reader still gets those that are queued.
    pub(super) fn close(&self) {
        self.waiting.lock().closed = true;
        self.wake_reader.notify_one();
    }

    /// Refuses further messages, and drops those that are queued.
    pub(super) fn close_and_clear(&self) {
        let mut waiting = self.waiting.lock();
        *waiting = QueuedMessages { closed: true, ..QueuedMessages::default() };
        drop(waiting);
        self.wake_reader.notify_one();
    }

    /// Waits for messages and moves a batch of them into `batch`, which must be empty. Returns false once the queue is closed and empty.
    /// Only one task may read.
    pub(super) async fn take(&self, batch: &mut Vec<Bytes>) -> bool {
        loop {
            if let Some(more) = self.try_take(batch) {
                return more;
            }
            self.wake_reader.notified().await;
        }
    }

    /// `Some(true)` if it took messages, `Some(false)` if the queue is closed and empty, and `None` if the reader has to wait.
    fn try_take(&self, batch: &mut Vec<Bytes>) -> Option<bool> {
        let mut waiting = self.waiting.lock();
        let mut bytes = 0;
        while let Some(next) = waiting.messages.front() {
            if bytes > 0 && bytes + next.len() > BATCH_BYTES {
                break;
            }
            bytes += next.len();
            batch.extend(waiting.messages.pop_front());
        }
        waiting.bytes = waiting.bytes.saturating_sub(bytes);
        (!batch.is_empty()).then_some(true).or(waiting.closed.then_some(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::LANE_BYTES_MAX;

    #[test]
    fn a_message_above_the_bound_goes_alone() {
        let queue = SendQueue::new(Counter::noop(), 2);
        assert_eq!(["abc", "d"].map(|message| queue.push(message.into())), [Ok(()), Err(SendError::QueueFull)]);
    }

    #[tokio::test]
    async fn bounds_hold_by_count_and_by_bytes() {
        let queue = SendQueue::new(Counter::noop(), LANE_BYTES_MAX);
        for n in 0..LANE_MESSAGES_MAX {
            assert_eq!(queue.push(Bytes::from_static(b"x")), Ok(()), "{n}");
        }
        assert_eq!(queue.push(Bytes::from_static(b"x")), Err(SendError::QueueFull));
        let mut batch = Vec::new();
        assert!(queue.take(&mut batch).await);
        assert_eq!(batch.len(), LANE_MESSAGES_MAX);

        let half = Bytes::from(vec![0; LANE_BYTES_MAX / 2]);
        assert_eq!(queue.push(half.clone()), Ok(()));
        assert_eq!(queue.push(half.clone()), Ok(()));
        assert_eq!(queue.push(Bytes::from_static(b"x")), Err(SendError::QueueFull));
        batch.clear();
        assert!(queue.take(&mut batch).await);
        assert_eq!(batch.len(), 1, "a batch has a bound, too");
        assert_eq!(queue.push(Bytes::from_static(b"x")), Ok(()));
        assert_eq!(queue.push(Bytes::from(vec![0; MESSAGE_BYTES_MAX + 1])), Err(SendError::TooLarge));
    }

    #[tokio::test]
    async fn a_closed_queue_gives_what_it_has_and_ends() {
        let queue = SendQueue::new(Counter::noop(), LANE_BYTES_MAX);
        queue.push(Bytes::from_static(b"x")).unwrap();
        queue.close();
        assert_eq!(queue.push(Bytes::from_static(b"y")), Err(SendError::NotConnected));
        let mut batch = Vec::new();
        assert!(queue.take(&mut batch).await);
        batch.clear();
        assert!(!queue.take(&mut batch).await);
    }
}
