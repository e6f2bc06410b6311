//! Finds the values of a shard that have expired, so that they can be deleted (rule 15 in `docs/protocol.md`).
//!
//! Clients' reads leave out what has expired. The protocol sees it until its deletion is agreed on. The task that deletes expired values
//! asks [`Store::shards_with_expired`](crate::Store::shards_with_expired) where to look, and [`Shard::expired`] for the values.
//!
//! A shard is tracked from the moment it is opened, or a value that expires is committed to it. The expired values of a shard that
//! nobody has used since the start are deleted once it is used.
//!
//! `context.expiries` holds the time at which each tracked shard is due for its next check. Values are looked for in the file, and among
//! the *frames* (committed changes) that wait in the overlay, the shard's write buffer. Times are in Unix nanoseconds.

use super::Shard;
use super::context::RECHECK_NANOS;
use crate::store::Error;
use crate::store::memory::overlay::Visibility;
pub use crate::store::sqlite::queries::Expired;
pub(crate) use crate::store::sqlite::queries::ExpiryOrder;
use crate::store::sqlite::{expiring_hashes, queries};
use crate::store::transaction::Transaction;
use crate::store::update::{Change, Condition, Op};
use crate::types::{Ballot, Expiry, FieldTimes, Key};

/// A no-op write on these keys, whose round deletes the expired ones.
///
/// It says "if all keys are absent, delete the first", which never changes anything. A read would do too, but takes longer: it sends its
/// Prepare only after it has seen that values have expired.
pub(crate) fn no_op_write(keys: Vec<Key>) -> Transaction {
    let then = keys.first().map(|key| (key.clone(), Change::Del)).into_iter().collect();
    let when = keys.into_iter().map(|key| (key, Condition::Absent)).collect();
    Transaction { when, then, ..Transaction::default() }
}

/// What a scan has found.
#[derive(Default)]
pub(crate) struct ExpiryScan {
    pub(crate) values: Vec<Expired>,
    /// The hashes that store fields which have expired, each with the time of its first and no bytes.
    pub(crate) hashes: Vec<Expired>,
}

impl Shard {
    /// The values that have expired and are still stored, `limit` at most, the first to expire first. Blocking.
    pub fn expired(&self, limit: usize) -> Result<Vec<Expired>, Error> {
        self.expired_in_order(ExpiryOrder::EarliestFirst, limit).map(|scan| scan.values)
    }

    pub(crate) fn expired_in_order(&self, order: ExpiryOrder, limit: usize) -> Result<ExpiryScan, Error> {
        let context = self.check_usable()?;
        let time = context.time();
        // Values that are committed from here on register their expiry again.
        context.expiries.forget(self.id());
        let found = self.expired_at(time, order, limit);
        // After an error, check again later too.
        let next = found.as_ref().map_or(Some(recheck_time(time)), |(_, next)| *next);
        if let Some(next) = next {
            context.expiries.record(self.id(), next);
        }
        found.map(|(expired, _)| expired)
    }

    /// Makes the shard due again at once, because its last scan has found more than one turn deletes.
    pub(crate) fn keep_due(&self) {
        self.context().expiries.record(self.id(), Expiry(self.context().time()));
    }

    /// About how many values in the file have expired and are not deleted or replaced yet, up to `limit`, and their bytes. Blocking.
    pub(crate) fn expired_in_file(&self, limit: u64) -> Result<(u64, u64), Error> {
        let time = self.check_usable()?.time();
        if self.lacks_expiry_index() {
            return Ok((0, 0));
        }
        let is_unchanged = |key: &Key| self.state.overlay.get(Visibility::Committed, key).is_none();
        self.query("counting the expired values of", |conn| queries::expired_size(conn, time, limit, is_unchanged))
    }

    /// [`Store::report_expiry`](crate::Store::report_expiry) for a write that builds on what this node shows of the key.
    pub(crate) fn report_expiry(&self, key: &Key, op: &Op, upd: Ballot) {
        if op.value().is_some() {
            self.context().feed.push_expiry((self.id(), key), upd, || self.visible_version(key), |_| Some(upd));
        }
    }

    /// Whether a value with a time to live was committed within this period.
    pub(crate) fn had_ttl_write_within(&self, period: std::time::Duration) -> bool {
        self.state.last_ttl_commit.lock().is_some_and(|at| self.clock().monotonic() < at + period)
    }

    /// What has expired by `time`, and when to check next. It does not wait for the appliers, which may be busy with other
    /// shards.
    fn expired_at(&self, time: i64, order: ExpiryOrder, limit: usize) -> Result<(ExpiryScan, Option<Expiry>), Error> {
        if !self.has_unsynced_snapshot() {
            self.restore_expiry_index()?;
        }
        if self.lacks_expiry_index() {
            return Ok((ExpiryScan::default(), Some(recheck_time(time))));
        }
        // Read the overlay first: a frame that leaves it meanwhile is in the file by then.
        let waiting = self.state.overlay.copy_committed_in_steps();
        // Whether the file has an expired row that a waiting frame replaces.
        let mut has_expired_row = false;
        let mut is_unchanged = |key: &str| {
            let is_changed = waiting.binary_search_by(|(changed, _)| changed.as_str().cmp(key)).is_ok();
            has_expired_row |= is_changed;
            !is_changed
        };
        let (mut expired, mut hashes, mut next) = self.query("looking for expired values in", |conn| {
            let later = time.saturating_add(1);
            Ok((
                queries::expired(conn, time, order, limit, &mut is_unchanged)?,
                expiring_hashes::due(conn, time, limit, &mut is_unchanged)?,
                queries::first_expiry_from(conn, later)?
                    .into_iter()
                    .chain(expiring_hashes::first_from(conn, later)?)
                    .min(),
            ))
        })?;
        // Moves the next check forward to `then`, if that is earlier.
        let mut check_by = |then: Expiry| next = Some(next.map_or(then, |next| next.min(then)));
        for (key, pending) in waiting {
            let Some(value) = pending.op.value() else { continue };
            match FieldTimes::of(value).and_then(FieldTimes::first_expiry) {
                Some(expires) if expires.is_past(time) => hashes.push(Expired { key: key.clone(), expires, bytes: 0 }),
                Some(expires) => check_by(expires),
                None => {}
            }
            match value.expires() {
                Some(expires) if expires.is_past(time) => {
                    expired.push(Expired { bytes: key.as_str().len() + value.as_bytes().len(), key, expires });
                }
                Some(expires) => check_by(expires),
                None => {}
            }
        }
        // At the limit there may be more, so the shard is due again at once.
        if expired.len().max(hashes.len()) >= limit {
            check_by(Expiry(time));
        } else if has_expired_row || !expired.is_empty() || !hashes.is_empty() {
            // Check again later: another node may delete them, or no node can at the moment.
            check_by(recheck_time(time));
        }
        expired.sort_by_key(|value| value.expires);
        if order == ExpiryOrder::LatestFirst {
            expired.reverse();
        }
        expired.truncate(limit);
        hashes.truncate(limit);
        Ok((ExpiryScan { values: expired, hashes }, next))
    }
}

/// When to check a shard again after a check at `time`.
fn recheck_time(time: i64) -> Expiry {
    Expiry(time.saturating_add(RECHECK_NANOS))
}
