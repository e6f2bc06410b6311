//! Decides when to compare rows with a peer. Gossip brings each node's *root*, a hash of all its rows, a second or two late. Roots that
//! differ do not prove that a write was missed, since it may still be on its way. So rows are compared only in these cases:
//!
//! - The roots differ, and have stopped changing.
//! - The roots have not been equal for a long time.
//! - The last comparison left the two nodes different.
//!
//! The pause between comparisons grows as long as they achieve nothing.

use std::time::Duration;

use crate::store::digest::Root;

/// How long differing roots must stay unchanged before rows are compared. Writes reach the files about every five seconds, so for that long
/// a write may be in one node's root and not yet in the other's. This is twice that time.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// How long roots may keep differing while they change, as under load, or stay unknown, before rows are compared anyway.
const OVERDUE_AFTER: Duration = Duration::from_secs(120);
/// How long after a comparison the next may come, at first and at most.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The roots of this node and of the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RootPair {
    mine: Root,
    theirs: Root,
}

/// Tracks for how long it has been in doubt that this node and one peer hold the same rows.
#[derive(Debug, Default)]
pub struct ComparisonScheduler {
    /// The roots at the last check, if both were known and differed.
    last_roots: Option<RootPair>,
    /// Since when the roots have had the values in `last_roots`.
    unchanged_since: Duration,
    /// The first check that did not find the roots equal, since they last were or since the last comparison.
    differing_since: Option<Duration>,
    /// When rows were last compared.
    compared_at: Option<Duration>,
    /// The roots at that time, if both were known.
    compared_roots: Option<RootPair>,
    /// The least time from the last comparison to the next.
    pause: Duration,
}

/// The result of checking two roots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RootVerdict {
    /// Both hold the same rows.
    Same,
    /// No conclusion yet.
    Unsure,
    /// Rows are to be compared, now.
    Compare,
}

impl ComparisonScheduler {
    /// Restarts the timer after which roots that keep changing lead to a comparison.
    pub fn restart_overdue_timer(&mut self) {
        self.differing_since = None;
    }

    /// Checks both roots, about once a second. A root is `None` if it is not known. `was_in_sync` is false if the last comparison left the
    /// two nodes different.
    pub fn check_roots(
        &mut self,
        now: Duration,
        was_in_sync: bool,
        mine: Option<Root>,
        theirs: Option<Root>,
    ) -> RootVerdict {
        if mine.is_some() && mine == theirs {
            *self = Self::default();
            return RootVerdict::Same;
        }
        let roots = mine.zip(theirs).map(|(mine, theirs)| RootPair { mine, theirs });
        if roots != self.last_roots {
            self.last_roots = roots;
            self.unchanged_since = now;
        }
        let differing_since = *self.differing_since.get_or_insert(now);
        let is_stable = roots.is_some() && now.saturating_sub(self.unchanged_since) >= STABLE_AFTER;
        let is_overdue = now.saturating_sub(differing_since) >= OVERDUE_AFTER;

        // A stable difference that no comparison has dealt with yet gets the shortest pause.
        let is_new_difference = is_stable && roots != self.compared_roots;
        if is_new_difference {
            self.pause = PAUSE_MIN;
        }
        let has_reason = is_stable || is_overdue || !was_in_sync;
        let is_pausing = self.compared_at.is_some_and(|compared_at| now < compared_at + self.pause);
        if !has_reason || is_pausing {
            return RootVerdict::Unsure;
        }

        if !is_new_difference {
            self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        }
        self.compared_at = Some(now);
        self.compared_roots = roots;
        self.differing_since = None;
        RootVerdict::Compare
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stable_difference_leads_to_comparisons_with_growing_pauses() {
        let at = |seconds| Duration::from_secs(seconds);
        let (one, other) = (Some(Root(1)), Some(Root(2)));
        let mut doubt = ComparisonScheduler::default();
        assert_eq!(doubt.check_roots(at(0), true, one, one), RootVerdict::Same);
        // At first, the difference may be writes on their way to a file. Comparisons that achieve nothing get rarer and rarer.
        let compared_at: Vec<u64> =
            (1..300).filter(|n| doubt.check_roots(at(*n), true, one, other) == RootVerdict::Compare).collect();
        // The roots differ from second 1 on. The first comparison comes 10 s later, and the pause then doubles from 2 s up to 60 s.
        assert_eq!(compared_at[..6], [11, 13, 17, 25, 41, 73]);
        assert!(compared_at.windows(2).all(|pair| pair[1] - pair[0] <= 60), "{compared_at:?}");
        assert_eq!(doubt.check_roots(at(301), true, one, one), RootVerdict::Same);
        let compared_at: Vec<u64> =
            (302..313).filter(|n| doubt.check_roots(at(*n), true, other, one) == RootVerdict::Compare).collect();
        assert_eq!(compared_at, [312], "equal roots reset the timers, so a new difference again waits 10 s");
    }

    #[test]
    fn changing_roots_seldom_lead_to_a_comparison() {
        let mut doubt = ComparisonScheduler::default();
        // Writes reach the files every five seconds, and roots do not change in between. That must not make a node under load
        // compare its rows every few seconds.
        let mut look = |n, was_in_sync| {
            doubt.check_roots(Duration::from_secs(n), was_in_sync, Some(Root(n / 5)), Some(Root(n / 5 + 1)))
        };
        let compared_at: Vec<u64> = (1..300).filter(|n| look(*n, true) == RootVerdict::Compare).collect();
        // Changing roots lead to a comparison only every `OVERDUE_AFTER`, but at once if the last one left the nodes different.
        assert_eq!(compared_at, [121, 242]);
        assert_eq!(look(301, false), RootVerdict::Compare, "nodes that are known to differ compare at once");
        // Roots that then stop changing lead to a comparison soon.
        let (one, other) = (Some(Root(1)), Some(Root(2)));
        let compared_at: Vec<u64> = (302..320)
            .filter(|n| doubt.check_roots(Duration::from_secs(*n), true, one, other) == RootVerdict::Compare)
            .collect();
        assert_eq!(compared_at, [312, 314, 318]);
    }

    /// A shard that has to be rebuilt has no root until it is compared, and a peer of another version may report none.
    #[test]
    fn without_a_root_rows_are_compared_now_and_then() {
        let mut doubt = ComparisonScheduler::default();
        let mut look = |n| match n % 2 {
            0 => doubt.check_roots(Duration::from_secs(n), true, None, Some(Root(1))),
            _ => doubt.check_roots(Duration::from_secs(n), true, Some(Root(2)), None),
        };
        let compared_at: Vec<u64> = (0..300).filter(|n| look(*n) == RootVerdict::Compare).collect();
        assert_eq!(compared_at, [120, 241]);
    }
}
