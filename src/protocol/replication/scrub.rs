//! The decisions of a scrub, the check that reads a shard's rows and compares them with the other replicas': which replica is right if rows
//! differ that should be equal, and which digests to verify. A replica's *GC floor* is the ballot up to which it has removed tombstones.
//!
//! A row that the disk or another program has corrupted is no newer than the other replicas' rows, so comparing versions finds
//! nothing, or nothing that may be fetched. Replicas therefore exchange fingerprints of their rows, values included, and a
//! majority of all replicas that agrees is right. Healthy replicas cannot contradict each other: a version stands for one value, and each
//! replica had every row up to its GC floor. So that majority holds what was chosen, unless all its files were corrupted in the same way.
//!
//! Differences that are caused by writes in flight, such as a newer row or one above the floor, are left to the comparison of versions.
//!
//! Pure. `quorum/scrub/` sends the requests and makes the repairs.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster::membership::majority;
use crate::store::Seen;
use crate::types::{Ballot, ShardId};

/// The most shards whose digests are under suspicion at a time.
pub const SUSPECTS_MAX: usize = 1024;
/// How long a verified digest is not suspected again, whatever comparisons find.
pub const VERIFY_AGAIN_AFTER: Duration = Duration::from_secs(10 * 60);

/// What one other replica reports about a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaReport {
    /// Its GC floor.
    pub floor: Ballot,
    /// Its row: the version (`upd`) and the fingerprint (`print`), which a tombstone lacks. `None` if it has no row.
    pub seen: Option<Seen>,
}

// An alias for the name that this type had in an earlier release.
#[doc(hidden)]
pub use self::ReplicaReport as Told;

/// What is to become of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The row stays: it is correct, or ordinary repair will fix it, or it is another node's row that needs repair.
    Stays,
    /// The row is not what a majority of the replicas holds, and is to be repaired to this. `None` removes it.
    Mend(Option<Seen>),
    /// No majority of all replicas agrees on the row.
    Unclear,
}

/// Judges this node's row of a key, `mine`, in a shard with this GC floor, by the reports of the other replicas that could be asked.
/// `replicas` is the number of all the shard's replicas. `is_replica` says whether this node is a replica itself.
#[must_use]
pub fn judge(
    floor: Ballot,
    mine: Option<Seen>,
    others: &[ReplicaReport],
    replicas: usize,
    is_replica: bool,
) -> Verdict {
    // Only a contradiction needs a verdict. This node's row is then right if a majority shares it, and wrong if one shares another.
    let conflicts = |report: &&ReplicaReport| rows_conflict(floor, mine, **report);
    if !others.iter().any(|report| conflicts(&report)) {
        return Verdict::Stays;
    }
    // How many of the others hold exactly this, under the same GC floor.
    let holds =
        |seen: Option<Seen>| others.iter().filter(|report| report.seen == seen && report.floor == floor).count();
    let enough = majority(replicas);
    if holds(mine) + usize::from(is_replica) >= enough {
        return Verdict::Stays;
    }
    let winner = others.iter().filter(conflicts).find(|report| holds(report.seen) >= enough);
    match winner {
        Some(report) => Verdict::Mend(report.seen),
        // Some replica has not answered, and may yet make a majority.
        None if others.len() + usize::from(is_replica) < replicas => Verdict::Stays,
        // A replica has another GC floor. The lower floor will be raised to match.
        None if others.iter().any(|report| report.floor != floor) => Verdict::Stays,
        // Newer versions will be fetched too. A key that is being written may have a different version on each replica.
        None if others.iter().filter(conflicts).all(|report| is_newer(report.seen, mine)) => Verdict::Stays,
        None => Verdict::Unclear,
    }
}

/// Whether two replicas contradict each other, or differ in a way that comparing versions may not repair.
fn rows_conflict(floor: Ballot, mine: Option<Seen>, ReplicaReport { floor: theirs, seen }: ReplicaReport) -> bool {
    match (mine, seen) {
        (None, None) => false,
        (Some(mine), Some(seen)) if mine.upd == seen.upd => mine.print != seen.print,
        // Comparing versions fetches the newer row, unless a higher ballot here blocks it. The store checks that.
        (Some(mine), Some(seen)) => mine.upd < seen.upd,
        // Up to a GC floor that both share, each has every chosen row, so one cannot merely be behind.
        (Some(one), None) | (None, Some(one)) => theirs == floor && one.upd <= floor,
    }
}

fn is_newer(seen: Option<Seen>, than: Option<Seen>) -> bool {
    seen.zip(than).is_some_and(|(seen, than)| seen.upd > than.upd)
}

/// Shards in which comparisons found a difference that they did not remove, as happens if a digest is wrong.
#[derive(Debug, Default)]
pub struct Suspects(BTreeMap<ShardId, Suspect>);

#[derive(Debug, Clone, Copy)]
struct Suspect {
    /// When a comparison first left the shard different.
    since: Duration,
    /// When its digest was verified, if it was.
    verified: Option<Duration>,
}

impl Suspects {
    /// Notes that a comparison ended with these shards still different. Returns those whose digest should be verified now. That takes a
    /// second difference, since the peer may merely be behind, and does not happen soon after the last verification.
    pub fn differ(&mut self, now: Duration, shards: Vec<ShardId>) -> Vec<ShardId> {
        self.0.retain(|_, suspect| now < suspect.verified.unwrap_or(suspect.since) + VERIFY_AGAIN_AFTER);
        let mut due = Vec::new();
        for shard in shards {
            let has_capacity = self.0.len() < SUSPECTS_MAX;
            match self.0.get_mut(&shard) {
                Some(suspect) if suspect.verified.is_none() => {
                    suspect.verified = Some(now);
                    due.push(shard);
                }
                None if has_capacity => {
                    self.0.insert(shard, Suspect { since: now, verified: None });
                }
                Some(_) | None => {}
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::store::digest::Fingerprint;
    use crate::types::Value;

    const FLOOR: Ballot = Ballot(100);

    fn live(upd: i64, value: &'static str) -> Option<Seen> {
        let print = Fingerprint::of("k", Ballot(upd), &Value::from(value));
        Some(Seen { upd: Ballot(upd), print: Some(print) })
    }

    fn dead(upd: i64) -> Option<Seen> {
        Some(Seen { upd: Ballot(upd), print: None })
    }

    fn report(seen: Option<Seen>) -> ReplicaReport {
        ReplicaReport { floor: FLOOR, seen }
    }

    /// The verdict of one of three replicas, all with the same GC floor, on its own row.
    fn of_three(mine: Option<Seen>, others: [Option<Seen>; 2]) -> Verdict {
        judge(FLOOR, mine, &others.map(report), 3, true)
    }

    #[test]
    fn two_against_one_are_right_and_one_against_one_is_not() {
        let (good, bad) = (live(200, "good"), live(200, "bad"));
        assert_eq!(of_three(bad, [good, good]), Verdict::Mend(good));
        assert_eq!(of_three(good, [bad, good]), Verdict::Stays, "that node mends its own");
        assert_eq!(of_three(bad, [good, live(200, "worse")]), Verdict::Unclear);
        assert_eq!(judge(FLOOR, bad, &[report(good)], 2, true), Verdict::Unclear);
        assert_eq!(judge(FLOOR, bad, &[report(good)], 3, true), Verdict::Stays, "the third may yet tell");
        // A node that holds a copy without being a replica also follows the majority. So does a row that was corrupted into a tombstone.
        assert_eq!(judge(FLOOR, bad, &[report(good), report(good)], 3, false), Verdict::Mend(good), "a copy");
        assert_eq!(of_three(dead(200), [good, good]), Verdict::Mend(good), "a row made a deletion");
    }

    #[test]
    fn below_the_floor_absence_counts() {
        let old = live(50, "v");
        assert_eq!(of_three(None, [old, old]), Verdict::Mend(old), "deleted behind our back");
        assert_eq!(of_three(old, [None, None]), Verdict::Mend(None), "added behind our back");
        assert_eq!(of_three(old, [None, old]), Verdict::Stays);
        assert_eq!(judge(FLOOR, old, &[report(None)], 2, true), Verdict::Unclear);
        let behind = ReplicaReport { floor: Ballot(10), seen: None };
        // Replicas with a lower GC floor may merely be behind, so nothing is decided until the floors match.
        assert_eq!(judge(FLOOR, old, &[behind, behind], 3, true), Verdict::Stays, "floors come first");
    }

    #[test]
    fn differences_from_writes_in_flight_are_left_alone() {
        let (old, new) = (live(200, "old"), live(300, "new"));
        assert_eq!(of_three(new, [old, old]), Verdict::Stays);
        assert_eq!(of_three(new, [None, None]), Verdict::Stays);
        assert_eq!(of_three(None, [new, new]), Verdict::Stays);
        // Three different versions mean that the key is being written. That must not be reported as corruption (`Unclear`).
        assert_eq!(of_three(old, [new, live(400, "newer")]), Verdict::Stays, "it was reported as corruption");
        assert_eq!(of_three(new, [old, live(400, "newer")]), Verdict::Stays);
        // A majority has a newer version. The store applies this repair only if comparing versions cannot fetch that row.
        assert_eq!(of_three(old, [new, new]), Verdict::Mend(new));
    }

    fn seen() -> impl Strategy<Value = Option<Seen>> {
        let print = |n: i64| ["a", "b"].map(|value| live(n, value))[usize::try_from(n).unwrap() % 2];
        prop_oneof![
            Just(None),
            (90..110_i64, any::<bool>()).prop_map(move |(n, is_live)| if is_live || n <= 100 {
                print(n)
            } else {
                dead(n)
            }),
            (99..102_i64, any::<bool>()).prop_map(|(n, which)| live(n, if which { "a" } else { "b" })),
        ]
    }

    proptest! {
        /// Whatever the replicas hold, a row is only repaired to what a majority of all of them holds, and never to an older version.
        #[test]
        fn a_row_is_repaired_only_to_what_a_majority_holds(rows in prop::collection::vec(seen(), 1..6)) {
            let others: Vec<_> = rows[1..].iter().copied().map(report).collect();
            if let Verdict::Mend(to) = judge(FLOOR, rows[0], &others, rows.len(), true) {
                let alike = rows.iter().filter(|row| **row == to).count();
                prop_assert!(alike > rows.len() / 2);
                prop_assert!(to != rows[0]);
                match (rows[0], to) {
                    (Some(mine), Some(to)) => prop_assert!(to.upd >= mine.upd),
                    (Some(mine), None) => prop_assert!(mine.upd <= FLOOR),
                    (None, to) => prop_assert!(to.is_some_and(|to| to.upd <= FLOOR)),
                }
            }
        }
    }

    #[test]
    fn a_digest_is_verified_at_the_second_difference_and_then_not_for_a_while() {
        let shard = |name: &str| ShardId::parse("acme", name).unwrap();
        let at = Duration::from_secs;
        let mut suspects = Suspects::default();
        assert!(suspects.differ(at(0), vec![shard("a")]).is_empty(), "a peer may be behind");
        assert_eq!(suspects.differ(at(2), vec![shard("a"), shard("b")]), [shard("a")]);
        assert_eq!(suspects.differ(at(4), vec![shard("a"), shard("b")]), [shard("b")]);
        // Shard "a" was verified at 2 s, and is exempt for 600 s. After that it again takes two differences.
        assert!(suspects.differ(at(600), vec![shard("a")]).is_empty());
        assert!(suspects.differ(at(603), vec![shard("a")]).is_empty(), "begins again");
        assert_eq!(suspects.differ(at(604), vec![shard("a")]), [shard("a")]);
        for n in 0..2 * SUSPECTS_MAX {
            suspects.differ(at(604), vec![shard(&format!("s{n}"))]);
        }
        assert_eq!(suspects.0.len(), SUSPECTS_MAX);
    }
}
