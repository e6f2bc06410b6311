//! Reads of single keys of a remote shard.

use super::call::without_copy_error;
use crate::api::error::ApiError;
use crate::api::execution::checked::SnapshotRead;
use crate::api::execution::command::Get;
use crate::api::execution::service::Service;
use crate::store::Stored;
use crate::store::update::Row;
use crate::types::{Key, ShardId};

impl Service {
    /// A local read. Without a copy that is a fresh read with nothing to fall back to.
    pub(in crate::api) async fn get_remote(&self, Get { at, timeout, .. }: &Get) -> Result<Option<Row>, ApiError> {
        if let Some(row) = self.read_local_write(at) {
            return Ok(row);
        }
        let read = async {
            // A majority that has just fallen silent may yet answer the round in time.
            let found = match self.read_fresh(&at.shard, std::slice::from_ref(&at.key), None, *timeout).await? {
                Some(SnapshotRead::Found(mut rows)) => rows.pop(),
                Some(SnapshotRead::Contended | SnapshotRead::KeyByKey) | None => None,
            };
            match found.filter(|row| row.as_ref().is_none_or(|row| !row.upd.is_overwritten())) {
                Some(row) => Ok(row),
                None => self.read_stored_row_by_quorum(at, *timeout).await,
            }
        };
        read.await.map_err(|why: ApiError| match why.timeout_as_no_quorum() {
            ApiError::NoQuorum(why) => without_copy_error(&at.shard, &format!("no majority answers: {why}")),
            other => other,
        })
    }

    /// What a round without a copy last found of the key. `None` if that is not known.
    pub(in crate::api) fn remote_row(&self, shard: &ShardId, key: &Key) -> Option<Stored> {
        self.store().loaded_shard(shard)?.remote_row(key)
    }

    /// A round remembers only records, so the keys that it has found absent are noted here.
    pub(in crate::api) fn remember_absences(&self, shard: &ShardId, keys: &[Key], rows: &[Option<Row>]) {
        if self.replicator.is_remote(shard) {
            let shard = self.store().shard(shard);
            keys.iter()
                .zip(rows)
                .filter(|(_, row)| row.is_none())
                .for_each(|(key, _)| shard.remember_remote_absence(key));
        }
    }
}
