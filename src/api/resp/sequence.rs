//! The scripts, transactions and moves that one connection has under way. They run in their order, many in one batch.
//!
//! Nothing tells beforehand how long their replies get. So a connection goes by the replies that it has had, and begins with one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::operation::Several;
use super::request::{Alone, AtOnce, Request};
use crate::api::admission::load::ORG_BYTES_MAX;
use crate::api::admission::pool::Share;
use crate::store::transaction::{SMALL_BYTES_MAX, SMALL_KEYS_MAX};

pub(super) struct Sequence {
    len: usize,
    /// What each reply is expected to take.
    reply_bytes: usize,
    /// The room of the replies that came while the client did not read. It bounds what a wrong guess costs.
    pub(super) unread: Vec<Share>,
    tag: Option<Arc<SequenceTag>>,
}

/// What the executor knows of a sequence.
pub(super) struct SequenceTag {
    pub(super) connection: i64,
    /// By the monotonic clock.
    last_reply: Mutex<Duration>,
}

impl SequenceTag {
    pub(super) fn last_reply(&self) -> Duration {
        *self.last_reply.lock()
    }
}

impl Default for Sequence {
    fn default() -> Self {
        Self { len: 0, reply_bytes: ORG_BYTES_MAX, unread: Vec::new(), tag: None }
    }
}

impl Sequence {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn has_room(&self) -> bool {
        self.len.saturating_mul(self.reply_bytes) < ORG_BYTES_MAX
    }

    pub(super) fn tag(&mut self, connection: i64) -> Arc<SequenceTag> {
        Arc::clone(self.tag.get_or_insert_with(|| Arc::new(SequenceTag { connection, last_reply: Mutex::default() })))
    }

    pub(super) fn add(&mut self) {
        self.len += 1;
    }

    pub(super) fn remove(&mut self, reply_bytes: usize, now: Duration) {
        self.tag.iter().for_each(|tag| *tag.last_reply.lock() = now);
        self.len -= 1;
        self.reply_bytes = reply_bytes.max(self.reply_bytes / 4);
    }
}

/// Whether it goes to the executor as one command, and changes nothing of its connection.
pub(super) fn fits_sequence(request: &Request, bytes: usize) -> bool {
    match request {
        Request::Alone(Alone::Script(_) | Alone::Keys(Several::Atomic(..))) => true,
        Request::Alone(Alone::Keys(Several::PutEach(pairs))) => {
            pairs.len() <= SMALL_KEYS_MAX && bytes <= SMALL_BYTES_MAX
        }
        Request::Alone(Alone::Exec(queue)) => !queue.selects,
        _ => false,
    }
}

/// Whether its reply depends on no command before it, as `QUEUED`.
pub(super) fn passes_sequence(request: &Request) -> bool {
    matches!(request, Request::AtOnce(AtOnce::Constant(_) | AtOnce::Ping(_)))
}
