//! The cluster as this node sees it: the configuration, its own slot, each peer's link, catch-up state and clock, and the
//! messages that wait for each member. It tells [`Rounds`] whom to ask, and saves through [`Files`] what must survive a
//! restart.

mod announcements;
mod backpressure;
mod batch_queue;
mod comparisons;
mod configuration;
mod free_space;
mod lagging;
mod links;
mod outgoing;
mod peer;
mod peer_clock;
mod reach;
mod silence;
mod time;
mod wall_time;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use metrics::Gauge;
use tokio::sync::oneshot;

use self::configuration::Configuration;
use self::peer::PeerState;
pub(in crate::replication::quorum) use self::time::Time;
use super::files::Files;
use super::rounds::Rounds;
use crate::clock::Now;
use crate::cluster::membership::{Member, Membership};
use crate::cluster::memory::PeerDiskRecords;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::handles::Handles;
use crate::replication::quorum::{InstalledMembership, QuorumConfig};
use crate::replication::register::Message;
use crate::store::Throttle;
use crate::telemetry;
use crate::types::{NodeId, ShardId, Slot, StorageId};

/// A member is addressed by its *slot*: the number that the configuration gives its disk.
pub(super) struct Members {
    config: QuorumConfig,
    handles: Handles,
    configuration: Configuration,
    /// This node's own slot; none as long as it is no member.
    me: Option<usize>,
    /// Why this node must not vote, after `fence` or `stop_voting`.
    fenced: Option<String>,
    /// The other members, by their slots.
    peers: BTreeMap<usize, PeerState>,
    /// The connected nodes, members or not, and their disks.
    connected: BTreeMap<NodeId, StorageId>,
    /// Nodes whose calls to compare rows arrived before the driver heard of their connection, each with a channel to wake the waiting call.
    /// The limit on concurrent calls bounds this list.
    calls_awaiting_connection: Vec<(NodeId, oneshot::Sender<()>)>,
    /// Messages of this node to itself.
    messages_to_self: VecDeque<Message>,
    bundles_to_self: VecDeque<PeerMessage>,
    /// The epoch since which this node is caught up, according to the node header.
    caught_up_epoch: Option<u64>,
    /// The record of the peers' disks that the periodic save wrote last (`links.rs`), and when the next save is due.
    saved_peer_disks: Option<PeerDiskRecords>,
    peer_disks_save_due: Duration,
    /// The shards whose writers are slowed (`backpressure.rs`).
    throttles: BTreeMap<ShardId, Throttle>,
    time: Time,
    peers_live: Gauge,
    /// The node's readiness may have changed, so the status has to be published again.
    readiness_changed: bool,
    awaited_voters: BTreeMap<usize, silence::AwaitedVoter>,
    /// The voters that are not silent may lack a majority of some shard.
    lacks_majority: bool,
}

impl Members {
    pub(crate) fn new(config: QuorumConfig, installed: InstalledMembership, time: Time, handles: Handles) -> Self {
        let InstalledMembership { membership, row, .. } = installed;
        let others = membership.members().iter().filter(|member| member.node != config.node);
        let new_peer = |member: &Member| {
            let mut peer = PeerState::new(member.node.clone());
            peer.set_role(!membership.is_voter(member.slot_index()), membership.observer_count(), &handles.handshake);
            peer
        };
        Self {
            me: handles.own_slot(),
            fenced: None,
            peers: others.map(|member| (member.slot_index(), new_peer(member))).collect(),
            configuration: Configuration::new(membership, row),
            connected: BTreeMap::new(),
            calls_awaiting_connection: Vec::new(),
            messages_to_self: VecDeque::new(),
            bundles_to_self: VecDeque::new(),
            caught_up_epoch: handles.handshake.caught_up_epoch(),
            saved_peer_disks: None,
            peer_disks_save_due: Duration::ZERO,
            throttles: BTreeMap::new(),
            time,
            peers_live: metrics::gauge!(telemetry::PEERS_LIVE),
            readiness_changed: false,
            awaited_voters: BTreeMap::new(),
            lacks_majority: false,
            config,
            handles,
        }
    }

    /// Initializes the time, and checks whether this node is caught up and a quorum by itself.
    pub(crate) fn start(&mut self, rounds: &mut Rounds, files: &mut Files) {
        self.update_time(rounds);
        self.check_caught_up(files);
        self.update_reachable(rounds);
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.configuration.membership
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.membership().epoch()
    }

    pub(crate) fn me(&self) -> Option<usize> {
        self.me
    }

    pub(crate) fn is_observer(&self) -> bool {
        self.me.is_some_and(|me| !self.membership().is_voter(me))
    }

    /// This node's slot, unless it has stopped voting.
    pub(crate) fn active_slot(&self) -> Option<usize> {
        self.me.filter(|_| self.fenced.is_none())
    }

    /// Why this node has stopped voting, if it has.
    pub(crate) fn fence_reason(&self) -> Option<&str> {
        self.fenced.as_deref()
    }

    /// The slot of the member that is connected as `node`.
    pub(crate) fn slot_of(&self, node: &NodeId) -> Option<usize> {
        self.membership().slot_of(node, *self.connected.get(node)?).map(Slot::replica)
    }

    /// Fences this node (rule 12 of docs/protocol.md): it stops voting, and records why on disk, so that this outlasts a restart. If it has
    /// stopped voting already, by `stop_voting` too, the first reason stands and nothing is recorded.
    pub(crate) fn fence(&mut self, why: String, rounds: &mut Rounds, files: &mut Files) {
        if self.fenced.is_none() {
            files.record_fenced(&why);
        }
        self.stop_voting(why, rounds);
    }

    /// Stops voting until the next start, which checks the disk again. Unlike `fence`, this records nothing on disk.
    pub(crate) fn stop_voting(&mut self, why: String, rounds: &mut Rounds) {
        if self.fenced.is_some() {
            return;
        }
        tracing::error!(why, "this node stops voting");
        self.fenced = Some(why);
        self.update_reachable(rounds);
    }

    pub(crate) fn on_slow_tick(&mut self, now: Now, rounds: &mut Rounds) {
        for peer in self.peers.values_mut() {
            // Try a full send queue again.
            peer.queue.unblock();
            peer.queue.patches.on_slow_tick();
        }
        // Stop delaying requests to lagging replicas, to find the fastest peers anew.
        self.retry_lagging();
        // Remember each peer's highest vote, to detect a disk that later forgets it.
        self.record_peer_votes();
        // Send the configuration to a few of the nodes that were not sent it at once.
        self.send_configuration_to_unaffected(now);
        // Follow the majority's wall time if this machine's clock is wrong, and then recompute the cluster's time.
        self.correct_wall_time(now, rounds);
        self.update_time(rounds);
        self.peers_live.set(self.connected_slots().count() as f64);
    }

    /// Whether the slow tick has more to send: the configuration to some observers, or messages to a peer whose send queue was full.
    pub(crate) fn has_more_to_send(&self) -> bool {
        self.configuration.has_unsent() || self.peers.values().any(|peer| !peer.queue.is_empty())
    }

    /// True if the node's readiness may have changed since the last call.
    pub(crate) fn take_readiness_changed(&mut self) -> bool {
        std::mem::take(&mut self.readiness_changed)
    }
}
