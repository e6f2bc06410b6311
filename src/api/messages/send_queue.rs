//! The send queue of pub/sub traffic for one peer: messages and changes of subscriptions, in order.
//!
//! Back-pressure has three stages as the queue grows:
//!
//! 1. A publisher *flushes*. It queues a *mark*, a numbered item that the peer confirms once it has processed everything before it, and
//!    waits for that confirmation.
//! 2. At the queue's limit, messages are dropped. The peer is told so, and disconnects its subscribers.
//! 3. Far beyond the limit, the queue is closed.
//!
//! Each message is preceded by this node's recent *commits*, the versions that it has written, so that the peer can keep the message from
//! overtaking those writes (`causality.rs`).
//!
//! Voters also *forward* messages between their peers. So a voter announces to each how many subscribers the others have (`routes.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::causality::{KeyVersion, RecentCommits};
use super::duplicates::MessageId;
use super::mailbox::Publication;
use super::queue::ByteCountedQueue;
use super::table::Topic;
use crate::telemetry;
use crate::types::{KeyMap, Org};

/// With this many bytes queued, a publisher lets the peer catch up before it continues.
const CONGESTED_BYTES: usize = 1024 * 1024;
/// Sharing never lowers a queue's limit below this, so that publishers pause well before messages are dropped.
const SHARED_LIMIT_BYTES_MIN: usize = 4 * CONGESTED_BYTES;
/// A publisher also pauses once the peer has this many deliveries to make, because all other messages wait behind those.
const CONGESTED_DELIVERIES: usize = 8 * 1024;
/// Changes of subscriptions must not be dropped. So at this multiple of the limit for messages, the stream is closed, and all subscriptions
/// are announced again on the next one.
const CLOSE_AT_LIMIT_MULTIPLE: usize = 4;
/// The approximate size of one batch that is taken from the queue.
const BATCH_BYTES_SOFT_MAX: usize = 128 * 1024;
/// For this many orgs, the queue remembers which commits it has sent to the peer.
const ORGS_MAX: usize = 4_096;
/// A peer that takes longer to confirm a mark is not waited for again until it has confirmed one.
const CONFIRM_WITHIN: Duration = Duration::from_millis(500);
/// In place of the latest confirmed mark, once the queue is closed.
const CLOSED: u64 = u64::MAX;

/// An item of pub/sub traffic between nodes. The traffic is streamed as the answers of one transport call, each a MessagePack list of
/// these.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RelayItem {
    /// The number of the sender's connections that are now subscribed to the topic.
    Subscribers(Topic, u32),
    /// The receiver confirms this once it has processed everything before it.
    Mark(u64),
    /// The answer to the mark of this number.
    Confirmed(u64),
    /// Commits of one org. The receiver's copy must have them before it delivers the org's following messages.
    Commits(Vec<KeyVersion>),
    /// A message, with the id by which its copies are deduplicated.
    Numbered(Publication, MessageId),
    /// The number of subscribers to which the sender, a voter, now forwards the receiver's messages.
    #[serde(rename = "OtherObservers")]
    Forwarded(Topic, u32),
    /// Whether the sender, a voter, lacks the memory to track all topics of its peers. If so, it needs every message.
    Overflow(bool),
    /// The sender has dropped messages for the receiver at this point. A release that cannot decode this calls again.
    Dropped,
}

impl RelayItem {
    pub(super) fn subscribers(topic: &Topic, count: usize) -> Self {
        Self::Subscribers(topic.clone(), u32::try_from(count).unwrap_or(u32::MAX))
    }

    pub(super) fn message(&self) -> Option<&Publication> {
        match self {
            Self::Numbered(message, _) => Some(message),
            _ => None,
        }
    }

    /// The approximate memory that the item takes in the queue, in bytes.
    pub(super) fn weight(&self) -> usize {
        match self {
            Self::Numbered(message, _) => message.weight(),
            Self::Subscribers(topic, _) | Self::Forwarded(topic, _) => size_of::<Self>() + topic.name.len(),
            Self::Mark(_) | Self::Confirmed(_) | Self::Overflow(_) | Self::Dropped => size_of::<Self>(),
            Self::Commits(versions) => versions.iter().map(KeyVersion::weight).sum(),
        }
    }
}

/// The send queue for one peer.
#[derive(Debug)]
pub(super) struct PeerQueue {
    /// The limit on queued bytes, before it is divided among sibling queues.
    bytes_max: usize,
    state: Mutex<PeerQueueState>,
    /// Notified when an item is queued, or the queue is closed.
    pub(super) notifier: Notify,
    /// The latest mark that the peer has confirmed.
    confirmed: watch::Sender<u64>,
    /// The peer did not confirm a mark in time, so flushes do not wait for it.
    is_lagging: AtomicBool,
    commits: Arc<RecentCommits>,
}

/// The part of a `PeerQueue` that is under its lock.
#[derive(Debug, Default)]
struct PeerQueueState {
    queue: ByteCountedQueue<RelayItem>,
    /// The deliveries that the peer must make for the messages since the last confirmation.
    deliveries: usize,
    last_mark: u64,
    /// The number of other send queues that share this one's limit.
    sibling_count: usize,
    /// Something has been queued since the last mark.
    has_items_after_mark: bool,
    /// For each org, the position in `RecentCommits` up to which its commits were sent.
    commit_cursors: KeyMap<Org, u64>,
    /// The number of the last message of this node's own publishers that was dropped, or came before the queue was opened.
    last_dropped: u64,
    /// The last item in the queue is [`RelayItem::Dropped`].
    has_reported_drop: bool,
    is_closed: bool,
}

impl PeerQueue {
    /// `last_number` is that of this node's last message, for which a confirmation on this queue must not vouch.
    pub(super) fn new(bytes_max: usize, commits: Arc<RecentCommits>, last_number: u64) -> Self {
        let state = Mutex::new(PeerQueueState { last_dropped: last_number, ..PeerQueueState::default() });
        let (notifier, confirmed, is_lagging) = Default::default();
        Self { bytes_max, state, notifier, confirmed, is_lagging, commits }
    }

    /// Sets how many other queues share the limit with this one. The queues of all observers share one limit.
    pub(super) fn share_limit_with(&self, others: usize) {
        self.state.lock().sibling_count = others;
    }

    /// With this many bytes queued, further messages are dropped.
    fn byte_limit(&self, state: &PeerQueueState) -> usize {
        let equal_part = self.bytes_max / (1 + state.sibling_count);
        equal_part.max(SHARED_LIMIT_BYTES_MIN).min(self.bytes_max)
    }

    pub(super) fn is_congested(&self) -> bool {
        self.state.lock().queue.bytes() > CONGESTED_BYTES
    }

    pub(super) fn put(&self, item: RelayItem) {
        self.put_into(&mut self.state.lock(), item);
    }

    /// Queues a message that has `deliveries` subscribers at the peer. Returns true if its publisher should [flush](Self::flush).
    pub(super) fn put_message(&self, message: Publication, id: MessageId, deliveries: usize) -> bool {
        let state = &mut *self.state.lock();
        // Under the same lock, or another publisher's message could overtake the commits.
        self.put_commits(state, &message.channel.scope.org);
        self.put_into(state, RelayItem::Numbered(message, id));
        state.deliveries += deliveries;
        state.queue.bytes() > CONGESTED_BYTES || state.deliveries >= CONGESTED_DELIVERIES
    }

    /// Queues the org's commits that the peer has not been sent yet, so that the next message does not overtake those writes.
    fn put_commits(&self, state: &mut PeerQueueState, org: &Org) {
        // Above the limit, the message is about to be dropped.
        if state.queue.backlog_bytes() > self.byte_limit(state) {
            return;
        }
        if state.commit_cursors.len() >= ORGS_MAX && !state.commit_cursors.contains_key(org) {
            state.commit_cursors.clear();
        }
        let cursor = state.commit_cursors.entry(org.clone()).or_default();
        let versions = self.commits.take_since(org, cursor);
        if !versions.is_empty() {
            self.put_into(state, RelayItem::Commits(versions));
        }
    }

    /// Queues an item. Beyond the limit messages are dropped, and far beyond it the queue is closed.
    fn put_into(&self, state: &mut PeerQueueState, item: RelayItem) {
        state.is_closed |= state.queue.backlog_bytes() > CLOSE_AT_LIMIT_MULTIPLE * self.byte_limit(state);
        if let RelayItem::Numbered(_, id) = item
            && state.queue.backlog_bytes() > self.byte_limit(state)
        {
            metrics::counter!(telemetry::PUBLISHED_DROPPED).increment(1);
            if id.is_direct() {
                state.last_dropped = id.number;
            }
            if !state.has_reported_drop {
                self.put_into(state, RelayItem::Dropped);
            }
        } else if !state.is_closed {
            state.has_reported_drop = matches!(item, RelayItem::Dropped);
            state.has_items_after_mark |= !matches!(item, RelayItem::Mark(_) | RelayItem::Confirmed(_));
            state.queue.push(item.weight(), item);
            self.notifier.notify_one();
        }
    }

    pub(super) fn has_dropped_after(&self, number: u64) -> bool {
        self.state.lock().last_dropped > number
    }

    /// The next batch, which may be empty. None once the stream is to end.
    pub(super) fn take(&self) -> Option<Vec<RelayItem>> {
        let mut state = self.state.lock();
        (!state.is_closed).then(|| state.queue.take(BATCH_BYTES_SOFT_MAX))
    }

    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.notifier.notify_one();
        // End all flushes that are still waiting.
        self.confirm(CLOSED);
    }

    /// Queues a mark, and returns its number.
    pub(super) fn put_mark(&self) -> u64 {
        self.put_mark_into(&mut self.state.lock())
    }

    fn put_mark_into(&self, state: &mut PeerQueueState) -> u64 {
        (state.last_mark, state.has_items_after_mark) = (state.last_mark + 1, false);
        self.put_into(state, RelayItem::Mark(state.last_mark));
        state.last_mark
    }

    /// Waits until the peer has confirmed the mark. Returns false if the queue is closed instead.
    pub(super) async fn confirmation(&self, mark: u64) -> bool {
        self.confirmed.subscribe().wait_for(|latest| *latest >= mark).await.is_ok_and(|latest| *latest != CLOSED)
    }

    /// Waits until the peer has confirmed any new mark. Returns false if the queue is closed instead.
    pub(super) async fn probe(&self) -> bool {
        let first_mark = self.put_mark();
        loop {
            match tokio::time::timeout(CONFIRM_WITHIN, self.confirmation(first_mark)).await {
                Ok(is_confirmed) => return is_confirmed,
                // The peer drops its confirmation if it has not taken this node's call yet.
                Err(_) => _ = self.put_mark(),
            }
        }
    }

    /// Waits until the peer has processed everything queued so far, unless the peer is lagging.
    pub(super) async fn flush(&self) {
        let mark = {
            let state = &mut *self.state.lock();
            if state.has_items_after_mark { self.put_mark_into(state) } else { state.last_mark }
        };
        let confirmation = tokio::time::timeout(CONFIRM_WITHIN, self.confirmation(mark));
        if !self.is_lagging.load(Ordering::Relaxed) && confirmation.await.is_err() {
            self.is_lagging.store(true, Ordering::Relaxed);
        }
    }

    /// Records the peer's confirmation of `mark`, which ends the flushes that wait for it.
    pub(super) fn confirm(&self, mark: u64) {
        let mut state = self.state.lock();
        state.deliveries = 0;
        // A late confirmation of an earlier queue's mark says nothing about this one.
        if mark <= state.last_mark || mark == CLOSED {
            self.is_lagging.store(false, Ordering::Relaxed);
            self.confirmed.send_modify(|latest| *latest = mark.max(*latest));
        }
    }
}
