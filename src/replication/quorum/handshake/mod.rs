//! What this node knows of itself and of its peers for the handshake (rule 12 of docs/protocol.md).
//!
//! - A *hello* is the first message that each side of a connection sends (`hello_exchange.rs`). It reports the state of the sender's disk:
//!   the disk's id, its journal position and its ceiling. Both numbers only ever rise.
//! - The *peer memory* is this node's durable record of the last state of each peer's disk, and of the protocol level that it requires. A
//!   disk that comes back with lower numbers has lost data, and its votes must not count.
//! - The *membership*, or configuration, names the cluster's members. It is *written* once the cluster has stored it, with the members'
//!   disk ids. Until then it is made from the settings, and knows the voters only by name.
//!
//! This state is separate from the driver's `Core` because connections are made on other tasks, and a hello must report what is durable
//! at that moment. `versions.rs` has the part about protocol versions, `foundings.rs` that about foundings, and `observers.rs` the limits
//! on observers.

mod foundings;
mod hello_exchange;
mod observers;
#[cfg(test)]
mod tests;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::clock::Clock;
use crate::cluster::founding::{Founding, founding};
use crate::cluster::hello::{Hello, LocalNode};
use crate::cluster::membership::{Member, Membership};
use crate::cluster::memory::{DiskReport, PeerDiskRecords, VoteEligibility};
use crate::cluster::protocol::{ProtocolLevel, SeenVersion};
use crate::cluster::timekeeping::ClockReading;
use crate::replication::journal::Header;
use crate::types::{Ballot, NodeId, ShardId, Slot, StorageId};

/// Builds this node's hellos and validates those of its peers.
#[derive(Debug)]
pub struct NodeHandshake {
    /// This and the next two fields are as the node header had them at the start. See their getters.
    boot: u64,
    was_caught_up: bool,
    caught_up_epoch: Option<u64>,
    clock: Arc<dyn Clock>,
    /// [`HandshakeState::protocol_level`], which requests read without the lock.
    protocol_level: AtomicU16,
    /// See [`NodeHandshake::baseline_level`].
    baseline_level: ProtocolLevel,
    /// Changes when a peer connects.
    connections: watch::Sender<()>,
    state: Mutex<HandshakeState>,
}

#[derive(Debug)]
struct HandshakeState {
    /// This node's name, cluster, protocol versions and configuration.
    local: LocalNode,
    /// The state of this node's own disk, as its hellos report it.
    own_disk: DiskReport,
    founding: foundings::FoundingState,
    memory: PeerDiskRecords,
    /// The peer memory has a change that must reach the disk before that peer's votes count.
    must_save_memory: bool,
    connected: BTreeMap<NodeId, ConnectedPeer>,
    /// The connected nodes whose hello said that they are initial voters on new disks.
    peers_on_new_disks: BTreeSet<NodeId>,
    /// See [`NodeHandshake::metric_label`].
    labelled_observers: BTreeSet<NodeId>,
    /// This disk may vote only under a written membership. It is false only for disks that were set up by early builds.
    needs_written_membership: bool,
    /// A peer's report that this disk has lost state.
    reported_data_loss: Option<String>,
    /// Set, with the evidence, if this node is known to have had another disk before.
    replaces_earlier_disk: Option<String>,
    /// Why this disk has no slot yet, according to the last peer that was asked for one.
    why_no_slot: Option<String>,
    /// This node's last reading of the cluster's time, and what the monotonic clock showed then. `None` before the driver runs.
    reading: Option<(ClockReading, Duration)>,
}

/// What a connected peer's hello said.
#[derive(Debug)]
struct ConnectedPeer {
    disk: StorageId,
    /// The newest protocol version that it speaks.
    version: SeenVersion,
}

impl HandshakeState {
    /// Switches to this membership, and brings the peer memory in line with it.
    ///
    /// Only the voters' part of the peer memory is saved. So here and below, only a change that concerns a voter calls for a save.
    fn install_membership(&mut self, membership: Membership) {
        let is_member = |node: &NodeId| !membership.members_named(node).is_empty();
        self.memory = self.memory.filtered(|node| self.connected.contains_key(node) || is_member(node));
        let voters_have_changed = !membership.voters().eq(self.local.membership.voters());
        self.must_save_memory |= voters_have_changed;
        self.expect_member_disks(&membership);
        self.record_connected_versions(&membership);
        self.require_protocol_level(membership.protocol_level());
        self.founding.undecided.retain(|node| self.connected.contains_key(node) || !self.local.membership.is_stored());
        self.local.membership = membership;
        self.stay_if_voter_is_left();
    }

    /// Makes the peer memory expect each member on the disk that `membership` names for it. Skips observers that this node has not met.
    fn expect_member_disks(&mut self, membership: &Membership) {
        for Member { node, .. } in membership.members().iter().filter(|member| member.node != self.local.node) {
            let has_vote = membership.has_vote(node);
            let is_tracked = has_vote || self.connected.contains_key(node) || self.memory.remembered(node).is_some();
            if is_tracked && let Some(disk) = membership.newest_disk(node) {
                let is_new_disk = self.memory.set_expected_disk(node, disk);
                self.must_save_memory |= is_new_disk && has_vote;
            }
        }
    }

    /// Records the protocol versions of the connected peers. The initial voters, and nodes that are joining, connect before the peer
    /// memory has their disks, so their versions could not be recorded then.
    fn record_connected_versions(&mut self, membership: &Membership) {
        for (peer, ConnectedPeer { disk, version }) in &self.connected {
            let is_new_version = self.memory.record_version(peer, *disk, *version);
            self.must_save_memory |= is_new_version && membership.has_vote(peer);
        }
    }

    /// The part of the peer memory that must survive a restart: the voters. Observers promise nothing, and are too many
    /// for the node header.
    fn memory_to_save(&self) -> PeerDiskRecords {
        self.memory.filtered(|node| self.local.membership.has_vote(node))
    }

    /// Refuses protocol versions below `level` from now on. Older builds see that in the hello, and refuse this node
    /// too.
    fn require_protocol_level(&mut self, level: ProtocolLevel) {
        self.must_save_memory |= level > self.memory.required;
        self.memory.required = self.memory.required.max(level);
        self.local.versions.min = self.local.versions.min.max(self.memory.required.0);
    }

    /// True for the only voter of a cluster that has never had another member, and so has no written configuration.
    fn is_single_node(&self) -> bool {
        let LocalNode { node, membership, .. } = &self.local;
        !membership.is_stored() && matches!(membership.members(), [only] if only.node == *node)
    }

    fn protocol_level(&self) -> ProtocolLevel {
        if self.is_single_node() { self.memory.required } else { self.local.membership.protocol_level() }
    }

    /// The slot that the membership gives to this node on this disk, if it may use that slot.
    fn slot(&self) -> Option<Slot> {
        let LocalNode { node, membership, .. } = &self.local;
        let slot = membership.slot_of(node, self.own_disk.storage_id);
        let is_bound_to_disk = membership.newest_disk(node).is_some();
        slot.filter(|_| is_bound_to_disk || self.may_use_unbound_slot())
    }

    /// Whether this node may use a slot that the membership gives to its name, without naming a disk.
    ///
    /// That is unsafe if an earlier disk may have made promises in that slot: if this disk is known to be a replacement, or is the new disk
    /// of one of several initial voters, which cannot tell. The only voter of a cluster has promised nothing to any other node.
    fn may_use_unbound_slot(&self) -> bool {
        self.replaces_earlier_disk.is_none() && !self.is_new_founder()
    }

    /// Whether this is one of several initial voters, and knows of neither an existing cluster nor an earlier disk of its own.
    fn is_new_founder(&self) -> bool {
        let LocalNode { node, membership, .. } = &self.local;
        let is_one_of_several = membership.voter_count() > 1 && membership.voters().any(|voter| voter.node == *node);
        self.needs_written_membership
            && self.replaces_earlier_disk.is_none()
            && is_one_of_several
            && !membership.is_stored()
    }
}

impl NodeHandshake {
    /// Creates the handshake state for the node `local` on the disk that `header` describes. `process_id` is random, and new at
    /// each start.
    #[must_use]
    pub fn new(local: LocalNode, header: &Header, ceiling: Ballot, process_id: u64, clock: Arc<dyn Clock>) -> Self {
        let own_disk =
            DiskReport { storage_id: header.storage_id(), run: process_id, ceiling, position: header.position() };
        let replaces_earlier_disk = header.replaces_earlier_disk().map(str::to_owned);
        let membership = local.membership.clone();
        let baseline_level = ProtocolLevel(local.versions.min).min(ProtocolLevel::STREAMS);
        let (memory, connected) = (header.peers().clone(), BTreeMap::new());
        let mut state = HandshakeState {
            local,
            own_disk,
            founding: foundings::FoundingState::default(),
            memory,
            must_save_memory: false,
            connected,
            peers_on_new_disks: BTreeSet::new(),
            labelled_observers: BTreeSet::new(),
            needs_written_membership: header.needs_configuration(),
            reported_data_loss: None,
            replaces_earlier_disk,
            why_no_slot: None,
            reading: None,
        };
        let was_caught_up = header.was_caught_up(membership.placement_epoch());
        state.install_membership(membership);
        let protocol_level = AtomicU16::new(state.protocol_level().0);
        Self {
            boot: header.boot(),
            was_caught_up,
            caught_up_epoch: header.caught_up_epoch(),
            clock,
            protocol_level,
            baseline_level,
            connections: watch::Sender::new(()),
            state: Mutex::new(state),
        }
    }

    /// The configuration that is installed.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.state.lock().local.membership.clone()
    }

    /// Whether that configuration has this node vote on the shard.
    pub(crate) fn is_replica(&self, shard: &ShardId) -> bool {
        let state = self.state.lock();
        state.slot().is_some_and(|slot| state.local.membership.is_replica(shard, slot.replica()))
    }

    /// Stores this node's reading of the cluster's time, taken at `monotonic`, to be sent along with each hello.
    pub(super) fn set_time_reading(&self, reading: ClockReading, monotonic: Duration) {
        self.state.lock().reading = Some((reading, monotonic));
    }

    /// Uses this configuration from now on.
    pub(super) fn set_membership(&self, membership: Membership) {
        let mut state = self.state.lock();
        state.install_membership(membership);
        self.protocol_level.store(state.protocol_level().0, Ordering::Relaxed);
    }

    /// The slot under which this node proposes. `None` until it is a member.
    #[must_use]
    pub fn slot(&self) -> Option<Slot> {
        self.state.lock().slot()
    }

    #[must_use]
    pub fn node(&self) -> NodeId {
        self.state.lock().local.node.clone()
    }

    /// The disk on which `node` was seen.
    #[must_use]
    pub fn disk_of(&self, node: &NodeId) -> Option<StorageId> {
        let state = self.state.lock();
        if *node == state.local.node {
            return state.slot().map(|_| state.own_disk.storage_id);
        }
        state.memory.remembered(node).map(|remembered| remembered.storage_id)
    }

    /// The evidence that this node had another disk before, if there is any.
    pub(super) fn replaces_earlier_disk(&self) -> Option<String> {
        self.state.lock().replaces_earlier_disk.clone()
    }

    /// Why this disk has no slot yet, if a peer was asked for one.
    pub(super) fn why_no_slot(&self) -> Option<String> {
        self.state.lock().why_no_slot.clone()
    }

    /// Records the outcome of a request for a slot.
    pub(super) fn set_why_no_slot(&self, why: Option<String>) {
        self.state.lock().why_no_slot = why;
    }

    /// This disk's identity, durable ceiling and journal position.
    #[must_use]
    pub fn disk_state(&self) -> DiskReport {
        self.state.lock().own_disk
    }

    /// The id of this node's disk.
    pub(crate) fn disk_id(&self) -> StorageId {
        self.disk_state().storage_id
    }

    pub(super) fn has_never_had_a_peer(&self) -> bool {
        self.state.lock().is_single_node()
    }

    /// This node's ceiling, as far as it is durable.
    pub(super) fn durable_ceiling(&self) -> Ballot {
        self.disk_state().ceiling
    }

    /// How often this data directory was opened.
    #[must_use]
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// Whether this disk was caught up on all shards that the node replicates, under the configuration that this
    /// process started with.
    pub(super) fn was_caught_up(&self) -> bool {
        self.was_caught_up
    }

    /// The epoch since which this node is caught up, as recorded on disk.
    pub(super) fn caught_up_epoch(&self) -> Option<u64> {
        self.caught_up_epoch
    }

    /// Records the ceiling and the journal position that are now durable.
    pub(super) fn set_durable(&self, ceiling: Ballot, position: u64) {
        let mut state = self.state.lock();
        state.own_disk.ceiling = state.own_disk.ceiling.max(ceiling);
        state.own_disk.position = state.own_disk.position.max(position);
    }

    /// A peer's report that this disk has lost state, if there was one.
    pub(super) fn reported_data_loss(&self) -> Option<String> {
        self.state.lock().reported_data_loss.clone()
    }

    /// The peer memory that must be saved before the votes of newly met peers count. `None` if it is already saved.
    pub(super) fn take_memory_to_save(&self) -> Option<PeerDiskRecords> {
        let mut state = self.state.lock();
        std::mem::take(&mut state.must_save_memory).then(|| state.memory_to_save())
    }

    /// All that is remembered of the voters, if it differs from `saved`.
    pub(super) fn memory_if_changed(&self, saved: Option<&PeerDiskRecords>) -> Option<PeerDiskRecords> {
        let memory = self.state.lock().memory_to_save();
        (saved != Some(&memory)).then_some(memory)
    }

    /// Whether `peer`'s votes count.
    pub(super) fn vote_eligibility(&self, peer: &NodeId) -> VoteEligibility {
        self.state.lock().memory.vote_eligibility(peer)
    }

    /// Whether this node, or a connected one, runs on that disk, and is not known to have lost anything that it has promised.
    pub(crate) fn is_trusted(&self, node: &NodeId, disk: StorageId) -> bool {
        let state = self.state.lock();
        if *node == state.local.node {
            return state.own_disk.storage_id == disk && state.slot().is_some() && state.reported_data_loss.is_none();
        }
        state.connected.get(node).is_some_and(|connected| connected.disk == disk)
            && state.memory.vote_eligibility(node) == VoteEligibility::Good
    }

    /// The highest known ceiling of `peer` on the given disk, or on any disk if none is given.
    pub(super) fn peer_ceiling(&self, peer: &NodeId, disk: Option<StorageId>) -> Ballot {
        let remembered = self.state.lock().memory.remembered(peer);
        match remembered {
            Some(seen) if disk.is_none_or(|disk| disk == seen.storage_id) => seen.ceiling,
            _ => Ballot::ZERO,
        }
    }

    /// `peer` has voted from this disk, up to this ballot.
    pub(super) fn on_vote(&self, peer: &NodeId, disk: StorageId, at: Ballot) {
        self.state.lock().memory.record_vote(peer, disk, at);
    }

    /// Records that `peer` has connected with this hello.
    pub(super) fn on_connected(&self, peer: &NodeId, hello: &Hello) {
        let (disk, version) = (hello.storage_id, SeenVersion(hello.boot, hello.versions.max));
        let mut state = self.state.lock();
        state.connected.insert(peer.clone(), ConnectedPeer { disk, version });
        state.stay_if_voter_is_left();
        let is_new_version = state.memory.record_version(peer, disk, version);
        state.must_save_memory |= is_new_version && state.local.membership.has_vote(peer);
        if hello.is_new {
            state.peers_on_new_disks.insert(peer.clone());
        } else {
            state.peers_on_new_disks.remove(peer);
        }
        self.connections.send_replace(());
    }

    /// Changes when a peer connects.
    pub(crate) fn connections(&self) -> watch::Receiver<()> {
        self.connections.subscribe()
    }

    /// The next step toward founding the cluster. `None` unless this is an initial voter on a new disk.
    pub(super) fn founding(&self) -> Option<Founding> {
        let state = self.state.lock();
        let LocalNode { node, membership, .. } = &state.local;
        let new_disk = |peer: &NodeId| {
            state
                .connected
                .get(peer)
                .filter(|_| state.peers_on_new_disks.contains(peer))
                .map(|connected| connected.disk)
        };
        state.is_new_founder().then(|| {
            let initial = membership.with_protocol_level_at_least(self.baseline_level);
            founding(&initial, (node, state.own_disk.storage_id), new_disk)
        })
    }

    /// The disk with which `peer` is connected, or `None` if it is not connected.
    pub(crate) fn connected_disk(&self, peer: &NodeId) -> Option<StorageId> {
        self.state.lock().connected.get(peer).map(|connected| connected.disk)
    }

    /// `peer` is connected no more.
    pub(super) fn on_disconnected(&self, peer: &NodeId) {
        self.state.lock().connected.remove(peer);
    }

    /// Raises what is remembered of `peer` to the state of its disk that it has spread by gossip.
    pub(crate) fn on_gossip(&self, peer: &NodeId, disk_state: &DiskReport) {
        self.state.lock().memory.raise(peer, disk_state);
    }
}
