//! A caller's administrative requests. Each is checked, and then passed on to the `Service`.
//!
//! The permissions that they need:
//!
//! - `Permission::Keep`: to back up and maintain one shard.
//! - `Permission::KeepSome`: to list the shards that the caller may back up.
//! - `Permission::Govern`: to administer the whole cluster.

use super::Caller;
use crate::api::access::rules::Permission;
use crate::api::error::ApiError;
use crate::api::execution::backup::Copied;
use crate::api::execution::command::Consistency;
use crate::cluster::change::VoterChange;
use crate::types::{Org, ShardId};

impl Caller {
    /// Writes the shard's SQLite log back into its file.
    pub(crate) async fn checkpoint(&self, shard: &ShardId) -> Result<(), ApiError> {
        self.check(Permission::Keep(shard))?;
        self.service.checkpoint(shard).await
    }

    /// Starts a scrub of one shard, or of all.
    pub(crate) async fn scrub(&self, shard: Option<&ShardId>) -> Result<(), ApiError> {
        match shard {
            Some(shard) => {
                self.check(Permission::Keep(shard))?;
                self.service.scrub(shard).await
            }
            None => {
                self.check(Permission::Govern)?;
                Ok(self.service.cluster_admin()?.scrub(None)?)
            }
        }
    }

    /// The shards that this caller may back up, of one org or of all.
    pub(crate) async fn shards_to_copy(
        &self,
        org: Option<Org>,
        consistency: Consistency,
    ) -> Result<Vec<ShardId>, ApiError> {
        self.check(Permission::KeepSome)?;
        let mut shards = self.service.shards_to_copy(org, consistency).await?;
        shards.retain(|shard| self.may(Permission::Keep(shard)));
        Ok(shards)
    }

    /// Copies the shard into a temporary file, for a backup.
    pub(crate) async fn back_up_shard(
        &self,
        shard: &ShardId,
        consistency: Consistency,
    ) -> Result<Option<Copied>, ApiError> {
        self.check(Permission::Keep(shard))?;
        self.service.copy(shard, consistency).await
    }

    /// Copies whatever this node can read of the shard, even without a majority or from a damaged file.
    pub(crate) async fn salvage(&self, shard: &ShardId) -> Result<Option<Copied>, ApiError> {
        self.check(Permission::Keep(shard))?;
        self.service.salvage(shard).await
    }

    pub(crate) async fn change_voters(&self, change: VoterChange) -> Result<(), ApiError> {
        self.check(Permission::Govern)?;
        let admin = self.service.cluster_admin()?;
        admin.check_change(&change).map_err(ApiError::ChangeRefused)?;
        Ok(admin.change(change).await?)
    }

    /// Carries out `outrigger cluster recover`.
    pub(crate) async fn recover(&self) -> Result<(), ApiError> {
        self.check(Permission::Govern)?;
        Ok(self.service.cluster_admin()?.recover().await?)
    }
}
