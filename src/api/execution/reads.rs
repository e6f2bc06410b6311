//! Reads of one key.
//!
//! - `get` is a client's read, local or by a quorum. The latter tries a check first (`checked.rs`). The former is a fresh read
//!   unless this node has a current copy (`fresh.rs`).
//! - The `read_quorum…` methods ask a majority. They differ in whether they wait for *admission*, the limit on the bytes that are being
//!   replicated (`admission/load.rs`), and in what they do after a lost round.
//! - The `peek_row…` methods return whatever this node has at hand, as a guess that a transaction checks later.

use std::time::Duration;

use super::command::{Address, ClientGet, Consistency, Get, ReadConsistency};
use super::service::Service;
use super::writes::demand;
use crate::api::admission::budget::Deadline;
use crate::api::admission::load::LoadPermit;
use crate::api::error::{ApiError, Written};
use crate::replication::register::{Contended, OnConflict};
use crate::replication::writes::AckBy;
use crate::store::error::Error as StoreError;
use crate::store::update::{Row, Update};
use crate::store::{Rejection, Stored, WritePriority};
use crate::types::{Ballot, Key, ShardId};

impl Service {
    /// Reads one key. A local read of a shard that is not stored here finds nothing and creates nothing.
    pub async fn get(&self, get: Get) -> Result<Option<Row>, ApiError> {
        if get.consistency == Consistency::Quorum {
            // Not counted as in flight: quorum reads continue until the replicator stops, and would keep a drain from ever ending.
            let deadline = self.deadline(self.timeout(get.timeout));
            if let Some(mut rows) = self.read_checked(&get.at.shard, std::slice::from_ref(&get.at.key), &deadline).await
            {
                return Ok(rows.pop().flatten());
            }
            return Box::pin(self.read_quorum_within(get.at, get.timeout, &deadline)).await;
        }
        if let Some(engine) = self.engine.get() {
            return Box::pin(engine.get(self, &ClientGet::new(get.at, ReadConsistency::Local, get.timeout))).await;
        }
        if self.replicator.has_copy(&get.at.shard) && !self.replicator.is_behind_in(&get.at.shard) {
            let read = self.read_here(&get.at, get.timeout).await;
            // Otherwise the copy was given up meanwhile.
            if !self.replicator.is_remote(&get.at.shard) {
                return read;
            }
        }
        Box::pin(self.get_without_current_copy(&get)).await
    }

    /// Reads what this node has of the key, however old that is. Without a copy, that is only a local write.
    pub(super) async fn read_here(&self, at: &Address, timeout: Option<Duration>) -> Result<Option<Row>, ApiError> {
        let _token = self.track_request();
        match self.read_local(at, self.timeout(timeout)).await {
            // The copy may also have been given up during the read.
            _ if self.replicator.is_remote(&at.shard) => {
                self.read_local_write(at).ok_or_else(|| self.refuse_without_majority(&at.shard, 1))
            }
            Ok(row) => Ok(row),
            // A restart left the key's last write undecided; a quorum read settles it.
            Err(StoreError::Unsettled) => {
                Box::pin(self.read_stored_row_by_quorum(at, timeout)).await.map_err(ApiError::timeout_as_no_quorum)
            }
            Err(error) => Err(ApiError::from_store(error, Written::No)),
        }
    }

    /// Reads from this node's copy of the shard. Waits up to `timeout` for that copy if it has to be fetched first.
    async fn read_local(&self, at: &Address, timeout: Duration) -> Result<Option<Row>, StoreError> {
        // If this node has a local write of the key, it returns that, even without a copy of the rest of the shard.
        if !self.replicator.has_copy(&at.shard) {
            if let Some(row) = self.read_local_write(at) {
                return Ok(row);
            }
            let fetched = tokio::time::timeout(timeout, self.fetch_copy(&at.shard)).await;
            fetched.map_err(|_| Rejection::no_copy_within(&at.shard, timeout))??;
        }
        let Some(shard) = self.store().find(&at.shard).await? else { return Ok(None) };
        shard.read_without_blocking(&at.key).await
    }

    /// A quorum read in place of a local one. Like a local read, it returns only rows that were stored.
    ///
    /// A quorum read that shares its round with writes may see an intermediate value, which a later write of that round overwrites. In that
    /// case the row is read from this node's store, which has the round's result by then.
    pub(super) async fn read_stored_row_by_quorum(
        &self,
        address: &Address,
        timeout: Option<Duration>,
    ) -> Result<Option<Row>, ApiError> {
        let deadline = self.deadline(self.timeout(timeout));
        loop {
            let row = self.read_quorum(address.clone(), Some(deadline.left())).await?;
            // The version of an intermediate value is marked as overwritten.
            let is_intermediate = row.as_ref().is_some_and(|row| row.upd.is_overwritten());
            if !is_intermediate {
                return Ok(row);
            }
            // This fails while the shard's file is lost, or if the row was not remembered. The loop then tries another quorum read.
            if let Some(stored) = self.last_found(address).await.and_then(|stored| stored.row)
                && row.is_some_and(|row| stored.upd > row.upd)
            {
                return Ok(stored.into_row().and_then(|row| row.at(self.store().time())));
            }
            if deadline.left().is_zero() {
                return Err(ApiError::Busy(format!(
                    "this node's copy of {} cannot be read yet; try again",
                    address.shard
                )));
            }
        }
    }

    /// Whether the key has a local write: one that this node has acknowledged, and that the replicas have not agreed on yet.
    pub(in crate::api) fn has_local_write(&self, at: &Address) -> bool {
        self.store().loaded_shard(&at.shard).is_some_and(|shard| shard.has_local_write(&at.key))
    }

    /// What the key's local write shows, if it has one.
    pub(super) fn read_local_write(&self, at: &Address) -> Option<Option<Row>> {
        self.store().loaded_shard(&at.shard)?.read_local_write(&at.key)
    }

    /// `read_quorum` in the time that a check has left of the `deadline`. `requested` is the client's own timeout, if it has named one.
    async fn read_quorum_within(
        &self,
        at: Address,
        requested: Option<Duration>,
        deadline: &Deadline,
    ) -> Result<Option<Row>, ApiError> {
        let left = deadline.replication_timeout();
        let load_permit =
            self.load.admit(demand(&at, &Update::read(), Consistency::Quorum, requested.map(|_| left))).await?;
        // The default timeout starts anew after the wait for admission, less what the check has taken.
        let spent = if requested.is_some() { Duration::ZERO } else { deadline.timeout.saturating_sub(left) };
        self.read_quorum_admitted(&load_permit, at, load_permit.timeout.saturating_sub(spent)).await
    }

    /// A quorum read that first waits for admission. It retries lost rounds until the timeout.
    pub(super) async fn read_quorum(&self, at: Address, timeout: Option<Duration>) -> Result<Option<Row>, ApiError> {
        let load_permit = self.load.admit(demand(&at, &Update::read(), Consistency::Quorum, timeout)).await?;
        self.read_quorum_admitted(&load_permit, at, load_permit.timeout).await
    }

    /// A quorum read that first waits for admission. It is `Contended` if it keeps losing rounds to other nodes.
    pub(in crate::api) async fn read_quorum_unless_contended(
        &self,
        at: Address,
        timeout: Option<Duration>,
    ) -> Result<Result<Option<Row>, Contended>, ApiError> {
        let load_permit = self.load.admit(demand(&at, &Update::read(), Consistency::Quorum, timeout)).await?;
        Ok(self
            .propose_update(
                at,
                Update::read(),
                AckBy::Quorum(OnConflict::ReturnToCaller),
                WritePriority::default(),
                load_permit.timeout,
                Written::No,
            )
            .await?
            .map(|outcome| outcome.after))
    }

    /// A quorum read on behalf of a command that is already admitted.
    pub(super) async fn read_quorum_admitted(
        &self,
        _: &LoadPermit,
        at: Address,
        timeout: Duration,
    ) -> Result<Option<Row>, ApiError> {
        Ok(self
            .propose_update(
                at,
                Update::read(),
                AckBy::Quorum(OnConflict::Retry),
                WritePriority::default(),
                timeout,
                Written::No,
            )
            .await??
            .after)
    }

    /// For a key that was just read and had no value: a version above which it has not been written. `None` if the file cannot be read,
    /// or if a local read has found the value expired. Its deletion is yet to be written then, and is no change.
    pub(in crate::api) async fn absent_since(&self, at: &Address) -> Option<Ballot> {
        // The read has committed here what it found, even without a copy of the rest of the shard.
        let local_write = self
            .store()
            .loaded_shard(&at.shard)
            .and_then(|shard| shard.local_write_version(&at.key))
            .unwrap_or_default();
        let stored = self.last_found(at).await?;
        let value = stored.row.as_ref().and_then(|row| row.op.value());
        let has_expired = value.is_some_and(|value| value.has_expired(self.store().time()));
        (!has_expired).then(|| stored.last_write().max(stored.floor).max(local_write))
    }

    /// The newest row that this node has of the key, in its file or without one. `None` if the file cannot be read.
    pub(super) async fn last_found(&self, Address { shard, key }: &Address) -> Option<Stored> {
        let file = if self.replicator.is_remote(shard) { None } else { self.store().find(shard).await.ok()? };
        let in_file = match file {
            Some(file) => file.committed_row_without_blocking(key).await.ok()?,
            None => Stored::default(),
        };
        let in_file = self.store().after_flush(shard, key, in_file);
        Some(
            self.remote_row(shard, key)
                .filter(|known| !self.replicator.has_copy(shard) && known.ballot() > in_file.ballot())
                .unwrap_or(in_file),
        )
    }

    /// The row of a key in a shard whose file is not open, if it is in memory. That happens with new shards, and when more
    /// shards are in use than may be open at once. Without a copy, it is the row that a round has found last.
    pub(super) fn peek_row_in_memory(&self, shard: &ShardId, key: &Key) -> Option<Row> {
        let loaded = self.store().loaded_shard(shard)?;
        if self.replicator.has_copy(shard) {
            return loaded.read_from_memory(key);
        }
        let remembered =
            || loaded.remote_row_after_flush(key)?.row?.into_row().and_then(|row| row.at(self.store().time()));
        loaded.read_local_write(key).unwrap_or_else(remembered)
    }

    /// A guess at the key's row, from a write that is about to be visible, the open file or memory. It blocks if it has to read a slow
    /// file. A row whose size was just looked up is in the row cache, and needs no such read.
    pub(in crate::api) fn peek_row(&self, shard: &ShardId, key: &Key) -> Option<Row> {
        if let Some(chosen) = self.chosen_writes.row(shard, key, self.store()) {
            return chosen;
        }
        match self.shard_if_open(shard) {
            Some(open) => open.read(key).ok().flatten(),
            None => self.peek_row_in_memory(shard, key),
        }
    }

    /// `peek_row` for an async task, which must not block. A slow file is read on another thread.
    pub(in crate::api) async fn peek_row_async(&self, shard: &ShardId, key: &Key) -> Option<Row> {
        if let Some(chosen) = self.chosen_writes.row(shard, key, self.store()) {
            return chosen;
        }
        match self.shard_if_open(shard) {
            Some(open) => open.read_without_blocking(key).await.ok().flatten(),
            None => self.peek_row_in_memory(shard, key),
        }
    }
}
