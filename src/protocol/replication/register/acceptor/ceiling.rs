//! The acceptor's *ceiling*: a ballot on disk that is at or above every ballot which this node has issued, promised or accepted. After a
//! restart the node refuses all ballots up to it, so single promises need not be written to disk (rule 2 of docs/protocol.md).
//!
//! A ballot is also a timestamp in nanoseconds. So the ceiling is set a little ahead of the clock, and most new ballots are already below
//! it, and wait for no write. This file also decides whether a ballot is too far ahead of the clock to be admitted.

use std::time::Duration;

use super::{Acceptor, Entry};
use crate::clock::{Now, nanos};
use crate::replication::register::sealed::{Lsn, Sealed};
use crate::types::Ballot;

/// How far the ceiling is set above a ballot that is ahead of the clock. This is enough for a few thousand further ballots, and
/// less than the clock advances between two restarts, so a crash loop cannot push the cluster's ballots into the future.
const SHORT_CEILING_LEAD: Duration = Duration::from_millis(16);

impl Acceptor {
    /// Raises the ceiling if the clock has used up half of its lead. The driver calls this when a batch is about to be written anyway, and
    /// after a Prepare in a shard without a copy, so that few ballots wait for a write of the ceiling alone.
    pub fn extend_ceiling(&mut self, now: Now) {
        if self.latest_ceiling().0 < now.wall.saturating_add(nanos(self.config.ceiling_lead) / 2) {
            self.append_ceiling(self.usual_ceiling(now));
        }
    }

    /// The highest ceiling that is on disk, or on its way there.
    #[must_use]
    pub fn latest_ceiling(&self) -> Ballot {
        self.ceilings_appended.back().map_or(self.ceiling, |(ceiling, _)| *ceiling)
    }

    /// At least every ballot that this node has ever promised or accepted, and its time. Unlike the ceiling, it has no lead.
    #[must_use]
    pub fn highest_ballot(&self, now: Now) -> Ballot {
        self.highest_ballot.max(self.promise_floor).max(Ballot(self.cluster_time(now)))
    }

    /// Raises the ceiling for a Prepare that has yet to come, unless that would be refused as too far ahead.
    pub fn expect_prepare(&mut self, ballot: Ballot, now: Now) {
        if !self.is_too_far_ahead(ballot, now) {
            self.ensure_ceiling(ballot, now);
        }
    }

    /// Seals `inner` until `ballot` is under the durable ceiling.
    pub fn seal<T>(&mut self, ballot: Ballot, now: Now, inner: T) -> Sealed<T> {
        Sealed::new(self.ensure_ceiling(ballot, now), inner)
    }

    /// Refuses every ballot up to `ballot` from now on, for all keys. `inner` is sealed until the durable ceiling has reached that ballot.
    pub fn raise_floor<T>(&mut self, ballot: Ballot, now: Now, inner: T) -> Sealed<T> {
        self.promise_floor = self.promise_floor.max(ballot);
        self.seal(ballot, now, inner)
    }

    fn append_ceiling(&mut self, ceiling: Ballot) -> Lsn {
        let lsn = self.append(Entry::Ceiling(ceiling));
        self.ceilings_appended.push_back((ceiling, lsn));
        lsn
    }

    /// Raises the ceiling to at least `ballot`. Returns the journal position from which that ceiling is on disk.
    pub(in crate::replication::register) fn ensure_ceiling(&mut self, ballot: Ballot, now: Now) -> Lsn {
        self.highest_ballot = self.highest_ballot.max(ballot);
        if ballot <= self.ceiling {
            return Lsn(0);
        }
        if let Some((_, lsn)) = self.ceilings_appended.iter().find(|(ceiling, _)| ballot <= *ceiling) {
            return *lsn;
        }
        let usual_ceiling = self.usual_ceiling(now);
        if ballot > usual_ceiling || self.is_time_in_doubt {
            // The clock is no guide, so set the ceiling only just above the ballot.
            let lead = SHORT_CEILING_LEAD.min(self.config.ceiling_lead);
            return self.append_ceiling(Ballot(ballot.0.saturating_add(nanos(lead))));
        }
        self.append_ceiling(usual_ceiling)
    }

    /// The usual new ceiling: the clock plus `ceiling_lead`.
    fn usual_ceiling(&self, now: Now) -> Ballot {
        Ballot(now.wall.saturating_add(nanos(self.config.ceiling_lead)))
    }

    /// Whether a ballot is too far ahead of this node's time to be admitted.
    #[must_use]
    pub fn is_too_far_ahead(&self, ballot: Ballot, now: Now) -> bool {
        ballot.nanos().saturating_sub(self.cluster_time(now)) > nanos(self.config.max_skew)
    }

    /// Whether the time of a ballot has passed, so that no node issues such a ballot any more.
    #[must_use]
    pub fn is_past(&self, ballot: Ballot, now: Now) -> bool {
        ballot.nanos() < self.cluster_time(now)
    }

    /// The time that new ballots exceed: the wall clock, or how far the voters' ballots have advanced, if the clocks were set back.
    fn cluster_time(&self, now: Now) -> i64 {
        now.wall.max(self.horizon.nanos())
    }
}
