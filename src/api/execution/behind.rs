//! Local reads of a node that [is behind](crate::replication::Replicator::is_behind). They ask a majority, or wait until the node has
//! caught up, whichever is sooner. Without a majority they answer from the copy, as usual.
//!
//! A node is behind after its start or an outage, until it has compared its rows with a majority. A *first copy* is the initial fetch of a
//! shard that this node does not hold yet. Reads that arrive during one also take whichever answers sooner, the copy or a majority.

use std::sync::Arc;
use std::time::Duration;

use super::command::{Address, Consistency, Get};
use super::service::Service;
use crate::api::error::ApiError;
use crate::store::Shard;
use crate::store::update::Row;
use crate::timers::MAJORITY_RETRY;
use crate::types::ShardId;

/// How long the read that begins a first copy waits for it.
const FIRST_COPY_WAIT: Duration = Duration::from_millis(100);

/// How to answer a local read on a node that is behind.
pub(super) enum BehindRead {
    /// With the row that a quorum has returned. `None` if the key has no value.
    FromQuorum(Option<Row>),
    UseLocalCopy,
}

impl Service {
    /// Reads the key from a quorum, unless this node catches up first or no majority answers.
    pub(super) async fn read_while_behind(&self, get: &Get) -> Result<BehindRead, ApiError> {
        // A quorum knows nothing of a local write.
        if self.has_local_write(&get.at) {
            return Ok(BehindRead::UseLocalCopy);
        }
        let read = |time_left| self.read_stored_row_by_quorum(&get.at, Some(time_left));
        let answer = self.ask_majority_while_behind(self.timeout(get.timeout), read).await?;
        Ok(answer.map_or(BehindRead::UseLocalCopy, BehindRead::FromQuorum))
    }

    /// The read that starts a shard's first copy waits briefly. A small shard is then complete after one read, and stays readable in an
    /// outage.
    pub(super) async fn begin_first_copy(&self, shard: &ShardId) {
        if !self.replicator.is_remote(shard) && !self.replicator.has_or_is_fetching_copy(shard) {
            let _ = Box::pin(tokio::time::timeout(FIRST_COPY_WAIT, self.fetch_copy(shard))).await;
        }
    }

    /// Races the `local` read, which waits for the shard's first copy, against a quorum read.
    pub(super) async fn race_first_copy_with_quorum_read<E>(
        &self,
        get: &Get,
        local: impl Future<Output = Result<Option<Row>, E>>,
    ) -> Result<Option<Row>, E> {
        // A quorum knows nothing of a local write.
        if self.has_local_write(&get.at) {
            return local.await;
        }
        self.begin_first_copy(&get.at.shard).await;
        tokio::select! {
            biased;
            read = local => read,
            Ok(row) = self.read_stored_row_by_quorum(&get.at, get.timeout) => Ok(row),
        }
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
                return Ok(stored.into_row().filter(|row| !row.value.has_expired(self.store().time())));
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

    /// Opens the shard for reading many keys. If the node is behind, it first tries to catch up on the shard.
    pub(in crate::api) async fn open_after_catch_up(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        // A first copy is fetched from a majority anyway.
        if self.replicator.is_behind() && self.replicator.has_copy(shard) {
            Box::pin(self.ask_majority_while_behind(self.timeout(None), |_| self.catch_up_before_listing(shard)))
                .await?;
            self.check_copy_is_kept(shard)?;
        }
        self.open_or_fetch_shard(shard).await
    }

    /// Waits until this node's copy has every write that any node has acknowledged.
    pub(in crate::api) async fn catch_up_before_listing(&self, shard: &ShardId) -> Result<(), ApiError> {
        let timeout = self.config().timeout_max;
        let timed_out =
            |_| ApiError::Busy(format!("this node is still fetching what it has missed of {shard}; try again"));
        tokio::time::timeout(timeout, self.catch_up(shard, Consistency::Quorum)).await.map_err(timed_out)?
    }

    /// Sends a `request` to a majority, and retries it until `timeout` has passed. `request` is given the time left. Returns `None` once
    /// the node has caught up, or if no majority answers. If the last try fails as `Busy`, that error is returned instead.
    pub(super) async fn ask_majority_while_behind<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        timeout: Duration,
        request: impl Fn(Duration) -> F,
    ) -> Result<Option<T>, ApiError> {
        let deadline = self.deadline(timeout);
        let retrying = async {
            loop {
                match request(deadline.left()).await {
                    Ok(answer) => return Ok(Some(answer)),
                    Err(_) if deadline.left() > 2 * MAJORITY_RETRY => tokio::time::sleep(MAJORITY_RETRY).await,
                    Err(why @ ApiError::Busy(_)) => return Err(why),
                    Err(_) => return Ok(None),
                }
            }
        };
        tokio::select! {
            biased;
            () = self.replicator.caught_up() => Ok(None),
            result = retrying => result,
        }
    }
}
