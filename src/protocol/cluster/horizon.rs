//! The *horizon*: how far the ballots of a cluster have advanced, which may be ahead of the clocks (rule 11 of docs/protocol.md).
//! Pure: no clocks, no I/O.
//!
//! A voter's *ceiling* is a bound on its disk: it has promised or accepted no ballot above it, and after a restart it refuses all up to it.
//!
//! Ballots only rise. If clocks were once ahead, the ceilings are in the future. As long as that affects only a minority of disks, a node
//! goes by its own clock: one broken clock must not drag the others along. But if every majority includes such a disk, the cluster
//! continues from that ceiling, however far ahead it is:
//!
//! ```text
//!   ceilings of the voters, lowest first   10:00  10:00  11:00  ─► 10:00   the third cannot vote until 11:00, but two are enough
//!                                          10:00  11:00  11:00  ─► 11:00   no majority can accept less
//! ```
//!
//! The last known ceiling of a voter counts even while the voter is unreachable. It does not count if the voter's clock is wrong *now*,
//! since it may keep rising with that clock. Sometimes the reachable voters need a disk that is ahead for a majority. The others
//! may be back soon, and a jump ahead cannot be undone, so the node waits for them, but only for a limited time.

use std::time::Duration;

use crate::types::Ballot;

/// How long the reachable voters wait for unreachable ones before they follow a disk that is ahead.
pub const PATIENCE: Duration = Duration::from_secs(15);

/// What is known of a voter.
#[derive(Debug, Clone, Copy)]
pub struct Known {
    pub slot: usize,
    /// As far as is known, the voter has promised or accepted no ballot above this.
    pub ceiling: Ballot,
    /// The voter is reachable now.
    pub in_reach: bool,
    /// Its clock differs from this node's by more than is tolerated.
    pub is_off: bool,
}

/// How far the cluster's ballots have advanced, as one node sees it.
#[derive(Debug, Default)]
pub struct Horizon {
    /// Since when the reachable voters have needed a higher ceiling for a majority than all voters together would.
    stuck_since: Option<Duration>,
}

impl Horizon {
    /// The highest ballot that enough voters have reached. `now` is monotonic. `is_enough` says whether some voters, given by
    /// their slots, include a majority of the replicas of every shard.
    pub fn look(
        &mut self,
        now: Duration,
        voters: &[Known],
        is_enough: impl Fn(&dyn Fn(usize) -> bool) -> bool,
    ) -> Ballot {
        let counted = |voter: &Known| (if voter.is_off { Ballot::ZERO } else { voter.ceiling }, voter.slot);
        // `reached` counts all voters, and `needed` only the reachable ones. If `needed` stays higher for `PATIENCE`, it wins.
        let reached = lowest(voters.iter().map(counted), &is_enough).unwrap_or(Ballot::ZERO);
        let there = voters.iter().filter(|voter| voter.in_reach && !voter.is_off);
        let Some(needed) = lowest(there.map(counted), &is_enough).filter(|needed| *needed > reached) else {
            self.stuck_since = None;
            return reached;
        };
        let since = *self.stuck_since.get_or_insert(now);
        if now.saturating_sub(since) < PATIENCE { reached } else { needed }
    }
}

/// The lowest ballot such that enough of these voters have a ceiling at or below it. `None` if even all of them are not enough.
fn lowest(
    ceilings: impl Iterator<Item = (Ballot, usize)>,
    is_enough: impl Fn(&dyn Fn(usize) -> bool) -> bool,
) -> Option<Ballot> {
    let mut ceilings: Vec<_> = ceilings.collect();
    ceilings.sort_unstable();
    (1..=ceilings.len()).find_map(|count| {
        let some = ceilings.get(..count)?;
        let has = |slot: usize| some.iter().any(|(_, one)| *one == slot);
        if is_enough(&has) { some.last().map(|(ceiling, _)| *ceiling) } else { None }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000_000;

    /// Reachable voters with sound clocks, whose ceilings are at these hours.
    fn voters(ceilings: &[i64]) -> Vec<Known> {
        let known =
            |(slot, hours): (usize, &i64)| Known { slot, ceiling: Ballot(hours * HOUR), in_reach: true, is_off: false };
        ceilings.iter().enumerate().map(known).collect()
    }

    fn majority(of: usize) -> impl Fn(&dyn Fn(usize) -> bool) -> bool {
        move |has| (0..of).filter(|slot| has(*slot)).count() > of / 2
    }

    /// The horizon of these voters, in hours.
    fn hours(voters: &[Known]) -> i64 {
        Horizon::default().look(Duration::ZERO, voters, majority(voters.len())).0 / HOUR
    }

    #[test]
    fn the_horizon_is_the_lowest_ceiling_that_covers_a_majority() {
        // Disks that are ahead are ignored as long as the others are a majority.
        assert_eq!(hours(&voters(&[10, 10, 11])), 10, "one disk ahead is done without");
        assert_eq!(hours(&voters(&[10, 11, 11])), 11);
        assert_eq!(hours(&voters(&[10, 11, 9_000])), 11, "and the one beyond is done without");
        assert_eq!(hours(&voters(&[10, 11])), 11, "of two both are needed");
        assert_eq!(hours(&voters(&[10, 10, 11, 11])), 11);
        assert_eq!(hours(&voters(&[10, 10, 10, 11, 11])), 10);
        assert_eq!(hours(&voters(&[11])), 11);
        assert_eq!(hours(&[]), 0);
    }

    #[test]
    fn a_clock_that_is_off_now_counts_for_nothing() {
        // A voter whose clock is wrong now counts with a ceiling of zero. Otherwise the others would follow its clock.
        let mut known = voters(&[10, 11]);
        known[1].is_off = true;
        assert_eq!(hours(&known), 10, "or it would drag the other along for as long as it runs");
        let mut known = voters(&[11, 11, 10]);
        known[0].is_off = true;
        assert_eq!(hours(&known), 10);
    }

    #[test]
    fn an_unreachable_voter_counts_with_its_last_ceiling_for_a_limited_time() {
        let mut known = voters(&[10, 10, 11]);
        known[0].in_reach = false;
        let mut horizon = Horizon::default();
        let mut look =
            |seconds, known: &[Known]| horizon.look(Duration::from_secs(seconds), known, majority(3)).0 / HOUR;
        // The two reachable voters need hour 11 for a majority. The horizon moves there only after `PATIENCE`, 15 s.
        assert_eq!(look(100, &known), 10, "the one that is away may be back soon");
        assert_eq!(look(114, &known), 10);
        assert_eq!(look(115, &known), 11, "no majority in reach can do with less");
        known[0].in_reach = true;
        assert_eq!(look(116, &known), 10, "it is back, and nothing was agreed on meanwhile");
        known[0].in_reach = false;
        // The wait starts again. Then a second voter leaves: without a reachable majority, the horizon stays, however long that lasts.
        assert_eq!(look(120, &known), 10, "waited for anew");
        known[1].in_reach = false;
        assert_eq!(look(900, &known), 10, "one alone agrees on nothing");
        // Both reachable voters are ahead. That is a majority, whatever the third voter's ceiling is.
        let mut known = voters(&[0, 11, 11]);
        known[0].in_reach = false;
        assert_eq!(hours(&known), 11);
    }
}
