//! A call to a replica of a remote shard. If that fails or falls silent, the next replica is asked.

use serde::de::DeserializeOwned;

use super::messages::ReplicaQuery;
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::parts::PartialAnswer;
use crate::api::execution::service::Service;
use crate::messagepack;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::{NoAnswer, WatchedCall};
use crate::store::Rejection;
use crate::timers::{HOME_PATIENCE, POLL_PATIENCE, REPLICA_PATIENCE};
use crate::types::{Key, NodeId, ShardId};

pub(super) struct ReplicaCall {
    call: WatchedCall,
    /// For an answer while it arrives. `None` for a poll, whose changes would be lost by a refusal.
    memory: Option<Reservation>,
}

impl ReplicaCall {
    pub(super) fn replica(&self) -> &NodeId {
        self.call.node()
    }

    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Result<T, Rejection> {
        let mut partial = PartialAnswer::default();
        let answer = loop {
            match self.call.next().await.and_then(|part| partial.add(&part)) {
                Ok(Some(encoded)) => break messagepack::decode(&encoded).ok(),
                Ok(None) => {}
                Err(NoAnswer::Silent) => return Err(no_answer(self.replica())),
                Err(NoAnswer::Ended | NoAnswer::Refused) => break None,
            }
            if let Some(memory) = &mut self.memory {
                memory.resize(partial.len()).map_err(|why| Rejection::Busy(why.to_string()))?;
            }
        };
        let answer = answer.unwrap_or_else(|| Err(no_answer(self.replica())));
        if matches!(answer, Err(Rejection::NoQuorum(_))) {
            self.call.on_unfit();
        }
        answer
    }
}

fn no_answer(replica: &NodeId) -> Rejection {
    Rejection::NoQuorum(format!("{replica} does not answer"))
}

/// The error for what a copy could have answered without the replicas.
pub(in crate::api::execution) fn without_copy_error(shard: &ShardId, why: &str) -> ApiError {
    ApiError::NoQuorum(format!("this node keeps no copy of {shard} (see store.copy_size_max), and {why}"))
}

impl Service {
    /// Returns the first answer, and the call for further ones.
    pub(super) async fn call_replica<T: DeserializeOwned>(
        &self,
        replica: &NodeId,
        shard: &ShardId,
        query: &ReplicaQuery,
    ) -> Result<(T, ReplicaCall), Rejection> {
        let peers = self.peers.get().ok_or_else(|| no_answer(replica))?;
        let has_other = || peers.liveness().best_replica(shard, std::slice::from_ref(replica)).is_some();
        let patience = match query {
            _ if query.is_poll() => POLL_PATIENCE,
            ReplicaQuery::Read(..) if has_other() => HOME_PATIENCE,
            _ => REPLICA_PATIENCE,
        };
        let call = self.call_watched(&PeerMessage::RemoteShard, replica, patience, &(shard, query)).await;
        let call = call.map_err(|why| match why {
            NoAnswer::Refused => {
                Rejection::Busy(format!("there is no memory to send this long command to {replica}; try again"))
            }
            NoAnswer::Silent | NoAnswer::Ended => no_answer(replica),
        })?;
        let memory = (!query.is_poll()).then(|| self.pools.large_responses.reservation_for(&shard.org));
        let mut call = ReplicaCall { call, memory };
        Ok((call.next().await?, call))
    }

    /// Asks the connected replicas in turn, the best live one first.
    pub(super) async fn call_any_replica<T: DeserializeOwned>(
        &self,
        shard: &ShardId,
        query: &ReplicaQuery,
    ) -> Result<(T, ReplicaCall), ApiError> {
        let (mut asked, mut failure) = (Vec::new(), Rejection::NoQuorum("no replica is connected".to_owned()));
        while let Some(replica) = self.next_replica(shard, query, &asked) {
            match self.call_replica(&replica, shard, query).await {
                Ok(answer) => {
                    if query.scan_cursor().is_some() {
                        self.remote.note_scan(shard, replica);
                    }
                    return Ok(answer);
                }
                Err(why) => failure = why,
            }
            asked.push(replica);
        }
        Err(match failure {
            Rejection::NoQuorum(why) => without_copy_error(shard, &why),
            other => other.into(),
        })
    }

    fn next_replica(&self, shard: &ShardId, query: &ReplicaQuery, asked: &[NodeId]) -> Option<NodeId> {
        let (peers, liveness) = self.peers.get().map(|peers| (peers, peers.liveness()))?;
        // A cursor is cheap only on the file that gave it. So a scan goes on there, even if another caller has found that replica silent.
        let has_cursor = matches!(query.scan_cursor(), Some(1..));
        let scanned = self.remote.scanned_on.lock().get(shard).filter(|_| has_cursor && asked.is_empty()).cloned();
        let best = scanned.or_else(|| match query {
            // Reads spread over the replicas, and each replica is asked for the same keys again.
            ReplicaQuery::Read(key, _) | ReplicaQuery::Assemble(key, _) => {
                liveness.best_replica_for(shard, &Key::internal(format_args!("{} {key}", peers.identity().0)), asked)
            }
            _ => liveness.best_replica(shard, asked),
        });
        best.or_else(|| liveness.home(shard, |node| !asked.contains(node)))
    }
}
