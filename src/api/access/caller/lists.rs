//! A caller's lists, scans and watches. Each is checked, and then passed on to the `Service`.
//!
//! `Want` is the permission that a request needs. A list of several shards needs only `Want::Anything`, which every caller has that some
//! rule admits. Such a list leaves out the shards that the caller may not read.

use std::sync::Arc;

use tokio::sync::Notify;

use super::Caller;
use crate::api::access::rules::Want;
use crate::api::admission::budget::{Budget, Stop};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::{Address, List, Scope};
use crate::api::execution::list::{FullListing, Listing};
use crate::api::execution::watch::Watching;
use crate::cluster::status::ShardStatus;
use crate::store::feed::{EventId, Feed, KeyWatch, Watch};
use crate::store::{ListQuery, Walked};
use crate::types::{Key, Org, ShardId, ValueType};

impl Caller {
    fn admit_list(&self, scope: &Scope) -> Result<(), ApiError> {
        match scope {
            Scope::Shard(shard) => self.admit(Want::Read(shard), &shard.org),
            Scope::Org(org) => self.admit(Want::Anything, org),
        }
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

    /// All keys with `prefix` that `is_wanted` accepts, for `KEYS`.
    pub(crate) async fn keys_where(
        &self,
        shard: &ShardId,
        prefix: String,
        bytes_max: usize,
        is_wanted: impl Fn(&Key, &Budget) -> Result<bool, Stop> + Send + 'static,
    ) -> Result<Vec<Key>, ApiError> {
        self.admit(Want::Read(shard), &shard.org)?;
        self.service.keys_where(shard, prefix, bytes_max, is_wanted).await
    }

    /// The next keys from `cursor` on, for `SCAN`.
    pub(crate) async fn scan_keys(
        &self,
        shard: &ShardId,
        only_type: Option<ValueType>,
        cursor: u64,
        limit: usize,
    ) -> Result<Walked, ApiError> {
        self.admit(Want::Read(shard), &shard.org)?;
        self.service.scan_keys(shard, only_type, cursor, limit).await
    }

    pub(crate) async fn random_key(&self, shard: &ShardId) -> Result<Option<Key>, ApiError> {
        self.admit(Want::Read(shard), &shard.org)?;
        self.service.random_key(shard).await
    }

    pub(crate) async fn count(&self, shard: &ShardId) -> Result<u64, ApiError> {
        self.admit(Want::Read(shard), &shard.org)?;
        self.service.count(shard).await
    }

    /// Starts a watch. Rights must be [checked](Self::check) again before each delivery, as a token may be revoked meanwhile.
    pub(crate) async fn watch(
        &self,
        shard: &ShardId,
        prefix: &str,
        since: Option<EventId>,
    ) -> Result<Watching, ApiError> {
        self.admit(Want::Read(shard), &shard.org)?;
        self.service.watch(shard, prefix, since).await
    }

    /// A watch that notifies `notifier` when it has changes. Its rights must also be checked again before each delivery.
    pub(crate) fn subscribe(
        &self,
        shard: &ShardId,
        prefixes: Vec<String>,
        notifier: &Arc<Notify>,
    ) -> Result<Watch, ApiError> {
        self.start_feed_watch(shard, |feed| feed.watch(shard, prefixes, None, Arc::clone(notifier)))
    }

    /// Notifies `notifier` whenever the key may have changed.
    pub(crate) fn watch_key(&self, at: &Address, notifier: &Arc<Notify>) -> Result<KeyWatch, ApiError> {
        self.start_feed_watch(&at.shard, |feed| feed.watch_key(&at.shard, &at.key, Arc::clone(notifier)))
    }

    /// Checks rights and rate, calls `start` on the change feed, and has this node keep a copy of the shard.
    fn start_feed_watch<T>(
        &self,
        shard: &ShardId,
        start: impl FnOnce(&Arc<Feed>) -> Result<T, crate::store::Error>,
    ) -> Result<T, ApiError> {
        self.check_permission(Want::Read(shard))?;
        self.charge_request(&shard.org)?;
        self.service.check_not_draining()?;
        let started = start(self.service.feed()).map_err(|error| ApiError::from_store(error, Written::No))?;
        self.service.replicator.want_copy(shard);
        Ok(started)
    }

    pub(crate) async fn orgs(&self) -> Result<Vec<Org>, ApiError> {
        self.check(Want::Anything)?;
        let caller = self.clone();
        self.service.orgs_where(move |shard| caller.can_read(shard)).await
    }

    pub(crate) async fn shard_statuses(&self, org: Option<Org>) -> Result<Vec<ShardStatus>, ApiError> {
        self.check(Want::Anything)?;
        self.service.shard_statuses(org, &|shard| self.can_read(shard)).await
    }
}
