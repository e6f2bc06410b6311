//! Queries about what each node keeps in its own memory for Redis clients: their names, their scripts and the keys that they track.
//!
//! A query goes to all connected nodes. Observers are not connected to each other, so an observer has one voter pass it on. A node that
//! does not answer in time is left out. The asking node has checked its client's rights.

use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};

use super::Shared;
use crate::api::admission::fair::FairSemaphore;
use crate::api::execution::peers::Peers;
use crate::api::execution::service::Service;
use crate::messagepack;
use crate::replication::peer_protocol::PeerMessage;
use crate::transport::Call;
use crate::types::{NodeId, Org, ShardId};

/// How many queries to all nodes, and how many requests to catch up, are under way at once. Each takes one of a link's few calls.
/// One org gets half of them at most.
const QUERIES_MAX: usize = 4;
/// No further node's clients are listed once the list has this size.
const LISTED_BYTES_SOFT_MAX: usize = 8 * 1024 * 1024;
/// A node has this part of the default timeout to answer.
const TIMEOUT_DIVISOR: u32 = 4;

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum PeerQuery {
    /// The lines of `CLIENT LIST` for the shard's clients that have a name: all, or those that are subscribers or are not.
    NamedClients(ShardId, Option<bool>),
    /// The text of the script with this digest.
    Script(Org, Bytes),
    FlushScripts(Org),
    /// These shards are about to be emptied.
    InvalidateAll(Vec<ShardId>),
    /// Is answered once the node has every write of the shard that was acknowledged before.
    CatchUp(ShardId),
}

impl PeerQuery {
    fn org(&self) -> Option<&Org> {
        match self {
            Self::NamedClients(shard, _) | Self::CatchUp(shard) => Some(&shard.org),
            Self::Script(org, _) | Self::FlushScripts(org) => Some(org),
            Self::InvalidateAll(shards) => shards.first().map(|shard| &shard.org),
        }
    }

    /// Adds one node's answer to those of the others. Breaks if no further one is needed.
    fn merge(&self, answers: &mut Vec<u8>, answer: &[u8]) -> ControlFlow<()> {
        answers.extend_from_slice(answer);
        let enough = if matches!(self, Self::Script(..)) { 1 } else { LISTED_BYTES_SOFT_MAX };
        if answers.len() >= enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

/// A query, and if it is to be passed on, the nodes that have been asked already.
type QueryRequest = (PeerQuery, Option<Vec<NodeId>>);

#[derive(Debug)]
pub(super) struct PeerQueries {
    to_all: FairSemaphore,
    /// These may take long, and must not hold up the others.
    catch_ups: FairSemaphore,
}

impl PeerQueries {
    /// From now on the node answers its peers' queries.
    pub(super) fn start(service: &Arc<Service>, shared: Weak<Shared>) -> Self {
        if let Some(peers) = service.nodes.get() {
            let service = Arc::downgrade(service);
            peers.handlers().query.set(move |call| {
                if let Some((shared, service)) = shared.upgrade().zip(service.upgrade()) {
                    tokio::spawn(async move {
                        tokio::select! {
                            biased;
                            _ = shared.serve_query(&service, &call) => {}
                            () = call.answers.closed() => {}
                        }
                    });
                }
            });
        }
        let permits = |label| service.pools.permits(label, QUERIES_MAX);
        Self { to_all: permits("peer_queries"), catch_ups: permits("replica_waits") }
    }

    /// The answers of all other nodes, joined.
    pub(super) async fn ask_all(&self, service: &Service, query: &PeerQuery) -> Vec<u8> {
        let mut answers = Vec::new();
        if let Some(peers) = service.nodes.get() {
            let (nodes, relay) = peers.to_query();
            self.ask_each(peers, &nodes, relay, query, service.timeout(None), &mut answers).await;
        }
        answers
    }

    async fn ask_each(
        &self,
        peers: &Peers,
        nodes: &[NodeId],
        relay: Option<NodeId>,
        query: &PeerQuery,
        default_timeout: Duration,
        answers: &mut Vec<u8>,
    ) {
        let hops = 1 + u32::from(relay.is_some());
        let all = async {
            let _permit = self.to_all.take(query.org()).await;
            let mut calls = FuturesUnordered::new();
            for node in nodes {
                calls.push(ask(peers, node, (query.clone(), (relay.as_ref() == Some(node)).then(|| nodes.to_vec()))));
            }
            while let Some(answer) = calls.next().await
                && query.merge(answers, &answer.unwrap_or_default()).is_continue()
            {}
        };
        let _ = tokio::time::timeout(default_timeout * hops / TIMEOUT_DIVISOR, all).await;
    }

    /// Whether `node` has confirmed that it has all acknowledged writes of the shard.
    pub(super) async fn catch_up(&self, peers: &Peers, node: &NodeId, shard: &ShardId) -> bool {
        let _permit = self.catch_ups.take(Some(&shard.org)).await;
        ask(peers, node, (PeerQuery::CatchUp(shard.clone()), None)).await.is_some()
    }
}

async fn ask(peers: &Peers, node: &NodeId, request: QueryRequest) -> Option<Bytes> {
    let answer = peers.call(&PeerMessage::Query, node, &request).await.ok()?.recv().await?.ok()?;
    messagepack::decode(&answer).ok()
}

impl Shared {
    /// Carries out a query that wants no answer, here and on all other nodes.
    pub(super) async fn tell_all(&self, service: &Service, query: PeerQuery) {
        self.answer_query(service, &query).await;
        self.peer_queries.ask_all(service, &query).await;
    }

    async fn serve_query(&self, service: &Service, call: &Call) -> Option<()> {
        let ((query, asked), peers): (QueryRequest, _) =
            (messagepack::decode(&call.request).ok()?, service.nodes.get()?);
        let (own, mut answers) = (self.answer_query(service, &query).await?, Vec::new());
        if query.merge(&mut answers, &own).is_continue()
            && let Some(asked) = asked
        {
            let (mut nodes, _) = peers.to_query();
            nodes.retain(|node| *node != call.node && !asked.contains(node));
            self.peer_queries.ask_each(peers, &nodes, None, &query, service.timeout(None), &mut answers).await;
            // The next observer that lacks the script then troubles no other.
            if let PeerQuery::Script(org, _) = &query
                && !answers.is_empty()
            {
                let _ = self.scripts.load(org, answers.clone().into());
            }
        }
        call.answers.send(rmp_serde::to_vec(&Bytes::from(answers)).ok()?.into()).await.ok()
    }

    async fn answer_query(&self, service: &Service, query: &PeerQuery) -> Option<Bytes> {
        match query {
            PeerQuery::NamedClients(shard, is_subscriber) => {
                let ((node, slot), is_blocked) =
                    (service.nodes.get()?.identity(), |id| self.blocked_clients.is_blocked(id));
                return Some(
                    self.clients
                        .list_for_peer(shard, *is_subscriber, (&node, slot?), service.monotonic(), is_blocked)
                        .into(),
                );
            }
            PeerQuery::Script(org, digest) => return Some(self.scripts.find(org, digest).unwrap_or_default()),
            PeerQuery::FlushScripts(org) => self.scripts.flush(org),
            PeerQuery::InvalidateAll(shards) => {
                // In this order, so that every read that is forgotten is followed by the invalidation.
                shards.iter().for_each(|shard| self.trackers.forget_reads(shard));
                self.clients.invalidate_all(shards);
            }
            PeerQuery::CatchUp(shard) => match service.engine.get() {
                Some(engine) => Box::pin(engine.catch_up_with_leader(shard)).await?,
                None => Box::pin(service.catch_up_before_listing(shard)).await.ok()?,
            },
        }
        Some(Bytes::new())
    }
}
