//! A connection's *sequence*: its scripts, transactions and moves in flight. They run in order, and many can share one batch.
//!
//! The length of their replies is not known in advance. So a connection estimates it from earlier replies, and starts with only one
//! command in flight.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::operation::MultiKeyOp;
use super::request::{Exclusive, Immediate, Request};
use crate::api::admission::load::ORG_BYTES_MAX;
use crate::api::admission::pool::Reservation;
use crate::store::transaction::{SMALL_BYTES_MAX, SMALL_KEYS_MAX};

pub(super) struct Sequence {
    /// How many commands are in flight.
    len: usize,
    /// The expected size of each reply.
    reply_bytes: usize,
    /// The memory reservations of the replies that arrived while the client was not reading. They bound the cost of a wrong estimate.
    pub(super) unread_reservations: Vec<Reservation>,
    tag: Option<Arc<SequenceTag>>,
}

/// Goes to the executor with each command of a sequence. It names the connection, and lets the executor measure a command's wait without
/// the time spent behind earlier commands of the same sequence.
pub(super) struct SequenceTag {
    pub(super) connection: i64,
    /// When the last reply arrived, by the monotonic clock.
    last_reply: Mutex<Duration>,
}

impl SequenceTag {
    pub(super) fn last_reply(&self) -> Duration {
        *self.last_reply.lock()
    }
}

impl Default for Sequence {
    fn default() -> Self {
        // The first estimate is the whole limit, so that only one command starts.
        Self { len: 0, reply_bytes: ORG_BYTES_MAX, unread_reservations: Vec::new(), tag: None }
    }
}

impl Sequence {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether another command may start: the expected replies of those in flight stay below the org's limit.
    pub(super) fn has_capacity(&self) -> bool {
        self.len.saturating_mul(self.reply_bytes) < ORG_BYTES_MAX
    }

    pub(super) fn tag(&mut self, connection: i64) -> Arc<SequenceTag> {
        Arc::clone(self.tag.get_or_insert_with(|| Arc::new(SequenceTag { connection, last_reply: Mutex::default() })))
    }

    pub(super) fn add(&mut self) {
        self.len += 1;
    }

    /// Records that a command has ended with a reply of this size. The estimate rises at once, and falls by at most a factor of four.
    pub(super) fn remove(&mut self, reply_bytes: usize, now: Duration) {
        self.tag.iter().for_each(|tag| *tag.last_reply.lock() = now);
        self.len -= 1;
        self.reply_bytes = reply_bytes.max(self.reply_bytes / 4);
    }
}

/// Whether a request can join a sequence: it goes to the executor as one command, and does not change its connection's state.
pub(super) fn fits_sequence(request: &Request, bytes: usize) -> bool {
    match request {
        Request::Exclusive(Exclusive::Script(_) | Exclusive::Keys(MultiKeyOp::Atomic(..))) => true,
        Request::Exclusive(Exclusive::Keys(MultiKeyOp::PutEach(pairs))) => {
            pairs.len() <= SMALL_KEYS_MAX && bytes <= SMALL_BYTES_MAX
        }
        // A transaction that contains `SELECT` changes the state of its connection.
        Request::Exclusive(Exclusive::Exec(queue)) => !queue.has_select,
        _ => false,
    }
}

/// Whether a request need not wait for the sequence, because its reply (such as `QUEUED`) depends on no earlier command.
pub(super) fn can_overtake_sequence(request: &Request) -> bool {
    matches!(request, Request::Immediate(Immediate::Constant(_) | Immediate::Ping(_)))
}
