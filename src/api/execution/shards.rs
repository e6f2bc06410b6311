//! Looks up shards for requests, and carries out simple requests on a whole shard.
//!
//! No lookup creates a shard. Each one below may wait longer than the one before it:
//!
//! | method | waits for |
//! | --- | --- |
//! | `shard_if_open` | nothing |
//! | `find_here` | the shard's file to be opened |
//! | `find` | a first copy from the replicas, if this node has none |
//! | `open_after_catch_up` (`behind.rs`) | an attempt to catch up, if this node is behind |
//! | `open_without_partial_transaction` | a repair, if the copy holds only part of a transaction |

use std::sync::Arc;
use std::time::Duration;

use super::command::{Consistency, Scope};
use super::fallback::Fallback;
use super::service::Service;
use crate::api::error::{ApiError, Written};
use crate::store::error::Error as StoreError;
use crate::store::{KeyCounts, Rejection, Shard};
use crate::types::ShardId;

impl Service {
    /// The shard, if it can be read without waiting for it to be opened.
    pub(in crate::api) fn shard_if_open(&self, shard: &ShardId) -> Option<Arc<Shard>> {
        // In this order: a file that is held cannot be discarded.
        let open = self.store().get_if_open(shard);
        if self.replicator.has_copy(shard) { open } else { None }
    }

    /// The shard, if anything is stored in it. Never creates it. If this node has no copy of it yet, waits for one.
    pub(in crate::api) async fn open_or_fetch_shard(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        self.fetch_copy(shard).await.map_err(|error| ApiError::from_store(error, Written::No))?;
        let found = self.find_here(shard).await?;
        self.check_copy_is_kept(shard).map(|()| found)
    }

    /// Opens the shard for reading many keys. If the node is behind, it first tries to catch up on the shard.
    pub(in crate::api) async fn open_after_catch_up(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        // A first copy is fetched from a majority anyway.
        if self.replicator.is_behind_in(shard) && self.replicator.has_copy(shard) {
            let catching_up =
                self.unless_majority_lost(shard, 1, None, &Fallback::Always, || self.catch_up_before_listing(shard));
            Box::pin(self.unless_copy_is_current(shard, catching_up)).await?;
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

    /// For a request that has begun with a copy, and has waited since.
    pub(super) fn check_copy_is_kept(&self, shard: &ShardId) -> Result<(), ApiError> {
        if self.replicator.is_remote(shard) {
            return Err(ApiError::Busy(format!("this node has just given up its copy of {shard}; try again")));
        }
        Ok(())
    }

    /// [`Service::find`] for reading many keys: waits, up to a request's timeout, while the copy holds only part of a transaction.
    pub(super) async fn open_without_partial_transaction(
        &self,
        shard: &ShardId,
    ) -> Result<Option<Arc<Shard>>, ApiError> {
        let found = self.open_after_catch_up(shard).await?;
        self.store().wait_for_repair(shard, self.timeout(None)).await?;
        Ok(found)
    }

    /// The shard if it is stored here.
    pub(in crate::api) async fn find_here(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        self.store().find(shard).await.map_err(|error| ApiError::from_store(error, Written::No))
    }

    /// The error for a list that timed out.
    pub(in crate::api) fn list_timeout_error(&self, scope: &Scope, timeout: Duration) -> ApiError {
        match scope {
            Scope::Shard(shard) if self.replicator.is_remote(shard) => ApiError::Timeout(Written::No),
            Scope::Shard(shard) if !self.replicator.has_copy(shard) => Rejection::no_copy_within(shard, timeout).into(),
            Scope::Shard(shard) if self.store().is_inconsistent(shard) => Rejection::inconsistent(shard).into(),
            _ => ApiError::Timeout(Written::No),
        }
    }

    /// Waits until this node has a copy of the shard, fetching one if necessary.
    pub(super) async fn fetch_copy(&self, shard: &ShardId) -> Result<(), StoreError> {
        if self.replicator.has_copy(shard) { Ok(()) } else { Ok(self.replicator.fetch_copy(shard).await?) }
    }

    /// The number of live keys of a shard; 0 if it is not stored here.
    pub async fn count(&self, shard: &ShardId) -> Result<u64, ApiError> {
        if self.is_listed_remotely(shard).await? {
            return Ok(self.remote_key_counts(shard, true).await?.keys);
        }
        let Some(found) = self.open_after_catch_up(shard).await? else { return Ok(0) };
        Ok(self.blocking(Some(&shard.org), move |_| found.stats()).await?.keys)
    }

    pub(in crate::api) async fn key_counts(&self, shard: &ShardId) -> Result<KeyCounts, ApiError> {
        if self.is_listed_remotely(shard).await? {
            return self.remote_key_counts(shard, true).await;
        }
        let Some(found) = self.open_after_catch_up(shard).await? else { return Ok(KeyCounts::default()) };
        self.blocking(Some(&shard.org), move |_| found.key_counts()).await
    }

    /// Requests a scrub of one of this node's shards.
    pub async fn scrub(&self, shard: &ShardId) -> Result<(), ApiError> {
        if self.find_here(shard).await?.is_none() {
            return Err(ApiError::NotFound(format!("there is no shard {shard} on this node")));
        }
        Ok(self.cluster_admin()?.scrub(Some(shard.clone()))?)
    }

    /// Writes a shard's WAL back into its file and truncates it.
    pub async fn checkpoint(&self, shard: &ShardId) -> Result<(), ApiError> {
        let _token = self.track_request();
        let Some(found) = self.find_here(shard).await? else {
            return Err(ApiError::NotFound(format!("there is no shard {shard} on this node")));
        };
        found.checkpoint().await.map_err(|error| ApiError::from_store(error, Written::No))
    }
}
