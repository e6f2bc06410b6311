//! The service as seen by one caller. This is the only place where commands are checked against access rules and limits.
//!
//! A dialect makes every request through a [`Caller`]. It has the [`Authorizer`] check the caller's rights, and the org's rate limit and
//! storage quota. Only requests that reveal nothing about any tenant are passed on unchecked. Methods named `check…` only test rights.
//! Those named `admit…` also charge the rate limit and, for a write, the quota. For methods that only pass a call on, see `Service`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::authorizer::Authorizer;
use super::limits::growth;
use super::rules::{ClientIdentity, Peer, Want};
use crate::api::admission::budget::{Budget, Deadline, Stop};
use crate::api::admission::fair::FairPermit;
use crate::api::admission::pool::Share;
use crate::api::error::{ApiError, Written};
use crate::api::execution::backup::Copied;
use crate::api::execution::batch::Replaced;
use crate::api::execution::command::{Address, Batch, BatchOp, Consistency, Get, List, Scope, Write};
use crate::api::execution::key_locks::KeyLocks;
use crate::api::execution::list::{FullListing, Listing};
use crate::api::execution::service::{Service, ServiceConfig};
use crate::api::execution::watch::Watching;
use crate::api::listening::presence::Presence;
use crate::api::messages::Hub;
use crate::api::metrics::Metrics;
use crate::api::quota::state::ShardBound;
use crate::clock::ClockOffset;
use crate::cluster::change::VoterChange;
use crate::cluster::status::{ClusterReport, ClusterStatus, ShardStatus};
use crate::store::feed::{EventId, Feed, KeyWatch, Watch};
use crate::store::update::{Change, Outcome, Row};
use crate::store::{ListQuery, Page, PageQuery, ROW_OVERHEAD_BYTES, Shard, Walked};
use crate::token::TokenDigest;
use crate::traces::Tracer;
use crate::types::{Key, Org, ShardId, ValueType};

/// A move may exceed a quota by a quarter, but at least by this much: writes in flight alone can exceed a small quota by far more.
const MOVES_MARGIN_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// How long a connection that no rule admits may take to present a token.
pub(crate) const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(60);

/// A caller's handle to the service, with the caller's identity.
#[derive(Clone)]
pub(crate) struct Caller {
    service: Arc<Service>,
    authorizer: Arc<Authorizer>,
    identity: ClientIdentity,
    presence: Presence,
    /// The operations of the current command are already charged to the org's rate limit.
    is_prepaid: bool,
}

/// Methods that reveal nothing about any tenant, and so check no rights.
impl Caller {
    pub(crate) fn new(
        service: Arc<Service>,
        authorizer: Arc<Authorizer>,
        peer: Option<Peer>,
        presence: Presence,
    ) -> Self {
        Self { service, authorizer, identity: ClientIdentity { peer, token: None }, presence, is_prepaid: false }
    }

    /// Tells whether the client is still connected.
    pub(crate) fn presence(&self) -> &Presence {
        &self.presence
    }

    /// The same caller with another token, or with none.
    pub(crate) fn showing(&self, token: Option<TokenDigest>) -> Self {
        Self { identity: ClientIdentity { token, ..self.identity }, ..self.clone() }
    }

    /// True if the caller is unauthenticated: no rule matches anything that is known about it.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        !self.may(Want::Anything)
    }

    pub(crate) fn has_known_token(&self) -> bool {
        self.identity.token.is_some_and(|token| self.authorizer.knows(&token))
    }

    /// Whether the key browser's web page is served.
    pub(crate) fn has_page(&self) -> bool {
        self.service.has_page()
    }

    pub(crate) fn tracer(&self) -> Option<&Arc<Tracer>> {
        self.service.tracer.get()
    }

    pub(crate) fn config(&self) -> &ServiceConfig {
        self.service.config()
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.service.metrics
    }

    /// The time by which values expire, in Unix nanoseconds.
    pub(crate) fn time(&self) -> i64 {
        self.service.store().time()
    }

    /// The clock offset: how far that time is ahead of the dates that clients send and receive.
    pub(crate) fn clock_offset(&self) -> ClockOffset {
        self.service.store().clock_offset()
    }

    pub(crate) fn is_time_in_doubt(&self) -> bool {
        self.service.store().is_time_in_doubt()
    }

    pub(crate) fn monotonic(&self) -> Duration {
        self.service.monotonic()
    }

    pub(crate) fn deadline(&self, within: Duration) -> Deadline {
        self.service.deadline(within)
    }

    /// Runs a long computation on another thread, where it blocks no other client.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        org: &Org,
        deadline: &Deadline,
        work: impl FnOnce(&Budget) -> Result<T, Stop> + Send + 'static,
    ) -> Result<T, Stop> {
        self.service.compute(org, deadline, work).await
    }

    /// The same caller, for undoing its command after it has disconnected. Undoing is not charged as an operation.
    pub(crate) fn for_undoing(&self) -> Self {
        Self { presence: Presence::InMemory, is_prepaid: true, ..self.clone() }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.service.is_draining()
    }

    pub(crate) fn late(&self, scope: &Scope, within: Duration) -> ApiError {
        self.service.late(scope, within)
    }

    pub(crate) fn timeout(&self, wanted: Option<Duration>) -> Duration {
        self.service.timeout(wanted)
    }

    /// The pub/sub hub. Code that uses it must check the caller's rights first.
    pub(crate) fn messages(&self) -> &Arc<Hub> {
        &self.service.messages
    }

    pub(crate) fn lock_queues(&self) -> &KeyLocks {
        &self.service.lock_queues
    }

    /// The unchecked service, for code that does its own checks: `transact.rs` and the executor. Dialects must use the checked methods.
    pub(crate) fn service(&self) -> &Arc<Service> {
        &self.service
    }

    /// An empty reservation in the memory pool for input.
    pub(crate) fn share(&self) -> Share {
        self.service.pools.input.share()
    }

    /// An empty reservation in the memory pool for replies.
    pub(crate) fn answer_share(&self, org: &Org) -> Share {
        self.service.pools.answers.share_for(org)
    }

    /// Waits for the org's permit to parse a large body.
    pub(crate) async fn parser_permit(&self, org: &Org) -> FairPermit {
        self.service.parsers.take(Some(org)).await
    }

    /// The nodes and statistics that the admin port shows to everybody, and the shards that this caller may see.
    pub(crate) fn cluster(&self) -> ClusterStatus {
        let mut cluster = self.service.observe().cluster();
        cluster.notes.extend(self.service.quotas.lines(|shard| self.may(Want::Govern) || self.can_read(shard)));
        if self.may(Want::Govern) { cluster } else { cluster.showing(|shard| self.can_read(shard)) }
    }

    pub(crate) fn cluster_report(&self) -> ClusterReport {
        self.service.observe().report(self.cluster())
    }

    pub(crate) fn health(&self) -> Result<(), ApiError> {
        self.service.observe().health().map_err(ApiError::Unhealthy)
    }
}

/// The error message for clients while a new cluster is *filling*: restoring itself from its backups.
pub(crate) const FILLING: &str =
    "this cluster is new, and serves once it has filled itself from its backups; `outrigger status` says more";

/// Rights and rates.
impl Caller {
    /// Refuses what this caller may not do. Every command checks for itself; a dialect calls this to fail before it reads a large body.
    pub(crate) fn check(&self, want: Want<'_>) -> Result<(), ApiError> {
        self.check_right(want)?;
        if self.service.is_filling() && !matches!(want, Want::Anything | Want::Govern) {
            return Err(ApiError::Busy(FILLING.to_owned()));
        }
        Ok(())
    }

    /// [`Caller::check`] for pub/sub, which works during a fill, as in a loading Redis, because ioredis exits if it cannot resubscribe.
    pub(crate) fn check_right(&self, want: Want<'_>) -> Result<(), ApiError> {
        self.authorizer.check(&self.identity, want, || self.monotonic())
    }

    /// Charges one operation to the rate limit of `org`.
    pub(crate) fn charge_request(&self, org: &Org) -> Result<(), ApiError> {
        self.charge_requests(org, 1)
    }

    fn charge_requests(&self, org: &Org, operations: usize) -> Result<(), ApiError> {
        if self.is_prepaid { Ok(()) } else { self.authorizer.spend(org, operations, || self.monotonic()) }
    }

    /// Charges all operations of one command, or refuses all. This handle must belong to that command alone: it is not charged again.
    pub(crate) fn prepay(&mut self, shard: &ShardId, operations: usize) -> Result<(), ApiError> {
        // A caller without rights on the shard must not use up the org's rate limit.
        if self.can_read(shard) {
            self.charge_requests(&shard.org, operations)?;
            self.is_prepaid = true;
        }
        Ok(())
    }

    fn admit(&self, want: Want<'_>, org: &Org) -> Result<(), ApiError> {
        self.check(want)?;
        self.charge_request(org)
    }

    /// Whether this caller has the right, without counting a refusal.
    pub(crate) fn may(&self, want: Want<'_>) -> bool {
        self.authorizer.shows(&self.identity, want)
    }

    /// Whether lists show a shard to this caller.
    fn can_read(&self, shard: &ShardId) -> bool {
        self.may(Want::Read(shard))
    }

    /// This caller authenticated with `token`, to use `shard` if one is given. An unknown token counts as no token, and is refused unless
    /// the caller needs none: some clients always have to send a password.
    pub(crate) fn log_in(&self, shard: Option<&ShardId>, token: TokenDigest) -> Result<Self, ApiError> {
        let is_known = self.authorizer.knows(&token);
        let caller = self.showing(is_known.then_some(token));
        let may = match shard {
            Some(shard) => caller.can_read(shard),
            None => is_known || !self.authorizer.takes_tokens(),
        };
        match shard {
            _ if may => Ok(caller),
            // The check yields the exact error, and logs it.
            Some(shard) => Err(self.showing(Some(token)).check(Want::Read(shard)).err().unwrap_or_else(unknown_token)),
            None => Err(unknown_token()),
        }
    }
}

fn unknown_token() -> ApiError {
    ApiError::TokenUnknown("this token is unknown here".to_owned())
}

/// Keys.
impl Caller {
    /// The consistency of reads of `shard`. The settings may require more than the caller asked for.
    pub(crate) fn reads_of(&self, shard: &ShardId, asked: Consistency) -> Consistency {
        self.authorizer.reads(shard, asked)
    }

    pub(crate) fn consistency_of(&self, get: &Get) -> Consistency {
        self.reads_of(&get.at.shard, get.consistency)
    }

    pub(crate) fn admit_get(&self, get: &mut Get) -> Result<(), ApiError> {
        get.consistency = self.consistency_of(get);
        self.admit(Want::Read(&get.at.shard), &get.at.shard.org)
    }

    pub(crate) async fn get(&self, mut get: Get) -> Result<Option<Row>, ApiError> {
        self.admit_get(&mut get)?;
        self.service.get(get).await
    }

    /// Reads a key, and reserves memory for the value until it is sent. If none is free, drops the value, waits, and reads again.
    pub(crate) async fn get_to_send(&self, mut get: Get) -> Result<(Option<Row>, Share), ApiError> {
        self.admit_get(&mut get)?;
        self.read_within_budget(&get, || self.service.get(get.clone())).await
    }

    /// [`Caller::get_to_send`] with a custom `read` function.
    pub(crate) async fn read_within_budget<F: Future<Output = Result<Option<Row>, ApiError>>>(
        &self,
        get: &Get,
        read: impl Fn() -> F,
    ) -> Result<(Option<Row>, Share), ApiError> {
        let (mut share, mut deadline) = (self.answer_share(&get.at.shard.org), None);
        loop {
            let row = read().await?;
            let bytes = row.as_ref().map_or(0, |row| row.value.as_bytes().len());
            if share.resize(bytes).is_ok() {
                return Ok((row, share));
            }
            drop(row);
            share.resize_by(bytes, deadline.get_or_insert_with(|| self.deadline(self.timeout(get.timeout)))).await?;
        }
    }

    pub(crate) async fn write(&self, write: Write) -> Result<Outcome, ApiError> {
        self.write_weighed(write, None).await
    }

    /// A write for a caller that has already looked up the key's [size](Self::value_bytes).
    pub(crate) async fn write_weighed(&self, write: Write, found: Option<usize>) -> Result<Outcome, ApiError> {
        self.admit_write(&write.at.shard, &write.at.key, &write.update.change).await?;
        self.service.write_weighed(write, found).await
    }

    /// The shard, if it can be read without waiting for its file or a quorum. Each read of it must be [charged](Self::charge_request).
    pub(crate) fn open_shard(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        self.check(Want::Read(shard))?;
        let is_local =
            self.reads_of(shard, Consistency::Local) == Consistency::Local && !self.service.replicator.is_behind();
        Ok(self.service.open_shard(shard).filter(|_| is_local))
    }

    /// The size of a key's value, if that takes no waiting. Nothing is looked up for a caller without rights on the shard.
    pub(crate) fn value_bytes(&self, at: &Address) -> Option<usize> {
        if self.can_read(&at.shard) { self.service.store().value_bytes(&at.shard, &at.key) } else { Some(0) }
    }

    /// Whether large commands of `org` are waiting for admission.
    pub(crate) fn is_congested(&self, org: &Org) -> bool {
        self.service.load.is_congested(org)
    }

    pub(crate) async fn admit_write(&self, shard: &ShardId, key: &Key, change: &Change) -> Result<(), ApiError> {
        self.admit_one_write(shard, key, change, &mut false).await
    }

    /// Checks rights, rate and quota for one write. `has_waited` makes a request wait only once if the shard's writers are throttled.
    async fn admit_one_write(
        &self,
        shard: &ShardId,
        key: &Key,
        change: &Change,
        has_waited: &mut bool,
    ) -> Result<(), ApiError> {
        self.admit(Want::Write(shard), &shard.org)?;
        match growth(key, change) {
            Some(more) => {
                if !std::mem::replace(has_waited, true) {
                    self.service.wait_for_credit(shard).await;
                }
                self.reserve_bytes(shard, more, false).await
            }
            None => Ok(()),
        }
    }

    /// Checks rights, rate and quota for `operations` on `shard` that together add `more` bytes, if any. Then returns the service.
    pub(crate) async fn let_through(
        &self,
        want: Want<'_>,
        shard: &ShardId,
        operations: usize,
        more: Option<u64>,
    ) -> Result<&Service, ApiError> {
        self.check(want)?;
        self.charge_requests(&shard.org, operations)?;
        if let Some(more) = more {
            self.reserve_bytes(shard, more, false).await?;
        }
        Ok(&self.service)
    }

    /// How many bytes more the shard may store, if it or its org has a quota.
    pub(crate) async fn bytes_left(&self, shard: &ShardId) -> Result<Option<u64>, ApiError> {
        let of_shard = match self.service.quotas.bound_of(shard) {
            Some(ShardBound::Refuses(max)) => {
                Some(max.saturating_sub(Box::pin(self.service.shard_bytes(shard)).await?))
            }
            _ => None,
        };
        let Some(max) = self.authorizer.bytes_max(&shard.org) else { return Ok(of_shard) };
        Ok(Some(max.saturating_sub(self.stored_bytes(shard).await?).min(of_shard.unwrap_or(u64::MAX))))
    }

    /// Charges what a command turned out to use when it ran on another node.
    pub(crate) fn note_use(&self, shard: &ShardId, operations: usize, growth: Option<u64>) {
        if operations > 0 {
            self.authorizer.note_spent(&shard.org, operations, || self.monotonic());
        }
        if let Some(more) = growth.filter(|_| !self.is_cache(shard)) {
            self.authorizer.note_stored(&shard.org, more);
            self.service.quotas.note_stored(shard, more);
        }
    }

    pub(crate) fn is_cache(&self, shard: &ShardId) -> bool {
        matches!(self.service.quotas.bound_of(shard), Some(ShardBound::Evicts(_)))
    }

    /// Refuses `more` bytes if the shard or its org has reached its quota. A move to a new key may exceed the quota by a quarter, so that
    /// workers can take jobs from a full queue.
    pub(crate) async fn reserve_bytes(&self, shard: &ShardId, more: u64, is_move: bool) -> Result<(), ApiError> {
        let allowed = |max: u64| if is_move { max.saturating_add((max / 4).max(MOVES_MARGIN_BYTES_MIN)) } else { max };
        let lasting = match self.service.quotas.bound_of(shard) {
            // A cache evicts as much as it adds. So its writes do not count against the org's quota until the next measurement.
            Some(ShardBound::Evicts(_)) => {
                self.service.keep_cache(shard);
                0
            }
            Some(ShardBound::Refuses(max)) => {
                Box::pin(self.service.check_shard_bound(shard, more, allowed(max))).await.map(|()| more)?
            }
            None => more,
        };
        if let Some(max) = self.authorizer.bytes_max(&shard.org) {
            let stored = self.stored_bytes(shard).await?;
            self.authorizer.let_in(&shard.org, lasting, stored, allowed(max), self.monotonic())?;
        }
        self.service.quotas.note_stored(shard, lasting);
        self.service.store().throttles().spend(shard, more);
        Ok(())
    }

    async fn stored_bytes(&self, shard: &ShardId) -> Result<u64, ApiError> {
        let now = self.monotonic();
        if let Some(stored) = self.authorizer.stored(&shard.org, now) {
            return Ok(stored);
        }
        let stored = Box::pin(self.service.stored_bytes(shard)).await?;
        self.authorizer.found(&shard.org, stored, now);
        Ok(stored)
    }

    /// Runs a batch. Each operation is checked separately: a refused one has the error as its result, and the others are executed. The
    /// outcomes of writes have versions but no values. `share` grows by the values that are read.
    pub(crate) async fn batch(&self, mut batch: Batch, share: &mut Share) -> Vec<Result<Outcome, ApiError>> {
        batch.reads = self.authorizer.reads(&batch.shard, batch.reads);
        if self.authorizer.is_open() && !self.service.quotas.has_any() && !self.service.is_filling() {
            let added =
                |op: &BatchOp| if let BatchOp::Write(key, update) = op { growth(key, &update.change) } else { None };
            if let Some(more) = batch.ops.iter().filter_map(added).reduce(|sum, more| sum + more + ROW_OVERHEAD_BYTES) {
                self.service.wait_for_credit(&batch.shard).await;
                self.service.store().throttles().spend(&batch.shard, more);
            }
            return self.service.batch_within(batch, share, Replaced::Versions).await;
        }
        let Batch { shard, ops, reads, writes, timeout } = batch;
        let (mut allowed, mut refusals) = (Vec::with_capacity(ops.len()), Vec::with_capacity(ops.len()));
        let mut has_waited = false;
        for op in ops {
            let asked = match &op {
                BatchOp::Get(_) => self.admit(Want::Read(&shard), &shard.org),
                BatchOp::Write(key, update) => self.admit_one_write(&shard, key, &update.change, &mut has_waited).await,
            };
            if asked.is_ok() {
                allowed.push(op);
            }
            refusals.push(asked.err());
        }
        let allowed = Batch { shard, ops: allowed, reads, writes, timeout };
        let mut done = self.service.batch_within(allowed, share, Replaced::Versions).await.into_iter();
        let mut next = || {
            let lost = || ApiError::Internal { detail: "a result was lost".to_owned(), written: Written::Unknown };
            done.next().unwrap_or_else(|| Err(lost()))
        };
        refusals.into_iter().map(|refusal| refusal.map_or_else(&mut next, Err)).collect()
    }
}

/// The steps of deleting all keys of a shard (`clear.rs`). They need the right to write, and are not charged to the rate limit.
impl Caller {
    pub(crate) async fn catch_up(&self, shard: &ShardId, writes: Consistency) -> Result<(), ApiError> {
        self.check(Want::Write(shard))?;
        self.service.catch_up(shard, writes).await
    }

    pub(crate) async fn page_to_clear(&self, shard: &ShardId, query: PageQuery) -> Result<Page, ApiError> {
        self.check(Want::Write(shard))?;
        self.service.page(shard, query).await
    }
}

/// Lists and watches.
impl Caller {
    fn admit_list(&self, scope: &Scope) -> Result<(), ApiError> {
        match scope {
            Scope::Shard(shard) => self.admit(Want::Read(shard), &shard.org),
            Scope::Org(org) => self.admit(Want::Anything, org),
        }
    }

    pub(crate) async fn list(&self, list: List) -> Result<Listing, ApiError> {
        self.admit_list(&list.scope)?;
        self.service.list_of(list, &|shard| self.can_read(shard)).await
    }

    pub(crate) async fn whole(&self, scope: Scope, query: ListQuery, rows_max: usize) -> Result<FullListing, ApiError> {
        self.admit_list(&scope)?;
        self.service.whole(scope, query, rows_max, &|shard| self.can_read(shard)).await
    }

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

    pub(crate) async fn walk_keys(
        &self,
        shard: &ShardId,
        only: Option<ValueType>,
        cursor: u64,
        limit: usize,
    ) -> Result<Walked, ApiError> {
        self.admit(Want::Read(shard), &shard.org)?;
        self.service.walk_keys(shard, only, cursor, limit).await
    }

    pub(crate) async fn any_key(&self, shard: &ShardId) -> Result<Option<Key>, ApiError> {
        self.admit(Want::Read(shard), &shard.org)?;
        self.service.any_key(shard).await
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
        self.follow(shard, |feed| feed.watch(shard, prefixes, None, Arc::clone(notifier)))
    }

    /// Notifies `notifier` whenever the key may have changed.
    pub(crate) fn watch_key(&self, at: &Address, notifier: &Arc<Notify>) -> Result<KeyWatch, ApiError> {
        self.follow(&at.shard, |feed| feed.watch_key(&at.shard, &at.key, Arc::clone(notifier)))
    }

    fn follow<T>(
        &self,
        shard: &ShardId,
        begin: impl FnOnce(&Arc<Feed>) -> Result<T, crate::store::Error>,
    ) -> Result<T, ApiError> {
        self.check_right(Want::Read(shard))?;
        self.charge_request(&shard.org)?;
        self.service.check_not_draining()?;
        let begun = begin(self.service.feed()).map_err(|error| ApiError::from_store(error, Written::No))?;
        self.service.replicator.want_copy(shard);
        Ok(begun)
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

/// Administration. `Want::Keep` is the right to back up and maintain a shard, and `Want::Govern` the right to change the cluster.
impl Caller {
    pub(crate) async fn checkpoint(&self, shard: &ShardId) -> Result<(), ApiError> {
        self.check(Want::Keep(shard))?;
        self.service.checkpoint(shard).await
    }

    /// Starts a scrub of one shard, or of all.
    pub(crate) async fn scrub(&self, shard: Option<&ShardId>) -> Result<(), ApiError> {
        match shard {
            Some(shard) => {
                self.check(Want::Keep(shard))?;
                self.service.scrub(shard).await
            }
            None => {
                self.check(Want::Govern)?;
                Ok(self.service.govern()?.scrub(None)?)
            }
        }
    }

    pub(crate) async fn shards_to_copy(
        &self,
        org: Option<Org>,
        consistency: Consistency,
    ) -> Result<Vec<ShardId>, ApiError> {
        self.check(Want::KeepSome)?;
        let mut shards = self.service.shards_to_copy(org, consistency).await?;
        shards.retain(|shard| self.may(Want::Keep(shard)));
        Ok(shards)
    }

    pub(crate) async fn copy(&self, shard: &ShardId, consistency: Consistency) -> Result<Option<Copied>, ApiError> {
        self.check(Want::Keep(shard))?;
        self.service.copy(shard, consistency).await
    }

    pub(crate) async fn salvage(&self, shard: &ShardId) -> Result<Option<Copied>, ApiError> {
        self.check(Want::Keep(shard))?;
        self.service.salvage(shard).await
    }

    pub(crate) async fn change(&self, change: VoterChange) -> Result<(), ApiError> {
        self.check(Want::Govern)?;
        Ok(self.service.govern()?.change(change).await?)
    }

    pub(crate) async fn recover(&self) -> Result<(), ApiError> {
        self.check(Want::Govern)?;
        Ok(self.service.govern()?.recover().await?)
    }
}
