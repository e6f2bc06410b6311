//! Limits on replies that are buffered in memory for clients that send first and read later.
//!
//! A blocking client writes its whole pipeline before it reads. If the node stopped reading because its replies are not being read, both
//! sides would deadlock. So replies are buffered, up to one limit per connection and one for the node. Once a limit is reached, the
//! connection starts no further request. A client that then keeps sending and still reads nothing is stuck: it gets an error in its own
//! dialect, and the connection is closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, counter, gauge};

use super::pool::Pool;
use crate::api::error::ApiError;
use crate::telemetry;

/// The default limit on the bytes of replies buffered for one connection.
pub const REPLIES_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The default limit on the bytes of replies buffered for all connections together.
pub const REPLIES_TOTAL_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The bytes that a connection's stream may always buffer, whether or not the client is sending.
pub(in crate::api) const ALLOWANCE_BYTES: usize = 256 * 1024;
/// A client is stuck if, with a limit reached, it keeps sending but reads nothing for this long.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// How often a waiting connection checks whether it is below the limits again.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Which limit was reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Bound {
    /// The limit per connection.
    Connection,
    /// The limit for all connections together.
    All,
}

/// Accounts for all buffered replies of a node.
pub(in crate::api) struct WaitingReplies {
    pool: Arc<Pool>,
    connection_max: usize,
    gauge: Gauge,
    /// Counts the connections that were closed at the limit per connection, and at the limit for all.
    closed_counters: [Counter; 2],
}

impl WaitingReplies {
    pub(in crate::api) fn new(connection_max: usize, pool: Arc<Pool>) -> Arc<Self> {
        let closed_counters =
            ["connection", "all"].map(|bound| counter!(telemetry::REPLIES_BOUND_MET, "bound" => bound));
        let gauge = gauge!(telemetry::REPLIES_WAITING);
        Arc::new(Self { pool, connection_max, gauge, closed_counters })
    }

    /// Creates an instance whose pool has no parent.
    #[cfg(test)]
    pub(in crate::api) fn standalone(connection_max: usize, total_max: usize) -> Arc<Self> {
        let spec =
            super::pool::PoolSpec { allowance: ALLOWANCE_BYTES, ..super::pool::PoolSpec::new("replies", total_max) };
        Self::new(connection_max, Pool::new(spec, None))
    }

    /// Creates the backlog of a new connection.
    pub(in crate::api) fn backlog(self: &Arc<Self>) -> Arc<Backlog> {
        Arc::new(Backlog {
            replies: Arc::clone(self),
            queued: AtomicUsize::new(0),
            held: AtomicUsize::new(0),
            sent_bytes: AtomicU64::new(0),
            is_sending: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
        })
    }

    fn add(&self, bytes: usize) {
        self.pool.force_take(bytes);
        self.gauge.increment(bytes as f64);
    }

    fn remove(&self, bytes: usize) {
        self.pool.release(bytes);
        self.gauge.decrement(bytes as f64);
    }
}

/// Counters of one connection's buffered replies, shared by its stream and its dialect.
pub(in crate::api) struct Backlog {
    replies: Arc<WaitingReplies>,
    /// Bytes in the stream's queue.
    queued: AtomicUsize,
    /// Bytes that the dialect has not handed to the stream yet.
    held: AtomicUsize,
    /// The total bytes of the queue that have been sent to the client.
    sent_bytes: AtomicU64,
    /// The client has sent input that the node has not read yet.
    is_sending: AtomicBool,
    /// The client was found to be stuck, and its connection is to be closed.
    is_abandoned: AtomicBool,
}

impl Backlog {
    pub(in crate::api) fn queued(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }

    /// Records that the stream has queued `bytes` more.
    pub(in crate::api) fn queue(&self, bytes: usize) {
        self.queued.fetch_add(bytes, Ordering::Relaxed);
        self.replies.add(bytes);
    }

    /// Records that `bytes` of the queue have been sent to the client.
    pub(in crate::api) fn release(&self, bytes: usize) {
        self.queued.fetch_sub(bytes, Ordering::Relaxed);
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.replies.remove(bytes);
    }

    /// The total bytes of the queue that have been sent to the client.
    pub(in crate::api) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Sets how many bytes of replies the dialect currently holds.
    pub(in crate::api) fn hold(&self, bytes: usize) {
        let before = self.held.swap(bytes, Ordering::Relaxed);
        if bytes > before {
            self.replies.add(bytes - before);
        } else if bytes < before {
            self.replies.remove(before - bytes);
        }
    }

    /// Whether the client has sent something that is not read yet.
    pub(in crate::api) fn is_sending(&self) -> bool {
        self.is_sending.load(Ordering::Relaxed)
    }

    pub(in crate::api) fn set_sending(&self, is_sending: bool) {
        self.is_sending.store(is_sending, Ordering::Relaxed);
    }

    /// The limit that is reached, if any. While one is, the connection must start no further request.
    pub(in crate::api) fn reached_limit(&self) -> Option<Bound> {
        let own = self.queued() + self.held.load(Ordering::Relaxed);
        if own >= self.replies.connection_max {
            return Some(Bound::Connection);
        }
        // The limit for all connections applies only to one that has used up its allowance, the bytes that it may always buffer.
        (own >= self.replies.pool.allowance() && self.replies.pool.is_exhausted()).then_some(Bound::All)
    }

    /// True once the client has been given up on. Its final replies are then queued regardless of the limits.
    pub(in crate::api) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }

    /// Waits until no limit is reached. An error means that the client is stuck, and must be the connection's last reply.
    pub(in crate::api) async fn wait_below_limit(self: Arc<Self>) -> Result<(), ApiError> {
        // A client is stuck while it sends without reading anything.
        let (mut taken, mut stuck_for) = (self.sent_bytes(), Duration::ZERO);
        while let Some(bound) = self.reached_limit() {
            if stuck_for >= STUCK_AFTER {
                return Err(self.end(bound));
            }
            tokio::time::sleep(CHECK_EVERY).await;
            let is_stuck = self.is_sending() && self.sent_bytes() == taken;
            stuck_for = if is_stuck { stuck_for + CHECK_EVERY } else { Duration::ZERO };
            taken = self.sent_bytes();
        }
        Ok(())
    }

    /// Records that the client was given up on because of `bound`, and returns the error for it.
    fn end(&self, bound: Bound) -> ApiError {
        self.is_abandoned.store(true, Ordering::Relaxed);
        self.count_closed_connection(bound);
        let pool = &self.replies.pool;
        let (whose, max, key) = match bound {
            Bound::Connection => ("this client", self.replies.connection_max, "[socket] replies_size_max"),
            // The pool is below its own limit, so it is its parent, the memory of all clients, that is exhausted.
            Bound::All if pool.taken() < pool.max() => ("all clients", pool.taken(), "[node] memory_max"),
            Bound::All => ("all clients", pool.max(), "[socket] replies_total_size_max"),
        };
        let why = format!(
            "the replies that wait for {whose} take up all of the {max} bytes that they may ({key}); \
             nothing that was sent from here on is carried out: read replies while you send, or send less at once"
        );
        tracing::warn!(
            bytes = self.queued(),
            max,
            key,
            "a client sends on and reads none of its replies: it is given up"
        );
        ApiError::Busy(why)
    }

    /// Counts, in the metrics, a connection that is closed because of `bound`.
    pub(in crate::api) fn count_closed_connection(&self, bound: Bound) {
        let [connection, all] = &self.replies.closed_counters;
        match bound {
            Bound::Connection => connection.increment(1),
            Bound::All => all.increment(1),
        }
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.replies.remove(*self.queued.get_mut() + *self.held.get_mut());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(replies: &WaitingReplies) -> usize {
        replies.pool.taken()
    }

    #[test]
    fn connection_and_total_limits_apply_and_all_bytes_are_released() {
        // The arguments are the limit per connection and the limit for all.
        let replies = WaitingReplies::standalone(4 * ALLOWANCE_BYTES, 6 * ALLOWANCE_BYTES);
        let (a, b) = (replies.backlog(), replies.backlog());
        a.queue(3 * ALLOWANCE_BYTES);
        assert_eq!(a.reached_limit(), None);
        a.hold(ALLOWANCE_BYTES);
        assert_eq!((a.reached_limit(), b.reached_limit()), (Some(Bound::Connection), None));
        b.queue(2 * ALLOWANCE_BYTES);
        assert_eq!(b.reached_limit(), Some(Bound::All));
        // Each connection keeps its allowance, however much is buffered for others.
        b.release(ALLOWANCE_BYTES + 1);
        a.hold(2 * ALLOWANCE_BYTES);
        assert_eq!((b.reached_limit(), waiting(&replies)), (None, 6 * ALLOWANCE_BYTES - 1));
        a.hold(0);
        assert_eq!((a.reached_limit(), a.sent_bytes(), b.sent_bytes()), (None, 0, ALLOWANCE_BYTES as u64 + 1));
        drop((a, b));
        assert_eq!(waiting(&replies), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_is_stuck_only_if_it_sends_and_reads_nothing() {
        let replies = WaitingReplies::standalone(100, 1000);
        let slow = replies.backlog();
        slow.queue(200);
        slow.set_sending(true);
        let waiting_task = tokio::spawn(Arc::clone(&slow).wait_below_limit());
        // A client that is over the limit and sending is not stuck while it reads, however slowly.
        for _ in 0..50 {
            tokio::time::sleep(STUCK_AFTER - 2 * CHECK_EVERY).await;
            slow.release(1);
        }
        // Nor is one that neither reads nor sends.
        slow.set_sending(false);
        tokio::time::sleep(10 * STUCK_AFTER).await;
        assert!(!waiting_task.is_finished());
        slow.release(100);
        waiting_task.await.unwrap().unwrap();
        // One that sends and reads nothing is stuck.
        slow.queue(100);
        slow.set_sending(true);
        let refusal = Arc::clone(&slow).wait_below_limit().await.unwrap_err();
        assert!(refusal.to_string().contains("replies_size_max") && slow.is_abandoned(), "{refusal}");
    }
}
