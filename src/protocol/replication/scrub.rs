//! The decisions of a *scrub*, the check that finds rows which the disk or another program has corrupted. It decides which replica is
//! right if rows differ that should be equal (`judge`), and which shards' digests to verify (`Suspects`).
//!
//! Ordinary repair compares versions and fetches the newer rows. That does not find a corrupted value, which still has its old version.
//! So in a scrub the replicas exchange *fingerprints* of their rows, which cover the values too.
//!
//! If a majority of all replicas agrees on a row, that row is right, unless all their files were corrupted in the same way. That is because
//! healthy replicas cannot contradict each other: a version stands for one value, and each replica has had every row up to its GC floor.
//! Replicas may still differ because of writes in flight. Such differences are left to ordinary repair.
//!
//! Pure. `quorum/scrub.rs` sends the requests and makes the repairs.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster::membership::majority;
use crate::store::RowState;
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
    /// The version and fingerprint of its row. `None` if it has no row.
    pub seen: Option<RowState>,
}

/// What is to become of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The row stays: it is correct, or ordinary repair will fix it, or it is another node's row that needs repair.
    Stays,
    /// The row is not what a majority of the replicas holds, and is to be repaired to this. `None` removes it.
    Mend(Option<RowState>),
    /// No majority of all replicas agrees on the row.
    Unclear,
}

/// Judges this node's row of a key, `mine`, in a shard with this GC floor, by the reports of the other replicas that could be asked.
/// `replicas` is the number of all the shard's replicas. `is_replica` says whether this node is a replica itself.
#[must_use]
pub fn judge(
    floor: Ballot,
    mine: Option<RowState>,
    others: &[ReplicaReport],
    replicas: usize,
    is_replica: bool,
) -> Verdict {
    let conflicting = || others.iter().filter(|report| rows_conflict(floor, mine, **report));
    if conflicting().next().is_none() {
        return Verdict::Stays;
    }
    // How many of the others hold exactly this row, under the same GC floor.
    let count_holding =
        |row: Option<RowState>| others.iter().filter(|report| report.seen == row && report.floor == floor).count();
    let (own_vote, enough) = (usize::from(is_replica), majority(replicas));
    if count_holding(mine) + own_vote >= enough {
        return Verdict::Stays;
    }
    // A majority has another row. If that is merely newer, the store applies the repair only if ordinary repair cannot fetch the row.
    if let Some(winner) = conflicting().find(|report| count_holding(report.seen) >= enough) {
        return Verdict::Mend(winner.seen);
    }

    // No row has a majority. That is no sign of corruption in three cases.
    // A replica that has not answered may yet complete a majority.
    let is_answer_missing = others.len() + own_vote < replicas;
    // The lower GC floor will be raised to match.
    let do_floors_differ = others.iter().any(|report| report.floor != floor);
    // A key that is being written may have a different version on each replica.
    let are_others_newer = conflicting().all(|report| is_newer(report.seen, mine));
    if is_answer_missing || do_floors_differ || are_others_newer { Verdict::Stays } else { Verdict::Unclear }
}

/// Whether this node's row and another replica's contradict each other, or differ in a way that ordinary repair may not fix.
fn rows_conflict(floor: Ballot, mine: Option<RowState>, report: ReplicaReport) -> bool {
    match (mine, report.seen) {
        (None, None) => false,
        // One version stands for one value, so the fingerprints must be equal.
        (Some(mine), Some(theirs)) if mine.upd == theirs.upd => mine.print != theirs.print,
        // A newer row on the other replica counts as a conflict, because a corrupted, higher ballot here could keep it from being fetched.
        (Some(mine), Some(theirs)) => mine.upd < theirs.upd,
        // Only one has a row. Up to a GC floor that both share, each has every chosen row, so the other cannot merely be behind.
        (Some(row), None) | (None, Some(row)) => report.floor == floor && row.upd <= floor,
    }
}

fn is_newer(row: Option<RowState>, than: Option<RowState>) -> bool {
    row.zip(than).is_some_and(|(row, than)| row.upd > than.upd)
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
    pub fn note_differences(&mut self, now: Duration, shards: Vec<ShardId>) -> Vec<ShardId> {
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

    fn live(upd: i64, value: &'static str) -> Option<RowState> {
        let fingerprint = Fingerprint::of("k", Ballot(upd), &Value::from(value));
        Some(RowState { upd: Ballot(upd), print: Some(fingerprint) })
    }

    fn tombstone(upd: i64) -> Option<RowState> {
        Some(RowState { upd: Ballot(upd), print: None })
    }

    fn report(seen: Option<RowState>) -> ReplicaReport {
        ReplicaReport { floor: FLOOR, seen }
    }

    /// The verdict of one of three replicas, all with the same GC floor, on its own row.
    fn of_three(mine: Option<RowState>, others: [Option<RowState>; 2]) -> Verdict {
        judge(FLOOR, mine, &others.map(report), 3, true)
    }

    #[test]
    fn two_against_one_are_right_and_one_against_one_is_not() {
        let (good, bad) = (live(200, "good"), live(200, "bad"));
        assert_eq!(of_three(bad, [good, good]), Verdict::Mend(good));
        assert_eq!(of_three(good, [bad, good]), Verdict::Stays, "the replica with the bad row repairs its own");
        assert_eq!(of_three(bad, [good, live(200, "worse")]), Verdict::Unclear);
        assert_eq!(judge(FLOOR, bad, &[report(good)], 2, true), Verdict::Unclear);
        assert_eq!(
            judge(FLOOR, bad, &[report(good)], 3, true),
            Verdict::Stays,
            "no verdict while the third replica has not answered"
        );
        // A node that holds a copy without being a replica also follows the majority. So does a row that was corrupted into a tombstone.
        assert_eq!(
            judge(FLOOR, bad, &[report(good), report(good)], 3, false),
            Verdict::Mend(good),
            "a copy follows the majority"
        );
        assert_eq!(of_three(tombstone(200), [good, good]), Verdict::Mend(good), "a false tombstone is repaired");
    }

    #[test]
    fn below_the_floor_absence_counts() {
        let old = live(50, "v");
        assert_eq!(of_three(None, [old, old]), Verdict::Mend(old), "a row that vanished from the file is restored");
        assert_eq!(of_three(old, [None, None]), Verdict::Mend(None), "a row that appeared in the file is removed");
        assert_eq!(of_three(old, [None, old]), Verdict::Stays);
        assert_eq!(judge(FLOOR, old, &[report(None)], 2, true), Verdict::Unclear);
        let behind = ReplicaReport { floor: Ballot(10), seen: None };
        // Replicas with a lower GC floor may merely be behind, so nothing is decided until the floors match.
        assert_eq!(judge(FLOOR, old, &[behind, behind], 3, true), Verdict::Stays, "no verdict until the floors match");
    }

    #[test]
    fn differences_from_writes_in_flight_are_left_alone() {
        let (old, new) = (live(200, "old"), live(300, "new"));
        assert_eq!(of_three(new, [old, old]), Verdict::Stays);
        assert_eq!(of_three(new, [None, None]), Verdict::Stays);
        assert_eq!(of_three(None, [new, new]), Verdict::Stays);
        // Three different versions mean that the key is being written. That must not be reported as corruption (`Unclear`).
        assert_eq!(
            of_three(old, [new, live(400, "newer")]),
            Verdict::Stays,
            "a key that is being written is not corrupted"
        );
        assert_eq!(of_three(new, [old, live(400, "newer")]), Verdict::Stays);
        // A majority has a newer version. The store applies this repair only if comparing versions cannot fetch that row.
        assert_eq!(of_three(old, [new, new]), Verdict::Mend(new));
    }

    /// A row near the GC floor, or none.
    fn random_row() -> impl Strategy<Value = Option<RowState>> {
        // Each version has one value, and tombstones exist only above the floor.
        let healthy = (FLOOR.0 - 10..FLOOR.0 + 10, any::<bool>()).prop_map(|(version, is_live)| {
            let value = if version % 2 == 0 { "a" } else { "b" };
            if is_live || version <= FLOOR.0 { live(version, value) } else { tombstone(version) }
        });
        // A few versions with either value, so that replicas contradict each other.
        let maybe_corrupted = (FLOOR.0 - 1..FLOOR.0 + 2, any::<bool>())
            .prop_map(|(version, is_a)| live(version, if is_a { "a" } else { "b" }));
        prop_oneof![Just(None), healthy, maybe_corrupted]
    }

    proptest! {
        /// Whatever the replicas hold, a row is only repaired to what a majority of all of them holds, and never to an older version.
        #[test]
        fn a_row_is_repaired_only_to_what_a_majority_holds(rows in prop::collection::vec(random_row(), 1..6)) {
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
        assert!(suspects.note_differences(at(0), vec![shard("a")]).is_empty(), "the first difference is not enough");
        assert_eq!(suspects.note_differences(at(2), vec![shard("a"), shard("b")]), [shard("a")]);
        assert_eq!(suspects.note_differences(at(4), vec![shard("a"), shard("b")]), [shard("b")]);
        // Shard "a" was verified at 2 s, and is exempt for 600 s. After that it again takes two differences.
        assert!(suspects.note_differences(at(600), vec![shard("a")]).is_empty());
        assert!(suspects.note_differences(at(603), vec![shard("a")]).is_empty(), "this is a first difference again");
        assert_eq!(suspects.note_differences(at(604), vec![shard("a")]), [shard("a")]);
        for n in 0..2 * SUSPECTS_MAX {
            suspects.note_differences(at(604), vec![shard(&format!("s{n}"))]);
        }
        assert_eq!(suspects.0.len(), SUSPECTS_MAX);
    }
}
