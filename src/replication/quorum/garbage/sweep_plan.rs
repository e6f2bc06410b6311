//! Schedules when each shard is scanned for orphaned pages (see `orphans.rs`). Times are those of the monotonic clock.
//! Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use super::round_robin::RoundRobin;
use crate::types::ShardId;

/// A scan reads all of a shard's *anchors*, the rows that name the key of each paged collection. The shard then rests this many times as
/// long as the scan took.
const SCAN_PAUSE_FACTOR: u32 = 100;
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

pub(super) struct SweepPlan {
    shards: BTreeMap<ShardId, NextScan>,
    round_robin: RoundRobin,
}

#[derive(Default)]
struct NextScan {
    /// The end of the rest after the last scan.
    not_before: Duration,
    /// When a scan is wanted. `None` until the shard changes again.
    due: Option<Duration>,
    is_queued: bool,
}

/// The result of one shard's time slice.
#[derive(Clone, Copy)]
pub(super) struct SweepOutcome {
    pub(super) scan_took: Duration,
    /// How soon the shard needs another time slice, even if it does not change.
    pub(super) again_after: Option<Duration>,
}

impl SweepOutcome {
    /// Whether the time slice left a backlog, so that the shard goes on without a rest.
    pub(super) fn has_backlog(self) -> bool {
        self.again_after == Some(Duration::ZERO)
    }
}

impl SweepPlan {
    pub(super) fn new() -> Self {
        Self { shards: BTreeMap::new(), round_robin: RoundRobin::in_order() }
    }

    /// Records the shards that have `changed`, and queues all that are due.
    pub(super) fn update(&mut self, now: Duration, changed: impl IntoIterator<Item = ShardId>) {
        for shard in changed {
            self.shards.entry(shard).or_default().due = Some(now);
        }
        self.shards.retain(|shard, scan| {
            if !scan.is_queued && scan.due.is_some_and(|due| due.max(scan.not_before) <= now) {
                scan.is_queued = true;
                self.round_robin.enqueue(shard.clone());
            }
            scan.due.is_some() || scan.not_before > now
        });
    }

    /// The shard whose time slice begins now. Do not call [update](Self::update) before the matching `end`.
    pub(super) fn begin(&mut self) -> Option<ShardId> {
        self.round_robin.begin_turn()
    }

    pub(super) fn end(&mut self, now: Duration, shard: ShardId, outcome: SweepOutcome) {
        self.round_robin.end_turn(&shard);
        let pause = if outcome.has_backlog() {
            Duration::ZERO
        } else {
            (outcome.scan_took * SCAN_PAUSE_FACTOR).min(SCAN_PAUSE_MAX)
        };
        let due = outcome.again_after.map(|after| now + after);
        self.shards.insert(shard, NextScan { not_before: now + pause, due, is_queued: false });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// The seconds at which a shard is scanned if it changes at the seconds in `changes`, and whether the plan still has it in the
    /// end.
    fn scan_times(
        changes: &[u32],
        scan_took: Duration,
        again_after: Option<Duration>,
        seconds: u32,
    ) -> (Vec<u32>, bool) {
        let (mut plan, shard) = (SweepPlan::new(), ShardId::parse("acme", "a").unwrap());
        let is_scanned_at = |second: &u32| {
            plan.update(SECOND * *second, changes.contains(second).then(|| shard.clone()));
            plan.begin()
                .map(|shard| plan.end(SECOND * *second, shard, SweepOutcome { scan_took, again_after }))
                .is_some()
        };
        ((0..seconds).filter(is_scanned_at).collect(), !plan.shards.is_empty())
    }

    #[test]
    fn changes_during_a_pause_get_one_scan_after_it() {
        // A scan of 0.1 s is followed by a rest of 10 s. After one of 60 s, the rest is capped at 300 s.
        assert_eq!(scan_times(&[1, 2, 3], SECOND / 10, None, 100), (vec![1, 11], false));
        assert_eq!(scan_times(&[1, 2], SECOND * 60, None, 400), (vec![1, 301], true));
    }

    #[test]
    fn a_shard_with_a_backlog_has_no_rest_and_one_that_failed_is_tried_again() {
        assert_eq!(scan_times(&[1], SECOND, Some(Duration::ZERO), 4).0, [1, 2, 3]);
        assert_eq!(scan_times(&[1], Duration::ZERO, Some(SECOND * 10), 25).0, [1, 11, 21]);
    }

    #[test]
    fn a_shard_that_changes_while_it_waits_has_one_turn() {
        let (mut plan, shard) = (SweepPlan::new(), ShardId::parse("acme", "a").unwrap());
        (0..3).for_each(|second| plan.update(SECOND * second, [shard.clone()]));
        assert_eq!(plan.begin(), Some(shard.clone()));
        plan.end(SECOND * 3, shard, SweepOutcome { scan_took: Duration::ZERO, again_after: None });
        assert_eq!(plan.begin(), None);
    }
}
