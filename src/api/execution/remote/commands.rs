//! Commands that only read, and that a replica runs for a node without a copy. They need no receipt, so any replica will do, and
//! they may be sent again to another.

use super::messages::{AssembledRow, ReadAnswer, ReadHandler, ReadRequest, ReplicaQuery, SentReply};
use crate::api::admission::budget::Deadline;
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Address;
use crate::api::execution::service::Service;
use crate::store::update::Row;
use crate::types::{Key, ShardId};

impl Service {
    /// From now on `handler` runs the reads of other nodes.
    pub(in crate::api) fn serve_reads(&self, handler: ReadHandler) {
        *self.remote.read_handler.write() = Some(handler);
    }

    /// Whether the shard is remote, so that its replicas run this node's reads.
    pub(in crate::api) fn reads_on_replicas(&self, shard: &ShardId) -> bool {
        self.replicator.is_remote(shard) && self.peers.get().is_some()
    }

    /// Has reads of named keys run. The first of those keys picks the replica, together with this node's name.
    pub(in crate::api) async fn read_on_replica(
        &self,
        shard: &ShardId,
        first_key: &Key,
        request: ReadRequest,
    ) -> ReadAnswer {
        let _permit = self.permits.remote_reads.take(Some(&shard.org)).await;
        Ok(self.call_any_replica(shard, &ReplicaQuery::Read(first_key.clone(), request)).await?.0)
    }

    /// The same on the replica that reports the shard's changes, and on no other. `None` if that does not answer.
    pub(in crate::api) async fn read_where_followed(
        &self,
        shard: &ShardId,
        first_key: &Key,
        request: ReadRequest,
    ) -> Option<Vec<SentReply>> {
        let _permit = self.permits.remote_reads.take(Some(&shard.org)).await;
        let (replica, _) = self.follower(shard)?.progress.borrow().subscription.clone()?;
        let query = ReplicaQuery::Read(first_key.clone(), request);
        Some(self.call_replica(&replica, shard, &query).await.ok()?.0)
    }

    /// Has the whole collection under this `head` put together. If writers have replaced its pages meanwhile, a later row is returned.
    pub(in crate::api) async fn assemble_on_replica(
        &self,
        Address { shard, key }: Address,
        head: Row,
        deadline: &Deadline,
    ) -> Result<Option<Row>, ApiError> {
        let assemble = async {
            let _permit = self.permits.remote_reads.take(Some(&shard.org)).await;
            self.call_any_replica::<AssembledRow>(&shard, &ReplicaQuery::Assemble(key, head)).await
        };
        let in_time = Box::pin(tokio::time::timeout(deadline.left(), assemble)).await;
        in_time.unwrap_or(Err(ApiError::Timeout(Written::No)))?.0.map_err(ApiError::TooLarge)
    }

    /// Has a command run that searches all keys. A `SCAN` has a `cursor`.
    pub(in crate::api) async fn search_on_replica(
        &self,
        shard: &ShardId,
        cursor: Option<u64>,
        request: ReadRequest,
    ) -> ReadAnswer {
        self.list_remotely(shard, ReplicaQuery::Search(cursor, request)).await
    }
}
