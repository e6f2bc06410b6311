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
use super::queries;
pub use super::queries::Expired;
use super::replicator::Rejection;
use super::shard::Shard;
use crate::clock::{Lead, SteadyClock};
use crate::types::{Ballot, Expiry, ShardId};

/// How long a shard is left alone once all its expired values were named.
const LOOK_AGAIN_NANOS: i64 = 5_000_000_000;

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
        // What is committed from here on is noted anew; what was before is in the file once it is flushed.
        let earliest = shared.expiries.forget(self.id());
        let read = || {
            match self.inner.flush() {
                // What has expired in the file makes room for what waits.
                Err(Error::Rejected(Rejection::DiskFull(_))) => shared.expiries.note(self.id(), Expiry(time)),
                flushed => flushed?,
            }
            self.inner.query("looking for expired values in", |conn| {
                Ok((queries::expired(conn, time, limit)?, queries::first_expiry(conn)?))
            })
        };
        let (expired, first) = match read() {
            Ok((expired, first)) => (Ok(expired), first),
            Err(error) => (Err(error), earliest),
        };
        // Another node may delete them, or none can just now. Where there are more, they are next.
        let is_all = expired.as_ref().map_or(true, |expired| expired.len() < limit);
        let again = if is_all { Expiry(time.saturating_add(LOOK_AGAIN_NANOS)) } else { Expiry(time) };
        if let Some(first) = first {
            shared.expiries.note(self.id(), first.max(again));
        }
        expired
    }
}
