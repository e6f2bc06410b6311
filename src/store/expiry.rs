//! Values that expire (rule 15): the time they go by, and which shards hold some that have expired.
//!
//! Clients' reads leave out what has expired. The protocol sees it until its deletion is agreed on. Whoever deletes expired values
//! asks [`Manager::shards_with_expired`] where to look, and [`Shard::expired`] what there is.
//!
//! A shard counts here from the moment it is opened, or a value that expires is committed to it. The expired values of a shard
//! that nobody has used since the start are deleted once somebody does.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::error::Error;
use super::manager::Manager;
use super::overlay::Eyes;
use super::queries;
pub use super::queries::Expired;
use super::shard::Shard;
use super::shared::LOOK_AGAIN_NANOS;
use crate::clock::{Lead, SteadyClock};
use crate::types::{Ballot, Expiry, ShardId};

impl Manager {
    /// The time by which values expire on this node, in Unix nanoseconds. In a cluster it runs on steadily when clocks are set,
    /// and differs from the date from then on. It never lags behind the ballots that this node knows.
    #[must_use]
    pub fn time(&self) -> i64 {
        self.shared.time()
    }

    /// How far that time is ahead of the date.
    pub(crate) fn lead(&self) -> Lead {
        self.shared.lead()
    }

    /// Whether that time may still turn out to be far from the cluster's.
    pub(crate) fn is_time_in_doubt(&self) -> bool {
        self.shared.expiries.clock.read().as_ref().is_some_and(|clock| clock.is_in_doubt())
    }

    /// Values expire by this clock from now on.
    pub(crate) fn expire_by(&self, clock: Arc<SteadyClock>) {
        *self.shared.expiries.clock.write() = Some(clock);
    }

    /// Learns what sets the system's clock right, in nanoseconds, and how far ballots have come.
    pub fn set_time(&self, correction: i64, reached: Ballot) {
        self.shared.expiries.correction.store(correction, Ordering::Relaxed);
        self.shared.expiries.reached.store(reached.nanos(), Ordering::Relaxed);
    }

    /// The shards that hold expired values, or may.
    #[must_use]
    pub fn shards_with_expired(&self) -> Vec<ShardId> {
        let time = self.shared.time();
        let first = self.shared.expiries.first.lock();
        let mut shards: Vec<_> =
            first.iter().filter(|(_, e)| e.is_past(time)).map(|(shard, _)| shard.clone()).collect();
        // In an order that is the same each time, as a simulated world has to be.
        shards.sort_unstable();
        shards
    }
}

impl Shard {
    /// The values that have expired and are still stored, `limit` at most, the first to expire first. Blocking.
    pub fn expired(&self, limit: usize) -> Result<Vec<Expired>, Error> {
        let shared = self.inner.check()?;
        let time = shared.time();
        // What is committed from here on is noted anew.
        shared.expiries.forget(self.id());
        let found = self.expired_at(time, limit);
        let next = found.as_ref().map_or(Some(again(time)), |(_, next)| *next);
        if let Some(next) = next {
            shared.expiries.note(self.id(), next);
        }
        found.map(|(expired, _)| expired)
    }

    /// The same, and when to look next. It does not wait for the appliers, which may be busy with other shards.
    fn expired_at(&self, time: i64, limit: usize) -> Result<(Vec<Expired>, Option<Expiry>), Error> {
        // In this order: what leaves memory meanwhile is in the file by then.
        let waiting = self.inner.state.overlay.excerpt(Eyes::Protocol, "", None, usize::MAX, || ()).frames;
        let mut has_filed = false;
        let is_unchanged = |key: &str| {
            has_filed = true;
            waiting.binary_search_by(|(changed, _)| changed.as_str().cmp(key)).is_err()
        };
        let (mut expired, mut next) = self.inner.query("looking for expired values in", |conn| {
            Ok((
                queries::expired(conn, time, limit, is_unchanged)?,
                queries::first_expiry_from(conn, time.saturating_add(1))?,
            ))
        })?;
        let mut look_at = |then: Expiry| next = Some(next.map_or(then, |next| next.min(then)));
        for (key, pending) in waiting {
            let Some(value) = pending.op.value() else { continue };
            match value.expires() {
                Some(expires) if expires.is_past(time) => {
                    expired.push(Expired { bytes: key.as_str().len() + value.as_bytes().len(), key, expires });
                }
                Some(expires) => look_at(expires),
                None => {}
            }
        }
        if expired.len() >= limit {
            look_at(Expiry(time));
        } else if has_filed || !expired.is_empty() {
            // Another node may delete them, or none can just now.
            look_at(again(time));
        }
        expired.sort_by_key(|value| value.expires);
        expired.truncate(limit);
        Ok((expired, next))
    }
}

fn again(time: i64) -> Expiry {
    Expiry(time.saturating_add(LOOK_AGAIN_NANOS))
}
