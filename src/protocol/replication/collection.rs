//! Which deletions to forget, and when all replicas have turned out to hold what makes that safe (rule 10).
//!
//! ```text
//!   a deletion older than twice the grace ─► G := now − grace ─► every replica refuses ≤ G ─► old rows compared ─► floor := G
//! ```
//!
//! A shard is collected at most about once in the grace, as all of its rows are read for it on every replica. So a deletion
//! is remembered for one to two times the grace, and for as long as a replica is away.
//!
//! **Comparing.** Two replicas are alike up to G where they hold the same rows of versions up to there. Rows are replaced
//! meanwhile by newer ones, on each replica at another moment, so that all at once are hardly ever alike under load. But what
//! has been alike once in one look, bucket by bucket, was all there, and stays so: nothing new is chosen up to G, and rows
//! only give way to later ones, which are chosen above G.
//!
//! **Where numbers are ahead of time**, as the cluster's clocks once were, they tell no age. There the ceiling of an hour ago,
//! which this process has noted, stands for the time of an hour ago: what is below it is as old, as good as.
//!
//! Pure: `quorum/garbage/collect.rs` asks.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::clock::{Now, nanos};
use crate::store::Tombstones;
use crate::store::digest::{Buckets, Digest, Summary};
use crate::types::{Ballot, ShardId};

/// A deletion is due once it is so many graces old.
const GRACES_NOTED: u32 = 2;
/// Numbers are ahead of time from here on: further than clocks that differ a little, and what is reserved, make them.
const AHEAD_OF_TIME: Duration = Duration::from_secs(60);
/// Notes of how far numbers have come.
const NOTES_MAX: usize = 64;
/// Looks of one comparison of old rows.
pub const LOOKS_MAX: usize = 6;
/// Shards whose deletions are counted in one turn; a count looks at each deletion.
const COUNTED_AT_ONCE_MAX: usize = 64;

/// What is known of the deletions of all shards.
#[derive(Debug)]
pub struct Schedule {
    grace: Duration,
    shards: BTreeMap<ShardId, ShardNotes>,
    /// When numbers ahead of time had come how far, oldest first; empty where numbers are times.
    noted: VecDeque<(Duration, Ballot)>,
}

#[derive(Debug)]
struct ShardNotes {
    /// What summed up the deletions when they were counted.
    sum: u64,
    tombstones: Tombstones,
    /// No try before then.
    not_before: Duration,
}

impl Schedule {
    /// One by which deletions are remembered for at least `grace`.
    #[must_use]
    pub fn new(grace: Duration) -> Self {
        Self { grace, shards: BTreeMap::new(), noted: VecDeque::new() }
    }

    /// Takes note of how far this node's numbers have come. Notes may be made as often as one likes.
    pub fn note(&mut self, now: Now, ceiling: Ballot) {
        let ahead = ceiling.nanos().saturating_sub(now.wall);
        if ahead <= nanos(AHEAD_OF_TIME) {
            return self.noted.clear();
        }
        let apart = self.grace * GRACES_NOTED / u32::try_from(NOTES_MAX / 2).unwrap_or(u32::MAX);
        if self.noted.back().is_none_or(|(at, _)| now.monotonic.saturating_sub(*at) >= apart) {
            self.noted.push_back((now.monotonic, ceiling));
        }
        let is_old = |(at, _): &(Duration, Ballot)| now.monotonic.saturating_sub(*at) > self.grace * (GRACES_NOTED + 1);
        let excess = self.noted.len().saturating_sub(NOTES_MAX);
        let old = self.noted.iter().take_while(|note| is_old(note)).count();
        self.noted.drain(..excess.max(old));
    }

    /// The number below which everything is older than so many graces.
    fn ago(&self, now: Now, graces: u32) -> Ballot {
        let time = self.grace * graces;
        let noted = self.noted.iter().rev().find(|(at, _)| now.monotonic.saturating_sub(*at) >= time);
        Ballot(now.wall.saturating_sub(nanos(time))).max(noted.map_or(Ballot::ZERO, |(_, ceiling)| *ceiling))
    }

    /// Takes note of the shards that remember deletions; hands back some whose deletions are to be counted.
    pub fn keep(&mut self, remembering: &BTreeMap<ShardId, Summary>) -> Vec<ShardId> {
        self.shards.retain(|shard, _| remembering.contains_key(shard));
        let is_known = |shard: &ShardId, sum: u64| self.shards.get(shard).is_some_and(|known| known.sum == sum);
        let changed = remembering.iter().filter(|(shard, summary)| !is_known(shard, summary.sum.dead));
        changed.map(|(shard, _)| shard.clone()).take(COUNTED_AT_ONCE_MAX).collect()
    }

    /// The deletions of a shard were counted after they had this sum.
    pub fn count(&mut self, shard: ShardId, sum: u64, tombstones: Tombstones) {
        let not_before = self.shards.get(&shard).map_or(Duration::ZERO, |known| known.not_before);
        self.shards.insert(shard, ShardNotes { sum, tombstones, not_before });
    }

    /// The shards whose time has come, and the floor that theirs is to be raised to.
    #[must_use]
    pub fn due(&self, now: Now) -> (Vec<ShardId>, Ballot) {
        let old = self.ago(now, GRACES_NOTED);
        let is_due = |known: &ShardNotes| {
            known.not_before <= now.monotonic && known.tombstones.oldest.is_some_and(|oldest| oldest < old)
        };
        let due = self.shards.iter().filter(|(_, known)| is_due(known)).map(|(shard, _)| shard.clone());
        // A ballot that no round has: a proposer that finds its own in a lineage takes it for a record's.
        (due.collect(), self.ago(now, 1).overwritten())
    }

    /// Leaves a shard alone until then.
    pub fn put_off(&mut self, shard: &ShardId, until: Duration) {
        if let Some(known) = self.shards.get_mut(shard) {
            known.not_before = until;
        }
    }

    /// All deletions that are remembered, as last counted.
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

/// Old rows of all replicas, compared until each bucket has been alike on all of them once.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct Agreement(Buckets);

impl Agreement {
    /// Takes one look at all replicas; whether each is now known to hold everything.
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

    fn remembering(shards: &[(&str, u64)]) -> BTreeMap<ShardId, Summary> {
        let summary = |dead| Summary { sum: Sum { live: 0, dead }, floor: Ballot::ZERO };
        shards.iter().map(|(name, dead)| (shard(name), summary(*dead))).collect()
    }

    fn digest(rows: &[(&str, i64)]) -> Digest {
        let mut digest = Digest::new(Ballot::ZERO);
        for (key, upd) in rows {
            digest.add(bucket_of(key), Sum::of(key, Ballot(*upd), true));
        }
        digest
    }

    #[test]
    fn a_deletion_is_remembered_for_one_to_two_times_the_grace() {
        let mut schedule = Schedule::new(Duration::from_secs(100));
        assert_eq!(schedule.keep(&remembering(&[("a", 1)])), [shard("a")]);
        schedule.count(shard("a"), 1, Tombstones { count: 2, oldest: Some(Ballot(at(1_000).wall)) });
        assert_eq!((schedule.total(), schedule.age(at(1_050)).as_secs()), (2, 50));
        assert_eq!(schedule.due(at(1_190)).0, []);
        let (due, floor) = schedule.due(at(1_201));
        assert_eq!(due, [shard("a")]);
        assert!(floor.nanos() <= at(1_101).wall && floor.nanos() > at(1_100).wall);
        assert!(floor.0 & 1 == 1, "nobody's ballot");
        schedule.put_off(&shard("a"), Duration::from_secs(1_300));
        assert_eq!((schedule.due(at(1_299)).0, schedule.due(at(1_300)).0.len()), (Vec::new(), 1));
    }

    /// Where clocks had been a year ahead, no deletion would have been forgotten for that year.
    #[test]
    fn deletions_grow_old_where_numbers_are_ahead_of_time() {
        let mut schedule = Schedule::new(Duration::from_secs(100));
        let year = 31_536_000_000_000_000;
        let count = |n: i64| Ballot(at(1_000).wall + year + n * 4_096);
        schedule.count(shard("a"), 1, Tombstones { count: 1, oldest: Some(count(5)) });
        for second in 1_000..1_230 {
            // Ten numbers in a second.
            schedule.note(at(second), count((i64::try_from(second).unwrap() - 1_000) * 10));
            let (due, floor) = schedule.due(at(second));
            assert_eq!(due.is_empty(), second < 1_207, "{second}");
            assert!(
                due.is_empty() || floor < count((i64::try_from(second).unwrap() - 1_100) * 10 + 1),
                "a grace is kept"
            );
        }
        assert!(schedule.noted.len() <= NOTES_MAX);
        schedule.note(at(1_230), Ballot(at(1_230).wall));
        assert_eq!(schedule.due(at(1_230)).0, [], "numbers are times again");
    }

    /// A count looks at every deletion: it is not made twice for nothing.
    #[test]
    fn deletions_are_counted_again_once_they_have_changed() {
        let mut schedule = Schedule::new(Duration::from_secs(100));
        schedule.count(shard("a"), 1, Tombstones { count: 2, oldest: Some(Ballot(7)) });
        assert_eq!(schedule.keep(&remembering(&[("a", 1)])), []);
        assert_eq!(schedule.keep(&remembering(&[("a", 2), ("b", 5)])), [shard("a"), shard("b")]);
        assert_eq!(schedule.keep(&remembering(&[("b", 5)])), [shard("b")]);
        assert_eq!(schedule.total(), 0, "all of the other are forgotten");
        let many: Vec<String> = (0..200).map(|n| format!("s{n}")).collect();
        let many: Vec<_> = many.iter().map(|name| (name.as_str(), 1)).collect();
        assert_eq!(schedule.keep(&remembering(&many)).len(), COUNTED_AT_ONCE_MAX);
    }

    /// Rows that are replaced on one replica after the other never were alike all at once.
    #[test]
    fn what_was_alike_once_counts() {
        assert_ne!(bucket_of("k"), bucket_of("l"));
        let whole = || digest(&[("k", 1), ("l", 2)]);
        let without =
            |key: &str| digest(&[("k", 1), ("l", 2)].into_iter().filter(|row| row.0 != key).collect::<Vec<_>>());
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
