//! The peer handshake (rule 12 of docs/protocol.md): builds this node's *hello*, the first message on a connection, and checks the peer's.
//!
//! It also keeps the *peer memory*: the last known *figures* of each peer's disk, which are its ID, its journal position and its
//! ceiling (the highest ballot that it may have promised). A disk that comes back with lower figures has lost promises.
//!
//! A configuration is *written* once the cluster has stored it with its members' disks. Until then it comes from the configuration file.
//! A disk is *displaced* if a peer knew this node with another disk, and *accused* if a peer has seen higher figures of this same disk.
//! `spoken` is the newest protocol version in a node's hello, with that node's boot counter.
//!
//! This state is separate from the driver's `Core` because connections are made on other tasks, and a hello must report what is durable
//! at that moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::clock::{Clock, ClockOffset};
use crate::cluster::founding::{Founding, founding};
use crate::cluster::hello::{self, Hello, Local, Refusal};
use crate::cluster::membership::{Member, Membership, OBSERVERS_MAX};
use crate::cluster::memory::{Figures, PeerMemory, Standing, self_standing};
use crate::cluster::protocol::{ProtocolLevel, SeenVersion};
use crate::cluster::timekeeping::Reading;
use crate::replication::journal::Header;
use crate::replication::wire;
use crate::transport;
use crate::types::{Ballot, NodeId, Slot, StorageId};

/// This many observers get their own metric series. Each pod of a Deployment has a new name, and series are never
/// removed.
const LABELLED_OBSERVERS_MAX: usize = 8;

/// Builds this node's hellos and validates those of its peers.
#[derive(Debug)]
pub struct NodeHandshake {
    boot: u64,
    was_caught_up: bool,
    caught_up_epoch: Option<u64>,
    clock: Arc<dyn Clock>,
    /// [`HandshakeState::protocol_level`], which requests read without the lock.
    protocol_level: AtomicU16,
    /// Changes when a peer connects.
    connections: watch::Sender<()>,
    state: Mutex<HandshakeState>,
}

#[derive(Debug)]
struct HandshakeState {
    /// This node's name, cluster, protocol versions and configuration.
    local: Local,
    /// The figures of this node's own disk.
    mine: Figures,
    memory: PeerMemory,
    /// The peer memory has a change that must reach the disk before that peer's votes count.
    unsaved: bool,
    /// Which nodes are connected, with which disk and version.
    connected: BTreeMap<NodeId, (StorageId, SeenVersion)>,
    /// The connected nodes whose hello said that they are new.
    new: BTreeSet<NodeId>,
    /// See [`NodeHandshake::metric_label`].
    labelled: BTreeSet<NodeId>,
    /// This disk may vote only under a written configuration, not under one from the configuration file.
    needs_configuration: bool,
    /// A peer's report that this disk has lost state.
    accused: Option<String>,
    /// Why this disk is not the one that this node's name stands for in epoch 1.
    displaced: Option<String>,
    /// Why this disk has no slot yet, according to the last peer that was asked for one.
    unregistered: Option<String>,
    /// This node's time, and what the monotonic clock showed then. None before the driver runs.
    reading: Option<(Reading, Duration)>,
    /// The agreed clock offset, if it exceeds the allowed skew. An older peer that uses the plain date would undo it at
    /// once.
    offset_to_keep: Option<ClockOffset>,
}

impl HandshakeState {
    /// Switches to this configuration, and makes the peer memory expect the disks that it names.
    fn go_by(&mut self, membership: Membership) {
        let is_connected = |node: &NodeId| self.connected.contains_key(node);
        self.memory = self.memory.only(|node| is_connected(node) || !membership.members_named(node).is_empty());
        self.unsaved |= !membership.voters().eq(self.local.membership.voters());
        for Member { node, .. } in membership.members().iter().filter(|member| member.node != self.local.node) {
            let has_vote = membership.has_vote(node);
            if (has_vote || is_connected(node) || self.memory.remembered(node).is_some())
                && let Some(disk) = membership.newest_disk(node)
            {
                self.unsaved |= self.memory.expect(node, disk) && has_vote;
            }
        }
        // The first voters, and nodes that are joining, connect before the peer memory has their disks. So record their versions now.
        for (peer, (disk, spoken)) in &self.connected {
            self.unsaved |= self.memory.spoke(peer, *disk, *spoken) && membership.has_vote(peer);
        }
        self.require(membership.protocol_level());
        self.local.membership = membership;
    }

    /// The part of the peer memory that must survive a restart: the voters. Observers promise nothing, and are too many
    /// for the node header.
    fn memory_to_save(&self) -> PeerMemory {
        self.memory.only(|node| self.local.membership.has_vote(node))
    }

    fn connected_without_vote(&self) -> usize {
        let voters = self.local.membership.voter_names();
        self.connected.len() - voters.iter().filter(|voter| self.connected.contains_key(*voter)).count()
    }

    fn check_capacity_for(&self, peer: &NodeId) -> Result<(), String> {
        let Local { node, membership, .. } = &self.local;
        if self.connected_without_vote() < OBSERVERS_MAX
            || self.connected.contains_key(peer)
            || membership.has_vote(peer)
        {
            return Ok(());
        }
        Err(format!("{OBSERVERS_MAX} observers are connected to {node}, as many as a cluster may have: stop some"))
    }

    /// Refuses protocol versions below `level` from now on. Older builds see that in the hello, and refuse this node
    /// too.
    fn require(&mut self, level: ProtocolLevel) {
        self.unsaved |= level > self.memory.required;
        self.memory.required = self.memory.required.max(level);
        self.local.versions.min = self.local.versions.min.max(self.memory.required.0);
    }

    /// True for the only voter of a cluster that has never had another member, and so has no written configuration.
    fn is_lone(&self) -> bool {
        let Local { node, membership, .. } = &self.local;
        !membership.is_written() && matches!(membership.members(), [only] if only.node == *node)
    }

    fn protocol_level(&self) -> ProtocolLevel {
        if self.is_lone() { self.memory.required } else { self.local.membership.protocol_level() }
    }

    fn slot(&self) -> Option<Slot> {
        let Local { node, membership, .. } = &self.local;
        let slot = membership.slot_of(node, self.mine.storage_id);
        // A slot that is not bound to a disk comes from the configuration file. A new or displaced disk may not use it.
        let by_file = self.displaced.is_none() && !self.is_new();
        slot.filter(|_| by_file || membership.newest_disk(node).is_some())
    }

    /// Whether this is an initial voter that knows of neither an existing cluster nor an earlier disk of its own.
    fn is_new(&self) -> bool {
        let Local { node, membership, .. } = &self.local;
        let is_one_of_several = membership.voters().count() > 1 && membership.voters().any(|voter| voter.node == *node);
        self.needs_configuration && self.displaced.is_none() && is_one_of_several && !membership.is_written()
    }
}

impl NodeHandshake {
    /// Creates the handshake state for the node `local` on the disk that `header` describes. `run` is a random ID of
    /// this process.
    #[must_use]
    pub fn new(local: Local, header: &Header, ceiling: Ballot, run: u64, clock: Arc<dyn Clock>) -> Self {
        let mine = Figures { storage_id: header.storage_id(), run, ceiling, position: header.position() };
        let displaced = header.displaced().map(str::to_owned);
        let membership = local.membership.clone();
        let (memory, connected) = (header.peers().clone(), BTreeMap::new());
        let mut state = HandshakeState {
            local,
            mine,
            memory,
            unsaved: false,
            connected,
            new: BTreeSet::new(),
            labelled: BTreeSet::new(),
            needs_configuration: header.needs_configuration(),
            accused: None,
            displaced,
            unregistered: None,
            reading: None,
            offset_to_keep: None,
        };
        let was_caught_up = header.was_level(membership.epoch());
        state.go_by(membership);
        let protocol_level = AtomicU16::new(state.protocol_level().0);
        Self {
            boot: header.boot(),
            was_caught_up,
            caught_up_epoch: header.level(),
            clock,
            protocol_level,
            connections: watch::Sender::new(()),
            state: Mutex::new(state),
        }
    }

    /// The configuration that is installed.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.state.lock().local.membership.clone()
    }

    /// Stores this node's reading of the cluster's time, taken at `monotonic`, to be sent along with each hello.
    pub(super) fn set_reading(&self, reading: Reading, monotonic: Duration, max_skew: Duration) {
        let is_large = Duration::from_secs(reading.clock_offset.seconds().unsigned_abs()) > max_skew;
        let mut state = self.state.lock();
        state.reading = Some((reading, monotonic));
        state.offset_to_keep = (reading.is_agreed && is_large).then_some(reading.clock_offset);
    }

    /// Uses this configuration from now on.
    pub(super) fn set_membership(&self, membership: Membership) {
        let mut state = self.state.lock();
        state.go_by(membership);
        self.protocol_level.store(state.protocol_level().0, Ordering::Relaxed);
    }

    pub(crate) fn protocol_level(&self) -> ProtocolLevel {
        ProtocolLevel(self.protocol_level.load(Ordering::Relaxed))
    }

    /// Raises the protocol level of a single-node cluster locally, because writing a configuration would tie the node
    /// to its name and disk. Returns false for any other node.
    pub(super) fn raise_if_lone(&self, level: ProtocolLevel) -> bool {
        let mut state = self.state.lock();
        if state.is_lone() {
            state.require(level);
            self.protocol_level.store(state.protocol_level().0, Ordering::Relaxed);
        }
        state.is_lone()
    }

    /// The connected nodes that do not know the protocol level that is now required.
    pub(super) fn outdated(&self) -> Vec<NodeId> {
        let state = self.state.lock();
        let outdated = state.connected.iter().filter(|(_, (_, spoken))| !spoken.knows(state.memory.required));
        outdated.map(|(peer, _)| peer.clone()).collect()
    }

    /// The connected nodes that do not speak this version.
    pub(crate) fn older_than(&self, version: u16) -> Vec<NodeId> {
        let state = self.state.lock();
        let older = state.connected.iter().filter(|(_, (_, spoken))| spoken.version() < version);
        older.map(|(peer, _)| peer.clone()).collect()
    }

    /// The last hello that this node has seen of each voter and each connected observer, and its own.
    pub(super) fn spoken(&self) -> Vec<(NodeId, StorageId, SeenVersion)> {
        let state = self.state.lock();
        let of = |node: &NodeId| {
            if *node == state.local.node {
                return Some((state.mine.storage_id, SeenVersion(self.boot, state.local.versions.max)));
            }
            state
                .connected
                .get(node)
                .copied()
                .or_else(|| state.memory.spoken(node).filter(|_| state.local.membership.has_vote(node)))
        };
        let nodes = state.local.membership.members().iter().map(|member| &member.node);
        nodes.filter_map(|node| of(node).map(|(disk, spoken)| (node.clone(), disk, spoken))).collect()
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
            return state.slot().map(|_| state.mine.storage_id);
        }
        state.memory.remembered(node).map(|remembered| remembered.storage_id)
    }

    /// Why this disk is not the one that its node's name stands for in epoch 1.
    pub(super) fn displaced(&self) -> Option<String> {
        self.state.lock().displaced.clone()
    }

    /// Why this disk has no slot yet, if a peer was asked for one.
    pub(super) fn unregistered(&self) -> Option<String> {
        self.state.lock().unregistered.clone()
    }

    /// Records the outcome of a request for a slot.
    pub(super) fn set_unregistered(&self, why: Option<String>) {
        self.state.lock().unregistered = why;
    }

    /// This disk's identity, durable ceiling and journal position.
    #[must_use]
    pub fn figures(&self) -> Figures {
        self.state.lock().mine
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
        state.mine.ceiling = state.mine.ceiling.max(ceiling);
        state.mine.position = state.mine.position.max(position);
    }

    /// A peer's report that this disk has lost state, if there was one.
    pub(super) fn accused(&self) -> Option<String> {
        self.state.lock().accused.clone()
    }

    /// The peer memory that must be saved before the votes of newly met peers count. `None` if it is already saved.
    pub(super) fn take_unsaved(&self) -> Option<PeerMemory> {
        let mut state = self.state.lock();
        std::mem::take(&mut state.unsaved).then(|| state.memory_to_save())
    }

    /// All that is remembered of the voters, if it differs from `saved`.
    pub(super) fn memory_unless(&self, saved: Option<&PeerMemory>) -> Option<PeerMemory> {
        Some(self.state.lock().memory_to_save()).filter(|memory| saved != Some(memory))
    }

    /// Whether `peer`'s votes count.
    pub(super) fn standing(&self, peer: &NodeId) -> Standing {
        self.state.lock().memory.standing(peer)
    }

    /// The highest known ceiling of `peer` on the given disk, or on any disk if none is given.
    pub(super) fn ceiling(&self, peer: &NodeId, disk: Option<StorageId>) -> Ballot {
        let remembered = self.state.lock().memory.remembered(peer);
        let of_disk = remembered.filter(|seen| disk.is_none_or(|disk| disk == seen.storage_id));
        of_disk.map_or(Ballot::ZERO, |seen| seen.ceiling)
    }

    /// `peer` has voted from this disk, up to this ballot.
    pub(super) fn voted(&self, peer: &NodeId, disk: StorageId, at: Ballot) {
        self.state.lock().memory.voted(peer, disk, at);
    }

    /// Records that `peer` has connected with this hello.
    pub(super) fn met(&self, peer: &NodeId, hello: &Hello) {
        let (mut state, spoken) = (self.state.lock(), SeenVersion(hello.boot, hello.versions.max));
        state.connected.insert(peer.clone(), (hello.storage_id, spoken));
        state.unsaved |= state.memory.spoke(peer, hello.storage_id, spoken) && state.local.membership.has_vote(peer);
        if hello.is_new {
            state.new.insert(peer.clone());
        } else {
            state.new.remove(peer);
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
        let Local { node, membership, .. } = &state.local;
        let new_disk =
            |peer: &NodeId| state.connected.get(peer).filter(|_| state.new.contains(peer)).map(|(disk, _)| *disk);
        state.is_new().then(|| founding(membership, (node, state.mine.storage_id), new_disk))
    }

    /// The number of observers, including those that have not joined yet. A node that has not joined assumes the
    /// maximum.
    pub(crate) fn observers_expected(&self) -> usize {
        let state = self.state.lock();
        let Local { node, membership, .. } = &state.local;
        if state.slot().is_none() && !membership.has_vote(node) {
            return OBSERVERS_MAX;
        }
        membership.observer_count().max(state.connected_without_vote())
    }

    /// The peer's name in the metrics. Only voters and the first few observers have one.
    pub(crate) fn metric_label(&self, peer: &NodeId) -> Option<String> {
        let mut state = self.state.lock();
        let has_one = state.local.membership.has_vote(peer)
            || state.labelled.contains(peer)
            || (state.labelled.len() < LABELLED_OBSERVERS_MAX && state.labelled.insert(peer.clone()));
        has_one.then(|| peer.as_str().to_owned())
    }

    /// The disk with which `peer` is connected, or `None` if it is not connected.
    pub(super) fn connected(&self, peer: &NodeId) -> Option<StorageId> {
        self.state.lock().connected.get(peer).map(|(disk, _)| *disk)
    }

    /// `peer` is connected no more.
    pub(super) fn lost(&self, peer: &NodeId) {
        self.state.lock().connected.remove(peer);
    }

    /// Raises what is remembered of `peer` to the figures that it has spread by gossip.
    pub fn heard(&self, peer: &NodeId, figures: &Figures) {
        self.state.lock().memory.raise(peer, figures);
    }
}

impl transport::Handshake for NodeHandshake {
    fn hello(&self, peer: &NodeId) -> Bytes {
        let state = self.state.lock();
        let now = self.clock.now();
        let hello = Hello {
            versions: state.local.versions,
            cluster: state.local.cluster.clone(),
            node: state.local.node.clone(),
            boot: self.boot,
            slot: state.slot(),
            epoch: state.local.membership.epoch(),
            voters: state.local.membership.old_voter_names(),
            replication_factor: state.local.membership.placement().replication_factor,
            wall: now.wall,
            storage_id: state.mine.storage_id,
            run: state.mine.run,
            ceiling: state.mine.ceiling,
            position: state.mine.position,
            is_new: state.is_new(),
            remembered: state.memory.remembered(peer),
        };
        match state.reading {
            Some((reading, at)) => wire::with_reading(&hello.encode(), reading.after(now.monotonic.saturating_sub(at))),
            None => hello.encode(),
        }
    }

    fn check(&self, peer: &NodeId, hello: &[u8]) -> Result<(), String> {
        let theirs = Hello::decode(hello).map_err(|bad| bad.to_string())?;
        let mut state = self.state.lock();
        if let Some(level) = state.memory.required.if_raised().filter(|level| theirs.versions.max < level.0) {
            return Err(format!(
                "{peer} speaks protocol versions {}, and cluster {:?} is at protocol level {level} for good: upgrade {peer}",
                theirs.versions, state.local.cluster
            ));
        }
        hello::judge(&state.local, &theirs, peer).map_err(|refusal| refusal.to_string())?;
        state.check_capacity_for(peer)?;
        if let Some(clock_offset) =
            state.offset_to_keep.filter(|_| theirs.versions.max < hello::VERSION_WITH_STEADY_TIME)
        {
            return Err(format!(
                "{peer} runs an earlier version, which goes by the date, and the cluster's time is {} s off that since clocks were set: \
                 values and locks would end at the wrong time; upgrade {peer}, or stop all nodes before you downgrade them",
                clock_offset.seconds()
            ));
        }
        if state.connected.get(peer).is_some_and(|(disk, _)| *disk != theirs.storage_id) {
            // Two nodes that run under one name would keep replacing each other forever.
            return Err(Refusal::Twin { node: peer.clone(), us: state.local.node.clone() }.to_string());
        }
        // The peer's hello says what it remembers of this node's disk. If this disk falls short of that, it has lost state.
        if let Some(seen) = theirs.remembered
            && let Standing::Forgot { reason } = self_standing(&state.mine, &seen)
        {
            let said = format!("{peer} says: {reason}");
            if seen.storage_id == state.mine.storage_id {
                state.accused.get_or_insert(said);
            } else {
                // The peer knew this node with another disk, whose promises this disk does not know.
                state.displaced.get_or_insert(said);
            }
        }
        if state.local.membership.newest_disk(peer).is_some_and(|known| known != theirs.storage_id) {
            // This is not the disk that the configuration names, so it has no vote and needs no check.
            return Ok(());
        }
        if theirs.is_new && state.is_new() {
            // Neither node has promised anything yet, so a disk that was lost before the cluster is founded does no
            // harm.
            return Ok(());
        }
        // A peer whose disk has lost state may connect, so that it learns of the problem. Its votes do not count.
        let observed = state.memory.observe(peer, &theirs.figures());
        state.unsaved |= observed.changed_durably && state.local.membership.has_vote(peer);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::OsClock;
    use crate::cluster::hello::PROTOCOL_VERSIONS;
    use crate::replication::journal::{Journal, JournalConfig};
    use crate::transport::Handshake as _;

    const NAMES: [&str; 2] = ["a", "b"];

    /// The standing that `a` gives `b` under this configuration, if it remembers `b` with disk 8 and `b` connects with disk 9.
    fn standing(membership: impl FnOnce(Membership) -> Membership, is_new: bool) -> Standing {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = Journal::open(JournalConfig::at(dir.path()), 1).unwrap();
        let [a, b] = NAMES.map(|name| NodeId::parse(name).unwrap());
        let figures = |disk| Figures { storage_id: StorageId(disk), run: disk, ceiling: Ballot(10), position: 10 };
        let mut memory = PeerMemory::default();
        let _ = memory.observe(&b, &figures(8));
        journal.header_mut().set_peers(memory).unwrap();
        let membership = membership(Membership::epoch_one(vec![a.clone(), b.clone()]).unwrap());
        let hello = Hello {
            versions: PROTOCOL_VERSIONS,
            cluster: "x".to_owned(),
            node: b.clone(),
            boot: 1,
            slot: membership.slot_of(&b, StorageId(9)),
            epoch: membership.epoch(),
            voters: membership.old_voter_names(),
            replication_factor: None,
            wall: 0,
            storage_id: StorageId(9),
            run: 9,
            ceiling: Ballot(5),
            position: 5,
            is_new,
            remembered: None,
        };
        let local = Local { versions: PROTOCOL_VERSIONS, cluster: "x".to_owned(), node: a, membership };
        let handshake = NodeHandshake::new(local, journal.header(), Ballot::ZERO, 1, OsClock::shared());
        handshake.check(&b, &hello.encode()).unwrap();
        handshake.standing(&b)
    }

    /// Regression: one node that was downgraded made the cluster's time jump. Values were deleted, and a lock had two holders.
    #[test]
    fn an_old_peer_without_clock_offsets_is_refused_while_the_offset_is_large() {
        let dirs = NAMES.map(|_| tempfile::tempdir().unwrap());
        let names = NAMES.map(|name| NodeId::parse(name).unwrap());
        let handshake = |n: usize, max| {
            let (journal, _) = Journal::open(JournalConfig::at(dirs[n].path()), n as u64).unwrap();
            let (versions, membership) =
                (hello::Versions { min: 1, max }, Membership::epoch_one(names.to_vec()).unwrap());
            let local = Local { versions, cluster: "x".to_owned(), node: names[n].clone(), membership };
            NodeHandshake::new(local, journal.header(), Ballot::ZERO, 1, OsClock::shared())
        };
        let a = handshake(0, 3);
        // Versions before 3 know no clock offset. Such a peer is refused if a's offset is agreed and exceeds the tolerated skew of 1 s.
        for (version, clock_offset, is_agreed, is_let_in) in [
            (2, -3600, true, false),
            (1, 60, true, false),
            (3, 60, true, true),
            (2, 1, true, true),
            (2, 60, false, true),
        ] {
            let reading = Reading { time: 0, past: 0, clock_offset: ClockOffset::of_seconds(clock_offset), is_agreed };
            a.set_reading(reading, Duration::ZERO, Duration::from_secs(1));
            let checked = a.check(&names[1], &handshake(1, version).hello(&names[0]));
            assert_eq!(checked.is_ok(), is_let_in, "version {version}, lead {clock_offset}: {checked:?}");
        }
    }

    /// A crash after a configuration named a peer's new disk, but before the peer memory was saved, made the node treat that
    /// disk permanently as one that had lost state.
    #[test]
    fn the_disk_that_the_configuration_names_is_the_one_that_is_expected_from_the_start() {
        let [_, b] = NAMES.map(|name| NodeId::parse(name).unwrap());
        let another =
            |first: Membership| first.with_disks(|_| Some(StorageId(8))).register(&b, StorageId(9)).unwrap().unwrap();
        assert_eq!(standing(another, false), Standing::Good);
    }

    /// Every pod that a Deployment ever had stayed in the node header. After some hundreds it was full, and the voters stopped voting.
    #[test]
    fn observers_do_not_fill_the_node_header_or_the_metrics() {
        let (dir, a) = (tempfile::tempdir().unwrap(), NodeId::parse("a").unwrap());
        let (mut journal, _) = Journal::open(JournalConfig::at(dir.path()), 1).unwrap();
        let first = crate::cluster::membership::fixtures::cluster(3, None);
        let local =
            |node| Local { versions: PROTOCOL_VERSIONS, cluster: "x".to_owned(), node, membership: first.clone() };
        let of = |node| NodeHandshake::new(local(node), journal.header(), Ballot::ZERO, 1, OsClock::shared());
        let (handshake, pod) = (of(a.clone()), |n| NodeId::parse(&format!("web-7d9c5b6f44-{n:05}")).unwrap());
        for pod in (0..OBSERVERS_MAX).map(pod) {
            let hello = of(pod.clone()).hello(&a);
            handshake.check(&pod, &hello).unwrap();
            handshake.met(&pod, &Hello::decode(&hello).unwrap());
        }
        let check = |node: NodeId| handshake.check(&node, &of(node.clone()).hello(&a));
        assert!(check(pod(OBSERVERS_MAX)).is_err() && check(NodeId::parse("b").unwrap()).is_ok());
        assert_eq!((0..OBSERVERS_MAX).filter_map(|n| handshake.metric_label(&pod(n))).count(), LABELLED_OBSERVERS_MAX);
        journal.header_mut().set_peers(handshake.memory_unless(None).unwrap()).unwrap();
        handshake.lost(&pod(0));
        handshake.set_membership(first);
        assert_eq!(handshake.disk_of(&pod(0)), None);
    }

    /// An empty disk that reports itself as new has promised nothing to other new nodes. For a node that knew its predecessor, it
    /// has lost promises.
    #[test]
    fn a_new_disk_counts_as_having_lost_promises_only_in_a_founded_cluster() {
        // A configuration that names any disk counts as written, so the cluster is founded. The plain `first` is not.
        let of_a_alone = |first: Membership| first.with_disks(|node| (node.as_str() == "a").then_some(StorageId(1)));
        assert!(matches!(standing(of_a_alone, true), Standing::Forgot { .. }));
        assert_eq!(standing(|first| first, true), Standing::Good);
    }
}
