//! The node's status and health as the socket and the admin port show them, assembled from all modules.
//!
//! `NodeView` implements two traits: `StatusSource` reports the status, and `ClusterAdmin` passes an operator's commands on to the replicator.
//!
//! The status has four verdicts:
//!
//! - *healthy*: the node can serve an operation that needs a quorum.
//! - *ready*: it is healthy, has caught up with its peers, accepts connections, and is not shutting down.
//! - *degraded*: the cluster works, but some voters cannot vote, or some members have a key that does not fit.
//! - *notes*: warnings that do not keep the node from serving.
//!
//! The verdicts come mostly from the driver's `QuorumStatus`. Its fields `barred` (the node is fenced), `no_quorum`, `not_joined` and
//! `not_replaced` each hold the reason for a problem, or `None` if the node does not have that problem.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;

use super::log::LogMember;
use super::samples::Samples;
use super::scaling::PodScaling;
use crate::api::not_on_log;
use crate::backup::BackupHealth;
use crate::cluster::change::{ChangeError, VoterChange};
use crate::cluster::gossip::{self, Gossip, GossipedState};
use crate::cluster::hello::PROTOCOL_VERSIONS;
use crate::cluster::membership::Membership;
use crate::cluster::recovery::format_names;
use crate::cluster::status::{
    BackupStatus, ClusterAdmin, ClusterStatus, DecisionCounts, GroupStatus, NodeStatus, OutboxFigures, Pin, Role,
    Scaling, StatusSource, ValueBound, Vitals,
};
use crate::config::Setup;
use crate::replication::quorum::{NodeHandshake, PeerStatus, QuorumStatus};
use crate::replication::scrubber::Scrubs;
use crate::replication::{QuorumReplicator, Replicator};
use crate::store::Store;
use crate::timers::MEET_WITHIN;
use crate::transport::{self, Transport};
use crate::types::{NodeId, ShardId, Slot};

/// Handles to every part of the node that its status is built from.
pub(super) struct NodeView {
    pub(super) cluster: String,
    pub(super) node: NodeId,
    pub(super) advertise: SocketAddr,
    /// What this node tells a peer when they connect: its disk, its slot and the membership that it knows.
    pub(super) handshake: Arc<NodeHandshake>,
    pub(super) store: Arc<Store>,
    pub(super) replicator: Arc<QuorumReplicator>,
    /// Set if the shards are on the Raft log. The `store` and the `replicator` then have only the cluster's configuration.
    pub(super) log: std::sync::OnceLock<LogMember>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) gossip: parking_lot::RwLock<Option<Arc<Gossip>>>,
    /// The latest measurements of resource usage.
    pub(super) samples: parking_lot::Mutex<Samples>,
    replay: ReplayProgress,
    /// Says where this start has put the files of an earlier founding.
    pub(super) former_files_note: std::sync::OnceLock<String>,
    /// Set once the node is shutting down.
    pub(super) draining: AtomicBool,
    pub(super) backups: Arc<BackupHealth>,
    /// Set if the voters follow the pods of a Kubernetes StatefulSet.
    pub(super) scaling: Option<Arc<PodScaling>>,
    /// Why clients cannot connect to the socket, if the node has one.
    pub(super) socket_error: parking_lot::RwLock<Option<watch::Receiver<Option<String>>>>,
}

/// At startup, the journal may hold more changes than may be queued for the shard files. Writes are refused until enough are applied.
#[derive(Default)]
struct ReplayProgress {
    is_over: AtomicBool,
}

impl ReplayProgress {
    /// Fails until the store has been seen without overload once. Only the overload at startup counts as unhealthy: otherwise a burst of
    /// writes would take all nodes out of service at once.
    fn check(&self, is_overloaded: bool) -> Result<(), String> {
        if !is_overloaded {
            self.is_over.store(true, Ordering::Relaxed);
        }
        if self.is_over.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err("changes from before the restart are being written to their shard files".to_owned())
    }
}

impl NodeView {
    /// A view without gossip and without a socket. Those are set once they are started.
    pub(super) fn new(
        Setup { config, .. }: &Setup,
        advertise: SocketAddr,
        handshake: Arc<NodeHandshake>,
        store: Arc<Store>,
        replicator: Arc<QuorumReplicator>,
        transport: Arc<dyn Transport>,
        scaling: Option<Arc<PodScaling>>,
    ) -> Self {
        Self {
            cluster: config.cluster.id.clone(),
            node: config.node.name.clone(),
            advertise,
            handshake,
            store,
            replicator,
            log: std::sync::OnceLock::new(),
            transport,
            gossip: parking_lot::RwLock::new(None),
            samples: parking_lot::Mutex::default(),
            replay: ReplayProgress::default(),
            former_files_note: std::sync::OnceLock::new(),
            draining: AtomicBool::new(false),
            backups: Arc::default(),
            scaling,
            socket_error: parking_lot::RwLock::new(None),
        }
    }

    pub(super) fn clients_store(&self) -> &Arc<Store> {
        self.log.get().map_or(&self.store, |log| &log.store)
    }

    pub(super) fn clients_replicator(&self) -> Arc<dyn Replicator> {
        self.log.get().map_or_else(|| self.replicator.clone() as Arc<dyn Replicator>, |log| log.engine.clone())
    }

    fn scrubs(&self) -> &Scrubs {
        self.log.get().map_or(&self.replicator.scrubs, |log| &log.scrubs)
    }

    pub(super) fn decisions(&self, status: &QuorumStatus) -> DecisionCounts {
        self.log.get().map_or(status.decisions, |log| log.engine.decisions.counts())
    }

    pub(super) fn outbox_figures(&self, status: &QuorumStatus) -> OutboxFigures {
        if let Some(log) = self.log.get() {
            return log.engine.outbox.figures();
        }
        OutboxFigures {
            entries: status.outbox.entries as u64,
            bytes: status.outbox.bytes as u64,
            oldest_ms: status.outbox.oldest_age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            drained: status.outbox.counts.drained,
            superseded: status.outbox.counts.superseded,
            replaced: status.outbox.counts.replaced,
        }
    }

    /// Waits until the changes from before the restart no longer cause writes to be refused.
    pub(super) async fn wait_replayed(&self) {
        // The appliers have no event for this, so poll.
        const CHECK_INTERVAL: Duration = Duration::from_millis(20);
        while self.replay.check(self.store.is_overloaded()).is_err() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// This node's state, as gossip announces it to the other nodes.
    pub(super) fn gossiped_state(&self) -> GossipedState {
        // By the disk's id, ceiling and journal position, peers detect a disk that has lost data.
        let disk = self.handshake.disk_state();
        GossipedState {
            address: self.advertise,
            storage_id: disk.storage_id,
            slot: self.handshake.slot(),
            epoch: self.handshake.membership().epoch(),
            // A random id of this process.
            run: disk.run,
            ceiling: disk.ceiling,
            position: disk.position,
            protocol: PROTOCOL_VERSIONS.max,
            boot: self.handshake.boot(),
            open_shards: self.clients_store().open_shard_count() as u64,
            pending_frames: self.replicator.status().pending as u64,
            lag_frames: self.clients_store().apply_backlog(),
            ready: self.ready().is_ok(),
            // One hash over all rows.
            root: self.store.root(),
        }
    }

    /// This node's own entry in the cluster's status.
    pub(super) fn own_status(&self, status: &QuorumStatus) -> NodeStatus {
        let membership = self.handshake.membership();
        let is_fenced = status.barred.is_some();
        let is_voter = self.handshake.slot().is_some_and(|slot| membership.is_voter(slot.replica()));
        // A clock that is ahead gets a negative correction, so the skew has the opposite sign.
        let clock_skew_us = -status.clock_correction_us;
        NodeStatus {
            node: self.node.clone(),
            me: true,
            live: true,
            role: role(is_fenced, is_voter),
            storage_id: Some(self.handshake.disk_id()),
            // A node that is alone listens for no peers.
            address: self.gossip.read().is_some().then(|| self.advertise.to_string()),
            round_trip_us: None,
            epoch: Some(membership.epoch()),
            open_shards: Some(self.clients_store().open_shard_count() as u64),
            pending_frames: Some(status.pending as u64),
            clock_skew_us: (clock_skew_us != 0).then_some(clock_skew_us),
            in_step: status.ready().is_ok(),
            lag_frames: Some(self.clients_store().apply_backlog()),
        }
    }

    /// A note if some shards may lack a majority although the voters have one.
    fn missing_replicas_note(&self, status: &QuorumStatus) -> Option<String> {
        let own_slot = self.handshake.slot().map(Slot::replica);
        let peer_can_vote =
            |slot| status.peers.iter().any(|peer| peer.slot == slot && peer.live && !has_lost_data(peer));
        self.handshake.membership().missing_replicas_warning(|slot| own_slot == Some(slot) || peer_can_vote(slot))
    }

    /// Names the members with which TLS fails: those that live on a connection from before a change of keys, and those that have lost it.
    fn key_mismatch_note(&self, status: &QuorumStatus) -> Option<String> {
        let mut nodes = BTreeSet::from_iter(self.transport.key_mismatches());
        // TLS refuses a peer before it has a name, so go by the address.
        let refused: Vec<_> = self.transport.refusals().into_iter().filter(|refusal| refusal.node.is_none()).collect();
        if !refused.is_empty() {
            let known = self.gossip.read().as_ref().map(|gossip| gossip.peers()).unwrap_or_default();
            let known =
                known.into_iter().filter(|peer| refused.iter().any(|refusal| refusal.addr == peer.card.address));
            let is_away = |node: &NodeId| status.peers.iter().any(|peer| peer.node == *node && !peer.live);
            nodes.extend(known.map(|peer| peer.node).filter(is_away));
        }
        (!nodes.is_empty()).then(|| {
            format!(
                "keys or certificates no longer fit between this node and {}, so no new connection can be made: give all the same key \
                 file or CA, and replace pods that mount an earlier Secret",
                format_names(nodes)
            )
        })
    }

    /// How far the cluster's time, of which versions are made, is behind the date. It falls behind if the system clocks are set forward,
    /// because it does not jump along.
    fn lag_behind_date(&self) -> Option<Duration> {
        let offset_seconds = self.store.clock_offset().seconds();
        (offset_seconds < 0).then(|| Duration::from_secs(offset_seconds.unsigned_abs()))
    }

    /// Adds a possible reason why peers are missing, such as a different cluster key.
    fn add_connection_hint(&self, status: &QuorumStatus, why: String) -> String {
        let is_cut_off = status.no_quorum.is_some() || status.not_joined.is_some();
        match self.transport.refusals().last().filter(|_| is_cut_off) {
            Some(refusal) => format!("{why}; no connection to {}", describe_refusal(refusal)),
            None => why,
        }
    }

    fn check_converted(&self, status: &QuorumStatus) -> Result<(), String> {
        self.log.get().map_or(Ok(()), LogMember::check_converted).map_err(|why| self.add_connection_hint(status, why))
    }

    /// A node that has just started may not have met the voters that run, and a recovery would give up what they have.
    async fn wait_for_running_voters(&self) {
        const CHECK_INTERVAL: Duration = Duration::from_millis(20);
        let is_meeting_peers = || {
            self.gossip.read().as_ref().is_some_and(|gossip| !gossip.has_looked_up_seeds())
                || self.transport.awaits_connection()
                || self.transport.links().iter().any(|link| self.handshake.connected_disk(&link.node).is_none())
        };
        let meeting = async {
            while self.replicator.status().health().is_err() && is_meeting_peers() {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        // A node that goes on refusing this one has nothing that it could fetch.
        let _ = tokio::time::timeout(MEET_WITHIN, meeting).await;
    }

    /// The entries of all nodes in the cluster's status, sorted by name.
    fn node_statuses(&self, status: &QuorumStatus, membership: &Membership) -> Vec<NodeStatus> {
        let links = self.transport.links();
        let gossiped_peers = self.gossip.read().as_ref().map(|gossip| gossip.peers()).unwrap_or_default();
        let mut nodes: Vec<_> =
            status.peers.iter().map(|peer| self.peer_status(peer, &links, &gossiped_peers)).collect();
        if !membership.has_vote(&self.node) {
            // Observers are not connected with each other, and in a large fleet they hear no gossip of each other.
            for other in nodes.iter_mut().filter(|node| node.role == Role::Observer) {
                other.live |= gossiped_peers.iter().any(|peer| peer.live && peer.node == other.node);
            }
            // In such a fleet, leave out the observers of which this node knows nothing, rather than show them as down.
            if membership.observer_count() > gossip::MESH_OBSERVERS_MAX {
                nodes.retain(|node| node.live || node.role != Role::Observer);
            }
        }
        nodes.push(self.own_status(status));
        nodes.sort_by(|a, b| a.node.cmp(&b.node));
        nodes
    }

    /// A peer's entry in the cluster's status, from what the driver, the transport and gossip each know of it.
    fn peer_status(&self, peer: &PeerStatus, links: &[transport::Link], gossiped_peers: &[gossip::Peer]) -> NodeStatus {
        let link = links.iter().find(|link| link.node == peer.node);
        let state = gossiped_peers.iter().find(|known| known.node == peer.node).map(|known| &known.card);
        NodeStatus {
            node: peer.node.clone(),
            me: false,
            live: peer.live,
            role: role(has_lost_data(peer), peer.is_voter),
            storage_id: peer.storage_id.or(state.map(|state| state.storage_id)),
            address: state.map(|state| state.address).or(link.map(|link| link.addr)).map(|addr| addr.to_string()),
            round_trip_us: link.map(|link| u64::try_from(link.round_trip.as_micros()).unwrap_or(u64::MAX)),
            epoch: state.map(|state| state.epoch),
            open_shards: state.map(|state| state.open_shards),
            pending_frames: state.map(|state| state.pending_frames),
            clock_skew_us: peer.clock_skew_us,
            in_step: peer.in_step,
            lag_frames: state.map(|state| state.lag_frames),
        }
    }
}

/// A node is *fenced* (`Role::Barred`) if its disk has failed or lost data, and so must not vote.
fn role(is_fenced: bool, is_voter: bool) -> Role {
    match (is_fenced, is_voter) {
        (true, _) => Role::Barred,
        (false, true) => Role::Voter,
        (false, false) => Role::Observer,
    }
}

/// Whether the peer's disk has come back with less than it had.
fn has_lost_data(peer: &PeerStatus) -> bool {
    peer.forgot
}

/// Describes a refused peer connection: the peer, if known, and the reason.
fn describe_refusal(refusal: &transport::Refusal) -> String {
    let node = refusal.node.as_ref().map_or_else(String::new, |node| format!("{node} at "));
    format!("{node}{}: {}", refusal.addr, refusal.reason)
}

fn pin(shard: &ShardId, nodes: Vec<NodeId>) -> Pin {
    Pin { org: shard.org.clone(), namespace: shard.namespace.clone(), nodes }
}

#[async_trait]
impl ClusterAdmin for NodeView {
    fn check_change(&self, change: &VoterChange) -> Result<(), String> {
        if self.log.get().is_some() && matches!(change, VoterChange::Move { .. }) {
            return Err(not_on_log("moving a shard"));
        }
        self.scaling.iter().try_for_each(|scaling| scaling.check_change(change))
    }

    async fn change(&self, change: VoterChange) -> Result<(), ChangeError> {
        self.check_change(&change).map_err(ChangeError::Unavailable)?;
        self.replicator.change(change).await
    }

    async fn recover(&self) -> Result<(), ChangeError> {
        self.scaling.iter().try_for_each(|scaling| scaling.check_recovery())?;
        self.wait_for_running_voters().await;
        match self.log.get() {
            Some(log) => log.recover(&self.replicator).await,
            None => self.replicator.recover().await,
        }
    }

    fn scrub(&self, shard: Option<ShardId>) -> Result<(), ChangeError> {
        self.scrubs().request(shard).map_err(|why| ChangeError::Unavailable(why.to_string()))
    }
}

impl StatusSource for NodeView {
    fn cluster(&self) -> ClusterStatus {
        let status = self.replicator.status();
        let membership = self.handshake.membership();
        // During a change of voters, show the placement that it leads to. Otherwise this is the current one.
        let placement = membership.next_placement();
        let mut cluster = ClusterStatus {
            cluster: self.cluster.clone(),
            node: self.node.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            epoch: membership.epoch(),
            voters: membership.voter_names(),
            replication_factor: placement.replication_factor.map(|factor| factor as u64),
            pins: placement.pins.iter().map(|(shard, slots)| pin(shard, membership.names_of(slots))).collect(),
            joint: membership.is_joint(),
            change: self.replicator.change_status(),
            nodes: self.node_statuses(&status, &membership),
            open_shards: self.clients_store().open_shard_count() as u64,
            decisions: self.decisions(&status),
            pending_frames: status.pending as u64,
            outbox: self.outbox_figures(&status),
            scrub: *self.scrubs().status().borrow(),
            unready: self.ready().err(),
            notes: self.notes(),
            ahead_of_time_ms: status.ahead_of_time.map(|ahead| u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX)),
            refusals: self.transport.refusals().iter().map(describe_refusal).collect(),
            degraded: None,
        };
        if status.health().is_ok() {
            // The cluster works. This sets `degraded` if some voters cannot vote.
            cluster = cluster.with_missing_votes();
        }
        if let (Some(degraded), Some(note)) = (&mut cluster.degraded, self.missing_replicas_note(&status)) {
            *degraded = format!("{degraded}; {note}");
        }
        if let Some(note) = self.key_mismatch_note(&status).filter(|_| status.health().is_ok()) {
            cluster.degraded = Some(cluster.degraded.into_iter().chain([note]).collect::<Vec<_>>().join("; "));
        }
        cluster
    }

    fn versions(&self) -> BTreeMap<NodeId, String> {
        let mut versions = self.gossip.read().as_ref().map(|gossip| gossip.versions()).unwrap_or_default();
        versions.insert(self.node.clone(), env!("CARGO_PKG_VERSION").to_owned());
        versions
    }

    fn lowest_value_bound(&self) -> Option<ValueBound> {
        self.gossip.read().as_ref()?.lowest_value_bound()
    }

    fn protocol_level(&self) -> Option<u16> {
        Some(self.handshake.protocol_level().0)
    }

    fn groups(&self) -> Vec<GroupStatus> {
        self.log.get().map(LogMember::group_statuses).unwrap_or_default()
    }

    fn vitals(&self) -> BTreeMap<NodeId, Vitals> {
        let mut vitals = self.gossip.read().as_ref().map(|gossip| gossip.vitals()).unwrap_or_default();
        // Add this node's own resource usage to that of its peers.
        vitals.extend(self.samples.lock().vitals.map(|own| (self.node.clone(), own)));
        vitals
    }

    fn scaling(&self) -> Option<Scaling> {
        self.scaling.as_ref()?.status()
    }

    fn backups(&self) -> Option<BackupStatus> {
        self.backups.status.lock().clone()
    }

    fn measured_metrics(&self) -> String {
        self.samples.lock().metrics(&self.replicator.failing_collections())
    }

    fn has_quorum(&self) -> bool {
        self.replicator.status().no_quorum.is_none()
    }

    fn membership(&self) -> Membership {
        self.handshake.membership()
    }

    fn health(&self) -> Result<(), String> {
        let status = self.replicator.status();
        // A script that replaces disks one by one moves on as soon as this node is healthy, so a pending replacement counts as unhealthy.
        let no_pending_replacement = match &status.not_replaced {
            Some(why) => Err(why.clone()),
            None => Ok(()),
        };
        self.check_converted(&status)?;
        status
            .health()
            .and(no_pending_replacement)
            .map_err(|why| self.add_connection_hint(&status, why))
            .and(self.replay.check(self.store.is_overloaded()))
            .and(self.log.get().map_or(Ok(()), LogMember::health))
            .and(self.backups.check_initial_restore_is_over())
    }

    fn ready(&self) -> Result<(), String> {
        if self.draining.load(Ordering::Relaxed) {
            return Err("this node is shutting down".to_owned());
        }
        if let Some(why) = self.socket_error.read().as_ref().and_then(|socket_error| socket_error.borrow().clone()) {
            return Err(why);
        }
        let status = self.replicator.status();
        self.check_converted(&status)?;
        status
            .ready()
            .map_err(|why| self.add_connection_hint(&status, why))
            .and(self.replay.check(self.store.is_overloaded()))
            .and(self.log.get().map_or(Ok(()), LogMember::health))
            .and(self.backups.check_initial_restore_is_over())
            .and(self.scaling.iter().try_for_each(|scaling| scaling.check_ready(&self.handshake)))
    }

    fn notes(&self) -> Vec<String> {
        let status = self.replicator.status();
        let mut notes = status.notes();
        notes.extend(self.former_files_note.get().cloned());
        notes.extend(self.replicator.lost_shards_warning().into_iter().chain(self.replicator.fallback_warning()));
        notes.extend(self.replicator.snapshot_notes());
        notes.extend(self.log.get().into_iter().flat_map(LogMember::notes));
        notes.extend(self.backups.notes.lock().iter().cloned());
        notes.extend(self.missing_replicas_note(&status).into_iter().chain(self.scrubs().warning()));
        notes.extend(self.key_mismatch_note(&status));
        if let Some(lag) = self.lag_behind_date() {
            let behind = humantime::format_duration(lag);
            notes.push(format!(
                "versions are {behind} behind the date, as clocks were set ahead; they are not to be read as dates"
            ));
        }
        notes
    }

    /// The peers that are in sync: the last comparison found the same rows on them.
    fn in_step(&self) -> Vec<NodeId> {
        let peers = self.replicator.status().peers;
        peers.into_iter().filter(|peer| peer.in_step).map(|peer| peer.node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that restarts with a long journal must not report itself healthy while it refuses writes.
    #[test]
    fn only_the_overload_at_startup_is_unhealthy() {
        let replay = ReplayProgress::default();
        let is_healthy = [true, true, false, true].map(|is_overloaded| replay.check(is_overloaded).is_ok());
        assert_eq!(is_healthy, [false, false, true, true]);
    }
}
