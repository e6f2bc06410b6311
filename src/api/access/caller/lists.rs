//! A caller's lists, scans and watches. Each is checked, and then passed on to the `Service`.
//!
//! There are three levels of checks (`mod.rs`):
//!
//! - `check_permission` tests only the access rules.
//! - `check` also refuses access to shards while the cluster restores itself from its backups.
//! - `admit` is `check`, and also charges the request to the org's rate limit.
//!
//! A list of several shards needs only the permission `Anything`, which a caller has if any rule matches it. Such a list leaves out the
//! shards that the caller may not read.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::Caller;
use crate::api::access::rules::Permission;
use crate::api::admission::budget::{Budget, Stop};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{Address, List, ReadConsistency, Scope};
use crate::api::execution::list::{FullListing, Listing};
use crate::api::execution::watch::Watching;
use crate::cluster::status::ShardStatus;
use crate::store::feed::{EventId, Feed, KeyWatch, Watch};
use crate::store::{KeyPage, ListQuery};
use crate::types::{Key, Org, ShardId, ValueType};

impl Caller {
    fn admit_list(&self, scope: &Scope) -> Result<(), ApiError> {
        match scope {
            Scope::Shard(shard) => self.admit(Permission::Read(shard), &shard.org),
            Scope::Org(org) => self.admit(Permission::Anything, org),
        }
    }

    /// Brings every acknowledged write into this node's copy. The list that follows is not charged to the rate limit again.
    pub(crate) async fn catch_up_to_list(
        &mut self,
        List { scope, prefix, .. }: &List,
        consistency: ReadConsistency,
        timeout: Duration,
    ) -> Result<(), ApiError> {
        self.admit_list(scope)?;
        self.is_prepaid = true;
        let (service, fallback) = (&self.service, &self.fallback);
        let is_visible = |shard: &ShardId| self.can_read(shard);
        let catch_up = async {
            match scope {
                Scope::Shard(shard) => service.catch_up_for(shard, consistency, fallback).await,
                Scope::Org(org) => service.catch_up_org_for(org, prefix, consistency, fallback, &is_visible).await,
            }
        };
        tokio::time::timeout(timeout, catch_up).await.map_err(|_| self.list_timeout_error(scope, timeout))?
    }

    /// One page of a list.
    pub(crate) async fn list(&self, list: List) -> Result<Listing, ApiError> {
        self.admit_list(&list.scope)?;
        self.service.list_filtered(list, &|shard| self.can_read(shard)).await
    }

    /// A list without pages, of up to `rows_max` rows.
    pub(crate) async fn full_list(
        &self,
        scope: Scope,
        query: ListQuery,
        rows_max: usize,
    ) -> Result<FullListing, ApiError> {
        self.admit_list(&scope)?;
        self.service.full_list(scope, query, rows_max, &|shard| self.can_read(shard)).await
    }

    /// All keys with `prefix` that `is_match` accepts, for `KEYS`.
    pub(crate) async fn keys_where(
        &self,
        shard: &ShardId,
        prefix: String,
        bytes_max: usize,
        is_match: impl Fn(&Key, &Budget) -> Result<bool, Stop> + Send + 'static,
    ) -> Result<Vec<Key>, ApiError> {
        self.admit(Permission::Read(shard), &shard.org)?;
        self.service.keys_where(shard, prefix, bytes_max, is_match).await
    }

    /// The next keys from `cursor` on, for `SCAN`.
    pub(crate) async fn scan_keys(
        &self,
        shard: &ShardId,
        only_type: Option<ValueType>,
        cursor: u64,
        limit: usize,
    ) -> Result<KeyPage, ApiError> {
        self.admit(Permission::Read(shard), &shard.org)?;
        self.service.scan_keys(shard, only_type, cursor, limit).await
    }

    pub(crate) async fn random_key(&self, shard: &ShardId) -> Result<Option<Key>, ApiError> {
        self.admit(Permission::Read(shard), &shard.org)?;
        self.service.random_key(shard).await
    }

    pub(crate) async fn count(&self, shard: &ShardId) -> Result<u64, ApiError> {
        self.admit(Permission::Read(shard), &shard.org)?;
        self.service.count(shard).await
    }

    /// Starts a watch whose events the caller awaits. Rights must be [checked](Self::check) again before each delivery, as a token
    /// may be revoked meanwhile.
    pub(crate) async fn watch(
        &self,
        shard: &ShardId,
        prefix: &str,
        since: Option<EventId>,
    ) -> Result<Watching, ApiError> {
        self.admit(Permission::Read(shard), &shard.org)?;
        self.service.watch(shard, prefix, since).await
    }

    /// Starts a watch that wakes `notifier` when it has changes. Here too, rights must be checked again before each delivery.
    pub(crate) fn watch_with_notifier(
        &self,
        shard: &ShardId,
        prefixes: Vec<String>,
        notifier: &Arc<Notify>,
    ) -> Result<Watch, ApiError> {
        self.start_feed_watch(shard, |feed| feed.watch(shard, prefixes, None, Arc::clone(notifier)))
    }

    /// Notifies `notifier` whenever the key may have changed.
    pub(crate) fn watch_key(&self, address: &Address, notifier: &Arc<Notify>) -> Result<KeyWatch, ApiError> {
        self.start_feed_watch(&address.shard, |feed| feed.watch_key(&address.shard, &address.key, Arc::clone(notifier)))
    }

    /// Checks rights and rate, calls `start` on the change feed, and has this node keep a copy of the shard.
    /// This also works while the cluster restores itself.
    fn start_feed_watch<T>(
        &self,
        shard: &ShardId,
        start: impl FnOnce(&Arc<Feed>) -> Result<T, crate::store::Error>,
    ) -> Result<T, ApiError> {
        self.check_permission(Permission::Read(shard))?;
        self.charge_request(&shard.org)?;
        self.service.check_not_draining()?;
        let started = start(self.service.feed()).map_err(|error| ApiError::from_store(error, Written::No))?;
        self.service.replicator.want_copy(shard);
        Ok(started)
    }

    pub(crate) async fn orgs(&self) -> Result<Vec<Org>, ApiError> {
        self.check(Permission::Anything)?;
        let caller = self.clone();
        self.service.orgs_where(move |shard| caller.can_read(shard)).await
    }

    pub(crate) async fn shard_statuses(&self, org: Option<Org>) -> Result<Vec<ShardStatus>, ApiError> {
        self.check(Permission::Anything)?;
        self.service.shard_statuses(org, &|shard| self.can_read(shard)).await
    }
}
