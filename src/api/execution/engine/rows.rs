//! A shard's rows as the leader's commands see them: the writes in flight, and under those the store. No later check would catch a wrong
//! row, so one that cannot be read is an error.

use std::sync::Arc;

use outrigger_log::InFlight;

use super::causes::{Causes, StoredValue};
use crate::api::error::{ApiError, Written};
use crate::store::update::{Op, Row};
use crate::store::{Error, Rejection, Shard, Store, StoredRow, flush_marker, flushed_up_to, is_flushed};
use crate::types::{Ballot, Key, ShardId, Value};

#[derive(Clone)]
pub(in crate::api) struct LeaderRows {
    id: ShardId,
    /// `None` if no write of the shard is committed.
    pub(in crate::api) stored: Option<Arc<Shard>>,
    in_flight: Arc<InFlight>,
    /// That of the last flush, or zero.
    flush_version: Ballot,
    causes: Arc<Causes>,
}

impl LeaderRows {
    pub(super) async fn open(
        store: &Store,
        id: ShardId,
        in_flight: &Arc<InFlight>,
        causes: &Arc<Causes>,
    ) -> Result<Self, Error> {
        let stored = store.find(&id).await?;
        if store.is_missing_rows(&id) {
            return Err(Rejection::Refused(format!(
                "the leader has lost its file of {id}; if that lasts, see `outrigger status`"
            ))
            .into());
        }
        let flush_version = match in_flight.get(&id, &flush_marker()) {
            Some(StoredRow { op: Op::Put(_), upd, .. }) => upd,
            _ => stored.as_ref().map_or(Ballot::ZERO, |shard| shard.flush_version()),
        };
        Ok(Self { id, stored, in_flight: Arc::clone(in_flight), flush_version, causes: Arc::clone(causes) })
    }

    /// Whether the store has all writes, so that its keys can be listed.
    pub(super) fn is_applied(&self) -> bool {
        !self.in_flight.has_any(&self.id)
    }

    /// See [`InFlight::touch_all`].
    pub(in crate::api) fn touch_all(&self) {
        self.in_flight.touch_all();
    }

    /// See [`InFlight::note_deletion`].
    pub(super) fn note_deletion(&self, key: Option<&Key>) {
        self.in_flight.note_deletion(&self.id, key);
    }

    /// See [`InFlight::keep`].
    pub(super) fn keep(&self, guard: impl Send + 'static) {
        self.in_flight.keep(guard);
    }

    pub(in crate::api) fn in_flight(&self, key: &Key) -> Option<StoredRow> {
        self.in_flight.get(&self.id, key)
    }

    /// The key's last write, which may be a flush. Blocks while the file is read.
    pub(in crate::api) fn last_write(&self, key: &Key) -> Result<Option<StoredRow>, Error> {
        Ok(self.stored_row(key)?.map(|row| self.after_flush(key, row)))
    }

    /// The same for an async task. A slow file is read on another thread.
    pub(super) async fn last_write_async(&self, key: &Key) -> Result<Option<StoredRow>, Error> {
        Ok(self.stored_row_async(key).await?.map(|row| self.after_flush(key, row)))
    }

    /// The key's row, even if that is flushed. Blocking.
    pub(super) fn stored_row(&self, key: &Key) -> Result<Option<StoredRow>, Error> {
        let row = match (self.in_flight(key), &self.stored) {
            (None, Some(shard)) => shard.stored(key)?,
            (row, _) => row,
        };
        Ok(row.inspect(|row| self.note(key, row)))
    }

    pub(super) async fn stored_row_async(&self, key: &Key) -> Result<Option<StoredRow>, Error> {
        let row = match (self.in_flight(key), &self.stored) {
            (None, Some(shard)) => shard.committed_row_without_blocking(key).await?.row,
            (row, _) => row,
        };
        Ok(row.inspect(|row| self.note(key, row)))
    }

    fn note(&self, key: &Key, row: &StoredRow) {
        if self.is_flushed(key, row) {
            self.causes.note(key, StoredValue::Hidden(self.flush_version));
        } else if key.is_internal() && *key == flush_marker() {
            self.causes.note(key, StoredValue::Hidden(row.upd));
        } else if let Some(expiry) = row.op.value().and_then(Value::expires) {
            self.causes.note(key, StoredValue::Expiring(expiry, row.upd));
        }
    }

    /// Whether the row has a value that no client sees any more.
    pub(super) fn is_garbage(&self, key: &Key, row: &StoredRow, time: i64) -> bool {
        self.is_flushed(key, row) || row.op.value().is_some_and(|value| value.has_expired(time))
    }

    fn is_flushed(&self, key: &Key, row: &StoredRow) -> bool {
        row.op != Op::Del && is_flushed(row.upd, flushed_up_to(key, self.flush_version))
    }

    fn after_flush(&self, key: &Key, row: StoredRow) -> StoredRow {
        let version = self.flush_version;
        if self.is_flushed(key, &row) { StoredRow { op: Op::Del, upd: version, ballot: version } } else { row }
    }
}

/// What is left of a key's last write at this time.
pub(in crate::api) fn row_at(last_write: Option<StoredRow>, time: i64) -> Option<Row> {
    last_write?.into_row()?.at(time)
}

pub(super) fn store_error(error: Error) -> ApiError {
    ApiError::from_store(error, Written::No)
}
