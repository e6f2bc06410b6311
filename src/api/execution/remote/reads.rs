//! The rows that a node remembers of a remote shard.

use super::call::without_copy_error;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::service::Service;
use crate::replication::register::ReadVersion;
use crate::store::update::Row;
use crate::store::{Stored, StoredRow};
use crate::types::{Key, ShardId};

impl Service {
    /// Reads a key while no majority answers. Only a local write is answered, or a row whose lease was never recalled.
    pub(in crate::api) fn read_remembered(&self, at: &Address) -> Result<Option<Row>, ApiError> {
        if let Some(row) = self.read_local_write(at) {
            return Ok(row);
        }
        let is_leased = |stored: &Stored| {
            let version = ReadVersion::of(&at.key, stored, self.store().time());
            self.peers.get().zip(version).is_some_and(|(peers, read)| peers.leases().is_unrecalled(&at.shard, &read))
        };
        let Some(stored) = self.remote_row(&at.shard, &at.key).filter(is_leased) else {
            return Err(self.refuse_without_majority(&at.shard));
        };
        self.metrics.fresh_reads.by_fallback.increment(1);
        Ok(stored.row.and_then(StoredRow::into_row))
    }

    /// Counts a read as refused, and returns its error.
    pub(in crate::api) fn refuse_without_majority(&self, shard: &ShardId) -> ApiError {
        self.metrics.fresh_reads.refused.increment(1);
        without_copy_error(shard, "no majority answers")
    }

    /// What a round without a copy last found of the key. `None` if that is not known.
    pub(in crate::api) fn remote_row(&self, shard: &ShardId, key: &Key) -> Option<Stored> {
        self.store().loaded_shard(shard)?.remote_row_after_flush(key)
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
