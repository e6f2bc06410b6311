//! A call to a replica of a remote shard. If that fails or falls silent, the next replica is asked.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use super::messages::{HEARTBEAT, LAST_PART, ReplicaQuery};
use crate::api::error::ApiError;
use crate::api::execution::peers::CallKind;
use crate::api::execution::service::Service;
use crate::messagepack;
use crate::store::Rejection;
use crate::transport::{CallError, MESSAGE_BYTES_MAX};
use crate::types::{NodeId, ShardId};

/// A replica is silent after so many missed heartbeats. They are counted, so that a pause of this node is not blamed on it.
const MISSED_HEARTBEATS_MAX: u32 = 10;
/// The same for a subscription, whose loss makes watchers start over.
const POLL_MISSED_HEARTBEATS_MAX: u32 = 30;
/// For how long a replica that has failed is asked last.
const AVOIDED_FOR: Duration = Duration::from_secs(5);

pub(super) struct ReplicaCall {
    pub(super) replica: NodeId,
    parts: mpsc::Receiver<Result<Bytes, CallError>>,
    missed_max: u32,
}

impl ReplicaCall {
    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Result<T, Rejection> {
        let mut encoded = BytesMut::new();
        while encoded.len() < MESSAGE_BYTES_MAX
            && let Some(Some(Ok(part))) = unless_silent(self.missed_max, self.parts.recv()).await
            && let Some((mark, content)) = part.split_last()
        {
            encoded.extend_from_slice(content);
            if *mark == LAST_PART {
                return messagepack::decode(&encoded).map_err(|_| no_answer(&self.replica))?;
            }
        }
        Err(no_answer(&self.replica))
    }
}

async fn unless_silent<T>(missed_max: u32, awaited: impl Future<Output = T>) -> Option<T> {
    let mut awaited = std::pin::pin!(awaited);
    for _ in 0..missed_max {
        if let Ok(output) = tokio::time::timeout(HEARTBEAT, &mut awaited).await {
            return Some(output);
        }
    }
    None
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
        let is_poll = matches!(query, ReplicaQuery::Poll(_));
        let missed_max = if is_poll { POLL_MISSED_HEARTBEATS_MAX } else { MISSED_HEARTBEATS_MAX };
        let answered = async {
            let open = async { self.peers.get()?.call(CallKind::REMOTE, replica, &(shard, query)).await.ok() };
            let parts = unless_silent(missed_max, open).await.flatten().ok_or_else(|| no_answer(replica))?;
            let mut call = ReplicaCall { replica: replica.clone(), parts, missed_max };
            Ok((call.next().await?, call))
        };
        answered.await.inspect_err(|why| self.on_replica_failed(replica, why))
    }

    /// Asks the connected replicas in turn. All nodes begin with the shard's home, so that a scan's cursors stay with one file.
    pub(super) async fn call_any_replica<T: DeserializeOwned>(
        &self,
        shard: &ShardId,
        query: &ReplicaQuery,
    ) -> Result<(T, ReplicaCall), ApiError> {
        let (mut asked, mut failure) = (Vec::new(), Rejection::NoQuorum("no replica is connected".to_owned()));
        while let Some(replica) = self.next_replica(shard, &asked) {
            match self.call_replica(&replica, shard, query).await {
                Ok(answer) => return Ok(answer),
                Err(why) => failure = why,
            }
            asked.push(replica);
        }
        Err(match failure {
            Rejection::NoQuorum(why) => without_copy_error(shard, &why),
            other => other.into(),
        })
    }

    fn next_replica(&self, shard: &ShardId, asked: &[NodeId]) -> Option<NodeId> {
        let (peers, mut failed_at) = (self.peers.get()?, self.remote.failed_at.lock());
        failed_at.retain(|_, at| self.monotonic() < *at + AVOIDED_FOR);
        let best = peers.home(shard, |node| !asked.contains(node) && !failed_at.contains_key(node));
        Some(best.or_else(|| peers.home(shard, |node| !asked.contains(node)))?.node)
    }

    pub(super) fn on_replica_failed(&self, replica: &NodeId, why: &Rejection) {
        if matches!(why, Rejection::NoQuorum(_)) {
            self.remote.failed_at.lock().insert(replica.clone(), self.monotonic());
        }
    }
}
