//! The node's status and health as the socket and the admin port show them, assembled from all modules.
//!
//! `NodeView` implements `Observe`, which reports them, and `Govern`, which passes an operator's commands on to the replicator.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use tokio::sync::watch;

use super::samples::Samples;
use super::scaling::PodScaling;
use crate::backup::BackupHealth;
use crate::cluster::change::{ChangeError, VoterChange};
use crate::cluster::gossip::{self, Gossip, GossipedState};
use crate::cluster::hello::PROTOCOL_VERSIONS;
use crate::cluster::membership::Membership;
use crate::cluster::status::{ClusterStatus, Govern, NodeStatus, Observe, OutboxFigures, Pin, Role, Scaling, Vitals};
use crate::replication::QuorumReplicator;
use crate::replication::quorum::{NodeHandshake, PeerStatus, QuorumStatus};
use crate::store::Store;
use crate::transport::{self, Transport};
use crate::types::{NodeId, ShardId, Slot};

/// Handles to every part of the node that its status is built from.
pub(super) struct NodeView {
    pub(super) cluster: String,
    pub(super) node: NodeId,
    pub(super) advertise: SocketAddr,
    /// What this node tells a peer when they connect: its disk, its slot and the membership that it knows.
    pub(super) handshake: Arc<NodeHandshake>,
    pub(super) manager: Arc<Store>,
    pub(super) replicator: Arc<QuorumReplicator>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) gossip: parking_lot::RwLock<Option<Arc<Gossip>>>,
    /// The latest measurements of resource usage (`vitals`).
    pub(super) samples: parking_lot::Mutex<Samples>,
    pub(super) replay: ReplayProgress,
    /// Set once the node is shutting down.
    pub(super) draining: AtomicBool,
    pub(super) backups: Arc<BackupHealth>,
    /// Set if the voters follow the pods of a Kubernetes StatefulSet.
    pub(super) scaling: Option<Arc<PodScaling>>,
    /// Why clients cannot connect to the socket, if the node has one.
    pub(super) obstacle: parking_lot::RwLock<Option<watch::Receiver<Option<String>>>>,
}

/// At startup, the journal may hold more changes than may be queued for the shard files. Writes are refused until enough are applied.
#[derive(Default)]
pub(super) struct ReplayProgress {
    is_over: AtomicBool,
}

impl ReplayProgress {
    /// Fails until the store has been seen without overload once. Only the overload at startup counts as unhealthy: otherwise a burst of
    /// writes would take all nodes out of service at once.
    fn check(&self, is_overloaded: bool) -> Result<(), String> {
        if !self.is_over.fetch_or(!is_overloaded, Ordering::Relaxed) && is_overloaded {
            return Err("changes from before the restart are being written to their shard files".to_owned());
        }
        Ok(())
    }
}

impl NodeView {
    /// Waits until the changes from before the restart no longer cause writes to be refused.
    pub(super) async fn replayed(&self) {
        // The appliers have no event for this, so poll.
        const CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(20);
        while self.replay.check(self.manager.is_overloaded()).is_err() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// This node's state, as gossip announces it to the other nodes.
    pub(super) fn card(&self) -> GossipedState {
        // The figures of this node's disk and process, by which peers detect a disk that has lost data.
        let figures = self.handshake.figures();
        GossipedState {
            address: self.advertise,
            storage_id: figures.storage_id,
            slot: self.handshake.slot(),
            epoch: self.handshake.membership().epoch(),
            run: figures.run,
            ceiling: figures.ceiling,
            position: figures.position,
            protocol: PROTOCOL_VERSIONS.max,
            boot: self.handshake.boot(),
            open_shards: self.manager.open_shard_count() as u64,
            pending_frames: self.replicator.status().pending as u64,
            lag_frames: self.manager.apply_backlog(),
            ready: self.ready().is_ok(),
            root: self.manager.root(),
        }
    }

    /// This node's own entry in the cluster's status. It is `barred` if it is fenced from voting, and its slot is its number in the
    /// membership.
    pub(super) fn me(&self, status: &QuorumStatus) -> NodeStatus {
        let membership = self.handshake.membership();
        NodeStatus {
            node: self.node.clone(),
            me: true,
            live: true,
            role: match (&status.barred, self.handshake.slot()) {
                (Some(_), _) => Role::Barred,
                (None, Some(slot)) if membership.is_voter(slot.replica()) => Role::Voter,
                (None, _) => Role::Observer,
            },
            storage_id: Some(self.handshake.figures().storage_id),
            // A node that is alone listens for no peers.
            address: self.gossip.read().is_some().then(|| self.advertise.to_string()),
            round_trip_us: None,
            epoch: Some(membership.epoch()),
            open_shards: Some(self.manager.open_shard_count() as u64),
            pending_frames: Some(status.pending as u64),
            clock_skew_us: Some(-status.clock_correction_us).filter(|skew| *skew != 0),
            in_step: status.ready().is_ok(),
            lag_frames: Some(self.manager.apply_backlog()),
        }
    }

    /// A note if some shards may lack a majority although the voters have one. A peer that `forgot` has lost data, and does not count.
    fn short_of_replicas(&self, status: &QuorumStatus) -> Option<String> {
        let me = self.handshake.slot().map(Slot::replica);
        let votes = |slot| status.peers.iter().any(|peer| peer.slot == slot && peer.live && !peer.forgot);
        self.handshake.membership().short_of_replicas(|slot| me == Some(slot) || votes(slot))
    }

    /// Adds a possible reason why peers are missing, such as a different cluster key.
    fn with_refusal(&self, status: &QuorumStatus, why: String) -> String {
        let is_cut_off = status.no_quorum.is_some() || status.not_joined.is_some();
        match self.transport.refusals().last().filter(|_| is_cut_off) {
            Some(refusal) => format!("{why}; no connection to {}", refused(refusal)),
            None => why,
        }
    }

    /// A peer's entry in the cluster's status, from what the driver, the transport and gossip each know of it.
    fn peer(&self, peer: &PeerStatus, links: &[transport::Link], gossiped: &[gossip::Peer]) -> NodeStatus {
        let link = links.iter().find(|link| link.node == peer.node);
        let card = gossiped.iter().find(|gossiped| gossiped.node == peer.node).map(|gossiped| &gossiped.card);
        NodeStatus {
            node: peer.node.clone(),
            me: false,
            live: peer.live,
            role: match (peer.forgot, peer.is_voter) {
                (true, _) => Role::Barred,
                (false, true) => Role::Voter,
                (false, false) => Role::Observer,
            },
            storage_id: peer.storage_id.or(card.map(|card| card.storage_id)),
            address: card.map(|card| card.address).or(link.map(|link| link.addr)).map(|addr| addr.to_string()),
            round_trip_us: link.map(|link| u64::try_from(link.round_trip.as_micros()).unwrap_or(u64::MAX)),
            epoch: card.map(|card| card.epoch),
            open_shards: card.map(|card| card.open_shards),
            pending_frames: card.map(|card| card.pending_frames),
            clock_skew_us: peer.clock_skew_us,
            in_step: peer.in_step,
            lag_frames: card.map(|card| card.lag_frames),
        }
    }
}

/// Describes a refused peer connection: the peer, if known, and the reason.
fn refused(refusal: &transport::Refusal) -> String {
    let node = refusal.node.as_ref().map_or_else(String::new, |node| format!("{node} at "));
    format!("{node}{}: {}", refusal.addr, refusal.reason)
}

fn pin(shard: &ShardId, nodes: Vec<NodeId>) -> Pin {
    Pin { org: shard.org.clone(), namespace: shard.namespace.clone(), nodes }
}

#[async_trait]
impl Govern for NodeView {
    async fn change(&self, change: VoterChange) -> Result<(), ChangeError> {
        self.scaling.iter().try_for_each(|scaling| scaling.check_change(&change))?;
        self.replicator.change(change).await
    }

    async fn recover(&self) -> Result<(), ChangeError> {
        self.replicator.recover().await
    }

    fn scrub(&self, shard: Option<ShardId>) -> Result<(), ChangeError> {
        self.replicator.scrub(shard).map_err(|why| ChangeError::Unavailable(why.to_string()))
    }
}

impl Observe for NodeView {
    fn cluster(&self) -> ClusterStatus {
        let status = self.replicator.status();
        let membership = self.handshake.membership();
        let placement = membership.next_placement();
        let links = self.transport.links();
        let gossiped = self.gossip.read().as_ref().map(|gossip| gossip.peers()).unwrap_or_default();
        let mut nodes: Vec<_> = status.peers.iter().map(|peer| self.peer(peer, &links, &gossiped)).collect();
        if !membership.has_vote(&self.node) {
            // Observers are not connected with each other, and in a large fleet they hear no gossip of each other.
            for other in nodes.iter_mut().filter(|node| node.role == Role::Observer) {
                other.live |= gossiped.iter().any(|peer| peer.live && peer.node == other.node);
            }
            // In such a fleet, leave out the observers of which this node knows nothing, rather than show them as down.
            if membership.observer_count() > gossip::MESH_OBSERVERS_MAX {
                nodes.retain(|node| node.live || node.role != Role::Observer);
            }
        }
        nodes.push(self.me(&status));
        nodes.sort_by(|a, b| a.node.cmp(&b.node));
        let shown = ClusterStatus {
            cluster: self.cluster.clone(),
            node: self.node.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            epoch: membership.epoch(),
            voters: membership.voter_names(),
            replication_factor: placement.replication_factor.map(|factor| factor as u64),
            pins: placement.pins.iter().map(|(shard, slots)| pin(shard, membership.names_of(slots))).collect(),
            joint: membership.is_joint(),
            change: self.replicator.change_status(),
            nodes,
            open_shards: self.manager.open_shard_count() as u64,
            decisions: status.decisions,
            pending_frames: status.pending as u64,
            outbox: OutboxFigures {
                entries: status.outbox.entries as u64,
                bytes: status.outbox.bytes as u64,
                oldest_ms: status.outbox.oldest_age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
                drained: status.outbox.counts.drained,
                superseded: status.outbox.counts.superseded,
                replaced: status.outbox.counts.replaced,
            },
            scrub: *self.replicator.scrub_status().borrow(),
            unready: self.ready().err(),
            notes: self.notes(),
            ahead_of_time_ms: status.ahead_of_time.map(|ahead| u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX)),
            refusals: self.transport.refusals().iter().map(refused).collect(),
            degraded: None,
        };
        // A cluster that works although voters are missing is reported as degraded.
        let mut shown = if status.health().is_ok() { shown.with_missing_votes() } else { shown };
        if let (Some(degraded), Some(short)) = (&mut shown.degraded, self.short_of_replicas(&status)) {
            *degraded = format!("{degraded}; {short}");
        }
        shown
    }

    fn versions(&self) -> BTreeMap<NodeId, String> {
        let mut versions = self.gossip.read().as_ref().map(|gossip| gossip.versions()).unwrap_or_default();
        versions.insert(self.node.clone(), env!("CARGO_PKG_VERSION").to_owned());
        versions
    }

    fn protocol_level(&self) -> Option<u16> {
        Some(self.handshake.protocol_level().0)
    }

    fn vitals(&self) -> BTreeMap<NodeId, Vitals> {
        let mut vitals = self.gossip.read().as_ref().map(|gossip| gossip.vitals()).unwrap_or_default();
        vitals.extend(self.samples.lock().vitals.map(|own| (self.node.clone(), own)));
        vitals
    }

    fn scaling(&self) -> Option<Scaling> {
        self.scaling.as_ref()?.status()
    }

    fn measured_metrics(&self) -> String {
        self.samples.lock().metrics()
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
        let health = status.health().and(status.not_replaced.clone().map_or(Ok(()), Err));
        let health = health.map_err(|why| self.with_refusal(&status, why));
        // `check_filled` fails while the cluster is restoring itself from its backups, or may have to.
        health.and(self.replay.check(self.manager.is_overloaded())).and(self.backups.check_filled())
    }

    fn ready(&self) -> Result<(), String> {
        if self.draining.load(Ordering::Relaxed) {
            return Err("this node is shutting down".to_owned());
        }
        if let Some(why) = self.obstacle.read().as_ref().and_then(|obstacle| obstacle.borrow().clone()) {
            return Err(why);
        }
        let status = self.replicator.status();
        status
            .ready()
            .map_err(|why| self.with_refusal(&status, why))
            .and(self.replay.check(self.manager.is_overloaded()))
            .and(self.backups.check_filled())
            .and(self.scaling.iter().try_for_each(|scaling| scaling.check_ready(&self.handshake)))
    }

    fn notes(&self) -> Vec<String> {
        let status = self.replicator.status();
        let mut notes = status.notes();
        notes.extend(self.replicator.lost_note());
        notes.extend(self.backups.notes.lock().iter().cloned());
        notes.extend(self.short_of_replicas(&status).into_iter().chain(self.replicator.scrub_note()));
        // A negative clock offset means that the cluster's time, which versions are made of, is behind the date.
        if let Ok(seconds @ 1..) = u64::try_from(self.manager.clock_offset().seconds().saturating_neg()) {
            let behind = humantime::format_duration(std::time::Duration::from_secs(seconds));
            notes.push(format!(
                "versions are {behind} behind the date, as clocks were set ahead; they are not to be read as dates"
            ));
        }
        notes
    }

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
