//! The service as seen by one caller. This folder is the only place where commands are checked against access rules and limits.
//!
//! A dialect makes every request through a [`Caller`]. The [`Authorizer`] checks the caller's rights, the org's rate limit and its
//! storage quota, and the request then goes to the [`Service`]. Methods named `check…` charge nothing. Those named `admit…` also charge
//! the rate limit and, for a write, the quota.
//!
//! A [`Permission`] is the permission that a request needs:
//!
//! - `Read` and `Write`: to read or write one shard.
//! - `Anything`: any rule at all admits the caller. That is enough for lists that are filtered by shard.
//! - `Govern`: to administer the cluster.
//!
//! This file has the caller's identity, and the checks of rights and rates. `keys.rs`, `lists.rs` and `admin.rs` have the requests, and
//! `quota.rs` the storage quotas.

mod admin;
mod keys;
mod lists;
mod quota;

use std::sync::Arc;
use std::time::Duration;

pub(in crate::api) use self::quota::ByteLimits;
pub(crate) use self::quota::QuotaCharge;
use super::authorizer::Authorizer;
use super::rules::{ClientIdentity, Peer, Permission};
use crate::api::admission::budget::{Budget, Deadline, Stop};
use crate::api::admission::fair::FairPermit;
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::command::{Consistency, Scope};
use crate::api::execution::fallback::Fallback;
use crate::api::execution::key_locks::KeyLocks;
use crate::api::execution::service::{Service, ServiceConfig};
use crate::api::listening::presence::ClientProbe;
use crate::api::messages::Hub;
use crate::api::metrics::Metrics;
use crate::clock::ClockOffset;
use crate::cluster::status::{ClusterReport, ClusterStatus};
use crate::token::TokenDigest;
use crate::traces::Tracer;
use crate::types::{Org, ShardId};

/// How long a connection that no rule admits may take to present a token.
pub(crate) const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(60);

/// A caller's handle to the service, with the caller's identity.
#[derive(Clone)]
pub(crate) struct Caller {
    service: Arc<Service>,
    authorizer: Arc<Authorizer>,
    identity: ClientIdentity,
    client_probe: ClientProbe,
    /// The operations of the current command are already charged to the org's rate limit.
    is_prepaid: bool,
    /// It puts back what a pop has removed, which no quota may refuse.
    is_undoing: bool,
    fallback: Fallback,
}

/// Methods that any caller may use. They reveal nothing about any tenant, or leave out what the caller may not see. Most just call the
/// `Service` method of the same name.
impl Caller {
    pub(crate) fn new(
        service: Arc<Service>,
        authorizer: Arc<Authorizer>,
        peer: Option<Peer>,
        presence: ClientProbe,
    ) -> Self {
        Self {
            service,
            authorizer,
            identity: ClientIdentity { peer, token: None },
            client_probe: presence,
            is_prepaid: false,
            is_undoing: false,
            fallback: Fallback::IfNamed,
        }
    }

    /// A handle that detects whether the client is still connected.
    pub(crate) fn client_probe(&self) -> &ClientProbe {
        &self.client_probe
    }

    /// The same caller with another token, or with none.
    pub(crate) fn with_token(&self, token: Option<TokenDigest>) -> Self {
        Self { identity: ClientIdentity { token, ..self.identity }, ..self.clone() }
    }

    /// The same caller, for one request whose answer can say that it is stale.
    pub(crate) fn with_marked_fallback(&self) -> Self {
        Self { fallback: Fallback::marked(), ..self.clone() }
    }

    /// Whether its fresh reads may come from this node's copy while no majority answers.
    pub(crate) fn fallback(&self) -> &Fallback {
        &self.fallback
    }

    /// Whether the node has any tokens against which to check a password.
    pub(crate) fn takes_tokens(&self) -> bool {
        self.authorizer.takes_tokens()
    }

    /// True if the caller is unauthenticated: no rule matches anything that is known about it.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        !self.may(Permission::Anything)
    }

    pub(crate) fn has_known_token(&self) -> bool {
        self.identity.token.is_some_and(|token| self.authorizer.knows_token(&token))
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

    /// On a node that has just started, gives it the chance to learn the time, which a write's time to live needs.
    pub(in crate::api) async fn wait_for_time(&self, writes: Consistency) {
        if writes == Consistency::Quorum && self.is_time_in_doubt() {
            self.service.warmed_up().await;
        }
    }

    pub(crate) fn monotonic(&self) -> Duration {
        self.service.monotonic()
    }

    pub(crate) fn deadline(&self, timeout: Duration) -> Deadline {
        self.service.deadline(timeout)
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
        Self { client_probe: ClientProbe::InMemory, is_prepaid: true, is_undoing: true, ..self.clone() }
    }

    pub(crate) fn is_undoing(&self) -> bool {
        self.is_undoing
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.service.is_draining()
    }

    /// The error for a list that has timed out.
    pub(crate) fn list_timeout_error(&self, scope: &Scope, timeout: Duration) -> ApiError {
        self.service.list_timeout_error(scope, timeout)
    }

    pub(crate) fn timeout(&self, requested: Option<Duration>) -> Duration {
        self.service.timeout(requested)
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
    pub(crate) fn input_reservation(&self) -> Reservation {
        self.service.pools.input.reservation()
    }

    /// An empty reservation in the memory pool for replies.
    pub(crate) fn reply_reservation(&self, org: &Org) -> Reservation {
        self.service.pools.large_responses.reservation_for(org)
    }

    /// Waits for the org's permit to parse a large body.
    pub(crate) async fn parser_permit(&self, org: &Org) -> FairPermit {
        self.service.permits.parsers.take(Some(org)).await
    }

    /// The nodes and statistics that the admin port shows to everybody, and the shards that this caller may see.
    pub(crate) fn cluster(&self) -> ClusterStatus {
        let mut cluster = self.service.cluster_status().cluster();
        let is_visible = |shard: &ShardId| self.may(Permission::Govern) || self.can_read(shard);
        cluster.notes.extend(self.service.quotas.status_lines(is_visible));
        cluster.notes.extend(self.service.remote_shards_note(is_visible));
        if self.may(Permission::Govern) { cluster } else { cluster.showing(|shard| self.can_read(shard)) }
    }

    pub(crate) fn cluster_report(&self) -> ClusterReport {
        self.service.cluster_status().report(self.cluster())
    }

    pub(crate) fn health(&self) -> Result<(), ApiError> {
        self.service.cluster_status().health().map_err(ApiError::Unhealthy)
    }
}

/// Rights and rates.
impl Caller {
    /// Refuses what this caller may not do, and all access to shards while the cluster restores itself.
    ///
    /// Every command checks for itself; a dialect calls this to fail before it reads a large body.
    pub(crate) fn check(&self, want: Permission<'_>) -> Result<(), ApiError> {
        self.check_permission(want)?;
        match self.service.loading() {
            Some(why) if !matches!(want, Permission::Anything | Permission::Govern) => {
                Err(ApiError::Busy(why.to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// [`Caller::check`] for pub/sub, which also works while the cluster restores itself. So does a Redis that is loading, and the
    /// client library ioredis exits if it cannot resubscribe.
    pub(crate) fn check_permission(&self, want: Permission<'_>) -> Result<(), ApiError> {
        self.authorizer.check(&self.identity, want, || self.monotonic())
    }

    /// Charges one operation to the rate limit of `org`.
    pub(crate) fn charge_request(&self, org: &Org) -> Result<(), ApiError> {
        self.charge_requests(org, 1)
    }

    pub(crate) fn charge_requests(&self, org: &Org, operations: usize) -> Result<(), ApiError> {
        if self.is_prepaid { Ok(()) } else { self.authorizer.charge_operations(org, operations, || self.monotonic()) }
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

    /// A handle for a command that is charged already.
    pub(crate) fn prepaid(&self) -> Self {
        Self { is_prepaid: true, ..self.clone() }
    }

    /// Checks the permission, and charges one operation to the rate limit.
    fn admit(&self, want: Permission<'_>, org: &Org) -> Result<(), ApiError> {
        self.check(want)?;
        self.charge_request(org)
    }

    /// Whether this caller has the permission. Unlike `check`, it logs no refusal.
    pub(crate) fn may(&self, want: Permission<'_>) -> bool {
        self.authorizer.permits(&self.identity, want)
    }

    /// Waits until this caller lacks the permission, as when its token is revoked.
    pub(crate) async fn denied(&self, want: Permission<'_>) {
        loop {
            let changed = self.authorizer.policy_changed.notified();
            if !self.may(want) {
                return;
            }
            changed.await;
        }
    }

    /// Whether lists show a shard to this caller.
    fn can_read(&self, shard: &ShardId) -> bool {
        self.may(Permission::Read(shard))
    }

    /// Authenticates with `token`, for using `shard` if one is given. Returns the authenticated caller. An unknown token is ignored if the
    /// caller needs no token, because some clients always have to send a password.
    pub(crate) fn log_in(&self, shard: Option<&ShardId>, token: TokenDigest) -> Result<Self, ApiError> {
        let is_known = self.authorizer.knows_token(&token);
        let caller = self.with_token(is_known.then_some(token));
        let is_allowed = match shard {
            Some(shard) => caller.can_read(shard),
            None => is_known || !self.authorizer.takes_tokens(),
        };
        match shard {
            _ if is_allowed => Ok(caller),
            // The check yields the exact error, and logs it.
            Some(shard) => {
                Err(self.with_token(Some(token)).check(Permission::Read(shard)).err().unwrap_or_else(unknown_token))
            }
            None => Err(unknown_token()),
        }
    }
}

fn unknown_token() -> ApiError {
    ApiError::TokenUnknown("this token is unknown here".to_owned())
}
