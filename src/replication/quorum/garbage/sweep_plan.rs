//! Schedules when each shard is scanned for orphaned pages (see `sweeper.rs`). Times are those of the monotonic clock.
//! Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::round_robin::RoundRobin;
use crate::store::SweepNeed;
use crate::types::ShardId;

/// A scan reads all of a shard's *anchors*, the rows that name the key of each paged collection. The shard then rests this many times as
/// long as the scan took.
const SCAN_PAUSE_FACTOR: u32 = 100;
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

pub(super) struct SweepPlan {
    shards: BTreeMap<ShardId, NextScan>,
    routine: RoundRobin,
    urgent: VecDeque<ShardId>,
}

#[derive(Default)]
struct NextScan {
    /// The end of the rest after the last scan.
    not_before: Duration,
    /// When a scan is wanted. `None` until the shard changes again.
    due: Option<Duration>,
    /// It is in the queue of routine scans.
    is_queued: bool,
    /// It is in the queue of urgent ones, or joins that once its time slice ends.
    is_urgent: bool,
    is_running: bool,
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
    fn has_backlog(self) -> bool {
        self.again_after == Some(Duration::ZERO)
    }
}

impl SweepPlan {
    pub(super) fn new() -> Self {
        Self { shards: BTreeMap::new(), routine: RoundRobin::in_order(), urgent: VecDeque::new() }
    }

    /// Records the shards that have `changed`, and queues all that are due.
    pub(super) fn update(&mut self, now: Duration, changed: impl IntoIterator<Item = (ShardId, SweepNeed)>) {
        for (shard, need) in changed {
            let scan = self.shards.entry(shard.clone()).or_default();
            scan.due = Some(now);
            if need == SweepNeed::Urgent && !std::mem::replace(&mut scan.is_urgent, true) && !scan.is_running {
                self.urgent.push_back(shard);
            }
        }
        self.shards.retain(|shard, scan| {
            if !scan.is_queued && scan.is_due(now) {
                scan.is_queued = true;
                self.routine.enqueue(shard.clone());
            }
            scan.due.is_some() || scan.not_before > now || scan.is_queued || scan.is_running
        });
    }

    /// The next shard whose routine time slice begins now.
    pub(super) fn begin_routine(&mut self, now: Duration) -> Option<ShardId> {
        loop {
            let shard = self.routine.begin_turn()?;
            // The caller runs one at a time.
            self.routine.end_turn(&shard);
            let scan = self.shards.get_mut(&shard)?;
            scan.is_queued = false;
            // It may have become urgent meanwhile.
            if scan.is_due(now) {
                scan.begin();
                return Some(shard);
            }
        }
    }

    pub(super) fn begin_urgent(&mut self) -> Option<ShardId> {
        let shard = self.urgent.pop_front()?;
        self.shards.get_mut(&shard)?.begin();
        Some(shard)
    }

    pub(super) fn end(&mut self, now: Duration, shard: ShardId, outcome: SweepOutcome) {
        let Some(scan) = self.shards.get_mut(&shard) else { return };
        scan.is_running = false;
        scan.not_before = now + (outcome.scan_took * SCAN_PAUSE_FACTOR).min(SCAN_PAUSE_MAX);
        scan.due = scan.due.or(outcome.again_after.map(|after| now + after));
        scan.is_urgent |= outcome.has_backlog();
        self.urgent.extend(scan.is_urgent.then_some(shard));
    }
}

impl NextScan {
    /// Whether it is due for a routine scan.
    fn is_due(&self, now: Duration) -> bool {
        !self.is_urgent && !self.is_running && self.due.is_some_and(|due| due.max(self.not_before) <= now)
    }

    fn begin(&mut self) {
        (self.due, self.is_urgent, self.is_running) = (None, false, true);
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
            plan.update(SECOND * *second, changes.contains(second).then(|| (shard.clone(), SweepNeed::Routine)));
            plan.begin_urgent()
                .or_else(|| plan.begin_routine(SECOND * *second))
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
        (0..3).for_each(|second| plan.update(SECOND * second, [(shard.clone(), SweepNeed::Routine)]));
        assert_eq!(plan.begin_routine(SECOND * 3), Some(shard.clone()));
        plan.end(SECOND * 3, shard, SweepOutcome { scan_took: Duration::ZERO, again_after: None });
        assert_eq!(plan.begin_routine(SECOND * 3), None);
    }

    #[test]
    fn an_urgent_shard_has_no_rest_and_one_time_slice_at_a_time() {
        let (mut plan, shard) = (SweepPlan::new(), ShardId::parse("acme", "a").unwrap());
        let begin = |plan: &mut SweepPlan| (plan.begin_routine(SECOND).is_some(), plan.begin_urgent().is_some());
        plan.update(SECOND, [(shard.clone(), SweepNeed::Routine)]);
        plan.update(SECOND, [(shard.clone(), SweepNeed::Urgent)]);
        assert_eq!(begin(&mut plan), (false, true));
        plan.update(SECOND, [(shard.clone(), SweepNeed::Urgent)]);
        assert_eq!(begin(&mut plan), (false, false));
        plan.end(SECOND, shard, SweepOutcome { scan_took: SECOND, again_after: None });
        assert_eq!([begin(&mut plan), begin(&mut plan)], [(false, true), (false, false)]);
    }
}
