//! Which replica is right where replicas hold different things under what should be one, and which digests to look at twice.
//!
//! A row that another program has changed, or the disk, is no newer than the others': comparing versions finds nothing, or finds
//! what nobody may fetch. So replicas tell each other fingerprints of their rows, values included, and a majority of all
//! replicas that tell the same is right. It holds what was chosen unless as many files were changed alike: a version is one
//! round's and stands for one value, and up to a GC floor each replica had everything.
//!
//! What differs because it is on its way is left to the comparison of versions: a newer row, or one above the floor.
//!
//! Pure: `quorum/scrub.rs` asks and mends.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster::membership::majority;
use crate::store::Seen;
use crate::types::{Ballot, ShardId};

/// Shards whose digests are under suspicion at once.
pub const SUSPECTS_MAX: usize = 1024;
/// How long a digest that was verified is not suspected again, whatever comparisons come to.
pub const VERIFY_AGAIN_AFTER: Duration = Duration::from_secs(10 * 60);

/// What one other replica tells of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Told {
    /// Its GC floor.
    pub floor: Ballot,
    /// What it holds.
    pub seen: Option<Seen>,
}

/// What is to become of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It stays: nothing is wrong with it, or nothing that is not repaired otherwise, or another node has to mend its own.
    Stays,
    /// It is not what a majority of the replicas holds.
    Mend(Option<Seen>),
    /// No majority of all replicas holds one and the same.
    Unclear,
}

/// Judges what this node holds of a key, `mine`, in a shard with this GC floor, by what the other of its `replicas` tell that
/// could be asked. `votes` says whether this node is a replica itself.
#[must_use]
pub fn judge(floor: Ballot, mine: Option<Seen>, others: &[Told], replicas: usize, votes: bool) -> Verdict {
    let is_odd = |told: &&Told| is_at_odds(floor, mine, **told);
    if !others.iter().any(|told| is_odd(&told)) {
        return Verdict::Stays;
    }
    let holds = |seen: Option<Seen>| others.iter().filter(|told| told.seen == seen && told.floor == floor).count();
    let enough = majority(replicas);
    if holds(mine) + usize::from(votes) >= enough {
        return Verdict::Stays;
    }
    let winner = others.iter().filter(is_odd).find(|told| holds(told.seen) >= enough);
    match winner {
        Some(told) => Verdict::Mend(told.seen),
        None if others.len() + usize::from(votes) < replicas => Verdict::Stays,
        // A replica is ahead of all this, and will be followed.
        None if others.iter().any(|told| told.floor != floor) => Verdict::Stays,
        // So is one with a newer version: a key that is being written has another on each replica.
        None if others.iter().filter(is_odd).all(|told| is_newer(told.seen, mine)) => Verdict::Stays,
        None => Verdict::Unclear,
    }
}

/// Whether two replicas cannot both be right, or will not come to hold the same by comparing versions.
fn is_at_odds(floor: Ballot, mine: Option<Seen>, Told { floor: theirs, seen }: Told) -> bool {
    match (mine, seen) {
        (None, None) => false,
        (Some(mine), Some(seen)) if mine.upd == seen.upd => mine.print != seen.print,
        // Brought by the comparison of versions, unless a ballot of ours stands in the way: the store knows.
        (Some(mine), Some(seen)) => mine.upd < seen.upd,
        (Some(one), None) | (None, Some(one)) => theirs == floor && one.upd <= floor,
    }
}

fn is_newer(seen: Option<Seen>, than: Option<Seen>) -> bool {
    seen.zip(than).is_some_and(|(seen, than)| seen.upd > than.upd)
}

/// Shards in which comparisons found a difference that they did not remove, as where a digest is wrong.
#[derive(Debug, Default)]
pub struct Suspects(BTreeMap<ShardId, Suspect>);

#[derive(Debug, Clone, Copy)]
struct Suspect {
    since: Duration,
    verified: Option<Duration>,
}

impl Suspects {
    /// A comparison ended with these shards different. Returns those whose digest had better be verified now: where it is not
    /// the first time, as a peer that is behind is no reason, and not so soon after the last time that it was.
    pub fn differ(&mut self, now: Duration, shards: Vec<ShardId>) -> Vec<ShardId> {
        self.0.retain(|_, suspect| now < suspect.verified.unwrap_or(suspect.since) + VERIFY_AGAIN_AFTER);
        let mut due = Vec::new();
        for shard in shards {
            let has_room = self.0.len() < SUSPECTS_MAX;
            match self.0.get_mut(&shard) {
                Some(suspect) if suspect.verified.is_none() => {
                    suspect.verified = Some(now);
                    due.push(shard);
                }
                None if has_room => {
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

    fn told(seen: Option<Seen>) -> Told {
        Told { floor: FLOOR, seen }
    }

    fn of_three(mine: Option<Seen>, others: [Option<Seen>; 2]) -> Verdict {
        judge(FLOOR, mine, &others.map(told), 3, true)
    }

    #[test]
    fn two_against_one_are_right_and_one_against_one_is_not() {
        let (good, bad) = (live(200, "good"), live(200, "bad"));
        assert_eq!(of_three(bad, [good, good]), Verdict::Mend(good));
        assert_eq!(of_three(good, [bad, good]), Verdict::Stays, "that node mends its own");
        assert_eq!(of_three(bad, [good, live(200, "worse")]), Verdict::Unclear);
        assert_eq!(judge(FLOOR, bad, &[told(good)], 2, true), Verdict::Unclear);
        assert_eq!(judge(FLOOR, bad, &[told(good)], 3, true), Verdict::Stays, "the third may yet tell");
        assert_eq!(judge(FLOOR, bad, &[told(good), told(good)], 3, false), Verdict::Mend(good), "a copy");
        assert_eq!(of_three(dead(200), [good, good]), Verdict::Mend(good), "a row made a deletion");
    }

    #[test]
    fn below_the_floor_absence_counts() {
        let old = live(50, "v");
        assert_eq!(of_three(None, [old, old]), Verdict::Mend(old), "deleted behind our back");
        assert_eq!(of_three(old, [None, None]), Verdict::Mend(None), "added behind our back");
        assert_eq!(of_three(old, [None, old]), Verdict::Stays);
        assert_eq!(judge(FLOOR, old, &[told(None)], 2, true), Verdict::Unclear);
        let behind = Told { floor: Ballot(10), seen: None };
        assert_eq!(judge(FLOOR, old, &[behind, behind], 3, true), Verdict::Stays, "floors come first");
    }

    #[test]
    fn what_is_on_its_way_is_left_alone() {
        let (old, new) = (live(200, "old"), live(300, "new"));
        assert_eq!(of_three(new, [old, old]), Verdict::Stays);
        assert_eq!(of_three(new, [None, None]), Verdict::Stays);
        assert_eq!(of_three(None, [new, new]), Verdict::Stays);
        assert_eq!(of_three(old, [new, live(400, "newer")]), Verdict::Stays, "it was reported as corruption");
        assert_eq!(of_three(new, [old, live(400, "newer")]), Verdict::Stays);
        // The store takes it only where nothing else can bring it.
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
        /// Whatever the replicas hold: a row is made only what a majority of all of them holds, and never an older one.
        #[test]
        fn only_a_majority_mends(rows in prop::collection::vec(seen(), 1..6)) {
            let others: Vec<_> = rows[1..].iter().copied().map(told).collect();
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
    fn a_digest_is_suspected_at_the_second_time_and_then_not_for_long() {
        let shard = |name: &str| ShardId::parse("acme", name).unwrap();
        let at = Duration::from_secs;
        let mut suspects = Suspects::default();
        assert!(suspects.differ(at(0), vec![shard("a")]).is_empty(), "a peer may be behind");
        assert_eq!(suspects.differ(at(2), vec![shard("a"), shard("b")]), [shard("a")]);
        assert_eq!(suspects.differ(at(4), vec![shard("a"), shard("b")]), [shard("b")]);
        assert!(suspects.differ(at(600), vec![shard("a")]).is_empty());
        assert!(suspects.differ(at(603), vec![shard("a")]).is_empty(), "begins again");
        assert_eq!(suspects.differ(at(604), vec![shard("a")]), [shard("a")]);
        for n in 0..2 * SUSPECTS_MAX {
            suspects.differ(at(604), vec![shard(&format!("s{n}"))]);
        }
        assert_eq!(suspects.0.len(), SUSPECTS_MAX);
    }
}
