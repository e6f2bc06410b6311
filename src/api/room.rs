//! The memory that requests may take up on their way in, and values on their way out: one bound each for all connections of a node.
//!
//! Every connection has bounds of its own, but a thousand of them multiply. So whatever is buffered beyond a small
//! allowance per connection, while it arrives and for as long as its command waits, is taken from here, and a request
//! for which there is no room left is read to its end, thrown away, and answered as busy. So it is with the values that
//! a page, a batch or a transaction of HTTP has read count until they are encoded for their client, and a large value or Redis reply
//! until it is sent.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::budget::Deadline;
use super::error::ApiError;
use crate::types::Org;

/// How many bytes of input all connections of a node may buffer together, beyond their allowances.
pub const INPUT_BYTES_MAX: usize = 256 * 1024 * 1024;
/// What each connection may buffer without asking, in bytes.
pub(super) const ALLOWANCE_BYTES: usize = 32 * 1024;
/// How many bytes of values all answers may hold together, beyond their allowances.
const ANSWERS_BYTES_MAX: usize = 320 * 1024 * 1024;
/// One org's part of the room for answers. It leaves room for the largest answer to another.
const ORG_ANSWERS_BYTES_MAX: usize = 256 * 1024 * 1024;
/// What each answer may hold without asking, in bytes.
pub(super) const ANSWER_ALLOWANCE_BYTES: usize = 256 * 1024;
/// Room is taken in steps of this, so that it is seldom asked for.
const STEP_BYTES: usize = 16 * 1024;

/// How often an answer that waits for room looks for it.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// The room of one node.
#[derive(Debug)]
pub(super) struct BufferRoom {
    taken: AtomicUsize,
    max: usize,
    allowance: usize,
    /// What takes it up, for refusals.
    what: &'static str,
    /// The parts that orgs have some of.
    parts: Mutex<HashMap<Org, Weak<Self>>>,
}

impl BufferRoom {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Self::of(max, ALLOWANCE_BYTES, "the requests on their way in")
    }

    pub(super) fn for_answers() -> Arc<Self> {
        Self::of(ANSWERS_BYTES_MAX, ANSWER_ALLOWANCE_BYTES, "the large answers that wait for their clients")
    }

    fn of(max: usize, allowance: usize, what: &'static str) -> Arc<Self> {
        Arc::new(Self { taken: AtomicUsize::new(0), max, allowance, what, parts: Mutex::default() })
    }

    /// A share of nothing, to be resized.
    pub(super) fn share(self: &Arc<Self>) -> Share {
        Share { room: Arc::clone(self), taken: 0, org: None, part: None }
    }

    /// An empty share for an answer to a client of `org`.
    pub(super) fn share_for(self: &Arc<Self>, org: &Org) -> Share {
        Share { room: Arc::clone(self), taken: 0, org: Some(org.clone()), part: None }
    }

    fn part_of(&self, org: Org) -> Arc<Self> {
        let mut parts = self.parts.lock();
        parts.get(&org).and_then(Weak::upgrade).unwrap_or_else(|| {
            let part = Self::of(ORG_ANSWERS_BYTES_MAX, 0, "the large answers that wait for this org's clients");
            parts.retain(|_, part| part.strong_count() > 0);
            parts.insert(org, Arc::downgrade(&part));
            part
        })
    }

    fn take(&self, bytes: usize) -> Result<(), ApiError> {
        let Self { max, what, .. } = *self;
        let take = |taken: usize| taken.checked_add(bytes).filter(|taken| *taken <= max);
        let taken = self.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take);
        taken
            .map(drop)
            .map_err(|_| ApiError::Busy(format!("{what} take up all of the {max} bytes that they may; try again")))
    }

    fn give_back(&self, bytes: usize) {
        self.taken.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// What one connection has taken. Dropping it gives it back.
#[derive(Debug)]
pub(super) struct Share {
    room: Arc<BufferRoom>,
    taken: usize,
    /// Whose it is, until it takes something. From then on it counts in that org's `part` too.
    org: Option<Org>,
    part: Option<Arc<BufferRoom>>,
}

impl Share {
    pub(super) fn taken(&self) -> usize {
        self.taken
    }

    /// Makes this the share of `bytes`. An error leaves it as it was.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<(), ApiError> {
        let wanted = bytes.saturating_sub(self.room.allowance).next_multiple_of(STEP_BYTES);
        if wanted <= self.taken {
            self.give_back(self.taken - wanted);
        } else {
            let more = wanted - self.taken;
            if let Some(org) = self.org.take() {
                self.part = Some(self.room.part_of(org));
            }
            self.part.iter().try_for_each(|part| part.take(more))?;
            self.room.take(more).inspect_err(|_| self.part.iter().for_each(|part| part.give_back(more)))?;
        }
        self.taken = wanted;
        Ok(())
    }

    /// Resizes the share, and waits for room until the deadline.
    pub(super) async fn resize_by(&mut self, bytes: usize, deadline: &Deadline) -> Result<(), ApiError> {
        loop {
            match self.resize(bytes) {
                Err(_) if !deadline.left().is_zero() => tokio::time::sleep(LOOK_EVERY).await,
                resized => return resized,
            }
        }
    }

    /// Wraps `bytes` so that they keep this share until the last of them is sent.
    pub(super) fn kept_by(self, bytes: Bytes) -> Bytes {
        if self.taken == 0 { bytes } else { keeping(bytes, self) }
    }

    fn give_back(&self, bytes: usize) {
        self.part.iter().chain([&self.room]).for_each(|room| room.give_back(bytes));
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.give_back(self.taken);
    }
}

/// Wraps `bytes` so that `share` lives until the last of them is sent.
pub(super) fn keeping(bytes: impl AsRef<[u8]> + Send + 'static, share: impl Send + 'static) -> Bytes {
    struct Keeping<B, S>(B, S);

    impl<B: AsRef<[u8]>, S> AsRef<[u8]> for Keeping<B, S> {
        fn as_ref(&self) -> &[u8] {
            self.0.as_ref()
        }
    }

    Bytes::from_owner(Keeping(bytes, share))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_never_exceed_the_room_and_are_given_back() {
        let room = BufferRoom::new(4 * STEP_BYTES);
        let (mut a, mut b) = (room.share(), room.share());
        assert!(a.resize(ALLOWANCE_BYTES).is_ok() && b.resize(1).is_ok());
        assert_eq!(room.taken.load(Ordering::Relaxed), 0, "allowances are free");
        assert!(a.resize(ALLOWANCE_BYTES + 3 * STEP_BYTES).is_ok());
        assert!(matches!(b.resize(ALLOWANCE_BYTES + STEP_BYTES + 1), Err(ApiError::Busy(_))));
        assert!(b.resize(ALLOWANCE_BYTES + 1).is_ok());
        assert!(a.resize(usize::MAX / 2).is_err() && a.resize(ALLOWANCE_BYTES + 3 * STEP_BYTES).is_ok());
        assert!(a.resize(0).is_ok() && b.resize(ALLOWANCE_BYTES + 4 * STEP_BYTES).is_ok());
        drop((a, b));
        assert_eq!(room.taken.load(Ordering::Relaxed), 0);
    }
}
