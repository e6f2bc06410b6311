//! Garbage collection of tombstones (rule 10 of docs/protocol.md): which shards are due, and whether all replicas hold the rows that make
//! it safe.
//!
//! A *tombstone* is the row that a deletion leaves. It is kept for a *grace* period. A shard is due once it has a tombstone older than two
//! grace periods. G is then the ballot of one grace period ago. Every replica refuses all ballots up to G, so that nothing more is chosen
//! up to there, and the replicas compare their rows up to G. If they agree, no replica has an older value that could come back, and G
//! becomes the shard's *GC floor*, the ballot up to which tombstones are removed. `Schedule` picks the shards, and `Agreement` compares
//! their *digests*: one checksum for each *bucket* of keys.
//!
//! A shard is collected at most about once per grace period, because every replica has to read all its rows. So a tombstone
//! is kept for one to two grace periods, and for as long as a replica is unreachable.
//!
//! **Comparing.** Two replicas agree up to G if they hold the same rows with versions up to G. Meanwhile newer writes replace rows, at a
//! different moment on each replica, so under load all buckets hardly ever agree at once. It is enough that each bucket has agreed in one
//! comparison. It was complete then, and stays so: nothing new is chosen up to G, and rows are only replaced by ones chosen above G.
//!
//! **If ballots are ahead of the clock**, because the cluster's clocks once were, a ballot does not show its age. This process then samples
//! its ceiling, a bound on the ballots that it has voted on. The ceiling of an hour ago stands for the time of an hour ago: ballots below
//! it are about that old.
//!
//! Pure. The I/O is in `quorum/garbage/collect.rs`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::clock::{Now, nanos};
use crate::store::Tombstones;
use crate::store::digest::{Buckets, Digest, Summary};
use crate::types::{Ballot, ShardId};

/// A tombstone is due once it is this many grace periods old.
const GRACES_NOTED: u32 = 2;
/// Ballots count as ahead of the clock beyond this, which is more than small clock skew and the ceiling's margin explain.
const AHEAD_OF_TIME: Duration = Duration::from_secs(60);
/// The most samples of the ceiling that are kept.
const NOTES_MAX: usize = 64;
/// The most calls of `Agreement::look` for one shard, after which the collection gives up.
pub const LOOKS_MAX: usize = 6;
/// The most shards whose tombstones are counted at a time. A count reads every tombstone.
const COUNTED_AT_ONCE_MAX: usize = 64;

/// What is known about the tombstones of all shards, and when each shard is due for collection.
#[derive(Debug)]
pub struct Schedule {
    grace: Duration,
    shards: BTreeMap<ShardId, ShardNotes>,
    /// Samples of the ceiling with their times, oldest first. Empty unless ballots are ahead of the clock.
    noted: VecDeque<(Duration, Ballot)>,
}

#[derive(Debug)]
struct ShardNotes {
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
        Self { grace, shards: BTreeMap::new(), noted: VecDeque::new() }
    }

    /// Samples this node's ceiling. May be called at any rate.
    pub fn note(&mut self, now: Now, ceiling: Ballot) {
        let ahead = ceiling.nanos().saturating_sub(now.wall);
        if ahead <= nanos(AHEAD_OF_TIME) {
            return self.noted.clear();
        }
        // Spaced so that half of the samples span the age at which a tombstone is due.
        let apart = self.grace * GRACES_NOTED / u32::try_from(NOTES_MAX / 2).unwrap_or(u32::MAX);
        if self.noted.back().is_none_or(|(at, _)| now.monotonic.saturating_sub(*at) >= apart) {
            self.noted.push_back((now.monotonic, ceiling));
        }
        let is_old = |(at, _): &(Duration, Ballot)| now.monotonic.saturating_sub(*at) > self.grace * (GRACES_NOTED + 1);
        let excess = self.noted.len().saturating_sub(NOTES_MAX);
        let old = self.noted.iter().take_while(|note| is_old(note)).count();
        self.noted.drain(..excess.max(old));
    }

    /// The ballot below which everything is older than this many grace periods.
    fn ago(&self, now: Now, graces: u32) -> Ballot {
        let time = self.grace * graces;
        let noted = self.noted.iter().rev().find(|(at, _)| now.monotonic.saturating_sub(*at) >= time);
        Ballot(now.wall.saturating_sub(nanos(time))).max(noted.map_or(Ballot::ZERO, |(_, ceiling)| *ceiling))
    }

    /// Takes the summaries of the shards that have tombstones, and drops all other shards. Returns some whose tombstones need counting.
    pub fn keep(&mut self, summaries: &BTreeMap<ShardId, Summary>) -> Vec<ShardId> {
        self.shards.retain(|shard, _| summaries.contains_key(shard));
        let is_known = |shard: &ShardId, sum: u64| self.shards.get(shard).is_some_and(|known| known.sum == sum);
        let changed = summaries.iter().filter(|(shard, summary)| !is_known(shard, summary.sum.dead));
        changed.map(|(shard, _)| shard.clone()).take(COUNTED_AT_ONCE_MAX).collect()
    }

    /// Stores the count of a shard's tombstones. `sum` is their checksum from before the count, so that a change meanwhile causes a
    /// recount.
    pub fn count(&mut self, shard: ShardId, sum: u64, tombstones: Tombstones) {
        let not_before = self.shards.get(&shard).map_or(Duration::ZERO, |known| known.not_before);
        self.shards.insert(shard, ShardNotes { sum, tombstones, not_before });
    }

    /// The shards that are due, and the GC floor to raise them to.
    #[must_use]
    pub fn due(&self, now: Now) -> (Vec<ShardId>, Ballot) {
        let old = self.ago(now, GRACES_NOTED);
        let is_due = |known: &ShardNotes| {
            known.not_before <= now.monotonic && known.tombstones.oldest.is_some_and(|oldest| oldest < old)
        };
        let due = self.shards.iter().filter(|(_, known)| is_due(known)).map(|(shard, _)| shard.clone());
        // `overwritten` marks the floor as a ballot that no round has. Otherwise a proposer that found its own ballot in a lineage (a
        // row's recent versions) would take it for that of a record.
        (due.collect(), self.ago(now, 1).overwritten())
    }

    /// Leaves a shard alone until then.
    pub fn put_off(&mut self, shard: &ShardId, until: Duration) {
        if let Some(known) = self.shards.get_mut(shard) {
            known.not_before = until;
        }
    }

    /// The number of tombstones in all shards, as last counted.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.shards.values().map(|known| known.tombstones.count).sum()
    }

    /// How old the oldest of them is.
    #[must_use]
    pub fn age(&self, now: Now) -> Duration {
        let oldest = self.shards.values().filter_map(|known| known.tombstones.oldest).min();
        let nanos = oldest.map_or(0, |oldest| now.wall.saturating_sub(oldest.nanos()));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
    }
}

/// A comparison of the old rows of all replicas. It holds the buckets that have been equal on all of them at least once, and is done when
/// that is every bucket.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct Agreement(Buckets);

impl Agreement {
    /// Compares one digest from each replica. Returns whether every replica is now known to hold everything.
    pub fn look(&mut self, replicas: &[Digest]) -> bool {
        let differing = |pair: &[Digest]| match pair {
            [one, other] => one.differing(other),
            _ => Buckets::default(),
        };
        let differing = replicas.windows(2).map(differing).fold(Buckets::default(), |all, some| all.or(&some));
        self.0 = self.0.or(&differing.not());
        self.0 == Buckets::all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::digest::{Sum, bucket_of};

    fn shard(name: &str) -> ShardId {
        ShardId::parse("acme", name).unwrap()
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
    fn a_tombstone_is_kept_for_one_to_two_grace_periods() {
        let mut schedule = Schedule::new(Duration::from_secs(100));
        assert_eq!(schedule.keep(&summaries(&[("a", 1)])), [shard("a")]);
        schedule.count(shard("a"), 1, Tombstones { count: 2, oldest: Some(Ballot(at(1_000).wall)) });
        assert_eq!((schedule.total(), schedule.age(at(1_050)).as_secs()), (2, 50));
        assert_eq!(schedule.due(at(1_190)).0, []);
        let (due, floor) = schedule.due(at(1_201));
        assert_eq!(due, [shard("a")]);
        assert!(floor.nanos() <= at(1_101).wall && floor.nanos() > at(1_100).wall);
        // The floor is odd, which no round's ballot is.
        assert!(floor.0 & 1 == 1, "nobody's ballot");
        schedule.put_off(&shard("a"), Duration::from_secs(1_300));
        assert_eq!((schedule.due(at(1_299)).0, schedule.due(at(1_300)).0.len()), (Vec::new(), 1));
    }

    /// Regression: if the clocks had been a year ahead, no tombstone would have been collected for that year.
    #[test]
    fn tombstones_age_even_if_ballots_are_ahead_of_the_clock() {
        let mut schedule = Schedule::new(Duration::from_secs(100));
        let year = 31_536_000_000_000_000;
        let count = |n: i64| Ballot(at(1_000).wall + year + n * 4_096);
        schedule.count(shard("a"), 1, Tombstones { count: 1, oldest: Some(count(5)) });
        for second in 1_000..1_230 {
            // The ceiling rises by ten ballots a second, and is sampled every 7 s. The first sample above the tombstone is that of second
            // 1,007, so the shard is due two grace periods later. The floor stays at least one grace period behind.
            schedule.note(at(second), count((i64::try_from(second).unwrap() - 1_000) * 10));
            let (due, floor) = schedule.due(at(second));
            assert_eq!(due.is_empty(), second < 1_207, "{second}");
            assert!(
                due.is_empty() || floor < count((i64::try_from(second).unwrap() - 1_100) * 10 + 1),
                "a grace is kept"
            );
        }
        assert!(schedule.noted.len() <= NOTES_MAX);
        // Once the ceiling matches the clock again, the samples are dropped, and age goes by the clock.
        schedule.note(at(1_230), Ballot(at(1_230).wall));
        assert_eq!(schedule.due(at(1_230)).0, [], "numbers are times again");
    }

    /// A count reads every tombstone, so it is not repeated without need.
    #[test]
    fn deletions_are_counted_again_once_they_have_changed() {
        let mut schedule = Schedule::new(Duration::from_secs(100));
        schedule.count(shard("a"), 1, Tombstones { count: 2, oldest: Some(Ballot(7)) });
        assert_eq!(schedule.keep(&summaries(&[("a", 1)])), []);
        assert_eq!(schedule.keep(&summaries(&[("a", 2), ("b", 5)])), [shard("a"), shard("b")]);
        assert_eq!(schedule.keep(&summaries(&[("b", 5)])), [shard("b")]);
        // Shard a was dropped with its count, and b has not been counted.
        assert_eq!(schedule.total(), 0, "all of the other are forgotten");
        let many: Vec<String> = (0..200).map(|n| format!("s{n}")).collect();
        let many: Vec<_> = many.iter().map(|name| (name.as_str(), 1)).collect();
        assert_eq!(schedule.keep(&summaries(&many)).len(), COUNTED_AT_ONCE_MAX);
    }

    /// Rows that are replaced on one replica after another are never all equal at once.
    #[test]
    fn a_bucket_that_was_equal_in_any_pass_counts_as_agreed() {
        assert_ne!(bucket_of("k"), bucket_of("l"));
        let whole = || digest(&[("k", 1), ("l", 2)]);
        let without =
            |key: &str| digest(&[("k", 1), ("l", 2)].into_iter().filter(|row| row.0 != key).collect::<Vec<_>>());
        // The bucket of k differs in the first two passes, where that of l agrees. In the third, that of k agrees, which completes the set.
        let mut agreement = Agreement::default();
        assert!(!agreement.look(&[whole(), without("k"), whole()]));
        assert!(!agreement.look(&[whole(), whole(), without("k")]), "not by looks that differ in the same place");
        assert!(agreement.look(&[whole(), without("l"), whole()]), "l was alike before, and k is now");
    }

    #[test]
    fn one_replica_agrees_with_itself() {
        assert!(Agreement::default().look(&[digest(&[("k", 1)])]));
    }
}
