//! The send queue of pub/sub traffic for one peer: messages and changes of subscriptions, in order.
//!
//! A *mark* is a numbered item that the peer confirms once it has processed everything before it.
//!
//! Back-pressure has three stages as the queue grows. First a publisher *flushes*: it queues a mark and waits for the confirmation. At the
//! limit, messages are dropped. Far beyond it the queue is closed. Each message is preceded by the versions that this node has committed
//! lately, so that the peer can keep the message from overtaking those writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::causality::{KeyVersion, RecentCommits};
use super::duplicates::MessageId;
use super::mailbox::Publication;
use super::queue::WeighedQueue;
use super::table::Topic;
use crate::store::Store;
use crate::telemetry;
use crate::types::{KeyMap, Org};

/// With this many bytes queued, a publisher lets the peer catch up before it continues.
const CONGESTED_BYTES: usize = 1024 * 1024;
/// A publisher also pauses once the peer has this many deliveries to make, because all other messages wait behind those.
const CONGESTED_DELIVERIES: usize = 8 * 1024;
/// Changes of subscriptions must not be dropped. So at this multiple of the limit for messages, the stream is closed, and all subscriptions
/// are announced again on the next one.
const CLOSED_TIMES: usize = 4;
/// The approximate size of one batch that is taken from the queue.
const BATCH_BYTES_SOFT_MAX: usize = 128 * 1024;
/// For this many orgs, the queue remembers which commits it has sent to the peer.
const ORGS_MAX: usize = 4_096;
/// A peer that takes longer to confirm a mark is not waited for again until it has confirmed one.
const CONFIRM_WITHIN: Duration = Duration::from_millis(500);

/// An item of pub/sub traffic between nodes. The traffic is streamed as the answers of one transport call, each a MessagePack list of
/// these.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RelayItem {
    /// A message from or for an older node.
    Message(Publication),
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
    OtherObservers(Topic, u32),
    /// Whether there are further topics, which the sender lacks the memory to track.
    Overflow(bool),
}

impl RelayItem {
    pub(super) fn subscribers(topic: &Topic, count: usize) -> Self {
        Self::Subscribers(topic.clone(), u32::try_from(count).unwrap_or(u32::MAX))
    }

    pub(super) fn message(&self) -> Option<&Publication> {
        match self {
            Self::Message(message) | Self::Numbered(message, _) => Some(message),
            _ => None,
        }
    }

    /// The approximate memory that the item takes in the queue, in bytes.
    pub(super) fn weight(&self) -> usize {
        match self {
            Self::Message(message) | Self::Numbered(message, _) => message.weight(),
            Self::Subscribers(topic, _) | Self::OtherObservers(topic, _) => size_of::<Self>() + topic.name.len(),
            Self::Mark(_) | Self::Confirmed(_) | Self::Overflow(_) => size_of::<Self>(),
            Self::Commits(versions) => versions.iter().map(KeyVersion::weight).sum(),
        }
    }
}

/// The send queue for one peer.
#[derive(Debug, Default)]
pub(super) struct PeerQueue {
    /// With this many bytes queued, further messages are dropped.
    bytes_max: usize,
    waiting: Mutex<Items>,
    /// Notified when an item is queued, or the queue is closed.
    pub(super) notifier: Notify,
    /// The latest mark that the peer has confirmed.
    confirmed: watch::Sender<u64>,
    /// The peer did not confirm a mark in time, so flushes do not wait for it.
    is_lagging: AtomicBool,
    /// The source of the commits that precede messages, and of the time. `None` if the peer does not support them.
    commits: Option<(Arc<RecentCommits>, Arc<Store>)>,
}

/// The part of a `PeerQueue` that is under its lock.
#[derive(Debug, Default)]
struct Items {
    queue: WeighedQueue<RelayItem>,
    /// The deliveries that the peer must make for the messages since the last confirmation.
    deliveries: usize,
    /// The number of the latest mark.
    marks: u64,
    /// The number of other send queues that share this one's limit.
    sharing: usize,
    /// Something has been queued since the last mark.
    is_unmarked: bool,
    /// For each org, the commit count when its commits were last sent.
    listed: KeyMap<Org, u64>,
    is_closed: bool,
}

impl PeerQueue {
    pub(super) fn new(bytes_max: usize, commits: Option<(Arc<RecentCommits>, Arc<Store>)>) -> Self {
        Self { bytes_max, commits, ..Self::default() }
    }

    /// Whether the peer speaks the current relay protocol. An older one knows only plain messages, its sender's own subscribers, and marks.
    pub(super) fn is_current(&self) -> bool {
        self.commits.is_some()
    }

    /// Sets how many other queues share the limit with this one. The queues of all observers share one limit.
    pub(super) fn share_with(&self, others: usize) {
        self.waiting.lock().sharing = others;
    }

    /// This queue's share of the limit. Publishers pause well before it is reached.
    fn share(&self, waiting: &Items) -> usize {
        (self.bytes_max / (1 + waiting.sharing)).max(self.bytes_max.min(4 * CONGESTED_BYTES))
    }

    pub(super) fn is_congested(&self) -> bool {
        self.waiting.lock().queue.bytes() > CONGESTED_BYTES
    }

    pub(super) fn put(&self, item: RelayItem) {
        self.put_into(&mut self.waiting.lock(), item);
    }

    /// Queues a message that has `deliveries` subscribers at the peer. Returns true if its publisher should [flush](Self::flush).
    pub(super) fn put_message(&self, message: Publication, id: MessageId, deliveries: usize) -> bool {
        let waiting = &mut *self.waiting.lock();
        // Under the same lock, or another publisher's message could overtake the commits.
        self.put_commits(waiting, &message.channel.scope.org);
        self.put_into(
            waiting,
            if self.is_current() { RelayItem::Numbered(message, id) } else { RelayItem::Message(message) },
        );
        waiting.deliveries += deliveries;
        waiting.queue.bytes() > CONGESTED_BYTES || waiting.deliveries >= CONGESTED_DELIVERIES
    }

    /// Queues the org's commits that the peer has not been sent yet, so that the next message does not overtake those writes.
    fn put_commits(&self, waiting: &mut Items, org: &Org) {
        let Some((recent, store)) = self.commits.as_ref().filter(|_| waiting.queue.bytes() <= self.share(waiting))
        else {
            return;
        };
        if waiting.listed.len() >= ORGS_MAX && !waiting.listed.contains_key(org) {
            waiting.listed.clear();
        }
        let versions = recent.list(org, waiting.listed.entry(org.clone()).or_default(), store.time());
        if !versions.is_empty() {
            self.put_into(waiting, RelayItem::Commits(versions));
        }
    }

    /// Queues an item. Beyond the limit messages are dropped, and far beyond it the queue is closed.
    fn put_into(&self, waiting: &mut Items, item: RelayItem) {
        waiting.is_closed |= waiting.queue.bytes() > CLOSED_TIMES * self.share(waiting);
        if item.message().is_some() && waiting.queue.bytes() > self.share(waiting) {
            metrics::counter!(telemetry::PUBLISHED_DROPPED).increment(1);
        } else if !waiting.is_closed {
            waiting.is_unmarked |= !matches!(item, RelayItem::Mark(_) | RelayItem::Confirmed(_));
            waiting.queue.push(item.weight(), item);
            self.notifier.notify_one();
        }
    }

    /// The next batch, which may be empty. None once the stream is to end.
    pub(super) fn take(&self) -> Option<Vec<RelayItem>> {
        let mut waiting = self.waiting.lock();
        (!waiting.is_closed).then(|| waiting.queue.take(BATCH_BYTES_SOFT_MAX))
    }

    pub(super) fn close(&self) {
        self.waiting.lock().is_closed = true;
        self.notifier.notify_one();
        // End all flushes that are still waiting.
        self.confirm(u64::MAX);
    }

    /// Waits until the peer has processed everything queued so far, unless the peer is lagging.
    pub(super) async fn flush(&self) {
        let mark = {
            let waiting = &mut *self.waiting.lock();
            if std::mem::take(&mut waiting.is_unmarked) {
                waiting.marks += 1;
                self.put_into(waiting, RelayItem::Mark(waiting.marks));
            }
            waiting.marks
        };
        let mut confirmed = self.confirmed.subscribe();
        let confirmed = tokio::time::timeout(CONFIRM_WITHIN, confirmed.wait_for(|confirmed| *confirmed >= mark));
        if !self.is_lagging.load(Ordering::Relaxed) && confirmed.await.is_err() {
            self.is_lagging.store(true, Ordering::Relaxed);
        }
    }

    /// Records the peer's confirmation of `mark`, which ends the flushes that wait for it.
    pub(super) fn confirm(&self, mark: u64) {
        self.waiting.lock().deliveries = 0;
        self.is_lagging.store(false, Ordering::Relaxed);
        self.confirmed.send_replace(mark);
    }
}
