//! The rows that a node remembers of a remote shard.

use crate::api::execution::service::Service;
use crate::store::Stored;
use crate::store::update::Row;
use crate::types::{Key, ShardId};

impl Service {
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
