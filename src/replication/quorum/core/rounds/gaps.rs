//! Tracks and repairs *inconsistent* copies (rule 17 of docs/protocol.md): copies of a shard that hold only part of a transaction.
//!
//! Commits can arrive out of order. If a record builds on a bundle that has not arrived, one key shows the transaction's effect while its
//! other keys do not. That is a *gap*. While a copy has one, a flag in the store makes lists, watches and backups wait. A gap closes when
//! the missing bundle arrives, or else by a fetch from a majority. If it is *unknown* which bundles are missing, as after a restart, only a
//! fetch closes it.
//!
//! Gaps are detected by ballots: every fourth ballot is reserved for bundles, so a record's lineage shows which bundles it builds on. A gap
//! waits for those ballots. A bundle may have been voted on in several rounds, and its arrival closes the gaps that wait for the ballot of
//! any of them: its `bundle_ballots`. The cluster's own shard has no transactions, and so no gaps.
//!
//! Commits become visible in *groups*: a bundle, or a single record. Each group is checked twice:
//!
//! 1. When it is *sealed*, that is, set to wait for a position (`Lsn`) of the journal: `seal_commit`, `seal_bundle`. If it may leave a gap,
//!    the journal gets a *mark*, so that a restart knows.
//! 2. When it becomes visible: `open_gaps`, `close_gaps`. By then, what it builds on is usually visible too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::task::JoinSet;

use super::Rounds;
use crate::clock::Now;
use crate::replication::quorum::catch_up::inconsistent::repair;
use crate::replication::quorum::core::effect::{Effect, Group};
use crate::replication::quorum::core::files::Files;
use crate::replication::quorum::handles::Handles;
use crate::replication::quorum::input::RepairProgress;
use crate::replication::register::{Bundle, Commit, Entry, GapSet, GapTracker, Lsn, Record, Sealed};
use crate::store::{InconsistencyFlag, Stored};
use crate::timers::GAP_ARRIVAL_WAIT;
use crate::timers::GAP_RETRY_MAX;
use crate::timers::GAP_RETRY_MIN;
use crate::types::{Ballot, ShardId};

/// Maximum number of shards that are fetched at once. As many again may be fetched if a reader waits for them.
const FETCHES_MAX: usize = 2;

/// Maximum number of repair tasks. There are more tasks than fetches, because a task goes on after its fetch: it then updates the ballots
/// of rows whose values have not changed.
const TASKS_MAX: usize = 8;

/// The copies that the journal marks as possibly inconsistent, at most one per shard.
#[derive(Debug, Default)]
pub(super) struct InconsistentCopies {
    by_shard: BTreeMap<ShardId, InconsistentCopy>,
    /// The repair tasks. Each begins with one fetch.
    tasks: JoinSet<()>,
    /// The number of fetches that have not reported their end.
    fetches_running: usize,
}

#[derive(Debug)]
struct InconsistentCopy {
    /// The position of the journal entry that marks this copy as possibly inconsistent.
    mark_lsn: Lsn,
    /// The number of groups of commits that may leave a gap and still wait for the journal.
    pending_groups: usize,
    gaps: GapTracker,
    inconsistency_flag: InconsistencyFlag,
    is_fetching: bool,
    /// The earliest time for the next fetch, on the monotonic clock.
    fetch_after: Duration,
    /// The back-off after the last failed fetch. It doubles with each failure, until the copy is repaired and this entry is removed.
    back_off: Duration,
}

impl InconsistentCopies {
    /// The marks that a new segment has to repeat when the journal is compacted.
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.by_shard.keys().map(Entry::inconsistent)
    }
}

impl InconsistentCopy {
    /// Adds a gap and schedules the fetch: at once for an unknown gap, else after the missing bundles have had time to arrive.
    fn open(&mut self, now: Now, gap: GapSet) {
        let (was_inconsistent, had_unknown) = (self.gaps.is_inconsistent(), self.gaps.has_unknown());
        self.gaps.open(gap);
        if self.gaps.has_unknown() && !had_unknown {
            self.fetch_after = now.monotonic;
        } else if !was_inconsistent {
            self.fetch_after = now.monotonic + GAP_ARRIVAL_WAIT;
        }
        self.notify_store();
    }

    fn is_due(&self, now: Now) -> bool {
        self.gaps.is_inconsistent() && !self.is_fetching && self.fetch_after <= now.monotonic
    }

    fn notify_store(&self) {
        self.inconsistency_flag.set(self.gaps.is_inconsistent());
    }
}

impl Rounds {
    pub(crate) fn has_inconsistent_copy(&self) -> bool {
        !self.inconsistent.by_shard.is_empty()
    }

    /// Turns the sealed commit of one record into its effect. `stored` is the row that it replaces. If that may leave a gap, the effect
    /// also waits until the journal's mark of the copy is durable.
    pub(crate) fn seal_commit(&mut self, commit: Sealed<Commit>, stored: &Stored, files: &Files) -> Sealed<Effect> {
        // A sealed value can be read only inside `map`, so the closure passes out what it has found.
        let mut shard_with_gap = None;
        let effect = commit.map(|commit| {
            if GapSet::left_by(&commit.record, stored, &[]).is_empty() || commit.address.shard.is_system() {
                return Effect::Commit(commit);
            }
            let shard = commit.address.shard.clone();
            shard_with_gap = Some(shard.clone());
            Effect::CommitGroup(Group { shard, commits: vec![commit], bundle_ballots: Vec::new(), may_leave_gap: true })
        });
        match shard_with_gap {
            Some(shard) => effect.not_before(self.expect_gap(&shard, files)),
            None => effect,
        }
    }

    /// Like `seal_commit`, for a settled bundle. `stored` has the rows that its records replace. `None` if there is nothing to commit, and
    /// no gap that it could close.
    pub(crate) fn seal_bundle(
        &mut self,
        now: Now,
        bundle: Bundle,
        stored: &[Stored],
        files: &Files,
    ) -> Option<Sealed<Effect>> {
        let shard = bundle.shard.clone();
        // This node may also have voted for the same bundle in a later round, with another ballot. It is the same transaction, so that
        // ballot counts as arrived too.
        let later_vote = self.unsettled_bundle(&shard, bundle.id).filter(|vote| vote.ballot > bundle.ballot);
        let bundle_ballots: Vec<Ballot> = later_vote.into_iter().chain([&bundle]).flat_map(Bundle::rounds).collect();
        let mut records_and_rows = bundle.records.iter().zip(stored);
        let may_leave_gap = !shard.is_system()
            && records_and_rows
                .any(|((_, record), stored)| !GapSet::left_by(record, stored, &bundle_ballots).is_empty());
        // The acceptor returns the commits, sealed, or `None` if none of the records is new here.
        let commits = match self.acceptor.settle(now, bundle, stored) {
            Some(commits) => commits,
            // The bundle's records have arrived one by one, and left gaps that wait for it. An empty group closes them, after all
            // that now waits for the journal.
            None if self.inconsistent.by_shard.contains_key(&shard) => {
                let no_commits = Vec::new();
                self.acceptor.seal_until_all_durable(no_commits)
            }
            None => return None,
        };
        let mark_lsn = may_leave_gap.then(|| self.expect_gap(&shard, files));
        let group = commits.map(|commits| Effect::CommitGroup(Group { shard, commits, bundle_ballots, may_leave_gap }));
        Some(match mark_lsn {
            Some(mark_lsn) => group.not_before(mark_lsn),
            None => group,
        })
    }

    /// Counts a group that may leave a gap. Returns the position of the journal's mark, which the group has to wait for.
    fn expect_gap(&mut self, shard: &ShardId, files: &Files) -> Lsn {
        let copy = self.mark_inconsistent(shard, files);
        copy.pending_groups += 1;
        copy.mark_lsn
    }

    /// Returns the shard's entry. If it has none yet, creates it and writes the mark to the journal.
    fn mark_inconsistent(&mut self, shard: &ShardId, files: &Files) -> &mut InconsistentCopy {
        self.inconsistent.by_shard.entry(shard.clone()).or_insert_with(|| InconsistentCopy {
            mark_lsn: self.acceptor.note_inconsistent(shard),
            pending_groups: 0,
            gaps: GapTracker::default(),
            inconsistency_flag: files.inconsistency_flag(shard),
            is_fetching: false,
            fetch_after: Duration::ZERO,
            back_off: Duration::ZERO,
        })
    }

    /// Marks a copy that the previous process left inconsistent, or that takes rows of a snapshot.
    pub(crate) fn recover_inconsistent(&mut self, now: Now, shard: &ShardId, files: &Files) {
        self.mark_inconsistent(shard, files).open(now, GapSet::unknown());
    }

    /// The group is about to become visible: records the gaps that it leaves. `me` is this node's slot.
    pub(crate) fn open_gaps(&mut self, now: Now, group: &Group, me: Option<usize>, files: &Files) {
        if !group.may_leave_gap {
            return;
        }
        for Commit { address, record } in &group.commits {
            let mut stored = files.stored(address).ok().flatten().unwrap_or_default();
            stored.floor = self.coming_gc_floor(&group.shard, record, me).unwrap_or(stored.floor);
            let gap = GapSet::left_by(record, &stored, &group.bundle_ballots);
            self.mark_inconsistent(&group.shard, files).open(now, gap);
        }
    }

    /// The GC floor that `record` builds on, if another replica has raised the floor already and this replica is about to.
    ///
    /// A record for an absent key builds on its shard's GC floor. A floor higher than the local one would look like a missing write. But it
    /// is none, because a floor is raised only once every replica has all rows up to it.
    fn coming_gc_floor(&self, shard: &ShardId, record: &Record, me: Option<usize>) -> Option<Ballot> {
        let floor = self.acceptor.pending_floor_in_lineage(shard, record)?;
        self.is_replica(me, shard).then_some(floor)
    }

    /// The group has become visible: closes the gaps that waited for it.
    pub(crate) fn close_gaps(&mut self, group: &Group) {
        if let Some(copy) = self.inconsistent.by_shard.get_mut(&group.shard) {
            copy.pending_groups -= usize::from(group.may_leave_gap);
            copy.gaps.close(&group.bundle_ballots);
            copy.notify_store();
        }
    }

    /// Handles a report from the task that fetches the shard. When a fetch ends, schedules the shard's next one and starts any that are
    /// due.
    pub(crate) fn on_repair_progress(
        &mut self,
        now: Now,
        shard: &ShardId,
        progress: RepairProgress,
        reachable: &BTreeSet<usize>,
        handles: &Handles,
    ) {
        let Some(copy) = self.inconsistent.by_shard.get_mut(shard) else { return };
        match progress {
            RepairProgress::Begins => return copy.gaps.begin_fetch(),
            RepairProgress::Done => copy.gaps.end_fetch(),
            RepairProgress::Failed => copy.back_off = (copy.back_off * 2).clamp(GAP_RETRY_MIN, GAP_RETRY_MAX),
        }
        copy.notify_store();
        copy.is_fetching = false;
        copy.fetch_after = match progress {
            RepairProgress::Failed => now.monotonic + copy.back_off,
            _ if copy.gaps.has_unknown() => now.monotonic,
            _ => now.monotonic + GAP_ARRIVAL_WAIT,
        };
        self.inconsistent.fetches_running -= 1;
        self.begin_fetches(now, FETCHES_MAX, |_| true, reachable, handles);
    }

    /// Records in the journal which copies are consistent again.
    pub(crate) fn record_repaired_copies(&mut self) {
        let is_repaired = |_: &ShardId, copy: &mut InconsistentCopy| {
            !copy.gaps.is_inconsistent() && copy.pending_groups == 0 && !copy.is_fetching
        };
        for (shard, _) in self.inconsistent.by_shard.extract_if(.., is_repaired) {
            self.acceptor.note_repaired(&shard);
        }
        self.metrics
            .inconsistent_shards
            .set(self.inconsistent.by_shard.values().filter(|copy| copy.gaps.is_inconsistent()).count() as f64);
    }

    /// Starts fetches from a majority for copies whose gaps do not close by themselves.
    pub(crate) fn repair_inconsistent(&mut self, now: Now, reachable: &BTreeSet<usize>, handles: &Handles) {
        // Copies that a reader waits for come first, and have a higher limit.
        self.begin_fetches(now, 2 * FETCHES_MAX, InconsistencyFlag::is_waited_for, reachable, handles);
        self.begin_fetches(now, FETCHES_MAX, |_| true, reachable, handles);
    }

    /// Starts fetches for the selected copies that are due and whose shard has a `reachable` majority, until `fetches_max` are running.
    fn begin_fetches(
        &mut self,
        now: Now,
        fetches_max: usize,
        is_selected: impl Fn(&InconsistencyFlag) -> bool,
        reachable: &BTreeSet<usize>,
        handles: &Handles,
    ) {
        let InconsistentCopies { by_shard, tasks, fetches_running, .. } = &mut self.inconsistent;
        // Remove the tasks that have ended.
        while tasks.try_join_next().is_some() {}
        let has_quorum = |shard| self.proposer.electors(shard).quorums.is_met(|slot| reachable.contains(&slot));
        let due = by_shard
            .iter_mut()
            .filter(|(shard, copy)| copy.is_due(now) && is_selected(&copy.inconsistency_flag) && has_quorum(*shard));
        let free_fetches = fetches_max.saturating_sub(*fetches_running);
        let free_tasks = TASKS_MAX.saturating_sub(tasks.len());
        for (shard, copy) in due.take(free_fetches.min(free_tasks)) {
            copy.is_fetching = true;
            *fetches_running += 1;
            tasks.spawn(repair(shard.clone(), handles.clone()));
        }
    }
}
