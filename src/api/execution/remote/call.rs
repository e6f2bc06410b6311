//! A call to a replica of a remote shard. If that fails or falls silent, the next replica is asked.

use bytes::BytesMut;
use serde::de::DeserializeOwned;

use super::messages::{LAST_PART, ReplicaQuery};
use crate::api::error::ApiError;
use crate::api::execution::service::Service;
use crate::messagepack;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::{NoAnswer, WatchedCall};
use crate::store::Rejection;
use crate::timers::{POLL_PATIENCE, REPLICA_PATIENCE};
use crate::transport::MESSAGE_BYTES_MAX;
use crate::types::{NodeId, ShardId};

pub(super) struct ReplicaCall(WatchedCall);

impl ReplicaCall {
    pub(super) fn replica(&self) -> &NodeId {
        self.0.node()
    }

    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Result<T, Rejection> {
        let mut encoded = BytesMut::new();
        let answer = loop {
            let part = match self.0.next().await {
                Ok(part) => part,
                Err(NoAnswer::Silent) => return Err(no_answer(self.replica())),
                Err(NoAnswer::Ended) => break None,
            };
            let Some((mark, content)) = part.split_last().filter(|_| encoded.len() < MESSAGE_BYTES_MAX) else {
                break None;
            };
            encoded.extend_from_slice(content);
            if *mark == LAST_PART {
                break messagepack::decode(&encoded).ok();
            }
        };
        let answer = answer.unwrap_or_else(|| Err(no_answer(self.replica())));
        if matches!(answer, Err(Rejection::NoQuorum(_))) {
            self.0.on_unfit();
        }
        answer
    }
}

fn no_answer(replica: &NodeId) -> Rejection {
    Rejection::NoQuorum(format!("{replica} does not answer"))
}

/// The error for what a copy could have answered without the replicas.
pub(super) fn without_copy_error(shard: &ShardId, why: &str) -> ApiError {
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
        let patience = if matches!(query, ReplicaQuery::Poll(_)) { POLL_PATIENCE } else { REPLICA_PATIENCE };
        let peers = self.peers.get().ok_or_else(|| no_answer(replica))?;
        let call = peers.call_watched(&PeerMessage::RemoteShard, replica, patience, &(shard, query)).await;
        let mut call = ReplicaCall(call.map_err(|_| no_answer(replica))?);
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
                    if matches!(query, ReplicaQuery::Scan { .. }) {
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
        let liveness = self.peers.get()?.liveness();
        // A cursor is cheap only on the file that gave it. So a scan goes on there, even if another caller has found that replica silent.
        let has_cursor = matches!(query, ReplicaQuery::Scan { cursor: 1.., .. });
        let scanned = self.remote.scanned_on.lock().get(shard).filter(|_| has_cursor && asked.is_empty()).cloned();
        let best = scanned.or_else(|| liveness.best_replica(shard, asked));
        best.or_else(|| liveness.home(shard, |node| !asked.contains(node)))
    }
}
