//! The state that this node keeps for each other member: its connection, how far rows are compared, its clock skew, and
//! the queue of messages for it, which are passed to the transport in batches.
//!
//! Queued messages normally leave as soon as the driver has handled its inputs. The exceptions are:
//!
//! - *Held*: no client waits for any of them, so they wait a few milliseconds to share a batch. That applies to commits (notices
//!   that a record is chosen), and to vote requests for a lagging replica. An *urgent* peer's next batch is not held.
//! - *Paced*: the peer is an observer and all of them are announcements, which leave on the timer of `announcements.rs`.
//! - *Blocked*: the transport refused the last batch. Nothing is sent until the next slow tick (the driver's 100 ms timer).
//!   Commits and chosen bundles are kept, within bounds, because they are sent only once. The rest is dropped: rounds retry.
//!
//! An *announcement* reports a chosen record to a node that holds a copy of the shard but did not vote. A *patch* is a message in
//! delta-compressed form. A message's `weight()` is its estimated size in bytes.

use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};
use tokio::task::AbortHandle;

use crate::clock::Now;
use crate::replication::patch::{AnyMessage, PatchLink, PatchedMessage};
use crate::replication::quorum::chunked::{CHUNKED_BYTES_MIN, ChunkSender};
use crate::replication::quorum::handshake::NodeHandshake;
use crate::replication::register::{Body, BundleMessage, Message};
use crate::replication::repair::Doubt;
use crate::replication::wire::{self, Batch};
use crate::telemetry;
use crate::transport::Transport;
use crate::types::{Ballot, NodeId, StorageId};

/// Bytes of keys and values after which a batch is closed and another begun.
const BATCH_BYTES: usize = 1 << 20;
/// Added per message when a batch's size is estimated. `weight()` leaves out a record's lineage, and about every second message has one.
const LINEAGE_BYTES: usize = 80;
/// After a flush, the queue keeps capacity for this many messages.
const KEPT_MESSAGES_MAX: usize = 256;

/// The most commits that are kept for a blocked peer.
const UNSENT_COMMITS_MAX: usize = wire::BATCH_MESSAGES_MAX / 2;

/// The most bytes of chosen bundles that are kept for a blocked peer. They leave in one batch, which has to fit into a message.
const UNSENT_BUNDLES_BYTES_MAX: usize = 2 * CHUNKED_BYTES_MIN;

/// How long a commit waits for other messages to share its batch. No client waits for it, and a batch costs more than its
/// contents.
const COMMITS_HELD_MAX: Duration = Duration::from_millis(2);
/// If this many messages gather for a lagging replica within `COMMITS_HELD_MAX`, more are likely to follow, and the batch waits longer.
const STREAM_MESSAGES_MIN: usize = 4;
/// How long the batch waits in that case.
const STREAM_HELD_MAX: Duration = Duration::from_millis(6);

/// How long a reading of a peer's clock stays valid. The clock may have been set since.
pub(super) const TIME_IS_GOOD_FOR: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct PeerState {
    pub(super) node: NodeId,
    pub(super) link: LinkState,
    pub(super) is_observer: bool,
    /// The number of peers that share one queue's capacity: 1 for a voter, and the number of observers for an observer.
    sharing: usize,
    /// The newest protocol version that the peer speaks.
    pub(super) version: u16,
    /// When the peer connected, by the monotonic clock.
    pub(super) connected_at: Duration,
    /// When this node last relayed a write for the peer.
    pub(super) relayed_at: Option<Duration>,
    pub(super) caught_up: CaughtUp,
    /// In sync: the last comparison found the same rows on both nodes.
    pub(super) in_step: bool,
    /// The peer's last known epoch.
    pub(super) epoch: u64,
    /// Decides when to compare rows again, from how the two nodes' root digests (hashes of all rows) have differed since the last time.
    pub(super) doubt: Doubt,
    /// The ID of the peer's disk. `None` until it has connected.
    pub(super) storage_id: Option<StorageId>,
    /// The peer's highest vote that is not yet in the *peer memory*: this node's record of each peer's disk, which detects a
    /// disk that has lost promises.
    pub(super) voted: Option<Ballot>,
    /// When it last answered a round of this node, by the monotonic clock.
    pub(super) answered: Option<Duration>,
    /// The comparison of rows with it that is under way, or was last.
    pub(super) comparing: Option<AbortHandle>,
    /// How far its clock is ahead of ours, in nanoseconds. Each clock includes its node's `correction`: see `BatchHeader`.
    pub(super) skew: Option<i64>,
    /// How far its system's clock is ahead, without its own correction.
    pub(super) system_skew: Option<i64>,
    /// When the peer last reported its time, by this node's monotonic clock.
    heard_date_at: Duration,
    /// The peer is leaving or silent in the gossip. Nothing is forwarded to it, because it might never process it.
    pub(super) is_leaving: bool,
    /// Until when its disk counts as full.
    pub(super) full_until: Option<Duration>,
    /// Its votes arrive too late to count, so requests to it are held. See [`lagging`](super::lagging).
    pub(super) is_lagging: bool,
    /// The queued single-key messages. It is unrelated to the outbox of local writes.
    outbox: Vec<Message>,
    /// The queued messages about multi-key transactions.
    bundles: Vec<BundleMessage>,
    /// How many of the messages in those two queues are only announcements to a copy.
    pub(super) announcements: usize,
    /// The messages that the peer is to relay to other observers, and their bytes.
    for_relay: (Vec<AnyMessage>, usize),
    /// The state of delta compression on this connection.
    pub(super) patches: PatchLink,
    /// The chunk sender. It lives from the first large message until the connection ends.
    chunk_sender: Option<ChunkSender>,
    /// The IDs of updates that were to be forwarded to the peer, as their key's home, but were dropped before they left this node.
    unsent: Vec<u64>,
    /// Since when the queued messages have been delayed, if they are.
    held_since: Option<Duration>,
    /// The peer's send queue was full. Until the next slow tick, only messages that must not be lost are kept for it.
    is_blocked: bool,
    /// Its next batch is not held back.
    pub(super) is_urgent: bool,
    /// The estimated size of the queued messages, bundles included.
    outbox_bytes: usize,
    batch_messages: Histogram,
    skew_seconds: Gauge,
    dropped: Counter,
    patches_sent: Counter,
    /// Counts the patches that the peer could not expand, and that were sent again in full.
    pub(super) patches_lacked: Counter,
}

/// Whether this node has fetched all that a peer had, since the peer last connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CaughtUp {
    No,
    /// Caught up, but a change of voters may have made this node a replica of more shards since.
    BeforeGain,
    Yes,
}

/// The state of the connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkState {
    /// No connection.
    Down,
    /// Connected, but its votes count only once this node's record of its disk is durable. The number says which save of the
    /// peer memory that is, counted from this process's start.
    Meeting(u64),
    /// Connected, and its votes count.
    Up,
    /// Connected, but the peer's disk has lost promises, so its votes do not count.
    Forgot,
}

impl PeerState {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            link: LinkState::Down,
            is_observer: false,
            sharing: 1,
            version: 0,
            connected_at: Duration::ZERO,
            relayed_at: None,
            announcements: 0,
            for_relay: (Vec::new(), 0),
            caught_up: CaughtUp::No,
            in_step: false,
            doubt: Doubt::default(),
            storage_id: None,
            epoch: 0,
            voted: None,
            answered: None,
            comparing: None,
            skew: None,
            system_skew: None,
            heard_date_at: Duration::ZERO,
            is_leaving: false,
            full_until: None,
            is_lagging: false,
            outbox: Vec::new(),
            bundles: Vec::new(),
            patches: PatchLink::default(),
            chunk_sender: None,
            unsent: Vec::new(),
            held_since: None,
            is_blocked: false,
            is_urgent: false,
            outbox_bytes: 0,
            batch_messages: metrics::histogram!(telemetry::PEER_BATCH),
            skew_seconds: Gauge::noop(),
            dropped: Counter::noop(),
            patches_sent: metrics::counter!(telemetry::PATCHES_SENT),
            patches_lacked: metrics::counter!(telemetry::PATCHES_LACKED),
            node,
        }
    }

    /// Records whether the peer is an observer. The queues of all `observers` together get the capacity of one voter's.
    pub(super) fn set_role(&mut self, is_observer: bool, observers: usize, handshake: &NodeHandshake) {
        (self.is_observer, self.sharing) = (is_observer, if is_observer { observers } else { 1 });
        if !is_observer {
            self.label_metrics(handshake);
        }
    }

    pub(super) fn label_metrics(&mut self, handshake: &NodeHandshake) {
        (self.skew_seconds, self.dropped) = match handshake.metric_label(&self.node) {
            Some(label) => (
                metrics::gauge!(telemetry::CLOCK_SKEW, "peer" => label.clone()),
                metrics::counter!(telemetry::MESSAGES_DROPPED, "peer" => label),
            ),
            None => (Gauge::noop(), metrics::counter!(telemetry::MESSAGES_DROPPED)),
        };
    }

    pub(super) fn is_live(&self) -> bool {
        self.link != LinkState::Down
    }

    /// Whether the peer is connected and its votes count.
    pub(super) fn votes(&self) -> bool {
        self.link == LinkState::Up
    }

    /// Records that the peer's clock is `nanos` ahead of ours, of which `correction` is the peer's own correction to
    /// its system clock.
    pub(super) fn set_skew(&mut self, nanos: i64, correction: i64) {
        self.skew = Some(nanos);
        self.system_skew = Some(nanos.saturating_sub(correction));
        self.skew_seconds.set(Duration::from_nanos(nanos.unsigned_abs()).as_secs_f64() * nanos.signum() as f64);
    }

    /// Records that the peer's clock shows `wall` at this moment. `correction` is as for [`PeerState::set_skew`].
    pub(super) fn hear_date(&mut self, now: Now, wall: i64, correction: i64) {
        self.heard_date_at = now.monotonic;
        self.set_skew(wall.saturating_sub(now.wall), correction);
    }

    /// How far its system's clock is ahead of ours, if it said so lately.
    pub(super) fn system_skew_now(&self, now: Duration) -> Option<i64> {
        self.system_skew.filter(|_| now.saturating_sub(self.heard_date_at) <= TIME_IS_GOOD_FOR)
    }

    /// Handles the end of the connection: drops the queued messages, and what was known of the peer's rows and clock.
    pub(super) fn down(&mut self) {
        self.link = LinkState::Down;
        self.stop_comparing();
        self.not_compared();
        (self.skew, self.system_skew) = (None, None);
        note_unsent(&self.outbox, &mut self.unsent);
        self.outbox.clear();
        self.bundles.clear();
        (self.announcements, self.for_relay) = Default::default();
        self.patches = PatchLink::default();
        self.chunk_sender = None;
        self.held_since = None;
        self.is_blocked = false;
        self.outbox_bytes = 0;
    }

    pub(super) fn is_comparing(&self) -> bool {
        self.comparing.as_ref().is_some_and(|task| !task.is_finished())
    }

    pub(super) fn stop_comparing(&mut self) {
        if let Some(task) = self.comparing.take() {
            task.abort();
        }
    }

    /// Resets the results of comparing rows with the peer.
    pub(super) fn not_compared(&mut self) {
        (self.caught_up, self.in_step, self.doubt) = (CaughtUp::No, false, Doubt::default());
    }

    /// Puts a message into the next batch; a full batch leaves at once. `patched` is its delta-compressed form, if it has one.
    pub(super) fn queue(
        &mut self,
        message: Message,
        patched: Option<&Arc<PatchedMessage>>,
        batch_header: BatchHeader,
        transport: &dyn Transport,
    ) {
        if self.link == LinkState::Down {
            return note_unsent(&[message], &mut self.unsent);
        }
        let message = if self.is_blocked { without_record(message) } else { message };
        // A blocked peer's queue takes only commits, and only up to a limit.
        if self.is_blocked && (!is_sent_once(&message) || self.outbox.len() >= self.unsent_max()) {
            self.note_missed(is_sent_once(&message));
            note_unsent(&[message], &mut self.unsent);
            return self.dropped.increment(1);
        }
        self.outbox_bytes += message.weight();
        self.patches.offer(self.outbox.len(), patched);
        self.outbox.push(message);
        if self.outbox_bytes >= self.batch_bytes() || self.outbox.len() >= wire::BATCH_MESSAGES_MAX {
            self.flush(batch_header, transport);
        }
    }

    /// Puts a message about several keys into the next batch; a large one leaves in chunks.
    pub(super) fn queue_bundle(
        &mut self,
        message: BundleMessage,
        patched: Option<&Arc<PatchedMessage>>,
        batch_header: BatchHeader,
        transport: &Arc<dyn Transport>,
    ) {
        if self.link == LinkState::Down {
            return;
        }
        let bytes = message.weight();
        if bytes >= CHUNKED_BYTES_MIN {
            let chunk_sender =
                self.chunk_sender.get_or_insert_with(|| ChunkSender::start(self.node.clone(), Arc::clone(transport)));
            return chunk_sender.send(Batch { bundles: vec![message], ..batch_header.batch(Vec::new()) });
        }
        let has_capacity =
            self.bundles.len() < self.unsent_max() && self.outbox_bytes < UNSENT_BUNDLES_BYTES_MAX / self.sharing;
        if !has_capacity {
            self.flush(batch_header, &**transport);
        }
        // Votes and vote requests, which are valid only in their epoch, can be dropped: their round retries.
        if self.is_blocked && (message.is_of_epoch() || !has_capacity) {
            self.note_missed(!message.is_of_epoch());
            return self.dropped.increment(1);
        }
        self.outbox_bytes += bytes;
        self.patches.offer(self.bundles.len(), patched);
        self.bundles.push(message);
        if self.outbox_bytes >= self.batch_bytes() {
            self.flush(batch_header, &**transport);
        }
    }

    /// The batch size limit. An empty queue takes a batch of any size, so batches for a fleet of observers are kept
    /// small.
    fn batch_bytes(&self) -> usize {
        BATCH_BYTES / self.sharing.min(32)
    }

    /// How many unsent commits, and how many unsent bundles, are kept for this peer.
    fn unsent_max(&self) -> usize {
        UNSENT_COMMITS_MAX / self.sharing
    }

    /// Records a dropped message; `is_chosen` says that it announced a chosen record. A replica has voted for the record and
    /// learns the outcome by itself, but an observer has to be asked to compare rows.
    pub(super) fn note_missed(&mut self, is_chosen: bool) {
        if is_chosen && self.is_observer {
            self.patches.note_missed();
        }
    }

    /// Queues a message for the peer to relay. It is sent after the next batch.
    pub(super) fn queue_for_relay(&mut self, message: AnyMessage) {
        let (messages, bytes) = &mut self.for_relay;
        if *bytes >= CHUNKED_BYTES_MIN || messages.len() >= UNSENT_COMMITS_MAX {
            return self.dropped.increment(1);
        }
        *bytes += message.weight();
        self.outbox_bytes += message.weight();
        messages.push(message);
    }

    fn flush_for_relay(&mut self, batch_header: BatchHeader, transport: &dyn Transport) {
        let mut relayed = batch_header.batch(Vec::new());
        for message in self.for_relay.0.iter().cloned() {
            match message {
                AnyMessage::OfKey(message) => relayed.messages.push(message),
                AnyMessage::OfBundle(message) => relayed.bundles.push(message),
            }
        }
        // If the send fails, they are sent after the next batch.
        if relayed.encode_for_relay().is_ok_and(|bytes| transport.send(&self.node, bytes).is_ok()) {
            self.for_relay = Default::default();
        }
    }

    /// Whether the peer is an observer whose queue holds only [announcements](super::announcements), at least one.
    pub(super) fn is_paced(&self) -> bool {
        self.is_observer
            && !self.is_blocked
            && (1..=self.announcements).contains(&(self.outbox.len() + self.bundles.len()))
    }

    /// Drops the queued votes and vote requests when the epoch changes, since they are valid only in the old one.
    pub(super) fn forget_votes(&mut self) {
        self.patches.forget_votes();
        self.bundles.retain(|message| !message.is_of_epoch());
        self.outbox.retain(|message| !message.body.is_of_epoch());
    }

    /// Takes the IDs of forwarded updates that were never sent.
    pub(super) fn take_unsent(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.unsent)
    }

    /// Lets the next flush try the peer's send queue again.
    pub(super) fn unblock(&mut self) {
        self.is_blocked = false;
    }

    /// Sends the queued messages. If no client waits for any of them, it first waits briefly for more.
    pub(super) fn flush_due(&mut self, now: Duration, batch_header: BatchHeader, transport: &dyn Transport) {
        if self.is_paced() {
            return;
        }
        let may_wait = |message: &Message| match message.body {
            Body::Prepare { .. } | Body::Accept { .. } => self.is_lagging,
            _ => is_sent_once(message),
        };
        // Bundles are never held, nor is a report of patches that failed or of commits that were dropped.
        let is_urgent = std::mem::take(&mut self.is_urgent) || !self.bundles.is_empty() || self.patches.has_to_tell();
        if !self.outbox.is_empty() && !is_urgent && self.outbox.iter().rev().all(may_wait) {
            let since = *self.held_since.get_or_insert(now);
            let is_stream = self.is_lagging && self.outbox.len() >= STREAM_MESSAGES_MIN;
            if now.saturating_sub(since) < if is_stream { STREAM_HELD_MAX } else { COMMITS_HELD_MAX } {
                return;
            }
        }
        self.flush(batch_header, transport);
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.outbox.is_empty() || !self.bundles.is_empty()
    }

    /// True while something is held back that has to leave soon.
    pub(super) fn holds_back(&self) -> bool {
        self.held_since.is_some() && !self.is_blocked
    }

    /// Sends the queued messages now, as one batch, unless the peer is blocked. If the send fails, the peer becomes blocked.
    pub(super) fn flush(&mut self, batch_header: BatchHeader, transport: &dyn Transport) {
        if (self.outbox.is_empty() && self.bundles.is_empty() && !self.patches.has_to_tell()) || self.is_blocked {
            return;
        }
        let messages = std::mem::take(&mut self.outbox);
        let bytes = self.outbox_bytes + (messages.len() + 1) * LINEAGE_BYTES;
        (self.outbox_bytes, self.held_since, self.announcements) = (0, None, 0);
        let mut batch = Batch { bundles: std::mem::take(&mut self.bundles), ..batch_header.batch(messages) };
        let encoded = self.patches.encode(&batch, bytes).map_err(|malformed| malformed.to_string());
        let send = |(bytes, patches)| {
            transport.send_sharing(&self.node, bytes, self.sharing).map(|()| patches).map_err(|error| error.to_string())
        };
        match encoded.and_then(send) {
            Ok(patches) => {
                self.patches.on_sent();
                self.patches_sent.increment(patches as u64);
                self.batch_messages.record(batch.messages.len() as f64);
                // Reuse the allocation.
                self.outbox = batch.messages;
                self.outbox.clear();
                self.outbox.shrink_to(KEPT_MESSAGES_MAX);
                if !self.for_relay.0.is_empty() {
                    self.flush_for_relay(batch_header, transport);
                }
            }
            Err(reason) => {
                note_unsent(&batch.messages, &mut self.unsent);
                let all = batch.messages.len();
                // Rounds that needed the dropped messages retry on their own timeout. Commits are kept until the queue
                // has space. A peer that gets a commit pulls the record if it lacks it.
                batch.messages = batch.messages.into_iter().map(without_record).filter(is_sent_once).collect();
                self.note_missed(batch.messages.len() > self.unsent_max());
                batch.messages.truncate(self.unsent_max());
                let dropped = all - batch.messages.len();
                self.dropped.increment(dropped as u64);
                tracing::debug!(peer = %self.node, dropped, reason, "messages dropped");
                self.outbox = batch.messages;
                batch.bundles.retain(|message| !message.is_of_epoch());
                self.outbox_bytes = batch.bundles.iter().map(BundleMessage::weight).sum();
                self.bundles = batch.bundles;
                self.is_blocked = true;
            }
        }
    }
}

/// Records which forwarded updates are among messages that are dropped unsent.
fn note_unsent(messages: &[Message], unsent: &mut Vec<u64>) {
    unsent.extend(messages.iter().filter_map(|message| match message.body {
        Body::Propose { id, .. } => Some(id),
        _ => None,
    }));
}

/// Reduces a chosen record to a commit of its ballot. The peer pulls the record if it lacks it.
pub(super) fn without_record(message: Message) -> Message {
    match message.body {
        Body::Chosen { record } => Message { address: message.address, body: Body::Commit { ballot: record.ballot } },
        _ => message,
    }
}

/// Whether this is a commit, which is sent only once and which no peer requests again.
fn is_sent_once(message: &Message) -> bool {
    matches!(message.body, Body::Commit { .. })
}

/// The fields that every batch carries besides its messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchHeader {
    pub(super) epoch: u64,
    /// The sender's wall clock, in nanoseconds, with the correction included.
    pub(super) wall: i64,
    /// What the sender adds to its system clock because a majority contradicts it, in nanoseconds.
    pub(super) correction: i64,
}

impl BatchHeader {
    pub(super) fn batch(self, messages: Vec<Message>) -> Batch {
        Batch { epoch: self.epoch, wall: self.wall, correction: self.correction, messages, bundles: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::register::{Address, Bundle, BundleBody, Lineage, Record};
    use crate::store::update::Op;
    use crate::transport::Handshake;
    use crate::transport::memory::Network;
    use crate::types::{Ballot, Key, ShardId};

    /// A handshake that sends nothing and accepts every peer.
    struct Silent;

    impl Handshake for Silent {
        fn hello(&self, _: &NodeId) -> bytes::Bytes {
            bytes::Bytes::new()
        }

        fn check(&self, _: &NodeId, _: &[u8]) -> Result<(), String> {
            Ok(())
        }
    }

    #[test]
    fn a_peers_clock_reading_expires() {
        let mut peer = PeerState::new(NodeId::parse("b").unwrap());
        let at = |seconds| Now { wall: 0, monotonic: Duration::from_secs(seconds) };
        peer.hear_date(at(100), 3_600, 0);
        assert_eq!(peer.system_skew_now(at(105).monotonic), Some(3_600));
        assert_eq!(peer.system_skew_now(at(106).monotonic), None, "it may have been set since");
    }

    const BATCH_HEADER: BatchHeader = BatchHeader { epoch: 1, wall: 0, correction: 0 };

    fn message(body: Body) -> Message {
        let address = Address { shard: ShardId::parse("", "default").unwrap(), key: Key::parse("k").unwrap() };
        Message { address, body }
    }

    /// A peer whose link is up, and a transport on which every send to it fails.
    fn connected() -> (PeerState, Arc<dyn Transport>) {
        let (transport, _inbox) = Network::new().join(NodeId::parse("a").unwrap(), Arc::new(Silent));
        let mut peer = PeerState::new(NodeId::parse("b").unwrap());
        peer.link = LinkState::Up;
        (peer, transport)
    }

    /// After a failed send, commits stay queued and other messages are dropped. Without the commits, the peer would keep stale rows.
    #[tokio::test]
    async fn a_commit_that_could_not_be_sent_is_kept() {
        let (mut peer, transport) = connected();
        let queue = |peer: &mut PeerState, body| peer.queue(message(body), None, BATCH_HEADER, &*transport);
        queue(&mut peer, Body::Read { round: Ballot(1), holds: None });
        queue(&mut peer, Body::Commit { ballot: Ballot(1) });
        peer.flush(BATCH_HEADER, &*transport);
        queue(&mut peer, Body::Read { round: Ballot(2), holds: None });
        queue(&mut peer, Body::Commit { ballot: Ballot(2) });
        let kept: Vec<_> = peer.outbox.iter().map(|message| message.body.clone()).collect();
        assert_eq!(kept, [Body::Commit { ballot: Ballot(1) }, Body::Commit { ballot: Ballot(2) }]);
        // A disconnect may drop the commits, because the nodes compare rows when they reconnect.
        peer.down();
        assert!(peer.outbox.is_empty(), "a lost connection ends with a comparison of rows");
    }

    /// The chosen bundles kept for a slow peer must fit into one message. Otherwise no batch could be sent to it, not even votes.
    #[tokio::test]
    async fn what_is_kept_for_a_slow_peer_fits_into_a_message() {
        let (mut peer, transport) = connected();
        let Address { shard, key } = message(Body::Commit { ballot: Ballot(1) }).address;
        let (ballot, op) = (Ballot(1), Op::Put(vec![0; 4 << 20].into()));
        let records = vec![(key, Record { ballot, upd: ballot, op, lineage: Lineage::default() })];
        let body = BundleBody::Chosen(Bundle { shard: shard.clone(), id: ballot, ballot, records });
        for _ in 0..20 {
            peer.queue_bundle(
                BundleMessage { shard: shard.clone(), body: body.clone() },
                None,
                BATCH_HEADER,
                &transport,
            );
            peer.unblock();
        }
        let kept: usize = peer.bundles.iter().map(BundleMessage::weight).sum();
        assert!((1..crate::transport::MESSAGE_BYTES_MAX / 2).contains(&kept), "{kept}");
    }

    #[tokio::test]
    async fn only_requests_to_a_lagging_peer_are_delayed() {
        // Each case: whether the peer lags, how many Prepares are queued, and after how many milliseconds they leave. The delays are
        // `COMMITS_HELD_MAX` and `STREAM_HELD_MAX`.
        for (is_lagging, questions, millis) in [(false, 100, 0), (true, 1, 2), (true, 100, 6)] {
            let (mut peer, transport) = connected();
            peer.is_lagging = is_lagging;
            let question = message(Body::Prepare { ballot: Ballot(1), holds: None });
            (0..questions).for_each(|_| peer.queue(question.clone(), None, BATCH_HEADER, &*transport));
            let left_at = (0..10).find(|at| {
                peer.flush_due(Duration::from_millis(*at), BATCH_HEADER, &*transport);
                peer.outbox.is_empty()
            });
            assert_eq!(left_at, Some(millis));
        }
    }

    #[tokio::test]
    async fn a_commit_is_held_until_another_message_or_a_short_timeout() {
        let (mut peer, transport) = connected();
        // Queues `body`, if any, and flushes at `millis`. Returns whether a batch was sent, and whether one is held.
        let mut leaves = |body: Option<&Body>, millis| {
            body.into_iter().for_each(|body| peer.queue(message(body.clone()), None, BATCH_HEADER, &*transport));
            peer.flush_due(Duration::from_millis(millis), BATCH_HEADER, &*transport);
            let held = peer.holds_back();
            // Every send fails, so a blocked queue shows that one was attempted.
            let left = std::mem::take(&mut peer.is_blocked);
            if left {
                peer.outbox.clear();
            }
            (left, held)
        };
        let (commit, read) = (Body::Commit { ballot: Ballot(1) }, Body::Read { round: Ballot(2), holds: None });
        assert_eq!(leaves(None, 1_000), (false, false));
        assert_eq!(leaves(Some(&commit), 1_000), (false, true));
        assert_eq!(leaves(Some(&read), 1_001), (true, false), "they leave together");
        assert_eq!(leaves(Some(&commit), 1_001), (false, true));
        assert_eq!(leaves(Some(&commit), 1_002), (false, true));
        assert_eq!(leaves(None, 1_003), (true, false));
    }
}
