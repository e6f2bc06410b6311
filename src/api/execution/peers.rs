//! The API's view of the other nodes, for forwarding commands: which node is a shard's *home* (where its contended commands run), and the
//! calls to that node from the *origin* (the node whose client sent them). It also carries *queries*, which ask other nodes
//! about their clients (`resp/peer_queries.rs`) and the keys that those have used (`quota/recency.rs`).

use std::sync::Arc;

use outrigger_log::{GroupId, PerGroup, Voters};
use parking_lot::MutexGuard;
use serde::Serialize;
use tokio::sync::watch;

use crate::cluster::hello::VERSION_WITH_WRITE_PRIORITIES;
use crate::cluster::membership::majority;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::{AnswerParts, ApiHandlers, DriverAccess, Liveness, NodeHandshake};
use crate::replication::register::LeaseHolder;
use crate::transport::CallError;
use crate::types::{Ballot, NodeId, ShardId, Slot};

pub(crate) struct Peers {
    driver: Arc<dyn DriverAccess>,
    /// Set on the Raft logs, where a shard's replicas are the voters of its group.
    groups: Option<PerGroup<watch::Receiver<Voters>>>,
}

impl Peers {
    pub(crate) fn new(driver: Arc<dyn DriverAccess>, groups: Option<PerGroup<watch::Receiver<Voters>>>) -> Arc<Self> {
        Arc::new(Self { driver, groups })
    }

    fn voters_of(&self, shard: &ShardId) -> Option<watch::Ref<'_, Voters>> {
        Some(self.groups.as_ref()?[GroupId::of(shard)].borrow())
    }

    pub(in crate::api) fn driver(&self) -> &dyn DriverAccess {
        &*self.driver
    }

    pub(in crate::api) fn liveness(&self) -> &Arc<Liveness> {
        self.driver.liveness()
    }

    pub(in crate::api) fn leases(&self) -> MutexGuard<'_, LeaseHolder> {
        self.driver.leases().lock()
    }

    pub(in crate::api) fn is_connected(&self, node: &NodeId) -> bool {
        self.handshake().connected_disk(node).is_some()
    }

    pub(in crate::api) fn knows_write_priorities(&self, node: &NodeId) -> bool {
        self.handshake().peer_speaks(node, VERSION_WITH_WRITE_PRIORITIES)
    }

    /// For the calls of other nodes.
    pub(in crate::api) fn handlers(&self) -> &ApiHandlers {
        self.driver.handlers()
    }

    fn handshake(&self) -> &NodeHandshake {
        self.driver.handshake()
    }

    /// Sends `request` to `node`, as the payload of the message `kind`. Returns the stream of its answers.
    pub(in crate::api) async fn call(
        &self,
        kind: &PeerMessage,
        node: &NodeId,
        request: &impl Serialize,
    ) -> Result<AnswerParts, CallError> {
        let payload = rmp_serde::to_vec(request).map_err(|why| CallError::Broken(node.clone(), why.to_string()))?;
        self.driver.call(node, kind, &payload).await
    }

    /// The same for a message without a payload.
    pub(in crate::api) async fn call_bare(&self, kind: &PeerMessage, node: &NodeId) -> Result<AnswerParts, CallError> {
        self.driver.call(node, kind, &[]).await
    }

    pub(in crate::api) fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.driver.links().into_iter().map(|link| link.node)
    }

    /// Whether this node votes on the shard, as far as it knows. Only a replica can be a home, so forwarded batches never wait in a cycle.
    pub(in crate::api) fn is_replica(&self, shard: &ShardId) -> bool {
        self.voters_of(shard)
            .map_or_else(|| self.handshake().is_replica(shard), |voters| voters.contains(&self.handshake().node()))
    }

    pub(in crate::api) fn other_replicas(&self, shard: &ShardId) -> Vec<NodeId> {
        let (membership, me) = (self.handshake().membership(), self.handshake().node());
        if let Some(voters) = self.voters_of(shard) {
            return voters.all().filter(|node| **node != me).cloned().collect();
        }
        let replicas = membership.voters().filter(|voter| membership.is_replica(shard, voter.slot_index()));
        replicas.map(|replica| replica.node.clone()).filter(|node| *node != me).collect()
    }

    /// Whether this node and those that it is connected to are a majority of the shard's replicas.
    pub(in crate::api) fn reaches_majority(&self, shard: &ShardId) -> bool {
        let (membership, me) = (self.handshake().membership(), self.handshake().node());
        let is_reached = |node: &NodeId| *node == me || self.handshake().connected_disk(node).is_some();
        if let Some(voters) = self.voters_of(shard) {
            return voters.is_majority(is_reached);
        }
        membership
            .quorums_on(shard)
            .is_met(|slot| membership.member(slot).is_some_and(|member| is_reached(&member.node)))
    }

    /// How many replicas have a chosen write, at least.
    pub(in crate::api) fn majority(&self) -> usize {
        let membership = self.handshake().membership();
        majority(
            membership.current_placement().replicas_per_shard().min(membership.next_placement().replicas_per_shard()),
        )
    }

    /// This node's name, and its slot if it has one yet.
    pub(in crate::api) fn identity(&self) -> (NodeId, Option<Slot>) {
        (self.handshake().node(), self.handshake().slot())
    }

    /// The connected nodes. On an observer also the nearest voter among them, which can reach the other observers.
    pub(in crate::api) fn to_query(&self) -> (Vec<NodeId>, Option<NodeId>) {
        let (membership, links) = (self.handshake().membership(), self.driver.links());
        let nearest = links.iter().filter(|link| membership.has_vote(&link.node)).min_by_key(|link| link.round_trip);
        let relay = nearest.filter(|_| !membership.has_vote(&self.handshake().node())).map(|link| link.node.clone());
        (links.into_iter().map(|link| link.node).collect(), relay)
    }

    /// Whether this node's round wrote this version.
    pub(in crate::api) fn is_own(&self, version: Ballot) -> bool {
        self.handshake().slot() == Some(version.slot())
    }

    /// The node whose round wrote this version.
    pub(in crate::api) fn writer_of(&self, version: Ballot) -> Option<NodeId> {
        Some(self.handshake().membership().member(version.slot().replica())?.node.clone())
    }
}
