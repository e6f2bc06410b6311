//! The *horizon*: how far the ballots of a cluster have advanced (rule 11 of docs/protocol.md). Pure: no clocks, no I/O.
//!
//! Ballots are timestamps, and a node refuses those that are far ahead of its clock. But ballots only rise, so if clocks were once ahead,
//! the only usable ballots may lie in the future. Therefore a node also admits ballots near the horizon, whatever its clock shows.
//!
//! The horizon comes from the voters' *ceilings*. A ceiling is a bound on a voter's disk: it has promised no ballot above it, and after a
//! restart it refuses all ballots up to it. The horizon is the lowest ballot such that a majority's ceilings are at or below it:
//!
//! ```text
//!   ceilings               horizon
//!   10:00  10:00  11:00    10:00     two voters are enough, so one broken clock does not drag the others along
//!   10:00  11:00  11:00    11:00     every majority includes a disk that is ahead
//! ```
//!
//! - A voter whose clock is wrong *now* is given a ceiling of zero, because its real one may keep rising with that clock.
//! - An unreachable voter counts with its last known ceiling. If the reachable voters alone would need a higher horizon, they first wait
//!   for `UNREACHABLE_GRACE`: the voter may be back soon, and a jump ahead cannot be undone.

use std::time::Duration;

use crate::types::Ballot;

/// How long the reachable voters wait for unreachable ones before they raise the horizon without them.
pub const UNREACHABLE_GRACE: Duration = Duration::from_secs(15);

/// What this node knows of one voter.
#[derive(Debug, Clone, Copy)]
pub struct VoterCeiling {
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
    /// Since when the reachable voters alone have needed a higher horizon than all voters together.
    waiting_since: Option<Duration>,
}

impl Horizon {
    /// Computes the current horizon. `now` is monotonic. `is_quorum` is given a set of voters, as a test of slots, and says whether it
    /// includes a majority of the replicas of every shard.
    pub fn update(
        &mut self,
        now: Duration,
        voters: &[VoterCeiling],
        is_quorum: impl Fn(&dyn Fn(usize) -> bool) -> bool,
    ) -> Ballot {
        let of_all = majority_ceiling(voters.iter(), &is_quorum).unwrap_or(Ballot::ZERO);
        let reachable = voters.iter().filter(|voter| voter.in_reach && !voter.is_off);
        match majority_ceiling(reachable, &is_quorum) {
            Some(of_reachable) if of_reachable > of_all => {
                let since = *self.waiting_since.get_or_insert(now);
                if now.saturating_sub(since) < UNREACHABLE_GRACE { of_all } else { of_reachable }
            }
            _ => {
                self.waiting_since = None;
                of_all
            }
        }
    }
}

/// The lowest ballot such that enough of these voters have a ceiling at or below it. `None` if even all of them are not enough.
fn majority_ceiling<'a>(
    voters: impl Iterator<Item = &'a VoterCeiling>,
    is_quorum: impl Fn(&dyn Fn(usize) -> bool) -> bool,
) -> Option<Ballot> {
    let trusted_ceiling = |voter: &VoterCeiling| if voter.is_off { Ballot::ZERO } else { voter.ceiling };
    let mut ceilings: Vec<_> = voters.map(|voter| (trusted_ceiling(voter), voter.slot)).collect();
    ceilings.sort_unstable();
    // Add voters, lowest ceiling first, until they are enough.
    for (last, (ceiling, _)) in ceilings.iter().enumerate() {
        let is_added = |slot: usize| ceilings.iter().take(last + 1).any(|(_, added)| *added == slot);
        if is_quorum(&is_added) {
            return Some(*ceiling);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000_000;

    /// Reachable voters with sound clocks, whose ceilings are at these hours.
    fn voters(ceilings: &[i64]) -> Vec<VoterCeiling> {
        let known = |(slot, hours): (usize, &i64)| VoterCeiling {
            slot,
            ceiling: Ballot(hours * HOUR),
            in_reach: true,
            is_off: false,
        };
        ceilings.iter().enumerate().map(known).collect()
    }

    fn majority(of: usize) -> impl Fn(&dyn Fn(usize) -> bool) -> bool {
        move |has| (0..of).filter(|slot| has(*slot)).count() > of / 2
    }

    /// The horizon of these voters, in hours.
    fn hours(voters: &[VoterCeiling]) -> i64 {
        Horizon::default().update(Duration::ZERO, voters, majority(voters.len())).0 / HOUR
    }

    #[test]
    fn the_horizon_is_the_lowest_ceiling_that_covers_a_majority() {
        assert_eq!(hours(&voters(&[10, 10, 11])), 10, "the two lower ceilings are a majority");
        assert_eq!(hours(&voters(&[10, 11, 11])), 11);
        assert_eq!(hours(&voters(&[10, 11, 9_000])), 11, "the highest ceiling is not needed");
        assert_eq!(hours(&voters(&[10, 11])), 11, "a majority of two is both");
        assert_eq!(hours(&voters(&[10, 10, 11, 11])), 11);
        assert_eq!(hours(&voters(&[10, 10, 10, 11, 11])), 10);
        assert_eq!(hours(&voters(&[11])), 11);
        assert_eq!(hours(&[]), 0);
    }

    #[test]
    fn a_voter_whose_clock_is_wrong_now_counts_with_a_ceiling_of_zero() {
        let mut known = voters(&[10, 11]);
        known[1].is_off = true;
        assert_eq!(hours(&known), 10, "a wrong clock must not raise the horizon");
        let mut known = voters(&[11, 11, 10]);
        known[0].is_off = true;
        assert_eq!(hours(&known), 10);
    }

    #[test]
    fn an_unreachable_voter_counts_with_its_last_ceiling_for_a_limited_time() {
        let mut known = voters(&[10, 10, 11]);
        known[0].in_reach = false;
        let mut horizon = Horizon::default();
        let mut hours_at =
            |seconds, known: &[VoterCeiling]| horizon.update(Duration::from_secs(seconds), known, majority(3)).0 / HOUR;
        // The two reachable voters need hour 11 for a majority. The horizon moves there only after `UNREACHABLE_GRACE`, 15 s.
        assert_eq!(hours_at(100, &known), 10, "the unreachable voter must be waited for");
        assert_eq!(hours_at(114, &known), 10);
        assert_eq!(hours_at(115, &known), 11, "the wait is over");
        known[0].in_reach = true;
        assert_eq!(hours_at(116, &known), 10, "the returned voter's ceiling counts again");
        known[0].in_reach = false;
        // The wait starts again. Then a second voter leaves: without a reachable majority, the horizon stays, however long that lasts.
        assert_eq!(hours_at(120, &known), 10, "the wait must start again");
        known[1].in_reach = false;
        assert_eq!(hours_at(900, &known), 10, "one reachable voter is no majority");
        // Both reachable voters are ahead. That is a majority, whatever the third voter's ceiling is.
        let mut known = voters(&[0, 11, 11]);
        known[0].in_reach = false;
        assert_eq!(hours(&known), 11);
    }
}
