//! The state that this node keeps for each other member: its connection, and how far rows are compared with it. The peer's clock is
//! in `peer_clock.rs`, and the messages that wait for it are in `batch_queue.rs`.
//!
//! The *peer-disk record* is this node's durable record of each peer's disk. It detects a disk that has lost promises (`links.rs`).

use std::time::Duration;

use metrics::Gauge;
use tokio::task::AbortHandle;

use super::batch_queue::BatchQueue;
use super::peer_clock::PeerClock;
use crate::replication::quorum::handshake::NodeHandshake;
use crate::replication::repair::ComparisonScheduler;
use crate::store::WritePriority;
use crate::telemetry;
use crate::types::{Ballot, NodeId, StorageId};

#[derive(Debug)]
pub(super) struct PeerState {
    pub(super) node: NodeId,
    pub(super) is_observer: bool,
    /// The ID of the peer's disk. `None` until it has connected.
    pub(super) storage_id: Option<StorageId>,
    /// The peer's last known epoch.
    pub(super) epoch: u64,
    /// The peer is leaving or silent in the gossip. Nothing is forwarded to it, because it might never process it.
    pub(super) is_leaving: bool,
    /// The peer's highest vote that is not in the peer-disk record yet.
    pub(super) unrecorded_vote: Option<Ballot>,

    pub(super) link: LinkState,
    pub(super) clock: PeerClock,
    pub(super) queue: BatchQueue,

    // These times are on the monotonic clock.
    pub(super) connected_at: Duration,
    /// When the peer last answered a round of this node.
    pub(super) answered_at: Option<Duration>,
    /// When such an answer was last a promise or a vote.
    pub(super) voted_at: Option<Duration>,
    /// When this node last heard of a write from the peer, on its current connection.
    pub(super) wrote_at: Option<Duration>,
    /// Until when the peer's disk counts as full, and the highest priority that it refuses.
    pub(super) disk_full_until: Option<(Duration, WritePriority)>,
    /// Until when the peer counts as nearly overloaded.
    pub(super) backlog_until: Option<Duration>,
    /// Until when it may be in a long step that it has announced.
    pub(super) long_step_until: Duration,

    /// The task that compares rows with the peer, or that did so last.
    pub(super) comparison: Option<AbortHandle>,
    /// That task has yet to end its first pass, which fetches the rows.
    pub(super) is_fetching: bool,
    /// If the peer may have commits that this node has missed: when to compare rows for that, at the earliest.
    pub(super) repair_due: Option<Duration>,
    /// When such a comparison last began.
    pub(super) repaired_at: Option<Duration>,
    pub(super) caught_up: CaughtUp,
    /// The last comparison found the same rows on both nodes.
    pub(super) is_in_sync: bool,
    /// Decides when to compare rows again, from how the two nodes' root digests (hashes of all rows) have differed since the last time.
    pub(super) recompare: ComparisonScheduler,
}

/// Whether this node has fetched all rows that a peer had, since the peer last connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CaughtUp {
    No,
    /// Only on the shards that it replicated before the last change of voters. That change may have given it more.
    OnFormerShards,
    Yes,
}

/// The state of the connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkState {
    /// No connection.
    Down,
    /// Connected, but its votes count only once the save of the peer-disk record with this number is durable.
    AwaitingSave(u64),
    /// Connected, and its votes count.
    Up,
    /// Connected, but the peer's disk has lost promises, so its votes do not count.
    LostPromises,
}

/// Why a connected node is linked to its `PeerState` now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkCause {
    /// It has just connected. Its hello showed this wall time, in nanoseconds.
    NewConnection { peer_wall_time: i64 },
    /// It was connected already, and a new configuration makes it a member.
    NewConfiguration,
}

impl PeerState {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            is_observer: false,
            storage_id: None,
            epoch: 0,
            is_leaving: false,
            unrecorded_vote: None,
            link: LinkState::Down,
            clock: PeerClock::new(),
            queue: BatchQueue::new(node.clone()),
            connected_at: Duration::ZERO,
            answered_at: None,
            voted_at: None,
            wrote_at: None,
            disk_full_until: None,
            backlog_until: None,
            long_step_until: Duration::ZERO,
            comparison: None,
            is_fetching: false,
            repair_due: None,
            repaired_at: None,
            caught_up: CaughtUp::No,
            is_in_sync: false,
            recompare: ComparisonScheduler::default(),
            node,
        }
    }

    /// Records whether the peer is an observer. `observers` is how many the cluster has.
    pub(super) fn set_role(&mut self, is_observer: bool, observers: usize, handshake: &NodeHandshake) {
        self.is_observer = is_observer;
        self.queue.set_role(is_observer, observers);
        if !is_observer {
            self.label_metrics(handshake);
        }
    }

    /// Gives the peer its own series of metrics, if the handshake has a label for it.
    pub(super) fn label_metrics(&mut self, handshake: &NodeHandshake) {
        (self.clock.skew_gauge, self.queue.dropped) = match handshake.metric_label(&self.node) {
            Some(label) => (
                metrics::gauge!(telemetry::CLOCK_SKEW, "peer" => label.clone()),
                metrics::counter!(telemetry::MESSAGES_DROPPED, "peer" => label),
            ),
            None => (Gauge::noop(), metrics::counter!(telemetry::MESSAGES_DROPPED)),
        };
    }

    pub(super) fn is_connected(&self) -> bool {
        self.link != LinkState::Down
    }

    /// Whether the peer is connected and its votes count.
    pub(super) fn can_vote(&self) -> bool {
        self.link == LinkState::Up
    }

    /// Whether the peer is connected, with a disk that has lost nothing.
    pub(super) fn can_be_compared(&self) -> bool {
        self.is_connected() && self.link != LinkState::LostPromises
    }

    /// Handles the end of the connection: drops the queued messages, and what was known of the peer's rows and clock.
    pub(super) fn on_disconnected(&mut self) {
        self.link = LinkState::Down;
        self.stop_comparing();
        self.reset_comparison();
        self.clock.clear();
        self.queue.clear();
    }

    /// Runs this comparison in place of the one in progress. It also finds the commits that were missed so far.
    pub(super) fn compare(&mut self, comparison: impl Future<Output = ()> + Send + 'static) {
        self.stop_comparing();
        (self.is_fetching, self.repair_due) = (true, None);
        self.comparison = Some(tokio::spawn(comparison).abort_handle());
    }

    pub(super) fn is_comparing(&self) -> bool {
        self.comparison.as_ref().is_some_and(|task| !task.is_finished())
    }

    pub(super) fn stop_comparing(&mut self) {
        if let Some(task) = self.comparison.take() {
            task.abort();
        }
    }

    /// Discards the results of comparing rows with the peer.
    pub(super) fn reset_comparison(&mut self) {
        self.caught_up = CaughtUp::No;
        self.is_in_sync = false;
        self.recompare = ComparisonScheduler::default();
    }
}
