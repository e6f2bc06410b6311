//! A shard's rows as the leader's commands see them: the writes in flight, and under those the store. No later check would catch a wrong
//! row, so one that cannot be read is an error.

use std::sync::Arc;

use outrigger_log::InFlight;

use crate::store::update::Row;
use crate::store::{Error, Rejection, Shard, Store, StoredRow};
use crate::types::{Key, ShardId};

#[derive(Clone)]
pub(in crate::api) struct LeaderRows {
    id: ShardId,
    /// `None` if no write of the shard is committed.
    pub(in crate::api) stored: Option<Arc<Shard>>,
    in_flight: Arc<InFlight>,
}

impl LeaderRows {
    pub(super) async fn open(store: &Store, id: ShardId, in_flight: &Arc<InFlight>) -> Result<Self, Error> {
        let stored = store.find(&id).await?;
        if store.is_missing_rows(&id) {
            return Err(Rejection::Refused(format!("the leader has lost its file of {id}")).into());
        }
        Ok(Self { id, stored, in_flight: Arc::clone(in_flight) })
    }

    /// Whether the store has all writes, so that its keys can be listed.
    pub(super) fn is_applied(&self) -> bool {
        !self.in_flight.has_any(&self.id)
    }

    pub(in crate::api) fn in_flight(&self, key: &Key) -> Option<StoredRow> {
        self.in_flight.get(&self.id, key).map(|(op, upd)| StoredRow { op, upd, ballot: upd })
    }

    /// The key's last write. Blocks while the file is read.
    pub(in crate::api) fn last_write(&self, key: &Key) -> Result<Option<StoredRow>, Error> {
        match (self.in_flight(key), &self.stored) {
            (None, Some(shard)) => shard.stored(key),
            (row, _) => Ok(row),
        }
    }

    /// The same for an async task. A slow file is read on another thread.
    pub(super) async fn last_write_async(&self, key: &Key) -> Result<Option<StoredRow>, Error> {
        match (self.in_flight(key), &self.stored) {
            (None, Some(shard)) => Ok(shard.committed_row_without_blocking(key).await?.row),
            (row, _) => Ok(row),
        }
    }
}

/// What is left of a key's last write at this time.
pub(in crate::api) fn row_at(last_write: Option<StoredRow>, time: i64) -> Option<Row> {
    last_write?.into_row()?.at(time)
}
