//! The API's view of the other nodes, for forwarding commands: which node is a shard's *home* (where its contended commands run), and the
//! calls to that node from the *origin* (the node whose client sent them). It also carries *queries*, which ask other nodes
//! about their clients (`resp/peer_queries.rs`) and the keys that those have used (`quota/recency.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::RwLock;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::cluster::hello::{VERSION_WITH_FORWARDING, VERSION_WITH_QUERIES, VERSION_WITH_REMOTE_SHARDS};
use crate::cluster::membership::majority;
use crate::replication::quorum::NodeHandshake;
use crate::transport::{Call, CallError, Transport};
use crate::types::{Ballot, Key, NodeId, ShardId, Slot};

#[derive(Clone, Copy)]
pub(in crate::api) struct CallKind {
    /// Begins each request: a MessagePack string that distinguishes it from other kinds of call.
    prefix: &'static [u8],
    since_version: u16,
}

impl CallKind {
    pub(in crate::api) const COMMANDS: Self =
        Self { prefix: b"\xaacommands 1", since_version: VERSION_WITH_FORWARDING };
    pub(in crate::api) const QUERY: Self = Self { prefix: b"\xa9queries 1", since_version: VERSION_WITH_QUERIES };
    pub(in crate::api) const ACCESS_TIMES: Self =
        Self { prefix: b"\xaeaccess times 1", since_version: VERSION_WITH_QUERIES };
    pub(in crate::api) const REMOTE: Self = Self { prefix: b"\xa8remote 1", since_version: VERSION_WITH_REMOTE_SHARDS };
    const ALL: [Self; 4] = [Self::COMMANDS, Self::QUERY, Self::ACCESS_TIMES, Self::REMOTE];
}

type CallHandler = Box<dyn Fn(Call) + Send + Sync>;

pub(crate) struct Peers {
    transport: Arc<dyn Transport>,
    handshake: Arc<NodeHandshake>,
    /// By prefix. A call that comes before its handler is dropped.
    handlers: RwLock<BTreeMap<&'static [u8], CallHandler>>,
}

/// A shard's home, if that is another node, and the round-trip time to it.
pub(in crate::api) struct Home {
    pub(in crate::api) node: NodeId,
    pub(in crate::api) round_trip: Duration,
}

impl Peers {
    pub(crate) fn new(transport: Arc<dyn Transport>, handshake: Arc<NodeHandshake>) -> Arc<Self> {
        Arc::new(Self { transport, handshake, handlers: RwLock::default() })
    }

    /// Handles the calls that forward commands or carry queries, and passes all others on, until the transport ends.
    pub(crate) async fn serve(self: Arc<Self>, mut calls: mpsc::Receiver<Call>, others: mpsc::Sender<Call>) {
        while let Some(mut call) = calls.recv().await {
            if let Some(kind) = CallKind::ALL.iter().find(|kind| call.request.starts_with(kind.prefix)) {
                call.request.advance(kind.prefix.len());
                if let Some(handler) = self.handlers.read().get(kind.prefix) {
                    handler(call);
                }
            } else if others.send(call).await.is_err() {
                return;
            }
        }
    }

    /// Sets the handler for other nodes' calls of this kind.
    pub(in crate::api) fn set_handler(&self, kind: CallKind, handler: impl Fn(Call) + Send + Sync + 'static) {
        self.handlers.write().insert(kind.prefix, Box::new(handler));
    }

    /// Sends `request` to `node`, and returns the stream of its answers.
    pub(in crate::api) async fn call(
        &self,
        CallKind { prefix, since_version }: CallKind,
        node: &NodeId,
        request: &impl Serialize,
    ) -> Result<mpsc::Receiver<Result<Bytes, CallError>>, CallError> {
        if self.handshake.older_than(since_version).contains(node) {
            return Err(CallError::NotConnected(node.clone()));
        }
        let mut bytes = prefix.to_vec();
        rmp_serde::encode::write(&mut bytes, request)
            .map_err(|why| CallError::Broken(node.clone(), why.to_string()))?;
        self.transport.call(node, bytes.into()).await
    }

    /// The shard's best replica by rendezvous hash, among those that are reachable and `is_eligible`. `None` if that is this node.
    pub(in crate::api) fn home(&self, shard: &ShardId, is_eligible: impl Fn(&NodeId) -> bool) -> Option<Home> {
        let (membership, links, me) = (self.handshake.membership(), self.transport.links(), self.handshake.node());
        let link = |node: &NodeId| links.iter().find(|link| link.node == *node);
        let older = self.handshake.older_than(VERSION_WITH_FORWARDING);
        let is_candidate =
            |node: &NodeId| *node == me || (link(node).is_some() && !older.contains(node) && is_eligible(node));
        // `Membership::home` ranks the replicas for one key. A fixed key gives the whole shard one home.
        let home = membership.home(shard, &Key::internal(format_args!("home")), |member| is_candidate(&member.node))?;
        link(&home.node).map(|link| Home { node: link.node.clone(), round_trip: link.round_trip })
    }

    pub(in crate::api) fn round_trip(&self, node: &NodeId) -> Option<Duration> {
        self.transport.links().iter().find(|link| link.node == *node).map(|link| link.round_trip)
    }

    /// Whether this node votes on the shard, as far as it knows. Only a replica can be a home, so forwarded batches never wait in a cycle.
    pub(in crate::api) fn is_replica(&self, shard: &ShardId) -> bool {
        self.handshake.slot().is_some_and(|slot| self.handshake.membership().is_replica(shard, slot.replica()))
    }

    pub(in crate::api) fn other_replicas(&self, shard: &ShardId) -> Vec<NodeId> {
        let (membership, me) = (self.handshake.membership(), self.handshake.node());
        let members = membership.members().iter().filter(|member| membership.is_replica(shard, member.slot_index()));
        members.map(|member| member.node.clone()).filter(|node| *node != me).collect()
    }

    /// Whether this node and those that it is connected to are a majority of the shard's replicas.
    pub(in crate::api) fn reaches_majority(&self, shard: &ShardId) -> bool {
        let (membership, me) = (self.handshake.membership(), self.handshake.node());
        let is_reached = |node: &NodeId| *node == me || self.handshake.connected_disk(node).is_some();
        membership
            .quorums_on(shard)
            .is_met(|slot| membership.member(slot).is_some_and(|member| is_reached(&member.node)))
    }

    /// How many replicas have a chosen write, at least.
    pub(in crate::api) fn majority(&self) -> usize {
        let membership = self.handshake.membership();
        majority(
            membership.current_placement().replicas_per_shard().min(membership.next_placement().replicas_per_shard()),
        )
    }

    /// This node's name, and its slot if it has one yet.
    pub(in crate::api) fn identity(&self) -> (NodeId, Option<Slot>) {
        (self.handshake.node(), self.handshake.slot())
    }

    /// The connected nodes that answer queries. On an observer also the nearest voter among them, which can reach the other observers.
    pub(in crate::api) fn to_query(&self) -> (Vec<NodeId>, Option<NodeId>) {
        let (membership, older) = (self.handshake.membership(), self.handshake.older_than(VERSION_WITH_QUERIES));
        let mut links = self.transport.links();
        links.retain(|link| !older.contains(&link.node));
        let nearest = links.iter().filter(|link| membership.has_vote(&link.node)).min_by_key(|link| link.round_trip);
        let relay = nearest.filter(|_| !membership.has_vote(&self.handshake.node())).map(|link| link.node.clone());
        (links.into_iter().map(|link| link.node).collect(), relay)
    }

    /// Whether this node's round wrote this version.
    pub(in crate::api) fn is_own(&self, version: Ballot) -> bool {
        self.handshake.slot() == Some(version.slot())
    }

    /// The node whose round wrote this version.
    pub(in crate::api) fn writer_of(&self, version: Ballot) -> Option<NodeId> {
        Some(self.handshake.membership().member(version.slot().replica())?.node.clone())
    }
}
