//! The queue of messages for one peer, which are passed to the transport in batches.
//!
//! Queued messages normally leave as soon as the driver has handled its inputs. There are three exceptions:
//!
//! - *Delayed*: no client waits for any of them, so they wait a few milliseconds to share a batch. That applies to commits (notices
//!   that a record is chosen), and to requests for a lagging replica.
//! - *Paced*: the peer is an observer, and all of them are *announcements*: reports of chosen records on which it did not vote.
//!   They leave on the timer of `announcements.rs`.
//! - *Blocked*: the transport refused the last batch. Nothing is sent until the next slow tick. Commits and chosen bundles are kept,
//!   within bounds, because they are sent only once. The rest is dropped, and rounds retry.
//!
//! A *patch* is a message in delta-compressed form. Votes and requests for votes are valid only in one epoch.
//!
//! Observers are not connected to each other, so an observer asks a voter to *relay* its announcements to the others. Those messages wait
//! in a second list, `for_relay`, which leaves as a batch of its own after the next ordinary one.

use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Histogram};

use crate::replication::patch::{PatchLink, PatchedMessage};
use crate::replication::peer_protocol::{BatchHeader, PeerBatch, PeerMessage};
use crate::replication::quorum::calls::PeerCaller;
use crate::replication::quorum::chunked::{CHUNKED_BYTES_MIN, ChunkSender};
use crate::replication::register::{Body, BundleMessage, Message};
use crate::replication::wire;
use crate::telemetry;
use crate::transport::Transport;
use crate::types::NodeId;

/// Bytes of keys and values after which a batch is closed and another begun.
const BATCH_BYTES: usize = 1 << 20;
/// Observers divide `BATCH_BYTES` among them, but into no more than this many shares.
const BATCH_SHARES_MAX: usize = 32;
/// Added per message when a batch's size is estimated. A message's own estimate leaves out the record's lineage, and about every second
/// message has one.
const LINEAGE_BYTES: usize = 80;
/// After a flush, the queue keeps its allocation for this many messages.
const REUSED_CAPACITY_MAX: usize = 256;

/// The most commits that are kept for a blocked peer.
const KEPT_COMMITS_MAX: usize = wire::BATCH_MESSAGES_MAX / 2;
/// The most bytes of chosen bundles that are kept for a blocked peer. They leave in one batch, which has to fit into a message.
const KEPT_BUNDLES_BYTES_MAX: usize = 2 * CHUNKED_BYTES_MIN;

/// The bounds on the messages that wait to be relayed. Further ones are dropped.
const FOR_RELAY_BYTES_MAX: usize = CHUNKED_BYTES_MIN;
const FOR_RELAY_MESSAGES_MAX: usize = KEPT_COMMITS_MAX;

/// How long delayed messages wait for others to share their batch, which costs more than its contents.
const SHORT_DELAY: Duration = Duration::from_millis(2);
/// If this many messages gather for a lagging replica within `SHORT_DELAY`, more are likely to follow, and they wait for `LONG_DELAY`.
const LONG_DELAY_MESSAGES_MIN: usize = 4;
const LONG_DELAY: Duration = Duration::from_millis(6);

/// The announcements that the peer is to relay to other observers.
#[derive(Debug, Default)]
pub(super) struct ForRelay {
    pub(super) messages: Vec<Message>,
    pub(super) bundles: Vec<BundleMessage>,
    bytes: usize,
}

impl ForRelay {
    fn len(&self) -> usize {
        self.messages.len() + self.bundles.len()
    }
}

#[derive(Debug)]
pub(super) struct BatchQueue {
    peer: NodeId,
    is_for_observer: bool,
    /// The number of queues that share the limits above: 1 for a voter's, and the number of observers for an observer's.
    shares: usize,

    /// The queued messages about single keys.
    messages: Vec<Message>,
    /// The queued messages about multi-key transactions.
    bundles: Vec<PeerMessage>,
    /// How many of the messages in those two lists are announcements. `announcements.rs` counts each one that it pushes.
    pub(super) announcements: usize,
    /// The estimated size of the next batch.
    queued_bytes: usize,
    for_relay: ForRelay,
    /// The IDs of updates that were to be forwarded to the peer, as their key's home, but were dropped before they left this node.
    dropped_forwards: Vec<u64>,

    /// The peer's votes arrive too late to count, so requests to it are delayed. See [`lagging`](super::lagging).
    pub(super) is_lagging: bool,
    /// The batches of votes that the peer has sent since it became lagging.
    pub(super) late_batches: u32,
    /// The next batch is not delayed. `outgoing.rs` sets this if blocked clients on other nodes may be waiting for a write.
    pub(super) is_urgent: bool,
    delayed_since: Option<Duration>,
    is_blocked: bool,

    /// The state of delta compression on this connection. It writes the prefix that precedes a batch, so it also keeps the two *reports*
    /// that travel there: that patches could not be expanded, and that commits for the peer were dropped.
    pub(super) patches: PatchLink,
    /// Sends very large messages. It lives from the first one until the connection ends.
    chunk_sender: Option<ChunkSender>,

    messages_per_batch: Histogram,
    pub(super) dropped: Counter,
    patches_sent: Counter,
    /// Counts the patches that the peer could not expand, and that were sent again in full.
    pub(super) patches_resent: Counter,
}

impl BatchQueue {
    pub(super) fn new(peer: NodeId) -> Self {
        Self {
            peer,
            is_for_observer: false,
            shares: 1,
            messages: Vec::new(),
            bundles: Vec::new(),
            announcements: 0,
            queued_bytes: 0,
            for_relay: ForRelay::default(),
            dropped_forwards: Vec::new(),
            is_lagging: false,
            late_batches: 0,
            is_urgent: false,
            delayed_since: None,
            is_blocked: false,
            patches: PatchLink::default(),
            chunk_sender: None,
            messages_per_batch: metrics::histogram!(telemetry::PEER_BATCH),
            dropped: Counter::noop(),
            patches_sent: metrics::counter!(telemetry::PATCHES_SENT),
            patches_resent: metrics::counter!(telemetry::PATCHES_LACKED),
        }
    }

    /// Records whether the peer is an observer. The queues of all `observers` together get the capacity of one voter's.
    pub(super) fn set_role(&mut self, is_observer: bool, observers: usize) {
        self.is_for_observer = is_observer;
        self.shares = if is_observer { observers } else { 1 };
    }

    /// Drops all that is queued, because the connection has ended.
    pub(super) fn clear(&mut self) {
        self.dropped_forwards.extend(self.messages.iter().filter_map(forward_id));
        self.messages.clear();
        self.bundles.clear();
        self.announcements = 0;
        self.queued_bytes = 0;
        self.for_relay = ForRelay::default();
        self.patches = PatchLink::default();
        self.chunk_sender = None;
        self.delayed_since = None;
        self.is_blocked = false;
    }

    /// Drops the next batch if it has only such messages, which must have no patches.
    pub(super) fn clear_if_all(&mut self, is_obsolete: impl Fn(&Message) -> bool) {
        if self.bundles.is_empty() && self.for_relay.len() == 0 && self.messages.iter().all(is_obsolete) {
            self.messages.clear();
            (self.queued_bytes, self.delayed_since) = (0, None);
        }
    }

    /// Drops a message instead of queueing it. If it forwards an update, `take_dropped_forwards` reports that.
    pub(super) fn discard(&mut self, message: &Message) {
        self.dropped_forwards.extend(forward_id(message));
    }

    /// Puts a message into the next batch; a full batch leaves at once. `patched` is its delta-compressed form, if it has one.
    pub(super) fn push(
        &mut self,
        message: Message,
        patched: Option<&Arc<PatchedMessage>>,
        header: BatchHeader,
        transport: &dyn Transport,
    ) {
        let message = if self.is_blocked { without_record(message) } else { message };
        // A blocked queue takes only commits, and only up to a limit.
        if self.is_blocked && (!is_commit(&message) || self.messages.len() >= self.kept_max()) {
            if is_commit(&message) {
                self.report_missed_commits();
            }
            self.discard(&message);
            return self.dropped.increment(1);
        }
        self.queued_bytes += message.estimated_bytes();
        let index_in_batch = self.messages.len();
        self.patches.offer(index_in_batch, patched);
        self.messages.push(message);
        if self.queued_bytes >= self.batch_bytes_max() || self.messages.len() >= wire::BATCH_MESSAGES_MAX {
            self.flush(header, transport);
        }
    }

    /// Puts a message about several keys into the next batch.
    pub(super) fn push_bundle(
        &mut self,
        message: PeerMessage,
        patched: Option<&Arc<PatchedMessage>>,
        header: BatchHeader,
        transport: &dyn Transport,
    ) {
        let bytes = message.weight();
        let was_full =
            self.bundles.len() >= self.kept_max() || self.queued_bytes >= KEPT_BUNDLES_BYTES_MAX / self.shares;
        if was_full {
            // This either empties the queue, or leaves it blocked.
            self.flush(header, transport);
        }
        // A blocked queue takes no votes or vote requests, and chosen bundles only if it was not full.
        let is_part_of_vote = message.requires_same_epoch();
        if self.is_blocked && (is_part_of_vote || was_full) {
            if !is_part_of_vote {
                self.report_missed_commits();
            }
            return self.dropped.increment(1);
        }
        self.queued_bytes += bytes;
        let index_in_batch = self.bundles.len();
        self.patches.offer(index_in_batch, patched);
        self.bundles.push(message);
        if self.queued_bytes >= self.batch_bytes_max() {
            self.flush(header, transport);
        }
    }

    /// Sends a message that is too large for a batch.
    pub(super) fn send_in_chunks(&mut self, message: PeerMessage, header: BatchHeader, caller: &PeerCaller) {
        let start = || ChunkSender::start(self.peer.clone(), caller.clone());
        self.chunk_sender.get_or_insert_with(start).send(PeerBatch::new(header, [message]));
    }

    /// The size at which a batch is sent at once. It is smaller for observers: the transport buffers at least one batch per peer, whatever
    /// its size, so memory would otherwise grow with the number of observers.
    fn batch_bytes_max(&self) -> usize {
        BATCH_BYTES / self.shares.min(BATCH_SHARES_MAX)
    }

    /// How many commits, and how many bundles, are kept while the queue is blocked.
    fn kept_max(&self) -> usize {
        KEPT_COMMITS_MAX / self.shares
    }

    /// Notifies an observer, with its next batch, that it has missed commits and has to compare rows. A replica needs no such report: it
    /// has voted for the records, and learns their outcome by itself.
    pub(super) fn report_missed_commits(&mut self) {
        if self.is_for_observer {
            self.patches.require_row_comparison();
        }
    }

    /// Makes room for an announcement of this size that the peer is to relay, unless too many wait. They are sent after the next batch.
    pub(super) fn room_for_relay(&mut self, bytes: usize) -> Option<&mut ForRelay> {
        if self.for_relay.bytes >= FOR_RELAY_BYTES_MAX || self.for_relay.len() >= FOR_RELAY_MESSAGES_MAX {
            self.dropped.increment(1);
            return None;
        }
        self.for_relay.bytes += bytes;
        self.queued_bytes += bytes;
        Some(&mut self.for_relay)
    }

    fn flush_for_relay(&mut self, header: BatchHeader, transport: &dyn Transport) {
        let relay = PeerMessage::Relay(self.for_relay.messages.clone(), self.for_relay.bundles.clone());
        let encoded = PeerBatch::new(header, [relay]).encode(Vec::new());
        // If the send fails, they are sent after the next batch.
        if encoded.is_ok_and(|bytes| transport.send(&self.peer, bytes).is_ok()) {
            self.for_relay = ForRelay::default();
        }
    }

    /// Whether this is an observer's queue that holds announcements, and nothing else.
    pub(super) fn is_paced(&self) -> bool {
        let queued = self.messages.len() + self.bundles.len();
        self.is_for_observer && !self.is_blocked && queued > 0 && queued <= self.announcements
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.bundles.is_empty()
    }

    /// When the next `flush_due` has to follow, if messages are delayed.
    pub(super) fn delayed_until(&self) -> Option<Duration> {
        let expects_more = self.is_lagging && self.messages.len() >= LONG_DELAY_MESSAGES_MIN;
        let delay = if expects_more { LONG_DELAY } else { SHORT_DELAY };
        self.delayed_since.filter(|_| !self.is_blocked).map(|since| since + delay)
    }

    /// Drops the queued votes and vote requests when the epoch changes, since they are valid only in the old one.
    pub(super) fn drop_votes(&mut self) {
        self.patches.on_new_epoch();
        self.bundles.retain(|message| !message.requires_same_epoch());
        self.messages.retain(|message| !message.body.requires_same_epoch());
    }

    pub(super) fn take_dropped_forwards(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.dropped_forwards)
    }

    /// Lets the next flush try the transport again.
    pub(super) fn unblock(&mut self) {
        self.is_blocked = false;
    }

    /// Sends the queued messages, unless they are paced or delayed.
    pub(super) fn flush_due(&mut self, now: Duration, header: BatchHeader, transport: &dyn Transport) {
        if self.is_paced() {
            return;
        }
        let may_wait = |message: &Message| match message.body {
            Body::Read { .. } | Body::Prepare { .. } | Body::Accept { .. } => self.is_lagging,
            _ => is_commit(message),
        };
        // Bundles are never delayed, nor is a report of patches that failed or of commits that were dropped.
        let is_urgent =
            std::mem::take(&mut self.is_urgent) || !self.bundles.is_empty() || self.patches.has_pending_report();
        if !self.messages.is_empty() && !is_urgent && self.messages.iter().rev().all(may_wait) {
            self.delayed_since.get_or_insert(now);
            if self.delayed_until().is_some_and(|until| now < until) {
                return;
            }
        }
        self.flush(header, transport);
    }

    /// Sends the queued messages now, as one batch, unless the queue is blocked. If the send fails, it becomes blocked.
    pub(super) fn flush(&mut self, header: BatchHeader, transport: &dyn Transport) {
        if (self.is_empty() && !self.patches.has_pending_report()) || self.is_blocked {
            return;
        }
        let messages = std::mem::take(&mut self.messages);
        let estimated_bytes = self.queued_bytes + (messages.len() + 1) * LINEAGE_BYTES;
        let mut batch = PeerBatch { header, messages, others: std::mem::take(&mut self.bundles) };
        (self.queued_bytes, self.delayed_since, self.announcements) = (0, None, 0);
        if let Err(reason) = self.send(&mut batch, estimated_bytes, transport) {
            return self.block(batch, &reason);
        }
        // Reuse the allocation.
        self.messages = batch.messages;
        self.messages.clear();
        self.messages.shrink_to(REUSED_CAPACITY_MAX);
        if self.for_relay.len() > 0 {
            self.flush_for_relay(header, transport);
        }
    }

    fn send(&mut self, batch: &mut PeerBatch, estimated_bytes: usize, transport: &dyn Transport) -> Result<(), String> {
        let (encoded, patch_count) = self.patches.encode(batch, estimated_bytes).map_err(|error| error.to_string())?;
        transport.send_sharing(&self.peer, encoded, self.shares).map_err(|error| error.to_string())?;
        self.patches.on_sent();
        self.patches_sent.increment(patch_count as u64);
        self.messages_per_batch.record(batch.messages.len() as f64);
        Ok(())
    }

    /// Blocks the queue after a failed send, and puts the commits and chosen bundles of the `unsent` batch back into it.
    fn block(&mut self, unsent: PeerBatch, reason: &str) {
        self.dropped_forwards.extend(unsent.messages.iter().filter_map(forward_id));
        let unsent_count = unsent.messages.len();
        self.messages = unsent.messages.into_iter().map(without_record).filter(is_commit).collect();
        if self.messages.len() > self.kept_max() {
            self.report_missed_commits();
            self.messages.truncate(self.kept_max());
        }
        let dropped = unsent_count - self.messages.len();
        self.dropped.increment(dropped as u64);
        tracing::debug!(peer = %self.peer, dropped, reason, "messages dropped");
        self.bundles = unsent.others;
        self.bundles.retain(|message| !message.requires_same_epoch());
        self.queued_bytes = self.bundles.iter().map(PeerMessage::weight).sum();
        self.is_blocked = true;
    }
}

/// The ID of the update that this message forwards to its home, if it is such a message.
fn forward_id(message: &Message) -> Option<u64> {
    match message.body {
        Body::Propose { id, .. } => Some(id),
        _ => None,
    }
}

/// Reduces a chosen record to a commit of its ballot. The peer pulls the record if it lacks it.
fn without_record(message: Message) -> Message {
    match message.body {
        Body::Chosen { record } => Message { address: message.address, body: Body::Commit { ballot: record.ballot } },
        _ => message,
    }
}

fn is_commit(message: &Message) -> bool {
    matches!(message.body, Body::Commit { .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::register::{Address, Bundle, BundleBody, BundleMessage, Lineage, Record};
    use crate::store::update::Op;
    use crate::transport::Handshake;
    use crate::transport::memory::Network;
    use crate::types::{Ballot, Key, ShardId};

    /// A handshake that sends nothing and accepts every peer.
    struct AcceptAll;

    impl Handshake for AcceptAll {
        fn hello(&self, _: &NodeId) -> bytes::Bytes {
            bytes::Bytes::new()
        }

        fn check(&self, _: &NodeId, _: &[u8]) -> Result<(), String> {
            Ok(())
        }
    }

    const HEADER: BatchHeader = BatchHeader { epoch: 1, wall: 0, correction: 0 };

    fn message(body: Body) -> Message {
        let address = Address { shard: ShardId::parse("", "default").unwrap(), key: Key::parse("k").unwrap() };
        Message { address, body }
    }

    /// A queue, and a transport on which every send to its peer fails.
    fn queue_and_failing_transport() -> (BatchQueue, Arc<dyn Transport>) {
        let (transport, _inbox) = Network::new().join(NodeId::parse("a").unwrap(), Arc::new(AcceptAll));
        (BatchQueue::new(NodeId::parse("b").unwrap()), transport)
    }

    /// After a failed send, commits stay queued and other messages are dropped. Without the commits, the peer would keep stale rows.
    #[tokio::test]
    async fn a_commit_that_could_not_be_sent_is_kept() {
        let (mut queue, transport) = queue_and_failing_transport();
        let push = |queue: &mut BatchQueue, body| queue.push(message(body), None, HEADER, &*transport);
        push(&mut queue, Body::Read { round: Ballot(1), holds: None });
        push(&mut queue, Body::Commit { ballot: Ballot(1) });
        queue.flush(HEADER, &*transport);
        push(&mut queue, Body::Read { round: Ballot(2), holds: None });
        push(&mut queue, Body::Commit { ballot: Ballot(2) });
        let kept: Vec<_> = queue.messages.iter().map(|message| message.body.clone()).collect();
        assert_eq!(kept, [Body::Commit { ballot: Ballot(1) }, Body::Commit { ballot: Ballot(2) }]);
        // A disconnect may drop the commits, because the nodes compare rows when they reconnect.
        queue.clear();
        assert!(queue.messages.is_empty(), "a disconnect empties the queue");
    }

    /// The chosen bundles kept for a slow peer must fit into one message. Otherwise no batch could be sent to it, not even votes.
    #[tokio::test]
    async fn what_is_kept_for_a_slow_peer_fits_into_a_message() {
        let (mut queue, transport) = queue_and_failing_transport();
        let Address { shard, key } = message(Body::Commit { ballot: Ballot(1) }).address;
        let (ballot, op) = (Ballot(1), Op::Put(vec![0; 4 << 20].into()));
        let records = vec![(key, Record { ballot, upd: ballot, op, lineage: Lineage::default() })];
        let body = BundleBody::Chosen(Bundle { shard: shard.clone(), id: ballot, ballot, records });
        for _ in 0..20 {
            let message = PeerMessage::Bundle(BundleMessage { shard: shard.clone(), body: body.clone() });
            queue.push_bundle(message, None, HEADER, &*transport);
            queue.unblock();
        }
        let kept: usize = queue.bundles.iter().map(PeerMessage::weight).sum();
        assert!(
            (1..crate::transport::MESSAGE_BYTES_MAX / 2).contains(&kept),
            "the kept bundles must fit into a message, but have {kept} bytes"
        );
    }

    #[tokio::test]
    async fn only_requests_to_a_lagging_peer_are_delayed() {
        // Each case: whether the peer lags, how many Prepares are queued, and after how many milliseconds they leave. The delays are
        // `SHORT_DELAY` and `LONG_DELAY`.
        for (is_lagging, requests, millis) in [(false, 100, 0), (true, 1, 2), (true, 100, 6)] {
            let (mut queue, transport) = queue_and_failing_transport();
            queue.is_lagging = is_lagging;
            let request = message(Body::Prepare { ballot: Ballot(1), holds: None });
            (0..requests).for_each(|_| queue.push(request.clone(), None, HEADER, &*transport));
            let sent_at_ms = (0..10).find(|at| {
                queue.flush_due(Duration::from_millis(*at), HEADER, &*transport);
                queue.messages.is_empty()
            });
            assert_eq!(sent_at_ms, Some(millis));
        }
    }

    #[tokio::test]
    async fn a_commit_is_delayed_until_another_message_or_a_short_timeout() {
        let (mut queue, transport) = queue_and_failing_transport();
        // Queues `body`, if any, and flushes at `millis`. Returns whether a batch was sent, and whether one is delayed.
        let mut push_and_flush = |body: Option<&Body>, millis| {
            body.into_iter().for_each(|body| queue.push(message(body.clone()), None, HEADER, &*transport));
            queue.flush_due(Duration::from_millis(millis), HEADER, &*transport);
            let is_delayed = queue.delayed_until().is_some();
            // Every send fails, so a blocked queue shows that one was attempted.
            let was_sent = std::mem::take(&mut queue.is_blocked);
            if was_sent {
                queue.messages.clear();
            }
            (was_sent, is_delayed)
        };
        let (commit, read) = (Body::Commit { ballot: Ballot(1) }, Body::Read { round: Ballot(2), holds: None });
        assert_eq!(push_and_flush(None, 1_000), (false, false));
        assert_eq!(push_and_flush(Some(&commit), 1_000), (false, true));
        assert_eq!(push_and_flush(Some(&read), 1_001), (true, false), "they leave together");
        assert_eq!(push_and_flush(Some(&commit), 1_001), (false, true));
        assert_eq!(push_and_flush(Some(&commit), 1_002), (false, true));
        assert_eq!(push_and_flush(None, 1_003), (true, false));
    }
}
