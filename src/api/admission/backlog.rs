//! Replies that wait in memory: for clients that send first and read later.
//!
//! A blocking client writes its whole pipeline before it reads. If the node stopped reading because nobody reads its
//! replies, both would wait for each other. So replies wait here, up to a bound for each connection and one for all
//! together. Where one is met, no further request is begun. A client that then still takes nothing while it goes on
//! sending can do nothing else any more: it is told why, in its own dialect, and the connection ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, counter, gauge};

use super::pool::Pool;
use crate::api::error::ApiError;
use crate::telemetry;

/// How many bytes of replies may wait for one connection's client, where nothing else is configured.
pub const REPLIES_BYTES_MAX: usize = 128 * 1024 * 1024;
/// How many bytes of replies may wait for all clients together, where nothing else is configured.
pub const REPLIES_TOTAL_BYTES_MAX: usize = 256 * 1024 * 1024;
/// What may wait in a client's stream, whether or not it sends meanwhile.
pub(in crate::api) const ALLOWANCE_BYTES: usize = 256 * 1024;
/// A client that takes nothing for this long where a bound is met, and goes on sending, is stuck in its send.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// How often it is looked whether there is room again.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Which bound was met.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Bound {
    /// That of one connection.
    Connection,
    /// That of all together.
    All,
}

/// All replies of a node that wait.
pub(in crate::api) struct WaitingReplies {
    pool: Arc<Pool>,
    connection_max: usize,
    gauge: Gauge,
    met: [Counter; 2],
}

impl WaitingReplies {
    pub(in crate::api) fn new(connection_max: usize, pool: Arc<Pool>) -> Arc<Self> {
        let met = ["connection", "all"].map(|bound| counter!(telemetry::REPLIES_BOUND_MET, "bound" => bound));
        let gauge = gauge!(telemetry::REPLIES_WAITING);
        Arc::new(Self { pool, connection_max, gauge, met })
    }

    /// With a pool that is part of no other.
    #[cfg(test)]
    pub(in crate::api) fn alone(connection_max: usize, total_max: usize) -> Arc<Self> {
        let spec =
            super::pool::PoolSpec { allowance: ALLOWANCE_BYTES, ..super::pool::PoolSpec::new("replies", total_max) };
        Self::new(connection_max, Pool::new(spec, None))
    }

    /// Those of one more connection.
    pub(in crate::api) fn backlog(self: &Arc<Self>) -> Arc<Backlog> {
        Arc::new(Backlog {
            replies: Arc::clone(self),
            queued: AtomicUsize::new(0),
            held: AtomicUsize::new(0),
            taken: AtomicU64::new(0),
            is_sending: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
        })
    }

    fn add(&self, bytes: usize) {
        self.pool.add(bytes);
        self.gauge.increment(bytes as f64);
    }

    fn remove(&self, bytes: usize) {
        self.pool.give_back(bytes);
        self.gauge.decrement(bytes as f64);
    }
}

/// The replies of one connection that wait: figures that its stream and its dialect share.
pub(in crate::api) struct Backlog {
    replies: Arc<WaitingReplies>,
    /// Bytes in the stream's queue.
    queued: AtomicUsize,
    /// Bytes that the dialect has not handed to the stream yet.
    held: AtomicUsize,
    /// Bytes of the queue that the client has taken, from the beginning.
    taken: AtomicU64,
    is_sending: AtomicBool,
    is_over: AtomicBool,
}

impl Backlog {
    pub(in crate::api) fn queued(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }

    /// The stream has queued so many bytes more.
    pub(in crate::api) fn queue(&self, bytes: usize) {
        self.queued.fetch_add(bytes, Ordering::Relaxed);
        self.replies.add(bytes);
    }

    /// The client has taken so many bytes of the queue.
    pub(in crate::api) fn take(&self, bytes: usize) {
        self.queued.fetch_sub(bytes, Ordering::Relaxed);
        self.taken.fetch_add(bytes as u64, Ordering::Relaxed);
        self.replies.remove(bytes);
    }

    /// How many bytes of the queue the client has taken, from the beginning.
    pub(in crate::api) fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }

    /// The dialect holds so many bytes of replies now.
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

    /// Which bound is met, if any. Then no further request is to be begun.
    pub(in crate::api) fn met(&self) -> Option<Bound> {
        let own = self.queued() + self.held.load(Ordering::Relaxed);
        if own >= self.replies.connection_max {
            return Some(Bound::Connection);
        }
        (own >= self.replies.pool.allowance() && self.replies.pool.is_exhausted()).then_some(Bound::All)
    }

    /// True once the client gets its last words: they are queued whatever waits already.
    pub(in crate::api) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Waits until no bound is met. An error says that this client is stuck, and is to be its connection's last answer.
    pub(in crate::api) async fn room(self: Arc<Self>) -> Result<(), ApiError> {
        let (mut taken, mut still) = (self.taken(), Duration::ZERO);
        while let Some(bound) = self.met() {
            if still >= STUCK_AFTER {
                return Err(self.end(bound));
            }
            tokio::time::sleep(LOOK_EVERY).await;
            let is_still = self.is_sending() && self.taken() == taken;
            still = if is_still { still + LOOK_EVERY } else { Duration::ZERO };
            taken = self.taken();
        }
        Ok(())
    }

    /// Takes note that the client was given up for one of the bounds.
    fn end(&self, bound: Bound) -> ApiError {
        self.is_over.store(true, Ordering::Relaxed);
        self.count(bound);
        let pool = &self.replies.pool;
        let (whose, max, key) = match bound {
            Bound::Connection => ("this client", self.replies.connection_max, "[socket] replies_size_max"),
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

    /// Counts a connection that ends for one of the bounds.
    pub(in crate::api) fn count(&self, bound: Bound) {
        let [connection, all] = &self.replies.met;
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
    fn bounds_are_met_by_one_and_by_all_and_everything_is_given_back() {
        let replies = WaitingReplies::alone(4 * ALLOWANCE_BYTES, 6 * ALLOWANCE_BYTES);
        let (a, b) = (replies.backlog(), replies.backlog());
        a.queue(3 * ALLOWANCE_BYTES);
        assert_eq!(a.met(), None);
        a.hold(ALLOWANCE_BYTES);
        assert_eq!((a.met(), b.met()), (Some(Bound::Connection), None));
        b.queue(2 * ALLOWANCE_BYTES);
        assert_eq!(b.met(), Some(Bound::All));
        // Whatever waits for others, there is room for a little.
        b.take(ALLOWANCE_BYTES + 1);
        a.hold(2 * ALLOWANCE_BYTES);
        assert_eq!((b.met(), waiting(&replies)), (None, 6 * ALLOWANCE_BYTES - 1));
        a.hold(0);
        assert_eq!((a.met(), a.taken(), b.taken()), (None, 0, ALLOWANCE_BYTES as u64 + 1));
        drop((a, b));
        assert_eq!(waiting(&replies), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_something_or_sends_nothing_is_not_stuck() {
        let replies = WaitingReplies::alone(100, 1000);
        let slow = replies.backlog();
        slow.queue(200);
        slow.set_sending(true);
        let room = tokio::spawn(Arc::clone(&slow).room());
        for _ in 0..50 {
            tokio::time::sleep(STUCK_AFTER - 2 * LOOK_EVERY).await;
            slow.take(1);
        }
        slow.set_sending(false);
        tokio::time::sleep(10 * STUCK_AFTER).await;
        assert!(!room.is_finished());
        slow.take(100);
        room.await.unwrap().unwrap();
        slow.queue(100);
        slow.set_sending(true);
        let refusal = Arc::clone(&slow).room().await.unwrap_err();
        assert!(refusal.to_string().contains("replies_size_max") && slow.is_over(), "{refusal}");
    }
}
