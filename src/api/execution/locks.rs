//! Distributed locks. A lock is a key `lock/<name>` with an expiry, and is acquired by writing the key while it is absent.
//!
//! ```text
//!   absent ─► taken: its version is the token ─► renewed with the token: a new token ─► released, or expired
//! ```
//!
//! The change feed notifies a waiter when the key is deleted, and the waiter retries. On one node, the waiters for a lock try one at a time
//! in FIFO order. Between nodes the order is random. A client that has disconnected does not get the lock.
//!
//! The key's value names the holder. The key's version is the holder's *token*: renewing and releasing are writes on the condition that the
//! key still has that version, so a client whose lock has expired cannot disturb the next holder.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::command::{Address, ClientGet, Consistency, Write};
use super::watch::{PORTION_BYTES_SOFT_MAX, PORTION_EVENTS_MAX};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, Holder, Written};
use crate::api::execution::executor::Executor;
use crate::api::listening::presence::client_disconnected;
use crate::clock::nanos;
use crate::store::feed::{Watch, WatchEnd};
use crate::store::update::{Change, Condition, Op, Outcome, Row, Update, Verdict};
use crate::types::{Ballot, Expiry, Key, Value};

/// What the keys of locks begin with.
pub const PREFIX: &str = "lock/";
/// Tells a lock from a client's own key with that prefix: every other key expires at a whole microsecond. Every format carries this
/// mark as it is, since the clock offset is in whole seconds. Releases before 0.6.0 rounded nothing, so one in a thousand of their
/// locks lacks it until it is renewed.
const MICROSECOND: i64 = 1_000;
/// The largest text that names a holder, in bytes.
pub(in crate::api) const HOLDER_BYTES_MAX: usize = 1024;
/// The longest time that one request waits for a lock.
pub(in crate::api) const WAIT_MAX: Duration = Duration::from_secs(60);
/// The pause before a lock that should have expired is tried again.
const EXPIRY_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A lock that was taken or renewed.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct TakenLock {
    /// Its key's version. Tokens of one lock only rise.
    pub(in crate::api) token: Ballot,
    /// The date at which the lock expires.
    pub(in crate::api) expires: Expiry,
    /// How long after sending its request the client may assume that it holds the lock, by its own clock.
    pub(in crate::api) valid_for: Duration,
}

/// The period for which a lock is requested.
#[derive(Debug, Clone, Copy)]
struct Lease {
    /// When the period began, by the monotonic clock.
    since: Duration,
    ttl: Duration,
    expires: Expiry,
}

/// The result of a conditional write of a lock's key.
enum LockWrite {
    /// The key's new version.
    Written(Ballot),
    /// The condition has failed. This is the key's current row, or `None` if the lock is free.
    Conflict(Option<Row>),
}

impl Caller {
    /// Acquires a lock for `ttl` as soon as it is free. After `wait`, fails with an error that names its holder.
    pub(in crate::api) async fn take_lock(
        &self,
        executor: &Arc<Executor>,
        at: &Address,
        holder: Value,
        ttl: Duration,
        wait: Duration,
    ) -> Result<TakenLock, ApiError> {
        let began = self.monotonic();
        let time_left = || (began + wait).saturating_sub(self.monotonic());
        // Join this node's queue for the lock, so that only one local waiter at a time sends writes.
        let waiter = self.lock_queues().join(at);
        // If the wait in the queue times out, the caller goes on regardless, and learns who holds the lock.
        let _queue_guard =
            self.client_probe().unless_disconnected(tokio::time::timeout(time_left(), waiter.queue.lock())).await?;
        // A client that has disconnected must not get the lock: without the token, nobody could renew or release it.
        let is_disconnected = || self.client_probe().is_disconnected();
        loop {
            if is_disconnected() {
                return Err(client_disconnected());
            }
            let notifier = Arc::new(Notify::new());
            // Start watching before the attempt, so that a release right after it is not missed.
            let watch = if time_left().is_zero() {
                None
            } else {
                Some(self.watch_with_notifier(&at.shard, vec![at.key.to_string()], &notifier)?)
            };
            if let Some(followed) = watch.as_ref().and_then(|watch| self.service().follow_prefixes(&at.shard, watch)) {
                followed.await;
            }
            let lease = self.lease(at, ttl)?;
            let change = Change::Put(holder.clone().expiring(Some(lease.expires)));
            // Try to create the key.
            let mut holder_row = match self.write_lock(executor, at, Condition::Absent, change).await? {
                LockWrite::Written(token) if is_disconnected() => {
                    self.release_lock(executor, at, token).await?;
                    return Err(client_disconnected());
                }
                LockWrite::Written(token) => return Ok(self.taken_lock(token, lease, began)),
                LockWrite::Conflict(row) => row,
            };
            // Without time left there is no watch, so fail now. Otherwise wait for a release or the expiry, and try again.
            let Some(watch) = watch else {
                return Err(ApiError::LockHeld(self.describe_holder(at, holder_row.as_ref())));
            };
            let waiting = tokio::time::timeout(time_left(), self.wait_until_free(&watch, &at.key, &mut holder_row));
            match self.client_probe().unless_disconnected(waiting).await? {
                Ok(result) => result?,
                Err(_) => return Err(ApiError::LockHeld(self.describe_holder(at, holder_row.as_ref()))),
            }
        }
    }

    /// Waits until the lock may be free: it was released, or should have expired. Keeps `holder_row`, the holder's row, up to date
    /// meanwhile.
    async fn wait_until_free(&self, watch: &Watch, key: &Key, holder_row: &mut Option<Row>) -> Result<(), ApiError> {
        while let Some(row) = holder_row {
            // A lock key without an expiry was written by hand.
            let until_expiry =
                row.value.expires().map_or(WAIT_MAX, |expires| expires.after(self.time()).max(EXPIRY_RETRY_PAUSE));
            if tokio::time::timeout(until_expiry, watch.changed()).await.is_err() {
                return Ok(());
            }
            let changes = match watch.take(PORTION_EVENTS_MAX, PORTION_BYTES_SOFT_MAX) {
                Ok(changes) => changes,
                // The watch has ended, because the node stops.
                Err(stopping @ WatchEnd::Stopping) => return Err(stopping.into()),
                // Changes were missed, so read the lock itself.
                Err(WatchEnd::Overrun | WatchEnd::Lost) => return Ok(()),
            };
            // The watch is by prefix, and other keys may begin with this one.
            for event in changes.events.into_iter().filter(|event| event.key == *key) {
                match event.op {
                    // Not newer than the row that is known already.
                    _ if event.upd <= row.upd => {}
                    Op::Del => return Ok(()),
                    // Renewed, or taken by another client: wait for the new expiry.
                    Op::Put(value) => *row = Row { value, upd: event.upd },
                }
            }
        }
        Ok(())
    }

    /// Extends a lock, for a caller that presents its latest token.
    pub(in crate::api) async fn renew_lock(
        &self,
        executor: &Arc<Executor>,
        at: &Address,
        token: Ballot,
        ttl: Duration,
    ) -> Result<TakenLock, ApiError> {
        let lease = self.lease(at, ttl)?;
        match self.write_lock(executor, at, Condition::UpdIs(token), Change::Expire(Some(lease.expires))).await? {
            LockWrite::Written(new_token) => Ok(self.taken_lock(new_token, lease, lease.since)),
            LockWrite::Conflict(current_row) => Err(ApiError::LockLost(self.describe_holder(at, current_row.as_ref()))),
        }
    }

    /// Releases a lock, for a caller that presents its latest token.
    pub(in crate::api) async fn release_lock(
        &self,
        executor: &Arc<Executor>,
        at: &Address,
        token: Ballot,
    ) -> Result<(), ApiError> {
        match self.write_lock(executor, at, Condition::UpdIs(token), Change::Del).await? {
            LockWrite::Written(_) => Ok(()),
            LockWrite::Conflict(current_row) => Err(ApiError::LockLost(self.describe_holder(at, current_row.as_ref()))),
        }
    }

    /// Writes the lock's key on a condition. After a timeout, reads the key to find out whether the write has taken effect.
    async fn write_lock(
        &self,
        executor: &Arc<Executor>,
        at: &Address,
        condition: Condition,
        change: Change,
    ) -> Result<LockWrite, ApiError> {
        let expires = match &change {
            Change::Put(value) => value.expires(),
            Change::Expire(expires) => *expires,
            _ => None,
        };
        let update = Update { condition, change };
        let write = Write { at: at.clone(), update, consistency: Consistency::Quorum, timeout: None };
        match executor.write(self, write).await {
            Ok(Outcome { verdict: Verdict::ConditionFailed, before, .. }) => Ok(LockWrite::Conflict(before)),
            Ok(Outcome { after, .. }) => Ok(LockWrite::Written(after.map(|row| row.upd).unwrap_or_default())),
            Err(unknown @ ApiError::Timeout(Written::Unknown)) => {
                // The expiry identifies our write: no other client's lock expires at the same nanosecond.
                let get = ClientGet::new(at.clone(), Consistency::Quorum.into(), None);
                let current_row = executor.get(self, get).await.ok().flatten();
                let our_row = current_row.filter(|row| expires.is_some() && row.value.expires() == expires);
                our_row.map(|row| LockWrite::Written(row.upd)).ok_or(unknown)
            }
            Err(error) => Err(error),
        }
    }

    /// Starts a period of `ttl`. Fails while the cluster's time is in doubt, because the expiry could be wrong.
    fn lease(&self, at: &Address, ttl: Duration) -> Result<Lease, ApiError> {
        if self.is_time_in_doubt() {
            // No write follows that would check the caller's permission, and a refusal of access takes precedence.
            self.check(Permission::Write(&at.shard))?;
            return Err(unknown_time_error());
        }
        // An odd time is no whole microsecond.
        Ok(Lease { since: self.monotonic(), ttl, expires: Expiry(self.time().saturating_add(nanos(ttl)) | 1) })
    }

    /// Describes the acquired lock, for a request that arrived at `requested_at` by the monotonic clock.
    fn taken_lock(&self, token: Ballot, lease: Lease, requested_at: Duration) -> TakenLock {
        let lease_end = lease.since + lease.ttl;
        // The cluster's time jumps ahead if the clocks of most voters do, and the lock then expires early.
        let skew_margin = self.config().max_skew.min(lease.ttl / 2);
        let valid = lease_end.saturating_sub(requested_at + skew_margin + self.unnoticed_time(token, lease));
        TakenLock { token, expires: self.clock_offset().to_date(lease.expires), valid_for: valid }
    }

    /// The whole seconds of the lease that have passed by the cluster's time, but not by this node's monotonic clock. That happens if this
    /// machine was paused.
    fn unnoticed_time(&self, token: Ballot, lease: Lease) -> Duration {
        // The token is a ballot, and so a timestamp of the round that has just ended. It may be later than this node's own time.
        let cluster_time = self.time().max(token.nanos());
        let left_by_cluster_time = lease.expires.after(cluster_time);
        let left_by_monotonic_clock = (lease.since + lease.ttl).saturating_sub(self.monotonic());
        Duration::from_secs(left_by_monotonic_clock.saturating_sub(left_by_cluster_time).as_secs())
    }

    /// Describes the lock's holder for an error. `holder_row` is `None` if the lock is free.
    fn describe_holder(&self, at: &Address, holder_row: Option<&Row>) -> Box<Holder> {
        Box::new(Holder {
            lock: at.key.as_str().strip_prefix(PREFIX).unwrap_or_default().to_owned(),
            name: holder_row.map(|row| String::from_utf8_lossy(row.value.as_bytes()).into_owned()),
            expires: holder_row.and_then(|row| row.value.expires()).map(|expires| self.clock_offset().to_date(expires)),
        })
    }
}

/// For a lock or a time to live while the cluster's time is in doubt. By a slow clock, it would end early.
pub(in crate::api) fn unknown_time_error() -> ApiError {
    let why = "since this node started, no majority has agreed on the time; `outrigger status` shows the voters and their clocks";
    ApiError::NoQuorum(why.to_owned())
}

/// The expiry of any other key than a lock, at this time in nanoseconds or right after it.
pub(in crate::api) fn plain_expiry(time: i64) -> Expiry {
    Expiry(time.saturating_add(MICROSECOND - 1) / MICROSECOND * MICROSECOND)
}

/// Whether a row is a lock. A restore neither writes nor deletes locks: that would take a lock from its holder, or give it to a former
/// holder that has no valid token.
#[must_use]
pub fn is_lock(key: &str, expires: Option<Expiry>) -> bool {
    key.starts_with(PREFIX) && expires.is_some_and(|Expiry(time)| time % MICROSECOND != 0)
}
