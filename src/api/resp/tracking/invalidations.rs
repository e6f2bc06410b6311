//! The invalidations (messages that a key which the client has cached has changed) that wait to be sent to one connection. Past a size
//! limit they collapse into one message that invalidates everything.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use crate::api::resp::key_encoding::decode_key;
use crate::api::resp::reply::{Reply, Version};
use crate::types::Key;

/// The channel that a RESP2 connection subscribes to in order to get invalidations.
pub(in crate::api::resp) const CHANNEL: &[u8] = b"__redis__:invalidate";
/// Once the waiting keys take this much memory, they collapse into one invalidation of everything.
const BYTES_MAX: usize = 128 * 1024;

#[derive(Debug, Default)]
pub(in crate::api::resp) struct Invalidations {
    pending: Mutex<PendingInvalidations>,
    /// Every connection checks these two fields after every command, so they take no lock.
    has_pending: AtomicBool,
    waker: AtomicWaker,
}

#[derive(Debug, Default)]
pub(in crate::api::resp) struct PendingInvalidations {
    keys: Vec<Key>,
    bytes: usize,
    is_everything: bool,
    /// The id of the connection that invalidations were redirected to, if that connection has closed.
    broken_redirect: Option<i64>,
}

impl Invalidations {
    /// Queues the invalidation of one key, or with `None` of all keys.
    pub(super) fn put(&self, key: Option<&Key>) {
        self.change(|pending| match key {
            Some(key) if !pending.is_everything && pending.bytes < BYTES_MAX => {
                pending.bytes += size_of::<Key>() + key.as_str().len();
                pending.keys.push(key.clone());
            }
            _ => (pending.keys, pending.is_everything) = (Vec::new(), true),
        });
    }

    /// Queues the notice that connection `id`, to which this one's invalidations were redirected, has closed.
    pub(super) fn put_broken_redirect(&self, id: i64) {
        self.change(|pending| pending.broken_redirect = Some(id));
    }

    fn change(&self, change: impl FnOnce(&mut PendingInvalidations)) {
        change(&mut self.pending.lock());
        self.has_pending.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Waits until there is something to take. For the connection's own task.
    pub(in crate::api::resp) async fn wait_pending(&self) {
        poll_fn(|context| {
            self.waker.register(context.waker());
            if self.has_pending.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    pub(in crate::api::resp) fn take(&self) -> Option<PendingInvalidations> {
        let has_pending = self.has_pending.load(Ordering::Acquire) && self.has_pending.swap(false, Ordering::AcqRel);
        has_pending.then(|| std::mem::take(&mut *self.pending.lock()))
    }
}

impl PendingInvalidations {
    /// Writes one message for each key, because some clients read only the first key of a message.
    pub(in crate::api::resp) fn write(self, version: Version, reply: &mut Reply<'_>) {
        let head: &[&[u8]] = if version == Version::Resp3 { &[b"invalidate"] } else { &[b"message", CHANNEL] };
        for key in self.keys.iter().map(Some).chain(self.is_everything.then_some(None)) {
            // `push` begins an out-of-band message with this many elements. Nil in place of the keys invalidates everything.
            reply.push_header(head.len() + 1);
            head.iter().for_each(|part| reply.bulk(part));
            match key {
                Some(key) => {
                    reply.array(1);
                    reply.bulk(&decode_key(key));
                }
                None => reply.nil(),
            }
        }
        if let Some(id) = self.broken_redirect.filter(|_| version == Version::Resp3) {
            reply.push_header(2);
            reply.bulk(b"tracking-redir-broken");
            reply.integer(id);
        }
    }
}
