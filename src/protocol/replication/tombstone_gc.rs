//! Garbage collection of tombstones (rule 10 of docs/protocol.md). `Schedule` decides which shards are due, and `Agreement` whether the
//! replicas hold the rows that make it safe. Both are pure: the I/O is in `quorum/garbage/collect.rs`.
//!
//! A *tombstone* is the row that a deletion leaves. It is kept for at least a *grace* period. Its age is that of its ballot.
//! The deletion itself may be half a period younger (rule 5).
//! A shard is due once it has a tombstone older than two grace periods. With G as the ballot of one grace period ago:
//!
//! 1. Every replica refuses all ballots up to G, so that nothing more is chosen up to there.
//! 2. The replicas compare their rows up to G, by *digests*: one checksum for each *bucket* of keys.
//! 3. If they agree, no replica has an older value that could come back. G becomes the shard's *GC floor*, the ballot up to which
//!    tombstones are removed.
//!
//! Digests take a read of all rows, and are needed only if recent changes do not explain how the replicas differ. Still,
//! a shard is collected at most about once per grace period.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::clock::{Now, nanos};
use crate::store::Tombstones;
use crate::store::digest::{Buckets, Digest, Summary};
use crate::types::{Ballot, ShardId};

/// A tombstone is due once it is this many grace periods old.
const DUE_AFTER_GRACE_PERIODS: u32 = 2;
/// Ballots count as ahead of the clock beyond this, which is more than small clock skew and the ceiling's margin explain.
const AHEAD_OF_TIME: Duration = Duration::from_secs(60);
/// The most samples of the ceiling that are kept.
const SAMPLES_MAX: usize = 64;
/// How often one collection compares the replicas' digests (`Agreement::compare`) before it gives up.
pub const COMPARISONS_MAX: usize = 6;
/// The most shards whose tombstones are counted at a time. A count reads every tombstone.
const COUNTED_AT_ONCE_MAX: usize = 64;

/// What is known about the tombstones of all shards, and when each shard is due for collection.
#[derive(Debug)]
pub struct Schedule {
    grace: Duration,
    shards: BTreeMap<ShardId, ShardTombstones>,
    /// Oldest first. Empty unless ballots are ahead of the clock.
    ceiling_samples: VecDeque<CeilingSample>,
}

/// This node's *ceiling*, a bound on the ballots that it has voted on, at one moment.
///
/// If the cluster's clocks were once ahead, ballots are in the future, and do not show their age. Samples then stand in for the clock:
/// the ballots below the ceiling of an hour ago are about an hour old, or older.
#[derive(Debug)]
struct CeilingSample {
    /// By the monotonic clock.
    taken_at: Duration,
    ceiling: Ballot,
}

impl CeilingSample {
    fn age(&self, now: Now) -> Duration {
        now.monotonic.saturating_sub(self.taken_at)
    }
}

#[derive(Debug)]
struct ShardTombstones {
    /// The checksum of the tombstones when they were counted.
    sum: u64,
    tombstones: Tombstones,
    /// The shard is not collected before this time of the monotonic clock.
    not_before: Duration,
}

impl Schedule {
    /// A schedule that keeps tombstones for at least `grace`.
    #[must_use]
    pub fn new(grace: Duration) -> Self {
        Self { grace, shards: BTreeMap::new(), ceiling_samples: VecDeque::new() }
    }

    /// Takes a sample of this node's ceiling, if ballots are ahead of the clock and a sample is due. May be called at any rate.
    pub fn sample_ceiling(&mut self, now: Now, ceiling: Ballot) {
        let ahead = ceiling.nanos().saturating_sub(now.wall);
        if ahead <= nanos(AHEAD_OF_TIME) {
            return self.ceiling_samples.clear();
        }
        // Spaced so that half of the samples span the age at which a tombstone is due.
        let interval = self.grace * DUE_AFTER_GRACE_PERIODS / u32::try_from(SAMPLES_MAX / 2).unwrap_or(u32::MAX);
        if self.ceiling_samples.back().is_none_or(|latest| latest.age(now) >= interval) {
            self.ceiling_samples.push_back(CeilingSample { taken_at: now.monotonic, ceiling });
        }
        let age_max = self.grace * (DUE_AFTER_GRACE_PERIODS + 1);
        let too_old = self.ceiling_samples.iter().take_while(|sample| sample.age(now) > age_max).count();
        let too_many = self.ceiling_samples.len().saturating_sub(SAMPLES_MAX);
        self.ceiling_samples.drain(..too_many.max(too_old));
    }

    /// The ballot below which everything is older than this many grace periods.
    fn ballot_grace_periods_ago(&self, now: Now, periods: u32) -> Ballot {
        let age = self.grace * periods;
        let by_clock = Ballot(now.wall.saturating_sub(nanos(age)));
        let sample = self.ceiling_samples.iter().rev().find(|sample| sample.age(now) >= age);
        by_clock.max(sample.map_or(Ballot::ZERO, |sample| sample.ceiling))
    }

    /// Keeps only the shards in `summaries`, which are those that have tombstones. Returns a limited number of them whose tombstones have
    /// changed since they were last counted, or were never counted. The caller passes each to [`Schedule::record_count`].
    pub fn retain_and_list_uncounted(&mut self, summaries: &BTreeMap<ShardId, Summary>) -> Vec<ShardId> {
        self.shards.retain(|shard, _| summaries.contains_key(shard));
        let is_counted = |shard: &ShardId, summary: &Summary| {
            let tombstone_checksum = summary.sum.dead;
            self.shards.get(shard).is_some_and(|known| known.sum == tombstone_checksum)
        };
        let uncounted = summaries.iter().filter(|(shard, summary)| !is_counted(shard, summary));
        uncounted.map(|(shard, _)| shard.clone()).take(COUNTED_AT_ONCE_MAX).collect()
    }

    /// Stores the count of a shard's tombstones. `sum` is their checksum from before the count, so that a change meanwhile causes a
    /// recount.
    pub fn record_count(&mut self, shard: ShardId, sum: u64, tombstones: Tombstones) {
        let not_before = self.shards.get(&shard).map_or(Duration::ZERO, |known| known.not_before);
        self.shards.insert(shard, ShardTombstones { sum, tombstones, not_before });
    }

    /// The shards that are due, and the GC floor to raise them to.
    #[must_use]
    pub fn due(&self, now: Now) -> (Vec<ShardId>, Ballot) {
        let due_below = self.ballot_grace_periods_ago(now, DUE_AFTER_GRACE_PERIODS);
        let is_due = |known: &ShardTombstones| {
            known.not_before <= now.monotonic && known.tombstones.oldest.is_some_and(|oldest| oldest < due_below)
        };
        let due = self.shards.iter().filter(|(_, known)| is_due(known)).map(|(shard, _)| shard.clone());
        let floor = unused_ballot_below(self.ballot_grace_periods_ago(now, 1));
        (due.collect(), floor)
    }

    /// Postpones the shard's next collection until this time of the monotonic clock.
    pub fn postpone(&mut self, shard: &ShardId, until: Duration) {
        if let Some(known) = self.shards.get_mut(shard) {
            known.not_before = until;
        }
    }

    /// The number of tombstones in all shards, as last counted.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.shards.values().map(|known| known.tombstones.count).sum()
    }

    /// The age of the oldest tombstone.
    #[must_use]
    pub fn age(&self, now: Now) -> Duration {
        let oldest = self.shards.values().filter_map(|known| known.tombstones.oldest).min();
        let nanos = oldest.map_or(0, |oldest| now.wall.saturating_sub(oldest.nanos()));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
    }
}

/// The shards whose last collections have failed, each with how many in a row.
#[derive(Debug, Default)]
pub struct Failures(BTreeMap<ShardId, u32>);

impl Failures {
    /// One or two may fail because a replica restarts or is busy.
    const IN_A_ROW_MIN: u32 = 3;

    /// Counts a failure. Returns true if the shard begins to count as failing with it.
    pub fn add(&mut self, shard: &ShardId) -> bool {
        let in_a_row = self.0.entry(shard.clone()).or_default();
        *in_a_row = in_a_row.saturating_add(1);
        *in_a_row == Self::IN_A_ROW_MIN
    }

    /// Forgets the failures of all other shards.
    pub fn retain(&mut self, is_kept: impl Fn(&ShardId) -> bool) {
        self.0.retain(|shard, _| is_kept(shard));
    }

    /// The shards whose collections keep failing.
    #[must_use]
    pub fn failing(&self) -> Vec<ShardId> {
        self.0.iter().filter(|(_, in_a_row)| **in_a_row >= Self::IN_A_ROW_MIN).map(|(shard, _)| shard.clone()).collect()
    }
}

/// The odd number just below `ballot`. Rounds have only even ballots, and a GC floor must not be the ballot of any round.
///
/// The reason: a record that is built on a collected key lists the floor in its lineage. A proposer that is retrying, and finds its own
/// ballot in that lineage, would conclude that its write took effect.
fn unused_ballot_below(ballot: Ballot) -> Ballot {
    ballot.overwritten()
}

/// A comparison of all replicas' rows up to the new GC floor, G.
///
/// Newer writes replace rows meanwhile, at a different moment on each replica, so under load all buckets hardly ever agree at once. It is
/// enough that each bucket has agreed once. It was complete then, and stays so: nothing new is chosen up to G, and rows are only replaced
/// by ones chosen above G.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct Agreement {
    /// The buckets that have been equal on all replicas at least once.
    agreed: Buckets,
}

impl Agreement {
    /// Compares one digest from each replica. Returns whether every bucket has now agreed, so that every replica holds everything.
    pub fn compare(&mut self, digests: &[Digest]) -> bool {
        let mut differing = Buckets::default();
        for (one, next) in digests.iter().zip(digests.iter().skip(1)) {
            differing = differing.or(&one.differing(next));
        }
        self.agreed = self.agreed.or(&differing.not());
        self.agreed == Buckets::all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::digest::{Sum, bucket_of};

    fn shard(name: &str) -> ShardId {
        ShardId::parse("acme", name).unwrap()
    }

    #[test]
    fn a_shard_is_failing_from_its_third_failure_in_a_row() {
        let (mut failures, a) = (Failures::default(), shard("a"));
        assert_eq!([(); 4].map(|()| failures.add(&a)), [false, false, true, false]);
        failures.add(&shard("b"));
        assert_eq!(failures.failing(), [shard("a")]);
        failures.retain(|shard| *shard != a);
        assert!(!failures.add(&a) && failures.failing().is_empty());
    }

    fn at(seconds: u64) -> Now {
        Now { wall: i64::try_from(seconds).unwrap() * 1_000_000_000, monotonic: Duration::from_secs(seconds) }
    }

    /// Summaries of shards, each given by its name and the checksum of its tombstones.
    fn summaries(shards: &[(&str, u64)]) -> BTreeMap<ShardId, Summary> {
        let summary = |dead| Summary { sum: Sum { live: 0, dead }, floor: Ballot::ZERO };
        shards.iter().map(|(name, dead)| (shard(name), summary(*dead))).collect()
    }

    /// The digest of live rows, each given by its key and version.
    fn digest(rows: &[(&str, i64)]) -> Digest {
        let mut digest = Digest::new(Ballot::ZERO);
        for (key, upd) in rows {
            digest.add(bucket_of(key), Sum::of(key, Ballot(*upd), true));
        }
        digest
    }

    #[test]
    fn a_shard_is_due_after_two_grace_periods_and_its_floor_is_one_period_old() {
        let mut schedule = Schedule::new(Duration::from_secs(100));
        assert_eq!(schedule.retain_and_list_uncounted(&summaries(&[("a", 1)])), [shard("a")]);
        schedule.record_count(shard("a"), 1, Tombstones { count: 2, oldest: Some(Ballot(at(1_000).wall)) });
        assert_eq!((schedule.total(), schedule.age(at(1_050)).as_secs()), (2, 50));
        assert_eq!(schedule.due(at(1_190)).0, []);
        let (due, floor) = schedule.due(at(1_201));
        assert_eq!(due, [shard("a")]);
        assert!(floor.nanos() <= at(1_101).wall && floor.nanos() > at(1_100).wall);
        assert!(floor.0 & 1 == 1, "the floor must be odd, which no round's ballot is");
        schedule.postpone(&shard("a"), Duration::from_secs(1_300));
        assert_eq!((schedule.due(at(1_299)).0, schedule.due(at(1_300)).0.len()), (Vec::new(), 1));
    }

    /// Regression: if the clocks had been a year ahead, no tombstone would have been collected for that year.
    #[test]
    fn tombstones_age_even_if_ballots_are_ahead_of_the_clock() {
        let mut schedule = Schedule::new(Duration::from_secs(100));
        let year = 31_536_000_000_000_000;
        // The nth ballot of a node whose ballots are a year ahead.
        let future_ballot = |n: i64| Ballot(at(1_000).wall + year + n * 4_096);
        schedule.record_count(shard("a"), 1, Tombstones { count: 1, oldest: Some(future_ballot(5)) });
        for second in 1_000..1_230 {
            // The ceiling rises by ten ballots a second, and is sampled every 7 s. The first sample above the tombstone is that of second
            // 1,007, so the shard is due two grace periods later. The floor stays at least one grace period behind.
            schedule.sample_ceiling(at(second), future_ballot((i64::try_from(second).unwrap() - 1_000) * 10));
            let (due, floor) = schedule.due(at(second));
            assert_eq!(due.is_empty(), second < 1_207, "{second}");
            assert!(
                due.is_empty() || floor < future_ballot((i64::try_from(second).unwrap() - 1_100) * 10 + 1),
                "the floor stays a grace period behind the ceiling"
            );
        }
        assert!(schedule.ceiling_samples.len() <= SAMPLES_MAX);
        // Once the ceiling matches the clock again, the samples are dropped, and age goes by the clock.
        schedule.sample_ceiling(at(1_230), Ballot(at(1_230).wall));
        assert_eq!(schedule.due(at(1_230)).0, [], "by the clock, the tombstone is in the future and not due");
    }

    /// A count reads every tombstone, so it is not repeated without need.
    #[test]
    fn deletions_are_counted_again_once_they_have_changed() {
        let mut schedule = Schedule::new(Duration::from_secs(100));
        schedule.record_count(shard("a"), 1, Tombstones { count: 2, oldest: Some(Ballot(7)) });
        assert_eq!(schedule.retain_and_list_uncounted(&summaries(&[("a", 1)])), []);
        assert_eq!(schedule.retain_and_list_uncounted(&summaries(&[("a", 2), ("b", 5)])), [shard("a"), shard("b")]);
        assert_eq!(schedule.retain_and_list_uncounted(&summaries(&[("b", 5)])), [shard("b")]);
        assert_eq!(schedule.total(), 0, "shard a was dropped with its count, and b has not been counted");
        let many: Vec<String> = (0..200).map(|n| format!("s{n}")).collect();
        let many: Vec<_> = many.iter().map(|name| (name.as_str(), 1)).collect();
        assert_eq!(schedule.retain_and_list_uncounted(&summaries(&many)).len(), COUNTED_AT_ONCE_MAX);
    }

    /// Rows that are replaced on one replica after another are never all equal at once.
    #[test]
    fn a_bucket_that_was_equal_in_any_comparison_counts_as_agreed() {
        assert_ne!(bucket_of("k"), bucket_of("l"));
        let complete = || digest(&[("k", 1), ("l", 2)]);
        let without =
            |key: &str| digest(&[("k", 1), ("l", 2)].into_iter().filter(|row| row.0 != key).collect::<Vec<_>>());
        let mut agreement = Agreement::default();
        assert!(!agreement.compare(&[complete(), without("k"), complete()]));
        assert!(!agreement.compare(&[complete(), complete(), without("k")]), "the bucket of k has not agreed yet");
        assert!(
            agreement.compare(&[complete(), without("l"), complete()]),
            "the bucket of l agreed before, and that of k does now"
        );
    }

    #[test]
    fn one_replica_agrees_with_itself() {
        assert!(Agreement::default().compare(&[digest(&[("k", 1)])]));
    }
}
