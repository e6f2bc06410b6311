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

use super::command::{Address, Consistency, Get, Write};
use super::watch::{PORTION_BYTES_SOFT_MAX, PORTION_EVENTS_MAX};
use crate::api::access::Want;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, Holder, Written};
use crate::api::listening::presence::client_left;
use crate::clock::nanos;
use crate::store::feed::{Cut, Watch};
use crate::store::update::{Change, Condition, Op, Outcome, Row, Update, Verdict};
use crate::types::{Ballot, Expiry, Key, Value};

/// What the keys of locks begin with.
pub(in crate::api) const PREFIX: &str = "lock/";
/// The largest text that names a holder, in bytes.
pub(in crate::api) const HOLDER_BYTES_MAX: usize = 1024;
/// The longest time that one request waits for a lock.
pub(in crate::api) const WAIT_MAX: Duration = Duration::from_secs(60);
/// The pause before a lock that should have expired is tried again.
const PAUSE: Duration = Duration::from_millis(10);

/// A lock that was taken or renewed.
#[derive(Debug, Clone, Copy)]
pub(in crate::api) struct TakenLock {
    /// Its key's version. Tokens of one lock only rise.
    pub(in crate::api) token: Ballot,
    /// The date at which the lock expires.
    pub(in crate::api) expires: Expiry,
    /// How long after sending its request the client may assume that it holds the lock, by its own clock.
    pub(in crate::api) valid: Duration,
}

/// The period for which a lock is requested.
#[derive(Debug, Clone, Copy)]
struct Lease {
    /// When the period began, by the monotonic clock.
    since: Duration,
    ttl: Duration,
    expires: Expiry,
}

impl Caller {
    /// Acquires a lock for `ttl` as soon as it is free. After `wait`, fails with an error that names its holder.
    pub(in crate::api) async fn take_lock(
        &self,
        at: &Address,
        holder: Value,
        ttl: Duration,
        wait: Duration,
    ) -> Result<TakenLock, ApiError> {
        let began = self.monotonic();
        let left = || (began + wait).saturating_sub(self.monotonic());
        // Join this node's queue for the lock, so that only one local waiter at a time sends writes.
        let waiter = self.lock_queues().join(at);
        // If the wait in the queue times out, the caller goes on regardless, and learns who holds the lock.
        let _queue_guard = self.presence().unless_left(tokio::time::timeout(left(), waiter.queue.lock())).await?;
        // A lock whose token reaches no client could be neither renewed nor released.
        let has_given_up = || self.presence().has_left();
        loop {
            if has_given_up() {
                return Err(client_left());
            }
            let notifier = Arc::new(Notify::new());
            // Start watching before the attempt, so that a release right after it is not missed.
            let watch = if left().is_zero() {
                None
            } else {
                Some(self.subscribe(&at.shard, vec![at.key.to_string()], &notifier)?)
            };
            let lease = self.lease(at, ttl)?;
            let change = Change::Put(holder.clone().expiring(Some(lease.expires)));
            // Try to create the key. If the lock is taken, `held` is the holder's row.
            let mut held = match self.write_lock(at, Condition::Absent, change).await? {
                Ok(token) if has_given_up() => return self.release_lock(at, token).await.and(Err(client_left())),
                Ok(token) => return Ok(self.taken(token, lease, began)),
                Err(held) => held,
            };
            // Without time left there is no watch, so fail now. Otherwise wait for a release or the expiry, and try again.
            let Some(watch) = watch else { return Err(ApiError::LockHeld(self.holder(at, held.as_ref()))) };
            let freed = tokio::time::timeout(left(), self.freed(&watch, &at.key, &mut held));
            match self.presence().unless_left(freed).await? {
                Ok(freed) => freed?,
                Err(_) => return Err(ApiError::LockHeld(self.holder(at, held.as_ref()))),
            }
        }
    }

    /// Waits until the lock may be free: it was released, or should have expired. Keeps `held`, the holder's row, up to date meanwhile.
    async fn freed(&self, watch: &Watch, key: &Key, held: &mut Option<Row>) -> Result<(), ApiError> {
        while let Some(row) = held {
            // A lock key without an expiry was written by hand.
            let expires = row.value.expires().map_or(WAIT_MAX, |expires| expires.after(self.time()).max(PAUSE));
            if tokio::time::timeout(expires, watch.changed()).await.is_err() {
                return Ok(());
            }
            let taken = match watch.take(PORTION_EVENTS_MAX, PORTION_BYTES_SOFT_MAX) {
                Ok(taken) => taken,
                Err(stopping @ Cut::Stopping) => return Err(stopping.into()),
                // Changes were missed, so read the lock itself.
                Err(Cut::Overrun | Cut::Lost) => return Ok(()),
            };
            // The watch is by prefix, and other keys may begin with this one.
            for event in taken.events.into_iter().filter(|event| event.key == *key) {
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
        at: &Address,
        token: Ballot,
        ttl: Duration,
    ) -> Result<TakenLock, ApiError> {
        let lease = self.lease(at, ttl)?;
        let renewed = self.write_lock(at, Condition::UpdIs(token), Change::Expire(Some(lease.expires))).await?;
        renewed
            .map(|token| self.taken(token, lease, lease.since))
            .map_err(|now| ApiError::LockLost(self.holder(at, now.as_ref())))
    }

    /// Releases a lock, for a caller that presents its latest token.
    pub(in crate::api) async fn release_lock(&self, at: &Address, token: Ballot) -> Result<(), ApiError> {
        let released = self.write_lock(at, Condition::UpdIs(token), Change::Del).await?;
        released.map(drop).map_err(|now| ApiError::LockLost(self.holder(at, now.as_ref())))
    }

    /// Returns the version that was written, or the current row if the condition failed.
    async fn write_lock(
        &self,
        at: &Address,
        condition: Condition,
        change: Change,
    ) -> Result<Result<Ballot, Option<Row>>, ApiError> {
        let expires = match &change {
            Change::Put(value) => value.expires(),
            Change::Expire(expires) => *expires,
            _ => None,
        };
        let update = Update { condition, change };
        let write = Write { at: at.clone(), update, consistency: Consistency::Quorum, timeout: None };
        match self.write(write).await {
            Ok(Outcome { verdict: Verdict::ConditionFailed, before, .. }) => Ok(Err(before)),
            Ok(Outcome { after, .. }) => Ok(Ok(after.map(|row| row.upd).unwrap_or_default())),
            Err(unknown @ ApiError::Timeout(Written::Unknown)) => {
                // The expiry identifies our write: no other client's lock expires at the same nanosecond.
                let get = Get { at: at.clone(), consistency: Consistency::Quorum, timeout: None };
                let found = self.get(get).await.ok().flatten();
                let ours = found.filter(|row| expires.is_some() && row.value.expires() == expires);
                ours.map(|row| Ok(row.upd)).ok_or(unknown)
            }
            Err(error) => Err(error),
        }
    }

    /// Starts a period of `ttl`. Fails while the cluster's time is in doubt, because the expiry could be wrong.
    fn lease(&self, at: &Address, ttl: Duration) -> Result<Lease, ApiError> {
        if self.is_time_in_doubt() {
            self.check(Want::Write(&at.shard))?;
            let why = "since this node started, no majority has agreed on the time; `outrigger status` shows the voters and their clocks";
            return Err(ApiError::NoQuorum(why.to_owned()));
        }
        Ok(Lease { since: self.monotonic(), ttl, expires: Expiry(self.time().saturating_add(nanos(ttl))) })
    }

    /// Describes the acquired lock, for a request that arrived at `asked` by the monotonic clock.
    fn taken(&self, token: Ballot, Lease { since, ttl, expires }: Lease, asked: Duration) -> TakenLock {
        // `valid` runs from `asked` to the end of the lease, less two corrections: `margin` and `skipped`.
        // The margin is for a node whose clock is ahead. It may join, and the lock would then expire by that clock.
        let margin = self.config().max_skew.min(ttl / 2);
        // A machine that was paused finds out only during the round how much time has passed.
        let left = expires.after(self.time().max(token.nanos()));
        // The whole seconds by which the cluster's time has advanced further than the monotonic clock.
        let skipped = Duration::from_secs((since + ttl).saturating_sub(self.monotonic() + left).as_secs());
        TakenLock {
            token,
            expires: self.clock_offset().shown(expires),
            valid: (since + ttl).saturating_sub(asked + margin + skipped),
        }
    }

    /// Describes the lock's holder for an error. `held` is the lock's row, or `None` if it is free.
    fn holder(&self, at: &Address, held: Option<&Row>) -> Box<Holder> {
        Box::new(Holder {
            lock: at.key.as_str().strip_prefix(PREFIX).unwrap_or_default().to_owned(),
            name: held.map(|row| String::from_utf8_lossy(row.value.as_bytes()).into_owned()),
            expires: held.and_then(|row| row.value.expires()).map(|expires| self.clock_offset().shown(expires)),
        })
    }
}

/// Whether a row is a lock. Locks are never restored: that would take a lock from its holder, and give it to one without a valid token.
#[must_use]
pub fn is_lock(key: &str, expires: Option<Expiry>) -> bool {
    expires.is_some() && key.starts_with(PREFIX)
}
