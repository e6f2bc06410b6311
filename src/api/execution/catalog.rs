//! Lists the orgs and shards that exist, and their statistics. A shard is *filled* if it has a live key on this node.
//!
//! The store is read through `Service::blocking`, on a blocking thread, with a permit of the given org or, for `None`, of the node itself.
//! `is_still_wanted` turns false once the caller has gone, and the remaining shards are then skipped.

use std::sync::Arc;

use super::fallback::Fallback;
use super::service::Service;
use crate::api::admission::budget::CancelToken;
use crate::api::error::ApiError;
use crate::cluster::status::ShardStatus;
use crate::store::error::Error as StoreError;
use crate::store::{ShardFigures, Store};
use crate::types::{Org, SYSTEM_ORG, ShardId};

impl Service {
    /// The orgs that have a live key on this node, sorted. The cluster's system shards do not count.
    pub async fn orgs(&self) -> Result<Vec<Org>, ApiError> {
        self.orgs_where(|_| true).await
    }

    /// The orgs that have a live key in a shard that `is_visible` accepts.
    pub(in crate::api) async fn orgs_where(
        &self,
        is_visible: impl Fn(&ShardId) -> bool + Send + 'static,
    ) -> Result<Vec<Org>, ApiError> {
        let store = Arc::clone(self.store());
        let filled = move |wanted: &CancelToken| {
            let mut orgs = Vec::new();
            for shard in shards_of_clients(&store)? {
                if wanted.is_still_wanted()
                    && orgs.last() != Some(&shard.org)
                    && is_visible(&shard)
                    && store.is_non_empty(&shard)
                {
                    orgs.push(shard.org);
                }
            }
            Ok(orgs)
        };
        self.blocking(None, filled).await
    }

    /// The shards of `org` that have a live key on this node, sorted.
    pub async fn shards_of(&self, org: Org) -> Result<Vec<ShardId>, ApiError> {
        self.non_empty_shards(Some(org), |_| true).await
    }

    /// The shards of one org, or of all, that are wanted and have a live key on this node.
    pub(super) async fn non_empty_shards(
        &self,
        org: Option<Org>,
        is_wanted: impl Fn(&ShardId) -> bool + Send + 'static,
    ) -> Result<Vec<ShardId>, ApiError> {
        let (store, only) = (Arc::clone(self.store()), org.clone());
        let filled = move |wanted: &CancelToken| {
            let mut shards = only.map_or_else(|| shards_of_clients(&store), |org| store.shards_of(&org))?;
            shards.retain(|shard| wanted.is_still_wanted() && is_wanted(shard) && store.is_non_empty(shard));
            Ok(shards)
        };
        self.blocking(org.as_ref(), filled).await
    }

    /// The shards of `org` stored on any node, sorted. Asks a majority if this node is behind or does not hold every shard.
    pub(super) async fn every_shard_of(&self, org: Org) -> Result<Vec<ShardId>, ApiError> {
        // Those that a majority knows of.
        let ask = || async { Ok(self.replicator.shards().await?) };
        let others = if self.replicator.holds_every_shard() {
            // The cluster's own shard is on all voters, and is current once this node has caught up.
            let system = ShardId::system();
            self.unless_copy_is_current(&system, self.unless_majority_lost(&system, 1, None, &Fallback::Always, ask))
                .await?
                .unwrap_or_default()
        } else {
            ask().await?
        };
        let mut shards = self.shards_of(org.clone()).await?;
        shards.extend(others.into_iter().filter(|shard| shard.org == org));
        shards.sort();
        shards.dedup();
        Ok(shards)
    }

    /// The status's line on the visible shards that this node uses without a copy, if there are any.
    pub(in crate::api) fn remote_shards_note(&self, is_visible: impl Fn(&ShardId) -> bool) -> Option<String> {
        const NAMED_MAX: usize = 16;
        let shards: Vec<_> = self.replicator.remote_shards().into_iter().filter(is_visible).collect();
        let mut names: Vec<_> = shards.iter().take(NAMED_MAX).map(ShardId::to_string).collect();
        names.extend((shards.len() > NAMED_MAX).then(|| format!("and {} more", shards.len() - NAMED_MAX)));
        (!names.is_empty()).then(|| {
            format!(
                "used without a copy, beyond store.copy_size_max and not in store.copy_shards, or beyond the disk: {}. `outrigger shards` lists the copies",
                names.join(", ")
            )
        })
    }

    /// Statistics of each shard that `is_visible` accepts, of `org` or of all orgs.
    pub async fn shard_statuses(
        &self,
        org: Option<Org>,
        is_visible: &(impl Fn(&ShardId) -> bool + Sync),
    ) -> Result<Vec<ShardStatus>, ApiError> {
        // `in_step` names the connected nodes that held the same rows as this one when they were last compared.
        let (membership, in_step) = (self.cluster_status().membership(), self.cluster_status().in_step());
        let mut statuses = Vec::new();
        for id in self.non_empty_shards(org, |_| true).await?.into_iter().filter(is_visible) {
            let (store, shard) = (Arc::clone(self.store()), id.clone());
            let figures = self.blocking(Some(&id.org), move |_| store.figures(&shard)).await?;
            let Some(ShardFigures { stats, scrubbed }) = figures else { continue };
            statuses.push(ShardStatus {
                org: id.org.to_string(),
                namespace: id.namespace.to_string(),
                keys: stats.keys,
                bytes: stats.bytes,
                last_upd: stats.last_upd,
                tombstones: stats.tombstones,
                scrubbed: Some(scrubbed).filter(|at| *at > 0),
                replicas: match self.engine.get() {
                    Some(engine) => engine.group(&id).voters.borrow().all().cloned().collect(),
                    None => membership.replica_names(&id),
                },
                in_step: in_step.clone(),
            });
        }
        Ok(statuses)
    }
}

/// All shards except the cluster's system shards, sorted. Blocking.
fn shards_of_clients(store: &Store) -> Result<Vec<ShardId>, StoreError> {
    Ok(store.all_shards()?.into_iter().filter(|shard| shard.org.as_str() != SYSTEM_ORG).collect())
}
